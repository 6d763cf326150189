//! Tests the participant by itself: its promises, its requests to the decision log, and repeated
//! requests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_twopc::{
    AllPrepared, Epoch, OnePhase, Outcome, Patience, Refusal, Reply, Request, ResourceManager,
    ResourceManagerConfig, ResourceRecord, TxnId, Vote,
    resource::{Deferred, Effect, Input, ResourceError},
};

use super::{SECOND, commit, finish, txn, vote};

const NOW: Duration = Duration::ZERO;

fn manager(records: Vec<ResourceRecord>) -> ResourceManager {
    with(ResourceManagerConfig::default(), records)
}

fn with(config: ResourceManagerConfig, records: Vec<ResourceRecord>) -> ResourceManager {
    ResourceManager::new(NOW, config, Arc::new(AllPrepared), records)
}

fn prepare() -> Request {
    Request::Prepare { part: Bytes::from_static(b"part"), patience: Patience::None }
}

fn alone() -> Request {
    Request::CommitOnePhase {
        terms: Bytes::new(),
        part: Bytes::from_static(b"part"),
        patience: Patience::None,
    }
}

fn step(manager: &mut ResourceManager, input: Input) -> Vec<Effect> {
    manager.step(NOW, input).unwrap();
    let mut effects = Vec::new();
    manager.drain(&mut effects);
    effects
}

fn ask(manager: &mut ResourceManager, txn: TxnId, request: Request) -> Vec<Effect> {
    step(manager, Input::Request { txn, request })
}

/// Returns all replies, including those that wait for a write.
fn replies(effects: &[Effect]) -> Vec<Reply> {
    let mut replies = Vec::new();
    for effect in effects {
        match effect {
            Effect::Reply { reply, .. } => replies.push(reply.clone()),
            Effect::Persist { then, .. } => {
                replies.extend(then.iter().filter_map(|settled| match settled {
                    Deferred::Reply { reply, .. } => Some(reply.clone()),
                    Deferred::Commit { .. } => None,
                }))
            }
            _ => {}
        }
    }
    replies
}

fn records(effects: &[Effect]) -> Vec<ResourceRecord> {
    let record = |effect: &Effect| match effect {
        Effect::Persist { record, .. } => record.clone(),
        _ => None,
    };
    effects.iter().filter_map(record).collect()
}

/// Prepares a transaction. Returns the written records.
fn prepared(manager: &mut ResourceManager, txn: TxnId, vote: Vote) -> Vec<ResourceRecord> {
    assert!(matches!(ask(manager, txn, prepare())[..], [Effect::Work { .. }]));
    records(&step(manager, Input::Ready { txn, vote: Ok(vote) }))
}

#[test]
fn nothing_is_promised_before_it_is_durable() {
    let (mut manager, txn) = (manager(Vec::new()), txn(1, 1));
    ask(&mut manager, txn, prepare());
    let told = step(&mut manager, Input::Ready { txn, vote: Ok(vote("yes")) });
    let promise = Deferred::Reply { txn, reply: Reply::Prepared(vote("yes")) };
    let [Effect::Persist { record: Some(ResourceRecord::Prepared { .. }), then }] = &told[..]
    else {
        panic!("{told:?}")
    };
    assert_eq!(then.as_slice(), std::slice::from_ref(&promise));
    // The coordinator repeats its request before the write is durable. The second answer is the
    // same, and waits for the same write.
    let again = ask(&mut manager, txn, prepare());
    assert_eq!(again, [Effect::Persist { record: None, then: vec![promise] }]);
}

#[test]
fn a_promise_survives_a_crash_and_ends_only_with_the_outcome() {
    let txn = txn(1, 1);
    let disk = prepared(&mut manager(Vec::new()), txn, vote("yes"));
    let mut manager = manager(disk);
    assert_eq!(manager.prepared().count(), 1, "the host must take its locks again");
    manager.step(1_000_000 * SECOND, Input::Tick).unwrap();
    assert_eq!(manager.prepared().count(), 1, "the promise has no timeout");
    let told = ask(&mut manager, txn, finish(commit()));
    let Some(Effect::Persist { record: Some(_), then }) = told.last() else { panic!("{told:?}") };
    assert!(matches!(
        then[..],
        [Deferred::Commit { .. }, Deferred::Reply { reply: Reply::Finished, .. }]
    ));
}

