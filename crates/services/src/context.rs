//! Provides the checks, timeouts and retries that all services share.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{RangeRequest, ResponseHeader};
use conclave_auth::{Authenticator, Credentials};
use conclave_backend::{BarrierError, ProposeError, ServedStore};
use conclave_config::{Config, Quota};
use conclave_fair::{Account, Budget, Limit, Resource};
use conclave_kv::alarms::takes_space;
use conclave_kv::auth::{Access, Caller, Permit};
use conclave_kv::{KvError, Limits, Reply, RequestId, command};
use conclave_load::{Busy, KnownLocks, LeaseClients, Timeline};
use conclave_metrics::Metrics;
use conclave_runtime::{limiter::Limiter, memory, thread::cores};
use conclave_tasks::Reads;
use tokio::sync::Semaphore;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::Watches;
use crate::compactor::Announced;
use crate::snapshot::Snapshots;

/// Pause before the retry of a request that certainly had no effect. This pause is a tenth of the
/// shortest useful election timeout, so that the request soon finds a newly elected leader.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The metadata key for the id of a request. With an id, a client can safely repeat the request on
/// this or another member.
pub const REQUEST_ID: &str = "conclave-request-id";

/// The error if this member has no disk space for a command. etcd has no text for this error,
/// because its members stop when their disk is full. The crate `conclave-client` recognizes this
/// text.
pub const DISK_FULL: &str = "etcdserver: no space left on the member's disk";

/// The error for a command that adds data, if too many other members have a full disk. Like
/// `DISK_FULL`, this text is known to the crate `conclave-client`.
const OTHERS_FULL: &str = "etcdserver: no space left on the disks of other members";

/// The request's id, if the client sent one.
fn request_id(metadata: &MetadataMap) -> Result<Option<RequestId>, Status> {
    let Some(text) = metadata.get(REQUEST_ID) else { return Ok(None) };
    let refuse = |why: &dyn Display| Status::invalid_argument(format!("{REQUEST_ID}: {why}"));
    if metadata.get_all(REQUEST_ID).iter().count() > 1 {
        return Err(refuse(&"given more than once"));
    }
    // Metadata that is not text becomes an empty text, which is not a valid id.
    let id = text.to_str().unwrap_or_default().parse::<RequestId>();
    id.map(Some).map_err(|malformed| refuse(&malformed))
}

/// The extension of a call that has begun at another replica. Only a member can attach it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resumed {
    /// This many requests at the start of a stream continue a watch. Their permissions were checked
    /// when the client created them.
    #[prost(uint64, tag = "1")]
    pub watches: u64,
    /// Whether a wait for a turn may have put its key, so that it must not create the key.
    #[prost(bool, tag = "2")]
    pub has_key: bool,
    /// The user whose token an earlier replica has accepted. The token may have expired since.
    #[prost(message, optional, tag = "3")]
    pub login: Option<Caller>,
}

/// The extension of a wait for a turn that another member has forwarded. That member continues the
/// wait at another replica if this one stops.
#[derive(Clone, Copy, Debug)]
pub struct Continued;

/// The sender of a request, and the request's id if it has one.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    pub(crate) credentials: Credentials,
    pub(crate) id: Option<RequestId>,
}

impl Origin {
    /// The member itself, as the sender of commands that belong to no request.
    pub(crate) const MEMBER: Self = Self { credentials: Credentials::Member, id: None };

    /// Reads the sender and the id of a request from the request's metadata.
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let metadata = request.metadata();
        let credentials = Credentials::of(request);
        Ok(Self { credentials, id: request_id(metadata)? })
    }

    /// Returns the same sender, without the id of the request.
    pub(crate) fn without_id(&self) -> Self {
        Self { credentials: self.credentials.clone(), id: None }
    }
}

/// Maximum number of attempts to replicate a command if the permissions keep changing.
const PERMISSION_ATTEMPTS_MAX: usize = 8;

/// Number of threads for the long reads of other stores, while some stores use all cores.
const SPARE_READS: usize = 4;
/// Maximum number of cancelled calls that a store undoes at the same time. The others wait.
const ROLLBACKS_MAX: usize = 64;

