//! Simulates an operator who changes the membership. The operator does three things:
//!
//! * It sends change requests to the leader.
//! * It starts a replica as soon as the replica appears in a configuration in any node's log. The
//!   configuration does not have to be committed.
//! * It wipes the node of a removed replica, but only after a configuration without the replica is
//!   chosen.
//!
//! A wiped node is *spare*: it has no replica. Its next replica gets a new id.
//!
//! If a node must start a replica with a higher id, it first drops its old replica. That is safe,
//! because a leader assigns the higher id only after the removal of the old replica is chosen.

use std::collections::{BTreeMap, BTreeSet};

#[cfg(feature = "mutants")]
use conclave_consensus::Mutant::ReplicaIdReused;
use conclave_consensus::{Entry, LogOp, Membership, MembershipChange, NodeId, ReplicaId, Slot};
use conclave_replica::HostInput;

use super::{
    Context, World,
    events::Event,
    node::{GROUP, Node},
};
use crate::{
    check::{JointLeft, MirrorEntry, Violation},
    clock::{MS, SECOND, SimTime},
};

/// Minimum and maximum number of voters after a change by the operator.
const VOTERS: std::ops::RangeInclusive<usize> = 3..=5;
/// Maximum number of learners after a change by the operator.
const LEARNERS_MAX: usize = 2;
/// Maximum number of attempts to find an acceptable change.
const THOUGHTS: u32 = 12;
/// Maximum number of election timeouts for which a serving leader may stay in a joint
/// configuration. A failed leadership transfer can take one of these timeouts. The rest is a safety
/// margin.
const JOINT_ELECTIONS: u32 = 4;
/// Maximum time between the end of the faults and the moment when every member is healthy.
const REPAIR_MAX: SimTime = 60 * SECOND;

/// The membership according to the chosen configurations.
#[derive(Debug)]
pub(crate) struct KnownMembers {
    /// The last chosen configuration.
    newest: Membership,
    /// All replicas that were ever started.
    adopted: BTreeSet<ReplicaId>,
    /// The replicas that a chosen configuration has removed, each with its node. The simulator
    /// wipes these nodes only after a consensus engine reports the configuration as committed.
    /// Until then, a Multi-Paxos group may still need the replicas.
    leaving: BTreeMap<ReplicaId, NodeId>,
}

impl KnownMembers {
    pub(super) fn new(membership: Membership) -> Self {
        let adopted = membership.members().collect();
        Self { newest: membership, adopted, leaving: BTreeMap::new() }
    }

    /// The last chosen configuration.
    pub(crate) fn newest(&self) -> &Membership {
        &self.newest
    }
}

impl Context {
    /// Handles a newly chosen configuration.
    ///
    /// # Errors
    /// If the configuration is not a valid successor of the previous configuration.
    pub(super) fn chosen_membership(
        &mut self,
        entry: &Entry,
        membership: &Membership,
    ) -> Result<(), Violation> {
        self.checks.membership.chosen(entry.slot, membership)?;
        let before = self.checks.changes.chosen(entry.id, membership)?;
        self.run.membership.newest = membership.clone();
        for (replica, node) in &membership.nodes {
            if !before.nodes.contains_key(replica) {
                self.queue.push(self.now, Event::Adopt { node: node.0, replica: *replica });
            }
        }
        for (replica, node) in before.nodes {
            if !membership.nodes.contains_key(&replica) {
                self.run.membership.leaving.insert(replica, node);
            }
        }
        if !self.engine.replaces_config_on_commit() {
            self.committed_membership(membership);
        }
        Ok(())
    }

    /// Checks an entry as soon as the simulator learns that the entry is chosen.
    ///
    /// # Errors
    /// If no quorum of the last chosen configuration durably holds the entry.
    pub(super) fn check_chosen(&self, slot: Slot, entry: MirrorEntry) -> Result<(), Violation> {
        let governs = (self.checks.membership.last_chosen(), &self.run.membership.newest);
        self.checks.durable.chosen(slot, entry, governs)
    }

    /// Schedules a wipe for each replica that a committed configuration has removed.
    pub(super) fn committed_membership(&mut self, membership: &Membership) {
        let leaving = std::mem::take(&mut self.run.membership.leaving);
        let (gone, stay): (Vec<_>, _) =
            leaving.into_iter().partition(|(replica, _)| membership.has_removed(*replica));
        self.run.membership.leaving = stay.into_iter().collect();
        for (replica, node) in gone {
            let at = self.now + self.rng.below(self.options.faults.retire_max.max(1));
            self.queue.push(at, Event::Retire { node: node.0, replica });
        }
    }

    /// Sometimes requests a membership change right after an election. The leader must refuse the
    /// change until it has committed an entry that belongs to its own term.
    pub(super) fn change_after_election(&mut self, node: u64) {
        if self.rng_of_changes(self.options.faults.change_ambush_ppm) {
            let at = self.now + self.rng.below(2 * MS);
            self.queue.push(at, Event::Change { node: Some(node) });
        }
    }

