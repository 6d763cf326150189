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
//! Unnecessary commands would fill the logs, and so delay the recovery. Two checks prevent this:
//!
//! - A replica catches up before it sends a command. A replica that replays its log sees
//!   transactions that ended long ago. If the replica cannot catch up in time, it continues.
//!   Otherwise, keys would stay locked for as long as all replicas are far behind.
//! - A replica asks for the outcomes of a batch only after the anchor has applied a probe. A new
//!   leader can collect commands for seconds before it applies the first one. Without the probe,
//!   each attempt during this time would add one command for each part.
//!
//! Every node with a replica tracks the ages of parts and commits with its own clock, even as a
//! follower. So after an election, the new leader already knows the ages. Stores without unfinished
//! transactions cause no work for the recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_commit::twopc::{
    BoxFuture, DecisionLog as _, Listener, Participant as _, ParticipantError, TxnId, Unfinished,
};
use conclave_consensus::mutant;
use futures::{
    StreamExt as _,
    future::join_all,
    stream::{self, FuturesUnordered},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    Across, Reason, Replica, Running,
    rules::{Ages, COMMIT_OVERDUE},
};

/// Maximum number of transactions that one batch finishes at the same time.
const AT_ONCE: usize = 32;

/// The id of a store, and a transaction in which the store takes part.
type Work = (u64, TxnId);

/// Remembers when this node first saw each piece of unfinished work in its replicas:
///
/// - parts of transactions that have no outcome yet,
/// - commits that some participants have not applied yet.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    parts: Mutex<Ages<Work>>,
    commits: Mutex<Ages<Work>>,
    /// See [`Counts::resolved`](crate::Counts::resolved).
    pub(crate) resolved: AtomicU64,
    /// See [`Counts::delivered`](crate::Counts::delivered).
    pub(crate) delivered: AtomicU64,
}

/// A part that a store has prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreparedPart {
    /// The transaction.
    pub txn: TxnId,
    /// The store that has prepared the part.
    pub store: u64,
    /// The store that decides the outcome.
    pub anchor: u64,
    /// The time since this node first saw the part.
    pub age: Duration,
    /// The number of locks that the part holds.
    pub locks: usize,
    /// The first locked key.
    pub first_key: Bytes,
    /// True if this node does not lead the store, and knows no other leader.
    pub without_leader: bool,
}

/// Overdue transactions of one store that one task handles together. Batches are independent, so a
/// slow store, coordinator or anchor delays only its own batches.
struct Batch {
    store: u64,
    kind: Kind,
    txns: Vec<TxnId>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Parts with the same coordinator and the same anchor. `leads` says whether this node leads
    /// the store.
    Parts { coordinator: u64, anchor: u32, leads: bool },
    /// Commits that the store has decided.
    Commits,
}

impl Batch {
    fn work(&self) -> Vec<Work> {
        self.txns.iter().map(|txn| (self.store, *txn)).collect()
    }
}

impl Across {
    /// Finishes the transactions of lost coordinators. Runs until the caller drops the future.
    pub async fn recover(&self) {
        let mut tasks: FuturesUnordered<BoxFuture<'_, Vec<Work>>> = FuturesUnordered::new();
        let mut under_way = BTreeSet::new();
        loop {
            // Drop the references to the replicas before waiting. The node cannot destroy a replica
            // while a reference to it exists.
            let (batches, is_idle) = {
                let busy = self.route().node.in_transactions();
                (self.overdue(&busy, &under_way, Instant::now()), busy.is_empty())
            };
            if is_idle && tasks.is_empty() {
                self.route().node.transactions_begin().await;
                continue;
            }
            for batch in batches {
                under_way.extend(batch.work());
                tasks.push(Box::pin(async move {
                    self.finish(&batch).await;
                    batch.work()
                }));
            }
            let mut pause = pin!(sleep(self.route().pace.pause));
            loop {
                tokio::select! {
                    biased;
                    Some(done) = tasks.next() => done.iter().for_each(|work| {
                        under_way.remove(work);
                    }),
                    () = &mut pause => break,
                }
            }
        }
    }

    /// The prepared parts of transactions in all stores that this node leads, and in all stores
    /// for which this node knows no leader.
    #[must_use]
    pub fn prepared_parts(&self) -> Vec<PreparedPart> {
        let (now, ages) = (Instant::now(), self.recovery.parts.lock());
        let mut all = Vec::new();
        for Replica { store, reader, leads, has_leader } in self.route().node.in_transactions() {
            if !leads && has_leader {
                continue;
            }
            all.extend(reader.prepared().into_iter().map(|part| PreparedPart {
                txn: part.txn,
                store,
                anchor: part.txn.epoch.log().into(),
                age: ages.of(&(store, part.txn), now),
                locks: part.locks,
                first_key: part.first_key,
                without_leader: !leads,
            }));
        }
        all
    }

