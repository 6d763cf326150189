//! `conclave.v1.Transactions`: runs transactions across stores. Also lists the transaction parts
//! that are prepared and still wait for their outcome.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use conclave_across::{Across, CallError, Counts, Failure, Node, PARTS_MAX, Part, Running, Sender};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::transactions_server;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{TxnRequest, TxnResponse};
use conclave_auth::Credentials;
use conclave_backend::{BoxFuture, StoreError, Stores};
use conclave_catalog::{DEFAULT, DEFAULT_NAME, check_name};
use conclave_commit::twopc::TxnId;
use conclave_config::Config;
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::across::validate_part;
use conclave_kv::auth::Access;
use conclave_kv::validate::validate_txn;
use futures::future::join_all;
use http::HeaderValue;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::context::refusal;
use super::transaction_metrics::TransactionMetrics;

/// Key in the metadata of an error. Its value is the name of the store that caused the error.
const STORE: &str = "conclave-store";
/// A transaction manager ends if no transaction uses it for this long.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Reaches the other members, to list the prepared parts of the whole cluster.
pub trait PartsOfMembers: Send + Sync {
    /// Asks `member` for its [own parts](TransactionsService::own_parts).
    ///
    /// # Errors
    /// Fails if the member does not answer.
    fn parts_at(&self, member: u64) -> BoxFuture<'_, Result<pb::ListTransactionsResponse, Status>>;

    /// Records that a client gets this revision of a store. Any member may have applied the part.
    fn show(&self, store: u64, revision: i64);
}

/// Returns an error if a client cannot use the store with this name.
type StoreCheck = dyn Fn(&str) -> Result<(), Status> + Send + Sync;

/// Information from the client's connection. For each part of a transaction, the service uses this
/// information to find and check the part's store.
#[derive(Clone)]
pub struct PartStores {
    /// The store to use if a part names no store.
    pub chosen: String,
    /// Checks whether the client can use a store.
    pub check: Arc<StoreCheck>,
}

impl fmt::Debug for PartStores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartStores").field("chosen", &self.chosen).finish_non_exhaustive()
    }
}

/// Serves `conclave.v1.Transactions`.
pub struct TransactionsService {
    /// The state of the store `default`. This store holds the list of members.
    context: Arc<ServiceContext>,
    stores: Arc<dyn Stores>,
    members: Arc<dyn PartsOfMembers>,
    across: Across,
    metrics: TransactionMetrics,
}

impl TransactionsService {
    /// Creates the service. The service reaches replicas and other members through `node`.
    pub fn new(
        config: &Config,
        context: Arc<ServiceContext>,
        stores: Arc<dyn Stores>,
        node: Arc<impl Node + PartsOfMembers + 'static>,
    ) -> Self {
        let config = conclave_across::Config {
            member: NodeId(context.backend.identity().member_id),
            election_timeout: config.election_timeout,
            request_timeout: config.request_timeout(),
            idle_max: IDLE_MAX,
        };
        let across = Across::new(Arc::clone(&node) as _, config);
        Self { context, stores, members: node, across, metrics: TransactionMetrics::default() }
    }

