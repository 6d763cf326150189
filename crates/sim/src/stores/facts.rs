//! Reports the actions of the nodes to the checkers, and keeps the newest catalog of the cluster.

use std::collections::BTreeMap;

use conclave_catalog::{CATALOG, Command, Machine, Reader, State, read_reply};
use conclave_consensus::{Entry, GroupId, Kind, Membership, NodeId};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

use super::across::is_temporary;
use crate::{
    check::{
        DeletedStores, ElectionSafety, ReplicaLives, StateMachineSafety, StoreIds, Violation,
        check_durability,
    },
    clock::{SECOND, SimTime},
    history::History,
    trace::Trace,
};

/// The checkers of one group, and what the simulator knows about this group.
#[derive(Debug, Default)]
pub(super) struct GroupFacts {
    pub(super) machines: StateMachineSafety,
    pub(super) elections: ElectionSafety,
    pub(super) history: History,
    /// The newest membership that any replica has applied. Initially, this is the group's first
    /// membership.
    pub(super) membership: Membership,
    /// The newest *settled* membership of a Paxos group. A membership is settled when the change
    /// that created it is complete.
    ///
    /// For a Raft group, this field always holds the first membership, because Raft does not number
    /// its memberships. Raft does not need the field: its replicas apply only settled memberships.
    settled: Membership,
}

/// The facts about all groups of the cluster.
#[derive(Debug)]
pub(super) struct Facts {
    groups: BTreeMap<GroupId, GroupFacts>,
    pub(super) lives: ReplicaLives,
    pub(super) deleted: DeletedStores,
    ids: StoreIds,
    /// The newest state of the catalog. This copy applies each entry as soon as any node applies
    /// it.
    newest: Machine,
    pub(super) catalog: Reader,
    pub(super) stores: u64,
    pub(super) moves: u64,
    pub(super) purges: u64,
    /// For each lease that has ended, the earliest time at which a node applied the end of the
    /// lease.
    pub(super) ended_leases: BTreeMap<i64, SimTime>,
}

impl Facts {
    pub(super) fn new() -> Result<Self, Violation> {
        let broken =
            |error: conclave_storage::StateError| Violation::new("state", error.to_string());
        let state = MemoryEngine::new().store(CATALOG, 0).map_err(broken)?;
        let (newest, catalog) = Machine::open(state, None).map_err(broken)?;
        Ok(Self {
            groups: BTreeMap::new(),
            lives: ReplicaLives::default(),
            deleted: DeletedStores::default(),
            ids: StoreIds::default(),
            newest,
            catalog,
            stores: 0,
            moves: 0,
            purges: 0,
            ended_leases: BTreeMap::new(),
        })
    }

    /// Records that a node has applied the end of a lease.
    pub(super) fn lease_ended(&mut self, lease: i64, now: SimTime) {
        self.ended_leases.entry(lease).or_insert(now);
    }

    pub(super) fn group(&mut self, group: GroupId) -> &mut GroupFacts {
        self.groups.entry(group).or_default()
    }

    /// Records the first membership of a group.
    pub(super) fn founded(&mut self, group: GroupId, initial: &Membership) {
        let of = self.group(group);
        if of.membership.nodes.is_empty() {
            of.membership.clone_from(initial);
            of.settled.clone_from(initial);
        }
    }

    /// Records that a membership of a group is *settled*: the change that created it is complete.
    pub(super) fn settled(&mut self, group: GroupId, membership: &Membership) {
        self.lives.committed(group, membership);
        let settled = &mut self.group(group).settled;
        if membership.number > settled.number {
            settled.clone_from(membership);
        }
    }

    /// The newest membership of a group. `None` if none of the group's first replicas has started.
    pub(super) fn membership(&self, group: GroupId) -> Option<&Membership> {
        self.groups
            .get(&group)
            .map(|of| &of.membership)
            .filter(|membership| !membership.nodes.is_empty())
    }

