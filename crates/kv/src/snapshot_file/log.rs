//! Reads the entries that are in etcd's log but not in its database.
//!
//! etcd answers a client before the change is in the database. The write to the database can follow
//! up to a tenth of a second later. If etcd is killed, only the log has the last changes. So an
//! import of etcd's data directory needs the database and the log.
//!
//! # The format
//!
//! A log consists of files, and each file consists of *frames*. A frame contains the length of a
//! record, the record, and zeros up to a multiple of eight bytes. The rest of a file is zero. Each
//! record has a checksum, whose calculation starts from the checksum of the previous record. A
//! record can contain a log entry. Such an entry replaces all previously written entries that have
//! the same index or a higher one.

use std::{
    io::{self, Read, Seek},
    sync::Arc,
};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
        LeaseRevokeRequest, PutRequest, TxnRequest, alarm_request::AlarmAction,
        request_op::Request,
    },
};
use conclave_bolt::Database;
use conclave_consensus::{Ballot, Entry, Kind, NodeId, ProposalId, SnapshotMeta};
use conclave_storage::{Replies, StateError, StateMachine, StateStore};
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};

use super::{
    crc32c,
    import::{self, ImportError},
    origin::{ENTRY, LogOrigin, RaftEntry},
    users,
};
use crate::{
    auth::{self, Caller, Change, EtcdAuth},
    command::{self, KvError, Reply, Revision},
    machine::{Machine, OpenError, Options},
    validate::KEY_BYTES_MAX,
};

/// Maximum length of a record in bytes. This is much higher than etcd's own limit for requests.
const RECORD_BYTES_MAX: usize = 512 << 20;
/// Maximum total size, in bytes, of the entries that are in etcd's log but not in its database.
const TAIL_BYTES_MAX: usize = 1 << 30;
/// The size of a sector. A disk writes only whole sectors. So if a power failure interrupts the
/// write of a frame, some sectors of the frame are missing. These sectors still contain only zeros.
const SECTOR_BYTES: usize = 512;

/// Why the log cannot be read or applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The contents of a record are invalid.
    #[error("the record at byte {offset} is damaged: {why}")]
    Damaged {
        /// The position of the record in its file.
        offset: u64,
        /// What is wrong with the record.
        why: &'static str,
    },
    /// There is a gap between the database's last entry and the log's first entry.
    #[error("the database ends at entry {database}, but its log continues at entry {log}")]
    Gap {
        /// The index of the last entry in the database.
        database: u64,
        /// The index of the first entry in the log after the gap.
        log: u64,
    },
    /// The log entries that are missing from the database are too large in total.
    #[error("the log has more than {} MiB that the database lacks", TAIL_BYTES_MAX >> 20)]
    TooLong,
    /// The database lacks an entry of the log, and only etcd can apply this entry.
    #[error("the database lacks the entry {index} of its log, which {what}")]
    NotApplicable {
        /// The index of the entry.
        index: u64,
        /// The effect of the entry.
        what: &'static str,
    },
    /// The database lacks an entry of the log, and this entry writes a key that is too long for
    /// this store.
    #[error(
        "the database lacks the entry {index} of its log: the key that starts with {start:?} has \
         {length} bytes, and conclave stores keys of at most {KEY_BYTES_MAX}"
    )]
    KeyTooLong {
        /// The index of the entry.
        index: u64,
        /// The start of the key.
        start: String,
        /// The length of the key.
        length: usize,
    },
    /// This store refuses an entry that etcd accepts.
    #[error("the database lacks the entry {index} of its log, and conclave refuses it: {why}")]
    Refused {
        /// The index of the entry.
        index: u64,
        /// The store's error.
        why: KvError,
    },
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The store cannot be written.
    #[error(transparent)]
    Engine(#[from] StateError),
}