    /// Returns true with a probability of `ppm` parts per million. In runs without membership
    /// changes, `ppm` is 0. The function then draws no random number, so it does not affect these
    /// runs.
    fn rng_of_changes(&mut self, ppm: u64) -> bool {
        ppm > 0 && self.rng.chance(ppm)
    }
}

impl Node {
    /// Starts the replicas that are listed in a configuration. This node already uses the
    /// configuration, but the configuration might not be committed yet.
    pub(super) fn start_replicas_of(&self, context: &mut Context, membership: &Membership) {
        for (replica, node) in &membership.nodes {
            let known = context.run.membership.adopted.contains(replica);
            // With this mutant (a deliberate bug), the leader starts an added replica even if its
            // id was used before.
            #[cfg(feature = "mutants")]
            let known = known && !(self.leads().is_some() && ReplicaIdReused.is_on());
            if !known {
                let at = context.now + context.rng.between(20_000, 5 * MS);
                context.queue.push(at, Event::Adopt { node: node.0, replica: *replica });
            }
        }
    }

    /// Passes an operation on this node's log to the membership checkers. If this node leads and
    /// the operation ends a joint configuration, a fault sometimes follows: the nodes that are no
    /// longer voters are cut off from the network and lose power.
    pub(super) fn note_members(&self, context: &mut Context, op: &LogOp) -> Result<(), Violation> {
        let leads =
            self.life.as_ref().filter(|life| life.service.leads).map(|life| life.service.ballot);
        context.checks.durable.asked(op);
        let rules = &mut context.checks.membership;
        let joint = rules.in_force(self.id).filter(|membership| membership.is_joint()).cloned();
        rules.change(self.id, op, leads, &context.checks.durable)?;
        let ends = leads.is_some()
            && rules.in_force(self.id).is_some_and(|membership| !membership.is_joint());
        if let (Some(joint), true) = (joint, ends)
            && context.rng_of_changes(context.options.faults.change_ambush_ppm)
        {
            let leaving = joint
                .outgoing
                .difference(&joint.voters)
                .filter_map(|replica| joint.nodes.get(replica));
            let leaving: Vec<u64> = leaving.map(|node| node.0).collect();
            let at = context.now + context.rng.below(40 * MS);
            context.queue.push(at, Event::Sever { leaving });
        }
        Ok(())
    }

    /// Starts a replica on this node.
    pub(super) fn adopt(
        &mut self,
        context: &mut Context,
        replica: ReplicaId,
    ) -> Result<(), Violation> {
        let is_member = context.run.membership.newest.nodes.get(&replica) == Some(&NodeId(self.id));
        #[cfg(feature = "mutants")]
        let is_member = is_member || ReplicaIdReused.is_on();
        if self.identity.replica == Some(replica) || (replica <= self.identity.hosted && !is_member)
        {
            return Ok(());
        }
        if self.identity.replica.is_some() {
            self.wipe(context);
        }
        context.run.membership.adopted.insert(replica);
        (self.identity.replica, self.identity.hosted) = (Some(replica), replica);
        context.trace.note(context.now, self.id, "adopt", replica.0, 0);
        self.boot(context)
    }

    /// Wipes this node if the removed replica is still on it.
    pub(super) fn retire(&mut self, context: &mut Context, replica: ReplicaId) {
        if self.identity.replica != Some(replica)
            || context.run.membership.newest.nodes.contains_key(&replica)
        {
            return;
        }
        context.counters.retired += 1;
        context.trace.note(context.now, self.id, "retire", replica.0, 0);
        self.wipe(context);
        if context.rng_of_changes(context.options.faults.change_ambush_ppm) {
            let at = context.now + context.rng.below(50 * MS);
            context.queue.push(at, Event::Change { node: None });
        }
    }

    /// Stops the node and deletes everything that its replica has stored.
    fn wipe(&mut self, context: &mut Context) {
        self.end_life(context);
        self.disk.exit();
        self.disk.replace();
        self.engine = conclave_storage::MemoryEngine::new();
        self.make_room();
        // With this mutant (a deliberate bug), the checkers forget the entries on the wiped disk.
        // Without the mutant, the checkers must remember these entries. One of them may be chosen
        // but not yet applied on any node, and the disk may be part of that entry's quorum.
        #[cfg(feature = "mutants")]
        if ReplicaIdReused.is_on() {
            context.checks.durable.forget(self.replica());
        }
        (self.identity.replica, self.identity.founder, self.broken, self.hangs) =
            (None, false, false, false);
        self.former_lives = self.lives;
    }

