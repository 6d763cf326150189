//! Connects transactions across stores to this member's replicas and to the other members. The
//! crate `conclave_across` chooses the member for each command.

use std::future::{pending, ready};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use conclave_across::{CallError, Node, Replica, Running, Sender};
use conclave_api::conclave::kv::v1::TransactionId;
use conclave_api::conclave::v1::{ListTransactionsRequest, ListTransactionsResponse};
use conclave_api::errors::EtcdError;
use conclave_auth::{Credentials, Secured};
use conclave_backend::{BoxFuture, Stores};
use conclave_catalog::DEFAULT;
use conclave_commit::twopc::{Epoch, TxnId};
use conclave_kv::Reader;
use conclave_services::{PartsOfMembers, ServiceContext, TransactionsService};
use futures::FutureExt as _;
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Response, Status};

use super::floors::OWN;
use super::forwarding::LOST;
use super::member_calls::{self, UNREACHABLE};
use super::stores::OtherStores;

/// The path of a call with an [`Order`].
const ORDER: &str = "/conclave.members.Stores/Order";
/// The path of a call that lists prepared parts of transactions. The receiver answers for the
/// stores that it leads.
const PARTS: &str = "/conclave.members.Stores/Parts";
/// The path of a call that asks a coordinator which transactions it still runs.
const RUNNING: &str = "/conclave.members.Stores/Running";

/// Maximum time to wait until another member has listed its prepared transaction parts.
const PARTS_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum overhead of an [`Order`] in bytes. An order can exceed the size limit for client
/// requests by this amount.
const OVERHEAD_BYTES_MAX: usize = 1 << 20;

/// The error that a member returns if it has no replica of the store. The command then has no
/// effect.
const NOT_HERE: &str = "etcdserver: this member has no replica of the store";

/// A command for a store on another member.
#[derive(Clone, PartialEq, prost::Message)]
struct Order {
    #[prost(uint64, tag = "1")]
    store: u64,
    #[prost(bytes = "bytes", tag = "2")]
    command: Bytes,
    /// True if a member issues the command on its own behalf. False if the command is for a client:
    /// the metadata then names the user, as in a forwarded call.
    #[prost(bool, tag = "3")]
    of_member: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Done {
    #[prost(bytes = "bytes", tag = "1")]
    reply: Bytes,
}

/// Asks a coordinator which of these transactions it still runs.
#[derive(Clone, PartialEq, prost::Message)]
struct PeerRequest {
    #[prost(message, repeated, tag = "1")]
    txns: Vec<TransactionId>,
}

/// The transactions that the coordinator still runs.
#[derive(Clone, PartialEq, prost::Message)]
struct Answer {
    #[prost(message, repeated, tag = "1")]
    undecided: Vec<TransactionId>,
    #[prost(message, repeated, tag = "2")]
    decided: Vec<TransactionId>,
}

fn ids(txns: &[TxnId]) -> Vec<TransactionId> {
    let id = |txn: &TxnId| TransactionId { epoch: txn.epoch.0, sequence: txn.sequence };
    txns.iter().map(id).collect()
}

fn txns(ids: Vec<TransactionId>) -> Vec<TxnId> {
    let txn = |id: TransactionId| TxnId { epoch: Epoch(id.epoch), sequence: id.sequence };
    ids.into_iter().map(txn).collect()
}

impl Order {
    fn into_request(self, sender: &Sender) -> Request<Self> {
        let mut request = Request::new(self);
        match sender {
            Sender::Token(token) => {
                // This cannot fail, because every token comes from a header, or was checked in the
                // same way as a header.
                if let Ok(token) = AsciiMetadataValue::try_from(&token[..]) {
                    request.metadata_mut().insert("token", token);
                }
            }
            Sender::Certificate(name) => {
                let common_name = Some(Arc::clone(name));
                request.extensions_mut().insert(Secured { common_name });
            }
            Sender::Anonymous | Sender::Member => {}
        }
        request
    }
}

/// Carries the commands of this member's transactions to their stores.
pub(super) struct TransactionRouter {
    /// A weak reference, because a transaction manager that is ending can outlive the member.
    stores: Weak<dyn Stores>,
    all: OnceLock<Weak<OtherStores>>,
}

impl TransactionRouter {
    pub(super) fn new(stores: &Arc<dyn Stores>) -> Self {
        Self { stores: Arc::downgrade(stores), all: OnceLock::new() }
    }

