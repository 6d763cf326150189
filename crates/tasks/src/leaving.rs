//! Sends the clients of a replica to other replicas before the group removes it.
//!
//! A removed replica never learns the outcomes of its last proposals, so their clients would get
//! errors. The leader therefore asks the replica's node to stop serving, and waits until these
//! proposals have their replies. Safety does not depend on this: the leader continues if the node
//! does not answer, and the node serves again if the removal does not follow.

use std::time::Duration;

use conclave_consensus::{GroupId, MembershipChange, NodeId, Status};
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::Node;

/// Maximum time that the leader waits for the proposals of a leaving replica.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(3);
/// The time after which a replica serves again if the group has not begun to remove it.
const SUSPENSION: Duration = Duration::from_secs(5);

/// The reachable nodes that lose a voting replica through `changes`.
pub(crate) fn nodes(status: &Status, changes: &[MembershipChange]) -> Vec<NodeId> {
    let leaving = status.config.nodes.iter().filter(|(replica, _)| {
        changes.contains(&MembershipChange::Remove(**replica))
            && status.config.is_voter(**replica)
            && (**replica == status.replica
                || status.progress.iter().any(|of| of.replica == **replica && of.active))
    });
    leaving.map(|(_, node)| *node).collect()
}

/// Runs on the leader. Waits until these members no longer serve the store.
pub(crate) async fn announce_removal(node: &dyn Node, group: GroupId, members: &[NodeId]) {
    let announce = |member: NodeId| async move {
        if member == node.config().member {
            return prepare_removal(node, group).await;
        }
        node.prepare_removal_at(member, group).await;
    };
    let _ = timeout(WAIT_MAX, join_all(members.iter().copied().map(announce))).await;
}

/// Stops serving a store for a while, and waits until its proposals have their replies.
pub async fn prepare_removal(node: &dyn Node, group: GroupId) {
    let _ = timeout(WAIT_MAX, node.suspend(group, Instant::now() + SUSPENSION)).await;
}
