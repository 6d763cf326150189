//! Simulates a disk in memory, with realistic faults.
//!
//! The simulated disk implements [`Disk`], so the code of the write-ahead log
//! runs on it unchanged. The disk tracks the unsynced changes of each 512-byte sector, and the
//! unsynced changes of file names. In a power cut, the seed decides which of these changes survive.
//! A power cut can also be scheduled *inside* a later operation. So the power can fail whenever the
//! log writes, syncs, renames or removes a file.
//!
//! The disk can also refuse work: a sync fails, or the disk is full. The disk can also damage data:
//! a bit flips, or a confirmed write is lost or stored in the wrong place.
//!
//! Each handle of the disk or of a file belongs to one boot of the node. After a power cut or the
//! end of the process, all handles of that boot return errors.

mod image;
mod space;

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use conclave_consensus::Random;

use image::Image;
pub use image::{Fate, Lie, OpNumber, Outcome, SECTOR};
use space::Space;

use crate::{Disk, DiskFile, DiskSpace};

/// The generator from which a disk takes its random numbers.
pub trait Randomness: fmt::Debug + Send {
    /// Returns the next 64 random bits.
    fn bits(&mut self) -> u64;

    /// A number in `0..bound`.
    fn below(&mut self, bound: u64) -> u64;
}

impl Randomness for Random {
    fn bits(&mut self) -> u64 {
        self.number()
    }

    fn below(&mut self, bound: u64) -> u64 {
        Self::below(self, bound)
    }
}

type FileId = u64;

#[derive(Clone, Debug)]
enum NameOp {
    Create(String, FileId),
    Rename(String, String, FileId),
    Remove(String),
}

/// A sync that will fail.
#[derive(Debug)]
struct SyncFailure {
    /// Selects the sync, counted from now on: 1 is the next one.
    syncs: u64,
    /// Only the syncs of files whose name ends with this text count.
    ending: &'static str,
    kind: io::ErrorKind,
}

/// Statistics of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Number of writes of file content.
    pub writes: u64,
    /// Number of syncs of file content.
    pub syncs: u64,
    /// Number of syncs of file names.
    pub name_syncs: u64,
    /// Number of power cuts.
    pub cuts: u64,
    /// Number of sectors that lost all unsynced writes in a power cut.
    pub sectors_lost: u64,
    /// Number of sectors that lost only some of their unsynced writes in a power cut.
    pub sectors_torn: u64,
}

#[derive(Debug)]
struct State {
    rng: Box<dyn Randomness>,
    /// The number of the current boot. Handles of other boots return errors.
    boot: u64,
    ops: OpNumber,
    next_file: FileId,
    files: BTreeMap<FileId, Image>,
    names: BTreeMap<String, FileId>,
    names_durable: BTreeMap<String, FileId>,
    names_pending: Vec<(OpNumber, NameOp)>,
    space: Space,
    /// The number of the operation during which the power will fail.
    cut_at: Option<OpNumber>,
    dead: bool,
    sync_failure: Option<SyncFailure>,
    /// Whether a sync failed in this boot.
    sync_failed: bool,
    /// A scheduled lie: the disk will confirm a write that it does not store correctly. The `u64`
    /// selects the write, counted from now on: 1 is the next write. The [`Lie`] says what really
    /// happens to the data.
    lie_after: Option<(u64, Lie)>,
    /// Whether a flipped bit or a falsely confirmed write has damaged durable data.
    damaged: bool,
    counters: DiskCounters,
}

/// A simulated disk. Clones share the same data.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct Mounted {
    disk: SimDisk,
    boot: u64,
}

#[derive(Debug)]
struct Handle {
    disk: SimDisk,
    boot: u64,
    file: FileId,
}

fn power_is_off() -> io::Error {
    io::Error::other("the simulated power is off")
}

fn pick<'a, T>(rng: &mut dyn Randomness, all: &'a [T]) -> &'a T {
    &all[rng.below(all.len() as u64) as usize]
}

fn not_found() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

impl Default for SimDisk {
    /// An empty disk with a fixed seed.
    fn default() -> Self {
        Self::new(Random::new(0))
    }
}

