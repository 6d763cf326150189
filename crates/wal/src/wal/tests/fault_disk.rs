//! A small disk in memory. Tests can cut its power during any operation, limit its space, and let a
//! sync fail.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use crate::{Disk, DiskFile, DiskSpace};

const SECTOR_BYTES: usize = 512;

/// The effect of a power cut on unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Lost,
    Kept,
    /// Each change of a file name and each sector of a write can survive or be lost. The seed
    /// selects the ones that survive.
    Torn(u64),
    /// Each change of a file name and each whole write can survive or be lost. The seed selects the
    /// ones that survive.
    Reordered(u64),
}

pub(super) const OUTCOMES: [Outcome; 8] = [
    Outcome::Lost,
    Outcome::Kept,
    Outcome::Torn(1),
    Outcome::Torn(2),
    Outcome::Torn(3),
    Outcome::Reordered(4),
    Outcome::Reordered(5),
    Outcome::Reordered(6),
];

#[derive(Clone, Debug)]
enum Change {
    Write(usize, Vec<u8>),
    Resize(usize),
}

#[derive(Clone, Debug)]
enum NameChange {
    Link(String, usize),
    Rename(String, String, usize),
    Unlink(String),
}

#[derive(Clone, Debug, Default)]
struct Inode {
    durable: Vec<u8>,
    visible: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Clone, Debug, Default)]
struct Model {
    inodes: Vec<Inode>,
    visible: BTreeMap<String, usize>,
    durable: BTreeMap<String, usize>,
    pending: Vec<NameChange>,
    operations: u64,
    cut_at: Option<u64>,
    files_max: Option<usize>,
    free_bytes: Option<u64>,
    /// The free space on the disk of the state engine. `None` if the log and the state engine use
    /// the same disk.
    state_free_bytes: Option<u64>,
    /// The used space that `space` reports. It determines the reserve.
    used_bytes: u64,
    /// Whether the disk refuses writes, including writes into existing files.
    refuses_writes: bool,
    /// The number of writes that must still fail before removed files give their space back.
    late_refusals: u32,
    late_bytes: u64,
    /// The space for new files and for writes. `None` if an overwrite needs no space.
    copy_bytes: Option<u64>,
    /// Injects a failure into the next sync of a file whose name ends with this suffix.
    fail_next_sync: Option<&'static str>,
    /// The error of the failed sync.
    sync_error: Option<io::ErrorKind>,
}

#[derive(Clone, Default)]
pub(super) struct FaultDisk(Arc<Mutex<Model>>);

impl std::fmt::Debug for FaultDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FaultDisk")
    }
}

struct Coin(u64);

impl Coin {
    fn toss(&mut self) -> bool {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 40 & 1 == 1
    }
}

fn apply(bytes: &mut Vec<u8>, at: usize, written: &[u8]) {
    if bytes.len() < at + written.len() {
        bytes.resize(at + written.len(), 0);
    }
    bytes[at..at + written.len()].copy_from_slice(written);
}

impl FaultDisk {
    /// Creates a disk with these files. All of them are durable.
    pub(super) fn holding(files: &BTreeMap<String, Vec<u8>>) -> Self {
        let disk = Self::default();
        let mut model = disk.0.lock().unwrap();
        for (at, (name, bytes)) in files.iter().enumerate() {
            model.inodes.push(Inode {
                durable: bytes.clone(),
                visible: bytes.clone(),
                pending: Vec::new(),
            });
            model.visible.insert(name.clone(), at);
        }
        model.durable = model.visible.clone();
        drop(model);
        disk
    }

