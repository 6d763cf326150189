//! Decides when the data of a deleted store is removed. After that, the store cannot be restored.
//!
//! Two conditions must hold before the data is removed. The second one protects against a wrong
//! wall clock:
//!
//! - The planned time of the removal has come.
//! - The catalog's current leader has known about the deletion for the whole retention time.
//!
//! So a wrong clock or a new leader can delay the removal, but never make it earlier. Only an
//! operator can remove the data earlier, with [`purge`](crate::purge).
//!
//! A [lost or displaced](Reader::awaits_restore) store is deleted too, but no time removes it.
//! Otherwise its problem would end by itself, and a file of stores would create an empty store
//! under its name. Its retention time begins when a restored store has taken its place.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_catalog::{Command, Reader, State, Store};
use conclave_consensus::GroupId;
use tokio::time::{Instant, timeout};

use crate::{
    Error, Node, is_lost,
    purging::{Transactions, remove_data, transactions_of},
    repairing::most_are_healthy,
};

/// After this time, a call of [`Deletions::purge_due`] asks no further stores.
const ROUND_MAX: Duration = Duration::from_millis(500);

/// The planned time for removing the data of a store that is deleted now, in seconds since 1970.
#[must_use]
pub fn purge_time(node: &dyn Node) -> u64 {
    (node.unix_time() + node.config().retention).as_secs()
}

/// The command that deletes a store although no operator has given it up. No time removes its data
/// until a restored store has taken its place.
#[must_use]
pub fn unasked_deletion(node: &dyn Node, store: &Store) -> Command {
    Command::Delete { group: store.group, purge_at: Store::UNASKED + purge_time(node) }
}

/// Whether a new replica of a store works. The group can have given it a vote, and lost its old
/// voter, before the catalog has heard of this.
async fn has_new_voter(node: &dyn Node, store: &Store) -> bool {
    let mut arriving = store.replicas.clone();
    arriving.retain(|replica| store.arriving.contains(&replica.id));
    let answer = most_are_healthy(node, GroupId(store.group), &arriving);
    timeout(3 * node.config().election_timeout, answer).await == Ok(true)
}

/// The deletions that the catalog's leader knows. The map's key is the store's group and the
/// planned time of the removal. The key includes the time because a store can be restored and then
/// deleted again.
#[derive(Debug, Default)]
pub struct Deletions {
    known: BTreeMap<(u64, u64), Known>,
    /// The version of the catalog from which `candidates` were taken.
    version: Option<u64>,
    /// The deleted stores that time can remove, and the lost stores that are not deleted yet.
    candidates: Vec<Arc<Store>>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    /// The time at which this leader first saw the deletion.
    since: Instant,
    postponed_until: Option<Instant>,
}

impl Deletions {
    /// Purges the deleted stores whose retention time has passed, and deletes the stores that have
    /// lost all replicas.
    ///
    /// # Errors
    /// If a change of the catalog fails. The next call tries again.
    pub async fn purge_due(&mut self, node: &dyn Node, catalog: &Reader) -> Result<(), Error> {
        let (config, version, nodes) = (node.config(), catalog.version(), catalog.nodes());
        if self.version.replace(version) != Some(version) {
            self.candidates = catalog.stores();
            self.candidates.retain(|store| match store.state() {
                State::Active => is_lost(store, &nodes),
                State::Deleted => !catalog.awaits_restore(store),
            });
        }
        let stores = self.candidates.clone();
        self.update(&stores, Instant::now());
        // A store that does not answer takes seconds. Leave the remaining stores to the next call,
        // so that the leader's other work does not wait.
        let until = Instant::now() + ROUND_MAX;
        for store in stores {
            let now = Instant::now();
            if now < until && self.are_over(&store, config.retention, node.unix_time(), now) {
                match transactions_of(node, catalog, &store).await {
                    Transactions::Unfinished | Transactions::NotArchived => {
                        self.postpone(&store, Instant::now() + config.purge_pause)
                    }
                    Transactions::Unknown => {
                        tracing::warn!(
                            store = store.name,
                            "the data of a deleted store stays, because the store does not answer: \
                             start the members with its replicas"
                        );
                        self.postpone(&store, Instant::now() + config.purge_pause);
                    }
                    // An operator has deleted or replaced the store. If it stayed for lack of a
                    // quorum, its transactions would keep keys locked forever.
                    done @ (Transactions::Finished | Transactions::Lost) => {
                        remove_data(node, &store, done).await?;
                    }
                }
            } else if store.state() == State::Active
                && (now < until || store.arriving.is_empty())
                && !has_new_voter(node, &store).await
            {
                tracing::error!(
                    store = store.name,
                    "all replicas of a store are lost: see docs/operations/way-back.md"
                );
                node.change(unasked_deletion(node, &store)).await?;
            }
        }
        Ok(())
    }

    /// Records the deletions that are new to this leader, and forgets the restored stores.
    pub fn update(&mut self, stores: &[Arc<Store>], now: Instant) {
        let deleted = stores.iter().filter(|store| store.state() == State::Deleted);
        let new = Known { since: now, postponed_until: None };
        let known = |key: &(u64, u64)| self.known.get(key).copied().unwrap_or(new);
        self.known = deleted.map(key).map(|key| (key, known(&key))).collect();
    }

    /// Delays the removal of a store's data.
    fn postpone(&mut self, store: &Store, until: Instant) {
        if let Some(known) = self.known.get_mut(&(store.group, store.purge_at)) {
            known.postponed_until = Some(until);
        }
    }

    /// Whether the data of a store can be removed now. `unix_now` is the time since 1970 by this
    /// node's clock.
    #[must_use]
    pub fn are_over(
        &self,
        store: &Store,
        retention: Duration,
        unix_now: Duration,
        now: Instant,
    ) -> bool {
        self.known.get(&(store.group, store.purge_at)).is_some_and(|known| {
            unix_now.as_secs() >= store.purge_time()
                && now.duration_since(known.since) >= retention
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
            deletions.are_over(store, 24 * HOUR, shown * HOUR, now)
        };
        assert!(!is_over(&deleted, 0, 29 * 24));
        assert!(!is_over(&deleted, 1, 31 * 24), "the clock jumps ahead");
        assert!(!is_over(&deleted, 25, 29 * 24), "the clock is behind");
        assert!(is_over(&deleted, 25, 30 * 24));
        assert!(!is_over(&active, 26, 31 * 24), "the store was restored");
        assert!(!is_over(&deleted, 27, 31 * 24), "the store is deleted again");
        assert!(is_over(&deleted, 51, 32 * 24));
        deletions.postpone(&deleted, began + 52 * HOUR);
        let is_over = |hours: u32| {
            deletions.are_over(&deleted, 24 * HOUR, 32 * 24 * HOUR, began + hours * HOUR)
        };
        assert!(!is_over(51) && is_over(52), "the store is in a transaction");
    }
}
