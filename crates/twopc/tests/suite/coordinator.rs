//! Tests the coordinator by itself: its requests, the messages that it refuses, and its answers.

use std::sync::Arc;

use bytes::Bytes;
use conclave_twopc::{
    AllPrepared, Answer, BeginError, Cause, Coordinator, CoordinatorConfig, Decision, Epoch,
    LogRefusal, OnePhase, Outcome, Patience, Refusal, Reply, Request, Transaction, TxnId,
    Unfinished, Verdict, Vote,
    coordinator::{Effect, Input, StepError},
};

use super::{SECOND, commit, finish, id, txn, vote};

const NOW: std::time::Duration = std::time::Duration::ZERO;

/// A coordinator in epoch 7.
fn coordinator() -> Coordinator {
    let config =
        CoordinatorConfig { attempts_max: 3, forget_batch: 1, ..CoordinatorConfig::default() };
    let mut coordinator = Coordinator::new(NOW, config, Arc::new(AllPrepared));
    assert_eq!(effects(&mut coordinator), [Effect::OpenEpoch]);
    coordinator.step(NOW, Input::Epoch(Epoch(7))).unwrap();
    coordinator
}

fn effects(coordinator: &mut Coordinator) -> Vec<Effect> {
    let mut effects = Vec::new();
    coordinator.drain(&mut effects);
    effects
}

fn among(participants: &[u64]) -> Transaction {
    let parts =
        participants.iter().map(|number| (id(*number), Bytes::from_static(b"part"))).collect();
    Transaction { parts, ..Transaction::default() }
}

fn says(from: u64, txn: TxnId, reply: Reply) -> Input {
    Input::Reply { from: id(from), txn, reply }
}

/// Returns the requests in `effects`, each with the participant that receives it.
fn asked(effects: &[Effect]) -> Vec<(u64, &Request)> {
    let asks = effects.iter().filter_map(|effect| match effect {
        Effect::Ask { to, request, .. } => Some((to.0, request)),
        _ => None,
    });
    asks.collect()
}

fn answers(effects: &[Effect]) -> Vec<&Answer> {
    let answers = effects.iter().filter_map(|effect| match effect {
        Effect::Answer { answer, .. } => Some(answer),
        _ => None,
    });
    answers.collect()
}

/// Returns a coordinator and its transaction. Both participants are prepared, and the coordinator
/// has asked the log to decide.
fn deciding() -> (Coordinator, TxnId) {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    for from in [1, 2] {
        coordinator.step(NOW, says(from, txn, Reply::Prepared(vote("yes")))).unwrap();
    }
    let asked = effects(&mut coordinator);
    assert!(
        matches!(asked.last(), Some(Effect::Decide(proposal)) if proposal.txn == txn),
        "{asked:?}"
    );
    (coordinator, txn)
}

fn stands(txn: TxnId, outcome: Outcome) -> Input {
    Input::Decided { txn, decision: Decision { outcome, own: None } }
}

#[test]
fn a_commit_is_announced_only_after_the_log_has_recorded_it() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    let told = effects(&mut coordinator);
    let finish = finish(commit());
    assert_eq!(asked(&told), [(1, &finish), (2, &finish)]);
    let votes = vec![Bytes::from_static(b"yes"); 2];
    assert_eq!(answers(&told), [&Answer::Committed { path: Bytes::new(), votes }]);
    for from in [1, 2] {
        coordinator.step(NOW, says(from, txn, Reply::Finished)).unwrap();
    }
    assert!(
        matches!(&effects(&mut coordinator)[..], [Effect::Forget { txns, .. }] if txns == &[txn])
    );
    assert_eq!(coordinator.status().in_flight, 0);
}

#[test]
fn the_logs_decision_overrides_the_proposed_one() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, stands(txn, Outcome::Abort)).unwrap();
    let told = effects(&mut coordinator);
    assert_eq!(answers(&told), [&Answer::Aborted(Cause::Resolved)]);
    assert_eq!(asked(&told)[0].1, &finish(Outcome::Abort));
}