/// The entries that are in etcd's log but not in its database.
#[derive(Debug)]
pub struct LogTail {
    /// The index of the last entry in the database.
    after: u64,
    /// Whether authentication is enabled in the database.
    has_auth: bool,
    /// Whether an alarm may be active. etcd refuses some requests during an alarm.
    has_alarms: bool,
    /// The users and roles of the database, if they are known.
    users: Option<EtcdAuth>,
    origin: LogOrigin,
    /// The consecutive entries from index `after + 1` on.
    entries: Vec<RaftEntry>,
    bytes: usize,
    checksum: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// The kind of a file's first record. This record contains the last checksum of the previous file.
const CHECKSUM: i64 = 4;

/// A request in etcd's log. Only the fields that change the store are decoded.
#[derive(Clone, PartialEq, prost::Message)]
struct RaftRequest {
    #[prost(message, optional, tag = "100")]
    header: Option<RequestHeader>,
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete_range: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "7")]
    compaction: Option<CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    lease_grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    alarm: Option<AlarmRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestHeader {
    #[prost(string, tag = "2")]
    username: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

/// The protobuf field numbers for the parts of a request that do not change the store:
///
/// - the request's id and header,
/// - reads and logins,
/// - alarms, which a restored cluster does not have,
/// - the remaining time of each lease,
/// - the version and the members of the cluster.
const WITHOUT_EFFECT: [u32; 15] =
    [1, 3, 10, 11, 100, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302, 9900];

/// A request of etcd's old API. etcd wrote such requests before version 3.6. They do not change the
/// store.
#[derive(Clone, PartialEq, prost::Message)]
struct OldRequest {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

/// Whether a request contains only fields of [`WITHOUT_EFFECT`].
fn is_without_effect(mut request: &[u8]) -> bool {
    while !request.is_empty() {
        let Ok((field, wire_type)) = decode_key(&mut request) else { return false };
        let skipped = skip_field(wire_type, field, &mut request, DecodeContext::default());
        if skipped.is_err() || !WITHOUT_EFFECT.contains(&field) {
            return false;
        }
    }
    true
}

/// Finds the first key that is too long for this store, among the keys that `txn` can write.
fn long_key(txn: &TxnRequest) -> Option<&Bytes> {
    txn.success.iter().chain(&txn.failure).find_map(|op| match op.request.as_ref()? {
        Request::RequestPut(put) => Some(&put.key).filter(|key| key.len() > KEY_BYTES_MAX),
        Request::RequestTxn(txn) => long_key(txn),
        Request::RequestRange(_) | Request::RequestDeleteRange(_) => None,
    })
}

impl RaftRequest {
    /// Finds the first key that is too long for this store, among the keys that the request can
    /// write.
    fn long_key(&self) -> Option<&Bytes> {
        let put = self.put.as_ref().map(|put| &put.key);
        put.filter(|key| key.len() > KEY_BYTES_MAX).or_else(|| long_key(self.txn.as_ref()?))
    }

    /// Converts the request to a command. Returns `None` if the request does not change the store.
    fn command(self) -> Option<Bytes> {
        let next = Revision::Next;
        let command = match self {
            Self { put: Some(put), .. } => command::put(next, &put),
            Self { delete_range: Some(delete), .. } => command::delete_range(next, &delete),
            Self { txn: Some(txn), .. } => command::txn(next, &txn),
            Self { compaction: Some(compaction), .. } => command::compaction(&compaction),
            Self { lease_grant: Some(grant), .. } => {
                command::lease_grant(&LeaseGrantRequest { ttl: grant.ttl.max(1), ..grant })
            }
            Self { lease_revoke: Some(revoke), .. } => command::lease_revoke(next, &revoke),
            _ => return None,
        };
        let RequestHeader { username: user, auth_revision } = self.header.unwrap_or_default();
        Some(match user.is_empty() {
            true => command,
            false => command::called_by(&command, &Caller { user, auth_revision }),
        })
    }
}

impl LogTail {
    /// Creates an empty tail, into which `read` collects the entries of a log. `after` is the index
    /// of the last entry in the database.
    #[must_use]
    pub fn new(after: u64) -> Self {
        Self {
            after,
            has_auth: false,
            has_alarms: false,
            users: None,
            origin: LogOrigin::default(),
            entries: Vec::new(),
            bytes: 0,
            checksum: 0,
        }
    }

    /// Creates an empty tail for the log of `database`. This tail knows the alarms and the users of
    /// the database, so it can tell which entries etcd has refused.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn of<R: Read + Seek>(database: &mut Database<R>) -> Result<Self, ImportError> {
        let import::LogState { index, has_alarms, has_auth } = import::log_state(database)?;
        let users = Some(import::users(database)?);
        Ok(Self { has_auth, has_alarms, users, ..Self::new(index) })
    }

    /// The index of the last entry in the database.
    #[must_use]
    pub fn after(&self) -> u64 {
        self.after
    }

    /// What the files that were read say about their member.
    #[must_use]
    pub fn origin(&self) -> &LogOrigin {
        &self.origin
    }

    /// Sets whether authentication is enabled in the database. If so, `commands` skips log entries
    /// that enable authentication. The reason is that etcd 3.4 applies such an entry without
    /// recording its index, so the database may already contain the entry's effect.
    #[must_use]
    pub fn with_auth(self, has_auth: bool) -> Self {
        Self { has_auth, ..self }
    }

    /// Reads the next file of the log. The last file can end with an incomplete frame, if etcd was
    /// killed while it wrote this frame.
    ///
    /// # Errors
    /// A damaged or missing record, and errors of the file.
    pub fn read(&mut self, mut file: impl Read, is_last: bool) -> Result<(), LogError> {
        let mut offset = 0;
        loop {
            let mut length = [0; 8];
            match file.read_exact(&mut length) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read?,
            }
            if length == [0; 8] {
                return Ok(());
            }
            // The highest byte is not part of the length. It contains a flag, and the number of
            // zeros after the record.
            let padding = if length[7] & 0x80 == 0 { 0 } else { usize::from(length[7] & 7) };
            length[7] = 0;
            let length = usize::try_from(u64::from_le_bytes(length)).unwrap_or(usize::MAX);
            let damaged = |why| LogError::Damaged { offset, why };
            if length > RECORD_BYTES_MAX {
                return Err(damaged("it is too long"));
            }
            let mut frame = Vec::new();
            file.by_ref().take((length + padding) as u64).read_to_end(&mut frame)?;
            let is_torn = is_last
                && (frame.len() < length + padding
                    || has_empty_sector(&frame, offset as usize + 8));
            if let Err(why) = self.take(frame.get(..length).unwrap_or_default().to_vec().into()) {
                return if is_torn { Ok(()) } else { Err(damaged(why)) };
            }
            if self.bytes > TAIL_BYTES_MAX {
                return Err(LogError::TooLong);
            }
            if let Some(first) = self.entries.first()
                && first.index != self.after + 1
            {
                return Err(LogError::Gap { database: self.after, log: first.index });
            }
            offset += 8 + (length + padding) as u64;
        }
    }

    fn take(&mut self, record: Bytes) -> Result<(), &'static str> {
        let Record { kind, checksum, data } =
            Record::decode(record).map_err(|_| "it is malformed")?;
        if kind == CHECKSUM {
            if self.checksum != 0 && self.checksum != checksum {
                return Err("it does not continue the file before it");
            }
            self.checksum = checksum;
            return Ok(());
        }
        let continued = crc32c::update(self.checksum, &data);
        if continued != checksum {
            return Err("its checksum is wrong");
        }
        self.checksum = continued;
        self.origin.take(kind, data.clone()).map_err(|_| "its contents are malformed")?;
        if kind != ENTRY {
            return Ok(());
        }
        let entry = RaftEntry::decode(data).map_err(|_| "its entry is malformed")?;
        while self.entries.last().is_some_and(|last| last.index >= entry.index) {
            self.bytes -= self.entries.pop().map_or(0, |replaced| replaced.data.len());
        }
        if entry.index <= self.after {
            return Ok(());
        }
        if self.entries.last().is_some_and(|last| last.index + 1 != entry.index) {
            return Err("entries before it are missing");
        }
        self.bytes += entry.data.len();
        self.entries.push(entry);
        Ok(())
    }

    /// The commands of all entries that change the store, with their indexes.
    ///
    /// # Errors
    /// [`LogError::NotApplicable`] and [`LogError::KeyTooLong`].
    pub fn commands(mut self) -> Result<Vec<(u64, Bytes)>, LogError> {
        let mut commands = Vec::new();
        for RaftEntry { kind, index, data, .. } in self.entries {
            if kind != 0 || data.is_empty() {
                continue;
            }
            let not_applicable = |what| LogError::NotApplicable { index, what };
            let request = match RaftRequest::decode(data.clone()) {
                Ok(request) => request,
                Err(_) if OldRequest::decode(&data[..]).is_ok_and(|old| !old.method.is_empty()) => {
                    continue;
                }
                Err(_) => return Err(not_applicable("has an unknown format")),
            };
            if let Some(change) = users::change_of(data.clone()) {
                let caller = request.header.unwrap_or_default().username;
                let is_harmless = match &self.users {
                    Some(known) => users::changes_nothing(known, &caller, change),
                    None => self.has_auth && matches!(change, Change::Enable(_)),
                };
                if is_harmless {
                    continue;
                }
                return Err(not_applicable("changes users or roles"));
            }
            self.has_alarms |= request.alarm.as_ref().is_some_and(|asked| {
                asked.action() == AlarmAction::Activate && asked.alarm() != AlarmType::None
            });
            if let Some(key) = request.long_key() {
                let start = key[..40].escape_ascii().to_string();
                return Err(LogError::KeyTooLong { index, start, length: key.len() });
            }
            match request.command() {
                Some(_) if self.has_alarms => {
                    return Err(not_applicable("was written during an alarm"));
                }
                Some(command) => commands.push((index, command)),
                None if is_without_effect(&data) => {}
                None => return Err(not_applicable("is a request of an unknown kind")),
            }
        }
        Ok(commands)
    }
}

