//! Coordinates transactions across stores for the clients of this node.
//!
//! The transactions use two-phase commit. The state machine of each store contains the prepared
//! parts, the locks and the decisions (`conclave_kv::across`). The crate `conclave_commit` runs the
//! steps of the protocol. This module connects the stores to `conclave_commit`:
//! - [`participant`](mod@participant) turns the calls of the protocol into commands for the logs of
//!   the stores. A [`Route`] sends each command to a member with a replica of the store.
//! - The store with the highest id is the *anchor* of a transaction: its log decides the outcome.
//!   [`anchors`] has one transaction manager for each anchor that is in use.
//! - [`recovery`] finishes the transactions of lost coordinators.
//! - [`rules`] has the rules that need neither a clock nor a network.

mod anchors;
mod answers;
mod metrics;
mod participant;
mod recovery;
mod rules;

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{
    conclave::v1::ListTransactionsResponse,
    errors::EtcdError,
    etcdserverpb::{TxnRequest, TxnResponse},
};
use conclave_catalog::STORES_MAX;
use conclave_commit::{
    CommitError, Committed, Ongoing,
    twopc::{BeginError, Cause, LogRefusal, Refusal, Transaction, TxnId},
};
use conclave_consensus::NodeId;
use conclave_kv::{KvError, Reply, across, command};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use self::{
    anchors::{Anchors, participant},
    answers::Expected,
    participant::PartRecord,
    recovery::Recovery,
};
pub(crate) use self::{metrics::Metrics, rules::PARTS_MAX};
use crate::{auth::Credentials, backend::BoxFuture, config::Config};

/// Sends commands to the logs of stores. The replicas of these stores can be on other members.
pub(crate) trait Route: Send + Sync {
    /// Applies a command to a store, and returns the reply of the state machine. For a user's
    /// command, the store checks the user's permissions. With [`Credentials::Member`], the command
    /// reaches the store even if the store is deleted.
    ///
    /// # Errors
    /// `NotFound` means that the command had no effect. The cause depends on the command's sender:
    ///
    /// - For a user's command, the store is deleted. Its data may still exist.
    /// - For a member's command, the store is deleted and its data is removed.
    fn apply<'a>(
        &'a self,
        store: u64,
        user: &'a Credentials,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>>;

    /// Like [`apply`](Self::apply), but for an idempotent step of two-phase commit. If a member
    /// does not answer, this method sends the step to the next member. An empty command only
    /// prepares the store for its first transaction.
    ///
    /// Do not use this method for a command that both decides a transaction and applies the
    /// anchor's own part. This method can send copies of the command to several members. So a
    /// refusal is not final: even if the last member refuses its copy, an earlier copy can still
    /// take effect.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    fn apply_step<'a>(
        &'a self,
        store: u64,
        user: &'a Credentials,
        command: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Status>>;

    /// Applies an idempotent command on behalf of this member. Repeating the command must give the
    /// same answer. If no answer arrives soon, this method asks all members with a replica in
    /// parallel. So an unresponsive member causes only a short delay.
    ///
    /// # Errors
    /// See [`apply`](Self::apply).
    fn ask(&self, store: u64, command: Bytes) -> BoxFuture<'_, Result<Bytes, Status>>;

    /// Asks `member` for its [prepared parts](Across::prepared_parts).
    ///
    /// # Errors
    /// Fails if the member does not answer.
    fn parts_at(&self, member: u64) -> BoxFuture<'_, Result<ListTransactionsResponse, Status>>;

    /// Asks another member which of the transactions in `txns` it still coordinates.
    ///
    /// # Errors
    /// Fails if the member does not answer.
    fn running_at(&self, member: u64, txns: Vec<TxnId>) -> BoxFuture<'_, Result<Running, Status>>;
}

/// Transactions that a node still coordinates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Running {
    /// Transactions for which the coordinator knows no outcome yet.
    pub(crate) undecided: Vec<TxnId>,
    /// Decided transactions. The coordinator is sending their outcomes to the stores.
    pub(crate) decided: Vec<TxnId>,
}

/// What one store does in a client's transaction.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    /// The id of the store.
    pub(crate) store: u64,
    pub(crate) user: Credentials,
    pub(crate) txn: TxnRequest,
}

/// Why a transaction has no result.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The member that serves this store has refused the request. Nothing has changed.
    Refused { store: u64, why: Status },
    /// This store cannot carry out its part. Nothing has changed.
    Invalid { store: u64, why: KvError },
    /// Nothing has changed, and a retry can succeed. `store` is `None` if the reason does not
    /// concern a single store.
    Again { store: Option<u64>, why: &'static str },
    /// The transaction was applied, but this store's answer is lost.
    AnswerLost { store: u64 },
    /// This node does not know whether the stores have applied the transaction.
    Unknown,
}

