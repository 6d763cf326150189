//! Chooses the revision at which a restored store continues a name.
//!
//! Nobody knows the last revision of a lost store. A fixed distance above the saved revision is not
//! enough: a second restore of the same file would repeat the revisions of the first one. So the
//! revision comes from the clock, which advances faster than any store. The numbers stay below
//! 10^14 for decades, so clients in Lua and JavaScript can handle them.

/// The start of 2025, in milliseconds since 1970.
const EPOCH_MS: u64 = 1_735_689_600_000;
const REVISIONS_PER_MS: i64 = 100;
/// A store that is closer to the clock may have overtaken it.
const MARGIN: i64 = 1_000_000;

/// The revision that the clock gives at a time, in milliseconds since 1970.
#[must_use]
pub fn revision_of_clock(now_ms: u64) -> i64 {
    now_ms.saturating_sub(EPOCH_MS).cast_signed().saturating_mul(REVISIONS_PER_MS)
}

/// The first revision of a store that continues one whose last known revision is `last`. It is
/// `distance` above `last` if the clock is not ahead.
#[must_use]
pub fn revision_after(last: i64, distance: u64, now_ms: u64) -> i64 {
    let of_clock = revision_of_clock(now_ms);
    if last < of_clock - MARGIN { of_clock } else { last.saturating_add_unsigned(distance) }
}
