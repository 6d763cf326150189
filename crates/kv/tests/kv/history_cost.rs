//! Counts what watches and lists of old revisions read from the state engine.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use conclave_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use conclave_fair::Account;
use conclave_kv::{
    Machine,
    watch::{Courier, Hub, Options},
};
use conclave_storage::{Checkpoint, Scan, StateBuilder, StateError, StateStore, StateView};

use crate::{
    harness::{Replica, bytes, range},
    watch_model::events,
};

#[derive(Debug)]
struct Counting {
    store: Arc<dyn StateStore>,
    lookups: AtomicUsize,
    scans: AtomicUsize,
}

impl Counting {
    fn of(replica: &Replica) -> Arc<Self> {
        Arc::new(Self { store: replica.store.clone(), lookups: 0.into(), scans: 0.into() })
    }
}

impl StateStore for Counting {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.store.checkpoint()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.lookups.fetch_add(1, Relaxed);
        self.store.get(key)
    }

    fn scan(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'static> {
        self.scans.fetch_add(1, Relaxed);
        self.store.scan(from, to, reverse)
    }

    fn ingest(
        &self,
        _: Checkpoint,
        _: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        Err(StateError::Closed)
    }

    fn view(&self) -> Arc<dyn StateView> {
        self.store.view()
    }

    fn built(&self, _: u64) -> Result<Arc<dyn StateView>, StateError> {
        Err(StateError::Closed)
    }

    fn build(&self, _: u64) -> Result<Box<dyn StateBuilder>, StateError> {
        Err(StateError::Closed)
    }

    fn switch(&self, _: u64) -> Result<(), StateError> {
        Err(StateError::Closed)
    }

    fn generation(&self) -> u64 {
        self.store.generation()
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }
}

/// A scan reads each run of the engine, and a lookup reads one.
#[test]
fn an_old_event_with_its_previous_value_takes_two_lookups_and_no_scan() {
    const KEYS: usize = 500;
    let (mut replica, value) = (Replica::new(), "v".repeat(2_000));
    for round in 0..4 {
        for key in (0..KEYS).map(|at| format!("key-{at}")) {
            if round < 3 {
                replica.set(&key, &value);
            } else {
                replica.delete(&key, "");
            }
        }
        replica.checkpoint();
    }
    let store = Counting::of(&replica);
    let (_machine, reader) = Machine::open(store.clone(), replica.options.clone()).unwrap();
    let mut hub = Hub::new(Options::default(), reader.revision());
    let (mut courier, stream) = (Courier::new(&mut hub, Account::default()), hub.open());
    let request = WatchCreateRequest {
        key: bytes("k"),
        range_end: bytes("l"),
        start_revision: 2 + 2 * KEYS as i64,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    hub.create(stream, &request, reader.now());
    let mut with_previous = 0;
    while let Some(work) = hub.work(reader.revision()) {
        courier.step(&mut hub, &reader, work, true).unwrap();
        while let Some(frame) = hub.take(stream) {
            with_previous += events(&frame).iter().filter(|it| it.prev_kv.is_some()).count();
        }
    }
    let (lookups, scans) = (store.lookups.load(Relaxed), store.scans.load(Relaxed));
    assert_eq!(with_previous, 2 * KEYS);
    assert!(lookups < 4 * KEYS && scans < KEYS / 10, "{lookups} lookups, {scans} scans");
}

#[test]
fn a_list_of_an_old_revision_starts_no_scan_for_each_changed_key() {
    const KEYS: usize = 500;
    // A key's second version names its first one. From the third version on, a list must search.
    for (versions, once_from) in [(2, 0), (2, u64::MAX), (20, 0), (20, u64::MAX)] {
        let mut replica = Replica::storing_once_from(once_from, 0);
        let mut past = Vec::new();
        for version in 0..versions {
            (0..KEYS).for_each(|at| _ = replica.set(&format!("key-{at}"), &format!("{version}")));
            replica.checkpoint();
            past.push((replica.reader.revision(), replica.range(range("k", "l")).unwrap().kvs));
        }
        let store = Counting::of(&replica);
        let (_machine, reader) = Machine::open(store.clone(), replica.options.clone()).unwrap();
        for (revision, kvs) in past {
            store.scans.store(0, Relaxed);
            let list = reader.range(&RangeRequest { revision, ..range("k", "l") }).unwrap();
            assert_eq!(list.kvs, kvs);
            let scans = store.scans.load(Relaxed);
            assert!(scans <= 2, "{scans} scans at revision {revision}, with {versions} versions");
        }
    }
}

#[test]
fn a_list_scans_for_large_values_unless_their_histories_are_long() {
    const KEYS: usize = 200;
    for (versions, expected) in [(1, 0..1), (3, 0..1), (40, KEYS - 5..KEYS + 1)] {
        let mut replica = Replica::new();
        for version in 0..versions {
            let value = format!("{version:02000}");
            (0..KEYS).for_each(|at| _ = replica.set(&format!("key-{at}"), &value));
        }
        let kvs = replica.range(range("k", "l")).unwrap().kvs;
        replica.checkpoint();
        let store = Counting::of(&replica);
        let (_machine, reader) = Machine::open(store.clone(), replica.options.clone()).unwrap();
        store.lookups.store(0, Relaxed);
        assert_eq!(reader.range(&range("k", "l")).unwrap().kvs, kvs);
        let lookups = store.lookups.load(Relaxed);
        assert!(expected.contains(&lookups), "{lookups} lookups with {versions} versions");
    }
}

#[test]
fn a_list_of_an_old_revision_is_right_for_keys_with_long_and_short_histories() {
    let mut replica = Replica::storing_once_from(0, 0);
    // The map keeps deleted keys only beside many others. Without them, a list takes another path.
    (0..2_000).for_each(|at| _ = replica.set(&format!("other-{at}"), ""));
    let mut past = Vec::new();
    for round in 1..60 {
        // The key 7 changes in each round, and its history is longer than a list reads in a row.
        for at in (0..12).filter(|at| *at == 7 || round % (at + 2) == 0) {
            let key = format!("key-{at:02}");
            if at != 7 && round % 5 == 0 {
                replica.delete(&key, "");
            } else {
                replica.set(&key, &format!("{round:01000}").repeat(if at == 7 { 10 } else { 1 }));
            }
        }
        past.push((replica.reader.revision(), replica.range(range("k", "l")).unwrap().kvs));
        if round % 4 == 0 {
            replica.checkpoint();
        }
        for (revision, kvs) in &past {
            let list = replica.range(RangeRequest { revision: *revision, ..range("k", "l") });
            assert_eq!(list.unwrap().kvs, *kvs, "revision {revision} in round {round}");
        }
    }
}

#[test]
fn a_compaction_removes_the_links_with_their_blocks() {
    let mut replica = Replica::new();
    for at in 0..100 {
        replica.set(&format!("{}{:01100}", at % 2, 0), "");
    }
    replica.checkpoint();
    replica.compact(replica.reader.revision()).unwrap();
    (0..3).for_each(|_| replica.checkpoint());
    assert_eq!(replica.store.scan(Bound::Included(b"h"), Bound::Excluded(b"j"), false).count(), 2);
}
