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
    snapshot_file::{self, LogError, LogPosition, LogTail, Scratch},
};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine, StateStore};
use prost::Message;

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
            let applied = snapshot_file::apply(&store, commands);
            assert!(matches!(applied, Ok(_) | Err(LogError::Refused { .. })), "{applied:?}");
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

/// A record of etcd's log.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// The kind of a record with a [`LogEntry`].
const ENTRY: i64 = 2;

#[derive(Message)]
struct LogEntry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

fn crc32c(checksum: u32, bytes: &[u8]) -> u32 {
    let shift = |rest: u32, _| (rest >> 1) ^ ((rest & 1) * 0x82f6_3b78);
    !bytes.iter().fold(!checksum, |rest, byte| (0..8).fold(rest ^ u32::from(*byte), shift))
}

/// Writes records with lengths before them as a log, and gives them valid checksums.
fn seal(mut records: &[u8]) -> Vec<u8> {
    let (mut file, mut checksum) = (Vec::new(), 0);
    while let Ok(record) = Record::decode_length_delimited(&mut records) {
        checksum = crc32c(checksum, &record.data);
        let bytes = Record { checksum, ..record }.encode_to_vec();
        file.extend((bytes.len() as u64).to_le_bytes());
        file.extend(bytes);
    }
    file
}

/// Like [`log`], but the mutations pass the checksums.
pub(super) fn records(data: &[u8]) {
    log(&seal(data));
}

/// Each record of etcd's log alone, and all of them together.
pub(super) fn record_seeds() -> Vec<Vec<u8>> {
    let (file, mut seeds, mut all) = (log_seeds().remove(0), Vec::new(), Vec::new());
    let mut rest = &file[..];
    while let Some((head, frame)) = rest.split_first_chunk::<8>().filter(|(it, _)| **it != [0; 8]) {
        let length = usize::from(u16::from_le_bytes([head[0], head[1]]));
        let mut record = Record::decode(&frame[..length]).expect("a record of etcd");
        all.extend(record.encode_length_delimited_to_vec());
        if record.kind == ENTRY {
            let entry = LogEntry::decode(&record.data[..]).expect("an entry of etcd");
            record.data = LogEntry { index: 1, ..entry }.encode_to_vec();
        }
        seeds.push(record.encode_length_delimited_to_vec());
        rest = &frame[length.next_multiple_of(8)..];
    }
    LogTail::new(0).read(&seal(&all)[..], false).expect("the checksums are valid");
    seeds.push(all);
    seeds
}
