//! Checks the end of a run. After the faults, the cluster must be *in order* again: every store has
//! all its replicas and serves requests, and no data of removed stores is left.

use conclave_catalog::{CATALOG, FIRST, Place, Replica, State, Store, must_change, plan};
use conclave_consensus::{GroupId, NodeId};
use conclave_storage::LogStore as _;

use super::{
    context::{NodeEvent, Wish},
    node::{Node, Running},
    operators,
    world::World,
};
use crate::{
    check::{Violation, agree},
    clock::{SECOND, SimTime},
};

/// Maximum time until every store has all its replicas, and no data of removed stores is left. The
/// cleanup can take a minute, because a node's log keeps a record of a destroyed replica until the
/// catalog's next checkpoint.
const PATIENCE: SimTime = 180 * SECOND;
/// Maximum time until each replica has served a write.
const SERVE_PATIENCE: SimTime = 20 * SECOND;

impl World {
    /// Waits until the cluster has repaired all problems, such as missing replicas.
    pub(super) fn await_order(&mut self) -> Result<(), Violation> {
        let until = self.context.now + PATIENCE;
        while let Some(why) = self.disorder() {
            if self.context.now >= until {
                return Err(Violation::new("repair", why));
            }
            self.run_until(self.context.now + SECOND)?;
        }
        Ok(())
    }

    /// Acts as an operator in the two situations in which the cluster cannot repair itself:
    ///
    /// 1. All nodes are draining, so no node can replace a lost replica. The operator ends the
    ///    drain of one node.
    /// 2. A store can never start, because at least half of its initial replicas lost their disks
    ///    before the store started. For example, a store has one replica, and the disk is lost
    ///    while the store is being created. The operator deletes the store.
    pub(super) fn help(&mut self) -> Result<(), Violation> {
        let nodes = self.context.checks.catalog.nodes();
        let draining = nodes.first().filter(|_| nodes.iter().all(|node| node.draining));
        let mut wishes = Vec::from_iter(draining.map(|first| Wish::Drain(first.id, false)));
        let has_disk = |replica: &&Replica| {
            let at = |node: &Node| (node.member.0, node.directory);
            self.nodes.iter().any(|node| at(node) == (replica.node, replica.incarnation))
        };
        let mut stores = self.context.checks.catalog.stores();
        stores.retain(|store| {
            let (first, group) = (store.first_replicas(), GroupId(store.group));
            store.state() == State::Active
                && self.context.checks.membership(group).is_none()
                && first.iter().filter(has_disk).count() <= first.len() / 2
        });
        wishes.extend(stores.iter().map(|store| Wish::Delete(GroupId(store.group))));
        if wishes.is_empty() {
            return Ok(());
        }
        wishes.into_iter().try_for_each(|wish| self.request(NodeEvent::Ask(wish)))?;
        self.await_operators()
    }

    /// Waits until all requests of operators have ended. While a request is in progress, the
    /// cluster can seem fully repaired, although the request is about to move replicas.
    pub(super) fn await_operators(&mut self) -> Result<(), Violation> {
        self.run_until(self.context.now + 2 * operators::PATIENCE)
    }

