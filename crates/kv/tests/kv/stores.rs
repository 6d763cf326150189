//! Tests two things that a store records:
//!
//! - the *founders*, which are the first replicas of the catalog,
//! - the *seal* of a deleted store, which makes all replicas refuse the commands of clients.

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
        TxnRequest,
    },
};
use conclave_consensus::{GroupId, Slot};
use conclave_kv::{
    ClientId, Granted, Machine, Options, RequestId,
    alarms::Alarm,
    auth::{AddUser, Change},
    command::{self, Revision},
    feature::Feature,
    stores::{CatalogFounder, Seal},
};
use conclave_storage::{MemoryEngine, StateEngine as _};

use crate::harness::{Replica, error, put};

fn new_store() -> Replica {
    let mut store = Replica::new();
    store.command(command::raise_feature_level(Feature::Stores.level())).unwrap();
    store
}

fn seal(store: &mut Replica, version: u64, deleted: bool) {
    store.command(command::seal(Seal { version, deleted })).unwrap();
}

fn founders(nodes: &[u64]) -> Vec<CatalogFounder> {
    let founder = |(replica, node): (u64, &u64)| CatalogFounder {
        replica,
        node: *node,
        learner: replica > 1,
    };
    (1..).zip(nodes).map(founder).collect()
}

#[test]
fn a_sealed_store_refuses_all_commands_of_clients() {
    let mut store = new_store();
    let lease = LeaseGrantRequest { id: 7, ttl: 60 };
    store.command(command::lease_grant(&lease)).unwrap();
    store.set("a", "1");
    seal(&mut store, 2, true);
    assert!(store.reader.is_sealed());
    let before = store.reader.hash().unwrap();
    let refused: [Bytes; 7] = [
        command::put(Revision::Next, &put("a", "2")),
        command::delete_range(Revision::Next, &DeleteRangeRequest::default()),
        command::txn(Revision::Next, &TxnRequest::default()),
        command::compaction(&CompactionRequest { revision: 2, physical: false }),
        command::lease_grant(&LeaseGrantRequest { id: 8, ttl: 60 }),
        command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: 7 }),
        command::change_auth(Change::AddUser(AddUser::default())),
    ];
    for command in refused {
        assert_eq!(error(store.command(command)), EtcdError::Stopped);
    }
    assert_eq!(store.reader.hash().unwrap(), before);
    let alarm = Alarm { kind: AlarmType::Nospace.into(), ..Alarm::default() };
    let expired = Granted { id: 7, slot: Slot(2) };
    for command in [
        command::mark(),
        command::raise_alarm(&alarm),
        command::expire_leases(Revision::Next, &[expired]),
    ] {
        store.command(command).unwrap();
    }
    assert!(store.reader.lease(7).is_none(), "leases of a sealed store can end");
}

/// A store is deleted and then restored. A node may learn about the deletion late, when the store
/// is already restored.
#[test]
fn a_late_seal_does_not_delete_a_restored_store() {
    let mut store = new_store();
    seal(&mut store, 2, true);
    seal(&mut store, 3, false);
    seal(&mut store, 2, true);
    store.set("a", "1");
    assert_eq!(store.reader.seal(), Some(Seal { version: 3, deleted: false }));
}

#[test]
fn a_request_that_a_seal_refused_succeeds_after_the_restoration() {
    let mut store = new_store();
    seal(&mut store, 1, true);
    let id = RequestId { client: ClientId(1), sequence: 1 };
    let put = command::identified(&command::put(Revision::Next, &put("a", "1")), id);
    assert_eq!(error(store.command(put.clone())), EtcdError::Stopped);
    seal(&mut store, 2, false);
    store.command(put).unwrap();
    assert_eq!(store.texts("a", "", 0), ["a=1"]);
}

#[test]
fn the_first_founders_of_the_catalog_win() {
    let mut store = new_store();
    let two = founders(&[10, 20]);
    store.command(command::found_catalog(&two)).unwrap();
    store.command(command::found_catalog(&founders(&[30]))).unwrap();
    assert_eq!(store.reader.catalog_founders(), two);
    for invalid in [Vec::new(), founders(&[7; 65]), two.into_iter().rev().collect()] {
        assert!(store.command(command::found_catalog(&invalid)).is_err());
    }
}

#[test]
fn data_about_stores_survives_checkpoints_replay_and_snapshots() {
    let mut store = new_store();
    store.command(command::found_catalog(&founders(&[10]))).unwrap();
    seal(&mut store, 5, true);
    let check = |store: &Replica, from: &str| {
        assert_eq!(store.reader.catalog_founders(), founders(&[10]), "{from}");
        assert!(store.reader.is_sealed(), "{from}");
    };
    store.crash();
    check(&store, "from the log alone");
    store.checkpoint();
    store.crash();
    check(&store, "from the checkpoint");
    let mut other = Replica::new();
    other.install_from(&store, 100);
    check(&other, "from the snapshot");
}

#[test]
fn below_the_feature_level_these_commands_have_no_effect() {
    let mut store = Replica::new();
    let seal = command::seal(Seal { version: 1, deleted: true });
    for command in [seal, command::found_catalog(&founders(&[10]))] {
        assert_eq!(error(store.command(command)), EtcdError::NotCapable);
    }
    assert!(!store.reader.is_sealed() && store.reader.catalog_founders().is_empty());
}

#[test]
fn a_store_can_start_at_a_higher_feature_level() {
    let state = MemoryEngine::new().store(GroupId(16), 0).unwrap();
    let level = Feature::Stores.level();
    let (_, reader) = Machine::open_at_level(state, Options::default(), level).unwrap();
    assert_eq!(reader.feature_level(), level);
}
