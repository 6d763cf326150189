//! Saves stores to a directory at regular intervals. `conclave snapshot restore` and etcd's tools
//! can read the files.
//!
//! A member checks each file before it gives the file its final name. So every file with a final
//! name is complete. Members can share a directory, because no member deletes the files of another
//! member of its cluster. Before each back-up, a member reads its newest file again (`newest`).

mod left;
mod newest;
mod room;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use conclave_consensus::GroupId;
use conclave_encryption::Recipients;
use conclave_kv::Reader;
use conclave_kv::snapshot_file::{ExportError, LogPosition};
use conclave_platform::{clock, task::spawn_blocking};
use conclave_storage::DiskSpace;
use parking_lot::Mutex;
use prost::Message;
use thiserror::Error;
use tokio::time::{Instant, timeout};

use self::newest::Newest;
pub use self::{
    left::{Purges, Series},
    room::Room,
};
use conclave_config::{Backup, layout};
use conclave_datadir::{
    backup_list::List,
    backup_names::{self, DATA, Kind, LIST, STORES},
    snapshot_file::{self, Protection, SnapshotFileError},
};
use conclave_membership::group::Group;
use conclave_metrics::{BackupMetrics, Counter};
use conclave_runtime::utc;

/// Maximum pause before a failed back-up is repeated.
pub const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Maximum time that a back-up waits for this member to apply all acknowledged writes.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// Follows the time in the name of a file that may lack acknowledged writes. An older file of
/// another member can have newer data.
const UNCONFIRMED: &str = "-unconfirmed";
/// Follows the time in the name of an encrypted file.
const ENCRYPTED: &str = "-encrypted";
/// The additional suffix of an unfinished file's name, as in `.db.part`.
const UNFINISHED: &str = ".part";

/// The back-ups of one store.
#[derive(Debug)]
pub(crate) struct Backups {
    interval: Duration,
    files: Files,
    counts: BackupCounts,
    /// The newest file, if it has passed its last check.
    found: Mutex<Option<Found>>,
    /// The protection in the catalog, if it has changed since the last look at the files.
    wanted: Mutex<Option<Protection>>,
    /// The time of the next back-up. `None` until this member has looked at its files.
    due: Mutex<Option<Instant>>,
}

/// A back-up that can be read.
#[derive(Clone, Debug)]
pub struct Found {
    /// When the file was saved or renewed, as the time since 1970.
    pub saved_at: Duration,
    /// When the file was last read, as the time since 1970.
    pub checked_at: Duration,
    /// The protection that the file names.
    pub protection: Protection,
}

/// The results of back-ups since this member started.
#[derive(Debug, Default)]
pub struct BackupCounts {
    /// Number of failed back-ups.
    pub failed: Counter,
    /// The time at which the last successful back-up began, in seconds since 1970. Zero if there is
    /// none.
    pub saved_at: AtomicU64,
    /// The error of each store whose last back-up has failed.
    pub errors: Mutex<BTreeMap<GroupId, String>>,
}

impl crate::Store {
    /// Saves the store `default` if its back-up is due. Returns the time of the next one.
    pub async fn save_if_due(
        &self,
        keys: impl Future<Output = Result<Keys, BackupError>>,
    ) -> Option<Instant> {
        let backups = self.backups.as_ref()?;
        let (due, wanted) = (*backups.due.lock(), backups.wanted.lock().take());
        let is_outdated = || {
            let found = backups.found.lock();
            wanted.is_some() && wanted.as_ref() != found.as_ref().map(|found| &found.protection)
        };
        if due.is_some_and(|due| Instant::now() < due) && !is_outdated() {
            return due;
        }
        if due.is_none() {
            let room = backups.files.room.clone();
            spawn_blocking(move || room.make_private()).await.ok()?;
        }
        *backups.found.lock() = backups.counts.check(backups.files.clone()).await;
        let mut pause = backups.pause();
        if due.is_some() || pause.is_zero() || is_outdated() {
            pause = match backups.save_now(&self.group, keys).await {
                true => backups.interval,
                false => backups.interval.min(RETRY_PAUSE_MAX),
            };
        }
        Some(*backups.due.lock().insert(Instant::now().checked_add(pause)?))
    }

