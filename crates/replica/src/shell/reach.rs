//! Keeps a fast node from writing more than a quorum can apply.
//!
//! A replica that applies without a break reports its *reach*: the slot at which it will be in a
//! second. It withdraws the report soon after it has caught up. A replica without a report
//! limits nothing, so a group that keeps up sends no reports.
//!
//! A node can also report a *room*: the number of further entries that the readers of its replica
//! can take. Each node obeys it, also if a quorum could go faster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_consensus::{GroupId, NodeId, Slot, Time};
use conclave_transport::{Packet, Topic};
use prost::Message as _;

use super::{Handle, clock, group::Group, shared::Shared};

/// A report expires, because its sender can crash, and its withdrawal can be lost.
const VALID_FOR: Duration = Duration::from_secs(2);
/// A room binds all nodes, so it expires before a waiting write is refused.
const ROOM_VALID_FOR: Duration = Duration::from_secs(1);

/// The reach of other nodes, and the time at which it expires.
pub(super) type Reaches = BTreeMap<NodeId, (Slot, Time)>;

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Report {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// `None` withdraws the last report.
    #[prost(uint64, optional, tag = "2")]
    reach: Option<u64>,
    /// A report with a room says nothing about the reach.
    #[prost(uint64, optional, tag = "3")]
    room: Option<u64>,
}

impl Group {
    pub(super) fn has_room_for(&self, slot: Slot, now: Time) -> bool {
        let mut rooms = self.rooms.lock();
        rooms.retain(|_, (_, until)| now < *until);
        rooms.values().all(|(last, _)| slot <= *last)
    }

    /// The room counts from this node's progress, so a replica that lags holds nobody back.
    fn note_room(&self, of: NodeId, room: u64) {
        let last = Slot(self.backlog.applied_slot().0.saturating_add(room));
        self.rooms.lock().insert(of, (last, clock::now().after(ROOM_VALID_FOR)));
        self.backlog.wake();
    }

    pub(super) fn quorum_reaches(&self, slot: Slot, now: Time) -> bool {
        let mut reaches = self.reaches.lock();
        if reaches.values().all(|(reach, _)| slot <= *reach) {
            return true;
        }
        reaches.retain(|_, (_, until)| now < *until);
        let membership = self.newest_membership.lock();
        membership.is_commit_quorum(|replica| {
            let report = membership.nodes.get(&replica).and_then(|node| reaches.get(node));
            report.is_none_or(|(reach, _)| slot <= *reach)
        })
    }
}

pub(super) fn report(shared: &Shared, group: &Group, reach: Option<Slot>) {
    send(shared, group, Report { group: group.id.0, reach: reach.map(|slot| slot.0), room: None });
}

fn send(shared: &Shared, group: &Group, report: Report) {
    let packet = Packet::Notice { topic: Topic::Reach, body: report.encode_to_vec().into() };
    let nodes = Vec::from_iter(group.newest_membership.lock().nodes.values().copied());
    for to in nodes.into_iter().filter(|node| *node != shared.node) {
        // With `send`, the report overtakes the entries that wait for the lane.
        shared.transport().send(to, &mut vec![packet.clone()]);
    }
}

impl Handle {
    /// Lets all nodes pass on only `room` further [paced](Self::propose_paced) writes of a group.
    /// The limit ends with the next call, or after a second.
    #[doc(hidden)]
    pub fn limit_writes(&self, group: GroupId, room: u64) {
        if let Some(known) = self.shared.groups.read(group, Arc::clone) {
            known.note_room(self.shared.node, room);
            send(&self.shared, &known, Report { group: group.0, reach: None, room: Some(room) });
        }
    }
}

/// Takes the reports out of the packets of another node.
pub(super) fn receive(shared: &Shared, from: NodeId, packets: &mut Vec<Packet>) {
    packets.retain(|packet| {
        let Packet::Notice { topic: Topic::Reach, body } = packet else { return true };
        if let Ok(report) = Report::decode(body.clone())
            && let Some(group) = shared.groups.read(GroupId(report.group), Arc::clone)
        {
            if let Some(room) = report.room {
                group.note_room(from, room);
                return false;
            }
            let until = clock::now().after(VALID_FOR);
            match report.reach {
                Some(reach) => group.reaches.lock().insert(from, (Slot(reach), until)),
                None => group.reaches.lock().remove(&from),
            };
            group.backlog.wake();
        }
        false
    });
}
