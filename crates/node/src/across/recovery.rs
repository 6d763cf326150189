//! Finishes the transactions of lost coordinators.
//!
//! The *coordinator* of a transaction is the node that runs it for a client. The coordinator is
//! *lost* if it does not answer, or no longer runs the transaction. The *anchor* is the store whose
//! log decides the outcome. Each other store has one *part* of the transaction.
//!
//! There are two rules:
//!
//! - *Parts.* If a part stays without an outcome for too long, it is *overdue*. The store's leader
//!   then asks the coordinator whether the transaction is still running. If the answer is no, or if
//!   there is no answer, the leader asks the anchor for the outcome. If the anchor has no outcome
//!   yet, it records an abort. The store then applies the outcome. If the part stays even longer,
//!   the followers do the same, because the leader may still be replaying its log.
//! - *Commits.* If a commit stays unfinished for [`COMMIT_OVERDUE`], the anchor's leader sends the
//!   outcome to the other stores.
//!
//! The rule for parts also covers parts that still wait for their locks. Otherwise, such a part
//! could get its locks after its coordinator is lost, and then block other transactions.
//!
//! Both rules are safe even if the coordinator is still running: a store applies each outcome only
//! once, and the anchor's first decision is final. So an unnecessary recovery only costs time.
//!
//! Every node with a replica tracks the ages of parts and commits with its own clock, even as a
//! follower. So after an election, the new leader already knows the ages. Stores without unfinished
//! transactions cause no work for the recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_commit::twopc::{
    DecisionLog as _, Listener, Participant as _, ParticipantError, TxnId, Unfinished,
};
use futures::{
    StreamExt as _,
    future::join_all,
    stream::{self, FuturesUnordered},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Across, Running,
    rules::{Ages, COMMIT_OVERDUE, Pace},
};
use crate::backend::{BoxFuture, Replica, Replicas};

/// Maximum number of transactions that one batch finishes at the same time.
const AT_ONCE: usize = 32;

/// The id of a store, and a transaction in which the store takes part.
type Work = (u64, TxnId);

/// Remembers when this node first saw each piece of unfinished work in its replicas:
///
/// - parts of transactions that have no outcome yet,
/// - commits that some participants have not applied yet.
#[derive(Debug)]
pub(super) struct Recovery {
    pace: Pace,
    parts: Mutex<Ages<Work>>,
    commits: Mutex<Ages<Work>>,
}

impl Recovery {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let (parts, commits) = (Mutex::default(), Mutex::default());
        Self { pace: Pace::of(election_timeout), parts, commits }
    }
}

/// A part that a store has prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PreparedPart {
    pub(crate) txn: TxnId,
    pub(crate) store: u64,
    /// The store that decides the outcome.
    pub(crate) anchor: u64,
    pub(crate) age: Duration,
    pub(crate) locks: usize,
    pub(crate) first_key: Bytes,
}

/// Unfinished transactions that one task handles together. Batches are independent, so a slow
/// coordinator or a slow anchor delays only its own batch.
enum Batch {
    /// Overdue parts of transactions with the same coordinator and the same anchor. The anchor is
    /// the store that decides the outcome. `leads` says whether this node leads the stores of the
    /// parts.
    Parts { coordinator: u64, leads: bool, parts: Vec<Work> },
    /// Overdue commits of an anchor.
    Commits { anchor: u64, commits: Vec<Unfinished> },
}

impl Batch {
    fn work(&self) -> Vec<Work> {
        match self {
            Self::Parts { parts, .. } => parts.clone(),
            Self::Commits { anchor, commits } => {
                commits.iter().map(|commit| (*anchor, commit.txn)).collect()
            }
        }
    }
}

