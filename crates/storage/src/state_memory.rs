//! A state engine in memory, for simulators and tests. This engine follows the same contract as the
//! engine on disk, and is deterministic.
//!
//! A [`MemoryEngine`] represents the disk, which survives a crash. The stores that this engine
//! opens represent the process, which does not survive a crash. To simulate a crash, drop all
//! stores and open them again. Ingested data and complete snapshots survive the crash, but
//! incomplete snapshots are lost. Each opened store is a *handle*. A handle from before the crash
//! can no longer change anything.

use std::{
    collections::BTreeMap,
    fmt,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::GroupId;
use parking_lot::Mutex;

use crate::{
    Checkpoint, Pair, STATE_KEY_BYTES_MAX, Scan, StateBuilder, StateEngine, StateError, StateStore,
    StateView,
};

/// The data that survives a crash. Clones share this data.
#[derive(Clone, Default)]
pub struct MemoryEngine {
    disk: Arc<Mutex<Disk>>,
}

#[derive(Default)]
struct Disk {
    groups: BTreeMap<GroupId, BTreeMap<u64, Arc<Generation>>>,
    /// For each group, the number that identifies the group's open handle. A *handle* is an opened
    /// store. All other handles of the group are closed.
    lives: BTreeMap<GroupId, u64>,
    /// The number of the last opened handle.
    last_life: u64,
    full: bool,
    /// Countdown to a simulated crash. With 1, the crash comes before the next change. With 2, one
    /// more change succeeds first, and so on.
    crash_in: Option<u64>,
    crashed: bool,
}

/// One generation: a complete state of a group. Views and scans share this value with the store. If
/// the value is shared, an ingestion copies it before changing it.
#[derive(Clone, Default)]
struct Generation {
    pairs: BTreeMap<Bytes, Bytes>,
    checkpoint: Option<Checkpoint>,
}

impl MemoryEngine {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets whether all ingestions and builders fail with [`StateError::Full`] from now on.
    pub fn set_full(&self, full: bool) {
        self.disk.lock().full = full;
    }

    /// Simulates a crash: closes all stores, so that their later changes fail with
    /// [`StateError::Closed`].
    pub fn crash(&self) {
        let mut disk = self.disk.lock();
        disk.lives.clear();
        (disk.crash_in, disk.crashed) = (None, false);
    }

    /// Schedules a crash. If `operations` is 1, the crash comes just before the next change. If it
    /// is 2, one more change runs first, and so on. A change is an ingestion, a step of a builder,
    /// or a switch to another generation.
    pub fn crash_in(&self, operations: u64) {
        self.disk.lock().crash_in = Some(operations.max(1));
    }

    /// The groups that have a checkpoint on the disk.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        let disk = self.disk.lock();
        let has_data = |of: &BTreeMap<u64, Arc<Generation>>| {
            of.values().any(|generation| generation.checkpoint.is_some())
        };
        disk.groups.iter().filter(|(_, of)| has_data(of)).map(|(group, _)| *group).collect()
    }

    /// Whether a scheduled crash has happened since the last [`crash`](Self::crash).
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.disk.lock().crashed
    }
}

impl StateEngine for MemoryEngine {
    fn store(&self, group: GroupId, generation: u64) -> Result<Arc<dyn StateStore>, StateError> {
        let mut disk = self.disk.lock();
        let generations = disk.groups.entry(group).or_default();
        if generation == 0 && generations.is_empty() {
            generations.entry(0).or_default();
        }
        if !generations.contains_key(&generation) {
            return Err(StateError::NoGeneration(generation));
        }
        generations.retain(|number, _| *number == generation);
        disk.last_life += 1;
        let life = disk.last_life;
        disk.lives.insert(group, life);
        Ok(Arc::new(MemoryState {
            disk: self.disk.clone(),
            group,
            life,
            generation: AtomicU64::new(generation),
        }))
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError> {
        let mut disk = self.disk.lock();
        disk.lives.remove(&group);
        disk.groups.remove(&group);
        Ok(())
    }
}

impl fmt::Debug for MemoryEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryEngine").field("groups", &self.disk.lock().groups.len()).finish()
    }
}

/// The state of a group in a [`MemoryEngine`].
pub struct MemoryState {
    disk: Arc<Mutex<Disk>>,
    group: GroupId,
    life: u64,
    generation: AtomicU64,
}

