//! Provides a replica for tests: a store with its log.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
        RangeRequest, RangeResponse, TxnRequest, TxnResponse,
    },
};
use conclave_consensus::{
    Ballot, Entry, Epoch, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta,
};
use conclave_kv::{
    KvError, Machine, Options, Reader, Reply,
    command::{self, Revision},
};
use conclave_storage::{Job, MemoryEngine, StateEngine, StateMachine, StateStore};

pub(crate) const GROUP: GroupId = GroupId(1);

pub(crate) struct Replica {
    pub(crate) engine: MemoryEngine,
    pub(crate) store: Arc<dyn StateStore>,
    pub(crate) machine: Machine,
    pub(crate) reader: Reader,
    pub(crate) log: Vec<Entry>,
    pub(crate) options: Options,
    once_from: u64,
    pub(crate) generation: u64,
    job: Option<Box<dyn Job>>,
}

impl Replica {
    pub(crate) fn new() -> Self {
        Self::with_cache(1 << 20)
    }

    /// Creates a replica with a value cache of `value_cache_bytes`. While the store has fewer than
    /// three keys, the state engine stores each small value twice. When the store has three or more
    /// keys, the engine stores the value of a new key only once.
    pub(crate) fn with_cache(value_cache_bytes: usize) -> Self {
        Self::storing_once_from(3, value_cache_bytes)
    }