    /// The replica on this node and the configuration that this replica uses. `None` if this node
    /// is paused or does not lead.
    fn leads_with(&self, now: SimTime) -> Option<(ReplicaId, Membership)> {
        let life =
            self.life.as_ref().filter(|life| life.service.leads && self.paused_until <= now)?;
        let status = life.host.status(GROUP)?;
        Some((status.replica, status.config))
    }

    fn reconfigure(
        &mut self,
        context: &mut Context,
        changes: Vec<MembershipChange>,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let id = life.next_proposal(self.member);
        life.service.changes.insert(id);
        context.checks.changes.asked(id, &changes);
        context.counters.changes += 1;
        context.trace.note(context.now, self.id, "reconfigure", id.sequence, changes.len() as u64);
        context.trace.say(|| format!("{changes:?}"));
        self.input(context, HostInput::Reconfigure { group: GROUP, id, changes })
    }
}

impl World {
    /// Whether a node's replica has a vote in the last chosen configuration.
    pub(super) fn votes(&self, node: u64) -> bool {
        let replica = self.nodes[node as usize - 1].identity.replica;
        replica.is_some_and(|replica| self.context.run.membership.newest.voters.contains(&replica))
    }

    pub(super) fn ask_every_leader(&mut self) -> Result<(), Violation> {
        (1..=self.context.options.nodes).try_for_each(|node| self.ask(Some(node)))
    }

    /// Sends a request for a random change to `node`, if `node` leads. With `None`, sends such a
    /// request to every node that leads.
    pub(super) fn ask(&mut self, node: Option<u64>) -> Result<(), Violation> {
        let Some(node) = node else { return self.ask_every_leader() };
        if self.context.healed {
            return Ok(());
        }
        let now = self.context.now;
        let Some((leader, membership)) = self.node(node).leads_with(now) else { return Ok(()) };
        for _ in 0..THOUGHTS {
            let changes = self.draft_changes(leader, &membership);
            if self.are_acceptable(&membership, &changes, *VOTERS.start()) {
                let node = &mut self.nodes[node as usize - 1];
                return node.reconfigure(&mut self.context, changes);
            }
        }
        Ok(())
    }

    fn draft_changes(
        &mut self,
        leader: ReplicaId,
        membership: &Membership,
    ) -> Vec<MembershipChange> {
        use MembershipChange::{AddLearner, AddVoter, Promote, Remove};
        let mut spares = self.spares(membership);
        let members: Vec<ReplicaId> = membership.members().collect();
        let voters: Vec<ReplicaId> = membership.voters.iter().copied().collect();
        if members.is_empty() || voters.is_empty() {
            return Vec::new();
        }
        let faulty: Vec<ReplicaId> = members
            .iter()
            .copied()
            .filter(|replica| self.is_faulty(membership, *replica))
            .collect();
        let rng = &mut self.faults;
        let mut spare = |rng: &mut crate::rng::Rng| {
            (!spares.is_empty())
                .then(|| NodeId(spares.swap_remove(rng.below(spares.len() as u64) as usize)))
        };
        let mut changes = Vec::new();
        match rng.below(8) {
            0 => changes.extend(spare(rng).map(AddVoter)),
            1 => changes.extend(spare(rng).map(AddLearner)),
            2 => changes.extend(membership.learners.first().copied().map(Promote)),
            3 => changes.push(Remove(*rng.pick(&members))),
            4 => changes.push(Remove(leader)),
            5 if !faulty.is_empty() => changes.push(Remove(*rng.pick(&faulty))),
            kind => {
                // Replace one or two members, if there are enough spare nodes.
                let count = if kind == 7 { 2 } else { 1 };
                for _ in 0..count {
                    let gone = *rng.pick(if faulty.is_empty() { &voters } else { &faulty });
                    if let (Some(node), false) = (spare(rng), changes.contains(&Remove(gone))) {
                        changes.extend([AddVoter(node), Remove(gone)]);
                    }
                }
            }
        }
        changes
    }

    /// The spare nodes, on which no member runs.
    fn spares(&self, membership: &Membership) -> Vec<u64> {
        let taken = |node: &u64| membership.nodes.values().any(|at| at.0 == *node);
        (1..=self.context.options.nodes).filter(|node| !taken(node)).collect()
    }

    /// Whether a member must be replaced because its data is lost or damaged.
    fn is_faulty(&self, membership: &Membership, replica: ReplicaId) -> bool {
        let Some(node) =
            membership.nodes.get(&replica).and_then(|node| self.nodes.get(node.0 as usize - 1))
        else {
            return true;
        };
        node.identity.replica == Some(replica) && node.broken
    }

