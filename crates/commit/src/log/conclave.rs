//! A decision log on a Conclave cluster.
//!
//! | key | value | deleted with |
//! |---|---|---|
//! | `epochs/<owner>` | the epoch's floor | the epoch's lease |
//! | `commits/<epoch>/<sequence>` | the outcome, and the participants that must carry it out | – |
//! | `aborts/<epoch>/<sequence>` | – | the epoch's lease |
//!
//! # Epochs
//!
//! An *epoch* is a session in which one coordinator, the *owner*, may record decisions. The epoch's
//! number is the create revision of the key `epochs/<owner>`, so later epochs have higher numbers.
//! The number is also a fencing token: the cluster accepts a commit only while the key still has
//! this create revision.
//!
//! The owner renews the key's lease. If the owner dies, the lease expires, which atomically deletes
//! the key and the epoch's abort records. From then on, a transaction of this epoch counts as
//! aborted unless it has a commit record.
//!
//! # The floor
//!
//! Each transaction has a sequence number within its epoch. Each epoch has a *floor*, which is a
//! lower limit for these numbers. The log accepts no new commit of a transaction whose sequence
//! number is below the floor. While the epoch is live, the log deletes only records below the
//! floor. So a late commit request cannot recreate a deleted record.
//!
//! # The last agent
//!
//! The log can also take part in a transaction itself, as its *last agent*. The log's own part is a
//! set of changes in stores of the same cluster. One multi-store transaction makes these changes
//! and records the commit.

mod last_agent;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_client::{
    Client, Compare, Consistency, Delete, Error, EtcdError, Get, Is, KeyValue, Keys, Lease,
    LeaseId, MultiTxn, Put, Revision, Txn, TxnAnswer,
};
use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, Epoch, Listener, LogError, LogRefusal, Outcome, Proposal,
    TxnId, Unfinished, Verdict,
};
use parking_lot::Mutex;
use prost::Message;

use super::{record::Commit, wal::RECORD_BYTES_MAX};
use last_agent::{OwnParts, is_refusal, rejected};

pub use last_agent::{OwnPart, StoreChanges};

/// Maximum number of operations that a server accepts in one transaction.
const STEPS_MAX: usize = 128;
/// Maximum number of commits that one request reads.
const PAGE: u32 = 500;

/// A decision log on a Conclave cluster. The log works while a majority of the members is alive, so
/// the loss of one machine blocks no participant.
///
/// Any number of coordinators can share one log, each under a unique name. Any machine can look up
/// an outcome for a blocked participant.
///
/// A log with a wrong prefix, or on a wrong cluster, leaves the transactions of the real log alone.
/// It recognises them by the history of the store. So this protection ends when the store compacts
/// the revision at which their coordinator has started.
///
/// A transaction can also change stores of the cluster: see [`own_part`](Self::own_part).
#[derive(Debug)]
pub struct ConclaveLog {
    client: Client,
    prefix: String,
    ttl: Duration,
    /// The epochs that this instance opened. An epoch is the permission of one coordinator to
    /// record decisions.
    own: Mutex<HashMap<Epoch, Own>>,
    own_parts: Arc<OwnParts>,
}

#[derive(Debug)]
struct Own {
    key: String,
    /// The lease of the epoch's key. The client renews the lease until this value is dropped.
    lease: Lease,
    floor: u64,
    /// Sequence numbers of the commits that all participants have carried out. The record of such a
    /// commit stays on the cluster until its sequence number is below the floor. From then on, the
    /// floor stops a late request from repeating the commit.
    finished: BTreeSet<u64>,
}

/// The error for a key or value on the cluster that does not have this log's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the data under {0} does not belong to this decision log")]
pub struct Foreign(String);

/// An [`Epoch`] that has not ended, as read from the cluster.
#[derive(Clone, Debug)]
struct LiveEpoch {
    key: Bytes,
    lease: LeaseId,
    floor: u64,
}

/// The state of a transaction at one revision.
enum TxnState {
    Decided(Outcome),
    /// The transaction is undecided and can still commit.
    Open(LiveEpoch),
    Ended,
}

