//! A state machine whose state is an ordered map on disk.
//!
//! A read looks at three layers, the newest first: the changes since the last checkpoint began, the
//! changes that this checkpoint is writing, and the store.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt, mem,
    ops::Bound,
    sync::{Arc, RwLock, RwLockWriteGuard},
};

use bytes::Bytes;
use conclave_consensus::{Entry, Kind, ProposalId, Slot, SnapshotMeta};

use crate::{
    Checkpoint, Job, Pair, PieceSink, PieceSource, Replies, STATE_KEY_BYTES_MAX, SnapshotSink,
    SnapshotSource, StateError, StateMachine, StateStore,
};

/// The format of snapshots. The number differs from those of other state machines.
const FORMAT: u32 = u32::from_be_bytes(*b"map1");
/// Estimated memory of a change, besides its key and its value.
const CHANGE_BYTES: usize = 64;

/// `None` removes a key.
type Changes = BTreeMap<Bytes, Option<Bytes>>;
type Apply = dyn Fn(&mut Map, &[u8]) -> Result<Bytes, Box<dyn Error + Send + Sync>> + Send;

/// The state of a [`MapMachine`]: an ordered map of byte strings.
#[non_exhaustive]
pub struct Map {
    store: Arc<dyn StateStore>,
    recent: Changes,
    saving: Option<Arc<Changes>>,
    /// The size of all writes to `recent`. Replaced values count too, because they fill the log.
    recent_bytes: usize,
}

impl Map {
    fn of(store: Arc<dyn StateStore>) -> Self {
        Self { store, recent: Changes::new(), saving: None, recent_bytes: 0 }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StateError> {
        let key = key.as_ref();
        match self.recent.get(key).or_else(|| self.saving.as_ref()?.get(key)) {
            Some(changed) => Ok(changed.clone()),
            None => self.store.get(key),
        }
    }

    /// All pairs whose keys begin with `prefix`, in ascending order. They must fit into memory.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Pair>, StateError> {
        let prefix = prefix.as_ref();
        let mut found = Changes::new();
        for pair in self.store.scan(Bound::Included(prefix), Bound::Unbounded, false) {
            let (key, value) = pair?;
            if !key.starts_with(prefix) {
                break;
            }
            found.insert(key, Some(value));
        }
        for layer in self.saving.as_deref().into_iter().chain([&self.recent]) {
            let changes = layer.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
            for (key, value) in changes.take_while(|(key, _)| key.starts_with(prefix)) {
                found.insert(key.clone(), value.clone());
            }
        }
        Ok(found.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
    }

    /// Sets the value of a key.
    ///
    /// # Errors
    /// [`StateError::KeyTooLong`]. The map is then unchanged.
    pub fn put(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        self.change(key.as_ref(), Some(value.into()))
    }

    /// Removes a key if it exists.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) {
        // A key that is too long does not exist.
        let _ = self.change(key.as_ref(), None);
    }

    fn change(&mut self, key: &[u8], value: Option<Bytes>) -> Result<(), StateError> {
        if key.len() > STATE_KEY_BYTES_MAX {
            return Err(StateError::KeyTooLong(key.len()));
        }
        self.recent_bytes += CHANGE_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.recent.insert(Bytes::copy_from_slice(key), value);
        Ok(())
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Map").field("store", &self.store).finish_non_exhaustive()
    }
}

/// Reads the state of a [`MapMachine`] from any thread. The reader keeps the store open.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MapReader(Arc<RwLock<Map>>);

impl MapReader {
    /// Reads this replica's state between two commands. For a linearizable read, first wait for a
    /// read barrier. The replica applies no command while `read` runs.
    ///
    /// # Errors
    /// The error of `read`, or [`StateError::Closed`] after a command has failed.
    pub fn read<T, E: From<StateError>>(
        &self,
        read: impl FnOnce(&Map) -> Result<T, E>,
    ) -> Result<T, E> {
        read(&*self.0.read().map_err(|_| StateError::Closed)?)
    }
}