impl Disk {
    /// Starts a change. Returns an error if the handle is closed.
    fn begin(&mut self, group: GroupId, life: u64) -> Result<(), StateError> {
        if let Some(left) = self.crash_in.as_mut() {
            *left -= 1;
            if *left == 0 {
                (self.crash_in, self.crashed) = (None, true);
                self.lives.clear();
            }
        }
        if self.lives.get(&group) == Some(&life) { Ok(()) } else { Err(StateError::Closed) }
    }

    fn writable(&mut self, group: GroupId, life: u64) -> Result<(), StateError> {
        self.begin(group, life)?;
        if self.full {
            return Err(StateError::Full);
        }
        Ok(())
    }
}

impl MemoryState {
    /// The group's current state. The result is empty if the group was opened again and this
    /// handle's generation was deleted.
    fn present(&self) -> Arc<Generation> {
        let disk = self.disk.lock();
        disk.groups
            .get(&self.group)
            .and_then(|generations| generations.get(&self.generation()))
            .cloned()
            .unwrap_or_default()
    }
}

impl StateStore for MemoryState {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.present().checkpoint.clone()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        Ok(self.present().pairs.get(key).cloned())
    }

    fn scan(&self, from: Bound<&[u8]>, to: Bound<&[u8]>, reverse: bool) -> Scan<'static> {
        scan(self.present(), from, to, reverse)
    }

    fn ingest(
        &self,
        checkpoint: Checkpoint,
        run: &mut dyn Iterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        let mut changes = Vec::new();
        let mut order = Order::default();
        for (key, value) in run {
            order.check(&key)?;
            changes.push((key, value));
        }
        let mut disk = self.disk.lock();
        disk.writable(self.group, self.life)?;
        let generations = disk.groups.entry(self.group).or_default();
        let generation = Arc::make_mut(generations.entry(self.generation()).or_default());
        for (key, value) in changes {
            match value {
                Some(value) => generation.pairs.insert(key, value),
                None => generation.pairs.remove(&key),
            };
        }
        generation.checkpoint = Some(checkpoint);
        Ok(())
    }

    fn view(&self) -> Arc<dyn StateView> {
        Arc::new(MemoryView(self.present()))
    }

    fn built(&self, generation: u64) -> Result<Arc<dyn StateView>, StateError> {
        let disk = self.disk.lock();
        let generations = disk
            .groups
            .get(&self.group)
            .filter(|_| disk.lives.get(&self.group) == Some(&self.life));
        let built = generations.and_then(|generations| generations.get(&generation));
        Ok(Arc::new(MemoryView(built.cloned().ok_or(StateError::NoGeneration(generation))?)))
    }

    fn build(&self, generation: u64) -> Result<Box<dyn StateBuilder>, StateError> {
        if generation == self.generation() {
            return Err(StateError::InUse(generation));
        }
        let mut disk = self.disk.lock();
        disk.writable(self.group, self.life)?;
        let present = self.generation();
        disk.groups.entry(self.group).or_default().retain(|number, _| *number == present);
        Ok(Box::new(MemoryBuilder {
            disk: self.disk.clone(),
            group: self.group,
            life: self.life,
            number: generation,
            order: Order::default(),
            pairs: BTreeMap::new(),
        }))
    }

    fn switch(&self, generation: u64) -> Result<(), StateError> {
        let mut disk = self.disk.lock();
        disk.begin(self.group, self.life)?;
        let generations = disk.groups.entry(self.group).or_default();
        if !generations.contains_key(&generation) {
            return Err(StateError::NoGeneration(generation));
        }
        generations.retain(|number, _| *number == generation);
        self.generation.store(generation, Ordering::SeqCst);
        Ok(())
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    fn size_bytes(&self) -> u64 {
        let bytes: usize =
            self.present().pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        bytes as u64
    }
}

impl fmt::Debug for MemoryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryState")
            .field("group", &self.group)
            .field("generation", &self.generation())
            .finish_non_exhaustive()
    }
}

struct MemoryView(Arc<Generation>);

impl StateView for MemoryView {
    fn checkpoint(&self) -> Option<Checkpoint> {
        self.0.checkpoint.clone()
    }

