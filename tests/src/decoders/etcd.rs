//! Tests the decoders of etcd's files: the database and the log. A snapshot of etcd is a database
//! file too.

use std::{
    io::{self, Cursor, Write},
    sync::Arc,
};

use conclave_api::etcdserverpb::PutRequest;
use conclave_bolt::{Database, Error, Layout, Writer};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_kv::{
    Machine, Options, Reader,
    command::{self, Revision},
    snapshot_file::{self, LogPosition, LogTail, Scratch},
};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine, StateStore};

fn store() -> Arc<dyn StateStore> {
    MemoryEngine::new().store(GroupId(1), 0).expect("a new engine")
}

fn open(store: Arc<dyn StateStore>) -> (Machine, Reader) {
    Machine::open(store, Options::default()).expect("what was imported can be opened")
}

fn exported(reader: &Reader) -> Vec<u8> {
    let mut scratch = || Ok(Box::new(Cursor::new(Vec::new())) as Box<dyn Scratch>);
    let mut export = reader.export(LogPosition::default(), &mut scratch).expect("a valid store");
    let mut file = Vec::new();
    export.write_to(&mut file).expect("memory has room");
    file
}

/// Opens the bytes as a database, reads all its keys, and imports it into a store. If the import
/// succeeds, the store must be usable, and a snapshot of the store must contain the same data.
pub(super) fn database(data: &[u8]) {
    let Ok(mut database) = Database::open(Cursor::new(data)) else { return };
    for bucket in database.buckets().unwrap_or_default() {
        let Ok(mut entries) = database.entries(&bucket) else { continue };
        let mut last = Vec::new();
        while let Ok(Some((key, _))) = entries.next() {
            assert!(last.as_slice() < key, "keys must ascend");
            last = key.to_vec();
        }
    }
    let _ = snapshot_file::summarize(&mut database);
    let _ = snapshot_file::log_state(&mut database);
    let store = store();
    let meta = SnapshotMeta { slot: Slot(1), ..SnapshotMeta::default() };
    if snapshot_file::import(&mut database, &store, meta, 0).is_ok() {
        let (_, reader) = open(store);
        let hash = |reader: &Reader| reader.hash_kv(0).expect("a valid store");
        let (file, copy) = (exported(&reader), self::store());
        let mut database = Database::open(Cursor::new(&file)).expect("a valid database");
        let meta = SnapshotMeta { slot: Slot(1), ..SnapshotMeta::default() };
        snapshot_file::import(&mut database, &copy, meta, 0).expect("a valid snapshot");
        assert_eq!(hash(&open(copy).1), hash(&reader));
    }
}

/// Two small databases: the first has a key and a deletion, and the second has an empty bucket.
pub(super) fn database_seeds() -> Vec<Vec<u8>> {
    let (mut machine, reader) = open(store());
    let put = |value: &'static str| {
        let request = PutRequest { key: "a".into(), value: value.into(), ..PutRequest::default() };
        command::put(Revision::Next, &request)
    };
    for (slot, payload) in (1..).zip([put("1"), put("2")]) {
        let (ballot, id) = (Ballot::term(1), ProposalId::NONE);
        let entry = Entry { slot: Slot(slot), ballot, kind: Kind::Command, id, payload };
        machine.apply(&[entry], &|_| false, &mut Vec::new());
    }
    let empty = |out: &mut dyn Write, layout| {
        let mut writer = Writer::new(out, layout)?;
        writer.bucket(b"meta")?;
        writer.finish()
    };
    let mut file = Vec::new();
    let written: Result<Layout, Error> =
        empty(&mut io::sink(), Layout::default()).and_then(|layout| empty(&mut file, layout));
    written.expect("memory has room");
    vec![exported(&reader), file]
}

/// Reads a log, and applies its commands to a store.
pub(super) fn log(data: &[u8]) {
    for is_last in [false, true] {
        let mut tail = LogTail::new(0);
        if tail.read(data, is_last).is_ok()
            && let Ok(commands) = tail.commands()
        {
            let store = store();
            snapshot_file::apply(&store, commands).expect("the store accepts any command");
            open(store);
        }
    }
}

/// A log that etcd 3.7.1 wrote.
pub(super) fn log_seeds() -> Vec<Vec<u8>> {
    let log =
        include_bytes!("../../etcd/3.7/killed/member/wal/0000000000000000-0000000000000000.wal");
    vec![log.to_vec()]
}