impl SimDisk {
    /// An empty disk. `rng` decides which changes survive a power cut, and which bits flip.
    #[must_use]
    pub fn new(rng: impl Randomness + 'static) -> Self {
        let state = State {
            rng: Box::new(rng),
            boot: 1,
            ops: 0,
            next_file: 1,
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            names_durable: BTreeMap::new(),
            names_pending: Vec::new(),
            space: Space::default(),
            cut_at: None,
            dead: false,
            sync_failure: None,
            sync_failed: false,
            lie_after: None,
            damaged: false,
            counters: DiskCounters::default(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// A disk with these files. All of them are durable.
    #[must_use]
    pub fn holding(files: &BTreeMap<String, Vec<u8>>) -> Self {
        let disk = Self::default();
        let mut state = disk.lock();
        for (name, bytes) in files {
            let file = state.add(Image::durable(bytes.clone()));
            state.names.insert(name.clone(), file);
        }
        state.names_durable = state.names.clone();
        drop(state);
        disk
    }

    /// The files that a process sees, with all unsynced changes.
    #[must_use]
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.lock();
        let content = |file: &FileId| state.files[file].live().to_vec();
        state.names.iter().map(|(name, file)| (name.clone(), content(file))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the disk for a process. The returned disk works until the process ends or the power
    /// fails.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn Disk> {
        let boot = self.lock().boot;
        Arc::new(Mounted { disk: self.clone(), boot })
    }

    /// Cuts the power. The seed decides which unsynced changes survive. Every handle becomes
    /// invalid.
    pub fn power_cut(&self) -> Outcome {
        let fate = self.lock().draw_fate();
        self.power_cut_with(fate)
    }

    /// Cuts the power. `fate` decides which unsynced changes survive.
    pub fn power_cut_with(&self, fate: Fate) -> Outcome {
        self.lock().power_cut(fate)
    }

    /// A new disk with the files that a power cut would leave. It has no limits and no scheduled
    /// faults. This disk does not change, so a test can try several fates of the same moment.
    #[must_use]
    pub fn after_power_cut(&self, fate: Fate) -> Self {
        let state = self.lock();
        let disk = Self::new(Random::new(state.ops));
        let mut copy = disk.lock();
        copy.ops = state.ops;
        copy.next_file = state.next_file;
        copy.files = state.files.clone();
        copy.names_durable = state.names_durable.clone();
        copy.names_pending = state.names_pending.clone();
        copy.damaged = state.damaged;
        copy.power_cut(fate);
        copy.ops = 0;
        drop(copy);
        disk
    }

    /// The number of writes, syncs and other operations that have changed this disk.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.lock().ops
    }

    /// Schedules a power cut during a later operation. `ops` selects the operation, counted from
    /// now on: 1 is the next operation.
    pub fn cut_in(&self, ops: u64) {
        let mut state = self.lock();
        state.cut_at = Some(state.ops + ops.max(1));
    }

    /// Whether a scheduled power cut has happened. After such a cut, the disk returns only errors
    /// until [`power_cut`](Self::power_cut) is called.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.lock().dead
    }

    /// Makes a later sync fail. `syncs` selects the sync, counted from now on: 1 is the next sync.
    /// The unsynced data can still be read, but the next power cut destroys it.
    pub fn fail_sync_in(&self, syncs: u64) {
        let failure = SyncFailure { syncs: syncs.max(1), ending: "", kind: io::ErrorKind::Other };
        self.lock().sync_failure = Some(failure);
    }

    /// Like [`fail_sync_in`](Self::fail_sync_in), for the next sync of a file whose name ends with
    /// `ending`. The error has this `kind`.
    pub fn fail_next_sync_of(&self, ending: &'static str, kind: io::ErrorKind) {
        self.lock().sync_failure = Some(SyncFailure { syncs: 1, ending, kind });
    }

    /// Cancels all scheduled faults. Existing damage stays.
    pub fn cancel_faults(&self) {
        let mut state = self.lock();
        (state.cut_at, state.sync_failure, state.lie_after) = (None, None, None);
    }

    /// Whether a sync failed in the current boot.
    #[must_use]
    pub fn has_failed_sync(&self) -> bool {
        self.lock().sync_failed
    }

    /// The total length of all files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Makes the disk falsely confirm a later write. `writes` selects the write, counted from now
    /// on: 1 is the next write. Reads return the written data until the next power cut. The power
    /// cut damages the data only if the file has been written and synced again by then.
    pub fn lie_after(&self, writes: u64, lie: Lie) {
        self.lock().lie_after = Some((writes.max(1), lie));
    }

    /// Whether the disk has falsely confirmed a write since the last power cut.
    #[must_use]
    pub fn has_lied(&self) -> bool {
        self.lock().files.values().any(Image::has_lied)
    }

    /// Repairs all falsely confirmed writes, so that they cause no damage.
    pub fn forget_lies(&self) {
        self.lock().files.values_mut().for_each(Image::forget_lies);
    }

    /// Whether a flipped bit or a falsely confirmed write has damaged durable data.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.lock().damaged
    }

