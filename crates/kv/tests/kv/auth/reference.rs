//! Compares the store's permission checks with a simple model, which checks every key separately.

use std::collections::HashSet;

use bytes::Bytes;
use conclave_api::{
    authpb::permission::Type::{self, Read, Readwrite, Write},
    errors::EtcdError::{self, PermissionDenied},
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        request_op::Request,
    },
};
use conclave_kv::{
    auth::Access,
    command::{self, Revision},
};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::store_for_ann;
use crate::harness::{Replica, bytes, put, range};

/// Each range in the test starts at one of `FIRSTS` and ends at one of `ENDS`.
const FIRSTS: [&str; 6] = ["\0", "a", "b", "b\0", "c", "d"];
const ENDS: [&str; 7] = ["", "\0", "a", "b", "b\0", "c", "d"];
/// The only keys that the test checks. These keys are enough: any other key belongs to exactly the
/// same ranges as the nearest smaller key in this list.
const KEYS: [&str; 11] = ["\0", "\0\0", "a", "a\0", "b", "b\0", "b\0\0", "c", "c\0", "d", "d\0"];
/// The id of the lease to which root attaches keys.
const LEASE: i64 = 5;

#[derive(Clone, Debug)]
struct Reference {
    permissions: Vec<(Type, &'static str, &'static str)>,
    lease_keys: Vec<&'static str>,
}

fn is_in(key: &str, first: &str, range_end: &str) -> bool {
    match range_end {
        "" => key == first,
        "\0" => key >= first,
        end => key >= first && key < end,
    }
}

impl Reference {
    /// A range is permitted if all of its keys are permitted. The key `first` must be permitted
    /// even if the range is empty.
    fn may(&self, wanted: Type, first: &str, range_end: &str) -> bool {
        let may = |key: &str| {
            let allows = |(allowed, first, end): &(Type, &str, &str)| {
                (*allowed == wanted || *allowed == Readwrite) && is_in(key, first, end)
            };
            self.permissions.iter().any(allows)
        };
        may(first) && KEYS.iter().filter(|key| is_in(key, first, range_end)).all(|key| may(key))
    }

    fn may_put(&self, PutRequest { key, lease, prev_kv, .. }: &PutRequest) -> bool {
        let key = text(key);
        self.may(Write, key, "")
            && (!prev_kv || self.may(Read, key, ""))
            && (*lease != LEASE || self.lease_keys.iter().all(|key| self.may(Write, key, "")))
    }

    fn may_delete(&self, request: &DeleteRangeRequest) -> bool {
        let (key, range_end) = (text(&request.key), text(&request.range_end));
        self.may(Write, key, range_end) && (!request.prev_kv || self.may(Read, key, range_end))
    }

    fn may_txn(&self, txn: &TxnRequest) -> bool {
        let compares =
            txn.compare.iter().all(|of| self.may(Read, text(&of.key), text(&of.range_end)));
        let ops =
            txn.success.iter().chain(&txn.failure).all(|op| match op.request.as_ref().unwrap() {
                Request::RequestRange(of) => self.may(Read, text(&of.key), text(&of.range_end)),
                Request::RequestPut(put) => self.may_put(put),
                Request::RequestDeleteRange(delete) => self.may_delete(delete),
                Request::RequestTxn(nested) => self.may_txn(nested),
            });
        compares && ops
    }
}

fn text(bytes: &Bytes) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn first() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&FIRSTS[..])
}

fn range_end() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&ENDS[..])
}

fn reference() -> impl Strategy<Value = Reference> {
    let allowed = prop::sample::select(&[Read, Write, Readwrite, Readwrite][..]);
    let permission = (allowed, first(), range_end())
        .prop_filter("an empty range", |(_, first, end)| {
            KEYS.iter().any(|key| is_in(key, first, end))
        });
    (vec(permission, 0..6), vec(first(), 0..3)).prop_map(|(mut permissions, lease_keys)| {
        // If a permission is granted again for the same range, it replaces the old one. So keep
        // only the last permission for each range.
        permissions.reverse();
        let mut seen = HashSet::new();
        permissions.retain(|&(_, first, end)| seen.insert((first, end)));
        Reference { permissions, lease_keys }
    })
}

fn op() -> BoxedStrategy<RequestOp> {
    let range = |(key, range_end)| RangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        ..RangeRequest::default()
    };
    let delete = |(key, range_end, prev_kv)| DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        prev_kv,
    };
    let lease = prop::sample::select(&[0, 0, LEASE][..]);
    let written = |(key, lease, prev_kv)| PutRequest { lease, prev_kv, ..put(key, "v") };
    let leaf = prop_oneof![
        (first(), range_end()).prop_map(move |of| Request::RequestRange(range(of))),
        (first(), lease, any::<bool>()).prop_map(move |of| Request::RequestPut(written(of))),
        (first(), range_end(), any::<bool>())
            .prop_map(move |of| Request::RequestDeleteRange(delete(of))),
    ]
    .prop_map(|request| RequestOp { request: Some(request) });
    leaf.prop_recursive(4, 12, 3, |op| {
        txn(op).prop_map(|txn| RequestOp { request: Some(Request::RequestTxn(txn)) })
    })
    .boxed()
}