    /// Finishes abandoned transactions, for example after a crash of their coordinator. Runs until
    /// this member stops.
    pub async fn recover(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            // An error means that `Server`, the client-facing server, was dropped. The recovery
            // must end in this case too.
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = self.across.recover() => {}
        }
    }

    /// Returns the transactions in `txns` that this member still coordinates.
    pub fn running(&self, txns: Vec<TxnId>) -> Running {
        self.across.running(txns)
    }

    /// Drops all transactions that this member coordinates, as in a crash.
    pub fn stop(&self) {
        self.across.stop();
    }

    /// The metrics of this service and of its coordinator.
    pub fn metrics(&self) -> (&TransactionMetrics, Counts) {
        (&self.metrics, self.across.counts())
    }

    /// Returns the prepared transaction parts of all stores that this member leads. So in the whole
    /// cluster, only one member counts each part.
    pub fn led_parts(&self) -> Vec<pb::PreparedPart> {
        self.own_parts().parts.into_iter().filter(|part| !part.without_leader).collect()
    }

    /// Returns the prepared transaction parts of all stores that this member leads, and of all
    /// stores for which this member knows no leader.
    pub fn own_parts(&self) -> pb::ListTransactionsResponse {
        let Some(replicas) = self.stores.replicas() else {
            return pb::ListTransactionsResponse::default();
        };
        let name = |store: u64| replicas.name(store).unwrap_or_else(|| store.to_string());
        let parts = self.across.prepared_parts().into_iter().map(|part| pb::PreparedPart {
            transaction: part.txn.to_string(),
            store: name(part.store),
            decided_by: name(part.anchor),
            prepared_ms: u64::try_from(part.age.as_millis()).unwrap_or(u64::MAX),
            locks: part.locks as u64,
            first_key: part.first_key,
            without_leader: part.without_leader,
        });
        pb::ListTransactionsResponse { parts: parts.collect(), silent_members: Vec::new() }
    }

    /// Checks the parts of a request, and finds their stores. Returns each part together with the
    /// name of its store.
    async fn read(&self, request: Request<pb::TxnRequest>) -> Result<Vec<(String, Part)>, Status> {
        let client = Sender::from(Credentials::of(&request));
        let (metadata, extensions, pb::TxnRequest { parts }) = request.into_parts();
        let connection = extensions.get::<PartStores>();
        if parts.is_empty() {
            return Err(Status::invalid_argument("a transaction needs at least one part"));
        }
        if parts.len() > PARTS_MAX {
            let count = parts.len();
            return Err(Status::invalid_argument(format!(
                "the transaction has {count} parts, but at most {PARTS_MAX} are allowed"
            )));
        }
        let names_default =
            metadata.contains_key(STORE) || parts.iter().any(|part| part.store == DEFAULT_NAME);
        let is_alone = parts.len() == 1;
        let mut read: Vec<(String, Part)> = Vec::with_capacity(parts.len());
        for pb::Part { mut store, compare, success, failure, token } in parts {
            if store.is_empty() {
                store =
                    connection.map_or(DEFAULT_NAME, |connection| &*connection.chosen).to_owned();
            }
            if store != DEFAULT_NAME {
                // The name can be very long, so the error does not repeat it.
                check_name(&store).map_err(|why| {
                    Status::invalid_argument(format!("a part names no valid store: {why}"))
                })?;
            }
            if read.iter().any(|(other, _)| *other == store) {
                let why = "named twice: put all its compares and operations into one part";
                return Err(in_store(&store, Status::invalid_argument(why)));
            }
            let (txn, limits) = (TxnRequest { compare, success, failure }, &self.context.limits);
            let checked =
                if is_alone { validate_txn(&txn, limits) } else { validate_part(&txn, limits) };
            checked.map_err(|why| in_store(&store, refusal(why)))?;
            let sender = match &*token {
                "" => client.clone(),
                token => token_of(token).map_err(|why| in_store(&store, why))?,
            };
            read.push((store, Part { store: 0, sender, txn }));
        }
        for (name, part) in &mut read {
            let found = self.find(name).await;
            // A refusal goes first, so that a tenant cannot tell which stores exist.
            if let Some(connection) = connection {
                (connection.check)(name).map_err(|why| in_store(name, why))?;
            }
            part.store = found.map_err(|why| in_store(name, why))?;
            if part.store == DEFAULT.0 && self.stores.catalog().is_default_closed() {
                let credentials = Credentials::from(&part.sender);
                let admitted = self.context.admit_to_closed(&credentials, names_default).await;
                admitted.map_err(|why| in_store(name, why))?;
            }
        }
        Ok(read)
    }

    async fn find(&self, name: &str) -> Result<u64, Status> {
        if name == DEFAULT_NAME { Ok(DEFAULT.0) } else { Ok(self.stores.find(name).await?) }
    }
}

/// Several members can report the same part. Keeps the leader's report if there is one, and
/// otherwise the report with the highest age.
fn keep_one_report(parts: &mut Vec<pb::PreparedPart>) {
    parts.sort_by_key(|part| (part.without_leader, Reverse(part.prepared_ms)));
    let mut seen = HashSet::new();
    parts.retain(|part| seen.insert((part.store.clone(), part.transaction.clone())));
}

fn token_of(token: &str) -> Result<Sender, Status> {
    // A valid token contains only characters that a header can contain.
    let token = HeaderValue::from_str(token).map_err(|_| EtcdError::InvalidAuthToken)?;
    Ok(Credentials::of_token(token).into())
}

