//! Tells a member whether the quota forbids a command that it is about to propose.
//!
//! The answers depend on this replica's own size. They are not replicated, so no log entry may
//! depend on them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use conclave_api::conclave::kv::v1::command::FeatureOperation;
use prost::Message as _;

use super::{EXCESS_SHARE, ROOM_SHARE};
use crate::{Effect, alarms::needs_space, command::AnyOperation, following::Batch, reader::Reader};

/// A full store keeps further answers of `quota / ROOM_SHARE` bytes, but at least of this size.
const ANSWERS_BYTES_MIN: u64 = 1 << 20;

/// What the check of each write reads without a lock.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// The size of the changes that were not in a checkpoint after the last applied entry.
    pending_bytes: AtomicU64,
    /// Whether the last check has found this replica too large.
    is_exceeded: AtomicBool,
    /// The size of the answers that the store has kept since a check first found it too large.
    answers_bytes: AtomicU64,
}

impl Growth {
    pub(crate) fn set_pending(&self, bytes: usize) {
        self.pending_bytes.store(bytes as u64, Ordering::Relaxed);
    }

    /// Counts the kept answer of a request with an id.
    pub(crate) fn add_answer(&self, bytes: usize) {
        if self.is_exceeded.load(Ordering::Relaxed) {
            self.answers_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn found_room(&self) {
        // Each write of a store with room comes here, so it should only read.
        if self.is_exceeded.load(Ordering::Relaxed) {
            self.is_exceeded.store(false, Ordering::Relaxed);
            self.answers_bytes.store(0, Ordering::Relaxed);
        }
    }
}

impl Reader {
    /// Whether this replica is too large for new data. Below the quota, the call does not lock the
    /// state.
    ///
    /// After the alarm `NOSPACE`, the limit is the quota, until the replica fits or the leader ends
    /// the alarm. Otherwise the limit is a sixteenth higher. The leader has measured the store by
    /// then, so a refused client also finds the alarm. Compacted data does not count in this case.
    #[must_use]
    pub fn exceeds(&self, quota_bytes: u64) -> bool {
        let shared = &self.shared;
        let pending_bytes = shared.growth.pending_bytes.load(Ordering::Relaxed);
        let was_full = shared.alarms.was_full.load(Ordering::Acquire);
        if shared.store.size_bytes() + pending_bytes > quota_bytes {
            let margin_bytes = if was_full { 0 } else { self.margin_bytes(quota_bytes) };
            if self.usage().size_bytes > quota_bytes.saturating_add(margin_bytes) {
                shared.growth.is_exceeded.store(true, Ordering::Relaxed);
                return true;
            }
        }
        if was_full {
            shared.alarms.found_room(&shared.state.peek().alarms);
        }
        shared.growth.found_room();
        false
    }

    fn margin_bytes(&self, quota_bytes: u64) -> u64 {
        // The size of the compacted data is unknown until a checkpoint has removed it.
        let share = if self.is_removing() { EXCESS_SHARE } else { ROOM_SHARE };
        let unfreed_bytes = self.shared.garbage.unfreed_bytes(&*self.shared.store);
        unfreed_bytes.saturating_add(quota_bytes / share)
    }

    /// Whether a store that [exceeds](Self::exceeds) its quota must refuse this command. The store
    /// must be loaded.
    #[must_use]
    pub fn needs_room(&self, command: &Bytes, quota_bytes: u64) -> bool {
        let Some(effect) = Effect::of(command.clone()) else { return false };
        let adds_data = match &effect.operation {
            AnyOperation::Basic(operation) => needs_space(operation),
            AnyOperation::Feature(FeatureOperation::Follow(piece)) => {
                match Batch::decode(piece.data.clone()) {
                    Ok(batch) => batch.changes.iter().any(|change| change.version > 0),
                    // This is a piece of a larger batch, which may only delete. With the alarm,
                    // the replicas judge the whole batch.
                    Err(_) => !self.usage().is_full,
                }
            }
            AnyOperation::Feature(_) => false,
        };
        // The store keeps the answer of each request with an id. Deletions of a missing key could
        // thus add 25 GiB.
        let answers_bytes = self.shared.growth.answers_bytes.load(Ordering::Relaxed);
        let has_many_answers = answers_bytes > ANSWERS_BYTES_MIN.max(quota_bytes / ROOM_SHARE);
        adds_data || effect.has_id && has_many_answers && !effect.frees(&self.shared)
    }
}
