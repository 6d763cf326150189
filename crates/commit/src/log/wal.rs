//! A decision log on the write-ahead log of `conclave-wal`.
//!
//! The current state is in memory ([`Decisions`]). After a restart, the state is rebuilt from the
//! log on disk. A request takes three steps:
//!
//! 1. Under a lock, the request is applied in memory. If it changes the state, its record is
//!    queued.
//! 2. A writer thread writes all queued records and syncs them together.
//! 3. The request is answered when its own record and all records that the answer depends on are
//!    synced.
//!
//! An entry of the log is a *chunk*: one byte for the format version, one for the kind of chunk,
//! then a sequence of records. A *copy* is a snapshot of the whole state, stored as chunks between
//! a begin marker and an end marker. When a copy is durable, all entries before the copy are
//! deleted. At startup, a copy without an end marker is removed.
//!
//! An *epoch* is a session in which one coordinator may record decisions. When the log opens, it
//! ends all epochs that it finds on the disk. The coordinators of these epochs are certainly dead,
//! because only one process at a time uses the log.

#![allow(clippy::disallowed_methods, reason = "no node uses this log")]

use std::{
    fmt,
    future::ready,
    hash::{BuildHasher as _, RandomState},
    io, mem,
    path::Path,
    sync::Arc,
    thread::{self, JoinHandle},
};

use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, LogOp, LogSlice, NodeId, ProposalId, Slot, SlotRange,
};
use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, DecisionRecord, Decisions, DecisionsConfig, Epoch, LogError,
    LogRefusal, Outcome, Proposal, Recorded, TxnId, Unfinished, Verdict,
};
use conclave_wal::{LogStore, RealDisk, Wal, WalOptions};
use parking_lot::{Condvar, Mutex};
use prost::Message;
use tokio::sync::watch;

use super::record::Record;

const VERSION: u8 = 1;
const RECORDS: u8 = 0;
const COPY_BEGINS: u8 = 1;
const COPY_ENDS: u8 = 2;

/// Size in bytes at which a chunk is full. The next record then starts a new chunk. A chunk can be
/// longer than this, because its last record is not split.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum size of a record in bytes. The log refuses a larger proposal with [`LogRefusal::Full`].
pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;
/// Minimum number of new records between two copies (snapshots) of the log's state. The actual
/// threshold is `max(COPIED_AFTER, 4 * records in the last copy)`.
const COPIED_AFTER: usize = 100_000;
/// The `GroupId` that the decision log uses if it does not share its write-ahead log.
const GROUP: GroupId = GroupId(1);
/// The highest number of a log. Epochs then stay below 2⁵³, so a participant can keep them in a
/// signed integer or in a number of JavaScript.
const NUMBER_MAX: u64 = (1 << 21) - 1;

/// A decision log on a local disk.
///
/// A new log gets a random [number](Epoch::log), which is part of the id of each transaction. If a
/// program starts with a wrong or empty directory, recovery leaves the transactions of the real log
/// alone. Never restore the directory from a back-up: the copy has the same number, but lacks
/// decisions.
pub struct WalLog {
    shared: Arc<Shared>,
    writer: Option<JoinHandle<()>>,
}

/// Why a log cannot be opened, or has stopped permanently.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WalLogError {
    /// The directory cannot be used.
    #[error("cannot use the decision log's directory: {0}")]
    Directory(Arc<io::Error>),
    /// The write-ahead log failed.
    #[error(transparent)]
    Log(#[from] conclave_wal::LogError),
    /// The log holds an entry that this version cannot read.
    #[error("this version cannot read entry {0} of the decision log")]
    Foreign(Slot),
    /// The log was closed.
    #[error("the decision log is closed")]
    Closed,
}

struct Shared {
    log: Arc<dyn LogStore>,
    group: GroupId,
    state: Mutex<State>,
    /// Signals the writer that there are records to write, or that the log is closing.
    work: Condvar,
    durable: watch::Sender<Durable>,
}

struct State {
    decisions: Decisions,
    /// Chunks that wait to be written. New records go into the last chunk.
    chunks: Vec<Vec<u8>>,
    /// Number of records queued since the start.
    queued: u64,
    closing: bool,
}

/// The progress of the writer: the number of durable records, or the failure that stopped the log.
#[derive(Clone, Debug, Default)]
struct Durable {
    records: u64,
    failure: Option<WalLogError>,
}

impl fmt::Debug for WalLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WalLog")
            .field("log", &self.shared.log)
            .field("group", &self.shared.group)
            .finish_non_exhaustive()
    }
}

impl State {
    fn queue(&mut self, record: &DecisionRecord) {
        match self.chunks.last_mut() {
            Some(chunk) if chunk.len() < CHUNK_BYTES => put(chunk, record),
            _ => self.chunks.push(chunk_of(record)),
        }
        self.queued += 1;
    }
}

fn chunk_of(record: &DecisionRecord) -> Vec<u8> {
    let mut chunk = vec![VERSION, RECORDS];
    put(&mut chunk, record);
    chunk
}

