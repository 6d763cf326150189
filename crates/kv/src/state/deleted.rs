//! Keeps recently deleted keys in the map, although a checkpoint has stored their deletions.
//!
//! All pages of a list have the revision of the first page. Once the map has dropped a key that was
//! deleted after this revision, the map no longer knows which keys the list has. Each further page
//! must then scan all versions of its keys in the engine. Kubernetes deletes expired events all the
//! time, so this would happen to every long list.
//!
//! The kept keys are a small part of the map.

use std::{collections::VecDeque, sync::Arc};

use super::State;

/// The kept keys are at most this part of the map, as a divisor. The limit applies both to their
/// number and to their length.
const SHARE: usize = 16;
/// Maximum number of kept keys. A read of a range must pass the deleted keys in it.
const KEYS_MAX: usize = 1 << 15;
/// Estimated memory of an element of [`Deleted::keys`], without the bytes of the key.
const KEY_COST_BYTES: usize = 80;

/// The stored deletions whose keys the map may still have.
#[derive(Debug, Default)]
pub(super) struct Deleted {
    /// Each key with the revision of its deletion, the oldest first.
    keys: VecDeque<(Arc<[u8]>, i64)>,
    key_bytes: usize,
}

impl Deleted {
    pub(super) fn push(&mut self, key: Arc<[u8]>, revision: i64) {
        self.key_bytes += key.len();
        self.keys.push_back((key, revision));
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.keys.len() * KEY_COST_BYTES + self.key_bytes
    }
}

impl State {
    /// Drops the oldest kept key if it is compacted, or if too many keys are kept. Returns whether
    /// it has dropped a key.
    pub(super) fn forget_deleted_key(&mut self) -> bool {
        let Deleted { keys, key_bytes } = &mut self.deleted;
        let is_full = keys.len() > KEYS_MAX.min(self.live_keys as usize / SHARE)
            || *key_bytes > self.key_bytes / SHARE;
        let is_compacted = keys.front().is_some_and(|(_, revision)| *revision <= self.compacted);
        let oldest = if is_full || is_compacted { keys.pop_front() } else { None };
        let Some((key, revision)) = oldest else {
            if keys.capacity() > 4 * keys.len() {
                keys.shrink_to(2 * keys.len());
            }
            return false;
        };
        *key_bytes -= key.len();
        // The key stays in the map if it has changed again.
        let is_newest = self.keys.get(&key).is_some_and(|newest| {
            newest.numbers.is_deletion() && newest.numbers.modified == revision
        });
        if is_newest {
            self.keys.remove(&key);
            self.key_bytes -= key.len();
            self.forgotten = self.forgotten.max(revision);
        }
        true
    }
}
