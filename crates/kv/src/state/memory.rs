//! Measures the memory of the keys, and limits the memory of the cached values.

use std::ops::{Bound, ControlFlow};

use parking_lot::RwLockWriteGuard;

use super::{Payload, Shared, State};

/// Maximum number of keys that one call of [`State::evict`] examines.
const EVICT_KEYS_MAX: usize = 4096;
/// Estimated memory of a key in the map, without the bytes of the key.
const KEY_COST_BYTES: usize = 120;
/// A cache that shrinks keeps a multiple of this size.
const SHRUNK_BYTES: usize = 1 << 20;

/// Maximum number of calls of [`State::evict`] when the cache ages. Later commands do the rest.
const AGEING_STEPS_MAX: usize = 16;

impl Shared {
    /// Lets past reads count less, and drops the values that no longer fit.
    pub(crate) fn age_cache(&self) {
        self.misses.halve();
        let mut state = self.state.peek_mut();
        state.reduce_earned();
        for _ in 0..AGEING_STEPS_MAX {
            state.evict();
            RwLockWriteGuard::bump(&mut state);
        }
    }

    /// Drops at least half of the cached values.
    pub(crate) fn shrink_cache(&self) {
        let mut state = self.state.peek_mut();
        let room_bytes = state.cached_bytes / 2 / SHRUNK_BYTES * SHRUNK_BYTES;
        state.earned_bytes = state.earned_bytes.min(room_bytes);
        self.misses.restart();
        for _ in 0..state.keys.len() / EVICT_KEYS_MAX + 2 {
            state.evict_to(room_bytes);
            RwLockWriteGuard::bump(&mut state);
        }
    }
}

impl State {
    /// The number of keys in the map, including deleted ones.
    pub(crate) fn indexed_keys(&self) -> usize {
        self.keys.len()
    }

    /// The estimated memory of the state, without the cache and the unsaved changes. The test
    /// program `accounting` compares it with the allocator's count.
    pub(crate) fn index_bytes(&self) -> usize {
        // The pattern has no `..`, so that a new field cannot be forgotten.
        let Self {
            keys,
            key_bytes,
            deleted,
            leases,
            auth,
            across,
            stores,
            // These fields have their own accounts.
            head: _,
            cached_bytes: _,
            // These fields have small, fixed limits.
            registry: _,
            alarms: _,
            mark: _,
            evict_from: _,
            joint: _,
            pages: _,
            cached_bytes_max: _,
            earned_bytes: _,
            top: _,
            readable: _,
            compacted: _,
            removed_to: _,
            awaited_removal: _,
            forgotten: _,
            last_deletion: _,
            live_keys: _,
            feature_level: _,
            layout: _,
            unloaded_leases: _,
            incarnation: _,
        } = self;
        keys.len() * KEY_COST_BYTES
            + key_bytes
            + deleted.size_bytes()
            + leases.size_bytes()
            + auth.size_bytes()
            + across.as_ref().map_or(0, |across| across.size_bytes())
            + stores.follower.memory_bytes()
    }

    pub(super) fn reduce_earned(&mut self) {
        self.earned_bytes = self.earned_bytes / 8 * 7;
    }

    /// Maximum total size of the cached values while the `Head` is empty.
    pub(super) fn cache_capacity_bytes(&self) -> usize {
        self.cached_bytes_max.max(self.earned_bytes)
    }

    /// Maximum total size of the cached values, in bytes. Of `cached_bytes_max`, the cache gets
    /// only what the `Head` does not use.
    fn room_bytes(&self) -> usize {
        self.cached_bytes_max.saturating_sub(self.head.pending_bytes()).max(self.earned_bytes)
    }

    /// Drops cached values until the cache fits into its limit, or until `EVICT_KEYS_MAX` keys were
    /// examined. Values that are still in the `Head` stay. Each call continues in key order where
    /// the previous call stopped.
    ///
    /// Values are dropped in key order, not oldest first. To drop the oldest first, the store would
    /// need a lookup in the map for each value.
    pub(crate) fn evict(&mut self) {
        let room_bytes = self.room_bytes();
        // Do not evict anything if the cache holds only a little data. In a large map, the search
        // for a few cached values takes too long.
        if self.cached_bytes > room_bytes.max(self.cached_bytes_max / 32) {
            self.evict_to(room_bytes);
        }
    }

    /// Like [`evict`](Self::evict), with the limit `room_bytes`.
    fn evict_to(&mut self, room_bytes: usize) {
        let mut stopped_at = None;
        let mut looked_at = 0;
        self.keys.visit_mut(
            (Bound::Included(&self.evict_from), Bound::Unbounded),
            |key, newest| {
                if looked_at == EVICT_KEYS_MAX || self.cached_bytes <= room_bytes {
                    stopped_at = Some(key.into());
                    return ControlFlow::Break(());
                }
                looked_at += 1;
                let cached_bytes = newest.cached_bytes(&self.head);
                if cached_bytes > 0
                    && let Payload::Here(payload) = &newest.payload
                {
                    self.cached_bytes -= cached_bytes;
                    newest.payload = Payload::elsewhere(payload.len() - key.len());
                }
                ControlFlow::Continue(())
            },
        );
        self.evict_from = stopped_at.unwrap_or_default();
    }
}
