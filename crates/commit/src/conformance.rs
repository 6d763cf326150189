//! Conformance tests for decision logs. You can run these tests on your own implementation.
//!
//! ```
//! use std::sync::Arc;
//! use conclave_commit::{MemoryLog, conformance};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! conformance::decision_log(&|| {
//!     let log = Arc::new(MemoryLog::default());
//!     Box::new(move || Box::pin(std::future::ready(Arc::clone(&log) as _)))
//! })
//! .await;
//! # });
//! ```

use std::sync::Arc;

use bytes::Bytes;
use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, Epoch, Listener, LogError, LogRefusal, Outcome,
    ParticipantId, Proposal, TxnId, Unfinished, Verdict,
};
use futures::future::join_all;

/// Opens a log, as a process does when it starts. Each call opens the same log again. Before each
/// call, the caller drops the instance that the previous call returned.
pub type Boot<'a> = Box<dyn FnMut() -> BoxFuture<'a, Arc<dyn DecisionLog>> + 'a>;

/// Checks that a log keeps the contract of [`DecisionLog`]. Each call of `fresh` must return a
/// `Boot` for a new, empty log.
///
/// # Panics
/// At the first violation.
pub async fn decision_log<'a>(fresh: &dyn Fn() -> Boot<'a>) {
    epochs_are_never_used_twice(fresh()).await;
    the_first_decision_stands(fresh()).await;
    opening_again_ends_the_previous_epoch(fresh()).await;
    an_ended_epoch_commits_nothing(fresh()).await;
    answers_survive_a_restart(fresh()).await;
    a_commit_is_listed_until_it_is_forgotten(fresh()).await;
    commits_of_another_live_epoch_are_not_listed(fresh()).await;
    forgotten_transactions_cannot_commit(fresh()).await;
    a_floor_is_never_lowered(fresh()).await;
    a_large_commit_is_recorded_or_refused(fresh()).await;
    a_commit_without_listeners_is_not_listed(fresh()).await;
    concurrent_requests_get_the_same_decision(fresh()).await;
}

const ALICE: &[u8] = b"alice";
const BOB: &[u8] = b"bob/\0\xff";

fn txn(epoch: Epoch, sequence: u64) -> TxnId {
    TxnId { epoch, sequence }
}

fn commit(txn: TxnId) -> Proposal {
    Proposal {
        txn,
        floor: TxnId { sequence: 1, ..txn },
        listeners: vec![
            ParticipantId(1).into(),
            Listener { id: ParticipantId(u64::MAX), receipt: Bytes::from_static(b"\0receipt\xff") },
        ],
        verdict: Verdict::Outcome(committed()),
    }
}

fn committed() -> Outcome {
    Outcome::Commit(Bytes::from_static(b"path \0\xff"))
}

async fn decided(log: &dyn DecisionLog, proposal: Proposal) -> Outcome {
    log.decide(proposal).await.expect("the epoch has not ended").outcome
}

async fn resolved(log: &dyn DecisionLog, txn: TxnId) -> Outcome {
    log.resolve(txn).await.expect("a blocked participant gets an answer").outcome
}

async fn open(log: &dyn DecisionLog, owner: &[u8]) -> Epoch {
    log.open(owner).await.expect("an epoch")
}

/// Asks the log for all unfinished commits, as the coordinator of the epoch `own` would. Reads two
/// commits per page.
async fn unfinished(log: &dyn DecisionLog, own: Epoch) -> Vec<Unfinished> {
    let (mut all, mut after) = (Vec::<Unfinished>::new(), TxnId::default());
    loop {
        let page = log.unfinished(own, after, 2).await.expect("a page");
        assert!(page.len() <= 2, "the limit is kept");
        let Some(last) = page.last() else { return all };
        after = last.txn;
        all.extend(page);
        assert!(all.is_sorted_by(|a, b| a.txn < b.txn), "in the order of their ids, none twice");
    }
}

fn named(unfinished: &[Unfinished]) -> Vec<TxnId> {
    unfinished.iter().map(|commit| commit.txn).collect()
}

