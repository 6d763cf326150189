//! Kills a process while its state store ingests a checkpoint, and checks the store afterwards.
//! [`power_cut`] also loses the changes that were not synced.
//!
//! This test is a separate program, because its child processes would disturb other tests. For a
//! moment, a new child holds all open files of its parent, including lock files. So another test in
//! the same program could find that its own directory is still locked.

#![allow(clippy::unwrap_used)] // A test fails at the line with the error.

mod power_cut;

use std::{
    io::{BufRead, BufReader},
    ops::Bound,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
};

use bytes::Bytes;
use conclave_consensus::{Ballot, GroupId, Membership, Slot, SnapshotMeta};
use conclave_storage::{Checkpoint, LsmEngine, LsmOptions, StateEngine, StateStore};
use tempfile::TempDir;

fn open(directory: &Path) -> Arc<dyn StateStore> {
    let engine = LsmEngine::open(directory, &LsmOptions { cache_bytes: 1024 * 1024 }).unwrap();
    engine.store(GroupId(1), 0).unwrap()
}

/// Ingests three thousand keys. Each value contains only the slot's number.
fn ingest(store: &dyn StateStore, slot: u64) {
    let meta = SnapshotMeta {
        slot: Slot(slot),
        ballot: Ballot::term(1),
        config: Membership::default(),
        generation: 0,
    };
    let value = Bytes::from(slot.to_be_bytes().repeat(8));
    let mut run =
        (0..3000_u64).map(|key| (Bytes::copy_from_slice(&key.to_be_bytes()), Some(value.clone())));
    store.ingest(Checkpoint { meta, record: Bytes::new() }, &mut run).unwrap();
}

fn slots_of(store: &dyn StateStore) -> Vec<u64> {
    let pairs = store.scan(Bound::Unbounded, Bound::Unbounded, false);
    pairs.map(|pair| u64::from_be_bytes(*pair.unwrap().1.first_chunk().unwrap())).collect()
}

const KILLED_DIRECTORY: &str = "CONCLAVE_TEST_KILLED_STATE_DIRECTORY";

/// This function is not a real test. [`a_killed_process_leaves_one_complete_checkpoint`] runs it in
/// a child process, and then kills that process.
#[test]
#[ignore = "no check: run by another test, in a process of its own"]
fn ingest_until_killed() {
    let Some(directory) = std::env::var_os(KILLED_DIRECTORY) else { return };
    let store = open(Path::new(&directory));
    let first = store.checkpoint().map_or(1, |last| last.meta.slot.0 + 1);
    for slot in first.. {
        ingest(&*store, slot);
        eprintln!("durable {slot}");
    }
}

#[test]
#[ignore = "long: many rounds"]
fn a_killed_process_leaves_one_complete_checkpoint() {
    let directory = TempDir::new().unwrap();
    for round in 0..8_u64 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["ingest_until_killed", "--exact", "--ignored", "--nocapture"])
            .env(KILLED_DIRECTORY, directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut durable = 0;
        let mut note = |line: std::io::Result<String>| {
            if let Some(slot) = line.unwrap().strip_prefix("durable ") {
                durable = slot.parse().unwrap();
            }
        };
        lines.by_ref().take(3 + usize::try_from(round * 2).unwrap()).for_each(&mut note);
        // Kill the process at some point during the next ingestion. The time differs in each round.
        std::thread::sleep(std::time::Duration::from_micros(700 * round));
        child.kill().unwrap();
        lines.for_each(&mut note);
        child.wait().unwrap();

        let store = open(directory.path());
        let slot = store.checkpoint().unwrap().meta.slot.0;
        assert!(
            slot == durable || slot == durable + 1,
            "checkpoint {slot}, {durable} was acknowledged"
        );
        assert_eq!(slots_of(&*store), vec![slot; 3000], "data and record must match");
    }
}
