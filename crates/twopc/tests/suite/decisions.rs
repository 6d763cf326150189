//! Tests the rules of the decision log:
//!
//! - The first decision is final.
//! - A coordinator cannot commit after its epoch has ended.
//! - A removed transaction is never recorded again.

use bytes::Bytes;
use conclave_twopc::{
    Decision, DecisionRecord, Decisions, DecisionsConfig, Epoch, Listener, LogRefusal, Outcome,
    Recorded, TxnId,
};

use super::{commit, id, txn};

/// A decision log and the records on its disk.
struct Log {
    decisions: Decisions,
    disk: Vec<DecisionRecord>,
}

impl Log {
    fn new() -> Self {
        let mut log =
            Self { decisions: Decisions::new(DecisionsConfig::default()), disk: Vec::new() };
        assert_eq!(log.open("one"), Epoch(1));
        log
    }

    fn note<T>(&mut self, recorded: Recorded<T>) -> T {
        self.disk.extend(recorded.record);
        recorded.answer
    }

    fn open(&mut self, owner: &str) -> Epoch {
        let opened = self.decisions.open(owner.as_bytes()).unwrap();
        self.note(opened)
    }

    fn decide(&mut self, txn: TxnId, outcome: Outcome, floor: u64) -> Result<Outcome, LogRefusal> {
        let listeners: Vec<Listener> =
            if outcome == Outcome::Abort { Vec::new() } else { vec![id(1).into(), id(2).into()] };
        let floor = TxnId { sequence: floor, ..txn };
        let decided =
            self.decisions.decide(txn, Decision { outcome, own: None }, listeners, floor)?;
        Ok(self.note(decided).outcome)
    }

    fn resolve(&mut self, txn: TxnId) -> Outcome {
        let resolved = self.decisions.resolve(txn).unwrap();
        self.note(resolved).outcome
    }

    fn forget(&mut self, txn: TxnId, floor: u64) {
        let forgotten = self.decisions.forget(vec![txn], TxnId { sequence: floor, ..txn });
        self.note(forgotten);
    }

    fn remembered(&self) -> usize {
        let decided = |record: &&DecisionRecord| matches!(record, DecisionRecord::Decided { .. });
        self.decisions.records().iter().filter(decided).count()
    }
}

#[test]
fn the_highest_sequence_number_is_valid() {
    let mut log = Log::new();
    let last = TxnId { epoch: Epoch(1), sequence: u64::MAX };
    log.decide(last, commit(), 1).unwrap();
    log.forget(last, 1);
    assert_eq!(log.remembered(), 1, "another request to commit may arrive");
    let ended = log.decisions.end(Epoch(1));
    log.note(ended);
    assert_eq!(log.remembered(), 0);
}

#[test]
fn the_first_decision_stands() {
    let mut log = Log::new();
    assert_eq!(log.resolve(txn(1, 1)), Outcome::Abort);
    assert_eq!(
        log.decide(txn(1, 1), commit(), 1),
        Ok(Outcome::Abort),
        "a blocked participant asked first"
    );
    assert_eq!(log.decide(txn(1, 2), commit(), 1), Ok(commit()));
    assert_eq!(log.resolve(txn(1, 2)), commit());
    let other = Outcome::Commit(Bytes::from_static(b"else"));
    assert_eq!(log.decide(txn(1, 2), other, 1), Ok(commit()));
}

#[test]
fn an_abort_is_kept_while_a_request_to_commit_may_arrive() {
    let mut log = Log::new();
    assert_eq!(log.resolve(txn(1, 5)), Outcome::Abort);
    assert_eq!(log.decide(txn(1, 6), commit(), 5), Ok(commit()));
    assert_eq!((log.remembered(), log.decide(txn(1, 5), commit(), 5)), (2, Ok(Outcome::Abort)));
    assert_eq!(
        log.decide(txn(1, 7), commit(), 6),
        Ok(commit()),
        "the coordinator has given up transaction 5"
    );
    assert_eq!(log.remembered(), 2, "transactions 6 and 7");
    assert_eq!(log.decide(txn(1, 5), commit(), 5), Ok(Outcome::Abort), "a repeated request");
    assert_eq!(log.remembered(), 2);
}

#[test]
fn a_completed_commit_is_not_recorded_again() {
    let mut log = Log::new();
    assert_eq!(log.decide(txn(1, 2), commit(), 1), Ok(commit()));
    log.forget(txn(1, 2), 1);
    assert_eq!(
        log.decide(txn(1, 2), commit(), 1),
        Ok(commit()),
        "transaction 1 is undecided, so 2 is kept"
    );
    assert!(log.decisions.unfinished(Epoch(1), txn(0, 0), 10).is_empty());
    log.forget(txn(1, 2), 3);
    assert_eq!(log.remembered(), 0);
    assert_eq!(
        log.decide(txn(1, 2), commit(), 1),
        Ok(Outcome::Abort),
        "the request finds a higher floor"
    );
    assert_eq!(log.remembered(), 0);
}

