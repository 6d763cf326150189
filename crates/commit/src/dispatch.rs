//! Connects the state machine [`Coordinator`], called the *core*, with the tasks that carry out its
//! effects. A lock protects the core.
//!
//! Each transaction has a *task*, which runs its [`Conversation`] until the transaction is over.
//! This task is either the task that began the transaction, or a separate task. An effect reaches
//! its task in one of two ways:
//!
//! - If the task itself has *stepped* the core (passed an input to it), the task receives its own
//!   effects directly.
//! - All other effects, including those of a clock tick, are queued in the transaction's
//!   [`TxnLink`].

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, Waker},
};

use conclave_platform::task::spawn;
use conclave_twopc::{
    Answer, Coordinator, CoordinatorStatus, DecisionLog, Participant, ParticipantId, Proposal,
    Rule, Transaction, TxnId,
    coordinator::{Effect, Input},
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustc_hash::FxHashMap;
use tokio::{
    sync::{Notify, mpsc, oneshot},
    task::AbortHandle,
    time::Instant,
};

use crate::{
    CommitError, Ongoing,
    conversation::Conversation,
    metrics::{Counter, Metrics},
    options::Options,
    recovery::Resolver,
};

/// A registered participant and its optional recovery task. The task resolves the participant's
/// prepared transactions.
pub(crate) struct Registered {
    pub(crate) participant: Arc<dyn Participant>,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) recovery: Option<AbortHandle>,
}

impl Drop for Registered {
    fn drop(&mut self) {
        if let Some(recovery) = &self.recovery {
            recovery.abort();
        }
    }
}

/// A pair: the transactions that all participants have finished, and the epoch's *floor*. The log
/// accepts no new commit of a transaction whose id is below the floor.
pub(crate) type Forgotten = (Vec<TxnId>, TxnId);

pub(crate) struct Dispatcher {
    pub(crate) log: Arc<dyn DecisionLog>,
    pub(crate) rule: Arc<dyn Rule>,
    pub(crate) participants: RwLock<BTreeMap<ParticipantId, Registered>>,
    pub(crate) options: Options,
    pub(crate) metrics: Metrics,
    /// Counts the failures to remove finished transactions from the log. A removal fails if the
    /// queue of the `forget` task is full, or if the log does not answer.
    pub(crate) unforgotten: Counter,
    origin: Instant,
    state: Mutex<State>,
    /// Whether the core has an *epoch*. The epoch becomes part of the id of each new transaction.
    has_epoch: AtomicBool,
    /// Signals that the core has got an epoch. A `watch` channel would wake the waiting
    /// transactions in a random order, and a simulator could not repeat its runs.
    epoch_opened: Notify,
    /// Signals that the manager needs a new epoch from the log, or that the manager is closed.
    pub(crate) epoch_wanted: Notify,
    /// Wakes the clock task when the core has a deadline again. That task calls
    /// [`tick`](Self::tick).
    pub(crate) clock_wanted: Notify,
    /// Signals that the manager is closed and that its last transaction has ended.
    pub(crate) idle: Notify,
}

struct State {
    core: Coordinator,
    /// The channel to the task that removes finished transactions from the log. `None` after
    /// `forget_the_last` has closed the channel.
    forget: Option<mpsc::Sender<Forgotten>>,
    effects: Vec<Effect>,
    links: FxHashMap<TxnId, TxnLink>,
    phase: Phase,
    clock_is_stopped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Open,
    /// No transaction can begin, but running transactions continue.
    Closing,
    /// All tasks stop immediately.
    Closed,
}

/// The link between a running transaction, its task and its caller.
#[derive(Default)]
struct TxnLink {
    /// The transaction's start time, and the channel to its caller. `None` after the caller got the
    /// outcome.
    asked: Option<(Instant, oneshot::Sender<Answer>)>,
    effects: Vec<Effect>,
    /// Wakes the transaction's task.
    waker: Option<Waker>,
    /// Whether the transaction has a task.
    has_task: bool,
}

impl Dispatcher {
    pub(crate) fn new(
        core: Coordinator,
        log: Arc<dyn DecisionLog>,
        rule: Arc<dyn Rule>,
        options: Options,
        forget: mpsc::Sender<Forgotten>,
    ) -> Arc<Self> {
        let state = State {
            core,
            forget: Some(forget),
            effects: Vec::new(),
            links: FxHashMap::default(),
            phase: Phase::Open,
            clock_is_stopped: false,
        };
        Arc::new(Self {
            log,
            rule,
            participants: RwLock::default(),
            options,
            metrics: Metrics::default(),
            unforgotten: Counter::default(),
            origin: Instant::now(),
            state: Mutex::new(state),
            has_epoch: AtomicBool::new(false),
            epoch_opened: Notify::new(),
            epoch_wanted: Notify::new(),
            clock_wanted: Notify::new(),
            idle: Notify::new(),
        })
    }

