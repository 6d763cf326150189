//! Asks another member for [`conclave_tasks::prepare_removal`].

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use prost::Message as _;

use super::NodeStores;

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

impl NodeStores {
    pub(super) async fn announce_removal(&self, member: NodeId, group: GroupId) {
        self.handle.ask(member, Envelope { group: Some(group.0) }.encode_to_vec().into()).await;
    }
}
