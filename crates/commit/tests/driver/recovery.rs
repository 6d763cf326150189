//! Tests with coordinators that die, and with participants that are unreachable.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use conclave_commit::{
    CommitError, Options,
    twopc::{Cause, CoordinatorConfig, DecisionLog, LogRefusal, Participant, Patience, TxnId},
};
use futures::{FutureExt, future::try_join_all};
use tokio::time::{Instant, sleep, timeout};

use crate::store::{Fault, Setup, transaction, until};

#[tokio::test(start_paused = true)]
async fn a_commit_survives_its_coordinator() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[1].link.set(Fault::Slow(50));
    let committed = manager.commit(transaction(&["a", "b"])).await.unwrap();
    setup.stores[1].link.set(Fault::Lost);
    // The transaction is committed, and its caller knows this. But one participant has not received
    // the commit yet.
    drop(manager);
    assert_eq!(setup.stores[1].prepared(), 1);
    setup.stores[1].link.set(Fault::None);
    let successor = setup.manager(Options::of("m"));
    until("the log has removed the transaction", || {
        successor.metrics().adopted > 0 && successor.status().in_flight == 0
    })
    .await;
    assert_eq!(setup.done(), [["a"], ["b"]]);
    successor.shutdown(Duration::from_secs(5)).await;
    let left = setup.log.unfinished(committed.txn.epoch, TxnId::default(), 9).await.unwrap();
    assert_eq!(left, []);
}

#[tokio::test(start_paused = true)]
async fn participants_in_doubt_are_resolved_in_time() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("one that dies"));
    let other = setup.manager(Options::of("another"));
    // Both participants prepare, but no request reaches the log.
    setup.log.link.set(Fault::Lost);
    assert!(
        timeout(Duration::from_millis(100), manager.commit(transaction(&["a", "b"])))
            .await
            .is_err()
    );
    until("both are prepared", || setup.stores.iter().all(|store| store.prepared() == 1)).await;
    drop(manager);
    setup.log.link.set(Fault::None);
    let (died, options) = (Instant::now(), Options::of("another"));
    until("no participant is prepared", || setup.stores.iter().all(|store| store.prepared() == 0))
        .await;
    assert!(
        died.elapsed()
            <= options.in_doubt_after + options.recover_every + Duration::from_millis(20)
    );
    assert_eq!(setup.done(), [[""; 0]; 2]);
    assert_eq!(other.metrics().resolved_aborts, 2);
}

#[tokio::test(start_paused = true)]
async fn a_participant_that_was_away_learns_the_outcome() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[1].link.set(Fault::Slow(50));
    manager.commit(transaction(&["a", "b"])).await.unwrap();
    setup.stores[1].link.set(Fault::Lost);
    until("the manager gives up on the participant", || manager.status().left == 1).await;
    setup.stores[1].link.set(Fault::None);
    until("the participant has the outcome", || setup.done() == [["a"], ["b"]]).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_manager_delivers_the_commits_of_a_dead_one() {
    let setup = Setup::of(2);
    // `in_doubt_after` is so long that the managers never ask the log for an outcome. So a
    // participant can learn the outcome only if a manager sends the commit again.
    let options = |name: &'static str| Options {
        in_doubt_after: Duration::from_secs(3_600),
        ..Options::of(name)
    };
    let (idle, manager) = (setup.manager(options("another")), setup.manager(options("m")));
    setup.stores[1].link.set(Fault::Slow(50));
    manager.commit(transaction(&["a", "b"])).await.unwrap();
    setup.stores[1].link.set(Fault::Lost);
    drop(manager);
    sleep(Duration::from_secs(2)).await;
    setup.log.open(b"m").await.unwrap();
    until("another manager takes over the commit", || idle.metrics().adopted > 0).await;
    setup.stores[1].link.set(Fault::None);
    until("the participant has the outcome", || setup.done() == [["a"], ["b"]]).await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_gets_no_epoch_still_delivers_commits() {
    let setup = Setup::of(2);
    let options = |name: &'static str| Options {
        in_doubt_after: Duration::from_secs(3_600),
        ..Options::of(name)
    };
    let manager = setup.manager(options("m"));
    setup.stores[1].link.set(Fault::Slow(50));
    let committed = manager.commit(transaction(&["a", "b"])).await.unwrap();
    setup.stores[1].link.set(Fault::Lost);
    drop(manager);
    setup.log.end(committed.txn.epoch).await.unwrap();
    setup.stores[1].link.set(Fault::None);
    setup.log.is_full.store(true, Relaxed);
    let _successor = setup.manager(options("another"));
    until("the participant has the outcome", || setup.done() == [["a"], ["b"]]).await;
}