#[test]
fn one_refusal_aborts_and_nothing_is_recorded() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    effects(&mut coordinator);
    coordinator.step(NOW, says(2, txn, Reply::Refused(Refusal::Conflict))).unwrap();
    let told = effects(&mut coordinator);
    let cause = Cause::Refused { by: id(2), why: Refusal::Conflict };
    assert_eq!(answers(&told), [&Answer::Aborted(cause)]);
    assert_eq!(asked(&told), [(1, &finish(Outcome::Abort))], "participant 2 holds no locks");
    assert!(!told.iter().any(|effect| matches!(effect, Effect::Decide(_) | Effect::Forget { .. })));
}

#[test]
fn a_repeated_vote_counts_once() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("first")))).unwrap();
    let again = coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("second"))));
    assert_eq!(again, Err(StepError::Again { from: id(1), txn }));
    assert!(!effects(&mut coordinator).iter().any(|effect| matches!(effect, Effect::Decide(_))));
    coordinator.step(NOW, says(2, txn, Reply::Prepared(vote("yes")))).unwrap();
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    let told = effects(&mut coordinator);
    assert!(matches!(answers(&told)[0], Answer::Committed { votes, .. } if votes[0] == "first"));
}

#[test]
fn a_vote_after_the_decision_is_answered_with_the_decision() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    coordinator.step(NOW, Input::Cancel(txn)).unwrap();
    effects(&mut coordinator);
    let late = coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("yes"))));
    assert_eq!(late, Err(StepError::Past(txn)));
    let told = effects(&mut coordinator);
    assert_eq!(asked(&told), [(1, &finish(Outcome::Abort))]);
    assert!(answers(&told).is_empty());

    let (mut coordinator, txn) = deciding();
    let late = coordinator.step(NOW, says(1, txn, Reply::Refused(Refusal::Conflict)));
    assert_eq!(late, Err(StepError::Past(txn)), "a promise cannot be withdrawn");
    assert!(effects(&mut coordinator).is_empty());
}

#[test]
fn unknown_participants_and_transactions_are_refused() {
    let mut coordinator = coordinator();
    let begun = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    effects(&mut coordinator);
    let unknown = txn(7, 99);
    let yes = || Reply::Prepared(vote("yes"));
    assert_eq!(coordinator.step(NOW, says(1, unknown, yes())), Err(StepError::Unknown(unknown)));
    assert_eq!(coordinator.step(NOW, stands(unknown, commit())), Err(StepError::Unknown(unknown)));
    let stranger = StepError::Stranger { from: id(3), txn: begun };
    assert_eq!(coordinator.step(NOW, says(3, begun, yes())), Err(stranger));
    let early = coordinator.step(NOW, stands(begun, commit())).unwrap_err();
    assert_eq!(early, StepError::Past(begun), "the coordinator has not asked the log");
    assert_eq!(
        early.to_string(),
        "transaction 7-1 is not in the phase to which this input belongs"
    );
    assert_eq!(coordinator.step(NOW, Input::Epoch(Epoch(7))), Err(StepError::Epoch(Epoch(7))));
    assert!(effects(&mut coordinator).is_empty());
}

#[test]
fn a_participant_that_breaks_its_promise_is_reported() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    effects(&mut coordinator);
    coordinator.step(NOW, says(1, txn, Reply::NotPrepared)).unwrap();
    assert_eq!(effects(&mut coordinator), [Effect::Breach { txn, by: id(1) }]);
    coordinator.step(NOW, says(2, txn, Reply::Finished)).unwrap();
    assert!(matches!(effects(&mut coordinator)[..], [Effect::Forget { .. }]));
}

