//! Runs the transactions of this node's clients.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{TxnRequest, TxnResponse},
};
use conclave_commit::{
    CommitError, Committed, Ongoing,
    twopc::{BeginError, Cause, LogRefusal, Refusal, Transaction, TxnId},
};
use conclave_consensus::mutant;
use conclave_kv::{KvError, Reply, across, command};
use parking_lot::Mutex;
use prost::Message as _;
use rustc_hash::FxHashSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    CallError, Config, Node, Running, Sender,
    anchors::{Anchors, participant},
    answers::Expected,
    participant::PartRecord,
    recovery::Recovery,
    route::Route,
    rules,
};

/// Maximum number of stores for which a node remembers that they allow transactions.
const READY_MAX: usize = 100_000;

/// What one store does in a client's transaction.
#[derive(Clone, Debug)]
pub struct Part {
    /// The id of the store.
    pub store: u64,
    /// The store checks the permissions of this sender.
    pub sender: Sender,
    /// The compares and the operations. All compares of all parts choose one branch together.
    pub txn: TxnRequest,
}

/// Why a transaction has no result.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A call to a store has failed. Nothing has changed, unless the transaction has only one part
    /// and the error [is open](CallError::is_open).
    #[error("store {store}: {why}")]
    Call {
        /// The id of the store.
        store: u64,
        /// The error of the call.
        why: CallError,
    },
    /// A store cannot carry out its part. Nothing has changed.
    #[error("store {store}: {why}")]
    Invalid {
        /// The id of the store.
        store: u64,
        /// The error of the store's state machine.
        why: KvError,
    },
    /// Nothing has changed, and a retry can succeed.
    #[error("{why}; nothing has changed")]
    Again {
        /// The id of the store. `None` if the reason does not concern a single store.
        store: Option<u64>,
        /// The reason.
        why: &'static str,
    },
    /// The transaction was applied, but a store's answer is lost or was too large.
    #[error("the transaction was applied, but the answer of store {store} is lost")]
    AnswerLost {
        /// The id of the store.
        store: u64,
    },
    /// This node does not know whether the stores have applied the transaction.
    #[error("it is not known whether the transaction was applied")]
    Unknown,
}

/// What a node has done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of times that a transaction was retried. The usual reason is that another transaction
    /// held the locks.
    pub repeated: u64,
    /// Number of outcomes that this node has fetched from an anchor and delivered, in place of a
    /// coordinator. Another replica may have delivered the same outcome before.
    pub resolved: u64,
    /// Number of overdue commits that this node has sent to their stores, as the anchor's leader.
    pub delivered: u64,
}

/// Runs transactions across stores on one node. All methods need a tokio runtime with time enabled.
pub struct Across {
    pub(crate) anchors: Arc<Anchors>,
    /// The ids of the stores whose feature level allows transactions.
    ready: Mutex<FxHashSet<u64>>,
    repeated: AtomicU64,
    pub(crate) recovery: Recovery,
}

impl fmt::Debug for Across {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Across").field("config", &self.route().config).finish_non_exhaustive()
    }
}

impl Across {
    /// Starts no task. The caller must run [`recover`](Self::recover).
    #[must_use]
    pub fn new(node: Arc<dyn Node>, config: Config) -> Self {
        Self {
            anchors: Anchors::new(Route::new(node, config)),
            ready: Mutex::default(),
            repeated: AtomicU64::new(0),
            recovery: Recovery::default(),
        }
    }

    pub(crate) fn route(&self) -> &Route {
        &self.anchors.route
    }

