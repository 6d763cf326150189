//! Tests how a store prepares its part of a transaction across stores. The tests cover the checks
//! before the store promises to carry out the part. They also cover the later commit or abort.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{PutRequest, request_op::Request},
};
use conclave_kv::{
    across::{self, Answer, Branch, refusal_in, rejection},
    command,
    stores::Seal,
};
use conclave_twopc::{Outcome, Patience, Refusal, Rule};

use super::store::{
    Store, commit, delete, get, is, part, put, put_leased, reads, txn, value_read, writes,
};
use crate::harness::bytes;

#[test]
fn a_commit_runs_the_chosen_branch_at_the_next_revision() {
    let mut store = Store::new();
    let before = store.replica.set("a", "1");
    let request = part([is("a", "1")], [put("a", "2"), get("a")], [put("a", "3")]);
    let vote = store.prepared(txn(1), &request);
    assert_eq!(Branch.outcome(&bytes(""), &[vote]), commit("success"));
    assert_eq!(store.replica.reader.revision(), before, "a promise changes no key");
    let response = store.commit(txn(1), "success");
    assert!(response.succeeded);
    assert_eq!(response.header.unwrap().revision, before + 1);
    assert_eq!(response.responses.len(), 2);
    assert_eq!(store.texts(), ["a=2"]);

    store.prepared(txn(2), &request);
    let response = store.commit(txn(2), "failure");
    assert!(!response.succeeded, "another store's comparison did not hold");
    assert_eq!(store.texts(), ["a=3"]);
}

/// The payload of an entry can be a small slice of a large buffer from the network.
#[test]
fn a_prepared_part_does_not_keep_the_buffer_of_its_entry_in_memory() {
    let small = writes("a", "1");
    let nested = part([], [Request::RequestTxn(small.clone())], []);
    for request in [small, nested] {
        let mut store = Store::new();
        let buffer: Arc<[u8]> = across::prepare(txn(1), &request, Patience::None)[..].into();
        let answer = store.step(Bytes::from_owner(Arc::clone(&buffer)));
        assert!(matches!(answer, Answer::Prepared(_)), "{answer:?}");
        // The harness keeps the entry in its log, so replace the payload there with a copy.
        store.replica.log.last_mut().unwrap().payload = Bytes::copy_from_slice(&buffer);
        assert_eq!(Arc::strong_count(&buffer), 1);
        store.commit(txn(1), "success");
        assert_eq!(store.texts(), ["a=1"]);
    }
}

#[test]
fn an_abort_changes_nothing_and_a_repeated_outcome_has_no_second_effect() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "1"));
    store.abort(txn(1));
    store.abort(txn(1));
    store.prepared(txn(2), &writes("b", "1"));
    store.commit(txn(2), "success");
    let again = across::finish(txn(2), &commit("success"));
    assert_eq!(store.step(again), Answer::Finished(None));
    let unknown = across::finish(txn(3), &commit("success"));
    assert_eq!(store.step(unknown), Answer::NotPrepared);
    assert_eq!(store.texts(), ["b=1"]);
    assert_eq!(store.prepare(txn(2), &writes("b", "2")), Answer::Refused(Refusal::Late));
    assert!(store.replica.reader.prepared().is_empty());
}

#[test]
fn an_abort_before_the_request_to_prepare_leaves_no_lock() {
    let mut store = Store::new();
    store.abort(txn(1));
    assert_eq!(store.prepare(txn(1), &writes("a", "1")), Answer::Refused(Refusal::Late));
    assert!(store.replica.reader.prepared().is_empty());
}

#[test]
fn a_repeated_request_to_prepare_gets_the_same_vote() {
    let mut store = Store::new();
    let first = store.prepared(txn(1), &part([is("a", "1")], [], []));
    assert_eq!(store.prepared(txn(1), &part([is("a", "1")], [], [])), first);
    let prepared = store.replica.reader.prepared();
    assert_eq!((prepared.len(), prepared[0].txn, prepared[0].locks), (1, txn(1), 1));
    assert_eq!(prepared[0].first_key, "a");
}

/// A store must report its errors before the decision. If it found an error later, the other stores
/// would apply their parts, but this store would not.
#[test]
fn the_vote_contains_the_errors_of_both_branches() {
    let mut store = Store::new();
    let keep_value = |key| {
        Request::RequestPut(PutRequest {
            key: bytes(key),
            ignore_value: true,
            ..PutRequest::default()
        })
    };
    let request = part([is("a", "1")], [keep_value("missing")], [put_leased("b", 7)]);
    let differs = store.prepared(txn(1), &request);
    store.abort(txn(1));
    store.replica.set("a", "1");
    let holds = store.prepared(txn(2), &request);
    store.abort(txn(2));
    let (yes, no) = (bytes(""), store.prepared(txn(3), &part([is("a", "2")], [], [])));
    for (votes, expected) in [
        ([yes.clone(), holds.clone()], EtcdError::KeyNotFound),
        ([yes, differs], EtcdError::LeaseNotFound),
        ([no, holds], EtcdError::LeaseNotFound),
    ] {
        assert_eq!(Branch.outcome(&bytes(""), &votes), Outcome::Abort);
        let (at, error) = refusal_in(&votes).unwrap();
        assert_eq!((at, error.etcd()), (1, Some(expected)));
    }
}

#[test]
fn nested_transactions_are_judged_and_run_like_in_an_ordinary_transaction() {
    let mut store = Store::new();
    store.replica.set("a", "1");
    let nested = part([is("a", "1")], [put("b", "then")], [put("b", "else")]);
    let outer = part([], [Request::RequestTxn(nested), get("a")], []);
    store.prepared(txn(1), &outer);
    store.commit(txn(1), "success");
    assert_eq!(store.texts(), ["a=1", "b=then"]);
}

#[test]
fn a_part_that_only_reads_needs_no_delivery_but_still_gets_its_answer() {
    let mut store = Store::new();
    let revision = store.replica.set("a", "1");
    match store.prepare(txn(1), &reads("a")) {
        Answer::Prepared(vote) => assert!(vote.read_only),
        other => panic!("{other:?}"),
    }
    let response = store.commit(txn(1), "success");
    assert_eq!(value_read(&response), Some(&b"1"[..]));
    assert_eq!(response.header.unwrap().revision, revision);
    match store.prepare(txn(2), &part([], [get("a")], [delete("a", "")])) {
        Answer::Prepared(vote) => assert!(!vote.read_only, "the other branch writes"),
        other => panic!("{other:?}"),
    }
}

/// A store is deleted after it has prepared a transaction. The other stores still apply the
/// outcome, so the deleted store must apply it too.
#[test]
fn a_sealed_store_prepares_nothing_but_carries_out_outcomes() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "1"));
    store.replica.command(command::seal(Seal { version: 1, deleted: true })).unwrap();
    match store.prepare(txn(2), &writes("b", "1")) {
        Answer::Refused(Refusal::Rejected(why)) => {
            assert_eq!(rejection(&why).etcd(), Some(EtcdError::Stopped));
        }
        other => panic!("{other:?}"),
    }
    store.commit(txn(1), "success");
    assert_eq!(store.texts(), ["a=1"]);
}
