//! Tests read-only transactions. A reader can evaluate such a transaction, or a replica can apply
//! it as a command. Both must give the same answer.

use conclave_api::etcdserverpb::{
    AlarmType, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use conclave_kv::{KvError, alarms::Alarm, command, feature::Feature, only_reads, stores::Seal};
use proptest::{collection::vec, prelude::*};
use prost::Message;

use crate::{
    harness::{Replica, range},
    properties::txn,
};

/// Replaces all writes of a transaction by reads at different revisions. The lowest revision is
/// three below `newest` and may be compacted. The highest revision is one above `newest`.
fn reading(txn: TxnRequest, newest: i64) -> TxnRequest {
    let read = |op: RequestOp| {
        let request = match op.request.unwrap() {
            Request::RequestPut(put) => {
                let revision = if put.lease == 0 { 0 } else { newest + 2 - put.lease };
                Request::RequestRange(RangeRequest {
                    key: put.key,
                    revision,
                    ..RangeRequest::default()
                })
            }
            Request::RequestDeleteRange(delete) => Request::RequestRange(RangeRequest {
                key: delete.key,
                range_end: delete.range_end,
                ..RangeRequest::default()
            }),
            Request::RequestTxn(nested) => Request::RequestTxn(reading(nested, newest)),
            range @ Request::RequestRange(_) => range,
        };
        RequestOp { request: Some(request) }
    };
    TxnRequest {
        compare: txn.compare,
        success: txn.success.into_iter().map(read).collect(),
        failure: txn.failure.into_iter().map(read).collect(),
    }
}

/// Runs `request` through a reader, and then as a command. Returns both answers, each as encoded
/// bytes or as the text of the error.
fn both(store: &mut Replica, request: &TxnRequest) -> [Result<Vec<u8>, String>; 2] {
    let read = store.reader.read_txn(request, store.reader.view());
    [read, store.txn(request)].map(|answer| {
        answer.map(|response| response.encode_to_vec()).map_err(|error| error.to_string())
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_reader_answers_like_the_log(
        steps in vec((txn(), txn(), 0..8_u8), 1..40),
        cache in prop::sample::select(vec![0, 1 << 20]),
    ) {
        let mut store = Replica::with_cache(cache);
        for (write, read, upkeep) in steps {
            // Ignore errors. Some random transactions are invalid, and an invalid transaction
            // changes nothing.
            let _ = store.txn(&write);
            let newest = store.reader.revision();
            match upkeep {
                0 => drop(store.compact(newest - 1)),
                1 => store.checkpoint(),
                2 => {
                    store.checkpoint();
                    store.unload();
                }
                _ => {}
            }
            let request = reading(read, newest);
            prop_assert!(only_reads(&request));
            let [read, logged] = both(&mut store, &request);
            prop_assert_eq!(read, logged, "{:?}", request);
            prop_assert_eq!(store.reader.revision(), newest);
        }
    }
}

fn then(request: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}

#[test]
fn alarms_and_seals_refuse_the_same_transactions_as_in_the_log() {
    let mut store = Replica::new();
    store.command(command::raise_feature_level(Feature::Stores.level())).unwrap();
    store.set("k", "v");
    let get = then(Request::RequestRange(range("k", "")));
    let nested = then(Request::RequestTxn(get.clone()));
    let refusals = |store: &mut Replica| {
        [&get, &nested].map(|request| {
            let [read, logged] = both(store, request);
            assert_eq!(read, logged);
            read.err()
        })
    };
    assert_eq!(refusals(&mut store), [None, None]);
    let alarm = Alarm { member: 3, kind: AlarmType::Corrupt.into(), ..Alarm::default() };
    store.command(command::raise_alarm(&alarm)).unwrap();
    let [flat, nested_too] = refusals(&mut store);
    assert!(flat.is_none() && nested_too.is_some(), "as in etcd");
    store.command(command::seal(Seal { version: 1, deleted: true })).unwrap();
    assert!(refusals(&mut store).iter().all(Option::is_some));
}

#[test]
fn a_reader_never_runs_a_transaction_with_a_write() {
    let mut store = Replica::new();
    let put = Request::RequestPut(crate::harness::put("k", "v"));
    let hidden = TxnRequest { failure: then(put).success, ..TxnRequest::default() };
    let write = then(Request::RequestTxn(hidden));
    assert!(!only_reads(&write));
    let refused = store.reader.read_txn(&write, store.reader.view());
    assert!(matches!(refused, Err(KvError::Malformed)));
    assert!(store.txn(&write).is_ok());
}

#[test]
fn a_view_is_outdated_after_the_compaction_of_its_revision() {
    let mut store = Replica::new();
    store.set("k", "1");
    let view = store.reader.view();
    store.set("k", "2");
    assert!(!store.reader.is_outdated(view));
    let found = store.reader.range_at(&range("k", ""), view).unwrap();
    assert_eq!((&found.kvs[0].value[..], found.header.unwrap().revision), (&b"1"[..], 2));
    store.compact(3).unwrap();
    assert!(store.reader.is_outdated(view));
    assert!(store.reader.range_at(&range("k", ""), view).is_err());
}