/// Runs transactions across stores.
pub(crate) struct Across {
    anchors: Arc<Anchors>,
    request_timeout: Duration,
    /// The ids of the stores whose feature level allows transactions.
    ready: Mutex<HashSet<u64>>,
    recovery: Recovery,
    pub(crate) metrics: Metrics,
}

impl Across {
    /// `member` is the id of this node.
    pub(crate) fn new(route: Arc<dyn Route>, member: u64, config: &Config) -> Self {
        let request_timeout = config.request_timeout();
        Self {
            anchors: Anchors::new(route, NodeId(member), request_timeout),
            request_timeout,
            ready: Mutex::default(),
            recovery: Recovery::new(config.election_timeout),
            metrics: Metrics::default(),
        }
    }

    /// Asks `member` for its [prepared parts](Self::prepared_parts).
    pub(crate) async fn parts_at(&self, member: u64) -> Result<ListTransactionsResponse, Status> {
        self.anchors.route.parts_at(member).await
    }

    /// Returns the transactions in `txns` that this node still coordinates.
    pub(crate) fn running(&self, txns: Vec<TxnId>) -> Running {
        self.anchors.running(txns)
    }

    /// Stops coordinating all running transactions. The replicas of the stores then finish them.
    pub(crate) fn stop(&self) {
        self.anchors.stop();
    }

    /// Runs a transaction, and returns the answers of the stores in the order of `parts`. The
    /// caller must pass at least one part, and at most one part per store.
    ///
    /// If the caller drops the future before the outcome is decided, nothing changes.
    pub(crate) async fn run(&self, parts: Vec<Part>) -> Result<Vec<TxnResponse>, Failure> {
        if let [part] = &*parts {
            return self.run_alone(part).await.map(|response| vec![response]);
        }
        let began = Instant::now();
        self.prepare_stores(&parts).await?;
        let outcome = self.run_together(&parts, began).await;
        self.metrics.ended(&outcome, began.elapsed());
        outcome
    }

    /// Runs a transaction with a single part, as an ordinary transaction of the part's store.
    async fn run_alone(&self, part: &Part) -> Result<TxnResponse, Failure> {
        let Part { store, user, txn } = part;
        let command = command::txn(command::Revision::Next, txn);
        let mut attempt = 0;
        loop {
            let reply = self.anchors.route.apply(*store, user, command.clone()).await;
            let reply = reply.map_err(|why| Failure::Refused { store: *store, why })?;
            match Reply::decode(reply) {
                Ok(Reply::Txn(response)) => return Ok(response),
                Err(why) if has_new_permissions(&why) && rules::identifies_again(attempt) => {
                    attempt += 1;
                }
                Err(why) => return Err(Failure::Invalid { store: *store, why }),
                Ok(_) => {
                    return Err(Failure::Invalid { store: *store, why: KvError::Malformed });
                }
            }
        }
    }

    /// Raises the feature level of each store that has not taken part in a transaction yet.
    async fn prepare_stores(&self, parts: &[Part]) -> Result<(), Failure> {
        for Part { store, user, .. } in parts {
            if self.ready.lock().contains(store) {
                continue;
            }
            let prepared = self.anchors.route.apply_step(*store, user, Bytes::new()).await;
            prepared.map_err(|why| Failure::Refused { store: *store, why })?;
            let mut ready = self.ready.lock();
            // Clear the set when it is full. The set can only become full if it still contains the
            // ids of deleted stores.
            if ready.len() >= STORES_MAX {
                ready.clear();
            }
            ready.insert(*store);
        }
        Ok(())
    }

    async fn run_together(
        &self,
        parts: &[Part],
        began: Instant,
    ) -> Result<Vec<TxnResponse>, Failure> {
        let last_start = began + self.request_timeout / 2;
        let mut attempt = 0;
        loop {
            match self.attempt(parts, attempt, began).await {
                Err(Failure::Again { .. }) if Instant::now() < last_start => {
                    self.metrics.repeated.increment();
                    sleep(rules::pause(attempt)).await;
                    attempt += 1;
                }
                outcome => return outcome,
            }
        }
    }