#[test]
fn a_blocked_participant_keeps_asking() {
    let (mut manager, txn) = (manager(Vec::new()), txn(1, 1));
    prepared(&mut manager, txn, vote("yes"));
    let mut pauses = Vec::new();
    let mut before = NOW;
    for _ in 0..5 {
        let due = manager.next_deadline().unwrap();
        pauses.push((due - before).as_secs());
        before = due;
        manager.step(due, Input::Tick).unwrap();
        let mut asked = Vec::new();
        manager.drain(&mut asked);
        assert_eq!(asked, [Effect::Resolve(txn)]);
    }
    assert_eq!(pauses, [10, 20, 40, 60, 60]);
    let told = step(&mut manager, Input::Resolved { txn, outcome: Outcome::Abort });
    assert!(told.contains(&Effect::Undo(txn)), "{told:?}");
    assert_eq!(manager.next_deadline(), None);
    let late = manager.step(NOW, Input::Resolved { txn, outcome: commit() });
    assert_eq!(late, Err(ResourceError::Unknown(txn)));
}

#[test]
fn a_participant_with_an_endless_timeout_never_asks() {
    let config = ResourceManagerConfig { resolve_after: Duration::MAX, ..Default::default() };
    let (mut manager, txn) = (with(config, Vec::new()), txn(1, 1));
    ask(&mut manager, txn, prepare());
    manager.step(SECOND, Input::Ready { txn, vote: Ok(vote("yes")) }).unwrap();
    assert_eq!(manager.next_deadline(), None);
    assert_eq!(manager.prepared().count(), 1);
}

#[test]
fn records_are_ordered_by_transaction() {
    let mut manager = manager(Vec::new());
    let shuffled = |from: u64| (0..50).map(move |at| txn(1, from + at * 7 % 50));
    for (promised, finished) in shuffled(0).zip(shuffled(50)) {
        prepared(&mut manager, promised, vote("yes"));
        ask(&mut manager, finished, finish(Outcome::Abort));
    }
    assert!(manager.prepared().map(|(txn, _)| txn.sequence).eq(0..50));
    let sequences = manager.records().into_iter().flat_map(|record| match record {
        ResourceRecord::Remembered { finished, .. } => finished,
        ResourceRecord::Prepared { txn, .. } => vec![txn.sequence],
        other => panic!("{other:?}"),
    });
    assert!(sequences.eq((50..100).chain(0..50)));
}

#[test]
fn a_participant_never_takes_part_twice() {
    let txn = txn(1, 1);
    let mut before = manager(Vec::new());
    let mut disk = prepared(&mut before, txn, vote("yes"));
    disk.extend(records(&ask(&mut before, txn, finish(commit()))));
    let after = manager(disk);
    for mut manager in [before, after] {
        assert_eq!(replies(&ask(&mut manager, txn, prepare())), [Reply::Refused(Refusal::Late)]);
        assert_eq!(
            replies(&ask(&mut manager, txn, finish(commit()))),
            [Reply::Finished],
            "the participant repeats a lost answer"
        );
    }
}

#[test]
fn an_abort_before_the_request_to_prepare_leaves_no_lock() {
    let (mut manager, txn) = (manager(Vec::new()), txn(1, 1));
    assert_eq!(replies(&ask(&mut manager, txn, finish(Outcome::Abort))), [Reply::Finished]);
    assert_eq!(replies(&ask(&mut manager, txn, prepare())), [Reply::Refused(Refusal::Late)]);
    assert_eq!(manager.status().working, 0);
}

#[test]
fn a_reader_holds_its_locks_until_the_end() {
    let (mut manager, txn) = (manager(Vec::new()), txn(1, 1));
    let reader = Vote { read_only: true, ..vote("read") };
    ask(&mut manager, txn, prepare());
    let told = step(&mut manager, Input::Ready { txn, vote: Ok(reader) });
    assert!(!told.contains(&Effect::Undo(txn)), "{told:?}");
    assert!(ask(&mut manager, txn, finish(commit())).contains(&Effect::Undo(txn)));
}

#[test]
fn a_single_participant_repeats_its_answer_after_a_crash() {
    let (yes, no) = (txn(1, 1), txn(1, 2));
    let mut before = manager(Vec::new());
    let mut disk = Vec::new();
    for (txn, vote) in [(yes, Ok(vote("read"))), (no, Err(Refusal::Conflict))] {
        ask(&mut before, txn, alone());
        let told = step(&mut before, Input::Ready { txn, vote });
        assert!(
            matches!(told[..], [Effect::Persist { record: Some(_), .. }]),
            "a refusal is durable too: {told:?}"
        );
        disk.extend(records(&told));
    }
    for mut manager in [before, manager(disk)] {
        let result = OnePhase { outcome: commit(), value: Bytes::from_static(b"read") };
        assert_eq!(replies(&ask(&mut manager, yes, alone())), [Reply::Alone(result)]);
        assert_eq!(replies(&ask(&mut manager, no, alone())), [Reply::Refused(Refusal::Conflict)]);
    }
}

