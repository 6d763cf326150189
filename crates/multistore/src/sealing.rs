//! Asks another member for [`conclave_tasks::seal_here`], and answers the requests of members.

use std::sync::Arc;

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::stores::Seal;
use conclave_replica::Responder;
use conclave_store::{hash_check, peer_router::StoreRequestHandler};
use prost::Message as _;
use tokio::runtime::Handle;

use super::{NodeStores, leaving};

/// A request from one member to another. On the wire, one protobuf message carries all kinds of
/// requests. This struct declares only the field that asks for a seal.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Envelope {
    #[prost(message, optional, tag = "12")]
    seal: Option<PeerRequest>,
}

/// Asks a member to write a [`Seal`] to the log of a store.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct PeerRequest {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(bool, tag = "3")]
    deleted: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Answer {
    #[prost(bool, tag = "1")]
    is_written: bool,
    /// Whether the store still takes part in transactions across stores.
    #[prost(bool, tag = "2")]
    in_transactions: bool,
}

impl PeerRequest {
    /// Decodes a `PeerRequest` from another member's request. Returns `None` if the request does not
    /// ask for a seal.
    fn find(request: &Bytes) -> Option<Self> {
        Envelope::decode(request.clone()).ok()?.seal
    }
}

impl NodeStores {
    async fn write_seal(&self, PeerRequest { group, version, deleted }: PeerRequest) -> Answer {
        let done = conclave_tasks::seal_here(self, GroupId(group), Seal { version, deleted }).await;
        Answer { is_written: done.is_some(), in_transactions: done == Some(true) }
    }

    pub(super) async fn ask_for_seal(
        &self,
        member: NodeId,
        GroupId(group): GroupId,
        Seal { version, deleted }: Seal,
    ) -> Option<bool> {
        let request = Envelope { seal: Some(PeerRequest { group, version, deleted }) };
        let answer = self.handle.ask(member, request.encode_to_vec().into()).await?;
        let answer = Answer::decode(answer).ok()?;
        answer.is_written.then_some(answer.in_transactions)
    }
}

impl StoreRequestHandler for NodeStores {
    fn answer_request(
        self: Arc<Self>,
        peer_request: &Bytes,
        respond: Responder,
        runtime: &Handle,
    ) -> Option<Responder> {
        if let Some(group) = leaving::announced(peer_request) {
            runtime.spawn(async move {
                conclave_tasks::prepare_removal(&*self, group).await;
                respond.send(Bytes::new());
            });
            return None;
        }
        let Some(peer_request) = PeerRequest::find(peer_request) else {
            return self.answer_with_report(peer_request, respond);
        };
        runtime.spawn(async move {
            respond.send(self.write_seal(peer_request).await.encode_to_vec().into());
        });
        None
    }

    fn answer_hash_check(
        self: Arc<Self>,
        peer_request: hash_check::PeerRequest,
        respond: Responder,
        runtime: &Handle,
    ) {
        runtime.spawn(async move { self.answer_leader(peer_request, respond) });
    }
}
