//! Keeps messages for groups that this node does not have yet.
//!
//! When a group is created, its nodes add the group at slightly different times. The replica that
//! is added first immediately asks the other replicas for their votes. If these early requests were
//! dropped, the group would have no leader until the first replica asks again.

use std::{collections::VecDeque, time::Duration};

use conclave_consensus::{GroupId, Message, NodeId, Status, Time};
use conclave_transport::Packet;

use super::Host;
use crate::HostInput;

/// Maximum time for which the node keeps a message for a group that it does not have yet. After
/// this time, the sender has probably sent a new message.
const KEPT_FOR: Duration = Duration::from_secs(1);
/// Maximum number of messages that are kept for unknown groups. At this limit, each new message
/// replaces the oldest one.
const MESSAGES_MAX: usize = 4_096;
/// Maximum size of a message that is kept for an unknown group, in bytes. Requests for votes are
/// always smaller than this maximum.
const MESSAGE_BYTES_MAX: usize = 512;

/// Messages for unknown groups, oldest first.
#[derive(Debug, Default)]
pub(super) struct EarlyMessages(VecDeque<(Time, GroupId, NodeId, Message)>);

impl EarlyMessages {
    pub(super) fn keep(&mut self, now: Time, group: GroupId, from: NodeId, message: Message) {
        if message.size_bytes() > MESSAGE_BYTES_MAX {
            return;
        }
        while self.0.front().is_some_and(|(at, ..)| now.since(*at) >= KEPT_FOR)
            || self.0.len() >= MESSAGES_MAX
        {
            self.0.pop_front();
        }
        self.0.push_back((now, group, from, message));
    }

    fn take(&mut self, now: Time, group: GroupId) -> Vec<(NodeId, Message)> {
        let mut taken = Vec::new();
        for (at, to, from, message) in std::mem::take(&mut self.0) {
            if to != group {
                self.0.push_back((at, to, from, message));
            } else if now.since(at) < KEPT_FOR {
                taken.push((from, message));
            }
        }
        taken
    }
}

impl Host {
    /// Delivers the messages that arrived shortly before a new group was added.
    pub(crate) fn deliver_early(&mut self, now: Time, group: GroupId) {
        let messages = self.early.take(now, group);
        // Deliver the messages only to a replica that has never run. If the replica has run on this
        // node before, the messages may have been meant for that earlier run.
        let is_new = |status: Status| (status.last, status.ballot) == Default::default();
        if !self.status(group).is_some_and(is_new) {
            return;
        }
        for (from, message) in messages {
            let packets = vec![Packet::Consensus { group, message }];
            self.step(now, HostInput::Packets { from, packets });
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{
        Boot, Epoch, Input, Membership, ReplicaId, Settings, Slot, SnapshotMeta,
    };
    use conclave_raft::Raft;

    use super::*;
    use crate::{HostConfig, HostEffect};

    const GROUP: GroupId = GroupId(16);

    fn core(replica: u64) -> Raft {
        let config = Membership::of_voters((1..=3).map(|n| (ReplicaId(n), NodeId(n))));
        let boot = Boot {
            replica: ReplicaId(replica),
            meta: bytes::Bytes::new(),
            state: SnapshotMeta { config, ..SnapshotMeta::default() },
            entries: Vec::new(),
            first: Slot(1),
            now: Time(0),
            seed: replica,
        };
        Raft::new(boot, Settings::default()).unwrap()
    }

    /// Returns the pre-vote request from replica 1 to replica 2.
    fn request() -> Message {
        use conclave_consensus::{Consensus as _, Effect};
        let (mut core, mut effects) = (core(1), Vec::new());
        core.step(Time(10_000_000_000), Input::Tick).unwrap();
        core.drain(&mut effects);
        let requests = effects.into_iter().flat_map(|effect| match effect {
            Effect::Send(message) => vec![message],
            Effect::Persist { then, .. } => then,
            _ => Vec::new(),
        });
        requests.into_iter().find(|request| request.to == ReplicaId(2)).unwrap()
    }

    /// Whether node 2 answers a request that arrived before the group was added.
    fn is_answered(waited: Duration) -> bool {
        let mut host = Host::new(HostConfig::of(NodeId(2), Epoch(1)));
        let now = Time(10_000_000_000);
        let packets = vec![Packet::Consensus { group: GROUP, message: request() }];
        host.step(now, HostInput::Packets { from: NodeId(1), packets });
        host.add_isolated_group(GROUP, Box::new(core(2)), 0);
        host.deliver_early(now.after(waited), GROUP);
        let mut effects = Vec::new();
        host.drain(&mut effects);
        let to_first = |packets: &[(NodeId, Packet)]| packets.iter().any(|(to, _)| to.0 == 1);
        effects.iter().any(|effect| match effect {
            HostEffect::Send { to, .. } => to.0 == 1,
            HostEffect::Log { then, .. } => to_first(then),
            _ => false,
        })
    }

    #[test]
    fn a_new_group_answers_requests_that_arrived_shortly_before_it_was_added() {
        assert!(is_answered(KEPT_FOR / 2));
        assert!(!is_answered(KEPT_FOR));
    }

    #[test]
    fn few_small_messages_are_kept() {
        let mut early = EarlyMessages::default();
        let request = request();
        for group in 0..2 * MESSAGES_MAX as u64 {
            early.keep(Time(group), GroupId(group), NodeId(1), request.clone());
        }
        assert_eq!(early.0.len(), MESSAGES_MAX);
        assert!(early.take(Time(0), GroupId(0)).is_empty());
        early.keep(Time(1).after(KEPT_FOR * 2), GROUP, NodeId(1), request);
        assert_eq!(early.0.len(), 1, "the others are too old");
    }
}
