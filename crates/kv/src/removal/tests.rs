//! Tests what a removal removes, and what it reads.

use std::sync::Arc;

use conclave_consensus::{GroupId, SnapshotMeta};
use conclave_storage::{Checkpoint, Job, MemoryEngine, StateEngine};
use proptest::{collection::vec, prelude::*};
use prost::Message;

use super::*;
use crate::{
    checkpoint::CheckpointJob,
    head::NOWHERE,
    layout::{FORMAT_OF_SNAPSHOTS, Numbers},
};

/// A key, and the length of its new value. `None` deletes the key.
type Change = (u32, Option<usize>);

struct Store {
    engine: Arc<dyn StateStore>,
    record: CheckpointRecord,
    garbage: Garbage,
}

impl Store {
    /// Writes one change in each revision, beginning at revision 1.
    fn of(changes: &[Change]) -> Self {
        let entries = (1..).zip(changes).map(|(modified, (key, bytes))| HeadEntry {
            payload: [&key.to_be_bytes()[..], &vec![7; bytes.unwrap_or(0)]].concat().into(),
            key_bytes: 4,
            index: 0,
            numbers: Numbers { modified, version: bytes.map_or(0, |_| 1), ..Numbers::default() },
            previous: NOWHERE,
            replaced: 0,
        });
        let record = CheckpointRecord {
            format: FORMAT_OF_SNAPSHOTS,
            top_revision: changes.len() as i64,
            readable_revision: changes.len() as i64,
            compact_revision: NEVER_COMPACTED,
            ..CheckpointRecord::default()
        };
        let engine = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let job = CheckpointJob {
            store: Arc::clone(&engine),
            meta: SnapshotMeta::default(),
            record: record.clone(),
            entries: Arc::new(entries.collect()),
            stores_once: false,
            live_keys: 0,
            outcomes: Arc::default(),
            leases: Vec::new(),
            auth: Vec::new(),
            transactions: Vec::new(),
            garbage: Arc::new(Garbage::of(None)),
        };
        Box::new(job).run().unwrap();
        Self { engine, record, garbage: Garbage::of(None) }
    }

    /// Removes all data up to `revision`. Returns the removed generations and the cost of all
    /// scans. Each bit of `restarts` says whether the store restarts before a part.
    fn compact(&mut self, revision: i64, keys: u64, cost_max: usize, restarts: u8) -> [usize; 2] {
        let (mut count, mut cost, mut last) = (0, 0, None);
        for part in 0..10_000 {
            if restarts.unbounded_shr(part) & 1 == 1 {
                self.garbage = Garbage::of(None);
            }
            let mut record = CheckpointRecord { compact_revision: revision, ..self.record.clone() };
            let Removed { generations, blocks, spent, .. } =
                next_part(&*self.engine, &mut record, &self.garbage, keys, cost_max).unwrap();
            (count, cost) = (count + generations.len(), cost + spent);
            let checkpoint =
                Checkpoint { meta: SnapshotMeta::default(), record: record.encode_to_vec().into() };
            let mut run = generations.into_iter().chain(blocks).map(|key| (key, None));
            self.engine.ingest(checkpoint, &mut run).unwrap();
            if removed_to(&record) >= revision {
                return [count, cost];
            }
            let cursor = record.compact_cursor;
            let position = Some((record.compact_target, cursor.is_empty(), cursor));
            assert!(position > last, "the removal makes no progress");
            last = position;
        }
        panic!("the removal does not end");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        max_shrink_iters: 100,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn parts_of_any_size_remove_the_same_generations(
        changes in vec((0..60_u32, prop::option::weighted(0.7, 0..6_000_usize)), 1..600),
        steps in vec((0..300_i64, 0..9_u32, any::<bool>(), any::<Option<u8>>()), 1..6),
    ) {
        let (mut store, mut target) = (Store::of(&changes), 0);
        for (revisions, size, is_large, restarts) in steps {
            target = (target + revisions).min(changes.len() as i64);
            let (keys, cost_max) = (u64::from(is_large) << 20, (1 << size) - 1);
            store.compact(target, keys, cost_max, restarts.unwrap_or(0));
            let kept = (1..).zip(&changes).filter(|&(at, (key, bytes))| {
                let later = || changes[at as usize..target as usize].iter();
                at > target || bytes.is_some() && later().all(|(other, _)| other != key)
            });
            let mut expected: Vec<_> =
                kept.map(|(at, (key, _))| layout::generation_key(&key.to_be_bytes(), at)).collect();
            expected.sort();
            let left = store.engine.scan(Bound::Included(b"g"), Bound::Excluded(b"h"), false);
            prop_assert_eq!(left.map(|pair| pair.unwrap().0).collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn the_cost_of_a_compaction_follows_what_it_removes() {
    let cost = |keys: u32, changed: u32, cost_max| {
        let updates = (0..changed).map(|at| at * (keys / changed));
        // The versions of key 0 after the compaction revision must not matter either.
        let changes = (0..keys).chain(updates).chain((0..keys).map(|_| 0));
        let mut store = Store::of(&changes.map(|key| (key, Some(10))).collect::<Vec<_>>());
        store.compact(keys.into(), keys.into(), COST_MIN, 0);
        let [removed, cost] = store.compact((keys + changed).into(), keys.into(), cost_max, 0);
        assert_eq!(removed, changed as usize);
        cost
    };
    // The smaller budgets need several parts, and several targets.
    for cost_max in [COST_MIN, 100, 5] {
        assert_eq!(cost(10_000, 10, cost_max), cost(1_000, 10, cost_max), "{cost_max}");
    }
    assert!(cost(10_000, 100, COST_MIN) <= 11 * cost(1_000, 10, COST_MIN));
}

#[test]
fn a_large_store_scans_its_values_in_few_parts() {
    let changes: Vec<Change> = (0..1_000).map(|at| (at % 500, Some(5_000))).collect();
    let (mut store, cost_max) = (Store::of(&changes), 400);
    let [removed, cost] = store.compact(1_000, 500, cost_max, 0);
    assert_eq!(removed, 500);
    assert!(cost < 2 * PARTS as usize * cost_max, "{cost}");
}
