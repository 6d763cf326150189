//! A participant and a decision log in memory. Tests can inject faults into both.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_commit::{
    CommitError, Committed, MemoryLog, Options, TransactionManager,
    twopc::{
        BoxFuture, Decision, DecisionLog, Epoch, LogError, LogRefusal, OnePhase, Outcome,
        Participant, ParticipantError, ParticipantId, Patience, Proposal, Refusal, Transaction,
        TxnId, Unfinished, Vote,
    },
};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// A fault during a call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fault {
    #[default]
    None,
    /// The call is carried out after this many milliseconds.
    Slow(u64),
    /// The call never arrives.
    Lost,
    /// The call is carried out, but the caller receives an error and does not learn the outcome.
    AnswerLost,
    /// The call is carried out, but the caller receives no answer.
    Silent,
    /// The called participant or log panics. The panic turns the fault off, so later calls succeed.
    Panics,
}

/// Injects faults into calls: always the same fault, or random faults from a seed.
#[derive(Debug, Default)]
pub(crate) struct Link {
    fault: Mutex<Fault>,
    random: AtomicU64,
}

impl Link {
    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// Gives each later call a random fault. Seed 0 turns the random faults off.
    pub(crate) fn set_random_faults(&self, seed: u64) {
        self.random.store(seed, Relaxed);
    }

    fn next(&self) -> Fault {
        let random = self.random.load(Relaxed);
        if random == 0 {
            return *self.fault.lock();
        }
        let next =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.random.store(next, Relaxed);
        match next >> 60 {
            0 => Fault::Lost,
            1 => Fault::AnswerLost,
            2 => Fault::Silent,
            3 => Fault::Slow(next >> 32 & 0xfff),
            _ => Fault::None,
        }
    }

    async fn call<T, E>(
        &self,
        act: impl FnOnce() -> Result<T, E>,
        silent: fn() -> E,
    ) -> Result<T, E> {
        let mut fault = self.next();
        if let Fault::Slow(milliseconds) = fault {
            sleep(Duration::from_millis(milliseconds)).await;
            // The test may have changed the fault during the sleep. Use the fault that is set when
            // the call arrives.
            fault = *self.fault.lock();
        }
        match fault {
            Fault::None | Fault::Slow(_) => act(),
            Fault::Lost => Err(silent()),
            Fault::AnswerLost => act().and_then(|_| Err(silent())),
            Fault::Silent => {
                let _ = act();
                pending().await
            }
            Fault::Panics => {
                self.set(Fault::None);
                panic!("the test requested this panic")
            }
        }
    }
}

/// A participant that records its prepared and finished transactions. If a part is `no`, the
/// participant refuses it. If a part is `lie`, the participant votes yes, but then forgets the
/// part.
#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(crate) link: Link,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    prepared: BTreeMap<TxnId, (Instant, Bytes)>,
    finished: BTreeMap<TxnId, Outcome>,
    done: Vec<Bytes>,
    /// Transactions that received two different outcomes.
    contradicted: Vec<TxnId>,
}

fn away() -> ParticipantError {
    ParticipantError::Unavailable("the test requested this error".into())
}

impl Store {
    /// The committed parts, in order.
    pub(crate) fn done(&self) -> Vec<Bytes> {
        self.state.lock().done.clone()
    }

    pub(crate) fn outcome(&self, txn: TxnId) -> Option<Outcome> {
        self.state.lock().finished.get(&txn).cloned()
    }

    pub(crate) fn prepared(&self) -> usize {
        self.state.lock().prepared.len()
    }

    pub(crate) fn contradicted(&self) -> Vec<TxnId> {
        self.state.lock().contradicted.clone()
    }

    pub(crate) fn finished(&self) -> BTreeMap<TxnId, Outcome> {
        self.state.lock().finished.clone()
    }
}

impl State {
    fn prepare(&mut self, txn: TxnId, part: Bytes) -> Result<Vote, ParticipantError> {
        if self.finished.contains_key(&txn) {
            return Err(Refusal::Late.into());
        }
        if part == "no" {
            return Err(Refusal::Conflict.into());
        }
        if part != "lie" {
            self.prepared.entry(txn).or_insert((Instant::now(), part));
        }
        Ok(Vote { value: Bytes::from_static(b"yes"), ..Vote::default() })
    }