    /// Begins a transaction.
    pub(crate) fn begin(
        self: &Arc<Self>,
        transaction: Transaction,
    ) -> Result<Ongoing, CommitError> {
        let (answer, answered) = oneshot::channel();
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Err(CommitError::Closed);
        }
        let now = Instant::now();
        let txn =
            state.core.begin(now - self.origin, transaction).map_err(CommitError::NotBegun)?;
        state.links.insert(
            txn,
            TxnLink { asked: Some((now, answer)), has_task: true, ..TxnLink::default() },
        );
        let mut effects = Vec::new();
        if mem::take(&mut state.clock_is_stopped) {
            self.clock_wanted.notify_one();
        }
        self.route(now, state, Some((txn, &mut effects)));
        let conversation = Conversation::new(Arc::clone(self), txn, effects);
        Ok(Ongoing::new(Arc::clone(self), conversation, answered))
    }

    /// Steps the core with an input that does not come from the task of a transaction.
    pub(crate) fn step(self: &Arc<Self>, input: Input) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        self.take_in(now, &mut state, input);
        if state.clock_is_stopped && state.core.next_deadline().is_some() {
            state.clock_is_stopped = false;
            self.clock_wanted.notify_one();
        }
        self.route(now, state, None);
    }

    /// Steps the core with the answers that a transaction's task has received. Appends the task's
    /// next effects to `effects`. Returns `Ready` when the transaction is over.
    pub(crate) fn exchange(
        self: &Arc<Self>,
        now: Instant,
        txn: TxnId,
        inputs: &mut Vec<Input>,
        effects: &mut Vec<Effect>,
        waker: &Waker,
    ) -> Poll<()> {
        let mut state = self.state.lock();
        if state.phase == Phase::Closed {
            return Poll::Ready(());
        }
        for input in inputs.drain(..) {
            self.take_in(now, &mut state, input);
        }
        let over = !state.core.is_running(txn);
        if let Some(link) = state.links.get_mut(&txn) {
            effects.append(&mut link.effects);
            match &mut link.waker {
                Some(known) => known.clone_from(waker),
                known => *known = Some(waker.clone()),
            }
        }
        self.route(now, state, Some((txn, effects)));
        if over { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Called when the transaction's task ends, even if the transaction is not over.
    pub(crate) fn leave(&self, txn: TxnId) {
        let mut state = self.state.lock();
        if state.core.is_running(txn) {
            if let Some(link) = state.links.get_mut(&txn) {
                (link.has_task, link.waker) = (false, None);
            }
        } else {
            state.links.remove(&txn);
        }
        if state.links.is_empty() && state.phase != Phase::Open {
            self.idle.notify_waiters();
        }
    }

    /// Steps the core with the current time. Returns the time at which this function must be called
    /// again, or `None` if the core has no deadline.
    pub(crate) fn tick(self: &Arc<Self>) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let under_way = state.core.status().in_flight;
        self.take_in(now, &mut state, Input::Tick);
        if state.core.status().in_flight < under_way {
            let State { core, links, .. } = &mut *state;
            let given_up =
                links.extract_if(|txn, link| link.asked.is_none() && !core.is_running(*txn));
            given_up.filter_map(|(_, link)| link.waker).for_each(Waker::wake);
        }
        let next = state.core.next_deadline();
        state.clock_is_stopped = next.is_none();
        self.route(now, state, None);
        next.map(|at| self.origin + at)
    }

    /// Refuses new transactions from now on.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.phase = state.phase.max(Phase::Closing);
    }

    /// Waits until no transaction is running. Call this function only after [`close`](Self::close).
    pub(crate) async fn wait_until_idle(&self) {
        loop {
            let idle = self.idle.notified();
            if self.state.lock().links.is_empty() {
                return;
            }
            idle.await;
        }
    }

    /// Sends the last batch of finished transactions to the task that removes them from the log,
    /// even if the batch is not full yet. Then closes the channel to that task.
    pub(crate) fn forget_the_last(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let later = Instant::now() + self.options.coordinator.resend_after;
        self.take_in(later, &mut state, Input::Tick);
        self.route(later, state, None);
        self.state.lock().forget = None;
    }

    /// Stops all transaction tasks and all recovery tasks immediately.
    pub(crate) fn abandon(&self) {
        self.participants.write().clear();
        let mut state = self.state.lock();
        state.phase = Phase::Closed;
        let wakers: Vec<Waker> =
            state.links.values_mut().filter_map(|link| link.waker.take()).collect();
        state.links.clear();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        self.epoch_wanted.notify_one();
    }

    pub(crate) fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    pub(crate) fn has_epoch(&self) -> bool {
        self.has_epoch.load(Ordering::Acquire)
    }

    /// Waits until the core has an epoch.
    pub(crate) async fn wait_for_epoch(&self) {
        loop {
            let opened = self.epoch_opened.notified();
            if self.has_epoch() {
                return;
            }
            opened.await;
        }
    }

    pub(crate) fn status(&self) -> CoordinatorStatus {
        self.state.lock().core.status()
    }

    pub(crate) fn is_running(&self, txn: TxnId) -> bool {
        self.state.lock().core.is_running(txn)
    }

    /// Returns `txns` without the transactions that this coordinator is still deciding. The omitted
    /// transactions need no recovery, because their coordinator is alive.
    pub(crate) fn without_undecided(&self, txns: Vec<TxnId>) -> Vec<TxnId> {
        let state = self.state.lock();
        txns.into_iter().filter(|txn| !state.core.is_undecided(*txn)).collect()
    }

    fn take_in(&self, now: Instant, state: &mut State, input: Input) {
        if let Err(late) = state.core.step(now - self.origin, input) {
            // This is no error: on a network, answers can arrive late or twice.
            self.metrics.late_answers.increment();
            tracing::trace!(%late, "an answer had no effect");
        }
        let has_epoch = state.core.status().epoch.is_some();
        if has_epoch != self.has_epoch() {
            self.has_epoch.store(has_epoch, Ordering::Release);
            self.epoch_opened.notify_waiters();
        }
    }

    /// Sends each effect to the task that carries it out.
    ///
    /// If the task of a transaction calls this function, `own` contains the transaction's id and
    /// the task's list of effects. The effects of that transaction go directly into the list, not
    /// into a queue.
    fn route(
        self: &Arc<Self>,
        now: Instant,
        mut state: MutexGuard<'_, State>,
        mut own: Option<(TxnId, &mut Vec<Effect>)>,
    ) {
        let State { core, effects, links, forget, .. } = &mut *state;
        core.drain(effects);
        let (mut woken, mut without_task) = (Vec::new(), Vec::new());
        for effect in effects.drain(..) {
            let txn = match effect {
                Effect::Ask { txn, .. } | Effect::Decide(Proposal { txn, .. }) => txn,
                Effect::Answer { txn, answer } => {
                    let Some(link) = links.get_mut(&txn) else { continue };
                    if let Some((began, asked)) = link.asked.take() {
                        self.metrics.answered(&answer, now - began);
                        // Sending fails if the caller has stopped waiting. Ignore that error.
                        let _ = asked.send(answer);
                    }
                    if own.as_ref().is_none_or(|(own, _)| *own != txn) {
                        // Wake the transaction's task, because the transaction might be over now.
                        woken.extend(link.waker.take());
                    }
                    continue;
                }
                Effect::Breach { txn, by } => {
                    self.metrics.breaches.increment();
                    tracing::error!(
                        %txn,
                        participant = %by,
                        "a participant voted for a transaction but did not commit it: repair its \
                         data by hand"
                    );
                    continue;
                }
                Effect::OpenEpoch => {
                    self.epoch_wanted.notify_one();
                    continue;
                }
                Effect::Forget { txns, floor } => {
                    // If the queue is full, drop this batch. Its transactions stay in the log, and
                    // recovery finds them there later.
                    if forget.as_ref().is_some_and(|forget| forget.try_send((txns, floor)).is_err())
                    {
                        self.unforgotten.increment();
                    }
                    continue;
                }
            };
            match &mut own {
                Some((own, effects)) if *own == txn => effects.push(effect),
                _ => {
                    let link = links.entry(txn).or_default();
                    link.effects.push(effect);
                    if !mem::replace(&mut link.has_task, true) {
                        without_task.push(txn);
                    }
                    woken.extend(link.waker.take());
                }
            }
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        for txn in without_task {
            spawn(Conversation::new(Arc::clone(self), txn, Vec::new()));
        }
    }
}