impl Across {
    /// Finishes the transactions of lost coordinators. Runs until the caller drops the future.
    pub(crate) async fn recover(&self, replicas: &dyn Replicas) {
        let mut tasks: FuturesUnordered<BoxFuture<'_, Vec<Work>>> = FuturesUnordered::new();
        let mut under_way = BTreeSet::new();
        loop {
            // Drop the references to the replicas before waiting. The node cannot destroy a replica
            // while a reference to it exists.
            let (batches, is_idle) = {
                let busy = replicas.in_transactions();
                (self.overdue(&busy, &under_way, Instant::now()), busy.is_empty())
            };
            if is_idle && tasks.is_empty() {
                replicas.transactions_begin().await;
                continue;
            }
            for batch in batches {
                let work = batch.work();
                under_way.extend(work.iter().copied());
                tasks.push(Box::pin(async move {
                    self.finish(batch).await;
                    work
                }));
            }
            let mut pause = pin!(sleep(self.recovery.pace.pause));
            loop {
                tokio::select! {
                    Some(done) = tasks.next() => done.iter().for_each(|work| {
                        under_way.remove(work);
                    }),
                    () = &mut pause => break,
                }
            }
        }
    }

    /// The prepared parts of transactions in all stores that this node leads.
    pub(crate) fn prepared_parts(&self, replicas: &dyn Replicas) -> Vec<PreparedPart> {
        let (now, ages) = (Instant::now(), self.recovery.parts.lock());
        let mut all = Vec::new();
        for replica in replicas.in_transactions().iter().filter(|replica| replica.leads()) {
            let store = replica.store_id();
            all.extend(replica.reader().prepared().into_iter().map(|part| PreparedPart {
                txn: part.txn,
                store,
                anchor: part.txn.epoch.log().into(),
                age: ages.of(&(store, part.txn), now),
                locks: part.locks,
                first_key: part.first_key,
            }));
        }
        all
    }

    /// Updates the ages of all unfinished transactions. Returns the transactions that this node
    /// must finish, except those in `under_way`.
    fn overdue(
        &self,
        busy: &[Arc<dyn Replica>],
        under_way: &BTreeSet<Work>,
        now: Instant,
    ) -> Vec<Batch> {
        let (mut parts, mut commits) = (Vec::new(), Vec::new());
        for replica in busy {
            let (store, leads) = (replica.store_id(), replica.leads());
            let known = replica.reader().parts().into_iter();
            parts.extend(known.map(|(txn, coordinator)| ((store, txn), coordinator.0, leads)));
            let unfinished = replica.reader().commits(TxnId::default(), usize::MAX).into_iter();
            commits.extend(unfinished.map(|commit| ((store, commit.txn), commit, leads)));
        }
        let Recovery { pace, parts: part_ages, commits: commit_ages } = &self.recovery;
        let (mut part_ages, mut commit_ages) = (part_ages.lock(), commit_ages.lock());
        part_ages.update(parts.iter().map(|(work, ..)| *work), now);
        commit_ages.update(commits.iter().map(|(work, ..)| *work), now);
        let mut by_way: BTreeMap<(u64, u32, bool), Vec<Work>> = BTreeMap::new();
        let mut by_anchor: BTreeMap<u64, Vec<Unfinished>> = BTreeMap::new();
        for (work, coordinator, leads) in parts {
            let overdue = if leads { pace.part_overdue } else { pace.follower_overdue };
            if part_ages.of(&work, now) >= overdue && !under_way.contains(&work) {
                let way = (coordinator, work.1.epoch.log(), leads);
                by_way.entry(way).or_default().push(work);
            }
        }
        for (work, commit, leads) in commits {
            let is_overdue = commit_ages.of(&work, now) >= COMMIT_OVERDUE;
            if leads && is_overdue && !under_way.contains(&work) {
                by_anchor.entry(work.0).or_default().push(commit);
            }
        }
        let parts = by_way.into_iter().map(|((coordinator, _, leads), parts)| Batch::Parts {
            coordinator,
            leads,
            parts,
        });
        let commits =
            by_anchor.into_iter().map(|(anchor, commits)| Batch::Commits { anchor, commits });
        parts.chain(commits).collect()
    }

