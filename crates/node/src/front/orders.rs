//! Routes commands for transactions across stores. Each command goes to a member that has a replica
//! of the command's store.

use std::future::{Ready, ready};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::kv::v1::TransactionId;
use conclave_api::conclave::v1::{ListTransactionsRequest, ListTransactionsResponse};
use conclave_api::errors::EtcdError;
use conclave_catalog::DEFAULT;
use conclave_commit::twopc::{Epoch, TxnId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use super::forwarding::LOST;
use super::member_calls::{self, UNREACHABLE};
use super::stores::OtherStores;
use crate::across::{Route, Running};
use crate::auth::{Credentials, Secured};
use crate::backend::{BoxFuture, StoreError};
use crate::service::{Serving, TransactionsService};

/// The path of a call with an [`Order`].
const ORDER: &str = "/conclave.members.Stores/Order";
/// The path of a call that lists prepared parts of transactions. The receiver answers for the
/// stores that it leads.
const PARTS: &str = "/conclave.members.Stores/Parts";
/// The path of a call that asks a coordinator which transactions it still runs.
const RUNNING: &str = "/conclave.members.Stores/Running";

/// Pause before the next attempt to reach a replica of the store.
const PAUSE: Duration = Duration::from_millis(20);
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
struct Question {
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
    fn into_request(self, user: &Credentials) -> Request<Self> {
        let mut request = Request::new(self);
        match user {
            Credentials::Token(token) => {
                // This cannot fail, because every token comes from a header, or was checked in the
                // same way as a header.
                if let Ok(token) = AsciiMetadataValue::try_from(token.as_bytes()) {
                    request.metadata_mut().insert("token", token);
                }
            }
            Credentials::Certificate(name) => {
                let common_name = Some(Arc::clone(name));
                request.extensions_mut().insert(Secured { common_name });
            }
            Credentials::Anonymous | Credentials::Login(_) | Credentials::Member => {}
        }
        request
    }
}

/// Routes the commands of this member's transactions to their stores.
#[derive(Default)]
pub(super) struct Orders(OnceLock<Weak<OtherStores>>);

impl Orders {
    /// Sets the reference to `OtherStores`. The reference is weak to avoid a cycle: `OtherStores`
    /// owns the transactions, and the transactions own `self`.
    pub(super) fn set_stores(&self, all: &Arc<OtherStores>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.0.set(Arc::downgrade(all));
    }

    pub(super) fn stores(&self) -> Result<Arc<OtherStores>, Status> {
        self.0.get().and_then(Weak::upgrade).ok_or_else(|| EtcdError::Stopped.into())
    }
}

impl Route for Orders {
    fn apply<'a>(
        &'a self,
        store: u64,
        user: &'a Credentials,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(async move { self.stores()?.apply(store, user, command, false).await })
    }

    fn apply_step<'a>(
        &'a self,
        store: u64,
        user: &'a Credentials,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>> {
        Box::pin(async move { self.stores()?.apply(store, user, command, true).await })
    }

    fn ask(&self, store: u64, command: Bytes) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let all = self.stores()?;
            let again = async {
                sleep(all.config.election_timeout / 2).await;
                all.ask_all(store, &command).await
            };
            tokio::select! {
                outcome = all.apply(store, &Credentials::Member, command.clone(), true) => outcome,
                Some(reply) = again => Ok(reply),
            }
        })
    }

    fn parts_at(&self, member: u64) -> BoxFuture<'_, Result<ListTransactionsResponse, Status>> {
        Box::pin(async move {
            let (all, request) = (self.stores()?, Request::new(ListTransactionsRequest {}));
            let listed = member_calls::call(&all, PARTS.to_owned(), vec![member], PARTS, request);
            timeout(PARTS_WAIT_MAX, listed).await.map_err(|_| Status::from(EtcdError::Timeout))?
        })
    }

    fn running_at(&self, member: u64, of: Vec<TxnId>) -> BoxFuture<'_, Result<Running, Status>> {
        Box::pin(async move {
            let (all, request) = (self.stores()?, Request::new(Question { txns: ids(&of) }));
            let topic = RUNNING.to_owned();
            let Answer { undecided, decided } =
                member_calls::call(&all, topic, vec![member], RUNNING, request).await?;
            Ok(Running { undecided: txns(undecided), decided: txns(decided) })
        })
    }
}

impl OtherStores {
    /// Applies a command on this member, or on another member with a replica of the store. Retries
    /// until the request timeout has passed. `is_step` says that the command is an idempotent step
    /// of two-phase commit, see [`Route::apply_step`].
    async fn apply(
        self: &Arc<Self>,
        store: u64,
        user: &Credentials,
        command: Bytes,
        is_step: bool,
    ) -> Result<Bytes, Status> {
        let deadline = Instant::now() + self.config.request_timeout();
        let of_member = matches!(user, Credentials::Member);
        let mut attempts = 0;
        loop {
            if let Some(outcome) = self.apply_here(store, user, command.clone()).await {
                return outcome;
            }
            let Some(replicas) = self.stores.replicas() else {
                return Err(Status::unavailable(NOT_HERE));
            };
            let mut members = replicas.elsewhere(store);
            if members.is_empty() && replicas.is_removed(store).await {
                return Err(Status::not_found("etcdserver: the data of the store is removed"));
            }
            if !members.is_empty() {
                let first = attempts % members.len();
                members.rotate_left(first);
                // The future of `order` is large, and `apply` usually does not call `order`. The
                // box keeps the future of `apply` small.
                let called = Box::pin(self.order(members, store, user, command.clone()));
                let called = if is_step {
                    // If the member does not answer in time, send the step to the next member. The
                    // leader of the store may have changed.
                    let lost = |_| Err(Status::unavailable(LOST));
                    timeout(self.step_max(), called).await.unwrap_or_else(lost)
                } else {
                    called.await
                };
                match called {
                    Err(status) if [NOT_HERE, UNREACHABLE].contains(&status.message()) => {}
                    Err(status) if is_step && status.message() == LOST => {}
                    outcome => return outcome,
                }
            }
            if !of_member && replicas.is_deleted(store).await {
                let name = replicas.name(store).unwrap_or_else(|| store.to_string());
                return Err(StoreError::NotFound(name).into());
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(EtcdError::Timeout.into());
            }
            sleep(PAUSE).await;
            attempts += 1;
        }
    }