    /// Makes the next call of [`save_if_due`](Self::save_if_due) save the store, unless the newest
    /// file names this protection. A restore of an older file would admit revoked keys.
    pub fn require_in_backup(&self, protection: Protection) {
        if let Some(backups) = &self.backups {
            *backups.wanted.lock() = Some(protection);
        }
    }

    /// The newest back-up of a store that saves itself.
    pub fn newest_backup(&self) -> Option<Found> {
        self.backups.as_ref()?.found.lock().clone()
    }

    /// Why the last back-up has failed, for a store that saves itself.
    pub fn backup_error(&self) -> Option<String> {
        self.backups.as_ref()?.counts.errors.lock().get(&self.group.id()).cloned()
    }
}

impl BackupCounts {
    /// The present values.
    pub fn metrics(&self) -> BackupMetrics {
        BackupMetrics { failed: self.failed.value(), saved_at: self.saved_at.load(Relaxed) }
    }

    /// Reads the newest file, and reports damage. `None` if the store needs a new file.
    pub async fn check(&self, files: Files) -> Option<Found> {
        spawn_blocking(move || files.check()).await.ok()?.unwrap_or_else(|error| {
            self.failed.increment();
            tracing::error!(%error, "a back-up is damaged, and will be replaced: check its disk");
            None
        })
    }
}

