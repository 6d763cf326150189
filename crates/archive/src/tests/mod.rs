//! Writes archives of real state machines step by step, and reads them.

pub(crate) mod encrypted;
mod one_store;
mod sample;
mod transactions;

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta};
use conclave_kv::{
    Machine, Options, Reader, across,
    command::{self, Revision},
};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine};
use conclave_twopc::{Epoch, Outcome, ParticipantId, Patience, Proposal, TxnId, Verdict};
use futures::FutureExt as _;

use crate::*;

const HISTORY: HistoryId = HistoryId(0xc0ffee);
const LEVEL: u32 = 5;

/// A bucket in memory never makes a future wait.
fn now<T>(future: impl Future<Output = T> + Send) -> T {
    future.now_or_never().unwrap()
}

fn second(count: u64) -> Time {
    Time(count * 1000)
}

fn open(bucket: &Arc<MemoryBucket>) -> Archive {
    now(Archive::open(bucket.clone(), HISTORY, Arc::new(MemoryEngine::new()))).unwrap()
}

fn create(bucket: &MemoryBucket, Object { name, bytes }: Object) -> String {
    now(bucket.create(&name, bytes)).unwrap();
    name
}

/// The keys of a store, separated by spaces.
fn keys(reader: &Reader) -> String {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let pairs = reader.range(&all).unwrap().kvs;
    pairs.iter().map(|pair| str::from_utf8(&pair.key).unwrap()).collect::<Vec<_>>().join(" ")
}

fn restore(bucket: &Arc<MemoryBucket>, ids: &[u64], at: At) -> Vec<Result<(String, Cut), Error>> {
    let archive = open(bucket);
    let groups: Vec<_> = ids.iter().copied().map(GroupId).collect();
    let restore = |cut: Cut| Ok((keys(now(archive.restore(&cut))?.reader()), cut));
    let cuts = now(archive.plan(&groups, at, &Tolerance::default()));
    cuts.into_iter().map(|(_, cut)| cut.and_then(restore)).collect()
}

fn entry(slot: Slot, payload: Bytes) -> Entry {
    let id = ProposalId { node: NodeId(1), sequence: slot.0 };
    Entry { slot, ballot: Ballot::default(), kind: Kind::Command, id, payload }
}

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: key.repeat(9).into(), ..Default::default() }
}

fn part(keys: &str) -> TxnRequest {
    let op = |key| RequestOp { request: Some(Request::RequestPut(put(key))) };
    TxnRequest { success: keys.split(' ').map(op).collect(), ..Default::default() }
}

fn txn(anchor: u64, sequence: u64) -> TxnId {
    TxnId { epoch: Epoch::of_log(anchor as u32, 1), sequence }
}

fn parts(
    bucket: &MemoryBucket,
    of: Stream,
    machine: &mut dyn StateMachine,
    at: Time,
) -> BaseWriter {
    let slot = machine.last_applied().unwrap();
    let mut writer = BaseWriter::new(of, slot, at);
    if slot > Slot(0) {
        machine.checkpoint(SnapshotMeta { slot, ..Default::default() }).unwrap().run().unwrap();
        machine.checkpointed();
        let mut source = machine.snapshot().unwrap();
        while let Some(piece) = source.next(600).unwrap() {
            create(bucket, writer.part(&piece));
        }
    }
    writer
}

/// A store with one mark for each entry. All times are in seconds.
struct Store {
    bucket: Arc<MemoryBucket>,
    stream: Stream,
    machine: Machine,
    reader: Reader,
    log: Vec<(Entry, Mark)>,
    archived: usize,
}

impl Store {
    /// A new store with its empty base.
    fn new(bucket: &Arc<MemoryBucket>, id: u64) -> Self {
        let state = MemoryEngine::new().store(GroupId(id), 0).unwrap();
        let (mut machine, reader) =
            Machine::open_at_level(state, Options::default(), LEVEL).unwrap();
        machine.begin_trace();
        let (bucket, stream) = (bucket.clone(), Stream::new(HISTORY, GroupId(id)));
        let mut store = Self { bucket, stream, machine, reader, log: Vec::new(), archived: 0 };
        store.base(1);
        store
    }

