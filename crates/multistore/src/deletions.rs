//! Decides when the data of a deleted store is removed. After that, the store cannot be restored.
//!
//! Two conditions must hold before the data is removed. The second one protects against a wrong
//! wall clock:
//!
//! - The planned time of the removal has come.
//! - The catalog's current leader has known about the deletion for the whole retention time.
//!
//! So a wrong clock or a new leader can delay the removal, but never make it earlier. Only an
//! operator can remove the data earlier, with [`Stores::purge`](conclave_backend::Stores::purge).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_catalog::{State, Store};
use tokio::time::Instant;

/// Minimum time between the deletion of a store and the removal of its data. An operator who
/// notices a mistake on the next day can still restore the store.
#[doc(hidden)]
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// If a deleted store may still be in a transaction, the removal of its data is postponed by this
/// time.
const POSTPONED: Duration = Duration::from_secs(600);

/// The deletions that the catalog's leader knows. The map's key is the store's group and the
/// planned time of the removal. The key includes the time because a store can be restored and then
/// deleted again.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Deletions(BTreeMap<(u64, u64), Known>);

#[derive(Clone, Copy, Debug)]
struct Known {
    /// The time at which this leader first saw the deletion.
    since: Instant,
    postponed_until: Option<Instant>,
}

impl Deletions {
    #[doc(hidden)]
    pub fn update(&mut self, stores: &[Arc<Store>], now: Instant) {
        let deleted = stores.iter().filter(|store| store.state() == State::Deleted);
        let new = Known { since: now, postponed_until: None };
        let known = |key: &(u64, u64)| self.0.get(key).copied().unwrap_or(new);
        self.0 = deleted.map(key).map(|key| (key, known(&key))).collect();
    }

    /// Delays the removal of a store's data by [`POSTPONED`].
    pub(super) fn postpone(&mut self, store: &Store, now: Instant) {
        if let Some(known) = self.0.get_mut(&(store.group, store.purge_at)) {
            known.postponed_until = Some(now + POSTPONED);
        }
    }

    /// Whether the data of a store can be removed now. `unix_now` is the time since 1970 by this
    /// node's clock.
    #[doc(hidden)]
    pub fn are_over(&self, store: &Store, unix_now: Duration, now: Instant) -> bool {
        self.0.get(&(store.group, store.purge_at)).is_some_and(|known| {
            unix_now.as_secs() >= store.purge_at
                && now.duration_since(known.since) >= RETENTION
                && known.postponed_until.is_none_or(|until| now >= until)
        })
    }
}

fn key(store: &Arc<Store>) -> (u64, u64) {
    (store.group, store.purge_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_never_shortens_the_time_to_restore_a_store() {
        const HOUR: Duration = Duration::from_secs(3600);
        let began = Instant::now();
        let deleted = Store {
            group: 16,
            state: State::Deleted.into(),
            purge_at: (30 * 24 * HOUR).as_secs(),
            ..Store::default()
        };
        let active = Store { state: State::Active.into(), ..deleted.clone() };
        let mut deletions = Deletions::default();
        // `hours` is the real time since the deletion. `shown` is the time that the clock shows, in
        // hours since 1970. The store is deleted at the hour 29 * 24, so its data may be removed at
        // 30 * 24.
        let mut is_over = |store: &Store, hours: u32, shown: u32| {
            let now = began + hours * HOUR;
            deletions.update(&[Arc::new(store.clone())], now);
            deletions.are_over(store, shown * HOUR, now)
        };
        assert!(!is_over(&deleted, 0, 29 * 24));
        assert!(!is_over(&deleted, 1, 31 * 24), "the clock jumps ahead");
        assert!(!is_over(&deleted, 25, 29 * 24), "the clock is behind");
        assert!(is_over(&deleted, 25, 30 * 24));
        assert!(!is_over(&active, 26, 31 * 24), "the store was restored");
        assert!(!is_over(&deleted, 27, 31 * 24), "the store is deleted again");
        assert!(is_over(&deleted, 51, 32 * 24));
        deletions.postpone(&deleted, began + 51 * HOUR);
        let is_over =
            |hours: u32| deletions.are_over(&deleted, 32 * 24 * HOUR, began + hours * HOUR);
        assert!(!is_over(51) && is_over(52), "the store is in a transaction");
    }
}
