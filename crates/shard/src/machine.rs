//! The state machine of a group: a map on disk, and a small state in memory.
//!
//! The state in memory changes with each command, so it enters the map only at a checkpoint. The
//! checkpoints and snapshots of the map then contain both. After a crash, the group's log restores
//! the later changes.

use std::{
    fmt, mem,
    sync::{Arc, RwLock, RwLockWriteGuard},
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    Job, LateReplies, Map, MapMachine, MapReader, Replies, SnapshotSink, SnapshotSource,
    StateError, StateMachine, StateStore,
};
use serde::Serialize;

use crate::{
    BoxError, Resource,
    batch::{self, BATCH},
    decisions::Outcomes,
    encoding::encode,
    votes::Votes,
};

/// The saved state is stored in chunks. The key of each is this prefix and its number.
const SAVED: &[u8] = b"s";
/// A snapshot travels in pieces, and a piece cannot divide a value.
const CHUNK_BYTES: usize = 64 << 10;
/// After results of this size, the rest of a batch is skipped, and its callers send their commands
/// again. Otherwise the reply could be too large for the network.
const BATCH_RESULT_BYTES_MAX: usize = 1 << 20;

/// The state in memory of a shard or of a decision log.
pub(crate) trait State: Send + Sync {
    /// The first bytes of the saved state. They name its kind and its format.
    fn format(&self) -> &'static [u8];

    /// Applies a command. An invalid command changes nothing. Fails only if the disk fails.
    fn apply(
        &mut self,
        map: &mut Map,
        command: &[u8],
        callers: &mut Callers<'_>,
    ) -> Result<(), StateError>;

    fn query(&self, map: &Map, query: &[u8]) -> Result<Bytes, BoxError>;

    fn save(&self) -> Bytes;

    /// Replaces the state with the result of `save`, or with the initial state.
    fn restore(&mut self, saved: Option<&[u8]>) -> Result<(), BoxError>;
}

/// Answers the clients of this node. They differ between replicas, so they must not change the
/// effect of a command.
pub(crate) struct Callers<'a> {
    /// The caller of the current entry, if it waits on this node.
    current: Option<ProposalId>,
    is_batch: bool,
    reply: Option<Bytes>,
    /// The size of the results of the current entry. It is the same on all replicas.
    pub(crate) result_bytes: usize,
    waits: &'a dyn Fn(ProposalId) -> bool,
    late: &'a mut LateReplies,
}

impl Callers<'_> {
    /// Answers the command that is being applied.
    pub(crate) fn reply(&mut self, reply: &impl Serialize) {
        if self.current.is_some() {
            self.reply = Some(encode(reply));
        }
    }

    /// Adds the caller of this command to `postponed`, and removes callers that have given up.
    pub(crate) fn postpone(&mut self, postponed: &mut Vec<ProposalId>) {
        postponed.retain(|id| (self.waits)(*id));
        if let Some(current) = self.current
            && !self.is_batch
        {
            postponed.push(current);
            self.late.postponed.push(current);
        }
    }

    pub(crate) fn reply_late(&mut self, postponed: Vec<ProposalId>, reply: &impl Serialize) {
        let waiting = postponed.into_iter().filter(|id| (self.waits)(*id));
        self.late.replies.extend(waiting.map(|id| (id, encode(reply))));
    }
}

/// The [`StateMachine`] of a shard or of a decision log. [`Node`](crate::Node) opens it for you.
/// Use it directly if your program starts the replicas itself, for example to replace a member.
pub struct Machine {
    /// Lock this before the map, so that a reader sees both at the same slot.
    state: Arc<RwLock<dyn State>>,
    map: MapMachine,
    reader: MapReader,
    applied: Slot,
    is_saving: bool,
    late: LateReplies,
}

impl Machine {
    /// Opens the replica of a shard at the last checkpoint of `store`. A [`Shard`](crate::Shard)
    /// calls it.
    ///
    /// # Errors
    /// Errors of the state engine, and [`StateError::Damaged`] if `store` is not that of a shard.
    pub fn shard(store: Arc<dyn StateStore>, resource: impl Resource) -> Result<Self, StateError> {
        Self::open(store, Arc::new(RwLock::new(Votes::new(Arc::new(resource)))))
    }

    /// Opens the replica of a decision log at the last checkpoint of `store`. A
    /// [`GroupLog`](crate::GroupLog) calls it.
    ///
    /// # Errors
    /// Errors of the state engine, and [`StateError::Damaged`] if `store` is not that of a decision
    /// log.
    pub fn decision_log(store: Arc<dyn StateStore>) -> Result<Self, StateError> {
        Self::open(store, Arc::new(RwLock::new(Outcomes::new(0))))
    }

    /// The function for [`Handle::serve`](conclave_replica::Handle::serve).
    pub fn queries(&self) -> impl Fn(&[u8]) -> Result<Bytes, BoxError> + Send + Sync + use<> {
        let state = Arc::clone(&self.state);
        let reader = self.reader.clone();
        move |query| {
            let state = state.read().map_err(|_| StateError::Closed)?;
            reader.read(|map| state.query(map, query))
        }
    }