/// The state that all services of a store share.
pub struct ServiceContext {
    /// Replicates the commands of the store, and holds its data.
    pub backend: Arc<dyn ServedStore>,
    /// The memory budget of the node.
    pub budget: Budget,
    /// What the store uses of the node.
    pub account: Account,
    /// Counts the requests to the store.
    pub metrics: Metrics,
    /// Counts the operations of all stores of this member, including those inside transactions.
    pub totals: Arc<Metrics>,
    pub(crate) limits: Limits,
    pub(crate) quota: Quota,
    /// Maximum time that a request waits for the store.
    pub request_timeout: Duration,
    /// Minimum time to live of a lease in seconds. As in etcd, this minimum is one and a half
    /// election timeouts, so that a lease does not expire during a change of leader.
    pub(crate) lease_ttl_min_seconds: i64,
    stopping: watch::Receiver<bool>,
    /// The open watches of the store.
    pub watches: Watches,
    /// Identifies the users of the store.
    pub auth: Authenticator,
    /// Limits the number of long reads that run at the same time.
    pub(crate) long_reads: Limiter,
    /// Runs the steps of calls with many operations. Such a call can also wait for `long_reads`, so
    /// the two must not share their turns.
    pub(crate) long_calls: Limiter,
    /// Lets one command of the node copy many values at a time.
    pub(crate) large_writes: Limiter,
    /// Limits the commands that undo cancelled calls, because one connection can cancel thousands.
    pub(crate) rollbacks: Semaphore,
    /// Limits the announcements of kube-apiserver that pass while the store is full.
    pub(crate) announced: Announced,
    /// The reads that wait for a revision, or for the locks of a transaction.
    pub(super) reads: Reads,
    pub(crate) snapshots: Snapshots,
    /// The busiest keys and clients. Empty without the console.
    pub busy: Busy,
    /// The times of past revisions. Empty without the console.
    pub timeline: Timeline,
    /// The clients that grant and renew leases through this member. `None` without the console.
    pub lease_clients: Option<LeaseClients>,
    /// What the console has found out about locks.
    pub known_locks: KnownLocks,
}

impl ServiceContext {
    /// Creates the state for the store `default`. Streams end when `stopping` becomes true.
    pub fn new(
        config: &Config,
        backend: Arc<dyn ServedStore>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let lease_ttl_min = config.election_timeout * 3 / 2;
        let budget = backend.budget().unwrap_or_else(|| memory::budget(config.memory_limit));
        let account = budget.account(backend.store_id());
        Self {
            watches: Watches::first(config, &backend, &account),
            auth: Authenticator::new(config, backend.reader(), &account, backend.tokens()),
            backend,
            metrics: Metrics::default(),
            totals: Arc::default(),
            quota: config.quota,
            limits: Limits {
                txn_ops_max: config.max_txn_ops as usize,
                request_bytes_max: config.max_request_bytes as usize,
            },
            request_timeout: config.request_timeout(),
            lease_ttl_min_seconds: i64::try_from(lease_ttl_min.as_millis().div_ceil(1_000))
                .unwrap_or(i64::MAX),
            stopping,
            long_calls: Limiter::new(cores().div_ceil(2))
                .with_spares(1)
                .of_store(&account, Resource::Requests),
            large_writes: Limiter::new(1).of_store(&account, Resource::Memory),
            rollbacks: Semaphore::new(ROLLBACKS_MAX),
            announced: Announced::default(),
            long_reads: Limiter::new(cores())
                .with_spares(SPARE_READS)
                .of_store(&account, Resource::Reads),
            reads: Reads::default(),
            snapshots: Snapshots::new(config.data_dir.clone()).of_store(&account),
            busy: Busy::default(),
            timeline: Timeline::default(),
            lease_clients: config.console.then(LeaseClients::default),
            known_locks: KnownLocks::default(),
            budget,
            account,
        }
    }

