//! Seals a store when a client deletes it, and lifts the seal when a client restores it. A *seal*
//! is an entry in the store's log that makes the store refuse the commands of clients. The client
//! gets its answer only after the change is in the store's log.
//!
//! The client can send its request to any member. If the member has no running replica of the
//! store, it asks the members that have a replica.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_catalog::{State, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::{KvError, Reply, command, stores::Seal};
use conclave_membership::group::Group;
use conclave_replica::Responder;
use conclave_store::{hash_check, peer_router::StoreRequestHandler};
use futures::{StreamExt as _, stream::FuturesUnordered};
use prost::Message as _;
use tokio::runtime::Handle;
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{NodeStores, PAUSE, catalog::propose, leaving};

/// Maximum time for which a member tries to write a seal in one attempt.
const ATTEMPT_MAX: Duration = Duration::from_secs(1);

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

/// Writes a seal to the log of a store, and checks that the store has accepted it.
pub(super) async fn write(store: &Group, seal: Seal) -> Result<(), KvError> {
    // A store that requires users refuses a seal without a caller.
    let command = command::called_by(&command::seal(seal), &conclave_auth::member());
    Reply::decode(propose(store, command, Instant::now() + ATTEMPT_MAX).await?).map(drop)
}

impl NodeStores {
    /// Writes a *seal* to the log of a deleted store, so that the store refuses all commands. For a
    /// restored store, lifts the seal. Returns whether the store still has unfinished cross-store
    /// transactions. A sealed store begins no new transactions.
    #[doc(hidden)]
    pub async fn seal(&self, store: &Store) -> Result<bool, EtcdError> {
        let deleted = store.state() == State::Deleted;
        let peer_request = PeerRequest { group: store.group, version: store.version, deleted };
        let sealed = async {
            loop {
                let mut answer = self.write_seal(peer_request).await;
                if !answer.is_written {
                    answer = self.ask_for_seal(store, peer_request).await;
                }
                if answer.is_written {
                    return answer.in_transactions;
                }
                sleep(PAUSE).await;
            }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, sealed).await.map_err(|_| EtcdError::Timeout)
    }

    /// Writes the `Seal` entry to the store's log, if this node has a running replica of the store.
    async fn write_seal(&self, peer_request: PeerRequest) -> Answer {
        let PeerRequest { group, version, deleted } = peer_request;
        let hosted = self.hosted.read().get(&GroupId(group)).cloned();
        let Some(hosted) = hosted else { return Answer::default() };
        let is_written = write(&hosted.group, Seal { version, deleted }).await.is_ok();
        // If `is_written` is true, `in_transactions` is up to date: this node has applied the seal
        // entry, so it has also applied all earlier commands.
        Answer { is_written, in_transactions: hosted.group.reader.is_in_transactions() }
    }

    /// Asks all other members with a replica of the store to write the `Seal` entry, and returns
    /// the first success. So a member that is down causes no delay.
    async fn ask_for_seal(&self, store: &Store, peer_request: PeerRequest) -> Answer {
        // During a move, the catalog may not know yet which replicas have the data. So ask both the
        // arriving and the leaving replicas.
        let others = store.replicas.iter().chain(&store.leaving).map(|replica| replica.node);
        let peer_request = Bytes::from(Envelope { seal: Some(peer_request) }.encode_to_vec());
        let ask = |node| timeout(2 * ATTEMPT_MAX, self.handle.ask(NodeId(node), peer_request.clone()));
        let mut answers: FuturesUnordered<_> =
            others.filter(|node| *node != self.place.node).map(ask).collect();
        while let Some(answer) = answers.next().await {
            let answer = answer.ok().flatten().and_then(|answer| Answer::decode(answer).ok());
            if let Some(answer) = answer.filter(|answer| answer.is_written) {
                return answer;
            }
        }
        Answer::default()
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
                self.prepare_removal(group).await;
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