fn put(chunk: &mut Vec<u8>, record: &DecisionRecord) {
    Record::from(record).encode_length_delimited(chunk).expect("writing to a vector cannot fail");
}

impl WalLog {
    /// Opens the log in a directory that no other log uses. Creates the directory if necessary and
    /// locks it against other processes.
    ///
    /// # Errors
    /// See [`WalLogError`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, WalLogError> {
        let disk = RealDisk::open(directory.as_ref())
            .map_err(|error| WalLogError::Directory(Arc::new(error)))?;
        // The write-ahead log uses this id to reject files of other logs. So the id must be unique.
        // A random number achieves that.
        let log_id = RandomState::new().hash_one(0);
        let wal = Wal::open(Arc::new(disk), WalOptions { log_id, ..WalOptions::default() })?;
        Self::over(Arc::new(wal), GROUP)
    }

    /// Opens a decision log that stores its entries in one group of a write-ahead log. Other groups
    /// can share that write-ahead log.
    ///
    /// # Errors
    /// See [`WalLogError`].
    pub fn over(log: Arc<dyn LogStore>, group: GroupId) -> Result<Self, WalLogError> {
        let (found, next) = replay(&*log, group)?;
        let records = found.records();
        // The highest epoch contains the number of the log. A log without any epoch is new.
        let number = match records.first() {
            Some(DecisionRecord::Allotted(epoch)) if *epoch != Epoch(0) => epoch.log(),
            _ => (1 + RandomState::new().hash_one(0) % NUMBER_MAX) as u32,
        };
        let mut decisions =
            Decisions::new(DecisionsConfig { log: number, ..DecisionsConfig::default() });
        records.iter().for_each(|record| decisions.replay(record));
        for record in records {
            if let DecisionRecord::Opened { epoch, .. } = record {
                // Ignore the record that `end` returns. The writer thread starts with a copy of the
                // whole state, which already includes this change.
                let _ = decisions.end(epoch);
            }
        }
        let state = State { decisions, chunks: Vec::new(), queued: 0, closing: false };
        let shared = Arc::new(Shared {
            log,
            group,
            state: Mutex::new(state),
            work: Condvar::new(),
            durable: watch::Sender::new(Durable::default()),
        });
        let writer = {
            let shared = Arc::clone(&shared);
            let thread = thread::Builder::new().name("decisions".to_owned());
            thread
                .spawn(move || shared.write(next))
                .map_err(|error| WalLogError::Directory(Arc::new(error)))?
        };
        Ok(Self { shared, writer: Some(writer) })
    }

    /// Applies a request and queues its record. The answer can depend on this record and on earlier
    /// records. The returned future resolves when all these records are durable.
    fn answer<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut Decisions) -> Result<Recorded<T>, LogRefusal>,
    ) -> BoxFuture<'static, Result<T, LogError>> {
        let (answer, queued) = self.ask(ask);
        let mut durable = self.shared.durable.subscribe();
        Box::pin(async move {
            let reached = durable
                .wait_for(|durable| durable.failure.is_some() || durable.records >= queued)
                .await;
            let failure =
                reached.map_or(Some(WalLogError::Closed), |durable| durable.failure.clone());
            match failure {
                Some(failure) => Err(LogError::Unavailable(Box::new(failure))),
                None => Ok(answer?),
            }
        })
    }

    /// Applies a request and queues its record. Returns the answer, and the number of records that
    /// must be durable before the caller can use the answer.
    fn ask<T>(
        &self,
        ask: impl FnOnce(&mut Decisions) -> Result<Recorded<T>, LogRefusal>,
    ) -> (Result<T, LogRefusal>, u64) {
        let mut state = self.shared.state.lock();
        let answer = ask(&mut state.decisions).map(|Recorded { record, answer }| {
            if let Some(record) = record {
                state.queue(&record);
                self.shared.work.notify_one();
            }
            answer
        });
        (answer, state.queued)
    }
}

impl Drop for WalLog {
    fn drop(&mut self) {
        self.shared.state.lock().closing = true;
        self.shared.work.notify_one();
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, there is nothing left to clean up.
            let _ = writer.join();
        }
    }
}

impl DecisionLog for WalLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        self.answer(|decisions| decisions.open(owner))
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        if size_bytes(&proposal) > RECORD_BYTES_MAX {
            return Box::pin(ready(Err(LogRefusal::Full.into())));
        }
        self.answer(|decisions| super::decide(decisions, proposal))
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        self.answer(|decisions| decisions.resolve(txn))
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        // Do not wait for the disk. If a crash loses this record, the log lists the transactions as
        // unfinished again. This does no harm.
        let _ = self.ask(|decisions| Ok(decisions.forget(txns, floor)));
        Box::pin(ready(Ok(())))
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        self.answer(|decisions| Ok(decisions.end(epoch)))
    }

    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        self.answer(|decisions| {
            Ok(Recorded { record: None, answer: decisions.unfinished(own, after, limit) })
        })
    }
}