impl ConclaveLog {
    /// Creates a log whose keys begin with `prefix`.
    ///
    /// An epoch is a session in which one coordinator may record decisions. If the coordinator
    /// dies, its epoch ends after `ttl`. The log rounds `ttl` up to whole seconds. Participants do
    /// not have to wait for `ttl`, because other managers can abort the dead coordinator's
    /// transactions earlier.
    pub fn new(client: Client, prefix: impl Into<String>, ttl: Duration) -> Self {
        // Read linearizably. A stale read could miss a commit, and the log would then wrongly
        // report an abort.
        let client = client.with_consistency(Consistency::Linearizable);
        let (own, own_parts) = (Mutex::default(), Arc::default());
        Self { client, prefix: prefix.into(), ttl, own, own_parts }
    }

    fn epoch_key(&self, owner: &[u8]) -> String {
        let owner: String = owner.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{}epochs/{owner}", self.prefix)
    }

    fn key(&self, what: &str, txn: TxnId) -> String {
        format!("{}{what}/{:016x}/{:016x}", self.prefix, txn.epoch.0, txn.sequence)
    }

    fn txn_of(&self, key: &[u8]) -> Result<TxnId, LogError> {
        let parse = || {
            let text = std::str::from_utf8(key).ok()?;
            let (epoch, sequence) =
                text.strip_prefix(&self.prefix)?.strip_prefix("commits/")?.split_once('/')?;
            let number = |digits| u64::from_str_radix(digits, 16).ok();
            Some(TxnId { epoch: Epoch(number(epoch)?), sequence: number(sequence)? })
        };
        parse().ok_or_else(|| foreign(key))
    }

    /// Reads the state of a transaction at one revision.
    async fn state_of(&self, txn: TxnId) -> Result<TxnState, LogError> {
        let look = Txn::new()
            .then(Get::new(self.key("commits", txn)))
            .then(Get::new(self.key("aborts", txn)))
            .then(Get::new(Keys::prefix(format!("{}epochs/", self.prefix))));
        self.judge(txn, &self.client.txn(look).await.map_err(unavailable)?)
    }

    /// Evaluates the answers to three reads, in this order: the commit's key, the abort's key, and
    /// the keys of all epochs.
    fn judge(&self, txn: TxnId, answer: &TxnAnswer) -> Result<TxnState, LogError> {
        let found = |step| answer.found(step).map(|found| &found.kvs).map_err(unavailable);
        if let Some(commit) = found(0)?.first() {
            return Ok(TxnState::Decided(Outcome::Commit(commit_in(commit)?.path)));
        }
        if !found(1)?.is_empty() {
            return Ok(TxnState::Decided(Outcome::Abort));
        }
        let is_its = |key: &&KeyValue| epoch_in(key) == txn.epoch;
        let Some(key) = found(2)?.iter().find(is_its) else { return Ok(TxnState::Ended) };
        let live = live_epoch_in(key)?;
        if txn.sequence < live.floor {
            Ok(TxnState::Decided(Outcome::Abort))
        } else {
            Ok(TxnState::Open(live))
        }
    }

