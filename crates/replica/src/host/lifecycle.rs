//! Adds groups to a host, and removes them.

use std::collections::{BTreeSet, VecDeque};

use conclave_consensus::{Consensus, GroupId, Input, Time};

use super::{
    Group, Host, PANICKED,
    addresses::Addresses,
    core::Core,
    in_flight::{InFlight, Taken},
};
use crate::{HostEffect, Room, share::Share};

impl Host {
    /// Adds the replica of a group. `generation` is the number of the replica's current state
    /// directory. Fetched snapshots get higher numbers.
    pub fn add_group(&mut self, group: GroupId, core: Box<dyn Consensus>, generation: u64) {
        self.add(group, Core::new(core, false), generation);
    }

    /// Like [`add_group`](Self::add_group), for an [isolated](crate::isolation) group. After a
    /// panic of its core, the host returns [`HostEffect::Halt`]. The caller must then remove the
    /// group.
    pub(crate) fn add_isolated_group(
        &mut self,
        group: GroupId,
        core: Box<dyn Consensus>,
        generation: u64,
    ) {
        self.add(group, Core::new(core, true), generation);
    }

    /// Limits the entries that a group keeps in memory to `share`.
    pub(crate) fn share_memory(&mut self, group: GroupId, share: Share) {
        if let Some(g) = self.groups.get_mut(group) {
            g.memory = Some(share);
        }
    }

    fn add(&mut self, group: GroupId, mut core: Core, generation: u64) {
        if self.room != Room::Enough {
            core.hint(self.now, Input::DiskFull(true));
        }
        if self.has_slow_disk() {
            core.hint(self.now, Input::DiskSlow(true));
        }
        let Some(status) = core.status() else {
            self.effects.push(HostEffect::Halt { group, why: PANICKED });
            return;
        };
        let mut added = Group {
            core,
            addresses: Addresses::new(status.config),
            ballot: status.ballot,
            leader: status.leader,
            in_flight: InFlight::default(),
            taken: Taken::default(),
            announce_after: Time(0),
            parked: VecDeque::new(),
            parked_count: 0,
            parked_bytes: 0,
            reads: BTreeSet::new(),
            fetch: None,
            kept_fetch: None,
            fetch_after: Time(0),
            fetch_warning_at: None,
            needs_first_state: false,
            generation,
            unknown_node: None,
            unpark_at: None,
            nodes: BTreeSet::new(),
            refresh_at: Time(0),
            indexed: None,
            touched: false,
            awaits_applied: false,
            memory: None,
        };
        self.touched.add(group, &mut added);
        self.deadlines.index(self.now, group, &mut added);
        self.groups.insert(group, added);
        self.share_nodes(group);
    }

    /// Removes the replica of a group. The host drops the group's effects that
    /// [`drain`](Self::drain) has not returned yet. The host also ignores later inputs and packets
    /// for the group. Pending requests get no answer.
    ///
    /// If you add the group again, boot its core with another random seed. With the same seed, the
    /// core could accept a late answer to a message from its earlier run.
    pub fn remove_group(&mut self, group: GroupId) {
        let Some(gone) = self.groups.remove(group) else { return };
        self.deadlines.remove(group, &gone);
        self.nodes.leave(group, &gone.nodes);
        self.report_removal(group, gone.nodes);
        self.awaiting_applied -= usize::from(gone.awaits_applied);
        if gone.touched {
            self.touched.0.retain(|touched| *touched != group);
        }
        gone.core.discard();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use conclave_consensus::{
        Boot, Epoch, Membership, NodeId, Proposal, ProposalId, ReplicaId, Settings, Slot,
        SnapshotMeta,
    };
    use conclave_raft::Raft;

    use super::*;
    use crate::{HostConfig, HostInput};

    fn core(group: u64) -> Box<dyn Consensus> {
        let config = Membership::of_voters((1..=3).map(|n| (ReplicaId(n), NodeId(n))));
        let boot = Boot {
            replica: ReplicaId(1),
            meta: Bytes::new(),
            state: SnapshotMeta { config, ..SnapshotMeta::default() },
            entries: Vec::new(),
            first: Slot(1),
            now: Time(0),
            seed: group,
        };
        Box::new(Raft::new(boot, Settings { quiesce: true, ..Settings::default() }).unwrap())
    }

    #[test]
    fn a_thousand_removed_groups_leave_nothing_behind() {
        const GROUPS: u64 = 1_000;
        let alive_every = Some(Duration::from_millis(100));
        let config = HostConfig { alive_every, ..HostConfig::of(NodeId(1), Epoch(1)) };
        let mut host = Host::new(config);
        let sizes = |host: &Host| {
            [
                host.groups.iter().count(),
                host.deadlines.len(),
                host.nodes.len(),
                host.touched.0.len(),
                host.awaiting_applied,
            ]
        };
        for life in 1..=2 {
            (1..=GROUPS).for_each(|id| host.add_group(GroupId(id), core(id), 0));
            // This tick makes each replica ask for votes and log its own vote.
            let now = Time(life * 10_000_000_000);
            host.step(now, HostInput::Tick);
            let mut effects = Vec::new();
            host.drain(&mut effects);
            assert!(effects.len() as u64 >= 2 * GROUPS);
            for id in (1..=GROUPS).step_by(3) {
                let id = (GroupId(id), ProposalId::new(NodeId(1), Epoch(1), id));
                let batch = vec![Proposal { id: id.1, payload: Bytes::new() }];
                host.step(now, HostInput::Propose { group: id.0, batch });
            }
            assert!(sizes(&host)[..4].iter().all(|size| *size > 0), "{:?}", sizes(&host));
            (1..=GROUPS).for_each(|id| host.remove_group(GroupId(id)));
            host.step(now.after(Duration::from_secs(1)), HostInput::Tick);
            assert_eq!(sizes(&host), [0; 5]);
            assert_eq!(host.next_deadline(), None);
        }
    }
}
