//! Tests transactions that run in the task of their caller.

use std::time::Duration;

use conclave_commit::{CommitError, Options, twopc::Cause};
use tokio::time::{Instant, sleep, timeout};

use crate::store::{Fault, Setup, transaction, until};

const MS: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn the_caller_can_wait_for_the_outcome_and_then_for_all_participants() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[1].link.set(Fault::Slow(100));
    let mut ongoing = manager.begin(transaction(&["a", "b"])).await.unwrap();
    assert!(timeout(50 * MS, ongoing.outcome()).await.is_err());
    let committed = ongoing.outcome().await.unwrap();
    assert_eq!(committed.txn, ongoing.txn());
    assert_eq!(setup.done(), [vec!["a"], vec![]]);
    ongoing.cancel();
    assert_eq!(ongoing.outcome().await, Ok(committed), "the outcome is final");
    ongoing.finish().await;
    assert_eq!(setup.done(), [["a"], ["b"]]);
    assert_eq!(manager.status().in_flight, 0);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_transaction_ends_at_once_in_every_phase() {
    // Each call to the second participant takes 100 ms, so the decision comes after 100 ms.
    for (dropped_after, done) in [(None, 0), (Some(50), 0), (Some(150), 1)] {
        let setup = Setup::of(2);
        let manager = setup.manager(Options::of("m"));
        setup.stores[1].link.set(Fault::Slow(100));
        let ongoing = manager.begin(transaction(&["a", "b"])).await.unwrap();
        match dropped_after {
            Some(ms) => assert!(timeout(ms * MS, ongoing.finish()).await.is_err()),
            None => drop(ongoing),
        }
        // The transaction must end without a repeated request. So wait less than the 500 ms after
        // which the manager repeats a request.
        sleep(200 * MS).await;
        assert_eq!(manager.status().in_flight, 0, "{dropped_after:?}");
        for store in &setup.stores {
            assert_eq!((store.prepared(), store.done().len()), (0, done), "{dropped_after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_of_the_manager_wakes_the_caller() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores.iter().for_each(|store| store.link.set(Fault::Silent));
    let (mut ongoing, began) =
        (manager.begin(transaction(&["a", "b"])).await.unwrap(), Instant::now());
    let outcome = timeout(60_000 * MS, ongoing.outcome()).await;
    assert_eq!(outcome, Ok(Err(CommitError::Aborted(Cause::Timeout))));
    assert!(began.elapsed() < 5_010 * MS, "{:?}", began.elapsed());
    // The manager gives up on the silent participants.
    timeout(120_000 * MS, ongoing.finish()).await.unwrap();
    assert!(began.elapsed() < 60_000 * MS, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_end_of_the_manager_wakes_the_caller() {
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    setup.stores[1].link.set(Fault::Silent);
    let mut ongoing = manager.begin(transaction(&["a", "b"])).await.unwrap();
    let caller = tokio::spawn(async move { ongoing.outcome().await });
    sleep(MS).await;
    drop(manager);
    assert_eq!(timeout(MS, caller).await.unwrap().unwrap(), Err(CommitError::Unknown));
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_a_participant_reaches_the_caller_and_aborts_the_transaction() {
    let setup = Setup::of(2);
    // Turn recovery off. Recovery also calls the participant, so the panic could occur in a call
    // from recovery.
    let manager = setup.manager(Options { recovers: false, ..Options::of("m") });
    setup.stores[1].link.set(Fault::Panics);
    let ongoing = manager.begin(transaction(&["a", "b"])).await.unwrap();
    assert!(tokio::spawn(ongoing.finish()).await.unwrap_err().is_panic());
    until("every participant has the outcome", || manager.status().in_flight == 0).await;
    assert!(setup.stores.iter().all(|store| store.prepared() == 0 && store.done().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn the_future_of_a_commit_is_send_and_sync() {
    fn checked<F: Future + Send + Sync>(future: F) -> F {
        future
    }
    let setup = Setup::of(2);
    let manager = setup.manager(Options::of("m"));
    checked(manager.commit(transaction(&["a", "b"]))).await.unwrap();
    checked(manager.commit_within(MS, transaction(&["c", "d"]))).await.unwrap();
}
