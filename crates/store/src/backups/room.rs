//! Makes room on a full volume for back-ups.
//!
//! A member deletes its own oldest files, whichever store they belong to. It deletes a file only
//! after it has checked that it has a newer, intact file of the same store.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use conclave_config::layout;
use conclave_datadir::{
    backup_list::List,
    backup_names::{self, DATA, Kind, LIST, Named, STORES, UNFINISHED_DATA},
    snapshot_file::{HashCheck, SnapshotFile, SnapshotFileError},
};
use conclave_storage::DiskSpace;

use super::{BackupError, is_confirmed, newest::Newest};

/// The directory of the records about the newest files.
pub(super) const CHECKSUMS: &str = ".checksums";

/// One member's part of a `--backup-dir`.
#[derive(Clone, Debug)]
pub struct Room {
    pub(super) root: PathBuf,
    pub(super) member: String,
}

impl Room {
    /// Manages the files that the member `member_id` has under `root`.
    pub fn new(root: &Path, member_id: u64) -> Self {
        Self { root: root.to_owned(), member: backup_names::id(member_id) }
    }

    /// The path of the [record](Newest) about this member's files of one kind in a directory.
    pub(super) fn record(&self, directory: &Path, kind: Kind) -> PathBuf {
        let store = directory.strip_prefix(self.root.join(STORES)).unwrap_or(Path::new(""));
        let name = format!("{}{}-{}", kind.prefix, self.member, store.display());
        self.root.join(CHECKSUMS).join(name.trim_end_matches('-'))
    }

    /// Protects the files that all users can read. The directory itself belongs to the operator.
    pub(super) fn make_private(&self) {
        let of_default = backup_names::files(&self.root, DATA).unwrap_or_default();
        let others = [STORES, CHECKSUMS].map(|name| self.root.join(name));
        for path in of_default.into_iter().map(|file| file.path).chain(others) {
            layout::make_private(&path);
        }
    }

    /// Calls `write` until it no longer fails for lack of space, or until no file can be deleted.
    /// Each round deletes as many bytes as all rounds before it, so there are few rounds. If the
    /// deletions cannot make room for `size_bytes_min`, nothing is deleted: one store that has
    /// outgrown the volume must not cost all stores their older files.
    pub(super) fn write<T>(
        &self,
        size_bytes_min: u64,
        mut write: impl FnMut() -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let mut freed_bytes = 0;
        loop {
            match write() {
                Err(error) if error.is_full() && self.can_hold(size_bytes_min) => {
                    match self.free(freed_bytes.max(1)) {
                        0 => return Err(error),
                        bytes => freed_bytes += bytes,
                    }
                }
                written => return written,
            }
        }
    }

    /// Whether the volume would have this much space without this member's older files.
    fn can_hold(&self, size_bytes: u64) -> bool {
        let series = self.series();
        let older = series.iter().flat_map(|(_, files)| {
            files.iter().rev().filter(|file| file.member == self.member).skip(1)
        });
        let free_bytes = DiskSpace::of(&self.root).map_or(0, |space| space.free_bytes);
        free_bytes.saturating_add(older.map(size).sum()) >= size_bytes
    }

    /// Leaves room for two of the largest files, if several members use the directory. Otherwise
    /// this member's old files could stop the back-ups of a member that has nothing to delete.
    pub(super) fn leave_for_others(&self, free_bytes: u64) {
        let series = self.series();
        if series.iter().flat_map(|(_, files)| files).any(|file| file.member != self.member) {
            let largest = series.iter().filter_map(|(_, files)| files.last()).map(size).max();
            self.free((2 * largest.unwrap_or(0)).saturating_sub(free_bytes));
        }
    }

    /// Removes the unfinished files that a crash has left in the directories of stores. This member
    /// may never save these stores again. No back-up of such a store may run during the call.
    pub fn remove_unfinished(&self) {
        for directory in self.stores() {
            let files = backup_names::files(&directory, UNFINISHED_DATA).unwrap_or_default();
            for file in files.iter().filter(|file| file.member == self.member) {
                // The next back-up reports it if the directory is not writable.
                let _ = layout::remove(&file.path);
            }
        }
    }

    fn stores(&self) -> impl Iterator<Item = PathBuf> {
        let stores = backup_names::stores(&self.root.join(STORES)).unwrap_or_default();
        stores.into_iter().map(|(_, _, path)| path)
    }

    /// All members' files of each store, and of the list. Unreadable directories count as empty.
    fn series(&self) -> Vec<(Kind, Vec<Named>)> {
        let fixed = [(DATA, self.root.clone()), (LIST, self.root.join(STORES))];
        let all = self.stores().map(|path| (DATA, path)).chain(fixed);
        all.map(|(kind, path)| (kind, backup_names::files(&path, kind).unwrap_or_default()))
            .collect()
    }

    /// Deletes old files until their total size reaches `wanted_bytes`. Returns this total.
    fn free(&self, wanted_bytes: u64) -> u64 {
        if wanted_bytes == 0 {
            return 0;
        }
        let (mut series, mut old) = (self.series(), Vec::new());
        for (at, (_, files)) in series.iter_mut().enumerate() {
            files.retain(|file| file.member == self.member);
            old.extend(files.iter().rev().skip(1).map(|file| (file.clone(), at)));
        }
        old.sort();
        let (mut checked, mut freed_bytes, mut deleted) = (BTreeMap::new(), 0, 0);
        for (file, at) in old {
            if freed_bytes >= wanted_bytes {
                break;
            }
            let (kind, files) = &series[at];
            let spare = checked.entry(at).or_insert_with(|| {
                let record = self.record(file.path.parent().unwrap_or(&self.root), *kind);
                spare(*kind, files, &Newest::read(&record).unwrap_or_default())
            });
            let size_bytes = size(&file);
            if spare.contains(&&file) && layout::remove(&file.path).is_ok() {
                freed_bytes += size_bytes;
                deleted += 1;
            }
        }
        if deleted > 0 {
            let directory = self.root.display();
            tracing::warn!(%directory, deleted, freed_bytes, "deleted old back-ups to make room");
        }
        freed_bytes
    }
}

fn size(file: &Named) -> u64 {
    fs::metadata(&file.path).map_or(0, |metadata| metadata.len())
}

/// The files of one store that are older than its newest intact file. After the clock was set back,
/// the last file with a future time or the last file with a past time can be the newest. Both stay.
/// The newest confirmed file stays too. An older encrypted file has no checksum, and is trusted.
fn spare<'a>(kind: Kind, files: &'a [Named], record: &Newest) -> Vec<&'a Named> {
    let is_intact = |file: &Named| match kind == LIST {
        _ if file.path.file_name().is_some_and(|name| *name == *record.name) => {
            record.check(&file.path).is_ok()
        }
        true => List::read(&file.path).is_ok(),
        false => matches!(
            SnapshotFile::open(&file.path, HashCheck::Required),
            Ok(_) | Err(SnapshotFileError::Encrypted { .. })
        ),
    };
    let now = backup_names::now();
    let (past, future) = files.split_at(files.partition_point(|file| file.time <= now));
    let mut spare = Vec::new();
    for files in [past, future] {
        let Some(newest) = files.iter().rposition(is_intact) else { continue };
        let is_good = |at: &usize| {
            is_confirmed(&files[*at].path) && (*at == newest || is_intact(&files[*at]))
        };
        let good = (0..=newest).rfind(is_good);
        spare.extend((0..newest).filter(|at| Some(*at) != good).map(|at| &files[at]));
    }
    spare.retain(|file| !record.keeps(&file.path));
    spare
}