    /// Flips a random bit in a random file, but never in unsynced data or in data of the last sync.
    /// Returns the name of the file and the position of the damaged byte. Returns `None` if the
    /// chosen file has no data that may be damaged.
    pub fn rot(&self) -> Option<(String, u64)> {
        let mut state = self.lock();
        let names: Vec<(String, FileId)> =
            state.names.iter().map(|(n, f)| (n.clone(), *f)).collect();
        if names.is_empty() {
            return None;
        }
        let (name, file) = pick(&mut *state.rng, &names).clone();
        let damageable = state.files.get(&file)?.damageable();
        if damageable.is_empty() {
            return None;
        }
        let sector = *pick(&mut *state.rng, &damageable);
        let byte = sector * SECTOR as u64 + state.rng.below(SECTOR as u64);
        let bit = state.rng.below(8) as u8;
        state.files.get_mut(&file)?.flip(byte as usize, bit);
        state.damaged = true;
        Some((name, byte))
    }

    /// Ends the process while the power stays on. Every handle becomes invalid. All written data
    /// survives, even if it was not synced.
    pub fn exit(&self) {
        self.lock().unmount();
    }

    /// Replaces the disk with an empty one.
    pub fn replace(&self) {
        let mut state = self.lock();
        state.unmount();
        state.files.clear();
        state.names.clear();
        state.names_durable.clear();
        state.names_pending.clear();
        state.space = Space::default();
        state.damaged = false;
    }

    /// The statistics so far.
    #[must_use]
    pub fn counters(&self) -> DiskCounters {
        self.lock().counters
    }

    fn of_boot(&self, boot: u64) -> io::Result<MutexGuard<'_, State>> {
        let state = self.lock();
        if state.boot != boot || state.dead { Err(power_is_off()) } else { Ok(state) }
    }
}

impl State {
    /// Starts an operation that changes the disk, and returns its number. If a power cut is
    /// scheduled for this operation, the method sets `dead`, so that [`ended`](Self::ended) returns
    /// an error.
    fn begin(&mut self) -> OpNumber {
        self.ops += 1;
        if self.cut_at.is_some_and(|at| self.ops >= at) {
            self.dead = true;
        }
        self.ops
    }

    fn ended(&self) -> io::Result<()> {
        if self.dead { Err(power_is_off()) } else { Ok(()) }
    }

    fn draw_fate(&mut self) -> Fate {
        match self.rng.below(8) {
            0 | 1 => Fate::Lost,
            2 => Fate::Kept,
            3 | 4 => {
                let upto = self.ops.saturating_sub(self.rng.below(4));
                Fate::Prefix { upto, sector: self.rng.below(256) }
            }
            _ => Fate::Scattered,
        }
    }