    /// Creates the state for another store of this member. All stores share the limits on slow
    /// work, such as long reads and snapshots.
    pub fn of_store(
        &self,
        config: &Config,
        backend: Arc<dyn ServedStore>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let account = self.budget.account(backend.store_id());
        Self {
            watches: self.watches.of_store(config, &backend, &account),
            auth: self.auth.of_store(config, backend.reader(), &account, backend.tokens()),
            backend,
            metrics: Metrics::default(),
            totals: Arc::clone(&self.totals),
            quota: self.quota,
            limits: self.limits,
            request_timeout: self.request_timeout,
            lease_ttl_min_seconds: self.lease_ttl_min_seconds,
            stopping,
            long_calls: self.long_calls.of_store(&account, Resource::Requests),
            large_writes: self.large_writes.of_store(&account, Resource::Memory),
            rollbacks: Semaphore::new(ROLLBACKS_MAX),
            announced: Announced::default(),
            long_reads: self.long_reads.of_store(&account, Resource::Reads),
            reads: Reads::default(),
            snapshots: self.snapshots.of_store(&account),
            busy: Busy::default(),
            timeline: Timeline::default(),
            lease_clients: config.console.then(LeaseClients::default),
            known_locks: KnownLocks::default(),
            budget: self.budget.clone(),
            account,
        }
    }

    /// The maximum size of the store in bytes. As in etcd, -1 means that there is no limit.
    pub fn quota_shown_bytes(&self) -> i64 {
        self.backend.quota_bytes().map_or(self.quota, Quota::Bytes).shown_bytes()
    }

    /// Whether the client accepts answers only from a member that knows a leader.
    pub(crate) fn requires_leader(metadata: &MetadataMap) -> bool {
        metadata.get("hasleader").is_some_and(|value| value == "true")
    }

