//! Tests that a store refuses bad requests in transactions across stores. Also tests what happens
//! when the store reaches its limits.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        Command, TransactionStep, command::FeatureOperation, transaction_step::Step,
    },
    errors::EtcdError,
    etcdserverpb::{RangeRequest, TxnRequest, request_op::Request},
};
use conclave_kv::{
    KvError, Limits,
    across::{self, Answer, BYTES_MAX, PARTS_MAX, WAITING_MAX, validate_part},
    alarms::takes_space,
    command,
    feature::Feature,
};
use conclave_twopc::{Outcome, Patience, Proposal, Refusal, TxnId, Verdict};
use prost::Message;

use super::store::{Store, part, put, txn, writes};
use crate::harness::{Replica, bytes, error};

#[test]
fn below_the_feature_level_the_steps_have_no_effect() {
    let mut store = Replica::new();
    store.command(command::raise_feature_level(Feature::Transactions.level() - 1)).unwrap();
    let prepare = across::prepare(txn(1), &writes("a", "1"), Patience::None);
    assert_eq!(error(store.command(prepare)), EtcdError::NotCapable);
    store.set("a", "2");
}

#[test]
fn a_part_that_reads_an_old_revision_is_refused() {
    let old = RangeRequest { key: bytes("a"), revision: 2, ..RangeRequest::default() };
    let nested = part([], [Request::RequestTxn(part([], [], [Request::RequestRange(old)]))], []);
    let error = validate_part(&nested, &Limits::default()).unwrap_err();
    assert!(error.to_string().contains("reads only the newest revision"), "{error}");
    let mut store = Store::new();
    assert!(matches!(store.prepare(txn(1), &nested), Answer::Refused(Refusal::Rejected(_))));
}

#[test]
fn malformed_steps_are_refused() {
    let mut store = Store::new();
    let step = |step| {
        let operation = FeatureOperation::TransactionStep(Box::new(TransactionStep { step }));
        let command = Command { feature_operation: Some(operation), ..Command::default() };
        Bytes::from(command.encode_to_vec())
    };
    let no_epoch = TxnId::default();
    let decide = |txn, floor| {
        let verdict = Verdict::Outcome(Outcome::Abort);
        across::decide(&Proposal { txn, floor, listeners: Vec::new(), verdict }, None)
    };
    for payload in [
        step(None),
        step(Some(Step::Prepare(Default::default()))),
        step(Some(Step::Finish(Default::default()))),
        step(Some(Step::Decide(Default::default()))),
        step(Some(Step::Resolve(Default::default()))),
        step(Some(Step::Forget(Default::default()))),
        across::prepare(no_epoch, &writes("a", "1"), Patience::None),
        decide(txn(1), txn(2)),
        decide(txn(1), no_epoch),
    ] {
        let id = store.propose(payload);
        let reply = store.reply(id).unwrap();
        assert!(matches!(Answer::decode(&reply), Err(KvError::Malformed)), "{reply:?}");
    }
    for reply in [&b""[..], b"\x09", b"\x09\xff", b"\x05"] {
        assert!(Answer::decode(&Bytes::from_static(reply)).is_err(), "{reply:?}");
    }
    assert!(store.replica.reader.prepared().is_empty());
}

#[test]
fn parts_and_commands_beyond_the_limits_are_refused() {
    let mut store = Store::new();
    for sequence in 1..=PARTS_MAX as u64 {
        store.prepared(txn(sequence), &writes(&sequence.to_string(), "1"));
    }
    let next = txn(PARTS_MAX as u64 + 1);
    assert_eq!(store.prepare(next, &writes("a", "1")), Answer::Refused(Refusal::Full));
    let waiting: Vec<_> = (0..WAITING_MAX).map(|_| store.put("1", "2")).collect();
    let refused = store.put("1", "3");
    assert_eq!(error(store.outcome(refused).unwrap()), EtcdError::TooManyRequests);
    let free = store.put("a", "2");
    assert!(store.outcome(free).unwrap().is_ok());
    store.abort(txn(1));
    assert!(waiting.into_iter().all(|id| store.outcome(id).is_some_and(|outcome| outcome.is_ok())));
    assert!(matches!(store.prepare(next, &writes("1", "1")), Answer::Prepared(_)));
}

#[test]
fn parts_with_too_many_bytes_together_are_refused() {
    let mut store = Store::new();
    let value = "x".repeat(BYTES_MAX / 8);
    let large = |key: &str| part([], [put(key, &value)], []);
    for sequence in 1..8 {
        store.prepared(txn(sequence), &large(&sequence.to_string()));
    }
    assert_eq!(store.prepare(txn(8), &large("8")), Answer::Refused(Refusal::Full));
    store.abort(txn(1));
    assert!(matches!(store.prepare(txn(9), &large("8")), Answer::Prepared(_)));
}

#[test]
fn only_a_part_with_a_put_takes_space() {
    let takes_space = |part| takes_space(&across::prepare(txn(1), &part, Patience::None));
    assert!(takes_space(writes("a", "1")));
    assert!(!takes_space(TxnRequest::default()));
}
