//! Tests with logs that fail, are slow or lose answers, and with participants that break promises
//! or panic. All participants still agree on the outcome, and callers get specific errors.

use std::{sync::Arc, time::Duration};

use conclave_commit::{
    CommitError, Options, TransactionManager,
    twopc::{
        BeginError, BoxFuture, Decision, DecisionLog, Epoch, LogError, Proposal, TxnId, Unfinished,
    },
};
use tokio::time::{Instant, sleep};

use crate::store::{Fault, Setup, transaction, until};

#[tokio::test(start_paused = true)]
async fn a_log_is_asked_until_it_answers() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.log.link.set(Fault::AnswerLost);
    let healed = async {
        sleep(Duration::from_secs(20)).await;
        setup.log.link.set(Fault::None);
    };
    let (answer, ()) = tokio::join!(manager.commit(transaction(&["a", "b"])), healed);
    assert!(answer.is_ok(), "{answer:?}");
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert_eq!(setup.done(), [["a"], ["b"]]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_log_still_decides() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.log.link.set(Fault::Slow(9_000));
    let began = Instant::now();
    manager.commit(transaction(&["a", "b"])).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(9), "no timeout decided");
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert_eq!(setup.done(), [["a"], ["b"]]);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_call_is_repeated() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.log.link.set(Fault::Silent);
    let healed = async {
        sleep(Duration::from_secs(1)).await;
        setup.log.link.set(Fault::None);
    };
    let (answer, ()) = tokio::join!(manager.commit(transaction(&["a", "b"])), healed);
    assert!(answer.is_ok(), "{answer:?}");
    assert_eq!(manager.metrics().calls_given_up, 1);
}

#[tokio::test(start_paused = true)]
async fn a_broken_promise_is_counted_and_blocks_no_other() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    manager.commit(transaction(&["a", "lie"])).await.unwrap();
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert_eq!(setup.done(), [vec!["a"], vec![]]);
    assert_eq!(manager.metrics().breaches, 1);
}

#[tokio::test(start_paused = true)]
async fn a_participant_that_panics_is_asked_again() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[0].link.set(Fault::Panics);
    manager.commit(transaction(&["a", "b"])).await.unwrap();
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert_eq!(setup.done(), [["a"], ["b"]]);
}

/// A decision log that refuses to open an epoch, and never answers other requests.
struct DeadLog;

impl DecisionLog for DeadLog {
    fn open<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        Box::pin(async { Err(LogError::Unavailable("dead".into())) })
    }
    fn decide(&self, _: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(std::future::pending())
    }
    fn resolve(&self, _: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(std::future::pending())
    }
    fn forget(&self, _: Vec<TxnId>, _: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(std::future::pending())
    }
    fn end(&self, _: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(std::future::pending())
    }
    fn unfinished(
        &self,
        _: Epoch,
        _: TxnId,
        _: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_log_no_transaction_begins() {
    let setup = Setup::of(2);
    let manager = TransactionManager::start(Arc::new(DeadLog), Options::of("m"));
    for (id, store) in (1..).zip(&setup.stores) {
        manager.register(conclave_commit::twopc::ParticipantId(id), Arc::clone(store) as _);
    }
    let began = Instant::now();
    assert_eq!(
        manager.commit(transaction(&["a", "b"])).await,
        Err(CommitError::NotBegun(BeginError::NoEpoch))
    );
    assert!(began.elapsed() <= Options::of("m").epoch_timeout + Duration::from_millis(10));
    manager.shutdown(Duration::from_secs(1)).await;
    assert!(setup.stores.iter().all(|store| store.prepared() == 0));
}