async fn epochs_are_never_used_twice(mut boot: Boot<'_>) {
    let mut last = Epoch(0);
    for _ in 0..3 {
        let log = boot().await;
        for owner in [ALICE, BOB, ALICE] {
            let epoch = open(&*log, owner).await;
            assert!(epoch > last, "{epoch} after {last}");
            last = epoch;
        }
    }
}

async fn the_first_decision_stands(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    let (first, second) = (txn(epoch, 1), txn(epoch, 2));
    assert_eq!(decided(&*log, commit(first)).await, committed());
    assert_eq!(
        decided(&*log, commit(first)).await,
        committed(),
        "a repeated request gets the same answer"
    );
    assert_eq!(resolved(&*log, first).await, committed());
    let abort = Proposal {
        verdict: Verdict::Outcome(Outcome::Abort),
        listeners: Vec::new(),
        ..commit(first)
    };
    assert_eq!(decided(&*log, abort).await, committed());

    assert_eq!(resolved(&*log, second).await, Outcome::Abort);
    assert_eq!(
        decided(&*log, commit(second)).await,
        Outcome::Abort,
        "an abort was already reported"
    );
    assert_eq!(resolved(&*log, second).await, Outcome::Abort);
    assert_eq!(named(&unfinished(&*log, epoch).await), [first]);
}

async fn opening_again_ends_the_previous_epoch(mut boot: Boot<'_>) {
    let log = boot().await;
    let (former, other) = (open(&*log, ALICE).await, open(&*log, BOB).await);
    let now = open(&*log, ALICE).await;
    assert_ended(&*log, txn(former, 1)).await;
    assert_eq!(
        decided(&*log, commit(txn(other, 1))).await,
        committed(),
        "the epoch of another owner continues"
    );
    assert_eq!(decided(&*log, commit(txn(now, 1))).await, committed());
}

async fn assert_ended(log: &dyn DecisionLog, txn: TxnId) {
    let answer = log.decide(commit(txn)).await;
    assert!(matches!(answer, Err(LogError::Refused(LogRefusal::EpochEnded))), "{txn}: {answer:?}");
    assert_eq!(resolved(log, txn).await, Outcome::Abort);
}

async fn an_ended_epoch_commits_nothing(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    assert_eq!(decided(&*log, commit(txn(epoch, 1))).await, committed());
    for _ in 0..2 {
        log.end(epoch).await.expect("an epoch can be ended twice");
    }
    assert_ended(&*log, txn(epoch, 2)).await;
    assert_eq!(resolved(&*log, txn(epoch, 1)).await, committed(), "an earlier commit stands");
    log.end(Epoch(u64::from(u32::MAX))).await.expect("an unknown epoch can be ended");
}

async fn answers_survive_a_restart(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    assert_eq!(decided(&*log, commit(txn(epoch, 7))).await, committed());
    assert_eq!(resolved(&*log, txn(epoch, 8)).await, Outcome::Abort);
    drop(log);
    for _ in 0..2 {
        let log = boot().await;
        let now = open(&*log, ALICE).await;
        assert_eq!(resolved(&*log, txn(epoch, 7)).await, committed());
        assert_ended(&*log, txn(epoch, 8)).await;
        let Proposal { listeners, .. } = commit(txn(epoch, 7));
        let expected = Unfinished { txn: txn(epoch, 7), outcome: committed(), listeners };
        assert_eq!(unfinished(&*log, now).await, [expected]);
    }
}

async fn a_commit_is_listed_until_it_is_forgotten(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    let txns: Vec<TxnId> = (1..=5).map(|sequence| txn(epoch, sequence)).collect();
    for txn in &txns {
        assert_eq!(decided(&*log, commit(*txn)).await, committed());
    }
    assert_eq!(named(&unfinished(&*log, epoch).await), txns);
    log.forget(vec![txns[1], txns[3]], txns[2]).await.expect("forgotten");
    assert_eq!(named(&unfinished(&*log, epoch).await), [txns[0], txns[2], txns[4]]);
    let next = open(&*log, ALICE).await;
    assert_eq!(
        named(&unfinished(&*log, next).await),
        [txns[0], txns[2], txns[4]],
        "the next epoch takes over unfinished commits"
    );
    log.forget(vec![txns[0], txns[2], txns[4]], txn(next, 1)).await.expect("forgotten");
    assert_eq!(unfinished(&*log, next).await, []);
}