/// Adds the name of a store to an error from that store.
fn in_store(store: &str, why: Status) -> Status {
    let mut named = Status::new(why.code(), format!("store {store}: {}", why.message()));
    // The conversion cannot fail for an existing store, because store names are valid header
    // values.
    if let Ok(store) = AsciiMetadataValue::try_from(store) {
        named.metadata_mut().insert(STORE, store);
    }
    named
}

/// The status for a client whose call to the store `name` has failed.
fn call_status(error: CallError, name: &str) -> Status {
    match error {
        CallError::Refused(why) | CallError::Open(why) => match why.downcast::<EtcdError>() {
            Ok(error) => (*error).into(),
            Err(why) => Status::from_error(why),
        },
        CallError::Deleted => StoreError::NotFound(name.to_owned()).into(),
        CallError::Removed => Status::not_found(format!("etcdserver: {error}")),
        CallError::Timeout => EtcdError::Timeout.into(),
        CallError::Lost | CallError::Unreachable => {
            Status::unavailable(format!("etcdserver: {error}"))
        }
    }
}

fn status(failure: Failure, name: impl Fn(u64) -> String) -> Status {
    match failure {
        Failure::Call { store, why } => {
            let name = name(store);
            in_store(&name, call_status(why, &name))
        }
        Failure::Invalid { store, why } => in_store(&name(store), refusal(why)),
        Failure::Again { store, why } => {
            let status = Status::aborted(format!("etcdserver: {why}; nothing has changed"));
            store.map_or(status.clone(), |store| in_store(&name(store), status))
        }
        Failure::AnswerLost { store } => Status::already_exists(format!(
            "etcdserver: the transaction was applied, but the answer of the store {:?} is lost",
            name(store)
        )),
        Failure::Unknown => EtcdError::TimeoutDueToLeaderFail.into(),
    }
}

#[async_trait]
impl transactions_server::Transactions for TransactionsService {
    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (names, parts): (Vec<String>, Vec<Part>) =
            self.read(request).await?.into_iter().unzip();
        let ids: Vec<u64> = parts.iter().map(|part| part.store).collect();
        let name = |id| {
            let at = ids.iter().position(|known| *known == id);
            at.map_or_else(String::new, |at| names[at].clone())
        };
        let began = Instant::now();
        let outcome = self.across.run(parts).await;
        // A transaction with one part is an ordinary transaction of its store.
        if ids.len() > 1 {
            self.metrics.ended(&outcome, began.elapsed());
        }
        let responses = outcome.map_err(|failure| status(failure, name))?;
        let succeeded = responses.iter().all(|response| response.succeeded);
        let identity = self.context.backend.identity();
        let response =
            |((store, id), TxnResponse { header, responses, .. }): ((String, u64), _)| {
                let mut header = header.unwrap_or_default();
                header.cluster_id = match self.stores.catalog().reader() {
                    Some(catalog) if id != DEFAULT.0 => {
                        identity.cluster_id ^ catalog.timeline(GroupId(id))
                    }
                    _ => self.context.backend.shown_cluster_id(),
                };
                header.member_id = identity.member_id;
                self.members.show(id, header.revision);
                pb::PartResponse { store, header: Some(header), responses }
            };
        let responses = names.into_iter().zip(ids).zip(responses).map(response).collect();
        Ok(Response::new(pb::TxnResponse { succeeded, responses }))
    }

    async fn list(
        &self,
        request: Request<pb::ListTransactionsRequest>,
    ) -> Result<Response<pb::ListTransactionsResponse>, Status> {
        let own = self.context.backend.identity().member_id;
        let mut all = self.own_parts();
        let others = self.context.backend.members().into_iter().filter(|member| member.id != own);
        let ask = |member: conclave_api::etcdserverpb::Member| async move {
            (self.members.parts_at(member.id).await, member)
        };
        for (answer, member) in join_all(others.map(ask)).await {
            match answer {
                Ok(listed) => all.parts.extend(listed.parts),
                Err(_) if member.name.is_empty() => {
                    all.silent_members.push(format!("{:x}", member.id));
                }
                Err(_) => all.silent_members.push(member.name),
            }
        }
        // Hide the keys from everyone but `root`. The keys belong to other stores, so the
        // permission to read `default` is not enough.
        if self.context.permit(&Credentials::of(&request), Access::Root).is_err() {
            all.parts.iter_mut().for_each(|part| part.first_key.clear());
        }
        keep_one_report(&mut all.parts);
        all.parts.sort_by_key(|part| Reverse(part.prepared_ms));
        Ok(Response::new(all))
    }
}
