//! Uses the state engine as a node does, and checks it after a crash.
//!
//! A node records in its log what it expects from the state. Here the process announces each such
//! *promise* on the standard error, so that the trace shows its place among the file calls.

use std::{
    collections::BTreeMap,
    error::Error,
    io::Write as _,
    ops::Bound::Unbounded,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{GroupId, Random, Slot, SnapshotMeta};
use conclave_storage::{Checkpoint, LsmEngine, LsmOptions, StateEngine as _, StateStore};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// The checkpoints of this group are so large that the engine syncs them in pieces.
const LARGE: u64 = 3;

/// The last promise of each group, as text:
///
/// - `GENERATION LOW HIGH`: this generation has the state of a slot from `LOW` to `HIGH`.
/// - `destroyed`: the log is destroyed, and the node repeats the removal after a crash.
/// - `removed`: the node has forgotten the group, so no file of it may return.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Promises(BTreeMap<u64, String>);

impl Promises {
    pub(super) fn hear(&mut self, lines: &str) {
        for (group, promise) in lines.lines().map(|line| line.split_once(' ').unwrap()) {
            self.0.insert(group.parse().unwrap(), promise.to_owned());
        }
    }

    pub(super) fn lines(&self) -> String {
        self.0.iter().map(|(group, promise)| format!("{group} {promise}\n")).collect()
    }
}

/// Announces a promise with a single system call.
pub(super) fn announce(group: u64, promise: &str) {
    std::io::stderr().write_all(format!("{group} {promise}\n").as_bytes()).unwrap();
}

/// The first slot writes all keys. Each later slot replaces or removes a few.
fn changes(group: u64, slot: u64) -> BTreeMap<Bytes, Option<Bytes>> {
    let mut random = Random::new(group << 32 | slot);
    let count = if slot == 1 { 200 } else { 4 };
    let change = |at| {
        let key = if slot == 1 { at } else { random.below(200) as u8 };
        let value = random.bytes(8).repeat(if group == LARGE { 500 } else { 8 });
        (vec![key].into(), (!random.one_in(5)).then(|| value.into()))
    };
    (0..count).map(change).collect()
}

fn content(group: u64, slot: u64) -> Vec<(Bytes, Bytes)> {
    let mut all = BTreeMap::new();
    all.extend((1..=slot).flat_map(|slot| changes(group, slot)));
    all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn checkpoint(slot: u64) -> Checkpoint {
    let meta = SnapshotMeta { slot: Slot(slot), ..SnapshotMeta::default() };
    Checkpoint { meta, record: slot.to_string().into() }
}

struct Replica {
    group: u64,
    store: Arc<dyn StateStore>,
    announce: fn(u64, &str),
}

impl Replica {
    fn slot(&self) -> u64 {
        self.store.checkpoint().map_or(0, |last| last.meta.slot.0)
    }

    fn promise(&self, generation: u64, low: u64, high: u64) {
        (self.announce)(self.group, &format!("{generation} {low} {high}"));
    }

    fn checkpoints(&self, count: u64) -> Outcome {
        for slot in self.slot() + 1..=self.slot() + count {
            self.promise(self.store.generation(), slot - 1, slot);
            self.store.ingest(checkpoint(slot), &mut changes(self.group, slot).into_iter())?;
            self.promise(self.store.generation(), slot, slot);
        }
        Ok(())
    }

    fn reclaim(&self) {
        self.store.reclaim();
        while self.store.is_reclaiming() {
            thread::sleep(Duration::from_micros(200));
        }
    }

    fn receive(&self, slot: u64) -> Outcome<u64> {
        let generation = self.store.generation() + 1;
        let mut builder = self.store.build(generation)?;
        builder.add(&mut content(self.group, slot).into_iter())?;
        builder.finish(checkpoint(slot))?;
        Ok(generation)
    }

    fn install(&self) -> Outcome {
        let slot = self.slot() + 3;
        let generation = self.receive(slot)?;
        self.promise(generation, slot, slot);
        Ok(self.store.switch(generation)?)
    }

    fn remove(self, engine: &LsmEngine) -> Outcome {
        drop(self.store);
        (self.announce)(self.group, "destroyed");
        engine.remove(GroupId(self.group))?;
        (self.announce)(self.group, "removed");
        Ok(())
    }

    fn check(&self) -> Outcome {
        let (group, slot) = (self.group, self.slot());
        let found: Vec<_> =
            self.store.scan(Unbounded, Unbounded, false).collect::<Result<_, _>>()?;
        let has_record = self.store.checkpoint().is_none_or(|last| last == checkpoint(slot));
        if !has_record || found != content(group, slot) {
            return Err(format!("group {group} does not have the data of its slot {slot}").into());
        }
        for (key, value) in changes(group, slot).into_iter().filter(|_| slot > 1) {
            if self.store.get(&key)? != value {
                return Err(format!("group {group} reads an old value at slot {slot}").into());
            }
        }
        Ok(())
    }
}

fn open(root: &Path) -> Outcome<LsmEngine> {
    Ok(LsmEngine::open(root.join("state"), &LsmOptions::default())?)
}

/// Runs each operation that changes files, beginning with an empty directory.
pub(super) fn run(root: &Path) -> Outcome {
    // After a crash before the first checkpoint, the node opens this group too.
    announce(1, "0 0 0");
    let (engine, compresses) = (open(root)?, Arc::new(AtomicBool::new(false)));
    let is_allowed = Arc::clone(&compresses);
    engine.compress_when(move || is_allowed.load(Ordering::SeqCst));
    let create = |group| -> Outcome<_> {
        announce(group, "0 0 0");
        Ok(Replica { group, store: engine.store(GroupId(group), 0)?, announce })
    };
    let first = create(1)?;
    first.checkpoints(2)?;
    first.reclaim();
    // The second snapshot reuses the directory of one that was never installed.
    first.receive(4)?;
    first.install()?;
    first.remove(&engine)?;

    let large = create(LARGE)?;
    large.checkpoints(2)?;
    large.store.reclaim();
    large.remove(&engine)?;

    // Merges run beside the checkpoints. The view delays the deletion of files.
    let first = create(1)?;
    first.checkpoints(18)?;
    let view = first.store.view();
    first.checkpoints(18)?;
    drop(view);
    first.reclaim();

    compresses.store(true, Ordering::SeqCst);
    let second = create(2)?;
    thread::scope(|scope| -> Outcome {
        scope.spawn(|| first.checkpoints(10).unwrap());
        second.install()?;
        drop(second.store.build(2)?);
        second.checkpoints(2)?;
        second.store.unload();
        second.install()
    })?;
    first.store.reclaim();
    first.install()?;
    second.remove(&engine)
}

/// Starts after a crash. Checks the promises, and that each store can continue. The leftovers of
/// the crash must disturb no checkpoint, merge or snapshot.
pub(super) fn recover(root: &Path, promises: &Promises, announce: fn(u64, &str)) -> Outcome {
    let engine = open(root)?;
    for (&group, promise) in &promises.0 {
        let numbers: Vec<u64> = promise.split(' ').flat_map(str::parse).collect();
        let [generation, low, high] = numbers[..] else {
            if promise == "destroyed" {
                engine.remove(GroupId(group))?;
                announce(group, "removed");
            }
            if root.join(format!("state/group-{group}")).exists() {
                return Err(format!("the removed group {group} has files").into());
            }
            continue;
        };
        let replica = Replica { group, store: engine.store(GroupId(group), generation)?, announce };
        if !(low..=high).contains(&replica.slot()) {
            return Err(format!("group {group} is at slot {}", replica.slot()).into());
        }
        replica.check()?;
        // This first promises the slot that was found, because a node cuts its log below it.
        replica.checkpoints(1)?;
        replica.reclaim();
        replica.check()?;
        drop(replica.store.build(generation + 1)?);
    }
    Ok(())
}