    /// The memberships whose quorums a group may still need: the newest membership and, while the
    /// last change is incomplete, the previous one. `None` until one of the group's initial
    /// replicas has started.
    pub(super) fn needed(&self, group: GroupId) -> Option<impl Iterator<Item = &Membership>> {
        let newest = self.membership(group)?;
        let settled = self.groups.get(&group).map(|of| &of.settled);
        let other = settled.filter(|settled| settled.number != newest.number);
        Some(std::iter::once(newest).chain(other))
    }

    /// Checks an entry that a node applies.
    pub(super) fn applied(
        &mut self,
        node: NodeId,
        group: GroupId,
        entry: &Entry,
        now: SimTime,
        trace: &Trace,
    ) -> Result<(), Violation> {
        let of = self.groups.entry(group).or_default();
        if !of.machines.apply(node, entry)? {
            return Ok(());
        }
        if let (Kind::Config, Ok(membership)) = (entry.kind, Membership::decode(&entry.payload)) {
            of.membership = membership;
        }
        if group == CATALOG { self.catalog_changed(entry, now, trace) } else { Ok(()) }
    }

    fn catalog_changed(
        &mut self,
        entry: &Entry,
        now: SimTime,
        trace: &Trace,
    ) -> Result<(), Violation> {
        let command = match entry.kind {
            Kind::Command => Command::decode(&entry.payload).ok(),
            _ => None,
        };
        trace.say(|| format!("the catalog applies {command:?}"));
        let purged = match &command {
            Some(Command::Purge { group, .. }) => self.catalog.store(GroupId(*group)),
            _ => None,
        };
        let mut replies = Vec::new();
        self.newest.apply(std::slice::from_ref(entry), &|_| true, &mut replies);
        let Some(Ok(changed)) = replies.first().map(|(_, reply)| read_reply(reply)) else {
            return Ok(());
        };
        if let Some(store) = purged {
            self.purges += 1;
            if store.purge_at > now / SECOND && !is_temporary(&store) {
                let what = format!("the store {} is purged before its time", store.name);
                return Err(Violation::new("early purge", what));
            }
        }
        let Some(store) = changed else { return Ok(()) };
        match command {
            Some(Command::Create { .. }) => {
                self.stores += 1;
                self.ids.created(&store)?;
            }
            Some(Command::Move { .. }) => self.moves += 1,
            _ => {}
        }
        if store.state() == State::Active {
            self.deleted.active(GroupId(store.group), store.version);
        }
        self.ids.listed(&store)
    }

    /// Checks that each acknowledged write was chosen exactly once.
    pub(super) fn check_writes(&self) -> Result<(), Violation> {
        self.groups.values().try_for_each(|of| check_durability(&of.history, of.machines.chosen()))
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Ballot, ProposalId, ReplicaId, Slot};

    use super::*;

    #[test]
    fn a_group_needs_its_old_membership_until_the_new_one_is_settled() {
        let group = GroupId(16);
        let membership = |number, voters: [u64; 3]| {
            let voters = voters.map(|id| (ReplicaId(id), NodeId(id)));
            Membership { number, ..Membership::of_voters(voters) }
        };
        let (old, new) = (membership(0, [1, 2, 3]), membership(1, [1, 2, 4]));
        let mut facts = Facts::new().unwrap();
        assert!(facts.needed(group).is_none());
        facts.founded(group, &old);
        assert!(facts.needed(group).unwrap().eq([&old]));
        let (ballot, id, payload) = (Ballot::default(), ProposalId::NONE, new.encode());
        let stop = Entry { slot: Slot(1), ballot, kind: Kind::Config, id, payload };
        facts.applied(NodeId(1), group, &stop, 0, &Trace::default()).unwrap();
        assert!(facts.needed(group).unwrap().eq([&new, &old]));
        facts.settled(group, &new);
        assert!(facts.needed(group).unwrap().eq([&new]));
    }
}