    fn power_cut(&mut self, fate: Fate) -> Outcome {
        let mut seeded;
        let rng: &mut dyn Randomness = match fate {
            Fate::Torn(seed) | Fate::Reordered(seed) => {
                seeded = Random::new(seed ^ (self.ops << 20));
                &mut seeded
            }
            _ => &mut *self.rng,
        };
        let mut total = Outcome::default();
        for image in self.files.values_mut() {
            let outcome = image.power_cut(fate, rng);
            total.lost += outcome.lost;
            total.kept += outcome.kept;
            total.between += outcome.between;
            total.lied |= outcome.lied;
        }
        let mut names = std::mem::take(&mut self.names_durable);
        for (op, change) in std::mem::take(&mut self.names_pending) {
            let kept = match fate {
                Fate::Lost => false,
                Fate::Kept => true,
                Fate::Prefix { upto, .. } => op < upto,
                Fate::Scattered | Fate::Torn(_) | Fate::Reordered(_) => rng.bits() & 1 == 0,
            };
            if !kept {
                continue;
            }
            if let (NameOp::Rename(from, _, file), Fate::Torn(_) | Fate::Reordered(_)) =
                (&change, fate)
            {
                // The rename survives even if the change that gave the file its old name is lost.
                names.insert(from.clone(), *file);
            }
            change.apply(&mut names);
        }
        self.files.retain(|file, _| names.values().any(|named| named == file));
        self.names = names.clone();
        self.names_durable = names;
        self.unmount();
        self.damaged |= total.lied;
        self.counters.cuts += 1;
        self.counters.sectors_lost += total.lost;
        self.counters.sectors_torn += total.between;
        total
    }

    /// Ends the current boot.
    fn unmount(&mut self) {
        self.boot += 1;
        (self.dead, self.sync_failed) = (false, false);
        (self.cut_at, self.sync_failure, self.lie_after) = (None, None, None);
    }

    fn add(&mut self, image: Image) -> FileId {
        let file = self.next_file;
        self.next_file += 1;
        self.files.insert(file, image);
        file
    }

    fn find(&self, name: &str) -> io::Result<FileId> {
        self.names.get(name).copied().ok_or_else(not_found)
    }

    fn name_changed(&mut self, op: OpNumber, change: NameOp) {
        change.apply(&mut self.names);
        self.names_pending.push((op, change));
    }

    fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .filter_map(|file| self.files.get(file))
            .map(|image| image.live().len() as u64)
            .sum()
    }

    /// Takes the space to write `written_bytes`, which make the files `more_bytes` longer.
    fn take_space(&mut self, written_bytes: u64, more_bytes: u64) -> io::Result<()> {
        self.space.check_capacity(|| self.used_bytes() + more_bytes)?;
        self.space.take(written_bytes)
    }

    fn image(&mut self, file: FileId) -> io::Result<&mut Image> {
        self.files.get_mut(&file).ok_or_else(not_found)
    }

    fn sync(&mut self, file: FileId) -> io::Result<()> {
        self.begin();
        self.ended()?;
        self.counters.syncs += 1;
        let failure = self.sync_failure.take_if(|failure| {
            let counts = failure.ending.is_empty()
                || self
                    .names
                    .iter()
                    .any(|(name, id)| *id == file && name.ends_with(failure.ending));
            failure.syncs -= u64::from(counts);
            failure.syncs == 0
        });
        if let Some(failure) = failure {
            self.sync_failed = true;
            self.image(file)?.fail_sync();
            return Err(io::Error::new(failure.kind, "simulated sync failure"));
        }
        self.image(file)?.sync();
        Ok(())
    }
}