/// A [`StateMachine`] for a [`Map`] that can be larger than the memory. Each checkpoint writes only
/// the changed keys.
#[non_exhaustive]
pub struct MapMachine {
    map: Arc<RwLock<Map>>,
    store: Arc<dyn StateStore>,
    apply: Box<Apply>,
    applied: Slot,
    saving_bytes: usize,
}

impl MapMachine {
    /// Continues with the last checkpoint of `store`. `apply` carries out one command, and returns
    /// its reply. Its effect must depend only on its arguments.
    ///
    /// An error of `apply` stops the replica, like a panic. Return one if the disk fails. Report an
    /// invalid command in the reply instead, because it would stop all replicas.
    pub fn open(
        store: Arc<dyn StateStore>,
        apply: impl Fn(&mut Map, &[u8]) -> Result<Bytes, Box<dyn Error + Send + Sync>> + Send + 'static,
    ) -> (Self, MapReader) {
        let applied = store.checkpoint().map_or(Slot(0), |last| last.meta.slot);
        let map = Arc::new(RwLock::new(Map::of(Arc::clone(&store))));
        let reader = MapReader(Arc::clone(&map));
        (Self { map, store, apply: Box::new(apply), applied, saving_bytes: 0 }, reader)
    }

    /// Changes the map without a command, for a state machine that wraps this one. Readers wait
    /// until `change` has returned. The next checkpoint contains the changes.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Map) -> T) -> T {
        change(&mut self.map())
    }

    fn map(&self) -> RwLockWriteGuard<'_, Map> {
        self.map.write().expect("the host does not use a state machine after its panic")
    }
}

impl StateMachine for MapMachine {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        for entry in entries {
            self.applied = entry.slot;
            if entry.kind != Kind::Command {
                continue;
            }
            let mut map = self.map();
            match (self.apply)(&mut map, &entry.payload) {
                Ok(reply) if waits(entry.id) => replies.push((entry.id, reply)),
                Ok(_) => {}
                // The panic poisons the lock, so no reader sees half of the command.
                Err(why) => panic!("cannot apply the command in slot {}: {why}", entry.slot),
            }
        }
    }

    fn last_applied(&self) -> Option<Slot> {
        Some(self.applied)
    }

    fn pending_bytes(&self) -> usize {
        self.saving_bytes + self.map.read().map_or(0, |map| map.recent_bytes)
    }

    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>> {
        let mut map = self.map.write().ok()?;
        if map.saving.is_some() {
            return None;
        }
        let changes = Arc::new(mem::take(&mut map.recent));
        map.saving = Some(Arc::clone(&changes));
        self.saving_bytes = mem::take(&mut map.recent_bytes);
        let meta = SnapshotMeta { generation: self.store.generation(), ..meta };
        Some(Box::new(Save { store: Arc::clone(&self.store), meta, changes }))
    }

    fn checkpointed(&mut self) {
        self.map().saving = None;
        self.saving_bytes = 0;
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        let view = self.store.view();
        let pairs = view.scan(Bound::Unbounded);
        Some(Box::new(PieceSource::new(view, FORMAT, Ok(Bytes::new()), pairs)?))
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        let check = |format, _: &[u8]| match format {
            FORMAT => Ok(()),
            _ => Err(StateError::Damaged(format!("a snapshot has the unknown format {format}"))),
        };
        Ok(Box::new(PieceSink::new(self.store.build(generation)?, generation, check)))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        let mut map = self.map();
        self.store.switch(meta.generation)?;
        *map = Map::of(Arc::clone(&self.store));
        drop(map);
        self.applied = meta.slot;
        self.saving_bytes = 0;
        Ok(())
    }
}