#[test]
fn a_commit_without_a_promise_is_reported() {
    let (mut manager, txn) = (manager(Vec::new()), txn(1, 1));
    assert_eq!(replies(&ask(&mut manager, txn, finish(commit()))), [Reply::NotPrepared]);
    ask(&mut manager, txn, prepare());
    let told = ask(&mut manager, txn, finish(commit()));
    assert!(
        told.contains(&Effect::Undo(txn)) && replies(&told) == [Reply::NotPrepared],
        "{told:?}"
    );
    let late = manager.step(NOW, Input::Ready { txn, vote: Ok(vote("yes")) });
    assert_eq!(late, Err(ResourceError::Unknown(txn)), "the work was undone");
}

#[test]
fn memory_is_bounded_and_older_transactions_are_refused() {
    let config = ResourceManagerConfig {
        remembered_max: 10,
        epochs_max: 2,
        ..ResourceManagerConfig::default()
    };
    let mut manager = with(config.clone(), Vec::new());
    for sequence in 1..=100 {
        ask(&mut manager, txn(1, sequence), finish(Outcome::Abort));
        assert!(manager.status().remembered <= 10);
    }
    for mut manager in [manager.clone(), with(config, manager.records())] {
        for sequence in 1..=100 {
            let again = ask(&mut manager, txn(1, sequence), prepare());
            assert_eq!(replies(&again), [Reply::Refused(Refusal::Late)], "{sequence}");
        }
        assert!(matches!(ask(&mut manager, txn(1, 101), prepare())[..], [Effect::Work { .. }]));
        for epoch in 2..=3 {
            ask(&mut manager, txn(epoch, 1), finish(Outcome::Abort));
        }
        assert_eq!(
            replies(&ask(&mut manager, txn(1, 102), prepare())),
            [Reply::Refused(Refusal::EpochLate)]
        );
    }
}

#[test]
fn the_old_epochs_of_one_log_do_not_affect_another_log() {
    let config = ResourceManagerConfig { epochs_max: 2, ..ResourceManagerConfig::default() };
    let mut manager = with(config.clone(), Vec::new());
    let of_log = |log, count| TxnId { epoch: Epoch::of_log(log, count), sequence: 1 };
    for (log, count) in [(1, 1), (5, 1), (5, 2), (5, 3), (9, 1)] {
        ask(&mut manager, of_log(log, count), finish(Outcome::Abort));
    }
    for mut manager in [manager.clone(), with(config, manager.records())] {
        for (log, count) in [(1, 1), (5, 2), (5, 3), (9, 1)] {
            let again = replies(&ask(&mut manager, of_log(log, count), prepare()));
            assert_eq!(again, [Reply::Refused(Refusal::Late)], "log {log}, epoch {count}");
        }
        let old = replies(&ask(&mut manager, of_log(5, 1), prepare()));
        assert_eq!(old, [Reply::Refused(Refusal::EpochLate)]);
        for log in [0, 1, 9] {
            let other = ask(&mut manager, of_log(log, 2), prepare());
            assert!(matches!(other[..], [Effect::Work { .. }]), "log {log}: {other:?}");
        }
    }
}

#[test]
fn a_full_participant_refuses_until_there_is_room() {
    let config = ResourceManagerConfig { in_flight_max: 1, ..ResourceManagerConfig::default() };
    let mut manager = with(config, Vec::new());
    prepared(&mut manager, txn(1, 1), vote("yes"));
    assert_eq!(replies(&ask(&mut manager, txn(1, 2), prepare())), [Reply::Refused(Refusal::Full)]);
    assert_eq!(replies(&ask(&mut manager, txn(1, 3), alone())), [Reply::Refused(Refusal::Full)]);
    ask(&mut manager, txn(1, 1), finish(Outcome::Abort));
    let again = replies(&ask(&mut manager, txn(1, 3), alone()));
    assert_eq!(again, [Reply::Refused(Refusal::Full)], "a single participant repeats its refusal");
    assert!(matches!(ask(&mut manager, txn(1, 2), prepare())[..], [Effect::Work { .. }]));
}

#[test]
fn large_answers_are_dropped_but_their_transactions_never_run_again() {
    let mut manager = manager(Vec::new()).with_answer_bytes_max(250);
    let large = Vote { value: Bytes::from(vec![7; 100]), ..Vote::default() };
    for sequence in 1..=3 {
        ask(&mut manager, txn(1, sequence), alone());
        step(&mut manager, Input::Ready { txn: txn(1, sequence), vote: Ok(large.clone()) });
    }
    let restored = self::manager(manager.records()).with_answer_bytes_max(250);
    assert_eq!(restored, manager);
    let mut again = |sequence| replies(&ask(&mut manager, txn(1, sequence), alone()));
    assert_eq!(again(1), [Reply::Refused(Refusal::Late)]);
    assert!(matches!(again(2)[..], [Reply::Alone(_)]));
}
