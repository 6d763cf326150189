//! Defines the requests with which one member asks another for data that the console shows. Each
//! request and each answer contains a message of the public API.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_backend::BoxFuture;
use conclave_services::ServiceContext;
use futures::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;

use super::{Console, service::TURNED_OFF};

/// Maximum time to wait for the answer of another member.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The subject of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Topic {
    /// The state of the member.
    State = 0,
    /// The member's recent measurements.
    Series = 1,
    /// The busiest prefixes and clients of a store.
    Busy = 2,
    /// The open watches of a store.
    Watches = 3,
    /// Which stores the member leads.
    Leads = 4,
    /// The clients that granted or renewed the given leases through the member.
    LeaseClients = 5,
    /// The facts and the usage of a store, or of all stores.
    Fleet = 6,
    /// The authorities whose clients have connected to the member.
    Credentials = 7,
    /// The certificates and settings of the member.
    Setup = 8,
    /// The calls and the lagging watches of a store.
    Observations = 9,
    /// The sizes of a store's prefixes and keys.
    Sizes = 10,
}

/// A request from another member for data that the console shows.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PeerRequest {
    #[prost(enumeration = "Topic", tag = "1")]
    topic: i32,
    /// The id of the store that the request is about.
    #[prost(uint64, tag = "2")]
    store: u64,
    #[prost(bytes = "bytes", tag = "3")]
    request: Bytes,
}

/// An answer to a [`PeerRequest`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reply {
    #[prost(bytes = "bytes", tag = "1")]
    answer: Bytes,
}

/// A list of store ids.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct StoreIds {
    #[prost(uint64, repeated, tag = "1")]
    pub(super) ids: Vec<u64>,
}

/// Gives the console access to the other members, and to the stores that this member serves.
pub trait Peers: Send + Sync {
    /// Asks another member.
    fn ask(&self, member: u64, peer_request: PeerRequest) -> BoxFuture<'_, Result<Reply, Status>>;

    /// The stores that clients use on this member, except `default`.
    fn in_use(&self) -> Vec<Arc<ServiceContext>>;
}

fn invalid<E>(_: E) -> Status {
    Status::invalid_argument("the question of the other member is malformed")
}

impl Console {
    /// Asks a member. If that member is the local one, `here` gives the answer.
    pub(super) async fn ask<Q, A, F>(
        &self,
        member: u64,
        (topic, store): (Topic, u64),
        request: Q,
        here: impl FnOnce(Q) -> F,
    ) -> Result<A, Status>
    where
        Q: Message,
        A: Message + Default,
        F: Future<Output = A>,
    {
        if member == self.default.backend.identity().member_id {
            return Ok(here(request).await);
        }
        let request = request.encode_to_vec().into();
        let peer_request = PeerRequest { topic: topic.into(), store, request };
        let answered = timeout(WAIT_MAX, self.peers.ask(member, peer_request)).await;
        let Reply { answer } = answered.map_err(|_| Status::from(EtcdError::Timeout))??;
        A::decode(answer).map_err(|_| Status::internal("the answer of the member is malformed"))
    }

    /// Asks all members that have started. Returns the answers, and the names of the members that
    /// did not answer.
    pub(super) async fn ask_all<A, F>(&self, ask: impl Fn(Member) -> F) -> (Vec<A>, Vec<String>)
    where
        F: Future<Output = Result<A, Status>>,
    {
        let members = self.default.backend.members().into_iter();
        let members: Vec<Member> = members.filter(|member| !member.name.is_empty()).collect();
        let answers = join_all(members.iter().cloned().map(ask)).await;
        let (mut answered, mut silent) = (Vec::new(), Vec::new());
        for (answer, member) in answers.into_iter().zip(members) {
            match answer {
                Ok(answer) => answered.push(answer),
                Err(_) => silent.push(member.name),
            }
        }
        (answered, silent)
    }

    /// Answers the request of another member.
    pub async fn answer(self: &Arc<Self>, peer_request: PeerRequest) -> Result<Reply, Status> {
        let PeerRequest { topic, store, request } = peer_request;
        let unknown = |_| Status::unimplemented("this member does not know the question");
        let topic = Topic::try_from(topic).map_err(unknown)?;
        let answer = match topic {
            Topic::State => self.own_state().await.encode_to_vec(),
            Topic::Fleet => self.own_report(store).await.encode_to_vec(),
            Topic::Credentials => self.own_uses().encode_to_vec(),
            Topic::Setup => self.own_setup().await.encode_to_vec(),
            _ if !self.is_on => return Err(Status::unimplemented(TURNED_OFF)),
            Topic::Series => {
                self.own_series(Message::decode(request).map_err(invalid)?).encode_to_vec()
            }
            Topic::Busy => self.own_load(store).encode_to_vec(),
            Topic::Observations => self.own_observations(store).await.encode_to_vec(),
            Topic::Sizes => self.own_sizes(store).await.encode_to_vec(),
            Topic::Watches => {
                let asked = Message::decode(request).map_err(invalid)?;
                self.own_watches(store, &asked).await.encode_to_vec()
            }
            Topic::Leads => {
                self.own_leaderships(Message::decode(request).map_err(invalid)?).encode_to_vec()
            }
            Topic::LeaseClients => {
                let asked = Message::decode(request).map_err(invalid)?;
                self.own_lease_clients(store, asked).await.encode_to_vec()
            }
        };
        Ok(Reply { answer: answer.into() })
    }

    /// The state of a store, if clients use the store on this member.
    pub(super) fn serving(&self, store: u64) -> Option<Arc<ServiceContext>> {
        if store == self.default.backend.store_id() {
            return Some(Arc::clone(&self.default));
        }
        self.peers.in_use().into_iter().find(|context| context.backend.store_id() == store)
    }
}