    async fn finish(&self, batch: Batch) {
        match batch {
            Batch::Parts { coordinator, leads, parts } => {
                let txns = parts.iter().map(|(_, txn)| *txn).collect();
                let running = self.running_at(coordinator, txns).await;
                let lost = self.without_running(parts, &running, leads);
                stream::iter(lost)
                    .for_each_concurrent(AT_ONCE, |(store, txn)| {
                        attempt(self.resolve(store, txn, leads))
                    })
                    .await;
            }
            Batch::Commits { anchor, commits } => {
                let work: Vec<Work> = commits.iter().map(|commit| (anchor, commit.txn)).collect();
                stream::iter(commits)
                    .for_each_concurrent(AT_ONCE, |commit| attempt(self.deliver(anchor, commit)))
                    .await;
                // Reset the ages of these commits. If a store did not answer, the next attempt then
                // begins only when the commits are overdue again.
                self.recovery.commits.lock().renew(&work, Instant::now());
            }
        }
    }

    /// Asks a coordinator which of the transactions in `txns` it still runs. If the coordinator
    /// does not answer, the result is empty.
    async fn running_at(&self, coordinator: u64, txns: Vec<TxnId>) -> Running {
        if coordinator == self.anchors.node.0 {
            return self.running(txns);
        }
        let asked = self.anchors.route.running_at(coordinator, txns);
        match timeout(self.recovery.pace.answer_max, asked).await {
            Ok(Ok(running)) => running,
            _ => Running::default(),
        }
    }

    /// Removes the parts that the coordinator is still handling, and returns the rest. This node
    /// must ask the anchor for the outcomes of the returned parts.
    fn without_running(&self, mut parts: Vec<Work>, running: &Running, leads: bool) -> Vec<Work> {
        let Recovery { pace, parts: ages, .. } = &self.recovery;
        let (now, ages) = (Instant::now(), ages.lock());
        parts.retain(|work| {
            let is_delivered = || running.decided.contains(&work.1);
            let waits = !leads || ages.of(work, now) < pace.delivery_max;
            let is_running = running.undecided.contains(&work.1) || (waits && is_delivered());
            !is_running
        });
        parts
    }

    /// Asks the anchor for the outcome of a transaction, and sends the outcome to `store`. The
    /// anchor is the store whose log records the decision.
    async fn resolve(&self, store: u64, txn: TxnId, leads: bool) -> Result<(), AnyError> {
        let decision = self.anchors.store(txn.epoch.log().into()).resolve(txn).await?;
        // A follower that lags can see a part that has committed long ago. The anchor has forgotten
        // this commit, and answers with an abort. The store ignores this abort, so do not log it.
        if leads {
            tracing::info!(
                %txn,
                store,
                outcome = ?decision.outcome,
                "a store learns the outcome of a transaction whose coordinator does not answer"
            );
        }
        self.anchors.store(store).finish(txn, decision.outcome, Bytes::new()).await?;
        self.metrics.resolved.increment();
        Ok(())
    }

    /// Sends the outcome of a commit to the other stores of the transaction.
    async fn deliver(&self, anchor: u64, commit: Unfinished) -> Result<(), AnyError> {
        let Unfinished { txn, outcome, listeners } = commit;
        let deliver = |listener: Listener| {
            let (store, outcome) = (self.anchors.store(listener.id.0), outcome.clone());
            async move {
                match store.finish(txn, outcome, listener.receipt).await {
                    Err(ParticipantError::NotPrepared) => {
                        tracing::error!(
                            %txn,
                            store = store.id,
                            "a store did not carry out a transaction, because it has lost its \
                             part: repair its data by hand"
                        );
                        Ok(())
                    }
                    outcome => outcome,
                }
            }
        };
        // Call all stores concurrently, and do not stop at the first error. Otherwise, a store
        // without a leader would delay the other stores.
        join_all(listeners.into_iter().map(deliver))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        // Each epoch has a floor: transactions with a sequence number below the floor can no longer
        // commit. Only the coordinator may raise the floor. So pass sequence 0, which leaves the
        // floor unchanged.
        let floor = TxnId { epoch: txn.epoch, sequence: 0 };
        Ok(self.anchors.store(anchor).forget(vec![txn], floor).await?)
    }
}

/// Tries to finish a transaction. Each call to a store has the same time limit as a request. If the
/// attempt fails, `recover` tries again later.
async fn attempt(finishing: impl Future<Output = Result<(), AnyError>>) {
    if let Err(error) = finishing.await {
        tracing::debug!(%error, "a transaction across stores is still unfinished");
    }
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;