    async fn attempt(
        &self,
        parts: &[Part],
        attempt: u32,
        began: Instant,
    ) -> Result<Vec<TxnResponse>, Failure> {
        let end = began + self.request_timeout;
        let Some(anchor) = rules::anchor_of(parts.iter().map(|part| part.store)) else {
            return Ok(Vec::new());
        };
        let mut transaction =
            Transaction { patience: rules::patience(attempt), ..Transaction::default() };
        for Part { store, user, txn } in parts {
            let record = PartRecord::encode_part(user, txn);
            if *store == anchor {
                transaction.own = Some(record);
            } else {
                transaction.parts.push((participant(*store), record));
            }
        }
        let failure = |error, expected: Option<&Expected<'_>>| {
            let others = parts.iter().map(|part| part.store).filter(|store| *store != anchor);
            let voters: Vec<u64> = others.chain([anchor]).collect();
            judge(error, &voters, attempt, |store| expected?.refusal(store))
        };
        // This reference keeps the manager running until the function returns.
        let manager = self.anchors.find_or_start(anchor);
        let begun = timeout_at(end, manager.begin(&self.anchors, transaction)).await;
        let begun = begun.unwrap_or(Err(CommitError::NotBegun(BeginError::NoEpoch)));
        // The transaction runs in the task of the client's connection. If each transaction had its
        // own task, the connection would send each answer in a separate write.
        let mut ongoing = begun.map_err(|error| failure(error, None))?;
        let expected = self.anchors.answers.expect(ongoing.txn());
        let outcome = self.decide(&mut ongoing, end).await;
        let committed = outcome.map_err(|error| failure(error, Some(&expected)))?;
        // Ignore a timeout here. If a store has not answered in time, the code below returns
        // `Failure::AnswerLost`.
        let _ = timeout_at(end, ongoing.finish()).await;
        let response = |&Part { store, .. }: &Part| {
            let own = || TxnResponse::decode(committed.votes.last()?.clone()).ok();
            let response = if store == anchor { own() } else { expected.response(store) };
            response.ok_or(Failure::AnswerLost { store })
        };
        parts.iter().map(response).collect()
    }

    /// Runs a transaction until it is decided. Cancels it some time before the request times out at
    /// `end`. This leaves time to record the abort, and to tell the client that nothing has
    /// changed.
    async fn decide(&self, ongoing: &mut Ongoing, end: Instant) -> Result<Committed, CommitError> {
        if let Ok(outcome) = timeout_at(end - self.request_timeout / 4, ongoing.outcome()).await {
            return outcome;
        }
        ongoing.cancel();
        timeout_at(end, ongoing.outcome()).await.unwrap_or(Err(CommitError::Unknown))
    }
}

/// Whether a store refused a command because the permissions changed. This happens if the
/// permissions change after the member identifies the user, but before the store applies the
/// command.
fn has_new_permissions(why: &KvError) -> bool {
    matches!(why, KvError::Etcd(EtcdError::AuthOldRevision | EtcdError::UserEmpty))
}

/// Converts the error of an attempt to a [`Failure`].
///
/// - `voters`: the stores, in the order of their votes.
/// - `reason`: returns the error for a store, if the member that serves this store has refused the
///   part.
fn judge(
    error: CommitError,
    voters: &[u64],
    attempt: u32,
    mut reason: impl FnMut(u64) -> Option<Status>,
) -> Failure {
    let again = |store, why| Failure::Again { store, why };
    let invalid = |store, why: KvError| match why {
        why if has_new_permissions(&why) && rules::identifies_again(attempt) => {
            again(Some(store), "permissions have changed")
        }
        // The store is sealed: it refuses all changes, usually because it was just deleted. The
        // next attempt finds out whether the store is deleted.
        KvError::Etcd(EtcdError::Stopped) => again(Some(store), "it does not accept changes now"),
        why => Failure::Invalid { store, why },
    };
    let mut refused = |store: u64, why: Refusal| match why {
        Refusal::Conflict => again(Some(store), "other transactions hold its locks"),
        Refusal::Full => again(Some(store), "it has too many transactions"),
        Refusal::Late | Refusal::EpochLate => again(Some(store), "it has refused a late request"),
        Refusal::Rejected(why) => match reason(store) {
            Some(why) => Failure::Refused { store, why },
            None => invalid(store, across::rejection(&why)),
        },
    };
    let anchor = voters.last().copied();
    match error {
        CommitError::Aborted(Cause::Refused { by, why }) => refused(by.0, why),
        CommitError::Aborted(Cause::Log(LogRefusal::OwnPart(why))) => {
            refused(anchor.unwrap_or_default(), why)
        }
        CommitError::Aborted(Cause::Votes(votes)) => match across::refusal_in(&votes) {
            Some((at, why)) => invalid(voters.get(at).copied().unwrap_or_default(), why),
            None => again(None, "a store has changed its mind"),
        },
        CommitError::Aborted(Cause::Log(LogRefusal::Full))
        | CommitError::NotBegun(BeginError::Busy(_)) => {
            again(anchor, "it has too many transactions")
        }
        CommitError::Aborted(Cause::Timeout | Cause::Cancelled) => {
            again(None, "some stores did not answer in time")
        }
        CommitError::NotBegun(BeginError::NoEpoch) => again(anchor, "it did not answer in time"),
        CommitError::Unknown => Failure::Unknown,
        CommitError::Aborted(Cause::Resolved | Cause::Log(_))
        | CommitError::NotBegun(_)
        | CommitError::NotRegistered(_)
        | CommitError::Closed => again(None, "the transaction was interrupted"),
    }
}