    fn finish(&mut self, txn: TxnId, outcome: Outcome) -> Result<(), ParticipantError> {
        if outcome == Outcome::Abort && self.finished.contains_key(&txn) {
            // Ignore a late abort for a committed transaction. The decision log forgets finished
            // commits. If recovery asks for the outcome after that, the log reports an abort.
            return Ok(());
        }
        let prepared = self.prepared.remove(&txn);
        match (&outcome, prepared, self.finished.get(&txn)) {
            (_, _, Some(before)) if *before != outcome => self.contradicted.push(txn),
            (_, None, Some(_)) => {}
            (Outcome::Commit(_), None, None) => return Err(ParticipantError::NotPrepared),
            (Outcome::Commit(_), Some((_, part)), _) => self.done.push(part),
            (Outcome::Abort, _, _) => {}
        }
        self.finished.insert(txn, outcome);
        Ok(())
    }
}

impl Participant for Store {
    fn prepare(
        &self,
        txn: TxnId,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>> {
        Box::pin(self.link.call(move || self.state.lock().prepare(txn, part), away))
    }

    fn finish(
        &self,
        txn: TxnId,
        outcome: Outcome,
        _: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>> {
        Box::pin(self.link.call(move || self.state.lock().finish(txn, outcome), away))
    }

    fn commit_one_phase(
        &self,
        txn: TxnId,
        _: Bytes,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>> {
        let act = move || {
            let mut state = self.state.lock();
            let outcome = Outcome::Commit(Bytes::new());
            if state.finished.get(&txn) != Some(&outcome) {
                state.prepare(txn, part)?;
                state.finish(txn, outcome.clone())?;
            }
            Ok(OnePhase { outcome, value: Bytes::from_static(b"alone") })
        };
        Box::pin(self.link.call(act, away))
    }

    fn in_doubt(
        &self,
        prepared_for: Duration,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<TxnId>, ParticipantError>> {
        let act = move || {
            let state = self.state.lock();
            let old =
                state.prepared.iter().filter(|(_, (since, _))| since.elapsed() >= prepared_for);
            Ok(old.map(|(txn, _)| *txn).take(limit).collect())
        };
        Box::pin(self.link.call(act, away))
    }
}

/// A decision log. Tests can inject faults into its calls.
#[derive(Debug, Default)]
pub(crate) struct FaultyLog {
    pub(crate) link: Link,
    /// Whether the log behaves as if it were full, and assigns no epochs.
    pub(crate) is_full: AtomicBool,
    pub(crate) log: MemoryLog,
}

impl FaultyLog {
    /// Calls the inner log. The inner log is in memory, so it answers at the first poll.
    async fn ask<T>(&self, answer: BoxFuture<'_, Result<T, LogError>>) -> Result<T, LogError> {
        let act = || answer.now_or_never().unwrap();
        self.link.call(act, || LogError::Unavailable("the test requested this error".into())).await
    }
}

impl DecisionLog for FaultyLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        if self.is_full.load(Relaxed) {
            return Box::pin(ready(Err(LogRefusal::Full.into())));
        }
        self.log.open(owner)
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(async move { self.ask(Box::pin(async { self.log.decide(proposal).await })).await })
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(async move { self.ask(Box::pin(async { self.log.resolve(txn).await })).await })
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(
            async move { self.ask(Box::pin(async { self.log.forget(txns, floor).await })).await },
        )
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        self.log.end(epoch)
    }

    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        self.log.unfinished(own, after, limit)
    }
}

/// The participants and the decision log of a test. They survive when the test drops a manager. The
/// participants have the ids 1, 2 and so on.
pub(crate) struct Setup {
    pub(crate) log: Arc<FaultyLog>,
    pub(crate) stores: Vec<Arc<Store>>,
}

impl Setup {
    pub(crate) fn of(stores: usize) -> Self {
        Self { log: Arc::default(), stores: (0..stores).map(|_| Arc::default()).collect() }
    }

    pub(crate) fn manager(&self, options: Options) -> TransactionManager {
        let manager = TransactionManager::start(Arc::clone(&self.log) as _, options);
        for (id, store) in (1..).zip(&self.stores) {
            manager.register(ParticipantId(id), Arc::clone(store) as _);
        }
        manager
    }

    /// The committed parts of each participant.
    pub(crate) fn done(&self) -> Vec<Vec<Bytes>> {
        self.stores.iter().map(|store| store.done()).collect()
    }
}

/// A transaction with these parts for the participants 1, 2 and so on.
pub(crate) fn transaction(parts: &[&'static str]) -> Transaction {
    let parts =
        (1..).zip(parts).map(|(id, part)| (ParticipantId(id), Bytes::from_static(part.as_bytes())));
    Transaction { parts: parts.collect(), ..Transaction::default() }
}

pub(crate) type Answer = Result<Committed, CommitError>;

/// Waits until the condition holds, in simulated time. Fails after one simulated minute.
pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(60), "{what}");
        sleep(Duration::from_millis(10)).await;
    }
}