    /// Records a commit if the transaction is not decided yet. If the log has its own part in the
    /// transaction, one atomic step writes the commit record and applies the changes of that part.
    async fn commit(
        &self,
        txn: TxnId,
        path: Bytes,
        listeners: Vec<Listener>,
        changes: Option<StoreChanges>,
    ) -> Result<Outcome, LogError> {
        let own = self.own.lock().get(&txn.epoch).map(|own| own.key.clone());
        let epoch = match own {
            Some(key) => key,
            None => match self.state_of(txn).await? {
                TxnState::Decided(outcome) => return Ok(outcome),
                TxnState::Open(live) => String::from_utf8_lossy(&live.key).into_owned(),
                TxnState::Ended => return Err(LogRefusal::EpochEnded.into()),
            },
        };
        let (commit, abort) = (self.key("commits", txn), self.key("aborts", txn));
        let mut record = Txn::new()
            .when(Compare::create_revision(epoch.clone(), Is::Equal, revision(txn.epoch)))
            .when(Compare::value(
                epoch.clone(),
                Is::Less,
                floor_bytes(txn.sequence.saturating_add(1)),
            ))
            .when(Compare::absent(commit.clone()))
            .when(Compare::absent(abort.clone()))
            .otherwise(Get::new(commit.clone()))
            .otherwise(Get::new(abort))
            .otherwise(Get::new(epoch));
        if !listeners.is_empty() || changes.is_some() {
            let value = Commit::new(path.clone(), &listeners).encode_to_vec();
            if value.len() > RECORD_BYTES_MAX {
                return Err(LogRefusal::Full.into());
            }
            record = record.then(Put::new(commit, value));
        }
        let has_own = changes.is_some();
        // `record` must be the first part of the `MultiTxn`, because the code below looks for its
        // read results in the first part of the answer.
        let record = MultiTxn::new().part(&self.client, record);
        let whole = changes.map_or(record.clone(), |changes| changes.add_to(record));
        let answer = match whole.run().await {
            Err(error) if is_refusal(&error) => {
                if has_own {
                    return Err(rejected(error.to_string()));
                }
                // The server refused the record, for example because it is too large. But an
                // earlier attempt may have committed. Calling `abort` is safe, because it keeps an
                // existing decision.
                return self.abort(txn).await;
            }
            answer => answer.map_err(|error| LogError::Unavailable(Box::new(error)))?,
        };
        if answer.succeeded {
            return Ok(Outcome::Commit(path));
        }
        let reads = answer.parts.first();
        let reads =
            reads.ok_or_else(|| unavailable(Error::Malformed("an answer without parts")))?;
        match self.judge(txn, reads)? {
            TxnState::Decided(outcome) => Ok(outcome),
            TxnState::Ended => Err(LogRefusal::EpochEnded.into()),
            TxnState::Open(_) if has_own => {
                Err(rejected("a condition on the data of a store does not hold".to_owned()))
            }
            TxnState::Open(live) => Err(foreign(&live.key)),
        }
    }

    async fn abort(&self, txn: TxnId) -> Result<Outcome, LogError> {
        loop {
            let live = match self.state_of(txn).await? {
                TxnState::Decided(outcome) => return Ok(outcome),
                TxnState::Ended => return Ok(Outcome::Abort),
                TxnState::Open(live) => live,
            };
            let (commit, abort) = (self.key("commits", txn), self.key("aborts", txn));
            let record = Txn::new()
                .when(Compare::create_revision(live.key, Is::Equal, revision(txn.epoch)))
                .when(Compare::absent(commit))
                .when(Compare::absent(abort.clone()))
                .then(Put::new(abort, "").with_lease(live.lease));
            match self.client.txn(record).await {
                Ok(answer) if answer.succeeded => return Ok(Outcome::Abort),
                // The state has changed since the read: the transaction was decided, or its epoch
                // ended. Read the state again.
                Ok(_) => {}
                Err(error) if error.is(EtcdError::LeaseNotFound) => {}
                Err(error) => return Err(unavailable(error)),
            }
        }
    }

    /// Refuses an epoch that this log has certainly not assigned. The number of an epoch is the
    /// revision at which its key was created.
    async fn check_assigned(&self, epoch: Epoch) -> Result<(), LogError> {
        let keys = Get::new(Keys::prefix(format!("{}epochs/", self.prefix)));
        let is_own = match self.client.read(keys.at(revision(epoch))).await {
            Ok(found) => found.kvs.iter().any(|key| epoch_in(key) == epoch),
            Err(error) if error.is(EtcdError::FutureRev) => false,
            Err(error) if error.is(EtcdError::Compacted) => true,
            Err(error) => return Err(unavailable(error)),
        };
        if is_own { Ok(()) } else { Err(LogRefusal::EpochEnded.into()) }
    }

