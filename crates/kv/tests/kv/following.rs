//! Checks the rules of a store that follows another cluster.

use std::time::Duration;

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{AuthRoleAddRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest},
    mvccpb::KeyValue,
};
use conclave_consensus::Time;
use conclave_kv::{
    ClientId, Duty, HistoryError, Keeper, KvError, RequestId,
    auth::Change,
    command::{self, Revision},
    feature::Feature,
    following::{self, Batch, OUT_OF_ORDER, REFUSED, Source},
};

use crate::harness::{Replica, bytes, error, put, range};

fn source(id: &str) -> Source {
    let mut source = Source::default();
    source.id = id.to_owned();
    source
}

/// A store at revision 2, with the key `a`, and with the lease 7, which has 1 of 600 seconds left.
fn standby() -> Replica {
    let mut store = Replica::storing_once_from(0, 0);
    store.command(command::raise_feature_level(Feature::Tenants.level())).unwrap();
    store.set("a", "2");
    store.command(command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 600 })).unwrap();
    let granted = store.reader.lease(7).unwrap().granted;
    store.command(command::checkpoint_leases(&[(granted, 1)])).unwrap();
    store.checkpoint();
    following::begin(&*store.store, source("old"), 0).unwrap();
    store.crash();
    store
}

/// A batch of changes, each with its key, revision and version.
fn batch(after: i64, changes: &[(&str, i64, i64)]) -> Batch {
    let mut batch = Batch::default();
    (batch.source, batch.after) = (Some(source("old")), after);
    batch.changes.extend(changes.iter().map(|&(key, mod_revision, version)| KeyValue {
        key: bytes(key),
        value: mod_revision.to_string().into(),
        create_revision: if version == 1 { mod_revision } else { 2 },
        mod_revision,
        version,
        lease: 0,
    }));
    batch
}

fn promotion(after: i64) -> Batch {
    let mut batch = batch(after, &[]);
    batch.promotes = true;
    batch
}

fn apply(store: &mut Replica, batch: &Batch) -> Result<(), KvError> {
    batch.pieces(40).iter().try_for_each(|piece| store.command(following::command(piece)).map(drop))
}

#[test]
fn clients_write_and_leases_run_only_after_the_promotion() {
    let mut store = standby();
    let id = RequestId { client: ClientId(1), sequence: 1 };
    let write = command::identified(&command::put(Revision::Next, &put("b", "")), id);
    for command in [
        write.clone(),
        command::lease_grant(&LeaseGrantRequest { id: 8, ttl: 5 }),
        command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: 7 }),
        command::expire_leases(Revision::Next, &[store.reader.lease(7).unwrap().granted]),
        command::change_auth(Change::AddRole(AuthRoleAddRequest { name: "r".to_owned() })),
    ] {
        assert_eq!(error(store.command(command)), REFUSED);
    }
    store.txn(&TxnRequest::default()).unwrap();
    let mut keeper = Keeper::new(Duration::ZERO, Duration::ZERO);
    assert!(matches!(keeper.next(Time(0), &store.reader), Duty::Rest(Some(_))));

    assert_eq!(error(apply(&mut store, &promotion(3))), OUT_OF_ORDER);
    apply(&mut store, &promotion(2)).unwrap();
    store.checkpoint();
    store.crash();
    assert_eq!(keeper.next(Time(0), &store.reader), Duty::Confirm);
    assert_eq!(store.reader.lease(7).unwrap().remaining_seconds, 0);
    assert_eq!(error(apply(&mut store, &batch(2, &[("late", 3, 1)]))), REFUSED);
    store.command(write).unwrap();
}

