//! Sends the clients of a replica to other replicas before the group removes it.
//!
//! A removed replica never learns the outcomes of its last proposals, so their clients would get
//! errors. The leader therefore asks the replica's node to stop serving, and waits until these
//! proposals have their replies. Safety does not depend on this: the leader continues if the node
//! does not answer, and the node serves again if the removal does not follow.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, MembershipChange, NodeId, Status};
use conclave_membership::is_active;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, sleep_until, timeout};

use super::NodeStores;

/// Maximum time that the leader waits for the proposals of a leaving replica.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(3);
/// The time after which a replica serves again if the group has not removed it.
const SUSPENSION: Duration = Duration::from_secs(5);

/// A request from one member to another. On the wire, one protobuf message carries all kinds of
/// requests. This struct declares only the field that announces the removal of a replica.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Envelope {
    #[prost(uint64, optional, tag = "16")]
    group: Option<u64>,
}

/// If a request announces the removal of this node's replica, returns the replica's group.
pub(super) fn announced(request: &Bytes) -> Option<GroupId> {
    Envelope::decode(request.clone()).ok()?.group.map(GroupId)
}

/// The reachable nodes that lose a voting replica through `changes`.
pub(super) fn nodes(status: &Status, changes: &[MembershipChange]) -> Vec<NodeId> {
    let leaving = status.config.nodes.iter().filter(|(replica, _)| {
        changes.contains(&MembershipChange::Remove(**replica))
            && status.config.is_voter(**replica)
            && is_active(status.replica, &status.progress, **replica)
    });
    leaving.map(|(_, node)| *node).collect()
}

impl NodeStores {
    /// Runs on the leader. Waits until these nodes no longer serve the store.
    pub(super) async fn announce_removal(&self, group: GroupId, nodes: &[NodeId]) {
        let announce = |node: NodeId| async move {
            if node.0 == self.place.node {
                return self.prepare_removal(group).await;
            }
            let request = Envelope { group: Some(group.0) }.encode_to_vec();
            self.handle.ask(node, request.into()).await;
        };
        let _ = timeout(WAIT_MAX, join_all(nodes.iter().copied().map(announce))).await;
    }

    /// Stops serving a store for a while, and waits until its proposals have their replies.
    pub(super) async fn prepare_removal(&self, group: GroupId) {
        let Some(hosted) = self.hosted.read().get(&group).cloned() else { return };
        let (until, changes) = (Instant::now() + SUSPENSION, Arc::clone(&self.changes));
        tokio::spawn(async move {
            sleep_until(until).await;
            changes.add(&[group]);
        });
        if let Some(backend) = hosted.suspend(until) {
            let _ = timeout(WAIT_MAX, backend.proposals_answered()).await;
        }
    }
}