    /// Reads the state in memory and all pairs of the program.
    #[cfg(test)]
    pub(crate) fn contents(&self) -> impl Fn() -> (Bytes, Vec<(Bytes, Bytes)>) + use<> {
        let state = Arc::clone(&self.state);
        let reader = self.reader.clone();
        move || (state.read().unwrap().save(), reader.read(|map| map.list("k")).unwrap())
    }

    fn open(store: Arc<dyn StateStore>, state: Arc<RwLock<dyn State>>) -> Result<Self, StateError> {
        let (map, reader) = MapMachine::open(store, |_, _| unreachable!("the map gets no entries"));
        restore(&mut *lock(&state), &reader)?;
        let applied = map.last_applied().unwrap_or_default();
        Ok(Self { state, map, reader, applied, is_saving: false, late: LateReplies::default() })
    }
}

fn lock(state: &RwLock<dyn State>) -> RwLockWriteGuard<'_, dyn State + 'static> {
    state.write().expect("the host does not use a state machine after its panic")
}

/// Returns the reply, if a client of this node waits for it and it is not postponed.
fn apply_entry(
    state: &mut dyn State,
    map: &mut Map,
    entry: &Entry,
    waits: &dyn Fn(ProposalId) -> bool,
    late: &mut LateReplies,
) -> Result<Option<Bytes>, StateError> {
    let current = waits(entry.id).then_some(entry.id);
    let commands = entry.payload.strip_prefix(&[BATCH]);
    let is_batch = commands.is_some();
    let mut callers = Callers { current, is_batch, reply: None, result_bytes: 0, waits, late };
    let Some(commands) = commands else {
        state.apply(map, &entry.payload, &mut callers)?;
        return Ok(callers.reply);
    };
    let mut replies = current.map(|_| Vec::new());
    for command in batch::items(commands) {
        state.apply(map, command, &mut callers)?;
        if let Some(replies) = &mut replies {
            batch::push(replies, &callers.reply.take().unwrap_or_default());
        }
        if callers.result_bytes > BATCH_RESULT_BYTES_MAX {
            break;
        }
    }
    Ok(replies.map(Bytes::from))
}

fn chunk_key(number: u32) -> Vec<u8> {
    [SAVED, &number.to_be_bytes()].concat()
}

fn save(state: &dyn State, map: &mut Map) -> Result<(), StateError> {
    let saved = Bytes::from([state.format(), &state.save()].concat());
    let mut number = 0;
    for chunk in saved.chunks(CHUNK_BYTES) {
        map.put(chunk_key(number), saved.slice_ref(chunk))?;
        number += 1;
    }
    // The previous state may have had more chunks.
    while map.get(chunk_key(number))?.is_some() {
        map.remove(chunk_key(number));
        number += 1;
    }
    Ok(())
}

fn restore(state: &mut dyn State, reader: &MapReader) -> Result<(), StateError> {
    let chunks = reader.read(|map| map.list(SAVED))?;
    let saved = chunks.into_iter().map(|(_, chunk)| chunk).collect::<Vec<_>>().concat();
    let restored = match saved.strip_prefix(state.format()) {
        Some(saved) => state.restore(Some(saved)),
        None if saved.is_empty() => state.restore(None),
        None => Err("it belongs to another kind of group, or to a newer version".into()),
    };
    restored.map_err(|why| StateError::Damaged(format!("cannot read the saved state: {why}")))
}

impl StateMachine for Machine {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        let mut state = lock(&self.state);
        self.map.change(|map| {
            for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
                match apply_entry(&mut *state, map, entry, waits, &mut self.late) {
                    Ok(reply) => replies.extend(reply.map(|reply| (entry.id, reply))),
                    // The panic poisons the locks, so no reader sees half of the command.
                    Err(why) => panic!("cannot apply the command in slot {}: {why}", entry.slot),
                }
            }
        });
        self.applied = entries.last().map_or(self.applied, |entry| entry.slot);
    }

    fn take_late_replies(&mut self) -> LateReplies {
        mem::take(&mut self.late)
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.map.pending_bytes()
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        if mem::replace(&mut self.is_saving, true) {
            return None;
        }
        let state = lock(&self.state);
        if let Err(why) = self.map.change(|map| save(&*state, map)) {
            panic!("cannot save the state in slot {}: {why}", meta.slot);
        }
        self.map.checkpoint(meta)
    }

    fn checkpointed(&mut self) {
        self.is_saving = false;
        self.map.checkpointed();
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        self.map.snapshot()
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.map.receive(generation)
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let mut state = lock(&self.state);
        self.map.install(meta)?;
        self.applied = meta.slot;
        self.is_saving = false;
        restore(&mut *state, &self.reader)
    }
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine").field("applied", &self.applied).finish_non_exhaustive()
    }
}
