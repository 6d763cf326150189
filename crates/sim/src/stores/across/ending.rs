//! Checks the end of a run: after the faults, all transactions end, and nothing stays locked.

use std::{collections::BTreeMap, sync::Arc};

use conclave_catalog::{State, Store};
use conclave_consensus::{GroupId, Slot};
use conclave_twopc::TxnId;

use super::{Clients, is_temporary};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    stores::{
        context::{NodeEvent, Wish},
        node::Running,
        world::World,
    },
};

/// Maximum time until all deleted stores are restored.
const RESTORE_MAX: SimTime = 60 * SECOND;
/// Maximum time for which keys stay locked after the crash of all coordinators. The time starts
/// when all stores serve requests again: see [`World::all_serve`].
const LOCKED_MAX: SimTime = 3 * SECOND;
/// Maximum time until all transactions have ended. The limit includes time for recovery, which can
/// take several attempts. Recovery begins if a commit is still unfinished after five seconds. The
/// leader of the *anchor* then sends the outcome to the other stores.
const END_MAX: SimTime = 60 * SECOND;
/// Time between two checks of the stores.
const STEP: SimTime = 50 * MS;

/// For each store, the last slot that it must replay after the crash of all nodes.
type Replays = BTreeMap<GroupId, Slot>;

impl World {
    /// Restores all permanent stores, and waits until all transactions have ended. Then checks the
    /// whole history.
    pub(in crate::stores) fn end_transactions(&mut self) -> Result<(), Violation> {
        if self.users.clients.is_none() {
            return Ok(());
        }
        self.check_outage()?;
        self.users.clients.iter_mut().for_each(|clients| clients.is_stopped = true);
        // Crash all nodes, so that all running transactions lose their coordinators.
        self.nodes.iter_mut().for_each(|node| node.crash(&mut self.context));
        let mut replays = Replays::new();
        self.restore_stores(&mut replays)?;
        self.await_end(&mut replays)?;
        self.audit(&mut replays)?;
        self.purge_temporary_stores()?;
        let ended = self.context.checks.ended_leases.iter().map(|(lease, at)| (*lease, *at));
        self.users.clients.as_mut().map_or(Ok(()), |clients| clients.check(ended))
    }

    fn restore_stores(&mut self, replays: &mut Replays) -> Result<(), Violation> {
        let until = self.context.now + RESTORE_MAX;
        loop {
            let stores = self.context.checks.catalog.stores();
            let deleted =
                stores.iter().find(|store| store.state() == State::Deleted && !is_temporary(store));
            let Some(deleted) = deleted else { return Ok(()) };
            if self.context.now >= until {
                let what = format!("the store {} is not restored", deleted.name);
                return Err(Violation::new("liveness", what));
            }
            self.request(NodeEvent::Ask(Wish::Restore(GroupId(deleted.group))))?;
            for _ in 0..2 * SECOND / STEP {
                self.note_replays(replays);
                self.run_until(self.context.now + STEP)?;
            }
        }
    }

    /// Lets each team of clients read all accounts once more.
    fn audit(&mut self, replays: &mut Replays) -> Result<(), Violation> {
        let until = self.context.now + END_MAX;
        self.users.clients.iter_mut().for_each(Clients::begin_audit);
        while self.users.clients.as_mut().is_some_and(|clients| clients.audit(&mut self.context)) {
            self.await_end(replays)?;
            if self.context.now >= until {
                return Err(Violation::new("liveness", "no client can read all accounts"));
            }
        }
        Ok(())
    }