    fn member(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.member == NodeId(id) && node.life.is_some())
    }

    /// Returns a problem that the cluster has not repaired yet, such as a missing replica. `None`
    /// if there is no problem.
    pub(super) fn disorder(&self) -> Option<String> {
        let catalog = &self.context.checks.catalog;
        let members = self.context.run.members.at(self.context.run.members.newest());
        if let Some(node) = self.nodes.iter().find(|node| node.life.is_none()) {
            return Some(format!("machine {} is down", node.id));
        }
        if let Some(node) = self.nodes.iter().find(|node| node.has_damage(catalog)) {
            return Some(format!("machine {} still has {:?}", node.id, node.identity.damaged));
        }
        let Some(membership) = self.context.checks.membership(CATALOG) else {
            return Some("there is no catalog".to_owned());
        };
        let votes = |node: &u64| {
            let mut at = membership.nodes.iter().filter(|(_, of)| of.0 == *node);
            at.any(|(replica, _)| membership.voters.contains(replica))
        };
        if membership.is_joint()
            || membership.nodes.len() != members.len()
            || !members.keys().all(votes)
        {
            return Some(format!("the catalog has the members {membership:?}"));
        }
        for node in &self.nodes {
            if node.catalog().is_none_or(|known| known.version() != catalog.version()) {
                return Some(format!("node {:x} has an old catalog", node.member.0));
            }
        }
        let listed = |place: &Place| catalog.nodes().iter().any(|node| node.place() == *place);
        let place = |node: &Node| Place { node: node.member.0, incarnation: node.directory };
        if let Some(node) = self.nodes.iter().find(|node| !listed(&place(node))) {
            return Some(format!("the catalog does not list node {:x}", node.member.0));
        }
        // All nodes are running now. So if a node is still marked as lost, the catalog's leader
        // will soon get an answer from it. After that, replicas move back to this node.
        if let Some(node) = catalog.nodes().iter().find(|node| node.lost) {
            return Some(format!("node {:x} still counts as lost", node.id));
        }
        let stores = catalog.stores();
        let moves = plan(&stores, &catalog.nodes());
        if moves != Ok(Vec::new()) {
            return Some(format!("some replicas must still move: {moves:?}"));
        }
        stores.iter().find_map(|store| self.disorder_of(store)).or_else(|| self.remains())
    }

    fn disorder_of(&self, store: &Store) -> Option<String> {
        let (group, catalog) = (GroupId(store.group), &self.context.checks.catalog);
        let usable = catalog.nodes().iter().filter(|node| node.is_usable()).count();
        // Ignore a removed replica if its data directory is no longer in the catalog. That disk was
        // lost, so no node will ever report the replica as destroyed.
        let is_removing =
            |old: &Replica| catalog.nodes().iter().any(|node| node.place() == old.place());
        let is_short = store.replicas.len() < store.wanted_replicas().min(usable);
        if is_short
            || store.state() == State::Deleted
            || store.removed.iter().any(is_removing)
            || store.is_moving()
        {
            return Some(format!("the catalog has the entry {store:?}"));
        }
        let Some(membership) = self.context.checks.membership(group) else {
            return Some(format!("no replica of group {group} has started"));
        };
        if must_change(store, membership) {
            return Some(format!(
                "group {group} has the members {membership:?}, its entry is {store:?}"
            ));
        }
        let replicas: Vec<(u64, &Running)> = self.replicas(store).collect();
        if replicas.len() != store.replicas.len() {
            return Some(format!("a replica of group {group} does not run"));
        }
        let applied = |(_, running): &(u64, &Running)| running.applier.applied();
        let newest = replicas.iter().map(applied).max();
        (!replicas.iter().all(|replica| Some(applied(replica)) == newest))
            .then(|| format!("a replica of group {group} does not catch up with {newest:?}"))
    }

    /// The running replicas of a store, with their nodes.
    fn replicas(&self, store: &Store) -> impl Iterator<Item = (u64, &Running)> {
        let group = GroupId(store.group);
        store.replicas.iter().filter_map(move |replica| {
            let running = self.member(replica.node)?.life.as_ref()?.groups.get(&group)?;
            (running.replica.0 == replica.id && !running.has_ended)
                .then_some((replica.node, running))
        })
    }

    /// Finds data that a node should have removed, because the store no longer exists or no longer
    /// has a replica on this node.
    fn remains(&self) -> Option<String> {
        let catalog = &self.context.checks.catalog;
        self.nodes.iter().find_map(|node| {
            let place = Place { node: node.member.0, incarnation: node.directory };
            let is_listed = |group: &GroupId| {
                catalog.store(*group).is_some_and(|store| store.replica_at(place).is_some())
            };
            let in_log = node.life.as_ref()?.log.groups().into_iter();
            let mut left = in_log.chain(node.engine.groups()).filter(|group| *group >= FIRST);
            let group = left.find(|group| !is_listed(group))?;
            Some(format!("node {:x} still has data of group {group}", node.member.0))
        })
    }

    /// Checks that every replica serves a write, and that all replicas of a store have the same
    /// data.
    pub(super) fn serve(&mut self) -> Result<(), Violation> {
        let stores = self.context.checks.catalog.stores();
        for store in &stores {
            let group = GroupId(store.group);
            for replica in &store.replicas {
                self.must_write(group, replica.node)?;
            }
        }
        self.await_order()?;
        for store in &stores {
            let hashes: Vec<(u64, u64)> = self
                .replicas(store)
                .filter_map(|(node, running)| {
                    let reader = running.store()?;
                    let hash = reader.hash_kv(reader.revision()).map_or(0, |hash| hash.hash);
                    Some((node, u64::from(hash)))
                })
                .collect();
            agree(&hashes)?;
        }
        self.context.checks.check_writes()
    }

    fn must_write(&mut self, group: GroupId, node: u64) -> Result<(), Violation> {
        let until = self.context.now + SERVE_PATIENCE;
        let answered = self.context.run.counters.answered;
        while self.context.run.counters.answered == answered {
            if self.context.now >= until {
                let what = format!("node {node:x} does not serve group {group}");
                return Err(Violation::new("liveness", what));
            }
            let at = self.nodes.iter().position(|of| of.member == NodeId(node));
            if let Some(at) = at {
                self.nodes[at].write_to(&mut self.context, group)?;
            }
            self.run_until(self.context.now + SECOND / 10)?;
        }
        Ok(())
    }
}