#[test]
fn a_revision_is_applied_once_and_only_on_top_of_the_one_before() {
    let mut store = standby();
    for wrong in [
        batch(3, &[("b", 4, 1)]),
        batch(2, &[("b", 3, 1), ("c", 5, 1)]),
        batch(2, &[("b", 3, 1), ("c", 4, 1), ("d", 3, 1)]),
    ] {
        assert_eq!(error(apply(&mut store, &wrong)), OUT_OF_ORDER);
    }
    let mut foreign = batch(2, &[("b", 3, 1)]);
    foreign.source = Some(source("other"));
    assert_eq!(error(apply(&mut store, &foreign)), REFUSED);
    let changes = [("a", 3, 2), ("b", 3, 1), ("b", 4, 0)];
    for count in [2, 3, 2] {
        apply(&mut store, &batch(2, &changes[..count])).unwrap();
    }
    assert_eq!(store.texts("a", "z", 3), ["a=3", "b=3"]);
    assert_eq!(store.texts("a", "z", 0), ["a=3"]);
    assert_eq!(store.reader.changes(3, 1 << 20).unwrap().len(), 3);
}

#[test]
fn the_pieces_of_a_revision_survive_restarts_and_snapshots_but_stay_invisible() {
    let (mut store, mut other) = (standby(), Replica::new());
    // A killed command has left more pieces than the next batch has.
    for piece in &batch(2, &[("x", 3, 1)]).pieces(1)[..15] {
        store.command(following::command(piece)).unwrap();
    }
    for piece in batch(2, &[("a", 3, 0), ("b", 3, 1), ("c", 3, 1)]).pieces(9) {
        store.checkpoint();
        store.crash();
        other.install_from(&store, 16);
        assert_eq!(other.texts("a", "z", 0), ["a=2"]);
        store.command(following::command(&piece)).unwrap();
    }
    other.follow(&store.log);
    assert!(other.reader.is_following());
    assert_eq!(other.texts("a", "z", 0), ["b=3", "c=3"]);
}

#[test]
fn a_lease_ends_only_after_its_keys() {
    let mut store = standby();
    let mut early = batch(2, &[("b", 3, 1)]);
    (early.changes[0].lease, early.ended_leases) = (9, vec![7, 9]);
    apply(&mut store, &early).unwrap();
    assert!(store.reader.lease(7).is_none() && store.reader.lease(9).is_some());
}

#[test]
fn nobody_sees_a_gap_and_half_a_copy_is_never_opened() {
    let mut store = standby();
    let mut half = batch(2, &[("a", 3, 0), ("a", 20, 5)]);
    (half.gap_end, half.is_partial) = (20, true);
    apply(&mut store, &half).unwrap();
    // This is the read of a watch that had seen everything before the gap.
    assert!(matches!(store.reader.changes(3, 1), Err(HistoryError::Compacted(20))));
    assert_eq!(error(store.compact(19)), EtcdError::Compacted);
    store.checkpoint();
    store.crash();
    for refused in [&half, &promotion(20), &batch(20, &[("b", 21, 1)])] {
        assert_eq!(error(apply(&mut store, refused)), OUT_OF_ORDER);
    }
    let mut rest = batch(20, &[]);
    rest.gap_end = 30;
    apply(&mut store, &rest).unwrap();
    apply(&mut store, &promotion(30)).unwrap();
    assert_eq!(store.range(range("a", "z")).unwrap().kvs, half.changes[1..]);
    assert_eq!(store.set("a", "new"), 31);
}

#[test]
fn only_a_store_that_never_had_a_key_can_be_filled() {
    let mut store = Replica::storing_once_from(0, 0);
    store.command(command::raise_feature_level(Feature::Tenants.level())).unwrap();
    let mut all = batch(1, &[("a", 7, 1)]);
    (all.source, all.gap_end) = (None, 100);
    assert_eq!(apply(&mut store, &all).unwrap_err().etcd(), Some(REFUSED));
    all.fills = true;
    apply(&mut store, &all).unwrap();
    store.set("b", "");
    store.checkpoint();
    store.crash();
    let reader = &store.reader;
    assert_eq!((reader.revision(), reader.compact_revision(), reader.live_keys()), (101, 100, 2));
    (all.after, all.gap_end, all.changes) = (101, 200, Vec::new());
    assert_eq!(apply(&mut store, &all).unwrap_err().etcd(), Some(REFUSED));
}