#[test]
fn a_missing_vote_aborts_after_the_timeout() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("yes")))).unwrap();
    effects(&mut coordinator);
    coordinator.step(coordinator.next_deadline().unwrap(), Input::Tick).unwrap();
    let told = effects(&mut coordinator);
    assert!(
        matches!(asked(&told)[..], [(2, Request::Prepare { .. })]),
        "only the silent participant is asked again"
    );
    coordinator.step(5 * SECOND, Input::Tick).unwrap();
    assert_eq!(answers(&effects(&mut coordinator)), [&Answer::Aborted(Cause::Timeout)]);
}

#[test]
fn a_slow_log_is_asked_again_until_it_answers() {
    let (mut coordinator, txn) = deciding();
    for _ in 0..20 {
        let now = coordinator.next_deadline().unwrap();
        coordinator.step(now, Input::Tick).unwrap();
        assert!(
            matches!(&effects(&mut coordinator)[..], [Effect::Decide(again)] if again.txn == txn)
        );
    }
    assert_eq!(coordinator.step(NOW, Input::Cancel(txn)), Err(StepError::Past(txn)));
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    assert!(matches!(answers(&effects(&mut coordinator))[0], Answer::Committed { .. }));
}

#[test]
fn an_immediate_refusal_of_the_log_is_an_abort() {
    for why in [LogRefusal::Full, LogRefusal::NoOwnPart, LogRefusal::EpochEnded] {
        let (mut coordinator, txn) = deciding();
        coordinator.step(NOW, Input::Undecided { txn, why: Some(why.clone()) }).unwrap();
        let told = effects(&mut coordinator);
        assert_eq!(answers(&told), [&Answer::Aborted(Cause::Log(why.clone()))]);
        let lost = why == LogRefusal::EpochEnded;
        assert_eq!(
            told.contains(&Effect::OpenEpoch),
            lost,
            "the coordinator asks for a new epoch if this one has ended"
        );
    }
}

/// The log did not answer the first request, but may have recorded the commit. So the coordinator
/// must not report an abort before the log has recorded the abort.
#[test]
fn a_log_that_failed_and_then_refuses_is_asked_to_record_the_abort() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, Input::Undecided { txn, why: None }).unwrap();
    coordinator.step(NOW, Input::Undecided { txn, why: Some(LogRefusal::Full) }).unwrap();
    let asked = effects(&mut coordinator);
    let [Effect::Decide(proposal)] = &asked[..] else { panic!("{asked:?}") };
    assert_eq!(proposal.verdict, Verdict::Outcome(Outcome::Abort));
    coordinator.step(NOW, Input::Undecided { txn, why: Some(LogRefusal::Full) }).unwrap();
    assert!(effects(&mut coordinator).is_empty(), "a log that refuses everything gets a pause");
    assert_eq!(coordinator.next_deadline(), Some(SECOND / 2));
    let mut aborted = coordinator.clone();
    aborted.step(NOW, stands(txn, Outcome::Abort)).unwrap();
    let cause = Cause::Log(LogRefusal::Full);
    assert_eq!(answers(&effects(&mut aborted)), [&Answer::Aborted(cause)], "the first reason");
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    assert!(
        matches!(answers(&effects(&mut coordinator))[0], Answer::Committed { .. }),
        "the earlier request was recorded first"
    );
}

/// The log may have recorded the commit. Another coordinator may then have completed the
/// transaction and removed it from the log. So this coordinator cannot find out the outcome.
#[test]
fn a_coordinator_whose_epoch_ended_does_not_guess_an_abort() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, Input::Undecided { txn, why: None }).unwrap();
    coordinator.step(NOW, Input::Undecided { txn, why: Some(LogRefusal::EpochEnded) }).unwrap();
    let told = effects(&mut coordinator);
    assert_eq!(answers(&told), [&Answer::Unknown]);
    assert!(asked(&told).is_empty(), "the participants ask the log");
    assert_eq!(coordinator.begin(NOW, among(&[1])), Err(BeginError::NoEpoch));
}

