//! Tests the replication of the feature level.

use conclave_api::conclave::kv::v1::{CheckpointRecord, SnapshotPiece};
use conclave_kv::{
    Reply, command,
    feature::{Feature, LEVEL, LEVEL_FIRST},
};
use conclave_storage::StateMachine;
use prost::Message;

use crate::harness::Replica;

fn raise(store: &mut Replica, level: u32) {
    assert_eq!(store.command(command::raise_feature_level(level)).unwrap(), Reply::Registry);
}

#[test]
fn the_level_only_rises_and_is_in_no_revision_or_hash() {
    let mut store = Replica::new();
    store.set("a", "1");
    let before = store.reader.hash().unwrap();
    assert_eq!(store.reader.feature_level(), LEVEL_FIRST);
    raise(&mut store, Feature::Users.level());
    raise(&mut store, LEVEL_FIRST);
    assert_eq!(store.reader.feature_level(), Feature::Users.level());
    assert!(store.command(command::raise_feature_level(LEVEL + 1)).is_err());
    assert_eq!(store.reader.feature_level(), Feature::Users.level());
    assert_eq!(store.reader.hash().unwrap(), before);
}

#[test]
fn the_level_survives_checkpoints_replay_and_snapshots() {
    let mut store = Replica::new();
    raise(&mut store, 2);
    store.crash();
    assert_eq!(store.reader.feature_level(), 2, "from the log alone");
    store.checkpoint();
    store.crash();
    assert_eq!(store.reader.feature_level(), 2, "from the checkpoint");
    let mut other = Replica::new();
    other.install_from(&store, 100);
    assert_eq!(other.reader.feature_level(), 2, "from the snapshot");
}

/// The format number of the last checkpoint.
fn layout(store: &Replica) -> u32 {
    CheckpointRecord::decode(store.store.checkpoint().unwrap().record).unwrap().format
}

#[test]
fn a_large_store_changes_its_layout_at_any_level() {
    let mut store = Replica::storing_once_from(1, 1 << 20);
    store.set("a", "1");
    store.checkpoint();
    assert_eq!((store.reader.feature_level(), layout(&store)), (LEVEL_FIRST, 5));
}

#[test]
fn a_snapshot_with_unknown_features_is_refused() {
    let mut store = Replica::new();
    store.set("a", "1");
    store.checkpoint();
    let piece = store.machine.snapshot().unwrap().next(usize::MAX).unwrap().unwrap();
    let mut piece = SnapshotPiece::decode(piece).unwrap();
    let header = piece.header.as_mut().unwrap();
    let mut record = CheckpointRecord::decode(header.record.clone()).unwrap();
    record.feature_level = LEVEL + 1;
    header.record = record.encode_to_vec().into();
    let refused = store.machine.receive(1).unwrap().piece(piece.encode_to_vec().into());
    assert!(refused.unwrap_err().to_string().contains("features"));
}