    fn about(&self) -> About {
        About::of_store(format!("s{}", self.stream.group.0), &self.reader)
    }

    fn apply(&mut self, time: u64, payload: Bytes) -> &mut Self {
        let entry = entry(self.machine.applied().next(), payload);
        self.machine.apply(std::slice::from_ref(&entry), &|_| false, &mut Vec::new());
        let trace = self.machine.take_trace();
        let check = Some(Check { revision: trace.revision, hash: trace.hash });
        let mark = Mark { slot: entry.slot, time: second(time), is_late: false, check };
        self.log.push((entry, mark));
        self
    }

    fn put(&mut self, time: u64, key: &str) -> &mut Self {
        self.apply(time, command::put(Revision::Next, &put(key)))
    }

    fn open_epoch(&mut self, time: u64) -> &mut Self {
        self.apply(time, across::open_epoch(self.stream.group.0 as u32, b"node"))
    }

    fn prepare(&mut self, time: u64, txn: TxnId, keys: &str) -> &mut Self {
        self.apply(time, across::prepare(txn, &part(keys), Patience::InTurn))
    }

    fn decide(&mut self, time: u64, txn: TxnId, keys: &str, others: &[u64]) -> &mut Self {
        let proposal = Proposal {
            txn,
            floor: TxnId { sequence: 0, ..txn },
            listeners: others.iter().map(|id| ParticipantId(*id).into()).collect(),
            verdict: Verdict::LastAgent { part: Bytes::new(), terms: Bytes::new(), votes: vec![] },
        };
        self.apply(time, across::decide(&proposal, Some(&part(keys))))
    }

    fn finish(&mut self, time: u64, txn: TxnId) -> &mut Self {
        self.apply(time, across::finish(txn, &Outcome::Commit("success".into())))
    }

    fn forget(&mut self, time: u64, txn: TxnId, floor: u64) -> &mut Self {
        self.apply(time, across::forget(&[txn], TxnId { sequence: floor, ..txn }))
    }

    /// The entries after the slot `from`.
    fn segment(&self, from: usize) -> Segment {
        let (entries, marks) = self.log[from..].iter().cloned().unzip();
        Segment { about: self.about(), entries, marks, is_final: false }
    }

    fn upload(&mut self) -> String {
        let from = std::mem::replace(&mut self.archived, self.log.len());
        create(&self.bucket, self.segment(from).encode(self.stream))
    }

    /// Uploads a base. Entries that are in no segment yet become a gap.
    fn base(&mut self, time: u64) -> String {
        let writer = parts(&self.bucket, self.stream, &mut self.machine, second(time));
        let archived = std::mem::replace(&mut self.archived, self.log.len());
        create(&self.bucket, writer.finish(self.about(), LEVEL, Slot(archived as u64)))
    }

    /// Uploads the remaining entries and a manifest.
    fn complete(&mut self, time: u64) -> &mut Self {
        if self.archived < self.log.len() {
            self.upload();
        }
        let (group, time) = (self.stream.group, second(time));
        let claims = vec![Claim { group, slot: self.machine.applied(), time, is_final: false }];
        create(&self.bucket, Manifest { node: NodeId(group.0), time, claims }.encode(HISTORY));
        self
    }

    fn restore(&self, at: At) -> Result<(String, Cut), Error> {
        restore(&self.bucket, &[self.stream.group.0], at).remove(0)
    }

    /// The keys and the reached second.
    fn at(&self, time: u64) -> Result<String, Error> {
        let (keys, cut) = self.restore(At::Time(second(time)))?;
        Ok(format!("{keys}@{}", cut.reached.0 / 1000))
    }

    fn problems(&self) -> Vec<Error> {
        now(open(&self.bucket).verify(self.stream.group)).unwrap().problems
    }

    fn spans(&self) -> Vec<(u64, u64)> {
        let spans = now(open(&self.bucket).summary(self.stream.group)).unwrap().spans;
        spans.iter().map(|span| (span.from.0 / 1000, span.to.0 / 1000)).collect()
    }
}
