//! Creates *temporary stores*, lets them take part in transactions, and then deletes and purges
//! them while these transactions still run.
//!
//! The workloads keep their data in the permanent stores, and a temporary store only gets an
//! additional part of a transaction. But temporary stores have the highest ids, so one of them
//! decides the outcome. If it is purged while a permanent store still needs the decision, the
//! checkers of the workloads see a part of a transaction.

use std::sync::Arc;

use conclave_api::etcdserverpb::TxnRequest;
use conclave_catalog::{Reader, State, Store};
use conclave_consensus::GroupId;

use super::etcd::{Parts, put};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    rng::Rng,
    stores::{
        context::{Event, NodeEvent, Wish},
        world::World,
    },
};

/// If a transaction uses two temporary stores, the older one is an ordinary participant.
const NAMES: [&str; 2] = ["x", "y"];
/// Mean time between two requests of the operator.
const ASK_EVERY: SimTime = 50 * MS;
/// A request deletes an active store with this probability, in parts per million.
const DELETE_PPM: u64 = 100_000;
/// A transaction uses an active temporary store with this probability, in parts per million.
const USE_PPM: u64 = 300_000;
/// Number of keys in a temporary store.
const KEYS: u64 = 1_000;
/// Maximum time after the faults until all temporary stores are purged.
const PURGE_MAX: SimTime = 60 * SECOND;

pub(in crate::stores) fn is_temporary(store: &Store) -> bool {
    NAMES.contains(&&*store.name)
}

/// Chooses the parts that a transaction gets in temporary stores, ordered by store.
pub(super) fn extra_parts(catalog: &Reader, rng: &mut Rng) -> Vec<(GroupId, TxnRequest)> {
    let mut parts = Parts::default();
    for store in NAMES.iter().filter_map(|name| catalog.named(name)) {
        if rng.chance(USE_PPM) {
            parts.put(GroupId(store.group), put(&format!("note/{}", rng.below(KEYS)), 0));
        }
    }
    parts.into_parts()
}

impl World {
    fn temporary_stores(&self) -> Vec<Arc<Store>> {
        let stores = self.context.checks.catalog.stores().into_iter();
        stores.filter(|store| is_temporary(store)).collect()
    }

    /// Sends the next request for a temporary store to a random node.
    pub(in crate::stores) fn cycle_store(&mut self, mut rng: Rng) -> Result<(), Violation> {
        if self.context.healed {
            return Ok(());
        }
        let name = *rng.pick(&NAMES);
        let wish = match self.temporary_stores().iter().find(|store| store.name == name) {
            None => Some(Wish::Create(name)),
            Some(store) if store.state() == State::Deleted => {
                Some(Wish::Purge(GroupId(store.group)))
            }
            Some(store) => rng.chance(DELETE_PPM).then_some(Wish::Delete(GroupId(store.group))),
        };
        let at = self.context.now + rng.interval(ASK_EVERY);
        self.context.queue.push(at, Event::Temporary(rng));
        wish.map_or(Ok(()), |wish| self.request(NodeEvent::Ask(wish)))
    }

    /// Deletes and purges all temporary stores. This must succeed once all transactions have ended.
    pub(super) fn purge_temporary_stores(&mut self) -> Result<(), Violation> {
        let until = self.context.now + PURGE_MAX;
        while let Some(store) = self.temporary_stores().pop() {
            if self.context.now >= until {
                return Err(Violation::new("liveness", format!("{store:?} is not purged")));
            }
            let wish = if store.state() == State::Deleted { Wish::Purge } else { Wish::Delete };
            self.request(NodeEvent::Ask(wish(GroupId(store.group))))?;
            self.run_until(self.context.now + SECOND / 2)?;
        }
        Ok(())
    }
}