    /// Refuses a request that this member cannot serve now. A learner refuses the request unless
    /// `local` is true. If the client requires a leader and this member knows no leader, the client
    /// gets an error.
    pub fn admit(&self, metadata: &MetadataMap, local: bool) -> Result<(), Status> {
        if !local && self.backend.is_learner() {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        if Self::requires_leader(metadata) && self.backend.is_leaderless() {
            return Err(EtcdError::NoLeader.into());
        }
        Ok(())
    }

    /// Whether a call has failed because the replica left. Another replica can then serve the call.
    pub fn has_left_before(&self, failure: &Status) -> bool {
        // Only reads report damage: a replica that finds damage in a write gives no answer.
        let is_damaged = failure.code() == tonic::Code::Internal
            && failure.message().starts_with("state is damaged");
        (is_damaged || failure.message() == EtcdError::Stopped.text()) && self.backend.has_left()
    }

    /// Fills in the header fields that the store does not set: the ids and the term.
    pub(crate) fn fill(&self, header: &mut ResponseHeader) {
        header.cluster_id = self.backend.shown_cluster_id();
        header.member_id = self.backend.identity().member_id;
        header.raft_term = self.backend.term();
    }

    /// A header with the store's newest revision.
    pub(crate) fn header(&self) -> ResponseHeader {
        let mut header = ResponseHeader {
            revision: self.backend.reader().revision(),
            ..ResponseHeader::default()
        };
        self.fill(&mut header);
        header
    }

    /// Replicates a command and waits for its reply. If a command certainly had no effect, for
    /// example during an election, this function retries it until the request times out.
    pub(crate) async fn propose(&self, command: Bytes) -> Result<Bytes, EtcdError> {
        let began = Instant::now();
        let deadline = began + self.request_timeout;
        loop {
            let outcome = match timeout_at(deadline, self.backend.propose(command.clone())).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(error)) => error,
                Err(_) => return Err(self.backend.late(began.elapsed())),
            };
            match outcome {
                ProposeError::TooLarge => return Err(EtcdError::RequestTooLarge),
                ProposeError::Overloaded => return Err(EtcdError::TooManyRequests),
                ProposeError::Unknown => return Err(EtcdError::TimeoutDueToLeaderFail),
                ProposeError::Stopped => return Err(EtcdError::Stopped),
                ProposeError::NoLeader | ProposeError::Dropped => {}
            }
            if self.pause(deadline).await.is_err() {
                return Err(self.backend.late(began.elapsed()));
            }
        }
    }

    /// Replicates a command, and decodes the reply. The log entry also names the caller and the
    /// request id.
    ///
    /// If the permissions change before the store applies the command, the store refuses the
    /// command. This function then sends it again with the new auth revision.
    pub(crate) async fn apply(&self, origin: &Origin, command: Bytes) -> Result<Reply, Status> {
        let command = match origin.id {
            Some(id) => command::identified(&command, id),
            None => {
                self.check_alarms(&command).await?;
                command
            }
        };
        if let Some(full) = self.refuse_at_disk(&command) {
            // For a request with an id, return `Unavailable`, so that the client asks another
            // member. Such a request may be the retry of a request that was already applied.
            // `ResourceExhausted` would then tell the client that the request had no effect.
            return Err(match origin.id {
                Some(_) => Status::unavailable(full),
                None => Status::resource_exhausted(full),
            });
        }
        if let Some(first_reply) = self.check_quota(origin, &command).await? {
            return Ok(first_reply);
        }
        let mut admitted = self.admit_effect(&command, &origin.credentials).await?;
        let outcome = self.apply_admitted(origin, command).await;
        admitted.applied();
        outcome
    }

    pub(crate) async fn apply_admitted(
        &self,
        origin: &Origin,
        command: Bytes,
    ) -> Result<Reply, Status> {
        let mut caller = self.auth.caller(&origin.credentials)?;
        for _ in 1..PERMISSION_ATTEMPTS_MAX {
            let outcome = self.apply_as(caller.as_ref(), &command).await?;
            let Err(KvError::Etcd(EtcdError::AuthOldRevision | EtcdError::UserEmpty)) = outcome
            else {
                return outcome.map_err(|error| self.write_refusal(error));
            };
            // The permissions changed before the store applied the command, so the store refused
            // it. Look up the caller again. No wait is needed: this member has applied the log up
            // to the refused command, so it knows the new permissions.
            let now = self.auth.caller(&origin.credentials)?;
            if now == caller {
                return outcome.map_err(|error| self.write_refusal(error));
            }
            caller = now;
        }
        self.apply_as(caller.as_ref(), &command).await?.map_err(|error| self.write_refusal(error))
    }

    /// Like [`disk_full`](Self::disk_full), and counts the refusal.
    pub(crate) fn refuse_at_disk(&self, command: &Bytes) -> Option<&'static str> {
        self.disk_full(command).inspect(|_| self.account.add_refusal(Limit::Disk))
    }

    /// Returns the error text if there is no disk space for the command.
    pub(crate) fn disk_full(&self, command: &Bytes) -> Option<&'static str> {
        if !self.backend.room().admits(|| takes_space(command)) {
            return Some(DISK_FULL);
        }
        // `conclave-client` recognizes a full disk by these two texts.
        let text = match self.backend.outgrown_member() {
            Some(member) if member == self.backend.identity().member_id => DISK_FULL,
            Some(_) => OTHERS_FULL,
            None if self.backend.others_are_full() => OTHERS_FULL,
            None => return None,
        };
        takes_space(command).then_some(text)
    }

    pub(crate) async fn apply_as(
        &self,
        caller: Option<&Caller>,
        command: &Bytes,
    ) -> Result<Result<Reply, KvError>, Status> {
        let command = match caller {
            Some(caller) => command::called_by(command, caller),
            None => command.clone(),
        };
        let reply = self.propose(command).await;
        let reply = reply.map_err(|error| self.at_limit(error, Limit::Writes))?;
        self.convert(reply.len(), move || Reply::decode(reply)).await
    }

    /// Checks whether the sender of a request has permission for an access. Call this after the
    /// read barrier, and pass the result to [`confirm`](Self::confirm) after the read.
    pub(crate) fn permit(
        &self,
        credentials: &Credentials,
        access: Access<'_>,
    ) -> Result<Permit, EtcdError> {
        let caller = self.auth.caller(credentials)?;
        self.backend.reader().authorize(caller.as_ref(), access)
    }

    /// Like `permit`, for a call that has not waited for a read barrier. If the
    /// first check fails, the function waits for a barrier and checks again, because this member
    /// may not know a new permission yet. If there is no leader, the first refusal is final.
    pub async fn permit_after_barrier(
        &self,
        credentials: &Credentials,
        access: Access<'_>,
    ) -> Result<Permit, EtcdError> {
        let first = self.permit(credentials, access);
        let is_final = matches!(first, Ok(_) | Err(EtcdError::InvalidAuthToken));
        if is_final || self.backend.is_leaderless() || self.read_barrier().await.is_err() {
            return first;
        }
        self.permit(credentials, access)
    }

    /// Returns an error if permissions have changed since the read was permitted. In this case, the
    /// client must not get the answer.
    pub fn confirm(&self, permit: Permit) -> Result<(), EtcdError> {
        self.backend.reader().confirm(permit)
    }

    /// Waits until the node stops.
    pub(crate) async fn stopped(&self) {
        // An error means that `Server`, the client-facing server, was dropped.
        let _ = self.stopping.clone().wait_for(|stopping| *stopping).await.map(|_| ());
    }

    /// Waits until this member's store shows every write that was acknowledged before the call.
    pub async fn read_barrier(&self) -> Result<(), EtcdError> {
        self.read_barrier_within(Duration::ZERO).await
    }

    /// Waits until this member's store shows every write that was acknowledged at least `age`
    /// before the call.
    pub(crate) async fn read_barrier_within(&self, age: Duration) -> Result<(), EtcdError> {
        let deadline = Instant::now() + self.request_timeout;
        loop {
            let outcome = match timeout_at(deadline, self.backend.read_barrier(age)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => error,
                Err(_) => {
                    self.metrics.slow_read_barriers.increment();
                    self.totals.slow_read_barriers.increment();
                    return Err(self.timed_out());
                }
            };
            match outcome {
                BarrierError::Overloaded => return Err(EtcdError::TooManyRequests),
                BarrierError::Stopped => return Err(EtcdError::Stopped),
                BarrierError::NoLeader | BarrierError::LeaderChanged => {}
            }
            self.pause(deadline).await?;
        }
    }

    pub(crate) async fn pause(&self, deadline: Instant) -> Result<(), EtcdError> {
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(self.timed_out());
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// The error for a request that has timed out. As in etcd, the error shows whether the cluster
    /// is slow or has lost its quorum.
    pub(crate) fn timed_out(&self) -> EtcdError {
        match self.backend.raft().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        }
    }
}