    fn scan(&self, from: Bound<&[u8]>) -> Scan<'static> {
        scan(self.0.clone(), from, Bound::Unbounded, false)
    }
}

impl fmt::Debug for MemoryView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryView").field("checkpoint", &self.0.checkpoint).finish()
    }
}

struct MemoryBuilder {
    disk: Arc<Mutex<Disk>>,
    group: GroupId,
    life: u64,
    number: u64,
    order: Order,
    pairs: BTreeMap<Bytes, Bytes>,
}

impl StateBuilder for MemoryBuilder {
    fn add(&mut self, pairs: &mut dyn Iterator<Item = Pair>) -> Result<(), StateError> {
        self.disk.lock().writable(self.group, self.life)?;
        for (key, value) in pairs {
            self.order.check(&key)?;
            self.pairs.insert(key, value);
        }
        Ok(())
    }

    fn finish(self: Box<Self>, checkpoint: Checkpoint) -> Result<(), StateError> {
        let mut disk = self.disk.lock();
        disk.writable(self.group, self.life)?;
        let built = Generation { pairs: self.pairs, checkpoint: Some(checkpoint) };
        disk.groups.entry(self.group).or_default().insert(self.number, Arc::new(built));
        Ok(())
    }
}

impl fmt::Debug for MemoryBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryBuilder")
            .field("group", &self.group)
            .field("number", &self.number)
            .finish()
    }
}

/// Checks that keys are strictly ascending and not too long.
#[derive(Debug, Default)]
pub(crate) struct Order {
    last: Option<Bytes>,
}

impl Order {
    pub(crate) fn check(&mut self, key: &Bytes) -> Result<(), StateError> {
        if key.len() > STATE_KEY_BYTES_MAX {
            return Err(StateError::KeyTooLong(key.len()));
        }
        if self.last.as_ref().is_some_and(|last| last >= key) {
            return Err(StateError::Unsorted);
        }
        self.last = Some(key.clone());
        Ok(())
    }
}

/// Whether the range between the two bounds is empty.
pub(crate) fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Included(to) | Bound::Excluded(to),
        ) => from >= to,
    }
}

/// Scans a *generation*, which is one complete state of a group. The scan owns the generation, so
/// it cannot also store an iterator that borrows the generation's map. Instead, each step searches
/// the map for the next pair.
fn scan(
    generation: Arc<Generation>,
    from: Bound<&[u8]>,
    to: Bound<&[u8]>,
    reverse: bool,
) -> Scan<'static> {
    if is_empty_range(from, to) {
        return Box::new(std::iter::empty());
    }
    let mut from = from.map(Bytes::copy_from_slice);
    let mut to = to.map(Bytes::copy_from_slice);
    Box::new(std::iter::from_fn(move || {
        let bounds = (from.as_ref().map(AsRef::as_ref), to.as_ref().map(AsRef::as_ref));
        if is_empty_range(bounds.0, bounds.1) {
            return None;
        }
        let mut range = generation.pairs.range::<[u8], _>(bounds);
        let (key, value) = if reverse { range.next_back() } else { range.next() }?;
        let pair = (key.clone(), value.clone());
        if reverse {
            to = Bound::Excluded(pair.0.clone());
        } else {
            from = Bound::Excluded(pair.0.clone());
        }
        Some(Ok(pair))
    }))
}

#[cfg(test)]
mod tests {
    use conclave_consensus::SnapshotMeta;

    use super::*;

    #[test]
    fn a_planned_crash_closes_the_store_before_an_operation() {
        let engine = MemoryEngine::new();
        let store = engine.store(GroupId(1), 0).unwrap();
        let ingest = |record: &'static [u8]| {
            let record = Bytes::from_static(record);
            let checkpoint = Checkpoint { meta: SnapshotMeta::default(), record };
            store.ingest(checkpoint, &mut std::iter::empty())
        };
        engine.crash_in(2);
        ingest(b"a").unwrap();
        assert!(!engine.has_crashed());
        assert!(matches!(ingest(b"b"), Err(StateError::Closed)));
        assert!(engine.has_crashed() && matches!(ingest(b"c"), Err(StateError::Closed)));
        engine.crash();
        let kept = engine.store(GroupId(1), 0).unwrap().checkpoint();
        assert!(kept.is_some_and(|kept| kept.record == "a") && !engine.has_crashed());
    }
}