fn size_bytes(proposal: &Proposal) -> usize {
    let path = match &proposal.verdict {
        Verdict::Outcome(Outcome::Commit(path)) => path.len(),
        _ => 0,
    };
    path + proposal.listeners.iter().map(|listener| 20 + listener.receipt.len()).sum::<usize>()
}

impl Shared {
    /// Runs the loop of the writer thread. The thread first writes a copy of the state, which
    /// replaces all older entries. So frequent restarts do not make the log grow.
    fn write(&self, mut next: Slot) {
        let (mut since_copy, mut copied) = (0, None);
        loop {
            let mut state = self.state.lock();
            while state.chunks.is_empty() && copied.is_some() {
                if state.closing {
                    return;
                }
                self.work.wait(&mut state);
            }
            let (mut chunks, upto) = (mem::take(&mut state.chunks), state.queued);
            let is_copy =
                copied.is_none_or(|copied: usize| since_copy > COPIED_AFTER.max(4 * copied));
            if is_copy {
                // Replace the queued chunks with the copy. Nothing is lost, because the state in
                // memory already includes the queued records.
                let records = state.decisions.records();
                drop(state);
                (since_copy, copied) = (0, Some(records.len()));
                chunks = copy_of(&records);
            } else {
                drop(state);
            }
            let before = self.durable.borrow().records;
            since_copy += usize::try_from(upto - before).unwrap_or(usize::MAX);
            let written = self.put(&mut next, chunks, is_copy);
            self.durable.send_modify(|durable| match written {
                Ok(()) => durable.records = upto,
                Err(ref failure) => durable.failure = Some(failure.clone().into()),
            });
            if let Err(failure) = written {
                return tracing::error!(%failure, "the decision log has stopped");
            }
        }
    }

    /// Appends chunks and syncs the log. If the chunks contain a copy of the log's whole state,
    /// also deletes all older entries.
    fn put(
        &self,
        next: &mut Slot,
        chunks: Vec<Vec<u8>>,
        is_copy: bool,
    ) -> Result<(), conclave_wal::LogError> {
        let first = *next;
        let mut batch = Vec::with_capacity(chunks.len());
        for payload in chunks {
            let entry = Entry {
                slot: *next,
                ballot: Ballot::default(),
                kind: Kind::Command,
                id: ProposalId { node: NodeId(0), sequence: next.0 },
                payload: payload.into(),
            };
            batch.push((self.group, vec![LogOp::Put(entry.into())]));
            *next = next.next();
        }
        self.log.append(&batch)?;
        self.log.sync()?;
        if is_copy {
            // This deletion needs no sync. If a crash undoes the deletion, `replay` first builds a
            // state from the old records, and then replaces that state with the copy.
            self.log.append(&[(self.group, vec![LogOp::CutBelow(first)])])?;
        }
        Ok(())
    }
}

fn copy_of(records: &[DecisionRecord]) -> Vec<Vec<u8>> {
    let mut chunks = vec![vec![VERSION, COPY_BEGINS]];
    let mut open = vec![VERSION, RECORDS];
    for record in records {
        if open.len() >= CHUNK_BYTES {
            chunks.push(mem::replace(&mut open, vec![VERSION, RECORDS]));
        }
        put(&mut open, record);
    }
    chunks.extend([open, vec![VERSION, COPY_ENDS]]);
    chunks
}

/// Reads the whole log. Returns the state of the decisions, and the slot after the last entry.
fn replay(log: &dyn LogStore, group: GroupId) -> Result<(Decisions, Slot), WalLogError> {
    let state = log.state(group);
    let end = state.last.next();
    let new = || Decisions::new(DecisionsConfig::default());
    let (mut decisions, mut copy, mut slot) = (new(), None, state.first);
    while slot < end {
        let entries = match log.read(group, SlotRange { from: slot, to: end }, CHUNK_BYTES)? {
            LogSlice::Entries(entries) => entries,
            LogSlice::Compacted => return Err(WalLogError::Foreign(slot)),
        };
        for entry in entries {
            let foreign = WalLogError::Foreign(entry.slot);
            match entry.payload.split_first_chunk() {
                Some(([VERSION, COPY_BEGINS], [])) => copy = Some((entry.slot, new())),
                Some(([VERSION, COPY_ENDS], [])) => decisions = copy.take().ok_or(foreign)?.1,
                Some(([VERSION, RECORDS], mut records)) => {
                    let into = copy.as_mut().map_or(&mut decisions, |(_, decisions)| decisions);
                    while !records.is_empty() {
                        let record = Record::decode_length_delimited(&mut records)
                            .ok()
                            .and_then(Record::read);
                        into.replay(&record.ok_or_else(|| foreign.clone())?);
                    }
                }
                _ => return Err(foreign),
            }
            slot = entry.slot.next();
        }
    }
    match copy {
        // The last copy of the state has no end marker, so remove it. No record is lost, because
        // older entries are deleted only after a copy is complete.
        Some((begin, _)) => {
            log.append(&[(group, vec![LogOp::TruncateFrom(begin)])])?;
            log.sync()?;
            Ok((decisions, begin))
        }
        None => Ok((decisions, end)),
    }
}