    /// Sets the reference to `OtherStores`. The reference is weak to avoid a cycle: `OtherStores`
    /// owns the transactions, and the transactions own `self`.
    pub(super) fn set_stores(&self, all: &Arc<OtherStores>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.all.set(Arc::downgrade(all));
    }

    pub(super) fn stores(&self) -> Result<Arc<OtherStores>, Status> {
        self.all.get().and_then(Weak::upgrade).ok_or_else(|| EtcdError::Stopped.into())
    }

    fn replica(&self, store: u64) -> Option<Arc<dyn conclave_backend::Replica>> {
        self.stores.upgrade()?.replicas()?.replica(store)
    }
}

/// Tells from the status of a failed command whether the command can still take effect.
fn call_error(status: Status) -> CallError {
    match (status.code(), status.message()) {
        (_, NOT_HERE | UNREACHABLE) => CallError::Unreachable,
        (_, LOST) => CallError::Lost,
        (
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal,
            _,
        ) => CallError::Open(status.into()),
        _ => CallError::Refused(status.into()),
    }
}

impl Node for TransactionRouter {
    fn apply_here<'a>(
        &'a self,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let (all, user) = (self.stores().map_err(call_error)?, Credentials::from(sender));
            if all.better_replicas(store).is_some() {
                return Err(CallError::Unreachable);
            }
            match all.apply_here(store, &user, command).await {
                Some(outcome) => outcome.map_err(call_error),
                None if all.stores.replicas().is_some() => Err(CallError::Unreachable),
                // This member knows no other stores, so a retry cannot help.
                None => Err(CallError::Open(Status::unavailable(NOT_HERE).into())),
            }
        })
    }

    fn apply_at<'a>(
        &'a self,
        member: u64,
        store: u64,
        sender: &'a Sender,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let (all, of_member) = (self.stores().map_err(call_error)?, *sender == Sender::Member);
            let request = Order { store, command, of_member }.into_request(sender);
            let done = member_calls::call(&all, member, ORDER, request).await;
            done.map(|Done { reply }| reply).map_err(call_error)
        })
    }

    fn running_at(&self, member: u64, of: Vec<TxnId>) -> BoxFuture<'_, Option<Running>> {
        Box::pin(async move {
            let (all, request) =
                (self.stores().ok()?, Request::new(PeerRequest { txns: ids(&of) }));
            let Answer { undecided, decided } =
                member_calls::call(&all, member, RUNNING, request).await.ok()?;
            Some(Running { undecided: txns(undecided), decided: txns(decided) })
        })
    }

    fn elsewhere(&self, store: u64) -> Vec<u64> {
        if let Some(members) = self.stores().ok().and_then(|all| all.better_replicas(store)) {
            return members;
        }
        let members = || Some(self.stores.upgrade()?.replicas()?.elsewhere(store));
        members().unwrap_or_default()
    }

    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool> {
        let known = async move { Some(self.stores.upgrade()?.replicas()?.is_deleted(store).await) };
        Box::pin(known.map(Option::unwrap_or_default))
    }

    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool> {
        let known = async move { Some(self.stores.upgrade()?.replicas()?.is_removed(store).await) };
        Box::pin(known.map(Option::unwrap_or_default))
    }

    fn reader(&self, store: u64) -> Option<Reader> {
        self.replica(store).map(|replica| replica.reader().clone())
    }

    fn catch_up(&self, store: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(replica) = self.replica(store) {
                replica.catch_up().await;
            }
        })
    }

    fn in_transactions(&self) -> Vec<Replica> {
        let busy = || Some(self.stores.upgrade()?.replicas()?.in_transactions());
        let describe = |replica: Arc<dyn conclave_backend::Replica>| Replica {
            store: replica.store_id(),
            reader: replica.reader().clone(),
            leads: replica.leads(),
            has_leader: replica.has_leader(),
        };
        busy().into_iter().flatten().map(describe).collect()
    }

    fn transactions_begin(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match self.stores.upgrade().as_ref().and_then(|stores| stores.replicas()) {
                Some(replicas) => replicas.transactions_begin().await,
                None => pending().await,
            }
        })
    }
}