    /// Returns true if the changes are valid and a majority of the resulting voters has reliable
    /// disks. A reliable disk never loses or damages data.
    fn are_acceptable(
        &self,
        membership: &Membership,
        changes: &[MembershipChange],
        voters_min: usize,
    ) -> bool {
        let Ok(next) = membership.changed(changes, ReplicaId(0)) else { return false };
        let suspects = self.context.options.suspects();
        let at_risk =
            |replica: &&ReplicaId| next.nodes.get(replica).is_none_or(|node| node.0 <= suspects);
        let risks = next.voters.iter().filter(at_risk).count();
        (voters_min..=*VOTERS.end()).contains(&next.voters.len())
            && next.learners.len() <= LEARNERS_MAX
            && 2 * risks < next.voters.len()
    }

    /// Cuts the power of the leaving nodes, and isolates them from all other nodes for a while.
    /// Sometimes one more node gets the same faults.
    pub(super) fn sever(&mut self, leaving: &[u64]) {
        if self.context.healed {
            return;
        }
        let mut apart = leaving.to_vec();
        let nodes = self.context.options.nodes;
        if self.faults.bits() & 1 == 0 {
            let one = self.faults.between(1, nodes);
            apart.push(one);
        }
        let sides = |node: u64| apart.contains(&node);
        let links = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to)));
        let links = links.filter(|(from, to)| sides(*from) != sides(*to)).collect();
        let until = self.context.now + self.faults.between(SECOND, 5 * SECOND);
        self.context.net.cut_links(links, until);
        for node in apart {
            self.crash(node);
        }
    }

    /// Waits until every permanently lost replica is replaced and every requested change has an
    /// outcome. Call this after the faults have ended.
    ///
    /// # Errors
    /// If the replacements take longer than `REPAIR_MAX`, or a leader does not leave a joint
    /// configuration in time.
    pub(crate) fn await_members(&mut self) -> Result<(), Violation> {
        if !self.context.options.has_spares() {
            return Ok(());
        }
        let until = self.context.now + REPAIR_MAX;
        let mut joint = JointLeft::default();
        while !self.are_members_healthy()? {
            let serves = self.leader().filter(|node| self.serves(*node)).map(NodeId);
            let (now, patience) = (self.context.now, self.elections(JOINT_ELECTIONS));
            joint.at(now, serves, self.context.run.membership.newest(), patience)?;
            if self.context.now >= until {
                let what = format!(
                    "members are not well {} s after the heal: {:?}",
                    REPAIR_MAX / SECOND,
                    self.context.run.membership.newest
                );
                return Err(Violation::new("liveness", what));
            }
            self.run_until(self.context.now + SECOND / 2)?;
        }
        Ok(())
    }

    /// Whether all members are healthy and no change is in progress. If a member must be replaced,
    /// this function requests the change.
    fn are_members_healthy(&mut self) -> Result<bool, Violation> {
        let membership = self.context.run.membership.newest.clone();
        let leader = self.leader();
        let agrees = leader
            .and_then(|node| self.node(node).leads_with(SimTime::MAX))
            .is_some_and(|(_, in_force)| in_force == membership);
        let open = self
            .nodes
            .iter()
            .filter_map(|node| node.life.as_ref())
            .any(|life| !life.service.changes.is_empty());
        if membership.is_joint() || !agrees || open {
            return Ok(false);
        }
        let remedies = self.remedies(&membership);
        match (
            remedies.into_iter().find(|changes| self.are_acceptable(&membership, changes, 1)),
            leader,
        ) {
            (Some(changes), Some(node)) => {
                let node = &mut self.nodes[node as usize - 1];
                node.reconfigure(&mut self.context, changes)?;
                Ok(false)
            }
            _ => Ok(membership.members().all(|replica| self.lives(&membership, replica))),
        }
    }

    /// Changes that would repair the group, in descending order of preference.
    fn remedies(&self, membership: &Membership) -> Vec<Vec<MembershipChange>> {
        use MembershipChange::{AddVoter, Remove};
        let spares = self.spares(membership);
        let mut remedies = Vec::new();
        for faulty in membership.members().filter(|replica| self.is_faulty(membership, *replica)) {
            if membership.voters.contains(&faulty) {
                remedies.extend(
                    spares.iter().map(|node| vec![AddVoter(NodeId(*node)), Remove(faulty)]),
                );
            }
            remedies.push(vec![Remove(faulty)]);
        }
        if membership.voters.len() < *VOTERS.start() {
            remedies.extend(spares.iter().map(|node| vec![AddVoter(NodeId(*node))]));
        }
        remedies
    }

    fn serves(&self, node: u64) -> bool {
        let life = self.nodes[node as usize - 1].life.as_ref();
        life.and_then(|life| life.host.status(GROUP)).is_some_and(|status| status.serving)
    }

    fn lives(&self, membership: &Membership, replica: ReplicaId) -> bool {
        let node =
            membership.nodes.get(&replica).and_then(|node| self.nodes.get(node.0 as usize - 1));
        node.is_some_and(|node| node.identity.replica == Some(replica) && node.is_up())
    }
}