#[test]
fn an_ended_epoch_commits_nothing_and_is_never_reused() {
    let mut log = Log::new();
    assert_eq!(log.decide(txn(1, 1), commit(), 1), Ok(commit()));
    assert_eq!(log.resolve(txn(1, 2)), Outcome::Abort);
    assert_eq!(log.open("two"), Epoch(2));
    assert_eq!(log.open("one"), Epoch(3), "the owner restarts");
    for sequence in [2, 3] {
        assert_eq!(log.decide(txn(1, sequence), commit(), 1), Err(LogRefusal::EpochEnded));
        assert_eq!(log.resolve(txn(1, sequence)), Outcome::Abort);
    }
    assert_eq!(log.decide(txn(2, 1), commit(), 1), Ok(commit()), "another owner's epoch continues");
    assert_eq!(log.decide(txn(1, 1), commit(), 1), Ok(commit()), "a commit stays committed");
    let left = log.decisions.unfinished(Epoch(3), txn(0, 0), 10);
    assert!(left.len() == 1 && left[0].txn == txn(1, 1), "{left:?}");
    log.forget(txn(1, 1), 1);
    let ended = log.decisions.end(Epoch(2));
    log.note(ended);
    log.forget(txn(2, 1), 1);
    assert_eq!(log.decisions.records().len(), 2, "one epoch and the highest assigned one");
    assert_eq!(log.open("one"), Epoch(4));
}

/// A read-only transaction needs no record. But a blocked participant may have asked the log,
/// received an abort and released its locks. So the log must report this abort to the coordinator.
#[test]
fn read_only_transactions_learn_of_an_abort() {
    let mut log = Log::new();
    let read = |log: &mut Log, txn| {
        let decision = Decision { outcome: commit(), own: None };
        log.decisions.decide(txn, decision, Vec::new(), txn).unwrap()
    };
    let answer = read(&mut log, txn(1, 1));
    assert_eq!((answer.record, answer.answer.outcome), (None, commit()));
    log.resolve(txn(1, 2));
    assert_eq!(read(&mut log, txn(1, 2)).answer.outcome, Outcome::Abort);
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    let mut decisions = Decisions::new(DecisionsConfig {
        epochs_max: 1,
        decisions_max: 1,
        ..DecisionsConfig::default()
    });
    let _ = decisions.open(b"one").unwrap();
    assert_eq!(decisions.open(b"two"), Err(LogRefusal::Full));
    assert!(!decisions.is_full());
    let _ = decisions.resolve(txn(1, 1)).unwrap();
    assert!(decisions.is_full());
    assert_eq!(decisions.resolve(txn(1, 2)), Err(LogRefusal::Full));
    assert!(decisions.open(b"one").is_ok(), "a restarted owner replaces its earlier epoch");
}

/// A restarted coordinator gets a new epoch, which ends its previous epoch. Any coordinator can
/// then get the unfinished commits of the previous epoch from the log, and finish them.
#[test]
fn a_restarted_owner_gets_an_epoch_although_the_log_is_full() {
    let mut decisions = Decisions::new(DecisionsConfig {
        epochs_max: 1,
        decisions_max: 9,
        ..DecisionsConfig::default()
    });
    let decision = Decision { outcome: commit(), own: None };
    for epoch in 1..=3 {
        assert_eq!(decisions.open(b"one").unwrap().answer, Epoch(epoch));
        let txn = txn(epoch, 1);
        let _ = decisions.decide(txn, decision.clone(), vec![id(1).into()], txn).unwrap();
    }
    assert_eq!(decisions.open(b"two"), Err(LogRefusal::Full));
    let left: Vec<TxnId> =
        decisions.unfinished(Epoch(3), txn(0, 0), 9).into_iter().map(|left| left.txn).collect();
    assert_eq!(left, [txn(1, 1), txn(2, 1), txn(3, 1)]);
    let _ = decisions.forget(left, txn(3, 2));
    let _ = decisions.end(Epoch(3));
    assert!(decisions.open(b"two").is_ok(), "finished epochs need no place");
}

fn of_log(log: u32) -> Decisions {
    Decisions::new(DecisionsConfig { log, ..DecisionsConfig::default() })
}

