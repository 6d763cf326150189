//! Tests how the *anchor* of a transaction decides the outcome. The anchor is the store that
//! records the decision in its log. In some tests, the anchor also has its own part in the
//! transaction.

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{TxnRequest, TxnResponse},
};
use conclave_kv::{
    across::{self, Answer, refusal_in, rejection},
    command,
    stores::Seal,
};
use conclave_twopc::{
    Decision, Epoch, LogRefusal, Outcome, ParticipantId, Proposal, Refusal, TxnId, Verdict,
};
use prost::Message;

use super::store::{Store, commit, get, is, part, put, put_leased, txn, value_read, writes};

const LOG: u32 = 3;

/// Returns a store that has assigned an epoch to a coordinator. Also returns the ids of two
/// transactions of this epoch.
pub(crate) fn anchor() -> (Store, TxnId, TxnId) {
    let mut store = Store::new();
    assert_eq!(store.step(across::open_epoch(LOG, b"me")), Answer::Epoch(Epoch::of_log(LOG, 1)));
    let txn = |sequence| TxnId { epoch: Epoch::of_log(LOG, 1), sequence };
    (store, txn(1), txn(2))
}

fn proposal(txn: TxnId, verdict: Verdict) -> Proposal {
    Proposal { txn, floor: txn, listeners: vec![ParticipantId(1).into()], verdict }
}

/// A request that asks the anchor to decide a transaction in which the anchor has its own part.
pub(crate) fn last_agent(txn: TxnId, votes: Vec<Bytes>, own: &TxnRequest) -> Bytes {
    let verdict = Verdict::LastAgent { part: Bytes::new(), terms: Bytes::new(), votes };
    across::decide(&proposal(txn, verdict), Some(own))
}

fn abort(txn: TxnId) -> Bytes {
    across::decide(&proposal(txn, Verdict::Outcome(Outcome::Abort)), None)
}

pub(crate) fn decision(answer: Option<Answer>) -> (Outcome, Option<Bytes>) {
    match answer {
        Some(Answer::Decided(Decision { outcome, own })) => (outcome, own),
        other => panic!("{other:?}"),
    }
}

/// The vote of a store whose comparison does not hold.
fn no() -> Bytes {
    Store::new().prepared(txn(1), &part([is("missing", "")], [], []))
}

#[test]
fn the_decision_and_the_own_part_are_one_entry() {
    let (mut store, first, second) = anchor();
    let request = part([], [put("a", "then"), get("a")], [put("a", "else")]);
    let (outcome, own) = decision(Some(store.step(last_agent(first, vec![], &request))));
    assert_eq!(outcome, commit("success"));
    let response = TxnResponse::decode(own.clone().unwrap()).unwrap();
    assert!(response.succeeded && response.responses.len() == 2);
    assert_eq!(store.texts(), ["a=then"]);
    let again = decision(Some(store.step(last_agent(first, vec![], &request))));
    assert_eq!(again, (outcome, own), "a repeated request runs nothing");
    assert_eq!(store.replica.reader.revision(), response.header.unwrap().revision);

    let (outcome, _) = decision(Some(store.step(last_agent(second, vec![no()], &request))));
    assert_eq!(outcome, commit("failure"));
    assert_eq!(store.texts(), ["a=else"]);
    let listed = store.replica.reader.commits(TxnId::default(), 9);
    assert_eq!(listed.iter().map(|commit| commit.txn).collect::<Vec<_>>(), [first, second]);
    assert_eq!(store.replica.reader.unfinished(Epoch(0), TxnId::default(), 9), []);
    store.step(across::forget(&[first, second], TxnId { sequence: 3, ..first }));
    assert!(store.replica.reader.commits(TxnId::default(), 9).is_empty());
}

#[test]
fn a_transaction_aborts_if_the_anchor_cannot_run_the_branch() {
    let (mut store, first, _) = anchor();
    let request = part([], [put_leased("a", 7)], []);
    let (outcome, own) = decision(Some(store.step(last_agent(first, vec![], &request))));
    assert_eq!(outcome, Outcome::Abort);
    let (at, error) = refusal_in(&[Bytes::new(), own.unwrap()]).unwrap();
    assert_eq!((at, error.etcd()), (1, Some(EtcdError::LeaseNotFound)));
    assert!(store.replica.reader.commits(TxnId::default(), 9).is_empty());
    assert!(store.texts().is_empty());
}

#[test]
fn the_first_decision_stands() {
    let (mut store, first, second) = anchor();
    assert_eq!(decision(Some(store.step(across::resolve(first)))).0, Outcome::Abort);
    let late = store.step(last_agent(first, vec![], &writes("a", "1")));
    assert_eq!(decision(Some(late)).0, Outcome::Abort);
    store.step(last_agent(second, vec![], &writes("b", "1")));
    assert_eq!(decision(Some(store.step(abort(second)))).0, commit("success"));
    assert_eq!(decision(Some(store.step(across::resolve(second)))).0, commit("success"));
    assert_eq!(store.texts(), ["b=1"]);
}