    /// The files that a process sees, with all unsynced changes.
    pub(super) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let model = self.0.lock().unwrap();
        model
            .visible
            .iter()
            .map(|(name, at)| (name.clone(), model.inodes[*at].visible.clone()))
            .collect()
    }

    pub(super) fn operations(&self) -> u64 {
        self.0.lock().unwrap().operations
    }

    /// Cuts the power during the operation with this number, counted from 0.
    pub(super) fn cut_at(&self, operation: u64) {
        self.0.lock().unwrap().cut_at = Some(operation);
    }

    pub(super) fn report_used(&self, bytes: u64) {
        self.0.lock().unwrap().used_bytes = bytes;
    }

    pub(super) fn hold_at_most(&self, files: usize) {
        self.0.lock().unwrap().files_max = Some(files);
    }

    /// Sets the free space that the disk reports.
    pub(super) fn report_free(&self, bytes: u64) {
        self.0.lock().unwrap().free_bytes = Some(bytes);
    }

    /// Sets the free space on the disk of the state engine. From now on, the log and the state
    /// engine use different disks.
    pub(super) fn report_free_for_state(&self, bytes: u64) {
        self.0.lock().unwrap().state_free_bytes = Some(bytes);
    }

    /// Simulates a full copy-on-write file system if `refuses` is true. The disk accepts only a
    /// part of each write, even into existing files. It also refuses to rename or remove files.
    pub(super) fn refuse_writes(&self, refuses: bool) {
        self.0.lock().unwrap().refuses_writes = refuses;
    }

    /// From now on, each write uses up space, and only the removal of a file gives space back. The
    /// disk has `free_bytes`, but does not report them.
    pub(super) fn copy_on_write(&self, free_bytes: u64) {
        let mut model = self.0.lock().unwrap();
        model.copy_bytes = Some(free_bytes);
        model.late_bytes = 0;
    }

    /// As on ZFS, removed files give their space back only after this many attempts to write.
    pub(super) fn free_after(&self, attempts: u32) {
        self.0.lock().unwrap().late_refusals = attempts;
    }

    /// Makes the next sync fail with a "disk full" error.
    pub(super) fn fail_next_sync_for_space(&self) {
        self.fail_next_sync();
        self.0.lock().unwrap().sync_error = Some(io::ErrorKind::StorageFull);
    }

    pub(super) fn fail_next_sync(&self) {
        self.fail_next_sync_of("");
    }

    /// Injects a failure into the next sync of a file whose name ends with `ending`.
    pub(super) fn fail_next_sync_of(&self, ending: &'static str) {
        self.0.lock().unwrap().fail_next_sync = Some(ending);
    }

    /// Returns the disk as the next process finds it after the power cut.
    pub(super) fn after_power_cut(&self, outcome: Outcome) -> Self {
        let model = self.0.lock().unwrap();
        let (seed, torn) = match outcome {
            Outcome::Lost | Outcome::Kept => (0, false),
            Outcome::Torn(seed) => (seed, true),
            Outcome::Reordered(seed) => (seed, false),
        };
        let mut coin = Coin(seed ^ model.operations << 20);
        let mut keep = || match outcome {
            Outcome::Lost => false,
            Outcome::Kept => true,
            Outcome::Torn(_) | Outcome::Reordered(_) => coin.toss(),
        };
        let mut inodes = Vec::new();
        for inode in &model.inodes {
            let mut bytes = inode.durable.clone();
            for change in &inode.pending {
                match change {
                    Change::Resize(len) if keep() => bytes.resize(*len, 0),
                    Change::Resize(_) => {}
                    Change::Write(at, written) if torn => {
                        let (mut from, end) = (*at, at + written.len());
                        while from < end {
                            let to = ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
                            if keep() {
                                apply(&mut bytes, from, &written[from - at..to - at]);
                            }
                            from = to;
                        }
                    }
                    Change::Write(at, written) if keep() => apply(&mut bytes, *at, written),
                    Change::Write(..) => {}
                }
            }
            inodes.push(Inode { durable: bytes.clone(), visible: bytes, pending: Vec::new() });
        }
        let mut names = model.durable.clone();
        for change in &model.pending {
            if !keep() {
                continue;
            }
            match change {
                NameChange::Link(name, inode) => {
                    names.insert(name.clone(), *inode);
                }
                NameChange::Rename(from, to, inode) => {
                    names.remove(from);
                    names.insert(to.clone(), *inode);
                }
                NameChange::Unlink(name) => {
                    names.remove(name);
                }
            }
        }
        let after = Model { inodes, visible: names.clone(), durable: names, ..Model::default() };
        Self(Arc::new(Mutex::new(after)))
    }

    /// Returns the disk as the next process finds it after this process was killed. The page cache
    /// still has the unsynced changes, but they are not durable.
    pub(super) fn after_process_death(&self) -> Self {
        let model = Model { cut_at: None, operations: 0, ..self.0.lock().unwrap().clone() };
        Self(Arc::new(Mutex::new(model)))
    }

    /// Runs an operation. If the power cut interrupts it, the operation may take effect, but it
    /// makes nothing durable. Operations after the power cut have no effect.
    fn run<T>(&self, operation: impl FnOnce(&mut Model) -> io::Result<T>) -> io::Result<T> {
        let mut model = self.0.lock().unwrap();
        let number = model.operations;
        let cut = || io::Error::other("the power is cut");
        if model.cut_at.is_some_and(|cut_at| number > cut_at) {
            return Err(cut());
        }
        model.operations += 1;
        if model.cut_at == Some(number) {
            let _ = operation(&mut model);
            return Err(cut());
        }
        operation(&mut model)
    }
}

