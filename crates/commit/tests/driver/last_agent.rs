//! Tests a transaction manager whose log also takes part in transactions (as the *last agent*).
//! Sometimes the log must wait for a lock.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_commit::{
    CommitError, Options, TransactionManager,
    twopc::{
        BoxFuture, Cause, Decision, DecisionLog, Decisions, DecisionsConfig, Epoch, LogError,
        LogRefusal, Outcome, Participant, ParticipantId, Patience, Proposal, Recorded, Refusal,
        Transaction, TxnId, Unfinished, Verdict,
    },
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::store::{Store, transaction, until};

/// A decision log that also takes part in transactions. The log has a single lock, and needs this
/// lock for its part of each transaction. The log refuses a part with the content `no`.
struct Anchor {
    decisions: Mutex<Decisions>,
    is_free: watch::Sender<bool>,
    calls: AtomicU32,
}

impl Anchor {
    fn new(is_free: bool) -> Arc<Self> {
        Arc::new(Self {
            decisions: Mutex::new(Decisions::new(DecisionsConfig::default())),
            is_free: watch::Sender::new(is_free),
            calls: AtomicU32::new(0),
        })
    }

    async fn release_after(&self, seconds: u64) {
        sleep(Duration::from_secs(seconds)).await;
        self.is_free.send_replace(true);
    }

    fn answer<T: Send + 'static>(
        &self,
        answer: impl FnOnce(&mut Decisions) -> Result<Recorded<T>, LogRefusal>,
    ) -> BoxFuture<'static, Result<T, LogError>> {
        self.calls.fetch_add(1, Relaxed);
        let answer = answer(&mut self.decisions.lock());
        Box::pin(ready(answer.map(|recorded| recorded.answer).map_err(LogError::Refused)))
    }
}

impl DecisionLog for Anchor {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        self.answer(|decisions| decisions.open(owner))
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        let Proposal { txn, floor, listeners, verdict } = proposal;
        self.calls.fetch_add(1, Relaxed);
        Box::pin(async move {
            let decision = match verdict {
                Verdict::Outcome(outcome) => Decision { outcome, own: None },
                Verdict::LastAgent { part, .. } => {
                    self.is_free.subscribe().wait_for(|is_free| *is_free).await.unwrap();
                    if part == "no" {
                        let why = Refusal::Rejected(Bytes::from_static(b"only 5 of bob"));
                        return Err(LogRefusal::OwnPart(why).into());
                    }
                    Decision { outcome: Outcome::Commit(Bytes::new()), own: Some(part) }
                }
            };
            Ok(self.decisions.lock().decide(txn, decision, listeners, floor)?.answer)
        })
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        self.answer(|decisions| decisions.resolve(txn))
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        self.answer(|decisions| Ok(decisions.forget(txns, floor)))
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        self.answer(|decisions| Ok(decisions.end(epoch)))
    }

    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        self.answer(|decisions| {
            Ok(Recorded { record: None, answer: decisions.unfinished(own, after, limit) })
        })
    }
}

/// A transaction manager with recovery turned off, as in a program that does the recovery itself.
fn manager(log: &Arc<Anchor>, store: &Arc<Store>) -> TransactionManager {
    let options = Options { recovers: false, ..Options::of("m") };
    let manager = TransactionManager::start(Arc::clone(log) as _, options);
    manager.register(ParticipantId(1), Arc::clone(store) as _);
    manager
}

fn with_own(part: &'static str) -> Transaction {
    Transaction { own: Some(Bytes::from_static(part.as_bytes())), ..transaction(&["a"]) }
}

#[tokio::test(start_paused = true)]
async fn a_last_agent_can_wait_for_locks() {
    // A call times out after 10 s. In the first round, the log answers in time. In the second
    // round, it is too slow, so the manager repeats the call and gets the same decision.
    for (seconds, calls) in [(9, 1), (12, 2)] {
        let (log, store) = (Anchor::new(false), Arc::default());
        let manager = manager(&log, &store);
        let (committed, ()) =
            tokio::join!(manager.commit(with_own("b")), log.release_after(seconds));
        assert_eq!(committed.unwrap().votes, ["yes", "b"]);
        assert_eq!(log.calls.load(Relaxed), 1 + calls, "one epoch, and {calls} decisions");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_a_long_wait_reaches_the_caller_at_once() {
    let (log, store) = (Anchor::new(false), Arc::default());
    let manager = manager(&log, &store);
    let began = Instant::now();
    let (refused, ()) = tokio::join!(manager.commit(with_own("no")), log.release_after(9));
    let refused = refused.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "aborted: the coordinator's own part was refused: only 5 of bob"
    );
    assert!(matches!(refused.refusal(), Some(Refusal::Rejected(_))));
    assert!(began.elapsed() < Duration::from_millis(9_010), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_gives_up_ends_the_wait_for_locks() {
    let (log, store) = (Anchor::new(false), Arc::default());
    let manager = manager(&log, &store);
    assert!(timeout(Duration::from_secs(3), manager.commit(with_own("b"))).await.is_err());
    let began = Instant::now();
    until("nothing stays locked", || store.prepared() + manager.status().in_flight == 0).await;
    assert!(began.elapsed() <= Duration::from_millis(10), "{:?}", began.elapsed());
    assert_eq!(manager.metrics().aborted, 1);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_waits_for_a_limited_time_learns_that_nothing_has_changed() {
    let (log, store) = (Anchor::new(false), Arc::default());
    let manager = manager(&log, &store);
    let patience = Duration::from_secs(3);
    let outcome = manager.commit_within(patience, with_own("b")).await;
    assert_eq!(outcome, Err(CommitError::Aborted(Cause::Cancelled)));
    log.release_after(0).await;
    assert_eq!(manager.commit_within(patience, with_own("b")).await.unwrap().votes, ["yes", "b"]);
}

/// A process can have thousands of transaction managers. So an idle manager must send no requests
/// to the log or the participants. The only exceptions are one request when the manager starts, and
/// one when it shuts down.
#[tokio::test(start_paused = true)]
async fn a_manager_without_recovery_does_nothing_while_it_is_idle() {
    let (log, store) = (Anchor::new(true), Arc::<Store>::default());
    let manager = manager(&log, &store);
    let left = TxnId { sequence: 7, ..TxnId::default() };
    store.prepare(left, "a".into(), Patience::None).await.unwrap();
    let hour = Duration::from_secs(3_600);
    sleep(hour).await;
    assert_eq!(log.calls.load(Relaxed), 1, "the epoch");
    assert_eq!(store.prepared(), 1, "the process itself must resolve this transaction");
    manager.commit(with_own("b")).await.unwrap();
    sleep(hour).await;
    assert_eq!(log.calls.load(Relaxed), 3, "one decision, and one clean-up");
    manager.shutdown(Duration::from_secs(1)).await;
    assert_eq!(log.calls.load(Relaxed), 4, "the end of the epoch");
}