    async fn begin_epoch(&self, owner: &[u8]) -> Result<Epoch, LogError> {
        let key = self.epoch_key(owner);
        let former =
            self.own.lock().iter().find(|(_, own)| own.key == key).map(|(epoch, _)| *epoch);
        if let Some(former) = former {
            self.end_epoch(former).await?;
        }
        loop {
            if let Some(former) = self.client.get(key.clone()).await.map_err(unavailable)? {
                self.client.revoke(live_epoch_in(&former)?.lease).await.map_err(unavailable)?;
            }
            let lease = self.client.lease(self.ttl).await.map_err(unavailable)?;
            let claim = Txn::new()
                .when(Compare::absent(key.clone()))
                .then(Put::new(key.clone(), floor_bytes(1)).with_lease(lease.id()));
            let answer = self.client.txn(claim).await.map_err(unavailable)?;
            if answer.succeeded {
                let epoch = Epoch(u64::try_from(answer.revision.0).unwrap_or(0));
                self.own
                    .lock()
                    .insert(epoch, Own { key, lease, floor: 1, finished: BTreeSet::new() });
                return Ok(epoch);
            }
        }
    }

    async fn clean_up(&self, txns: Vec<TxnId>, floor: TxnId) -> Result<(), LogError> {
        // Commits of other epochs can be deleted immediately. This manager took them over only
        // after their epochs had ended, and a late request cannot write to an ended epoch.
        let (here, mut gone): (Vec<TxnId>, _) =
            txns.into_iter().partition(|txn| txn.epoch == floor.epoch);
        let (key, below) = match self.own.lock().get_mut(&floor.epoch) {
            Some(own) => {
                own.finished.extend(here.into_iter().map(|txn| txn.sequence));
                let below: Vec<u64> = own.finished.range(..floor.sequence).copied().collect();
                ((floor.sequence > own.floor).then(|| own.key.clone()), below)
            }
            None => (None, Vec::new()),
        };
        if let Some(key) = key {
            let aborts = Keys::between(
                self.key("aborts", TxnId { sequence: 0, ..floor }),
                self.key("aborts", floor),
            );
            // `raise` has no effect if the epoch has ended. An ended epoch needs no floor, because
            // the log already refuses all its commits.
            let raise = Txn::new()
                .when(Compare::create_revision(key.clone(), Is::Equal, revision(floor.epoch)))
                // Never lower the floor. The abort records below the floor are already deleted, so
                // only the floor stops those transactions from committing.
                .when(Compare::value(key.clone(), Is::Less, floor_bytes(floor.sequence)))
                .then(Put::new(key, floor_bytes(floor.sequence)).keep_lease())
                .then(Delete::new(aborts));
            self.client.txn(raise).await.map_err(unavailable)?;
        }
        gone.extend(below.iter().map(|&sequence| TxnId { sequence, ..floor }));
        if let Some(own) = self.own.lock().get_mut(&floor.epoch) {
            own.floor = own.floor.max(floor.sequence);
        }
        self.remove(&gone).await
    }

    async fn remove(&self, commits: &[TxnId]) -> Result<(), LogError> {
        for some in commits.chunks(STEPS_MAX) {
            let steps = some.iter().map(|txn| Delete::new(self.key("commits", *txn)));
            self.client.txn(steps.fold(Txn::new(), Txn::then)).await.map_err(unavailable)?;
            let mut own = self.own.lock();
            for txn in some {
                own.get_mut(&txn.epoch).map(|own| own.finished.remove(&txn.sequence));
            }
        }
        Ok(())
    }

    async fn list_unfinished(
        &self,
        own: Epoch,
        mut after: TxnId,
        limit: usize,
    ) -> Result<Vec<Unfinished>, LogError> {
        let mut unfinished = Vec::new();
        loop {
            let from = format!("{}\0", self.key("commits", after));
            let page = Get::new(Keys::between(from, format!("{}commits0", self.prefix)));
            let epochs = Get::new(Keys::prefix(format!("{}epochs/", self.prefix))).keys_only();
            let answer = self
                .client
                .txn(Txn::new().then(epochs).then(page.limit(PAGE)))
                .await
                .map_err(unavailable)?;
            let alive: Vec<Epoch> =
                answer.found(0).map_err(unavailable)?.kvs.iter().map(epoch_in).collect();
            let found = answer.found(1).map_err(unavailable)?;
            let mut is_last = !found.more;
            for kv in &found.kvs {
                let txn = self.txn_of(&kv.key)?;
                after = txn;
                if txn.epoch != own && alive.contains(&txn.epoch) {
                    // The coordinator of this epoch is alive, and finishes the commits itself. So
                    // skip all commits of this epoch.
                    (after.sequence, is_last) = (u64::MAX, false);
                    break;
                }
                if self
                    .own
                    .lock()
                    .get(&txn.epoch)
                    .is_some_and(|own| own.finished.contains(&txn.sequence))
                {
                    continue;
                }
                let (outcome, listeners) = commit_in(kv)?.into_parts();
                unfinished.push(Unfinished { txn, outcome, listeners });
                if unfinished.len() == limit {
                    return Ok(unfinished);
                }
            }
            if is_last {
                return Ok(unfinished);
            }
        }
    }

