//! Caches the values that clients read again and again.
//!
//! A *miss* is a read of a key's newest value from the engine. Most stores read a value about as
//! often as they write it, and a cache would only cost memory. So a store caches its misses only
//! after it has had several times as many misses as it has keys. One list does not reach this
//! number. The count halves regularly, and starts again when the cache is full.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use conclave_api::mvccpb::KeyValue;
use conclave_fair::Account;
use parking_lot::Mutex;

use super::{Payload, Shared, cost_bytes};
use crate::pages::View;

/// A store begins to cache after this many misses for each of its keys, or after [`MISSES_MAX`].
const MISSES_A_KEY: u64 = 3;
const MISSES_MAX: u64 = 1 << 16;
/// Reads of single keys fill only this part of the cache, as a divisor. Most of their time goes
/// into the request, so they gain less than lists.
const SINGLE_SHARE: usize = 8;

/// Counts the misses of a store, and holds the limits of its cache.
#[derive(Debug, Default)]
pub(crate) struct Misses {
    count: AtomicU64,
    bytes_max: AtomicUsize,
    account: Mutex<Option<Account>>,
}

impl Misses {
    pub(crate) fn set_bytes_max(&self, bytes: usize) {
        self.bytes_max.store(bytes, Relaxed);
    }

    pub(crate) fn set_account(&self, account: Account) {
        *self.account.lock() = Some(account);
    }

    pub(super) fn halve(&self) {
        self.count.store(self.count.load(Relaxed) / 2, Relaxed);
    }

    pub(super) fn restart(&self) {
        self.count.store(0, Relaxed);
    }
}

impl Shared {
    /// Counts the misses of a page, and caches their values if the store has earned this. `missed`
    /// has their indexes in `kvs`. Never waits for the lock of the state.
    pub(crate) fn note_misses(&self, kvs: &[KeyValue], missed: &[usize], view: View, keys: u64) {
        let Misses { count, bytes_max, account } = &self.misses;
        let bytes_max = bytes_max.load(Relaxed) / if kvs.len() > 1 { 1 } else { SINGLE_SHARE };
        if bytes_max == 0
            || missed.is_empty()
            || count.fetch_add(missed.len() as u64, Relaxed) < MISSES_MAX.min(MISSES_A_KEY * keys)
        {
            return;
        }
        if account.lock().as_ref().is_some_and(|account| account.excess_bytes() > 0) {
            return self.misses.restart();
        }
        let missed = missed.iter().map(|at| &kvs[*at]);
        let payloads: Vec<Arc<[u8]>> =
            missed.clone().map(|kv| [&kv.key[..], &kv.value].concat().into()).collect();
        let Some(mut guard) = self.state.try_peek_mut() else { return };
        let state = &mut *guard;
        if state.incarnation != view.incarnation {
            return;
        }
        for (kv, payload) in missed.zip(payloads) {
            if state.cached_bytes + cost_bytes(&payload) > bytes_max {
                // Make room for the next time, so that the cache follows a change of the load.
                self.misses.restart();
                state.reduce_earned();
                return state.evict();
            }
            if let Some(newest) = state.keys.get_mut(&kv.key)
                && newest.numbers.modified == kv.mod_revision
                && newest.has_left(&state.head)
                && matches!(newest.payload, Payload::Elsewhere { .. })
            {
                state.cached_bytes += cost_bytes(&payload);
                state.earned_bytes = state.earned_bytes.max(state.cached_bytes);
                newest.payload = Payload::Here(payload);
            }
        }
    }
}