impl Model {
    /// Whether the power cut interrupts the current operation. An interrupted operation makes
    /// nothing durable.
    fn is_cut(&self) -> bool {
        self.cut_at.is_some_and(|cut_at| self.operations > cut_at)
    }

    fn has_room(&self) -> io::Result<()> {
        if self.refuses_writes { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn take_space(&mut self, bytes: u64) -> io::Result<()> {
        if let Some(free_bytes) = &mut self.copy_bytes {
            match self.late_refusals.checked_sub(1) {
                Some(rest) => self.late_refusals = rest,
                None => *free_bytes += std::mem::take(&mut self.late_bytes),
            }
            *free_bytes = free_bytes.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }

    fn find(&self, name: &str) -> io::Result<usize> {
        self.visible.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for FaultDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let model = self.0.lock().unwrap();
        Ok(model.visible.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let inode = self.0.lock().unwrap().find(name)?;
        Ok(Arc::new(FaultFile { disk: self.clone(), inode }))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let inode = self.run(|model| {
            if model.visible.contains_key(name) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            if model.files_max.is_some_and(|files_max| model.visible.len() >= files_max) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            model.take_space(size_bytes)?;
            let len = size_bytes as usize;
            model.inodes.push(Inode {
                durable: Vec::new(),
                visible: vec![0; len],
                pending: vec![Change::Resize(len)],
            });
            let inode = model.inodes.len() - 1;
            model.visible.insert(name.to_owned(), inode);
            model.pending.push(NameChange::Link(name.to_owned(), inode));
            Ok(inode)
        })?;
        Ok(Arc::new(FaultFile { disk: self.clone(), inode }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.run(|model| {
            let inode = model.find(from)?;
            model.has_room()?;
            model.visible.remove(from);
            model.visible.insert(to.to_owned(), inode);
            model.pending.push(NameChange::Rename(from.to_owned(), to.to_owned(), inode));
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.run(|model| {
            let inode = model.find(name)?;
            model.has_room()?;
            model.late_bytes += model.inodes[inode].visible.len() as u64;
            model.visible.remove(name);
            model.pending.push(NameChange::Unlink(name.to_owned()));
            Ok(())
        })
    }

    fn sync_names(&self) -> io::Result<()> {
        self.run(|model| {
            if !model.is_cut() {
                model.durable = model.visible.clone();
                model.pending.clear();
            }
            Ok(())
        })
    }

    fn space(&self) -> Option<DiskSpace> {
        let model = self.0.lock().unwrap();
        let free_bytes = model.free_bytes.into_iter().chain(model.state_free_bytes).min()?;
        Some(DiskSpace { free_bytes, size_bytes: free_bytes + model.used_bytes })
    }

    fn own_space(&self) -> Option<DiskSpace> {
        let free_bytes = self.0.lock().unwrap().free_bytes?;
        Some(DiskSpace { free_bytes, size_bytes: free_bytes })
    }

    fn copies_on_write(&self) -> bool {
        self.0.lock().unwrap().copy_bytes.is_some()
    }
}

#[derive(Debug)]
struct FaultFile {
    disk: FaultDisk,
    inode: usize,
}

impl DiskFile for FaultFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().unwrap().inodes[self.inode].visible.len() as u64)
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let model = self.disk.0.lock().unwrap();
        let offset = offset as usize;
        let bytes = model.inodes[self.inode].visible.get(offset..offset + into.len());
        into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.run(|model| {
            model.take_space(bytes.len() as u64)?;
            let room = model.has_room();
            let bytes = if room.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
            let inode = &mut model.inodes[self.inode];
            apply(&mut inode.visible, offset as usize, bytes);
            inode.pending.push(Change::Write(offset as usize, bytes.to_vec()));
            room
        })
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.disk.run(|model| {
            let inode = &mut model.inodes[self.inode];
            inode.visible.resize(size_bytes as usize, 0);
            inode.pending.push(Change::Resize(size_bytes as usize));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.run(|model| {
            let fails = model.fail_next_sync.take_if(|ending| {
                let mut names = model.visible.iter().filter(|(_, inode)| **inode == self.inode);
                names.any(|(name, _)| name.ends_with(*ending))
            });
            if fails.is_some() {
                // After a failed sync, Linux marks the pages as clean. They remain readable, but no
                // later sync writes them.
                model.inodes[self.inode].pending.clear();
                return Err(match model.sync_error.take() {
                    Some(kind) => kind.into(),
                    None => io::Error::other("the medium failed"),
                });
            }
            if !model.is_cut() {
                let inode = &mut model.inodes[self.inode];
                inode.durable = inode.visible.clone();
                inode.pending.clear();
            }
            Ok(())
        })
    }
}