    /// Sends a command to all other members that have a replica of the store. This member issues
    /// the command on its own behalf, not for a client. Returns the first reply, or `None` if all
    /// calls fail.
    async fn ask_all(self: &Arc<Self>, store: u64, command: &Bytes) -> Option<Bytes> {
        let ask = |member| self.order(vec![member], store, &Credentials::Member, command.clone());
        let members = self.stores.replicas()?.elsewhere(store);
        let mut calls: FuturesUnordered<_> = members.into_iter().map(ask).collect();
        loop {
            if let Ok(reply) = calls.next().await? {
                return Some(reply);
            }
        }
    }

    /// Sends a command to the first reachable member in `members`.
    async fn order(
        self: &Arc<Self>,
        members: Vec<u64>,
        store: u64,
        user: &Credentials,
        command: Bytes,
    ) -> Result<Bytes, Status> {
        let of_member = matches!(user, Credentials::Member);
        let request = Order { store, command, of_member }.into_request(user);
        let Done { reply } =
            member_calls::call(self, store.to_string(), members, ORDER, request).await?;
        Ok(reply)
    }

    /// Maximum time to wait for one member's answer to a transaction step. After this time, the
    /// step goes to the next member.
    fn step_max(&self) -> Duration {
        2 * self.config.election_timeout
    }

    /// Applies a command on this member. Returns `None` if this member has no replica of the store.
    async fn apply_here(
        self: &Arc<Self>,
        store: u64,
        user: &Credentials,
        command: Bytes,
    ) -> Option<Result<Bytes, Status>> {
        if matches!(user, Credentials::Member) {
            let replica = self.stores.replicas()?.replica(store)?;
            return Some(replica.propose(command).await.map_err(Into::into));
        }
        let serving = self.serving(store)?;
        Some(serving.take_part(user, command).await)
    }

    /// The state of a store that this member serves to clients.
    fn serving(self: &Arc<Self>, store: u64) -> Option<Arc<Serving>> {
        if store == DEFAULT.0 {
            return Some(Arc::clone(&self.default));
        }
        let backend = self.stores.replicas()?.replica(store)?.backend()?;
        Some(Arc::clone(&self.servers(backend).serving))
    }
}

/// Applies the commands that other members send in an [`Order`].
struct Applying(Arc<OtherStores>);

impl UnaryService<Order> for Applying {
    type Response = Done;
    type Future = BoxFuture<'static, Result<Response<Done>, Status>>;

    fn call(&mut self, request: Request<Order>) -> Self::Future {
        let all = Arc::clone(&self.0);
        Box::pin(async move {
            let user = match request.get_ref().of_member {
                true => Credentials::Member,
                false => Credentials::of(&request),
            };
            let Order { store, command, .. } = request.into_inner();
            let outcome = all.apply_here(store, &user, command).await;
            let reply = outcome.unwrap_or_else(|| Err(Status::unavailable(NOT_HERE)))?;
            Ok(Response::new(Done { reply }))
        })
    }
}

/// Answers another member that lists the prepared parts of transactions.
struct Listing(Arc<TransactionsService>);

impl UnaryService<ListTransactionsRequest> for Listing {
    type Response = ListTransactionsResponse;
    type Future = Ready<Result<Response<ListTransactionsResponse>, Status>>;

    fn call(&mut self, _: Request<ListTransactionsRequest>) -> Self::Future {
        ready(Ok(Response::new(self.0.own_parts())))
    }
}

/// Tells other members which transactions this member still coordinates.
struct Coordinating(Arc<TransactionsService>);

impl UnaryService<Question> for Coordinating {
    type Response = Answer;
    type Future = Ready<Result<Response<Answer>, Status>>;

    fn call(&mut self, request: Request<Question>) -> Self::Future {
        let Running { undecided, decided } = self.0.running(txns(request.into_inner().txns));
        ready(Ok(Response::new(Answer { undecided: ids(&undecided), decided: ids(&decided) })))
    }
}

/// Answers a call from another member. Clients cannot make [such calls](is_of_members).
pub(super) async fn answer(
    all: Arc<OtherStores>,
    transactions: Arc<TransactionsService>,
    request: HttpRequest<Incoming>,
) -> HttpResponse<Body> {
    let bytes_max = all.config.message_bytes_max() + OVERHEAD_BYTES_MAX;
    match request.uri().path() {
        PARTS => member_calls::answer(request, bytes_max, Listing(transactions)).await,
        RUNNING => member_calls::answer(request, bytes_max, Coordinating(transactions)).await,
        _ => member_calls::answer(request, bytes_max, Applying(all)).await,
    }
}

/// Whether this path is reserved for calls between members.
pub(super) fn is_of_members(path: &str) -> bool {
    [ORDER, PARTS, RUNNING].contains(&path)
}