impl fmt::Debug for MapMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapMachine").field("applied", &self.applied).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
struct Save {
    store: Arc<dyn StateStore>,
    meta: SnapshotMeta,
    changes: Arc<Changes>,
}

impl Job for Save {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        let mut run = self.changes.iter().map(|(key, value)| (key.clone(), value.clone()));
        self.store.ingest(Checkpoint { meta: self.meta, record: Bytes::new() }, &mut run)
    }

    fn again(&self) -> Option<Box<dyn Job>> {
        Some(Box::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use conclave_consensus::{Ballot, GroupId};

    use super::*;
    use crate::{MemoryEngine, StateEngine as _};

    /// The command `a=1 b=` sets `a` and removes `b`.
    fn open(engine: &MemoryEngine, generation: u64) -> (MapMachine, MapReader) {
        MapMachine::open(engine.store(GroupId(1), generation).unwrap(), |map, command| {
            for change in str::from_utf8(command)?.split(' ') {
                match change.split_once('=').ok_or("no change")? {
                    (key, "") => map.remove(key),
                    (key, value) => map.put(key, value.to_owned())?,
                }
            }
            Ok(Bytes::new())
        })
    }

    fn apply(machine: &mut MapMachine, command: &'static str) -> SnapshotMeta {
        let slot = machine.applied.next();
        let ballot = Ballot::term(1);
        let payload = command.into();
        let entry = Entry { slot, ballot, kind: Kind::Command, id: ProposalId::NONE, payload };
        machine.apply(&[entry], &|_| false, &mut Vec::new());
        SnapshotMeta { slot, ballot, ..SnapshotMeta::default() }
    }

    fn check(reader: &MapReader, values: &str) {
        let listed = reader.read(|map| map.list("k")).unwrap();
        assert_eq!(
            listed.into_iter().flat_map(|pair| pair.1).collect::<Vec<_>>(),
            values.as_bytes()
        );
        let read = ["k1", "k2", "k3", "k4"].map(|key| reader.read(|map| map.get(key)).unwrap());
        assert_eq!(read.map(Option::unwrap_or_default).concat(), values.as_bytes());
    }

    #[test]
    fn the_newest_change_wins_through_checkpoints_restarts_and_snapshots() {
        let engine = MemoryEngine::new();
        let (mut machine, reader) = open(&engine, 0);
        let meta = apply(&mut machine, "j=x k1=a k2=b k3=c l=x");
        machine.checkpoint(meta).unwrap().run().unwrap();
        machine.checkpointed();
        assert_eq!(machine.pending_bytes(), 0);
        let meta = apply(&mut machine, "k2= k3=d k4=e l=y");
        let job = machine.checkpoint(meta).unwrap();
        let meta = apply(&mut machine, "k3=f k4=");
        assert!(machine.checkpoint(meta).is_none());
        check(&reader, "af");
        job.again().unwrap().run().unwrap();
        machine.checkpointed();
        check(&reader, "af");

        let other = MemoryEngine::new();
        let (mut receiver, reader) = open(&other, 0);
        apply(&mut receiver, "k2=x");
        let mut source = machine.snapshot().unwrap();
        let mut sink = receiver.receive(1).unwrap();
        while let Some(piece) = source.next(8).unwrap() {
            sink.piece(piece).unwrap();
        }
        receiver.install(&sink.finish().unwrap()).unwrap();
        for (machine, reader) in [(receiver, reader), open(&engine, 0), open(&other, 1)] {
            check(&reader, "ade");
            assert_eq!(machine.last_applied(), Some(Slot(2)));
        }
    }

    #[test]
    fn no_reader_sees_half_of_a_failed_command() {
        let (mut machine, reader) = open(&MemoryEngine::new(), 0);
        assert!(catch_unwind(AssertUnwindSafe(|| apply(&mut machine, "k1=a wrong"))).is_err());
        assert!(matches!(reader.read(|map| map.get("k1")), Err(StateError::Closed)));
    }
}