    /// Returns what this node has done since its start.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            repeated: self.repeated.load(Ordering::Relaxed),
            resolved: self.recovery.resolved.load(Ordering::Relaxed),
            delivered: self.recovery.delivered.load(Ordering::Relaxed),
        }
    }

    /// Returns the transactions in `txns` that this node still coordinates.
    #[must_use]
    pub fn running(&self, txns: Vec<TxnId>) -> Running {
        self.anchors.running(txns)
    }

    /// Stops coordinating all running transactions. The replicas of the stores then finish them.
    pub fn stop(&self) {
        self.anchors.stop();
    }

    /// Runs a transaction, and returns the answers of the stores in the order of `parts`. The
    /// caller must pass at least one part, and at most one part per store.
    ///
    /// Dropping the future aborts the transaction, unless a store has already got the request to
    /// decide it. In both cases, all stores get the same outcome.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn run(&self, parts: Vec<Part>) -> Result<Vec<TxnResponse>, Failure> {
        if let [part] = &*parts {
            return self.run_alone(part).await.map(|response| vec![response]);
        }
        let began = Instant::now();
        self.prepare_stores(&parts).await?;
        self.run_together(&parts, began).await
    }

    /// Runs a transaction with a single part, as an ordinary transaction of the part's store.
    async fn run_alone(&self, part: &Part) -> Result<TxnResponse, Failure> {
        let Part { store, sender, txn } = part;
        let command = command::txn(command::Revision::Next, txn);
        let mut attempt = 0;
        loop {
            let reply = self.route().apply(*store, sender, command.clone()).await;
            let reply = reply.map_err(|why| Failure::Call { store: *store, why })?;
            match Reply::decode(reply) {
                Ok(Reply::Txn(response)) => return Ok(response),
                Err(why) if has_new_permissions(&why) && rules::identifies_again(attempt) => {
                    attempt += 1;
                }
                Err(KvError::AnswerNotKept { .. }) => {
                    return Err(Failure::AnswerLost { store: *store });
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
        for Part { store, sender, .. } in parts {
            if self.ready.lock().contains(store) {
                continue;
            }
            let prepared = self.route().apply_step(*store, sender, Bytes::new()).await;
            prepared.map_err(|why| Failure::Call { store: *store, why })?;
            let mut ready = self.ready.lock();
            // The set also contains the ids of deleted stores, so it needs a limit.
            if ready.len() >= READY_MAX {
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
        let last_start = began + self.route().config.request_timeout / 2;
        let mut attempt = 0;
        loop {
            match self.attempt(parts, attempt, began).await {
                Err(Failure::Again { .. }) if Instant::now() < last_start => {
                    self.repeated.fetch_add(1, Ordering::Relaxed);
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
        let end = began + self.route().config.request_timeout;
        let Some(anchor) = rules::anchor_of(parts.iter().map(|part| part.store)) else {
            return Ok(Vec::new());
        };
        let takes_first = mutant!(AnchorOfAnyOrder) && parts[0].txn.encoded_len() & 1 == 0;
        let anchor = if takes_first { parts[0].store } else { anchor };
        let mut transaction =
            Transaction { patience: rules::patience(attempt), ..Transaction::default() };
        for Part { store, sender, txn } in parts {
            let record = PartRecord::encode_part(sender, txn);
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
        let response = |&Part { store, ref txn, .. }: &Part| {
            let own = || response_of_anchor(txn, committed.votes.last()?);
            let response = if store == anchor { own() } else { expected.response(store) };
            response.ok_or(Failure::AnswerLost { store })
        };
        parts.iter().map(response).collect()
    }

    /// Runs a transaction until it is decided. Cancels it some time before the request times out at
    /// `end`. This leaves time to record the abort, and to tell the client that nothing has
    /// changed.
    async fn decide(&self, ongoing: &mut Ongoing, end: Instant) -> Result<Committed, CommitError> {
        if let Ok(outcome) =
            timeout_at(end - self.route().config.request_timeout / 4, ongoing.outcome()).await
        {
            return outcome;
        }
        ongoing.cancel();
        timeout_at(end, ongoing.outcome()).await.unwrap_or(Err(CommitError::Unknown))
    }
}

/// Decodes the anchor's response to its `part`. Returns `None` if the anchor has left out the
/// responses of the operations, because they were too large.
fn response_of_anchor(part: &TxnRequest, encoded: &Bytes) -> Option<TxnResponse> {
    let response = TxnResponse::decode(encoded.clone()).ok()?;
    let ops = if response.succeeded { &part.success } else { &part.failure };
    (response.responses.len() == ops.len()).then_some(response)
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
    mut reason: impl FnMut(u64) -> Option<CallError>,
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
            Some(why) => Failure::Call { store, why },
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
