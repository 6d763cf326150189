//! The transaction manager, the public interface of this crate.

use std::{fmt, future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_platform::task::{spawn, spawn_in};
use conclave_twopc::{
    AllPrepared, BeginError, Cause, Coordinator, CoordinatorStatus, DecisionLog, Participant,
    ParticipantId, Refusal, Rule, Transaction, TxnId,
};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use crate::{
    Ongoing, background,
    dispatch::{Dispatcher, Registered},
    metrics::MetricsSnapshot,
    options::Options,
    recovery::{self, RecoveryError, Resolver},
};

/// The result of a committed transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The id that participants and the log use for the transaction.
    pub txn: TxnId,
    /// The result that the [`Rule`] computed from the votes, for example the chosen alternative.
    /// Empty with [`AllPrepared`].
    pub path: Bytes,
    /// The values of the votes, in the order of [`Transaction::parts`]. If the decision log also
    /// has a part in the transaction, its vote comes last.
    pub votes: Vec<Bytes>,
}

/// Why a transaction did not commit, or why its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The transaction was aborted at all participants.
    #[error("aborted: {0}")]
    Aborted(Cause),
    /// The transaction did not begin.
    #[error("not begun: {0}")]
    NotBegun(BeginError),
    /// The transaction did not begin, because this participant is not registered.
    #[error("not begun: participant {0} is not registered")]
    NotRegistered(ParticipantId),
    /// The transaction did not begin, because the manager was shut down.
    #[error("not begun: the transaction manager is shut down")]
    Closed,
    /// The manager cannot find out whether the transaction committed or aborted. The transaction is
    /// still atomic: all participants get the same outcome. To learn the outcome, read the data
    /// that the transaction tried to change.
    #[error(
        "it is not known whether the transaction committed: read the data that it should change"
    )]
    Unknown,
}

/// Commits transactions atomically across participants of any kind. For an introduction, see the
/// [crate's documentation](crate).
///
/// Dropping the manager stops everything immediately, like a crash. [`shutdown`](Self::shutdown)
/// lets running transactions finish.
pub struct TransactionManager {
    dispatcher: Arc<Dispatcher>,
    forgetting: JoinHandle<()>,
    /// Two background tasks: one drives the manager's clock, and the other takes over commits from
    /// dead coordinators. Both stop when the manager is dropped.
    _background: JoinSet<()>,
}

impl CommitError {
    /// Returns the reason why a participant or the log refused its part of the transaction. `None`
    /// if the transaction failed for another reason. After [`Refusal::Conflict`], a new attempt can
    /// succeed.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Aborted(cause) => cause.refusal(),
            _ => None,
        }
    }
}

impl TransactionManager {
    /// Starts a manager whose transactions commit if all participants prepare. Must be called
    /// within a tokio runtime with time enabled.
    pub fn start(log: Arc<dyn DecisionLog>, options: Options) -> Self {
        Self::start_with(log, options, Arc::new(AllPrepared))
    }

    /// Starts a manager with a custom rule that turns votes into outcomes.
    pub fn start_with(log: Arc<dyn DecisionLog>, options: Options, rule: Arc<dyn Rule>) -> Self {
        let (forget, forgotten) = mpsc::channel(background::FORGOTTEN_MAX);
        let mut config = options.coordinator.clone();
        // The coordinator must not resend a decision while its call to the log is still running,
        // because the log may just be waiting for locks. So delay the resend by at least
        // `call_timeout`. Add `resend_after` as a margin, because the call can start slightly late.
        let lost_after = options.call_timeout.saturating_add(config.resend_after);
        config.decide_resend_after = config.decide_resend_after.max(lost_after);
        let core = Coordinator::new(Duration::ZERO, config, Arc::clone(&rule));
        let dispatcher = Dispatcher::new(core, log, rule, options, forget);
        let mut background = JoinSet::new();
        spawn_in(&mut background, background::run_clock(Arc::clone(&dispatcher)));
        if dispatcher.options.recovers {
            spawn_in(&mut background, recovery::adopt(Arc::clone(&dispatcher)));
        }
        spawn(background::open_epochs(Arc::clone(&dispatcher)));
        let forgetting = spawn(background::forget(Arc::clone(&dispatcher), forgotten));
        Self { dispatcher, forgetting, _background: background }
    }

    /// Registers a participant, and replaces any earlier participant with the same id. If one
    /// `Arc` has two ids, a transaction that names both fails with [`BeginError::Twice`].
    ///
    /// The manager also starts recovery for this participant. Recovery finishes the prepared
    /// transactions of dead coordinators. [`Options::recovers`] can switch recovery off.
    pub fn register(&self, id: ParticipantId, participant: Arc<dyn Participant>) {
        let resolver = Arc::new(Resolver::new(id, Arc::clone(&participant)));
        let recovery =
            self.dispatcher.options.recovers.then(|| {
                spawn(Arc::clone(&resolver).run(Arc::clone(&self.dispatcher))).abort_handle()
            });
        let registered = Registered { participant, resolver, recovery };
        self.dispatcher.participants.write().insert(id, registered);
    }

    /// Waits until the registered participants have finished the transactions that are prepared
    /// now. Call this method after [`register`](Self::register), before your program reads their
    /// data. It also works without [`Options::recovers`].
    ///
    /// An undecided transaction is aborted only after [`Options::in_doubt_after`], because another
    /// manager may still run it. The call waits as long as the log or a participant does not
    /// answer. To limit the time, use `tokio::time::timeout`.
    ///
    /// # Errors
    /// See [`RecoveryError`]. All other transactions are finished, and the manager stays usable.
    pub async fn recovered(&self) -> Result<(), RecoveryError> {
        recovery::complete(&self.dispatcher).await
    }