/// Splits a frame at the sector boundaries of the file. Returns whether one of the parts contains
/// only zeros. `offset` is the position of the frame in the file.
fn has_empty_sector(frame: &[u8], offset: usize) -> bool {
    let first = (SECTOR_BYTES - offset % SECTOR_BYTES).min(frame.len());
    let (first, rest) = frame.split_at(first);
    let mut parts = [first].into_iter().chain(rest.chunks(SECTOR_BYTES));
    parts.any(|part| !part.is_empty() && part.iter().all(|byte| *byte == 0))
}

/// Whether `error` is one of the errors that etcd itself can return when it applies a log entry.
/// All other errors are unexpected, because etcd checks for them before it writes a request to its
/// log.
fn is_refused_by_etcd(error: &KvError) -> bool {
    use EtcdError::{
        Compacted, FutureRev, KeyNotFound, LeaseExist, LeaseNotFound, LeaseTtlTooLarge,
    };
    error.etcd().is_some_and(|error| {
        auth::is_refusal(error)
            || matches!(
                error,
                Compacted | FutureRev | KeyNotFound | LeaseExist | LeaseNotFound | LeaseTtlTooLarge
            )
    })
}

/// Applies commands to a store that was just imported, and writes a checkpoint of the result.
/// Returns the newest revision and the description of the checkpoint.
///
/// # Errors
/// [`LogError::Refused`], and errors of the store.
pub fn apply(
    store: &Arc<dyn StateStore>,
    commands: Vec<(u64, Bytes)>,
) -> Result<(i64, SnapshotMeta), LogError> {
    let (mut machine, reader) = Machine::open(Arc::clone(store), Options::default())?;
    let mut meta = store.checkpoint().map(|checkpoint| checkpoint.meta).unwrap_or_default();
    for (index, payload) in commands {
        meta.slot = meta.slot.next();
        let (slot, id) = (meta.slot, ProposalId { node: NodeId(1), sequence: index });
        let entry = Entry { slot, ballot: Ballot::default(), kind: Kind::Command, id, payload };
        let mut replies = Replies::new();
        machine.apply(&[entry], &|_| true, &mut replies);
        for (_, reply) in replies {
            match Reply::decode(reply) {
                Err(why) if !is_refused_by_etcd(&why) => {
                    return Err(LogError::Refused { index, why });
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
    if let Some(job) = machine.checkpoint(meta.clone()) {
        job.run()?;
        machine.checkpointed();
    }
    Ok((reader.revision(), meta))
}

#[cfg(test)]
mod tests {
    use conclave_api::etcdserverpb::RequestOp;
    use conclave_consensus::GroupId;
    use conclave_storage::{MemoryEngine, StateEngine as _};

    use super::*;

    /// The commands of a log with one entry.
    fn commands(data: Vec<u8>) -> Result<Vec<(u64, Bytes)>, LogError> {
        let entry = RaftEntry { kind: 0, term: 2, index: 8, data: data.into() };
        LogTail { entries: vec![entry], ..LogTail::new(7) }.commands()
    }

    /// A request with an empty message in this field.
    fn message(field: u32) -> Vec<u8> {
        let mut data = Vec::new();
        prost::encoding::message::encode(field, &(), &mut data);
        data
    }

    #[test]
    fn no_entry_of_an_unknown_kind_is_skipped() {
        for harmless in WITHOUT_EFFECT {
            assert!(commands(message(harmless)).unwrap().is_empty(), "{harmless}");
        }
        let old = OldRequest { method: "PUT".to_owned(), path: "/0/version".to_owned() };
        let old = [old.encode_to_vec(), vec![5 << 3, 0]].concat();
        assert!(commands(old).unwrap().is_empty());
        for (unknown, what) in [
            (message(12), "is a request of an unknown kind"),
            (vec![0xff], "has an unknown format"),
        ] {
            let refused = commands(unknown).unwrap_err().to_string();
            assert!(refused.ends_with(what), "{refused}");
        }
    }

    #[test]
    fn a_key_that_is_too_long_is_named() {
        let put = |length| PutRequest { key: vec![b'k'; length].into(), ..PutRequest::default() };
        let txn = |request| {
            let success = vec![RequestOp { request: Some(request) }];
            TxnRequest { success, ..TxnRequest::default() }
        };
        for length in [KEY_BYTES_MAX, KEY_BYTES_MAX + 1] {
            let nested = txn(Request::RequestTxn(txn(Request::RequestPut(put(length)))));
            for request in [
                RaftRequest { put: Some(put(length)), ..RaftRequest::default() },
                RaftRequest { txn: Some(nested), ..RaftRequest::default() },
            ] {
                let outcome = commands(request.encode_to_vec()).map_err(|error| error.to_string());
                match outcome {
                    Ok(_) => assert_eq!(length, KEY_BYTES_MAX),
                    Err(told) => assert!(told.contains("kkk\" has 32001 bytes"), "{told}"),
                }
            }
        }
    }

    #[test]
    fn a_request_that_only_conclave_refuses_ends_the_import() {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let missing = command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: 5 });
        let put = |key: &'static str| {
            let put = PutRequest { key: key.into(), ..PutRequest::default() };
            command::put(Revision::Next, &put)
        };
        let refused = apply(&store, vec![(8, missing.clone()), (9, put(""))]).unwrap_err();
        assert!(matches!(refused, LogError::Refused { index: 9, .. }), "{refused}");
        assert_eq!(apply(&store, vec![(8, missing), (9, put("k"))]).unwrap().0, 2);
    }

    #[test]
    fn requests_whose_effect_depends_on_etcd_are_named() {
        let tail = |request: &RaftRequest| commands(request.encode_to_vec());
        let put = RaftRequest { put: Some(PutRequest::default()), ..RaftRequest::default() };
        assert_eq!(tail(&put).unwrap()[0].0, 8);
        assert!(tail(&RaftRequest::default()).unwrap().is_empty());
        let expected = "the database lacks the entry 8 of its log, which changes users or roles";
        assert_eq!(commands(message(1100)).unwrap_err().to_string(), expected);
        for action in [AlarmAction::Get, AlarmAction::Deactivate, AlarmAction::Activate] {
            let alarm = AlarmType::Nospace.into();
            let alarm = Some(AlarmRequest { action: action.into(), alarm, member_id: 1 });
            let requests = [RaftRequest { alarm, ..RaftRequest::default() }, put.clone()];
            let entry = |request: RaftRequest| RaftEntry {
                data: request.encode_to_vec().into(),
                ..RaftEntry::default()
            };
            let found =
                LogTail { entries: requests.map(entry).into(), ..LogTail::new(7) }.commands();
            assert_eq!(found.is_err(), action == AlarmAction::Activate, "{action:?}");
        }
    }

    #[test]
    fn authentication_can_be_enabled_again() {
        let entry = RaftEntry { kind: 0, term: 2, index: 8, data: message(1000).into() };
        for has_auth in [false, true] {
            let tail = LogTail { entries: vec![entry.clone()], ..LogTail::new(7) };
            assert_eq!(tail.with_auth(has_auth).commands().is_ok(), has_auth);
        }
    }

    #[test]
    fn an_entry_replaces_all_entries_after_it() {
        let mut tail = LogTail::new(5);
        let mut left_after = |index, data: &'static str| {
            let data = Bytes::from(
                RaftEntry { kind: 0, term: 2, index, data: data.into() }.encode_to_vec(),
            );
            let checksum = crc32c::update(tail.checksum, &data);
            tail.take(Record { kind: ENTRY, checksum, data }.encode_to_vec().into()).unwrap();
            let text = |entry: &RaftEntry| String::from_utf8(entry.data.to_vec()).unwrap();
            tail.entries.iter().map(text).collect::<String>()
        };
        assert_eq!([(6, "a"), (7, "b")].map(|(index, data)| left_after(index, data)), ["a", "ab"]);
        // When the log contains a new entry with index 5, the tail discards all entries after
        // index 5. Entry 5 is already in the database, so the tail is now empty.
        assert_eq!(left_after(5, "c"), "");
        assert_eq!(left_after(6, "d"), "d");
    }

    #[test]
    fn the_files_of_a_log_are_read_as_one() {
        let log = include_bytes!("../../testdata/etcd.wal");
        let mut split = 0;
        for _ in 0..20 {
            let mut length: [u8; 8] = log[split..split + 8].try_into().unwrap();
            let padding = if length[7] & 0x80 == 0 { 0 } else { length[7] & 7 };
            length[7] = 0;
            split += 8 + u64::from_le_bytes(length) as usize + usize::from(padding);
        }
        let mut tail = LogTail::new(0);
        tail.read(&log[..split], false).unwrap();
        let read = tail.entries.len();
        // etcd begins each file with the last checksum of the file before it.
        let first = Record { kind: CHECKSUM, checksum: tail.checksum, data: Bytes::new() };
        let first = first.encode_to_vec();
        let second = [&(first.len() as u64).to_le_bytes()[..], &first, &log[split..]].concat();
        tail.read(&second[..], true).unwrap();
        assert!(read > 0 && tail.entries.len() > read);
        assert!(tail.entries.iter().map(|entry| entry.index).eq(1..=tail.entries.len() as u64));

        let lacks_first = LogTail::new(0).read(&second[..], true);
        assert!(matches!(lacks_first, Err(LogError::Gap { database: 0, .. })), "{lacks_first:?}");
        let twice = tail.read(&second[..], true);
        assert!(matches!(twice, Err(LogError::Damaged { offset: 0, .. })), "{twice:?}");
    }

    #[test]
    fn a_gap_and_a_damaged_record_are_named() {
        let log = include_bytes!("../../testdata/etcd.wal");
        let mut tail = LogTail::new(0);
        tail.read(&log[..], true).unwrap();
        let last = tail.entries.len() as u64;
        assert!(last > 20 && tail.entries.iter().map(|entry| entry.index).eq(1..=last));
        // Cut off the end of the last record. This simulates a file that was copied while etcd was
        // writing the record.
        let end = log.iter().rposition(|byte| *byte != 0).unwrap();
        let mut tail = LogTail::new(0);
        tail.read(&log[..end - 20], true).unwrap();
        assert_eq!(tail.entries.len() as u64, last - 1);
        assert!(LogTail::new(0).read(&log[..end - 20], false).is_err());
        let mut damaged = log.to_vec();
        damaged[end / 2] ^= 1;
        assert!(matches!(LogTail::new(0).read(&damaged[..], true), Err(LogError::Damaged { .. })));
    }
}