impl PartsOfMembers for TransactionRouter {
    fn show(&self, store: u64, revision: i64) {
        if let Ok(all) = self.stores() {
            all.floors.of(store).raise(revision, OWN);
        }
    }

    fn parts_at(&self, member: u64) -> BoxFuture<'_, Result<ListTransactionsResponse, Status>> {
        Box::pin(async move {
            let (all, request) = (self.stores()?, Request::new(ListTransactionsRequest {}));
            let listed = member_calls::call(&all, member, PARTS, request);
            timeout(PARTS_WAIT_MAX, listed).await.map_err(|_| Status::from(EtcdError::Timeout))?
        })
    }
}

impl OtherStores {
    /// Applies a command on this member. Returns `None` if this member has no replica of the store,
    /// or if its replica is behind.
    async fn apply_here(
        self: &Arc<Self>,
        store: u64,
        user: &Credentials,
        command: Bytes,
    ) -> Option<Result<Bytes, Status>> {
        let backend = || self.stores.replicas()?.replica(store)?.backend();
        if store != DEFAULT.0 && backend().is_some_and(|own| own.standing().is_behind) {
            return None;
        }
        if matches!(user, Credentials::Member) {
            let replica =
                self.stores.replicas()?.replica(store).filter(|of| of.takes_commands())?;
            return Some(replica.propose(command).await.map_err(Into::into));
        }
        let context = self.serving(store)?;
        match context.take_part(user, command).await {
            Err(status) if context.has_left_before(&status) => None,
            outcome => Some(outcome),
        }
    }

    /// The state of a store that this member serves to clients.
    pub(super) fn serving(self: &Arc<Self>, store: u64) -> Option<Arc<ServiceContext>> {
        if store == DEFAULT.0 {
            return Some(Arc::clone(&self.default));
        }
        let backend = self.stores.replicas()?.replica(store)?.backend()?;
        Some(Arc::clone(&self.servers(backend).context))
    }
}

/// Applies the commands that other members send in an [`Order`].
async fn apply(all: &Arc<OtherStores>, request: Request<Order>) -> Result<Response<Done>, Status> {
    let user = match request.get_ref().of_member {
        true => Credentials::Member,
        false => Credentials::of(&request),
    };
    let Order { store, command, .. } = request.into_inner();
    let outcome = all.apply_here(store, &user, command).await;
    let reply = outcome.unwrap_or_else(|| Err(Status::unavailable(NOT_HERE)))?;
    Ok(Response::new(Done { reply }))
}

/// Answers a call from another member. Clients cannot make [such calls](is_of_members).
pub(super) async fn answer(
    all: Arc<OtherStores>,
    transactions: Arc<TransactionsService>,
    request: HttpRequest<Incoming>,
) -> HttpResponse<Body> {
    let bytes_max = all.config.message_bytes_max() + OVERHEAD_BYTES_MAX;
    let parts =
        |_: Request<ListTransactionsRequest>| ready(Ok(Response::new(transactions.own_parts())));
    let running = |request: Request<PeerRequest>| {
        let Running { undecided, decided } = transactions.running(txns(request.into_inner().txns));
        ready(Ok(Response::new(Answer { undecided: ids(&undecided), decided: ids(&decided) })))
    };
    match request.uri().path() {
        PARTS => member_calls::answer(request, bytes_max, parts).await,
        RUNNING => member_calls::answer(request, bytes_max, running).await,
        _ => member_calls::answer(request, bytes_max, |order| apply(&all, order)).await,
    }
}

/// Whether this path is reserved for calls between members.
pub(super) fn is_of_members(path: &str) -> bool {
    [ORDER, PARTS, RUNNING].contains(&path)
}