/// Reads one key, like etcd's health checks. Success shows that the store works. If `serializable`
/// is false, success also shows that the cluster has a quorum.
pub async fn check_read(context: &ServiceContext, serializable: bool) -> Result<(), KvError> {
    if !serializable {
        context.read_barrier().await?;
    }
    let key = Bytes::from_static(&[0]);
    let request =
        RangeRequest { key, limit: 1, keys_only: true, serializable, ..RangeRequest::default() };
    context.backend.reader().range(&request).map(drop)
}

/// The error for a reply that does not match the kind of the request. Either the client used the
/// same id for two requests, or an invariant of the state machine is broken.
pub(crate) fn mismatched(id: Option<RequestId>) -> Status {
    match id {
        Some(id) => {
            Status::invalid_argument(format!("{id} is the id of a request of another kind"))
        }
        None => refusal(KvError::Malformed),
    }
}

/// Converts an error of the store to a status for the client.
pub(crate) fn refusal(error: KvError) -> Status {
    match error {
        KvError::Etcd(error) => error.into(),
        KvError::Unimplemented(what) => Status::unimplemented(what),
        KvError::TooManyNodes | KvError::RequestTooOld => {
            Status::failed_precondition(error.to_string())
        }
        // This code tells the client that the request was applied, although its answer is no longer
        // stored.
        KvError::AnswerNotKept { .. } => Status::already_exists(error.to_string()),
        KvError::TooManyLeases => Status::resource_exhausted(error.to_string()),
        KvError::NodeTooLarge => Status::invalid_argument(error.to_string()),
        // The command names the revision for its write, but the store has already reached this
        // revision. The command had no effect, so the client can retry.
        KvError::RevisionPassed => Status::unavailable(error.to_string()),
        KvError::Malformed | KvError::Engine(_) => {
            tracing::error!(error = &error as &dyn std::error::Error, "the store failed");
            Status::internal(error.to_string())
        }
    }
}
