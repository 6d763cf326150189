//! Marks the log of a group as destroyed.
//!
//! A destroyed log has lost the promises of its replica, such as votes. So the replica must never
//! start again.
//!
//! The mark is a `LogOp::CutBelow` with the highest possible slot. This is an ordinary operation,
//! so every released version of Conclave can read the mark. The log keeps the mark until a caller
//! [forgets] the group.
//!
//! [forgets]: crate::LogStore::forget

use bytes::Bytes;
use conclave_consensus::{LogOp, LogState, Slot};

/// The first slot of a destroyed log. No entry ever has this slot.
const NEVER: Slot = Slot(u64::MAX);

/// Whether the log was destroyed. If so, the replica can never start again.
#[must_use]
pub fn is_destroyed(log: &LogState) -> bool {
    log.first == NEVER
}

/// The operations that destroy the log of a group. Append them as one element of a batch, so that
/// either all or none of them survive a crash. Then sync the log.
#[must_use]
pub fn destruction() -> Vec<LogOp> {
    vec![LogOp::Meta(Bytes::new()), LogOp::CutBelow(NEVER)]
}