impl NameOp {
    /// Applies the change of a file name. If a power cut has undone the creation of a file, a later
    /// rename of this file has no effect.
    fn apply(&self, names: &mut BTreeMap<String, FileId>) {
        match self {
            Self::Create(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Rename(from, to, _) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl Disk for Mounted {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.of_boot(self.boot)?.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.of_boot(self.boot)?.find(name)?;
        Ok(Arc::new(Handle { disk: self.disk.clone(), boot: self.boot, file }))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.disk.of_boot(self.boot)?;
        if state.names.contains_key(name) {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists));
        }
        state.space.check_files(state.names.len())?;
        state.take_space(size_bytes, size_bytes)?;
        let op = state.begin();
        let file = state.add(Image::zeros(op, size_bytes as usize));
        state.name_changed(op, NameOp::Create(name.to_owned(), file));
        state.ended()?;
        Ok(Arc::new(Handle { disk: self.disk.clone(), boot: self.boot, file }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        let file = state.find(from)?;
        state.space.check_changes()?;
        let op = state.begin();
        state.name_changed(op, NameOp::Rename(from.to_owned(), to.to_owned(), file));
        state.ended()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        let file = state.find(name)?;
        state.space.check_changes()?;
        let size_bytes = state.image(file)?.live().len() as u64;
        state.space.release(size_bytes);
        let op = state.begin();
        state.name_changed(op, NameOp::Remove(name.to_owned()));
        state.ended()
    }

    fn sync_names(&self) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        state.begin();
        state.ended()?;
        state.counters.name_syncs += 1;
        state.names_pending.clear();
        state.names_durable = state.names.clone();
        Ok(())
    }

    fn space(&self) -> Option<DiskSpace> {
        let state = self.disk.of_boot(self.boot).ok()?;
        state.space.least(state.used_bytes())
    }

    fn own_space(&self) -> Option<DiskSpace> {
        let state = self.disk.of_boot(self.boot).ok()?;
        state.space.of_log(state.used_bytes())
    }

    fn copies_on_write(&self) -> bool {
        self.disk.lock().space.copies_on_write()
    }
}

impl DiskFile for Handle {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.of_boot(self.boot)?.image(self.file)?.live().len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        let live = state.image(self.file)?.live();
        let from = offset as usize;
        let bytes = from.checked_add(into.len()).and_then(|to| live.get(from..to));
        into.copy_from_slice(bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        let size = state.image(self.file)?.live().len() as u64;
        let written_bytes = bytes.len() as u64;
        state.take_space(written_bytes, (offset + written_bytes).saturating_sub(size))?;
        let accepted = state.space.check_changes();
        let bytes = if accepted.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
        let op = state.begin();
        let lie = state.lie_after.take_if(|(writes, _)| *writes <= 1);
        if let Some((writes, _)) = state.lie_after.as_mut() {
            *writes -= 1;
        }
        match lie {
            Some((_, lie)) => state.image(self.file)?.write_lying(op, offset as usize, bytes, lie),
            None => state.image(self.file)?.write(op, offset as usize, bytes),
        }
        state.ended()?;
        state.counters.writes += 1;
        accepted
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        let mut state = self.disk.of_boot(self.boot)?;
        let op = state.begin();
        state.image(self.file)?.resize(op, size_bytes as usize);
        state.ended()
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.of_boot(self.boot)?.sync(self.file)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn file_of(disk: &SimDisk, name: &str) -> io::Result<Vec<u8>> {
        let file = disk.mount().open(name)?;
        let mut bytes = vec![0; file.size_bytes()? as usize];
        file.read_at(0, &mut bytes)?;
        Ok(bytes)
    }

    #[test]
    fn content_and_name_become_durable_separately() {
        let disk = SimDisk::default();
        let mounted = disk.mount();
        let file = mounted.create("a", 1024).unwrap();
        file.write_at(0, b"hello").unwrap();
        file.sync().unwrap();
        disk.power_cut_with(Fate::Lost);
        assert_eq!(
            file_of(&disk, "a").unwrap_err().kind(),
            io::ErrorKind::NotFound,
            "the name was not synced"
        );

        let mounted = disk.mount();
        let file = mounted.create("a", 1024).unwrap();
        file.write_at(0, b"hello").unwrap();
        mounted.sync_names().unwrap();
        file.sync().unwrap();
        file.write_at(0, b"HELLO").unwrap();
        disk.power_cut_with(Fate::Lost);
        assert_eq!(&file_of(&disk, "a").unwrap()[..5], b"hello");
    }

    #[test]
    fn handles_of_an_earlier_boot_return_errors() {
        let disk = SimDisk::default();
        let mounted = disk.mount();
        let file = mounted.create("a", 16).unwrap();
        disk.power_cut_with(Fate::Kept);
        assert!(file.write_at(0, b"x").is_err() && file.sync().is_err() && mounted.list().is_err());
        assert_eq!(disk.mount().list().unwrap(), ["a"]);
    }

    #[test]
    fn a_scheduled_power_cut_happens_inside_the_operation() {
        for ops in 1..=3 {
            let disk = SimDisk::default();
            let mounted = disk.mount();
            disk.cut_in(ops);
            let done = mounted
                .create("a", 16)
                .and_then(|file| file.write_at(0, b"x").map(|()| file))
                .and_then(|file| file.sync());
            assert!(done.is_err() && disk.is_dead(), "cut in operation {ops}");
            disk.power_cut_with(Fate::Kept);
            assert_eq!(disk.mount().list().unwrap().len(), 1);
        }
    }

    #[test]
    fn renames_and_removals_wait_for_their_sync() {
        let disk = SimDisk::default();
        let mounted = disk.mount();
        for name in ["a", "b"] {
            mounted.create(name, 0).unwrap();
        }
        mounted.sync_names().unwrap();
        mounted.rename("a", "c").unwrap();
        mounted.remove("b").unwrap();
        disk.power_cut_with(Fate::Lost);
        assert_eq!(disk.mount().list().unwrap(), ["a", "b"]);
    }

    #[test]
    fn a_rename_can_survive_without_the_one_before_it() {
        let disk = SimDisk::holding(&[("a".to_owned(), vec![1])].into());
        let mounted = disk.mount();
        mounted.rename("a", "b").unwrap();
        mounted.rename("b", "c").unwrap();
        let names = |seed| disk.after_power_cut(Fate::Reordered(seed)).mount().list().unwrap();
        let seen: BTreeSet<String> = (0..64).map(|seed| names(seed).concat()).collect();
        assert_eq!(Vec::from_iter(seen), ["a", "ac", "b", "c"]);
        assert_eq!(mounted.list().unwrap(), ["c"], "the disk itself has had no power cut");
    }

    #[test]
    fn a_full_disk_refuses_writes_and_a_failed_sync_loses_its_data() {
        let disk = SimDisk::default();
        disk.limit(1000);
        let mounted = disk.mount();
        let file = mounted.create("a", 900).unwrap();
        assert_eq!(mounted.create("b", 200).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.write_at(950, &[1; 100]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.sync().unwrap();
        mounted.sync_names().unwrap();
        disk.fail_sync_in(1);
        file.write_at(0, b"x").unwrap();
        assert!(file.sync().is_err());
        disk.power_cut_with(Fate::Lost);
        assert_eq!(file_of(&disk, "a").unwrap()[0], 0);
    }

    #[test]
    fn written_data_survives_the_end_of_the_process() {
        let disk = SimDisk::default();
        let file = disk.mount().create("a", 900).unwrap();
        file.write_at(0, b"x").unwrap();
        disk.exit();
        assert!(file.write_at(0, b"y").is_err());
        assert_eq!(file_of(&disk, "a").unwrap()[0], b'x');
        disk.replace();
        assert!(disk.mount().list().unwrap().is_empty());
    }

    #[test]
    fn a_falsely_confirmed_write_can_be_read_until_the_power_cut() {
        let disk = SimDisk::default();
        let mounted = disk.mount();
        let file = mounted.create("a", 4096).unwrap();
        mounted.sync_names().unwrap();
        disk.lie_after(2, Lie::Lost);
        for sector in 0..3 {
            file.write_at(sector * SECTOR as u64, b"x").unwrap();
            file.sync().unwrap();
        }
        assert_eq!(file_of(&disk, "a").unwrap()[SECTOR], b'x');
        assert!(!disk.is_damaged());
        disk.power_cut_with(Fate::Kept);
        let bytes = file_of(&disk, "a").unwrap();
        assert_eq!((bytes[0], bytes[SECTOR], bytes[2 * SECTOR]), (b'x', 0, b'x'));
        assert!(disk.is_damaged());
    }

    #[test]
    fn rot_changes_one_bit() {
        let disk = SimDisk::default();
        let file = disk.mount().create("a", 1024).unwrap();
        for offset in [0, 512] {
            assert_eq!(disk.rot(), None, "nothing is damageable");
            file.write_at(offset, &[0; 512]).unwrap();
            file.sync().unwrap();
        }
        let (name, byte) = disk.rot().unwrap();
        let bytes = file_of(&disk, &name).unwrap();
        assert_eq!(bytes.iter().map(|b| b.count_ones()).sum::<u32>(), 1);
        assert!(bytes[byte as usize] != 0 && byte < 512 && disk.is_damaged());
    }
}