    /// Waits until all transactions have ended everywhere. While all stores serve requests, keys
    /// must not stay locked for longer than [`LOCKED_MAX`].
    fn await_end(&mut self, replays: &mut Replays) -> Result<(), Violation> {
        let until = self.context.now + END_MAX;
        let mut served_since = None;
        while let Some(why) = self.unfinished() {
            let now = self.context.now;
            if now >= until {
                return Err(Violation::new("nothing stays locked", why + &self.leaderless()));
            }
            self.note_replays(replays);
            served_since = self.all_serve(replays).then(|| served_since.unwrap_or(now));
            if let (Some(since), Some((store, txn))) = (served_since, self.prepared_parts().first())
            {
                let locked = &mut self.context.run.counters.longest_lock;
                *locked = (*locked).max(now - since);
                if now - since > LOCKED_MAX {
                    let what = format!("store {store} keeps the locks of {txn}");
                    return Err(Violation::new("locks end soon", what));
                }
            }
            self.run_until(now + STEP)?;
        }
        Ok(())
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = (&GroupId, &Running)> {
        let lives = self.nodes.iter().filter_map(|node| node.life.as_ref());
        lives.flat_map(|life| &life.groups).filter(|(_, running)| !running.has_ended)
    }

    /// Records where the replay of each store's log ends: at the commit index of the store's first
    /// leader. A store that was overloaded before the crash has committed entries that no replica
    /// has applied yet. Later entries, such as those of the recovery, are not part of the replay.
    fn note_replays(&self, replays: &mut Replays) {
        for life in self.nodes.iter().filter_map(|node| node.life.as_ref()) {
            for (group, _) in life.groups.iter().filter(|(_, running)| running.state.serving) {
                if let Some(status) = life.host.status(*group) {
                    replays.entry(*group).or_insert(status.committed);
                }
            }
        }
    }

    /// Whether each store has a leader, and a replica that has replayed its log. Before that, a
    /// store answers no request, whether its keys are locked or not.
    fn all_serve(&self, replays: &Replays) -> bool {
        let has_replayed = |store: &Arc<Store>| {
            let applied = self.newest_replica(store).map(|newest| newest.applier.applied());
            replays.get(&GroupId(store.group)).is_some_and(|end| applied >= Some(*end))
        };
        self.store_without_leader().is_none()
            && self.context.checks.catalog.stores().iter().all(has_replayed)
    }

    /// The replica of a store that has applied the most entries.
    pub(super) fn newest_replica(&self, store: &Store) -> Option<&Running> {
        let replicas = self.groups().filter(|(group, _)| group.0 == store.group);
        replicas.map(|(_, running)| running).max_by_key(|running| running.applier.applied())
    }

    pub(super) fn store_without_leader(&self) -> Option<Arc<Store>> {
        let is_led = |store: &Arc<Store>| {
            self.groups().any(|(group, running)| group.0 == store.group && running.state.serving)
        };
        self.context.checks.catalog.stores().into_iter().find(|store| !is_led(store))
    }

    /// Finds the first store without a leader, and describes its replicas. Empty if all stores have
    /// a leader.
    fn leaderless(&self) -> String {
        let Some(store) = self.store_without_leader() else { return String::new() };
        let replicas = self.nodes.iter().filter_map(|node| {
            let status = node.life.as_ref()?.host.status(GroupId(store.group))?;
            Some(format!("\n  on node {}: {status:?}", node.member))
        });
        replicas.fold(format!("\n  the catalog has {store:?}"), |text, line| text + &line)
    }

    /// Returns a reason why some request or transaction has not ended. `None` if all have ended.
    fn unfinished(&self) -> Option<String> {
        if self.users.clients.as_ref().is_some_and(|clients| !clients.are_idle()) {
            return Some("a client waits for an answer".to_owned());
        }
        if let Some(store) = self.store_without_leader() {
            return Some(format!("the store {} has no leader", store.name));
        }
        let mut stores =
            self.groups().filter_map(|(group, running)| Some((group, running.store()?)));
        stores.find_map(|(group, reader)| {
            let prepared = reader.prepared();
            let commits = reader.commits(TxnId::default(), 1);
            let is_idle = prepared.is_empty() && commits.is_empty();
            (!is_idle).then(|| format!("store {group} has {prepared:?} and {commits:?}"))
        })
    }
}
