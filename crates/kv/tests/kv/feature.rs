//! Tests the feature level: its replication, and what happens to a replica that does not know a
//! command.

use bytes::Bytes;
use conclave_api::conclave::kv::v1::{CheckpointRecord, Command, SnapshotPiece};
use conclave_consensus::Entry;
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

/// Converts a log to what Conclave's first release would see. That release skips commands of newer
/// features, because it finds no known operation in them.
fn read_by_first_version(log: &[Entry]) -> Vec<Entry> {
    let is_unknown =
        |entry: &Entry| Command::decode(entry.payload.clone()).unwrap().operation.is_none();
    let read = |entry: &Entry| Entry {
        payload: if is_unknown(entry) { Bytes::new() } else { entry.payload.clone() },
        ..entry.clone()
    };
    log.iter().map(read).collect()
}

#[test]
fn a_replica_that_skips_an_unknown_command_diverges() {
    let mut new = Replica::new();
    let mut old = Replica::new();
    new.set("a", "1");
    old.follow(&read_by_first_version(&new.log));
    assert_eq!(new.reader.feature_level(), old.reader.feature_level());
    raise(&mut new, 2);
    new.set("a", "2");
    old.follow(&read_by_first_version(&new.log));
    assert_eq!(
        new.reader.hash().unwrap(),
        old.reader.hash().unwrap(),
        "both apply old commands alike"
    );
    assert_eq!((new.reader.feature_level(), old.reader.feature_level()), (2, 1));
}

#[test]
fn the_level_only_rises_and_is_in_no_revision_or_hash() {
    let mut store = Replica::new();
    store.set("a", "1");
    let before = store.reader.hash().unwrap();
    assert_eq!(store.reader.feature_level(), LEVEL_FIRST);
    assert!(store.reader.is_readable_by_first_version());
    raise(&mut store, Feature::Users.level());
    raise(&mut store, LEVEL_FIRST);
    assert_eq!(store.reader.feature_level(), Feature::Users.level());
    assert!(!store.reader.is_readable_by_first_version());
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

#[test]
fn a_checkpoint_at_the_first_level_is_that_of_the_first_version() {
    let mut store = Replica::new();
    store.set("a", "1");
    store.checkpoint();
    let record = store.store.checkpoint().unwrap().record;
    assert_eq!(CheckpointRecord::decode(record).unwrap().feature_level, 0);
}

/// The format number of the last checkpoint.
fn layout(store: &Replica) -> u32 {
    CheckpointRecord::decode(store.store.checkpoint().unwrap().record).unwrap().format
}

#[test]
fn the_first_version_cannot_read_a_large_store() {
    let mut store = Replica::storing_once_from(1, 1 << 20);
    store.set("a", "1");
    assert!(store.reader.is_readable_by_first_version());
    store.freeze();
    assert!(!store.reader.is_readable_by_first_version(), "the new layout is being written");
    assert!(!store.reader.keep_first_layout(true), "it is too late");
    store.thaw();
    assert_eq!(layout(&store), 5);
    store.crash();
    assert!(!store.reader.is_readable_by_first_version());
}

#[test]
fn a_large_store_keeps_the_first_layout_on_request() {
    let mut store = Replica::storing_once_from(1, 1 << 20);
    store.set("a", "1");
    assert!(store.reader.keep_first_layout(true));
    store.checkpoint();
    let mut other = Replica::new();
    other.set("b", "1");
    other.set("b", "2");
    other.checkpoint();
    store.install_from(&other, 100);
    store.set("c", "1");
    store.checkpoint();
    assert_eq!(layout(&store), 4, "also after a snapshot");
    assert!(store.reader.keep_first_layout(false));
    store.set("d", "1");
    store.checkpoint();
    assert_eq!(layout(&store), 5);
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
