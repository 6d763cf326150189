//! Checks that a replica builds no more of an answer than it needs, and that the stored outcomes do
//! not depend on this.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    request_op::Request,
};
use conclave_kv::{
    ANSWER_BYTES_MAX, ClientId, KvError, Limits, Reply, RequestId,
    across::{self, Answer},
    command::{self, Revision},
    validate::validate_txn,
};
use proptest::{collection::vec, prelude::*};
use prost::Message;

use crate::{
    across::{
        deciding::{anchor, decision, last_agent},
        store::{self, commit, txn, writes},
    },
    harness::{Replica, put, range},
    model::Model,
    properties,
};

pub(crate) fn all_of(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

pub(crate) fn named(sequence: u64, command: &Bytes) -> Bytes {
    command::identified(command, RequestId { client: ClientId(1), sequence })
}

/// The stored outcomes of requests, and the stored decisions of transactions across stores.
pub(crate) fn stored(replica: &mut Replica) -> Vec<(Bytes, Bytes)> {
    replica.checkpoint();
    let view = replica.store.view();
    let pairs = view.scan(Bound::Unbounded).map(Result::unwrap);
    pairs.filter(|(key, _)| matches!(key[0], b'o' | b'x')).collect()
}

/// The bytes that the first release stores for this complete answer.
fn released_outcome(response: &TxnResponse) -> Vec<u8> {
    let answer = [&[3][..], &response.encode_to_vec()].concat();
    let revision = response.header.as_ref().unwrap().revision;
    if answer.len() <= 4096 {
        answer
    } else {
        [&[0, 0xff, 6][..], &revision.to_be_bytes()].concat()
    }
}

fn check_outcome(puts: &[PutRequest], request: &TxnRequest) {
    let (mut asked, mut other, mut model) = (Replica::new(), Replica::new(), Model::new());
    for put in puts {
        assert_eq!(asked.put(put.clone()).ok(), model.put(put).ok());
    }
    let answer = asked.command(named(1, &command::txn(Revision::Next, request)));
    other.follow(&asked.log);
    let outcomes = stored(&mut other);
    assert_eq!(outcomes, stored(&mut asked));
    assert_eq!(other.reader.hash().unwrap(), asked.reader.hash().unwrap());
    if validate_txn(request, &Limits::default()).is_ok()
        && let Ok(expected) = model.txn(request)
    {
        assert_eq!(outcomes[0].1, released_outcome(&expected));
        assert_eq!(answer.unwrap(), Reply::Txn(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_replica_stores_the_outcome_of_the_first_release(
        puts in vec((properties::put(), 0..ANSWER_BYTES_MAX), 4..16),
        read in properties::range(),
        nested in properties::txn(),
    ) {
        let sized = |(put, bytes): (PutRequest, usize)| PutRequest {
            key: put.key,
            value: vec![bytes as u8; bytes].into(),
            ..PutRequest::default()
        };
        let read = Request::RequestRange(RangeRequest { revision: 0, ..read });
        let puts: Vec<_> = puts.into_iter().map(sized).collect();
        check_outcome(&puts, &all_of([read, Request::RequestTxn(nested)]));
    }
}

#[test]
fn an_outcome_is_kept_up_to_the_last_byte_that_fits() {
    let small = (b'b'..=b'y').map(|key| put(&char::from(key).to_string(), ""));
    for bytes in ANSWER_BYTES_MAX - 340..ANSWER_BYTES_MAX - 260 {
        let puts: Vec<_> = small.clone().chain([put("a", &"x".repeat(bytes))]).collect();
        check_outcome(&puts, &all_of([Request::RequestRange(range("a", "z"))]));
    }
}

const KEYS: usize = 36;

/// Writes [`KEYS`] values of 1 MiB. Keys, revisions and values have three different orders.
fn large_values() -> impl Iterator<Item = PutRequest> {
    (0..KEYS).map(|at| PutRequest {
        value: vec![(at % 5) as u8; 1 << 20].into(),
        ..put(&format!("k{:02}", at * 7 % KEYS), "")
    })
}

#[test]
fn sorts_limits_and_filters_work_across_pages() {
    let (mut replica, mut model) = (Replica::with_cache(0), Model::new());
    for put in large_values() {
        assert_eq!(replica.put(put.clone()).ok(), model.put(&put).ok());
    }
    replica.checkpoint();
    for (sort_target, sort_order) in (0..5).flat_map(|of| [(of, 0), (of, 1), (of, 2)]) {
        for (limit, min_mod_revision, keys_only) in [(0, 9, false), (2, 0, true), (17, 9, false)] {
            let request = RangeRequest {
                sort_target,
                sort_order,
                limit,
                min_mod_revision,
                keys_only,
                ..range("k", "l")
            };
            assert!(
                replica.range(request.clone()).ok() == model.range(&request).ok(),
                "{request:?}"
            );
        }
    }
}

#[test]
fn a_replica_without_a_client_reads_one_page_of_a_large_answer() {
    let (mut store, first, _) = anchor();
    large_values().for_each(|put| drop(store.replica.put(put).unwrap()));
    let mut other = Replica::with_cache(0);
    other.follow(&store.replica.log);
    other.checkpoint();
    let list = || Request::RequestRange(range("k", "l"));
    let sorted = RangeRequest { sort_order: 2, limit: 30, ..range("k", "l") };
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let replace =
        |at| Request::RequestPut(PutRequest { prev_kv: true, ..put(&format!("k{at}"), "") });
    let request = |ops: Vec<Request>| command::txn(Revision::Next, &all_of(ops));
    for command in [
        named(1, &request(vec![Request::RequestTxn(all_of([list()])), store::put("a", "1")])),
        named(2, &request(vec![Request::RequestRange(sorted), store::put("a", "2")])),
        last_agent(first, vec![], &all_of([list(), store::put("a", "3")])),
        named(3, &request((10..25).map(replace).collect())),
        named(4, &command::delete_range(Revision::Next, &delete)),
    ] {
        let (id, before) = (store.propose(command), other.reader.stats().engine_reads);
        assert!(store.reply(id).unwrap().len() > 15 << 20, "the client gets its whole answer");
        other.follow(&store.replica.log);
        let reads = other.reader.stats().engine_reads - before;
        assert!((1..=8).contains(&reads), "{id:?} has read {reads} values");
    }
    assert_eq!(other.texts("\0", "\0", 0), ["a=3"]);
    assert_eq!(stored(&mut other), stored(&mut store.replica));
}

#[test]
fn commands_with_too_large_answers_take_effect_even_after_a_wait() {
    let (mut store, first, _) = anchor();
    large_values().for_each(|put| drop(store.replica.put(put).unwrap()));
    let lists = |count, key| {
        let lists = vec![Request::RequestRange(range("k", "l")); count];
        all_of(lists.into_iter().chain([store::put(key, "1")]))
    };
    store.prepared(txn(1), &lists(1, "a"));
    assert_eq!(store.commit(txn(1), "success").responses.len(), 2, "one list has no limit");
    store.prepared(txn(2), &lists(2, "b"));
    assert!(store.step(across::finish(txn(2), &commit("success"))) == Answer::Finished(None));

    store.prepared(txn(3), &writes("k", "locked"));
    let ordinary = store.propose(named(1, &command::txn(Revision::Next, &lists(9, "c"))));
    let deciding = store.propose(last_agent(first, vec![], &lists(2, "d")));
    assert_eq!(store.postponed.len(), 2);
    let next = store.replica.reader.revision() + 1;
    store.abort(txn(3));
    let error = store.outcome(ordinary).unwrap().err();
    assert!(matches!(error, Some(KvError::AnswerNotKept { revision }) if revision == next));
    let own = TxnResponse::decode(decision(store.answer(deciding)).1.unwrap()).unwrap();
    assert!(own.succeeded && own.responses.is_empty());

    let mut other = Replica::new();
    other.follow(&store.replica.log);
    for replica in [&store.replica, &other] {
        assert_eq!(replica.texts("a", "e", 0), ["a=1", "b=1", "c=1", "d=1"]);
    }
    assert_eq!(stored(&mut other), stored(&mut store.replica));
}

#[test]
fn large_answers_of_one_batch_do_not_add_up() {
    let (mut store, ..) = anchor();
    large_values().for_each(|put| drop(store.replica.put(put).unwrap()));
    store.prepared(txn(1), &writes("k", "locked"));
    let list =
        |end| command::txn(Revision::Next, &all_of([Request::RequestRange(range("k", end))]));
    let large: Vec<_> = (0..12).map(|_| store.propose(list("l"))).collect();
    let short = store.propose(list("k01"));
    store.abort(txn(1));
    assert_eq!(large.into_iter().filter(|id| store.outcome(*id).unwrap().is_ok()).count(), 8);
    assert!(store.outcome(short).unwrap().is_ok());
    assert!(store.replica.command(list("l")).is_ok(), "the next batch has a new budget");
}