#[test]
fn a_single_participant_decides_in_one_phase() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1])).unwrap();
    assert!(matches!(asked(&effects(&mut coordinator))[..], [(1, Request::CommitOnePhase { .. })]));
    let result = OnePhase { outcome: commit(), value: Bytes::from_static(b"read") };
    coordinator.step(NOW, says(1, txn, Reply::Alone(result))).unwrap();
    let told = effects(&mut coordinator);
    assert_eq!(told.len(), 1, "no further effects: {told:?}");
    assert!(matches!(answers(&told)[0], Answer::Committed { votes, .. } if votes[0] == "read"));
}

#[test]
fn a_single_silent_participant_leaves_the_outcome_unknown() {
    let mut coordinator = coordinator();
    coordinator.begin(NOW, among(&[1])).unwrap();
    let mut told = Vec::new();
    while let Some(due) = coordinator.next_deadline() {
        coordinator.step(due, Input::Tick).unwrap();
        coordinator.drain(&mut told);
    }
    assert_eq!(answers(&told), [&Answer::Unknown]);
    assert_eq!(asked(&told).len(), 3, "the maximum number of attempts");
}

/// The only participant that knew the outcome has forgotten it.
#[test]
fn a_single_participant_that_no_longer_remembers_leaves_the_outcome_unknown() {
    for why in [Refusal::Late, Refusal::EpochLate] {
        let mut coordinator = coordinator();
        let txn = coordinator.begin(NOW, among(&[1])).unwrap();
        effects(&mut coordinator);
        coordinator.step(NOW, says(1, txn, Reply::Refused(why))).unwrap();
        assert_eq!(answers(&effects(&mut coordinator)), [&Answer::Unknown]);
    }
}

#[test]
fn a_patient_attempt_asks_participants_in_ascending_order() {
    let mut coordinator = coordinator();
    let txn = coordinator
        .begin(NOW, Transaction { patience: Patience::InTurn, ..among(&[3, 1, 2]) })
        .unwrap();
    for next in [1, 2, 3] {
        let told = effects(&mut coordinator);
        let [(to, Request::Prepare { patience: Patience::InTurn, .. })] = asked(&told)[..] else {
            panic!("{told:?}")
        };
        assert_eq!(to, next);
        coordinator.step(NOW, says(next, txn, Reply::Prepared(vote("yes")))).unwrap();
    }
    assert!(matches!(effects(&mut coordinator)[..], [Effect::Decide(_)]));
}

#[test]
fn the_coordinators_own_part_is_decided_with_the_record() {
    let mut coordinator = coordinator();
    let own = Some(Bytes::from_static(b"own"));
    let txn = coordinator.begin(NOW, Transaction { own, ..among(&[1]) }).unwrap();
    assert!(
        matches!(asked(&effects(&mut coordinator))[..], [(1, Request::Prepare { .. })]),
        "the own part makes two participants"
    );
    coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("theirs")))).unwrap();
    let told = effects(&mut coordinator);
    let [Effect::Decide(proposal)] = &told[..] else { panic!("{told:?}") };
    assert!(matches!(
        &proposal.verdict,
        Verdict::LastAgent { part, votes, .. } if part == "own" && votes[0] == "theirs"
    ));
    let decision = Decision { outcome: commit(), own: Some(Bytes::from_static(b"ours")) };
    coordinator.step(NOW, Input::Decided { txn, decision }).unwrap();
    let told = effects(&mut coordinator);
    assert!(matches!(
        answers(&told)[0],
        Answer::Committed { votes, .. } if votes[..] == ["theirs", "ours"]
    ));
}

/// Returns a coordinator, and a transaction that waits for the log's decision. The log takes part
/// in the transaction, and the only other participant is prepared. `decide_resend_after` is long.
/// This setting suits an application that uses `Input::Undecided` to report lost requests.
fn last_agent() -> (Coordinator, TxnId) {
    let config =
        CoordinatorConfig { decide_resend_after: 10 * SECOND, ..CoordinatorConfig::default() };
    let mut coordinator = Coordinator::new(NOW, config, Arc::new(AllPrepared));
    coordinator.step(NOW, Input::Epoch(Epoch(7))).unwrap();
    let own = Some(Bytes::from_static(b"own"));
    let txn = coordinator.begin(NOW, Transaction { own, ..among(&[1]) }).unwrap();
    coordinator.step(NOW, says(1, txn, Reply::Prepared(vote("theirs")))).unwrap();
    assert!(matches!(effects(&mut coordinator).last(), Some(Effect::Decide(_))));
    (coordinator, txn)
}

