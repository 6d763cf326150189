//! Injects the faults that depend on the stores: on their leaders, their members and their quorums.

use conclave_catalog::{CATALOG, Store};
use conclave_consensus::{GroupId, Membership, NodeId, ProposalId};
use conclave_replica::HostInput;

use super::{context::Event, node::Identity, world::World};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    cluster::{self, Fault},
    disk::Lie,
    rng::Rng,
};

impl World {
    pub(super) fn inject(&mut self, fault: Fault, one: u64) -> Result<(), Violation> {
        let (now, machines) = (self.context.now, self.nodes.len() as u64);
        let faults = self.context.options.faults.clone();
        let draw = |rng: &mut Rng, max: SimTime| now + rng.between(20 * MS, max.max(20 * MS));
        let node = &mut self.nodes[one as usize - 1];
        let context = &mut self.context;
        match fault {
            Fault::DiskCrash => node.disk.cut_in(self.faults.between(1, 12)),
            Fault::Partition => {
                let until = draw(&mut self.faults, faults.partition_max);
                let how = context.net.draw_cut();
                context.net.cut(how, machines, until);
            }
            Fault::Transfer => {
                context.run.counters.transfers += 1;
                let to = self.faults.index(self.nodes.len());
                return self.transfer(one, self.nodes[to].member);
            }
            Fault::SyncFailure => node.disk.fail_sync_in(self.faults.between(1, 4)),
            Fault::Full => {
                // With the limit 0, the disk also refuses to overwrite data.
                let limit = if self.faults.bits() & 1 == 0 { 0 } else { node.disk.used_bytes() };
                node.disk.limit(limit);
                let until = draw(&mut self.faults, faults.full_max);
                context.queue.push(until, cluster::Event::Room { node: one });
            }
            Fault::Lie => {
                let shift = self.faults.below(16);
                let lie = if shift < 8 { Lie::Lost } else { Lie::Misdirected(shift - 7) };
                node.disk.lie_after(self.faults.between(1, 8), lie);
                context.queue.push(draw(&mut self.faults, SECOND), Event::Reveal { machine: one });
            }
            Fault::DiskLoss | Fault::Rot if !self.can_lose_disk() => {}
            Fault::DiskLoss => self.lose_disk(one),
            Fault::Rot => self.rot(one),
            _ => unreachable!("{fault:?} is no fault of this scenario"),
        }
        Ok(())
    }

    /// Flips a bit in the log of a running node, and opens the log again at once. If the log
    /// finds the damage, the disk is replaced. At a later time, the groups might not
    /// survive the loss of this disk.
    fn rot(&mut self, machine: u64) {
        let node = &mut self.nodes[machine as usize - 1];
        if node.life.is_none() || node.disk.rot().is_none() {
            return;
        }
        node.disk.cancel_faults();
        node.kill(&mut self.context);
        if node.finds_damage(&self.context) {
            self.context.run.counters.damaged += 1;
            self.lose_disk(machine);
        }
    }

    /// Cuts the power of a running node, so that its falsely confirmed writes cause damage. Then
    /// continues like [`rot`](Self::rot).
    pub(super) fn reveal(&mut self, machine: u64) {
        let can_lose_disk = !self.context.healed && self.can_lose_disk();
        let node = &mut self.nodes[machine as usize - 1];
        if !can_lose_disk || node.life.is_none() || !node.disk.has_lied() {
            return;
        }
        node.cut_power(&mut self.context);
        if node.disk.is_damaged() && node.finds_damage(&self.context) {
            self.context.run.counters.lies += 1;
            self.lose_disk(machine);
        }
    }

    /// Transfers the leadership of all groups that a node leads.
    fn transfer(&mut self, from: u64, to: NodeId) -> Result<(), Violation> {
        let node = &mut self.nodes[from as usize - 1];
        if node.paused_until > self.context.now {
            return Ok(());
        }
        let own = node.member;
        let Some(life) = &mut node.life else { return Ok(()) };
        let led = life.groups.iter().filter(|(_, running)| running.state.serving);
        let led: Vec<GroupId> = led.map(|(group, _)| *group).collect();
        let ids: Vec<ProposalId> = led.iter().map(|_| life.next_proposal(own)).collect();
        led.into_iter().zip(ids).try_for_each(|(group, id)| {
            node.input(&mut self.context, HostInput::Transfer { group, id, to })
        })
    }

    /// Whether any one disk can be lost, so that no group loses data. Each group must meet these
    /// conditions:
    ///
    /// * It has at least three voters. A joint configuration also has at least three old voters.
    /// * All its members still have their disks, and no replica is damaged.
    /// * The catalog plans at least three replicas for it. Otherwise, a membership change that
    ///   leaves fewer than three replicas could already be in the group's log.
    ///
    /// In addition, at least three nodes must accept replicas. Otherwise, the catalog soon reduces
    /// the number of replicas, and the only remaining replica could be on the lost disk.
    ///
    /// Until a membership change is complete, the previous membership must also meet the
    /// conditions. During this time, the leader may be the only replica that knows that the change
    /// was chosen. If that leader loses its disk, the new voters cannot elect a leader without the
    /// old voters.
    pub(super) fn can_lose_disk(&self) -> bool {
        let has_disk =
            |id: &NodeId| self.nodes.iter().any(|node| !node.broken && node.member == *id);
        let affords = |membership: &Membership| {
            membership.voters.len() > 2
                && (membership.outgoing.is_empty() || membership.outgoing.len() > 2)
                && membership.nodes.values().all(has_disk)
        };
        let can_lose = |store: &Store| match self.context.checks.needed(GroupId(store.group)) {
            Some(mut needed) => needed.all(affords),
            None => affords(&store.first_membership()),
        };
        let keeps_data = |store: &Store| store.place_count > 2 && can_lose(store);
        let (members, nodes) = (&self.context.run.members, self.context.checks.catalog.nodes());
        nodes.iter().filter(|node| node.is_usable()).count() >= 3
            && self.nodes.iter().all(|node| !node.has_damage(&self.context.checks.catalog))
            && members.at(members.newest()).values().all(|member| member.votes)
            && self.context.checks.needed(CATALOG).is_some_and(|mut needed| needed.all(affords))
            && self.context.checks.catalog.stores().iter().all(|store| keeps_data(store))
    }

    fn lose_disk(&mut self, machine: u64) {
        self.nodes[machine as usize - 1].lose_disk(&mut self.context);
        let at = self.context.now + self.faults.between(100 * MS, 6 * SECOND);
        self.context.queue.push(at, Event::Replace { machine });
    }

    /// Lets a machine return with an empty disk, as a new member.
    pub(super) fn replace(&mut self, machine: u64) -> Result<(), Violation> {
        let node = &mut self.nodes[machine as usize - 1];
        node.broken = false;
        #[cfg(feature = "mutants")]
        if conclave_consensus::Mutant::DirectoryNumberKept.is_on() {
            return node.boot(&mut self.context);
        }
        let members = &mut self.context.run.members;
        let new = members.replace(node.member.0);
        (node.member, node.directory) = (NodeId(new.node), new.incarnation);
        node.identity =
            Identity { replica: new.replica, known: members.newest(), ..Identity::default() };
        let at = self.context.now + self.faults.between(100 * MS, 2 * SECOND);
        self.context.queue.push(at, Event::Promote { node: node.member.0 });
        node.boot(&mut self.context)
    }
}