    /// Commits the whole transaction or nothing. Returns as soon as the decision is durable. At
    /// that time, some participants might not have received the decision yet.
    ///
    /// Dropping the future aborts the transaction if it is still undecided. If the decision log has
    /// its own part in the transaction, the log may be waiting for locks. Dropping the future also
    /// ends that wait.
    ///
    /// # Errors
    /// See [`CommitError`].
    pub async fn commit(&self, transaction: Transaction) -> Result<Committed, CommitError> {
        self.run(transaction, pending()).await
    }

    /// Like [`commit`](Self::commit), but cancels the transaction if it is still undecided after
    /// `patience`.
    ///
    /// After cancelling, the future waits for the outcome, which is usually an abort. If you drop
    /// the future of `commit` instead, you do not learn the outcome.
    ///
    /// # Errors
    /// See [`CommitError`]. If the cancellation aborts the transaction, the cause is
    /// [`Cause::Cancelled`].
    pub async fn commit_within(
        &self,
        patience: Duration,
        transaction: Transaction,
    ) -> Result<Committed, CommitError> {
        self.run(transaction, sleep(patience)).await
    }

    /// Begins a transaction that runs in the caller's task. Use this method to learn the
    /// transaction's id in advance, or to wait until all participants have carried out the outcome.
    /// It also needs less CPU time than [`commit`](Self::commit), which starts a task for each
    /// transaction.
    ///
    /// # Errors
    /// [`NotBegun`](CommitError::NotBegun), [`NotRegistered`](CommitError::NotRegistered) or
    /// [`Closed`](CommitError::Closed).
    pub async fn begin(&self, transaction: Transaction) -> Result<Ongoing, CommitError> {
        self.check_participants(&transaction)?;
        self.wait_for_epoch().await;
        self.dispatcher.begin(transaction)
    }

    /// A participant with two ids would take its second part for a repetition of the first one.
    fn check_participants(&self, transaction: &Transaction) -> Result<(), CommitError> {
        let known = self.dispatcher.participants.read();
        let mut addresses = Vec::with_capacity(transaction.parts.len());
        for (id, _) in &transaction.parts {
            let registered = known.get(id).ok_or(CommitError::NotRegistered(*id))?;
            addresses.push((Arc::as_ptr(&registered.participant).cast::<()>(), *id));
        }
        addresses.sort_unstable();
        match addresses.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(CommitError::NotBegun(BeginError::Twice(pair[1].1))),
            None => Ok(()),
        }
    }

    /// Whether the transaction is in progress: undecided, or decided but not carried out by all
    /// participants yet.
    #[must_use]
    pub fn is_running(&self, txn: TxnId) -> bool {
        self.dispatcher.is_running(txn)
    }

    /// Whether this manager can still ask the log to commit `txn`. If the manager cannot, the
    /// outcome is final. In that case, either the log already has the decision, or the log will
    /// record an abort when someone asks for the outcome.
    #[must_use]
    pub fn is_undecided(&self, txn: TxnId) -> bool {
        !self.dispatcher.without_undecided(vec![txn]).contains(&txn)
    }

    /// Commits a transaction. Cancels it if the future `given_up` completes before the outcome is
    /// decided.
    async fn run(
        &self,
        transaction: Transaction,
        given_up: impl Future<Output = ()>,
    ) -> Result<Committed, CommitError> {
        let mut ongoing = self.begin(transaction).await?;
        ongoing.detach();
        tokio::select! {
            biased;
            outcome = ongoing.outcome() => return outcome,
            () = given_up => ongoing.cancel(),
        }
        ongoing.outcome().await
    }

    /// Waits until the manager has an epoch, for at most `epoch_timeout`. The log accepts decisions
    /// only within an epoch.
    async fn wait_for_epoch(&self) {
        if !self.dispatcher.has_epoch() {
            // Ignore a timeout. If there is no epoch, `begin` refuses the transaction with the
            // right error.
            let _ =
                timeout(self.dispatcher.options.epoch_timeout, self.dispatcher.wait_for_epoch())
                    .await;
        }
    }

    /// The current state of the coordinator, such as the number of transactions in progress.
    #[must_use]
    pub fn status(&self) -> CoordinatorStatus {
        self.dispatcher.status()
    }

    /// The counters since the start. [`Display`](fmt::Display) writes the counters in Prometheus'
    /// text format.
    #[must_use]
    pub fn metrics(&self) -> MetricsSnapshot {
        self.dispatcher.metrics.snapshot(self.status())
    }

    /// Shuts the manager down in three steps:
    ///
    /// 1. Refuses new transactions.
    /// 2. Waits up to `patience` until all participants have finished the running transactions.
    /// 3. Ends the manager's epoch, so that the log accepts no further decisions from this manager.
    ///
    /// If transactions are still unfinished, other managers find them in the log and finish them,
    /// as after a crash.
    pub async fn shutdown(mut self, patience: Duration) {
        let dispatcher = Arc::clone(&self.dispatcher);
        dispatcher.close();
        // During these waits, the manager still repeats requests that got no answer.
        let _ = timeout(patience, dispatcher.wait_until_idle()).await;
        dispatcher.forget_the_last();
        let _ = timeout(patience, &mut self.forgetting).await;
        if let Some(epoch) = dispatcher.status().epoch
            && !matches!(timeout(patience, dispatcher.log.end(epoch)).await, Ok(Ok(())))
        {
            tracing::warn!(
                %epoch,
                "the epoch has not ended; the next manager with this name will end it"
            );
        }
    }
}

impl fmt::Debug for TransactionManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionManager")
            .field("options", &self.dispatcher.options)
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

impl Drop for TransactionManager {
    fn drop(&mut self) {
        self.forgetting.abort();
        self.dispatcher.abandon();
    }
}
