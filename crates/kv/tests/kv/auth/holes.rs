//! Other systems had vulnerabilities in their permission checks. Each test names such a
//! vulnerability, and checks that this store does not have it.

use bytes::Bytes;
use conclave_api::{
    authpb::permission::Type::{Read, Readwrite, Write},
    errors::EtcdError::PermissionDenied,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request,
    },
};
use conclave_kv::{
    auth::Access,
    command::{self, Revision},
};

use super::store_for_ann;
use crate::harness::{bytes, put, range};

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn then(request: Request) -> TxnRequest {
    TxnRequest { success: vec![op(request)], ..TxnRequest::default() }
}

fn txn(request: &TxnRequest) -> Bytes {
    command::txn(Revision::Next, request)
}

/// CVE-2026-33343: the operations of a nested transaction were not checked.
#[test]
fn nested_transactions_are_checked() {
    let mut store = store_for_ann(&[(Readwrite, "a", "")]);
    for secret in [
        Request::RequestRange(range("secret", "")),
        Request::RequestPut(put("secret", "1")),
        Request::RequestDeleteRange(DeleteRangeRequest {
            key: bytes("secret"),
            ..DeleteRangeRequest::default()
        }),
    ] {
        let nested = then(Request::RequestTxn(then(Request::RequestTxn(then(secret)))));
        assert_eq!(store.run_as("ann", &txn(&nested)), Err(PermissionDenied));
        // The user needs permission for both branches. If permission for the chosen branch were
        // enough, a refusal would reveal which branch was chosen.
        let TxnRequest { compare, success, failure } = nested;
        let unchosen = TxnRequest { compare, success: failure, failure: success };
        assert_eq!(store.run_as("ann", &txn(&unchosen)), Err(PermissionDenied));
    }
    let compare = vec![Compare { key: bytes("secret"), ..Compare::default() }];
    let compares = then(Request::RequestTxn(TxnRequest { compare, ..TxnRequest::default() }));
    assert_eq!(store.run_as("ann", &txn(&compares)), Err(PermissionDenied));
    assert_eq!(store.reader.revision(), 1);
}

/// CVE-2026-44283: for a put in a transaction, two permissions were not checked: the permission to
/// read the previous value, and the permission to use the lease.
#[test]
fn a_put_in_a_transaction_is_checked_like_any_other() {
    let mut store = store_for_ann(&[(Write, "a", "")]);
    store.grant_lease(5);
    let of_root = PutRequest { lease: 5, ..put("secret", "1") };
    store.run_as("root", &command::put(Revision::Next, &of_root)).unwrap();
    for refused in
        [PutRequest { prev_kv: true, ..put("a", "1") }, PutRequest { lease: 5, ..put("a", "1") }]
    {
        let alone = command::put(Revision::Next, &refused);
        assert_eq!(store.run_as("ann", &alone), Err(PermissionDenied));
        let within = txn(&then(Request::RequestPut(refused)));
        assert_eq!(store.run_as("ann", &within), Err(PermissionDenied));
    }
    assert_eq!(store.run_as("ann", &txn(&then(Request::RequestPut(put("a", "1"))))), Ok(()));
}

/// CVE-2026-73499: a user with permission for a single key could also watch all keys after this
/// key.
#[test]
fn a_permission_for_one_key_reads_nothing_behind_it() {
    let store = store_for_ann(&[(Read, "k", "")]);
    let reads = |range_end: &str| {
        let (key, range_end) = (bytes("k"), bytes(range_end));
        let access = Access::Read { key: &key, range_end: &range_end };
        store.reader.authorize(Some(&store.caller("ann")), access).map(drop)
    };
    assert_eq!(reads(""), Ok(()));
    assert_eq!(reads("\0"), Err(PermissionDenied));
    assert_eq!(reads("l"), Err(PermissionDenied));
}

/// CVE-2023-32082: every user who asked for the time to live of a lease also got the names of the
/// lease's keys.
#[test]
fn the_keys_of_a_lease_are_shown_to_those_who_may_read_them() {
    let mut store = store_for_ann(&[(Write, "secret", "")]);
    store.grant_lease(5);
    let of_root = PutRequest { lease: 5, ..put("secret", "1") };
    store.run_as("root", &command::put(Revision::Next, &of_root)).unwrap();
    let keys = store.reader.lease_keys(store.reader.lease(5).unwrap().granted).unwrap();
    let ann = store.caller("ann");
    let reads = store.reader.authorize(Some(&ann), Access::ReadKeys(&keys)).map(drop);
    assert_eq!((reads, keys.len()), (Err(PermissionDenied), 1));
}