async fn commits_of_another_live_epoch_are_not_listed(mut boot: Boot<'_>) {
    let log = boot().await;
    let (alice, bob) = (open(&*log, ALICE).await, open(&*log, BOB).await);
    assert_eq!(decided(&*log, commit(txn(alice, 1))).await, committed());
    assert_eq!(unfinished(&*log, bob).await, []);
    log.end(alice).await.expect("ended");
    assert_eq!(named(&unfinished(&*log, bob).await), [txn(alice, 1)]);
}

async fn forgotten_transactions_cannot_commit(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    let (done, aborted, next) = (txn(epoch, 1), txn(epoch, 2), txn(epoch, 3));
    assert_eq!(decided(&*log, commit(done)).await, committed());
    assert_eq!(resolved(&*log, aborted).await, Outcome::Abort);
    log.forget(vec![done], next).await.expect("forgotten");
    // These requests to commit were sent before the log forgot the two transactions, but arrive
    // after the log has forgotten them.
    for late in [done, aborted] {
        assert_eq!(decided(&*log, commit(late)).await, Outcome::Abort, "{late} is below the floor");
    }
    assert_eq!(unfinished(&*log, epoch).await, []);
    assert_eq!(decided(&*log, commit(next)).await, committed());
}

async fn a_floor_is_never_lowered(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    for round in 0..20 {
        let (low, aborted, high) =
            (txn(epoch, 3 * round + 1), txn(epoch, 3 * round + 2), txn(epoch, 3 * round + 3));
        assert_eq!(resolved(&*log, aborted).await, Outcome::Abort);
        // Two concurrent requests set the *floor*, and the request with the lower floor arrives
        // last. The log accepts no new commit of a transaction whose id is below the floor.
        for forgotten in join_all([high, low].map(|floor| log.forget(Vec::new(), floor))).await {
            forgotten.expect("forgotten");
        }
        assert_eq!(
            decided(&*log, commit(aborted)).await,
            Outcome::Abort,
            "{aborted} is below the floor"
        );
    }
}

async fn a_large_commit_is_recorded_or_refused(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    let path = Outcome::Commit(Bytes::from(vec![0; 2 << 20]));
    let huge = Proposal { verdict: Verdict::Outcome(path.clone()), ..commit(txn(epoch, 1)) };
    match log.decide(huge).await {
        Ok(decision) => assert_eq!(decision.outcome, path),
        Err(LogError::Refused(why)) => assert_eq!(why, LogRefusal::Full),
        Err(LogError::Unavailable(why)) => panic!("the coordinator would retry for ever: {why}"),
    }
    assert_eq!(decided(&*log, commit(txn(epoch, 2))).await, committed());
}

async fn a_commit_without_listeners_is_not_listed(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    let read_only = |sequence| Proposal { listeners: Vec::new(), ..commit(txn(epoch, sequence)) };
    assert_eq!(decided(&*log, read_only(1)).await, committed());
    assert_eq!(unfinished(&*log, epoch).await, []);
    assert_eq!(resolved(&*log, txn(epoch, 2)).await, Outcome::Abort);
    assert_eq!(decided(&*log, read_only(2)).await, Outcome::Abort);
}

async fn concurrent_requests_get_the_same_decision(mut boot: Boot<'_>) {
    let log = boot().await;
    let epoch = open(&*log, ALICE).await;
    for sequence in 1..=20 {
        let txn = txn(epoch, sequence);
        let ask = |turn: u64| {
            let log = Arc::clone(&log);
            async move {
                let answer = if (turn + sequence).is_multiple_of(3) {
                    log.decide(commit(txn)).await
                } else {
                    log.resolve(txn).await
                };
                answer.expect("the epoch has not ended")
            }
        };
        let answers: Vec<Decision> = join_all((0..6).map(ask)).await;
        assert!(answers.iter().all(|answer| *answer == answers[0]), "{txn}: {answers:?}");
    }
}