    /// Creates a replica with a value cache of `value_cache_bytes`. While the number of keys in the
    /// store is below `keys`, the state engine stores each small value twice. When the number is
    /// `keys` or higher, the engine stores the value of a new key only once.
    pub(crate) fn storing_once_from(keys: u64, value_cache_bytes: usize) -> Self {
        let options = Options { value_cache_bytes, ..Options::default() };
        let engine = MemoryEngine::new();
        let store = engine.store(GROUP, 0).unwrap();
        let (machine, reader) = open(&store, &options, keys);
        Self {
            engine,
            store,
            machine,
            reader,
            log: Vec::new(),
            options,
            once_from: keys,
            generation: 0,
            job: None,
        }
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            slot: self.machine.applied(),
            ballot: Ballot::term(1),
            ..SnapshotMeta::default()
        }
    }

    /// Appends a command to the log and applies it. Returns the answer that the waiting client
    /// gets.
    pub(crate) fn command(&mut self, payload: Bytes) -> Result<Reply, KvError> {
        let slot = Slot(self.log.len() as u64 + 1);
        let id = ProposalId::new(NodeId(1), Epoch(1), slot.0);
        let entry = Entry { slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload };
        self.log.push(entry.clone());
        let mut replies = Vec::new();
        self.machine.apply(&[entry], &|_| true, &mut replies);
        let (answered, reply) = replies.pop().expect("a waiting client gets a reply");
        assert_eq!((answered, replies.len()), (id, 0));
        Reply::decode(reply)
    }

    /// Applies all entries of `log` that this replica has not applied yet, in one call. No client
    /// waits for an answer.
    pub(crate) fn follow(&mut self, log: &[Entry]) {
        let from = self.log.len();
        self.log.extend_from_slice(&log[from..]);
        self.machine.apply(&log[from..], &|_| false, &mut Vec::new());
    }

    pub(crate) fn put(&mut self, request: PutRequest) -> Result<PutResponse, KvError> {
        match self.command(command::put(Revision::Next, &request))? {
            Reply::Put(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: &str) -> i64 {
        let response = self.put(put(key, value)).unwrap();
        response.header.unwrap().revision
    }

    pub(crate) fn delete(&mut self, key: &str, range_end: &str) -> DeleteRangeResponse {
        let request =
            DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: true };
        match self.command(command::delete_range(Revision::Next, &request)).unwrap() {
            Reply::DeleteRange(response) => response,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, KvError> {
        match self.command(command::txn(Revision::Next, request))? {
            Reply::Txn(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        self.command(command::compaction(&CompactionRequest { revision, physical: false }))
            .map(drop)
    }

    pub(crate) fn range(&self, request: RangeRequest) -> Result<RangeResponse, KvError> {
        self.reader.range(&request)
    }

    /// The keys of a range at a revision, as `key=value`.
    pub(crate) fn texts(&self, key: &str, range_end: &str, revision: i64) -> Vec<String> {
        let response = self.range(RangeRequest { revision, ..range(key, range_end) }).unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        response.kvs.iter().map(|kv| format!("{}={}", text(&kv.key), text(&kv.value))).collect()
    }

    /// Starts a checkpoint if no other checkpoint is running.
    pub(crate) fn freeze(&mut self) {
        let meta = self.meta();
        if let Some(job) = self.machine.checkpoint(meta) {
            assert!(self.job.replace(job).is_none());
        }
    }

    /// Completes the running checkpoint.
    pub(crate) fn thaw(&mut self) {
        if let Some(job) = self.job.take() {
            job.run().unwrap();
            self.machine.checkpointed();
        }
    }

    /// Runs the checkpoint's job without informing the state machine.
    pub(crate) fn write(&mut self) {
        if let Some(job) = self.job.take() {
            job.run().unwrap();
        }
    }

    /// Informs the state machine that its checkpoint is complete.
    pub(crate) fn machine_checkpointed(&mut self) {
        self.machine.checkpointed();
    }

    /// Makes the state machine unload the keys, as after a long time without use.
    pub(crate) fn unload(&mut self) {
        // The first call only notices that the keys were used. The second call can unload them.
        self.machine.unload();
        self.machine.unload();
    }

    pub(crate) fn checkpoint(&mut self) {
        self.thaw();
        self.freeze();
        self.thaw();
    }

    /// Drops all data in memory, and restarts from the last checkpoint and the log entries after
    /// it.
    pub(crate) fn crash(&mut self) {
        self.job = None;
        self.engine.crash();
        let placeholder: Arc<dyn StateStore> = MemoryEngine::new().store(GROUP, 0).unwrap();
        let (machine, reader) = Machine::open(placeholder.clone(), self.options.clone()).unwrap();
        (self.machine, self.reader, self.store) = (machine, reader, placeholder);
        self.store = self.engine.store(GROUP, self.generation).unwrap();
        (self.machine, self.reader) = open(&self.store, &self.options, self.once_from);
        let above = &self.log[self.machine.applied().0 as usize..];
        self.machine.apply(above, &|_| false, &mut Vec::new());
    }

    /// Installs the last checkpoint of `other`, in pieces of `piece_bytes` bytes. Then applies the
    /// later entries of the other replica's log.
    pub(crate) fn install_from(&mut self, other: &Self, piece_bytes: usize) {
        self.job = None;
        let Some(mut source) = other.machine.snapshot() else { return };
        let generation = self.generation + 1;
        let mut sink = self.machine.receive(generation).unwrap();
        while let Some(piece) = source.next(piece_bytes).unwrap() {
            sink.piece(piece).unwrap();
        }
        let meta = sink.finish().unwrap();
        assert_eq!((meta.slot, meta.generation), (source.meta().slot, generation));
        self.machine.install(&meta).unwrap();
        self.generation = generation;
        self.log = other.log.clone();
        let above = &self.log[meta.slot.0 as usize..];
        self.machine.apply(above, &|_| false, &mut Vec::new());
    }
}

fn open(store: &Arc<dyn StateStore>, options: &Options, once_from: u64) -> (Machine, Reader) {
    let (mut machine, reader) = Machine::open(store.clone(), options.clone()).unwrap();
    machine.store_once_from(once_from);
    (machine, reader)
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub(crate) fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}

pub(crate) fn error<T: std::fmt::Debug>(outcome: Result<T, KvError>) -> EtcdError {
    match outcome {
        Err(KvError::Etcd(error)) => error,
        other => panic!("{other:?}"),
    }
}