/// The decision log is also a participant. It waits a long time for locks, and then refuses its own
/// part of the transaction. The coordinator sent only one request, so no earlier request can have
/// recorded a commit. So the caller gets the reason immediately.
#[test]
fn a_log_that_waits_for_locks_is_not_asked_again() {
    let (mut coordinator, txn) = last_agent();
    coordinator.step(9 * SECOND, Input::Tick).unwrap();
    assert!(effects(&mut coordinator).is_empty());
    let why = LogRefusal::OwnPart(Refusal::Rejected(Bytes::from_static(b"only 5 of bob")));
    coordinator.step(9 * SECOND, Input::Undecided { txn, why: Some(why.clone()) }).unwrap();
    assert_eq!(answers(&effects(&mut coordinator)), [&Answer::Aborted(Cause::Log(why))]);

    let (mut coordinator, txn) = last_agent();
    coordinator.step(SECOND, Input::Undecided { txn, why: None }).unwrap();
    assert_eq!(
        coordinator.next_deadline(),
        Some(3 * SECOND / 2),
        "a lost request is repeated without the long pause"
    );
}

#[test]
fn a_caller_that_gives_up_ends_the_wait_of_the_last_agent() {
    let (mut coordinator, txn) = last_agent();
    coordinator.step(SECOND, Input::Cancel(txn)).unwrap();
    let asked = effects(&mut coordinator);
    let [Effect::Decide(proposal)] = &asked[..] else { panic!("{asked:?}") };
    assert_eq!(proposal.verdict, Verdict::Outcome(Outcome::Abort));
    assert_eq!(coordinator.step(SECOND, Input::Cancel(txn)), Err(StepError::Past(txn)));
    let mut too_late = coordinator.clone();
    coordinator.step(SECOND, stands(txn, Outcome::Abort)).unwrap();
    assert_eq!(answers(&effects(&mut coordinator)), [&Answer::Aborted(Cause::Cancelled)]);
    too_late.step(SECOND, stands(txn, commit())).unwrap();
    assert!(matches!(answers(&effects(&mut too_late))[0], Answer::Committed { .. }));
}

/// The log has computed the outcome from all votes. The caller needs these votes to find out which
/// part caused the abort.
#[test]
fn the_votes_explain_an_abort_of_the_last_agent() {
    let (mut coordinator, txn) = last_agent();
    let decision = Decision { outcome: Outcome::Abort, own: Some(Bytes::from_static(b"ours")) };
    coordinator.step(NOW, Input::Decided { txn, decision }).unwrap();
    let votes = ["theirs", "ours"].map(Bytes::from).to_vec();
    assert_eq!(answers(&effects(&mut coordinator)), [&Answer::Aborted(Cause::Votes(votes))]);
}

#[test]
fn a_cause_names_the_reason_of_a_refusal() {
    let why = || Refusal::Rejected(Bytes::from_static(b"only 5 of bob"));
    let refused = Cause::Refused { by: id(2), why: why() };
    assert_eq!(refused.to_string(), "participant p2 refused: only 5 of bob");
    assert_eq!(refused.refusal(), Some(&why()));
    let own = Cause::Log(LogRefusal::OwnPart(why()));
    assert!(own.to_string().ends_with(": only 5 of bob"), "{own}");
    assert_eq!(own.refusal(), Some(&why()));
    for unreadable in [&b""[..], b"\xff", b"\x08\x05"] {
        let why = Refusal::Rejected(Bytes::from_static(unreadable));
        assert_eq!(why.to_string(), "the participant rejects its part");
    }
}