fn txn(op: BoxedStrategy<RequestOp>) -> impl Strategy<Value = TxnRequest> {
    let compare = (first(), range_end()).prop_map(|(key, range_end)| Compare {
        key: bytes(key),
        range_end: bytes(range_end),
        ..Compare::default()
    });
    (vec(compare, 0..2), vec(op.clone(), 0..3), vec(op, 0..2))
        .prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
}

fn store_of(Reference { permissions, lease_keys }: &Reference) -> Replica {
    let mut store = store_for_ann(permissions);
    store.grant_lease(LEASE);
    for key in lease_keys {
        let attached = PutRequest { lease: LEASE, ..put(key, "v") };
        store.run_as("root", &command::put(Revision::Next, &attached)).unwrap();
    }
    store
}

/// The keys that are attached to the lease.
fn keys_of_lease(store: &Replica) -> Vec<&'static str> {
    let all = store.range(range("\0", "\0")).unwrap().kvs;
    let is_attached = |key: &&str| all.iter().any(|kv| kv.key == *key && kv.lease == LEASE);
    KEYS.into_iter().filter(is_attached).collect()
}

fn verdict(is_permitted: bool) -> Result<(), EtcdError> {
    if is_permitted { Ok(()) } else { Err(PermissionDenied) }
}

/// Number of transactions that run on one store.
const TRANSACTIONS: usize = 40;

/// By default, the test runs the same few thousand transactions each time. The command
/// `cargo xtask prove users` sets `PROPTEST_CASES`. The test then runs a million random
/// transactions.
fn config() -> ProptestConfig {
    let is_proof = std::env::var_os("PROPTEST_CASES").is_some();
    let rng_seed = if is_proof { RngSeed::Random } else { RngSeed::Fixed(1) };
    ProptestConfig { failure_persistence: None, rng_seed, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn nested_transactions_get_the_verdict_of_the_reference(
        mut reference in reference(),
        txns in vec(txn(op()), TRANSACTIONS),
    ) {
        let mut store = store_of(&reference);
        for txn in txns {
            let revision = store.reader.revision();
            let caller = store.caller("ann");
            let read = store.reader.authorize_txn(Some(&caller), &txn).map(drop);
            prop_assert_eq!(read, verdict(reference.may_txn(&txn)), "without the log: {:?}", txn);
            let outcome = store.run_as("ann", &command::txn(Revision::Next, &txn));
            let is_denied = outcome == Err(PermissionDenied);
            prop_assert_eq!(is_denied, !reference.may_txn(&txn), "{:?} {:?}", outcome, txn);
            if is_denied {
                prop_assert_eq!(store.reader.revision(), revision, "after a refused command");
            }
            reference.lease_keys = keys_of_lease(&store);
        }
    }

    #[test]
    fn a_range_gets_one_verdict_by_every_way(
        reference in reference(),
        key in first(),
        range_end in range_end(),
    ) {
        let mut store = store_of(&reference);
        let (key, range_end) = (bytes(key), bytes(range_end));
        let may = |wanted| verdict(reference.may(wanted, text(&key), text(&range_end)));
        let access = Access::Read { key: &key, range_end: &range_end };
        let read = store.reader.authorize(Some(&store.caller("ann")), access).map(drop);
        prop_assert_eq!(read, may(Read), "Range and Watch");
        let mut in_txn = |txn: TxnRequest| store.run_as("ann", &command::txn(Revision::Next, &txn));
        let compare =
            Compare { key: key.clone(), range_end: range_end.clone(), ..Compare::default() };
        let compared = in_txn(TxnRequest { compare: vec![compare], ..TxnRequest::default() });
        prop_assert_eq!(compared, may(Read), "Compare");
        let then = |request| TxnRequest {
            success: vec![RequestOp { request: Some(request) }],
            ..TxnRequest::default()
        };
        let range = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..RangeRequest::default()
        };
        prop_assert_eq!(in_txn(then(Request::RequestRange(range))), may(Read), "Range in a Txn");
        let delete =
            DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
        let deleted = in_txn(then(Request::RequestDeleteRange(delete.clone())));
        prop_assert_eq!(deleted, may(Write), "DeleteRange in a Txn");
        let deleted = store.run_as("ann", &command::delete_range(Revision::Next, &delete));
        prop_assert_eq!(deleted, may(Write), "DeleteRange");
    }
}
