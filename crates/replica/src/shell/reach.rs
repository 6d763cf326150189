//! Keeps a fast node from writing more than a quorum can apply.
//!
//! A replica that applies without a break reports its *reach*: the slot at which it will be in a
//! second. It withdraws the report soon after it has caught up. A replica without a report
//! limits nothing, so a group that keeps up sends no reports.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_consensus::{GroupId, NodeId, Slot, Time};
use conclave_transport::{Packet, Topic};
use prost::Message as _;

use super::{clock, group::Group, shared::Shared};

/// A report expires, because its sender can crash, and its withdrawal can be lost.
const VALID_FOR: Duration = Duration::from_secs(2);

/// The reach of other nodes, and the time at which it expires.
pub(super) type Reaches = BTreeMap<NodeId, (Slot, Time)>;

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Report {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// `None` withdraws the last report.
    #[prost(uint64, optional, tag = "2")]
    reach: Option<u64>,
}

impl Group {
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

/// The reports for the other nodes of a group.
pub(super) fn reports(own: NodeId, group: &Group, reach: Option<Slot>) -> Vec<(NodeId, Packet)> {
    let report = Report { group: group.id.0, reach: reach.map(|slot| slot.0) };
    let packet = Packet::Notice { topic: Topic::Reach, body: report.encode_to_vec().into() };
    let membership = group.newest_membership.lock();
    let others = membership.nodes.values().filter(|node| **node != own);
    others.map(|node| (*node, packet.clone())).collect()
}

/// Takes the reports out of the packets of another node.
pub(super) fn receive(shared: &Shared, from: NodeId, packets: &mut Vec<Packet>) {
    packets.retain(|packet| {
        let Packet::Notice { topic: Topic::Reach, body } = packet else { return true };
        if let Ok(report) = Report::decode(body.clone())
            && let Some(group) = shared.groups.read(GroupId(report.group), Arc::clone)
        {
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