#[test]
fn an_undeliverable_commit_is_dropped_and_adopted_later() {
    let (mut coordinator, txn) = deciding();
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    coordinator.step(NOW, says(1, txn, Reply::Finished)).unwrap();
    while let Some(due) = coordinator.next_deadline() {
        coordinator.step(due, Input::Tick).unwrap();
    }
    assert_eq!((coordinator.status().in_flight, coordinator.status().left), (0, 1));
    effects(&mut coordinator);
    let unfinished =
        Unfinished { txn, outcome: commit(), listeners: vec![id(1).into(), id(2).into()] };
    coordinator.step(NOW, Input::Adopt(vec![unfinished])).unwrap();
    for from in [1, 2] {
        coordinator.step(NOW, says(from, txn, Reply::Finished)).unwrap();
    }
    assert!(matches!(
        effects(&mut coordinator).last(),
        Some(Effect::Forget { txns, .. }) if txns == &[txn]
    ));
}

#[test]
fn a_receipt_returns_with_the_outcome_even_after_a_crash() {
    let mut coordinator = coordinator();
    let txn = coordinator.begin(NOW, among(&[1, 2])).unwrap();
    let receipt = Bytes::from_static(b"what I call it");
    let voted = Vote { receipt: receipt.clone(), ..vote("yes") };
    coordinator.step(NOW, says(1, txn, Reply::Prepared(voted))).unwrap();
    coordinator.step(NOW, says(2, txn, Reply::Prepared(vote("yes")))).unwrap();
    let asked_for = effects(&mut coordinator);
    let Some(Effect::Decide(proposal)) = asked_for.last() else { panic!("{asked_for:?}") };
    let with_receipt = Request::Finish { outcome: commit(), receipt };
    let expected = [(1, &with_receipt), (2, &finish(commit()))];
    let mut successor = self::coordinator();
    let unfinished = Unfinished { txn, outcome: commit(), listeners: proposal.listeners.clone() };
    successor.step(NOW, Input::Adopt(vec![unfinished])).unwrap();
    assert_eq!(asked(&effects(&mut successor)), expected);
    coordinator.step(NOW, stands(txn, commit())).unwrap();
    assert_eq!(asked(&effects(&mut coordinator)), expected);
}

#[test]
fn transactions_beyond_the_limits_do_not_begin() {
    let config =
        CoordinatorConfig { in_flight_max: 1, participants_max: 2, ..CoordinatorConfig::default() };
    let mut coordinator = Coordinator::new(NOW, config, Arc::new(AllPrepared));
    assert_eq!(coordinator.begin(NOW, among(&[1])), Err(BeginError::NoEpoch));
    coordinator.step(NOW, Input::Epoch(Epoch(1))).unwrap();
    assert_eq!(coordinator.begin(NOW, among(&[])), Err(BeginError::Nobody));
    assert_eq!(coordinator.begin(NOW, among(&[1, 1])), Err(BeginError::Twice(id(1))));
    assert_eq!(coordinator.begin(NOW, among(&[1, 2, 3])), Err(BeginError::TooMany(3)));
    assert!(coordinator.begin(NOW, among(&[1, 2])).is_ok());
    assert_eq!(coordinator.begin(NOW, among(&[1])), Err(BeginError::Busy(1)));
}

#[test]
fn a_pause_of_zero_does_not_repeat_requests_without_end() {
    let none = std::time::Duration::ZERO;
    let config = CoordinatorConfig {
        resend_after: none,
        resend_after_max: none,
        ..CoordinatorConfig::default()
    };
    let mut coordinator = Coordinator::new(NOW, config, Arc::new(AllPrepared));
    coordinator.step(NOW, Input::Epoch(Epoch(7))).unwrap();
    coordinator.begin(NOW, among(&[1, 2])).unwrap();
    effects(&mut coordinator);
    coordinator.step(SECOND, Input::Tick).unwrap();
    assert_eq!(asked(&effects(&mut coordinator)).len(), 2);
}
