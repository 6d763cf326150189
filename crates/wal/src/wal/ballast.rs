//! Holds back space for the log on a copy-on-write file system.
//!
//! On ext4 and XFS, a write into an allocated segment always has room. On btrfs and ZFS, each write
//! needs new blocks. If another program fills such a disk, the log can record neither a deletion
//! nor the start of the node.
//!
//! The *ballast* is a few files without meaning, called *pieces*. If the disk refuses a write, the
//! log removes a piece and repeats the write. It then reports that it has no reserve, until it has
//! replaced all pieces. One piece goes at a time, because the other program may still be writing.
//!
//! The pieces have the names of released segments. A boot without ballast, for example of an older
//! version, therefore removes them.

use std::{io, sync::Arc, thread, time::Duration};

use parking_lot::Mutex;

use super::segment::spare_name;
use crate::{Disk, DiskFile, DiskSpace, disk_space::is_full};

/// Number of pieces. Together, they are half as large as a segment.
const PIECES: u32 = 16;
/// A running log leaves this many pieces for later boots. Each boot on a full disk may use one.
const PIECES_FOR_BOOTS: usize = 4;
/// ZFS frees the space of a removed file with its next transaction group, which it writes every
/// five seconds by default. The pauses together last for two such groups.
const PAUSES_MAX: u32 = 200;
const PAUSE: Duration = Duration::from_millis(50);

fn names() -> impl Iterator<Item = String> {
    (u32::MAX - PIECES..u32::MAX).map(spare_name)
}

#[derive(Debug)]
pub(super) struct Ballast {
    disk: Arc<dyn Disk>,
    piece_bytes: u64,
    stock: Mutex<Stock>,
}

#[derive(Debug)]
struct Stock {
    pieces: Vec<String>,
    /// Number of pieces that must stay. A write that would need one of them fails.
    kept: usize,
    /// Whether the disk has refused a write since the ballast was last complete.
    is_needed: bool,
}

impl Ballast {
    /// Finds the pieces on `disk`. Until [`end_boot`](Self::end_boot), writes can use them all.
    pub(super) fn find(disk: Arc<dyn Disk>, segment_bytes: u64) -> io::Result<Arc<Self>> {
        let files = disk.list()?;
        let pieces = names().filter(|name| files.contains(name)).collect();
        let stock = Mutex::new(Stock { pieces, kept: 0, is_needed: false });
        Ok(Arc::new(Self { disk, piece_bytes: segment_bytes / 2 / u64::from(PIECES), stock }))
    }

    /// The disk for the log. It hides the pieces, and its writes use their space.
    pub(super) fn disk(self: &Arc<Self>) -> Arc<dyn Disk> {
        Arc::new(BallastedDisk(Arc::clone(self)))
    }

    pub(super) fn end_boot(&self) {
        let mut stock = self.stock.lock();
        stock.kept = PIECES_FOR_BOOTS.min(stock.pieces.len().saturating_sub(1));
    }

    /// Whether the log lives on the ballast, so that it should get no new data.
    pub(super) fn is_needed(&self) -> bool {
        self.stock.lock().is_needed
    }

    /// Writes the missing pieces, as long as the disk has more free space than its reserve. If a
    /// piece cannot be written, the next call tries again.
    ///
    /// # Errors
    /// A failed sync of the names. It is fatal, because it also covers the names of segments.
    pub(super) fn refill(&self) -> io::Result<()> {
        for name in names() {
            if self.stock.lock().pieces.contains(&name) {
                continue;
            }
            if self.disk.own_space().is_some_and(|space| !space.has_room_for(self.piece_bytes)) {
                return Ok(());
            }
            if let Err(error) = self.write_piece(&name) {
                let _ = self.disk.remove(&name);
                self.stock.lock().is_needed |= is_full(&error);
                return Ok(());
            }
            self.disk.sync_names()?;
            self.stock.lock().pieces.push(name);
        }
        let mut stock = self.stock.lock();
        if stock.pieces.len() == PIECES as usize {
            stock.kept = PIECES_FOR_BOOTS;
            stock.is_needed = false;
        }
        Ok(())
    }

    fn write_piece(&self, name: &str) -> io::Result<()> {
        // Zeros would take no space on a file system that compresses, and equal pieces would share
        // their space on one that removes duplicates.
        let mut state = u64::from(crc32fast::hash(name.as_bytes()));
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((state >> 32) as u32).to_le_bytes()
        });
        let bytes = Vec::from_iter(noise.flatten().take(self.piece_bytes as usize));
        let file = self.disk.create(name, 0)?;
        file.write_at(0, &bytes)?;
        file.sync()
    }

    /// Repeats a write that finds the disk full, and removes a piece before each new attempt. After
    /// the last piece, it waits for the space of those that it has removed.
    fn make_room_for(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut pauses = 0;
        loop {
            match write() {
                Err(error) if is_full(&error) && self.remove_piece() => pauses = PAUSES_MAX,
                Err(error) if is_full(&error) && pauses > 0 => {
                    pauses -= 1;
                    thread::sleep(PAUSE);
                }
                outcome => return outcome,
            }
        }
    }

    fn remove_piece(&self) -> bool {
        let mut stock = self.stock.lock();
        stock.is_needed = true;
        let is_removed = stock.pieces.len() > stock.kept
            && stock.pieces.last().is_some_and(|name| self.disk.remove(name).is_ok());
        if is_removed {
            stock.pieces.pop();
        }
        is_removed
    }
}

#[derive(Debug)]
struct BallastedDisk(Arc<Ballast>);

impl BallastedDisk {
    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(BallastedFile { file, ballast: Arc::clone(&self.0) })
    }
}

impl Disk for BallastedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut files = self.0.disk.list()?;
        files.retain(|file| names().all(|name| name != *file));
        Ok(files)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(self.0.disk.open(name)?))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(self.0.disk.create(name, size_bytes)?))
    }

    fn create_in_time(
        &self,
        name: &str,
        size_bytes: u64,
        is_urgent: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(self.0.disk.create_in_time(name, size_bytes, is_urgent)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.make_room_for(|| self.0.disk.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.disk.remove(name)
    }

    fn sync_names(&self) -> io::Result<()> {
        self.0.disk.sync_names()
    }

    fn space(&self) -> Option<DiskSpace> {
        self.0.disk.space()
    }

    fn own_space(&self) -> Option<DiskSpace> {
        self.0.disk.own_space()
    }
}

#[derive(Debug)]
struct BallastedFile {
    file: Arc<dyn DiskFile>,
    ballast: Arc<Ballast>,
}

impl DiskFile for BallastedFile {
    fn size_bytes(&self) -> io::Result<u64> {
        self.file.size_bytes()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.ballast.make_room_for(|| self.file.write_at(offset, bytes))
    }

    fn append_at(&self, offset: u64, bytes: &[u8], unused_to: u64) -> io::Result<()> {
        self.ballast.make_room_for(|| self.file.append_at(offset, bytes, unused_to))
    }

    fn truncate(&self, size_bytes: u64) -> io::Result<()> {
        self.file.truncate(size_bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