/// Why a back-up failed.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The directory of the back-ups cannot be used.
    #[error("cannot use the directory {}: {source}", .path.display())]
    Directory {
        /// The path of the directory.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The data of the store cannot be exported.
    #[error(transparent)]
    Export(#[from] ExportError),
    /// The file cannot be written.
    #[error(transparent)]
    File(#[from] SnapshotFileError),
    /// This replica lags behind.
    #[error("this member does not have all acknowledged changes yet")]
    Behind,
    /// The thread that writes the file has stopped.
    #[error("the thread that wrote it has stopped")]
    Stopped,
}

impl BackupError {
    /// Whether the volume, or the user's quota on it, has no space left.
    fn is_full(&self) -> bool {
        let cause = match self {
            Self::Directory { source, .. }
            | Self::File(SnapshotFileError::Write { source, .. })
            | Self::Export(ExportError::Scratch(source))
            | Self::Export(ExportError::File(conclave_bolt::Error::Io(source))) => source,
            _ => return false,
        };
        matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

impl Backups {
    pub(crate) fn new(
        settings: Backup,
        member_id: u64,
        incarnation: u64,
        is_founder: bool,
    ) -> Self {
        let files = Files::new(&settings, member_id, settings.dir.clone(), DATA);
        let files = Files { incarnation, is_founder, ..files };
        Self {
            interval: settings.interval,
            files,
            counts: BackupCounts::default(),
            found: Mutex::default(),
            wanted: Mutex::default(),
            due: Mutex::default(),
        }
    }

    pub(crate) fn metrics(&self) -> BackupMetrics {
        self.counts.metrics()
    }

    /// Returns false after an error.
    async fn save_now(
        &self,
        group: &Group,
        keys: impl Future<Output = Result<Keys, BackupError>>,
    ) -> bool {
        let (began, began_at) = (Instant::now(), utc::now().as_secs());
        // Apply all acknowledged writes first. After a restart, this member's state can lack
        // writes that its last back-up contains. Catching up can take too long, for example if
        // there is no leader. In that case, save the current state anyway.
        let caught_up = timeout(CATCH_UP_MAX, group.read_barrier()).await;
        let mark = if matches!(caught_up, Ok(Ok(()))) { "" } else { UNCONFIRMED };
        let saving = async {
            let keys = keys.await?;
            let protection = keys.protection.clone();
            save(Files { mark, keys, ..self.files.clone() }, group)
                .await
                .map(|saved| (saved, protection))
        };
        match saving.await {
            Ok(((file, size_bytes), protection)) => {
                let now = utc::now();
                *self.found.lock() = Some(Found { saved_at: now, checked_at: now, protection });
                self.counts.saved_at.store(began_at, Relaxed);
                self.counts.errors.lock().clear();
                let (file, took) = (file.display(), began.elapsed());
                tracing::info!(%file, size_bytes, ?took, "saved a back-up");
                let files = self.files.clone();
                let _ = spawn_blocking(move || {
                    let space = DiskSpace::of(&files.directory);
                    space.map(|space| files.room.leave_for_others(space.free_bytes))
                })
                .await;
                true
            }
            Err(error) => {
                self.counts.failed.increment();
                self.counts.errors.lock().insert(group.id(), error.to_string());
                let retry_in = self.interval.min(RETRY_PAUSE_MAX);
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    ?retry_in,
                    "cannot save a back-up"
                );
                false
            }
        }
    }

    /// Returns the time until the next back-up. The time depends on the age of the newest file, so
    /// a restart of the node does not delay the back-up. Even if the clock was set back, the result
    /// is at most one interval.
    fn pause(&self) -> Duration {
        let age = self.found.lock().as_ref().map(|found| utc::now().saturating_sub(found.saved_at));
        age.map_or(Duration::ZERO, |age| self.interval.saturating_sub(age))
    }
}

/// Saves this member's state of a store to a new file, and deletes old files. Returns the path and
/// the size of the new file.
pub async fn save(files: Files, group: &Group) -> Result<(PathBuf, u64), BackupError> {
    let log = LogPosition { index: group.applied().0, term: group.role().ballot.round };
    let reader = group.reader.clone();
    let saving = spawn_blocking(move || {
        files.mark_standby(&reader)?;
        files.save_store(&reader, log)
    });
    saving.await.unwrap_or(Err(BackupError::Stopped))
}

/// How new files are encrypted.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// Without recipients, nothing is encrypted.
    pub protection: Protection,
    /// Whether the cluster may have recipients of which this member has not heard.
    pub is_unconfirmed: bool,
    /// The place for temporary data, which is not encrypted.
    pub data_dir: PathBuf,
}

/// The back-up files that one member has written for one store.
#[derive(Clone, Debug)]
pub struct Files {
    directory: PathBuf,
    prefix: String,
    /// The suffix of the file names.
    ending: &'static str,
    /// The text between the time and `ending` in the name of a new file.
    mark: &'static str,
    keep: u32,
    /// The time for which `keep` files of a busy store last.
    lifetime: Duration,
    room: Room,
    /// The path of the record about the newest file.
    record: PathBuf,
    #[doc(hidden)]
    pub keys: Keys,
    /// The id of the member's data directory.
    pub incarnation: u64,
    /// Whether the data directory has begun its cluster. If so, the files of the member's earlier
    /// data directory come from an earlier cluster.
    pub is_founder: bool,
}

impl Files {
    fn new(settings: &Backup, member_id: u64, directory: PathBuf, kind: Kind) -> Self {
        let room = Room::new(&settings.dir, member_id);
        let prefix = format!("{}{}-", kind.prefix, room.member);
        Self {
            record: room.record(&directory, kind),
            directory,
            prefix,
            ending: kind.ending,
            mark: "",
            keep: settings.keep,
            lifetime: settings.retention(),
            room,
            keys: Keys::default(),
            incarnation: 0,
            is_founder: false,
        }
    }

    /// This member's back-ups of a store other than `default`.
    pub fn of_store(settings: &Backup, member_id: u64, name: &str, id: u64) -> Self {
        Self::new(settings, member_id, settings.dir.join(STORES).join(format!("{name}.{id}")), DATA)
    }

    /// This member's back-ups of the catalog. Each file contains a list of all stores.
    pub fn of_list(settings: &Backup, member_id: u64) -> Self {
        Self::new(settings, member_id, settings.dir.join(STORES), LIST)
    }

    /// Reads the newest file that was saved from this data directory. `None` if there is none, or
    /// if an earlier check has failed.
    fn check(&self) -> io::Result<Option<Found>> {
        let newest = Newest::read(&self.record);
        let Some(newest) = newest.filter(|it| it.incarnation == self.incarnation && !it.is_damaged)
        else {
            return Ok(None);
        };
        let file = self.directory.join(&newest.name);
        match newest.check(&file).and_then(|()| file.metadata()?.modified()) {
            Ok(time) => Ok(Some(Found {
                saved_at: time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default(),
                checked_at: utc::now(),
                protection: newest.protection,
            })),
            Err(error) => {
                // If this fails, the next check finds the damage again.
                let _ = Newest { is_damaged: true, ..newest }.write(&self.record);
                Err(backup_names::at(&file, &error))
            }
        }
    }

    /// Sets the modification time of the newest file to now, to record that the data in the file is
    /// still up to date. Returns false if there is no file.
    pub fn renew(&self) -> Result<bool, BackupError> {
        let Some(newest) = Newest::read(&self.record) else { return Ok(false) };
        let path = self.directory.join(&newest.name);
        let renewed = File::open(&path).and_then(|file| file.set_modified(clock::wall()));
        renewed.map_err(|source| BackupError::Directory { path, source })?;
        // An idle store saves no files that push out those in clear text or for former keys.
        if !newest.rekeyed_file.is_empty()
            && utc::now().saturating_sub(Duration::from_secs(newest.rekeyed_at)) > self.lifetime
        {
            for (_, old) in self.find(self.ending)? {
                let name = name_of(&old);
                if name < newest.rekeyed_file && name != newest.name && !newest.outlasts(&old) {
                    remove(&old)?;
                }
            }
        }
        Ok(true)
    }

    /// Records whether the store is a standby, so that a restore keeps it closed.
    pub fn mark_standby(&self, reader: &Reader) -> Result<(), BackupError> {
        let path = self.directory.join(backup_names::STANDBY);
        let source = reader.following().and_then(|following| following.source);
        let marked = match source.as_ref().map(Message::encode_to_vec) {
            None if !path.exists() => Ok(()),
            None => fs::remove_file(&path),
            Some(source) if fs::read(&path).is_ok_and(|known| known == source) => Ok(()),
            Some(source) => layout::create_private(&self.directory).and_then(|()| {
                // Members can share the directory.
                let unfinished = path.with_extension(format!("{}{UNFINISHED}", self.room.member));
                layout::replace_text(&unfinished, &path, &source, 0o600)
            }),
        };
        marked.map_err(|source| BackupError::Directory { path, source })
    }

    /// This member's files whose names end with `ending`, from old to new.
    fn find(&self, ending: &str) -> Result<Vec<(SystemTime, PathBuf)>, BackupError> {
        let path = &self.directory;
        let directory = |source| BackupError::Directory { path: path.clone(), source };
        layout::create_private(path).map_err(directory)?;
        let mut files = Vec::new();
        for entry in fs::read_dir(path).map_err(directory)? {
            let entry = entry.map_err(directory)?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(&self.prefix) && name.ends_with(ending) {
                match entry.metadata().and_then(|metadata| metadata.modified()) {
                    // The back-up of another store has deleted the file, to make room.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    saved_at => files.push((saved_at.map_err(directory)?, entry.path())),
                }
            }
        }
        files.sort();
        Ok(files)
    }

    fn save_store(&self, reader: &Reader, log: LogPosition) -> Result<(PathBuf, u64), BackupError> {
        let protection = &self.keys.protection;
        // A new member must not take the lack of news for a cluster without recipients.
        if protection.recipients().is_empty()
            && self.keys.is_unconfirmed
            && self.find(self.ending)?.last().is_none_or(|(_, file)| is_encrypted(file))
        {
            return Err(BackupError::Behind);
        }
        let export = |directory: &Path| {
            let mut export = snapshot_file::export(reader, log, directory)?;
            protection.add_to(&mut export).map(|()| export)
        };
        // The state also contains replaced data, so the file can be smaller than the state.
        self.save(reader.usage().size_bytes / 2, |file| {
            snapshot_file::save(file, |out| {
                let out = &mut conclave_datadir::large_file::paced(out);
                if protection.recipients().is_empty() {
                    let mut export = export(&self.directory)?;
                    return Ok::<_, BackupError>(snapshot_file::write(&mut export, out)?);
                }
                let failed = |source| SnapshotFileError::Write { path: file.to_owned(), source };
                let keys = protection.recipients().parse::<Recipients>().map_err(io::Error::other);
                let mut out = keys.and_then(|keys| keys.encrypt(out)).map_err(failed)?;
                // If the data directory is full, the deletion of older back-ups would not help.
                let mut export =
                    export(&self.keys.data_dir).map_err(|error| failed(io::Error::other(error)))?;
                snapshot_file::write(&mut export, &mut out)?;
                Ok(out.finish().map(drop).map_err(failed)?)
            })
        })
    }

    /// Keeps this member's newest list for good if another cluster than that of `current` may have
    /// written it, and returns whether it did. The members of a restored cluster have the ids of
    /// the lost members, and would delete the list that the restore still needs. The file gets the
    /// id 0, which no member has.
    pub fn preserve_list_of_other_cluster(&self, current: &List) -> Result<bool, BackupError> {
        let lists = backup_names::files(&self.directory, LIST).unwrap_or_default();
        let is_other = |file: &backup_names::Named| {
            List::read(&file.path).is_ok_and(|list| !list.origin.is_same(&current.origin))
        };
        let newest = lists.into_iter().rfind(|file| file.member == self.room.member);
        let Some(file) = newest.filter(is_other) else { return Ok(false) };
        let name = format!("{}{}-{}{}", LIST.prefix, backup_names::id(0), file.time, LIST.ending);
        let renamed = fs::rename(&file.path, self.directory.join(name));
        renamed.map(|()| true).map_err(|source| BackupError::Directory { path: file.path, source })
    }

    /// Saves a list of stores to a new file, and deletes old files.
    pub fn save_list(&self, list: &List) -> Result<PathBuf, BackupError> {
        let saved = self.save(0, |file| {
            let mut unfinished = file.as_os_str().to_owned();
            unfinished.push(UNFINISHED);
            layout::replace(Path::new(&unfinished), file, list)
                .and_then(|()| File::open(&self.directory)?.sync_all())
                .map_err(|source| BackupError::Directory { path: file.to_owned(), source })
        });
        saved.map(|(file, ())| file)
    }

    /// Calls `write` to create a new file, and then deletes old files. Returns the path of the new
    /// file, and the result of `write`. If the volume is full, [makes room](room) and tries again.
    fn save<T>(
        &self,
        size_bytes_min: u64,
        write: impl Fn(&Path) -> Result<T, BackupError>,
    ) -> Result<(PathBuf, T), BackupError> {
        let encrypted = if self.keys.protection.recipients().is_empty() { "" } else { ENCRYPTED };
        let name = format!(
            "{}{}{encrypted}{}{}",
            self.prefix,
            backup_names::now(),
            self.mark,
            self.ending
        );
        let file = self.directory.join(name);
        let previous = Newest::read(&self.record);
        let (written, newest) = self.room.write(size_bytes_min, || {
            // Remove the unfinished files of interrupted back-ups.
            for (_, unfinished) in self.find(&format!("{}{UNFINISHED}", self.ending))? {
                remove(&unfinished)?;
            }
            let written = write(&file)?;
            Ok((written, self.record_newest(&file, previous.as_ref())?))
        })?;
        if let Some(damaged) = previous.filter(|it| it.is_damaged && it.name != newest.name) {
            remove(&self.directory.join(damaged.name))?;
        }
        let mut older = self.find(self.ending)?;
        // Never delete the new file. If the clock was set back, the new file can seem to be the
        // oldest file.
        older.retain(|(_, path)| *path != file && !newest.outlasts(path));
        // If the clock was set back, older files can have a later date in their name than the new
        // file. Delete these files first.
        older.sort_by_key(|(_, path)| *path < file);
        if !is_confirmed(&file)
            && let Some(good) = older.iter().rposition(|(_, path)| is_confirmed(path))
        {
            older.remove(good);
        }
        let surplus = (older.len() + 1).saturating_sub(self.keep as usize);
        for (_, old) in &older[..surplus] {
            remove(old)?;
        }
        Ok((file, written))
    }

    /// Dates a new file, and records it with its checksum.
    fn record_newest(&self, file: &Path, previous: Option<&Newest>) -> Result<Newest, BackupError> {
        let failed = |source| BackupError::Directory { path: file.to_owned(), source };
        clock::date_file(file).map_err(failed)?;
        let mut newest = Newest {
            name: name_of(file),
            sha256: newest::sha256(file).map_err(failed)?,
            is_damaged: false,
            incarnation: self.incarnation,
            protection: self.keys.protection.clone(),
            ..previous.cloned().unwrap_or_default()
        };
        let older = Vec::from_iter(self.find(self.ending)?.into_iter().map(|(_, path)| path));
        for names in [&mut newest.kept, &mut newest.of_earlier_clusters] {
            names.retain(|name| older.iter().any(|path| path.ends_with(name)));
        }
        if let Some(last) = previous.filter(|last| last.incarnation != self.incarnation) {
            let is_good = |path: &&PathBuf| match name_of(path).cmp(&last.name) {
                Ordering::Equal => is_confirmed(path) && !last.is_damaged,
                order => is_confirmed(path) && order == Ordering::Less,
            };
            newest.kept.extend(older.iter().filter(is_good).max().map(|path| name_of(path)));
            newest.kept.push(last.name.clone());
            if self.is_founder {
                let earlier = older.iter().filter(|path| *path != file);
                newest.of_earlier_clusters = earlier.map(|path| name_of(path)).collect();
            }
        }
        let recipients = newest.protection.recipients();
        let is_rekeyed = match previous {
            Some(previous) => previous.protection.recipients() != recipients,
            None => !older.iter().all(|path| is_encrypted(path)),
        };
        if is_rekeyed && !recipients.is_empty() {
            (newest.rekeyed_file, newest.rekeyed_at) = (name_of(file), utc::now().as_secs());
        }
        let path = self.record.clone();
        newest.write(&path).map_err(|source| BackupError::Directory { path, source })?;
        Ok(newest)
    }
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn is_encrypted(file: &Path) -> bool {
    name_of(file).contains(ENCRYPTED)
}

/// Whether the file has all writes that were acknowledged before its time. An unconfirmed file
/// never replaces the last confirmed one.
fn is_confirmed(file: &Path) -> bool {
    !file.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with(UNCONFIRMED))
}

fn remove(file: &Path) -> Result<(), BackupError> {
    layout::remove(file).map_err(|source| BackupError::Directory { path: file.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use conclave_consensus::GroupId;
    use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
    use conclave_kv::{Machine, Options};
    use conclave_storage::{MemoryEngine, StateEngine as _};

    use super::*;

    fn backups(dir: &Path, member_id: u64) -> Backups {
        let interval = Duration::from_secs(3600);
        Backups::new(Backup { dir: dir.to_owned(), interval, keep: 2 }, member_id, 0, true)
    }

    fn reader() -> Reader {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        Machine::open(store, Options::default()).unwrap().1
    }

    #[test]
    fn each_member_keeps_its_newest_files_and_leaves_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/directory");
        let (one, two) = (backups(&path, 1), backups(&path, 2));
        assert_eq!(one.pause(), Duration::ZERO);
        let others = two.files.save_store(&reader(), LogPosition::default()).unwrap().0;
        fs::write(path.join("notes.txt"), "").unwrap();
        let interrupted = path.join(format!("{}2026.db.part", one.files.prefix));
        fs::write(&interrupted, "").unwrap();
        let saved: Vec<PathBuf> = (0..4)
            .map(|_| one.files.save_store(&reader(), LogPosition::default()).unwrap().0)
            .collect();
        let left: Vec<_> =
            one.files.find(DATA.ending).unwrap().into_iter().map(|(_, file)| file).collect();
        assert_eq!(left, saved[2..]);
        assert!(!interrupted.exists());
        assert!(others.exists() && path.join("notes.txt").exists());
        SnapshotFile::open(&saved[3], HashCheck::Required).unwrap();
        *one.found.lock() = one.files.check().unwrap();
        let pause = one.pause();
        assert!((Duration::from_secs(3500)..=one.interval).contains(&pause), "{pause:?}");
        assert!(one.files.renew().unwrap() && !backups(dir.path(), 3).files.renew().unwrap());
    }

    #[test]
    fn new_backups_stay_even_if_others_seem_to_be_newer() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups(dir.path(), 1);
        let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
        for name in ["2100", "2101"] {
            let file = File::create(dir.path().join(format!("{}{name}.db", backups.files.prefix)));
            file.unwrap().set_modified(tomorrow).unwrap();
        }
        let save = || backups.files.save_store(&reader(), LogPosition::default()).unwrap().0;
        let saved = [save(), save()];
        let left = backups.files.find(DATA.ending).unwrap().into_iter().map(|(_, file)| file);
        assert!(left.eq(saved.clone()), "the files from before the clock was set back are left");
        File::open(&saved[1]).unwrap().set_modified(tomorrow).unwrap();
        *backups.found.lock() = backups.files.check().unwrap();
        assert_eq!(backups.pause(), backups.interval);
    }

    #[test]
    fn a_full_volume_loses_the_oldest_files_but_never_the_newest_good_one_of_a_store() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Backup { dir: dir.path().to_owned(), interval: Duration::MAX, keep: 24 };
        let three = |member, store| {
            let files = Files::of_store(&settings, member, store, 16);
            [(); 3].map(|()| files.save_store(&reader(), LogPosition::default()).unwrap().0)
        };
        let left = |files: &[PathBuf; 3]| files.each_ref().map(|file| file.exists());
        let (others, a, b) = (three(2, "a"), three(1, "a"), three(1, "b"));
        fs::write(&b[2], "damaged").unwrap();
        let new = Files::of_store(&settings, 1, "new", 17);
        let fail = |kind: io::ErrorKind| {
            Err::<(), _>(BackupError::Export(ExportError::Scratch(kind.into())))
        };
        new.save(0, |_| fail(io::ErrorKind::PermissionDenied)).unwrap_err();
        assert_eq!(left(&a), [true; 3]);
        let full = || fail(io::ErrorKind::StorageFull);
        new.save(u64::MAX, |_| full()).unwrap_err();
        assert_eq!(left(&a), [true; 3], "this file can never fit");
        let write =
            |file: &Path| fs::write(file, "").map_err(|error| ExportError::from(error).into());
        new.save(0, |file| if a[0].exists() { full() } else { write(file) }).unwrap();
        assert_eq!((left(&a), left(&b)), ([false, true, true], [true; 3]));
        new.save(0, |_| full()).unwrap_err();
        assert_eq!((left(&a), left(&b)), ([false, false, true], [false, true, true]));

        // The other member makes the room that this member cannot make.
        Room::new(dir.path(), 2).leave_for_others(1 << 30);
        assert_eq!(left(&others), [true; 3]);
        Room::new(dir.path(), 2).leave_for_others(0);
        assert_eq!(left(&others), [false, false, true]);
    }

    #[test]
    fn unconfirmed_files_never_replace_the_last_confirmed_one() {
        let dir = tempfile::tempdir().unwrap();
        let files = backups(dir.path(), 1).files;
        let saved = ["", "", UNCONFIRMED, UNCONFIRMED, UNCONFIRMED].map(|mark| {
            Files { mark, ..files.clone() }.save_store(&reader(), LogPosition::default()).unwrap().0
        });
        let left = || saved.each_ref().map(|file| file.exists());
        assert_eq!(left(), [false, true, false, true, true]);
        let full = || BackupError::Export(ExportError::Scratch(io::ErrorKind::StorageFull.into()));
        files.save(0, |_| Err::<(), _>(full())).unwrap_err();
        assert_eq!(left(), [false, true, false, false, true]);
    }

    #[test]
    fn a_failed_backup_leaves_no_file_and_deletes_none() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups(dir.path(), 1);
        let saved = backups.files.save_store(&reader(), LogPosition::default()).unwrap().0;
        let failed = snapshot_file::save(&dir.path().join("x.db"), |out| {
            out.write_all(b"not a snapshot").map_err(ExportError::from)?;
            Ok::<_, BackupError>(())
        });
        assert!(matches!(failed, Err(BackupError::File(_))), "{failed:?}");
        let left = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        assert_eq!(Vec::from_iter(left.filter(|path| path.is_file())), [saved]);
    }
}