    async fn end_epoch(&self, epoch: Epoch) -> Result<(), LogError> {
        let own = self.own.lock().remove(&epoch);
        if let Some(own) = own {
            own.lease.revoke().await.map_err(unavailable)?;
            // Delete the records of finished commits. They were kept only to block late commit
            // requests, and an ended epoch blocks those requests anyway.
            let finished: Vec<TxnId> =
                own.finished.into_iter().map(|sequence| TxnId { epoch, sequence }).collect();
            return self.remove(&finished).await;
        }
        let epochs =
            self.client.read(Get::new(Keys::prefix(format!("{}epochs/", self.prefix)))).await;
        match epochs.map_err(unavailable)?.kvs.iter().find(|key| epoch_in(key) == epoch) {
            Some(key) => self.client.revoke(live_epoch_in(key)?.lease).await.map_err(unavailable),
            None => Ok(()),
        }
    }
}

impl DecisionLog for ConclaveLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        Box::pin(self.begin_epoch(owner))
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        let Proposal { txn, floor, listeners, verdict } = proposal;
        Box::pin(async move {
            let outcome = match verdict {
                Verdict::Outcome(Outcome::Commit(path)) => {
                    self.commit(txn, path, listeners, None).await?
                }
                Verdict::Outcome(Outcome::Abort) => self.abort(txn).await?,
                Verdict::LastAgent { part, .. } => {
                    let outcome = self.commit_own_part(txn, floor, &part, listeners).await?;
                    let own = (outcome != Outcome::Abort).then(Bytes::new);
                    return Ok(Decision { outcome, own });
                }
            };
            Ok(Decision { outcome, own: None })
        })
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(async move {
            let outcome = self.abort(txn).await?;
            if outcome == Outcome::Abort {
                self.check_assigned(txn.epoch).await?;
            }
            Ok(Decision { outcome, own: None })
        })
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.clean_up(txns, floor))
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(self.end_epoch(epoch))
    }

    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        Box::pin(self.list_unfinished(own, after, limit))
    }
}

/// The stored form of an epoch's floor. It is big-endian, so that the bytes sort like the numbers.
fn floor_bytes(sequence: u64) -> Bytes {
    Bytes::copy_from_slice(&sequence.to_be_bytes())
}

fn revision(epoch: Epoch) -> Revision {
    Revision(i64::try_from(epoch.0).unwrap_or(i64::MAX))
}

fn epoch_in(key: &KeyValue) -> Epoch {
    Epoch(u64::try_from(key.create_revision.0).unwrap_or(0))
}

fn live_epoch_in(kv: &KeyValue) -> Result<LiveEpoch, LogError> {
    let floor = kv.value[..].try_into().map(u64::from_be_bytes);
    match (floor, kv.lease) {
        (Ok(floor), Some(lease)) => Ok(LiveEpoch { key: kv.key.clone(), lease, floor }),
        _ => Err(foreign(&kv.key)),
    }
}

fn commit_in(kv: &KeyValue) -> Result<Commit, LogError> {
    Commit::decode(kv.value.clone()).map_err(|_| foreign(&kv.key))
}

fn foreign(key: &[u8]) -> LogError {
    LogError::Unavailable(Box::new(Foreign(String::from_utf8_lossy(key).into_owned())))
}

fn unavailable(error: Error) -> LogError {
    LogError::Unavailable(Box::new(error))
}