/// A store can be the anchor of transaction A and an ordinary participant of transaction B. This
/// happens if B also involves a store with a higher id. B can then hold locks that the anchor of A
/// needs for its decision.
#[test]
fn a_decision_waits_for_the_locks_of_its_part() {
    let (mut store, first, _) = anchor();
    store.replica.set("a", "0");
    store.prepared(txn(1), &writes("a", "1"));
    let request = part([is("a", "1")], [get("a"), put("b", "1")], []);
    let waiting = store.propose(last_agent(first, vec![], &request));
    let again = store.propose(last_agent(first, vec![], &request));
    let asking = store.propose(across::resolve(first));
    assert!(store.answer(waiting).is_none() && store.answer(asking).is_none());
    store.commit(txn(1), "success");
    let (outcome, own) = decision(store.answer(waiting));
    assert_eq!(outcome, commit("success"), "the comparison holds only after the wait");
    assert_eq!(value_read(&TxnResponse::decode(own.clone().unwrap()).unwrap()), Some(&b"1"[..]));
    assert_eq!(decision(store.answer(again)), (outcome.clone(), own));
    assert_eq!(decision(store.answer(asking)).0, outcome);
    let free = store.put("a", "2");
    assert!(store.outcome(free).is_some(), "the locks are released with the decision");
}

#[test]
fn an_abort_ends_the_wait_of_a_decision() {
    let (mut store, first, second) = anchor();
    store.prepared(txn(1), &writes("a", "1"));
    let waiting = store.propose(last_agent(first, vec![], &writes("a", "2")));
    let other = store.propose(last_agent(second, vec![], &writes("a", "3")));
    let write = store.put("a", "4");
    assert_eq!(decision(Some(store.step(abort(first)))).0, Outcome::Abort);
    assert_eq!(decision(store.answer(waiting)).0, Outcome::Abort);
    assert_eq!(store.step(across::end_epoch(first.epoch)), Answer::Done);
    assert_eq!(store.answer(other), Some(Answer::LogRefused(LogRefusal::EpochEnded)));
    store.abort(txn(1));
    assert!(store.outcome(write).is_some());
    assert_eq!(store.texts(), ["a=4"]);
}

/// A transaction id must contain the number of its anchor's log, because every log counts its
/// epochs from 1. Without the log number, two transactions could get the same id. A vote in one
/// transaction would then also count in the other.
#[test]
fn transactions_of_two_anchors_have_different_ids() {
    let (mut other, mut participant) = (Store::new(), Store::new());
    let (_, first, _) = anchor();
    let Answer::Epoch(epoch) = other.step(across::open_epoch(LOG + 1, b"me")) else { panic!() };
    let twin = TxnId { epoch, sequence: first.sequence };
    participant.prepared(first, &writes("a", "1"));
    participant.prepared(twin, &writes("b", "1"));
    participant.abort(first);
    participant.commit(twin, "success");
    assert_eq!(participant.texts(), ["b=1"]);
}

#[test]
fn a_coordinator_that_restarts_takes_over_its_commits_and_ends_its_epoch() {
    let (mut store, first, second) = anchor();
    store.step(last_agent(first, vec![], &writes("a", "1")));
    let Answer::Epoch(epoch) = store.step(across::open_epoch(LOG, b"me")) else { panic!() };
    assert_eq!(epoch, Epoch::of_log(LOG, 2));
    let taken = store.replica.reader.unfinished(epoch, TxnId::default(), 9);
    assert_eq!((taken.len(), taken[0].txn), (1, first));
    let late = store.step(last_agent(second, vec![], &writes("b", "1")));
    assert_eq!(late, Answer::LogRefused(LogRefusal::EpochEnded));
    assert_eq!(store.texts(), ["a=1"]);
}

#[test]
fn a_sealed_store_decides_nothing_with_its_own_part_but_still_answers() {
    let (mut store, first, second) = anchor();
    store.step(last_agent(first, vec![], &writes("a", "1")));
    store.replica.command(command::seal(Seal { version: 1, deleted: true })).unwrap();
    match store.step(last_agent(second, vec![], &writes("b", "1"))) {
        Answer::LogRefused(LogRefusal::OwnPart(Refusal::Rejected(why))) => {
            assert_eq!(rejection(&why).etcd(), Some(EtcdError::Stopped));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(decision(Some(store.step(across::resolve(first)))).0, commit("success"));
    assert_eq!(decision(Some(store.step(across::resolve(second)))).0, Outcome::Abort);
}

#[test]
fn a_repeated_decision_keeps_only_a_small_response() {
    let (mut store, first, _) = anchor();
    store.replica.set("large", &"x".repeat(10_000));
    let request = part([], [get("large")], []);
    let responses = |answer| {
        let response = TxnResponse::decode(decision(Some(answer)).1.unwrap()).unwrap();
        (response.header.is_some(), response.succeeded, response.responses.len())
    };
    assert_eq!(responses(store.step(last_agent(first, vec![], &request))), (true, true, 1));
    assert_eq!(responses(store.step(last_agent(first, vec![], &request))), (true, true, 0));
}

#[test]
fn a_log_without_epochs_decides_nothing() {
    let mut store = Store::new();
    let late = store.step(last_agent(txn(1), vec![], &writes("a", "1")));
    assert_eq!(late, Answer::LogRefused(LogRefusal::EpochEnded));
    let foreign = store.step(across::resolve(txn(1)));
    assert_eq!(foreign, Answer::LogRefused(LogRefusal::EpochEnded), "another log may know it");
}
