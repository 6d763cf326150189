//! Decides whether a request of a tenant gets memory.
//!
//! The rules are dynamic thresholds (Choudhury and Hahne, 1998): a tenant must leave free a
//! multiple of what it holds. So a tenant can use much of an empty budget, and the next tenant
//! still finds room. The README lists the rules.

use crate::{Limit, Memory};

/// Maximum size of the unsent answers of one tenant, apart from its oversized answer.
const ANSWERS_BYTES_MAX: usize = 256 << 20;
/// Reservations up to this size have wider limits. So a tenant's large requests do not block its
/// small ones.
const SMALL_BYTES: usize = 64 << 10;

/// A wish for more memory.
pub(crate) struct Wish {
    pub(crate) memory: Memory,
    /// The size of the reservation, including the wish.
    pub(crate) bytes: usize,
    /// The tenant's other reservations for the same use, except an oversized one.
    pub(crate) same_use_bytes: usize,
    /// The tenant's other reservations for requests, answers and watches, except oversized ones.
    pub(crate) held_bytes: usize,
    pub(crate) may_be_oversized: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    WithinShare,
    /// A tenant can have one request and one answer that exceed its share.
    Oversized,
}

/// The use up to which an oversized reservation is granted.
pub(crate) fn oversized_bytes_max(limit_bytes: usize) -> usize {
    limit_bytes / 16 * 13
}

impl Wish {
    /// `used_bytes` is the use of the whole budget, including the wish.
    pub(crate) fn decide(&self, used_bytes: usize, limit_bytes: usize) -> Result<Grant, Limit> {
        let same_use = self.same_use_bytes.saturating_add(self.bytes);
        // Even a full process serves a few small requests of each tenant, such as deletions.
        if same_use <= (limit_bytes / 4_096).min(1 << 20) {
            return Ok(Grant::WithinShare);
        }
        let free_below = |eighths: usize| (limit_bytes / 8 * eighths).saturating_sub(used_bytes);
        let held = self.held_bytes.saturating_add(self.bytes);
        let is_small = self.bytes <= SMALL_BYTES;
        let weigh = |bytes: usize| if is_small { bytes - bytes / 4 } else { bytes };
        let is_capped = self.memory == Memory::Answers && weigh(same_use) > ANSWERS_BYTES_MAX;
        let is_light = weigh(same_use) <= free_below(7) / 16;
        // Oversized reservations can have taken much of the room that the share has left free.
        let to_leave = if is_small { held / 2 } else { held };
        if !is_capped && (to_leave <= free_below(6) || is_light) {
            return Ok(Grant::WithinShare);
        }
        let is_oversized = self.may_be_oversized && !is_small && self.bytes > self.same_use_bytes;
        if is_oversized && used_bytes <= oversized_bytes_max(limit_bytes) {
            return Ok(Grant::Oversized);
        }
        Err(if is_capped && !is_oversized { Limit::Answers } else { Limit::Memory })
    }
}