#[tokio::test(start_paused = true)]
async fn an_undelivered_abort_leaves_no_task() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[1].link.set(Fault::Lost);
    assert_eq!(
        manager.commit(transaction(&["a", "b"])).await,
        Err(CommitError::Aborted(Cause::Timeout))
    );
    until("the manager gives up on the participant", || manager.status().in_flight == 0).await;
    let began = Instant::now();
    manager.shutdown(Duration::from_secs(60)).await;
    assert!(
        began.elapsed() < Duration::from_secs(1),
        "the shutdown waited for a task: {:?}",
        began.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_manager_whose_epoch_ended_opens_a_new_one() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    let first = manager.commit(transaction(&["a", "b"])).await.unwrap().txn;
    let usurper = setup.log.log.open(b"m").await.unwrap();
    let shut_out = manager.commit(transaction(&["c", "d"])).await;
    assert_eq!(shut_out, Err(CommitError::Aborted(Cause::Log(LogRefusal::EpochEnded))));
    let again = manager.commit(transaction(&["e", "f"])).await.unwrap().txn;
    assert!(first.epoch < usurper && usurper < again.epoch);
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert_eq!(setup.done(), [["a", "e"], ["b", "f"]]);
}

#[tokio::test(start_paused = true)]
async fn two_managers_with_one_name_conflict_only_once() {
    let setup = Setup::of(2);
    let elder = setup.manager(Options::of("m"));
    elder.commit(transaction(&["a", "b"])).await.unwrap();
    let younger = setup.manager(Options::of("m"));
    let mut refused = 0;
    for _ in 0..100 {
        for manager in [&elder, &younger] {
            refused += u32::from(manager.commit(transaction(&["a", "b"])).await.is_err());
        }
        sleep(Duration::from_millis(100)).await;
    }
    assert!(refused <= 1, "{refused} of 200 were refused");
    elder.shutdown(Duration::from_secs(5)).await;
    younger
        .commit(transaction(&["a", "b"]))
        .await
        .expect("the shutdown of one manager does not affect the other");
}

#[tokio::test(start_paused = true)]
async fn a_dropped_manager_ends_its_newest_epoch() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    manager.commit(transaction(&["a", "b"])).await.unwrap();
    setup.log.log.open(b"m").await.unwrap();
    manager.commit(transaction(&["c", "d"])).await.unwrap_err();
    let last = manager.commit(transaction(&["e", "f"])).await.unwrap().txn;
    drop(manager);
    // The log lists an unfinished commit for other managers only after the commit's epoch has
    // ended.
    let another = setup.log.log.open(b"another").await.unwrap();
    until("the epoch has ended", || {
        let left =
            setup.log.log.unfinished(another, TxnId::default(), 9).now_or_never().unwrap().unwrap();
        left.iter().any(|left| left.txn == last)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_log_is_cleaned_up_after_an_outage() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    let own = manager.commit(transaction(&["a", "b"])).await.unwrap().txn.epoch;
    setup.log.link.set(Fault::Lost);
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    sleep(Duration::from_secs(5)).await;
    setup.log.link.set(Fault::None);
    until("the log has removed the transaction", || {
        setup
            .log
            .log
            .unfinished(own, TxnId::default(), 9)
            .now_or_never()
            .unwrap()
            .unwrap()
            .is_empty()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn finished_transactions_are_forgotten_together() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    let own = manager.commit(transaction(&["a", "b"])).await.unwrap().txn.epoch;
    setup.log.link.set(Fault::Slow(1_000));
    let commits = (0..1_000).map(|_| manager.commit(transaction(&["a", "b"])));
    try_join_all(commits).await.unwrap();
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    let began = Instant::now();
    until("the log has removed the transactions", || {
        setup
            .log
            .log
            .unfinished(own, TxnId::default(), 9)
            .now_or_never()
            .unwrap()
            .unwrap()
            .is_empty()
    })
    .await;
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_participant_that_panics_is_still_resolved() {
    let setup = Setup::of(1);
    let _manager = setup.manager(Options::of("m"));
    setup.stores[0].link.set(Fault::Panics);
    sleep(Duration::from_secs(5)).await;
    let left = TxnId { sequence: 7, ..TxnId::default() };
    setup.stores[0].prepare(left, "a".into(), Patience::None).await.unwrap();
    until("the transaction is aborted", || setup.stores[0].prepared() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_participant_blocks_others_only_until_the_vote_timeout() {
    let setup = Setup::of(2);
    let vote_timeout = Duration::from_secs(1);
    let coordinator = CoordinatorConfig { vote_timeout, ..CoordinatorConfig::default() };
    let manager = setup.manager(Options { coordinator, ..Options::of("m") });
    setup.stores[1].link.set(Fault::Silent);
    let began = Instant::now();
    assert_eq!(
        manager.commit(transaction(&["a", "b"])).await,
        Err(CommitError::Aborted(Cause::Timeout))
    );
    assert!(began.elapsed() < vote_timeout + Duration::from_millis(600), "{:?}", began.elapsed());
    until("the other participant is released", || setup.stores[0].prepared() == 0).await;
    setup.stores[1].link.set(Fault::None);
    until("the silent participant is released once it answers", || setup.stores[1].prepared() == 0)
        .await;
}