#[test]
fn two_logs_never_assign_the_same_epoch() {
    let (mut first, mut second) = (of_log(1), of_log(2));
    let epoch = first.open(b"one").unwrap().answer;
    assert_eq!((epoch.log(), epoch.to_string()), (1, "1.1".to_owned()));
    assert_eq!(second.open(b"one").unwrap().answer, Epoch::of_log(2, 1));
    first.replay(&DecisionRecord::Allotted(Epoch::of_log(1, u32::MAX - 1)));
    assert_eq!(first.open(b"one").unwrap().answer, Epoch::of_log(1, u32::MAX));
    assert_eq!(first.open(b"one"), Err(LogRefusal::Full), "the next epoch belongs to log 2");
    let mut last = of_log(u32::MAX);
    last.replay(&DecisionRecord::Allotted(Epoch(u64::MAX)));
    assert_eq!(last.open(b"one"), Err(LogRefusal::Full));
}

/// Only the log that is named in a transaction's id knows the outcome. Any other log must not
/// answer a participant, because that log would report an abort although the transaction may be
/// committed.
#[test]
fn a_log_does_not_decide_for_another_log() {
    let (mut first, mut second) = (of_log(1), of_log(2));
    let txn = TxnId { epoch: first.open(b"one").unwrap().answer, sequence: 1 };
    assert_eq!(second.resolve(txn), Err(LogRefusal::EpochEnded));
    assert_eq!(first.resolve(txn).unwrap().answer.outcome, Outcome::Abort);
}

/// The log keeps a commit until the participants confirm it. An abort needs no confirmation, so the
/// log can remove an abort without waiting for the participants.
#[test]
fn a_proposed_abort_has_no_listeners() {
    let mut log = Log::new();
    let abort = Decision { outcome: Outcome::Abort, own: None };
    let _ = log.decisions.decide(txn(1, 1), abort, vec![id(1).into()], txn(1, 1)).unwrap();
    assert_eq!(log.decisions.commits(txn(0, 0), 9), []);
    log.decide(txn(1, 2), commit(), 2).unwrap();
    assert_eq!(log.remembered(), 1, "the floor is above the abort");
}

#[test]
fn a_host_can_list_the_commits_of_live_coordinators() {
    let mut log = Log::new();
    assert_eq!(log.open("two"), Epoch(2));
    log.decide(txn(1, 1), commit(), 1).unwrap();
    log.decide(txn(2, 1), commit(), 1).unwrap();
    assert_eq!(log.decisions.unfinished(Epoch(2), txn(0, 0), 9).len(), 1);
    let all = log.decisions.commits(txn(0, 0), 9);
    assert_eq!(all.iter().map(|left| left.txn).collect::<Vec<_>>(), [txn(1, 1), txn(2, 1)]);
    assert_eq!(log.decisions.commits(txn(1, 1), 9), all[1..]);
}

/// A replay of `Decisions::records` gives the same state. A replay of all records that were ever
/// written gives the same decisions.
#[test]
fn replayed_records_restore_the_same_state() {
    let mut random = 1_u64;
    let mut draw = |below: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    let mut log = Log::new();
    let mut epoch = 1;
    for step in 0..3_000 {
        let (at, floor) =
            (txn(epoch - draw(2).min(epoch - 1), 1 + step / 20 + draw(20)), 1 + step / 20);
        match draw(20) {
            0 => epoch = log.open(if draw(2) == 0 { "one" } else { "two" }).0,
            1..4 => drop(log.decisions.resolve(at).map(|resolved| log.note(resolved))),
            4..12 => drop(log.decide(at, commit(), floor)),
            _ => log.forget(at, floor),
        }
        if step % 100 == 0 {
            let mut short = Decisions::new(DecisionsConfig::default());
            log.decisions.records().iter().for_each(|record| short.replay(record));
            assert_eq!(short, log.decisions, "after {step} steps");
        }
    }
    // Replay all records that `log` has ever written. `log` removes some decisions without writing
    // a record, so `whole` may have extra decisions. But `whole` must have every commit that `log`
    // has.
    let mut whole = Decisions::new(DecisionsConfig::default());
    log.disk.iter().for_each(|record| whole.replay(record));
    for sequence in 1..200 {
        let at = txn(epoch, sequence);
        if let Ok(Some(stands)) = log.decisions.standing(at)
            && stands.outcome != Outcome::Abort
        {
            assert_eq!(whole.standing(at), Ok(Some(stands)));
        }
    }
    assert_eq!(
        whole.unfinished(Epoch(epoch), txn(0, 0), 9_999),
        log.decisions.unfinished(Epoch(epoch), txn(0, 0), 9_999)
    );
}