    /// Updates the ages of all unfinished transactions. Returns the transactions that this node
    /// must finish, except those in `under_way`.
    fn overdue(&self, busy: &[Replica], under_way: &BTreeSet<Work>, now: Instant) -> Vec<Batch> {
        let (pace, Recovery { parts: part_ages, commits: commit_ages, .. }) =
            (self.route().pace, &self.recovery);
        let (mut parts, mut commits) = (Vec::new(), Vec::new());
        for &Replica { store, ref reader, leads, .. } in busy {
            parts.extend(reader.parts().into_iter().map(|(txn, coordinator)| {
                let anchor = txn.epoch.log();
                ((store, txn), Kind::Parts { coordinator: coordinator.0, anchor, leads })
            }));
            let unfinished = reader.commits(TxnId::default(), usize::MAX).into_iter();
            commits.extend(unfinished.map(|commit| ((store, commit.txn), leads)));
        }
        let (mut part_ages, mut commit_ages) = (part_ages.lock(), commit_ages.lock());
        part_ages.update(parts.iter().map(|(work, _)| *work), now);
        commit_ages.update(commits.iter().map(|(work, _)| *work), now);
        let parts = parts.into_iter().filter(|(work, kind)| {
            let leads = matches!(kind, Kind::Parts { leads: true, .. });
            part_ages.of(work, now) >= if leads { pace.part_overdue } else { pace.follower_overdue }
        });
        let commits = commits.into_iter().filter_map(|(work, leads)| {
            (leads && commit_ages.of(&work, now) >= COMMIT_OVERDUE).then_some((work, Kind::Commits))
        });
        let mut batches: BTreeMap<(u64, Kind), Vec<TxnId>> = BTreeMap::new();
        for ((store, txn), kind) in parts.chain(commits) {
            if !under_way.contains(&(store, txn)) {
                batches.entry((store, kind)).or_default().push(txn);
            }
        }
        batches.into_iter().map(|((store, kind), txns)| Batch { store, kind, txns }).collect()
    }

    async fn finish(&self, batch: &Batch) {
        if mutant!(LostPartNeverAsks) {
            return;
        }
        match batch.kind {
            Kind::Parts { coordinator, anchor, leads } => {
                let running = self.running_at(coordinator, batch.txns.clone()).await;
                let lost = self.without_running(batch, &running, leads);
                if !lost.is_empty() {
                    self.finish_parts(batch.store, anchor, &lost, leads).await;
                }
            }
            Kind::Commits => self.finish_commits(batch).await,
        }
    }

    /// Gets the outcomes of the `lost` transactions from their anchor, and applies them in `store`.
    async fn finish_parts(&self, store: u64, anchor: u32, lost: &BTreeSet<TxnId>, leads: bool) {
        let node = &self.route().node;
        let remaining = || {
            let parts = node.reader(store).map(|reader| reader.parts());
            parts.into_iter().flatten().map(|(txn, _)| txn).filter(|txn| lost.contains(txn))
        };
        node.catch_up(store).await;
        let Some(first) = remaining().next() else { return };
        if self.anchors.store(anchor.into()).probe(first.epoch).await {
            stream::iter(remaining())
                .for_each_concurrent(AT_ONCE, |txn| attempt(self.resolve(store, txn, leads)))
                .await;
        }
    }

    /// Sends the commits of a batch to their other stores.
    async fn finish_commits(&self, batch: &Batch) {
        let (node, store) = (&self.route().node, batch.store);
        node.catch_up(store).await;
        let overdue: BTreeSet<TxnId> = batch.txns.iter().copied().collect();
        let commits = node.reader(store).map(|reader| reader.commits(TxnId::default(), usize::MAX));
        stream::iter(commits.into_iter().flatten().filter(|commit| overdue.contains(&commit.txn)))
            .for_each_concurrent(AT_ONCE, |commit| attempt(self.deliver(store, commit)))
            .await;
        // Reset the ages of these commits. If a store did not answer, the next attempt then begins
        // only when the commits are overdue again.
        self.recovery.commits.lock().renew(&batch.work(), Instant::now());
    }

    /// Asks a coordinator which of the transactions in `txns` it still runs. If the coordinator
    /// does not answer, the result is empty.
    async fn running_at(&self, coordinator: u64, txns: Vec<TxnId>) -> Running {
        if coordinator == self.route().config.member.0 {
            return self.running(txns);
        }
        self.route().running_at(coordinator, txns).await.unwrap_or_default()
    }

    /// Returns the transactions of a batch that their coordinator is no longer handling. This node
    /// must ask the anchor for their outcomes.
    fn without_running(&self, batch: &Batch, running: &Running, leads: bool) -> BTreeSet<TxnId> {
        let (pace, now, ages) = (self.route().pace, Instant::now(), self.recovery.parts.lock());
        let is_running = |txn: &TxnId| {
            let waits = !leads || ages.of(&(batch.store, *txn), now) < pace.delivery_max;
            running.undecided.contains(txn) || (waits && running.decided.contains(txn))
        };
        batch.txns.iter().copied().filter(|txn| !is_running(txn)).collect()
    }

    /// Asks the anchor for the outcome of a transaction, and sends the outcome to `store`. The
    /// anchor is the store whose log records the decision.
    async fn resolve(&self, store: u64, txn: TxnId, leads: bool) -> Result<(), Reason> {
        if mutant!(PartAbortsAlone) {
            let abort = conclave_commit::twopc::Outcome::Abort;
            return Ok(self.anchors.store(store).finish(txn, abort, Bytes::new()).await?);
        }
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
        self.recovery.resolved.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Sends the outcome of a commit to the other stores of the transaction.
    async fn deliver(&self, anchor: u64, commit: Unfinished) -> Result<(), Reason> {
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
        self.recovery.delivered.fetch_add(1, Ordering::Relaxed);
        // Each epoch has a floor: transactions with a sequence number below the floor can no longer
        // commit. Only the coordinator may raise the floor. So pass sequence 0, which leaves the
        // floor unchanged.
        let floor = TxnId { epoch: txn.epoch, sequence: 0 };
        Ok(self.anchors.store(anchor).forget(vec![txn], floor).await?)
    }
}

/// Tries to finish a transaction. Each call to a store has the same time limit as a request. If the
/// attempt fails, `recover` tries again later.
async fn attempt(finishing: impl Future<Output = Result<(), Reason>>) {
    if let Err(error) = finishing.await {
        tracing::debug!(%error, "a transaction across stores is still unfinished");
    }
}
