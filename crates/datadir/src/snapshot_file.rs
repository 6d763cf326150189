//! Reads and writes the file of an etcd snapshot: the database, followed by its SHA-256.

mod early_hash;
mod protection;

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufWriter, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use conclave_bolt::Database;
use conclave_kv::{
    Reader,
    snapshot_file::{Export, ExportError, LogPosition, Scratch},
};
use conclave_storage::DiskSpace;
use ring::digest::{Context, SHA256};
use thiserror::Error;

use self::early_hash::{EarlyHash, Prefix};
pub use self::protection::Protection;
use crate::large_file::{LastHandle, Pace, Temporary, paced};

/// Length of the checksum at the end of a snapshot's file, in bytes.
const HASH_BYTES: usize = 32;
/// The length of a database is always a multiple of `UNIT_BYTES`. So if the length of a file is not
/// such a multiple, the file must end with a checksum.
const UNIT_BYTES: u64 = 512;
/// The check of a file reads it in blocks of this many bytes.
const READ_BYTES: usize = 256 << 10;
/// The name of a file for data that does not fit into memory. The name begins with a dot, because
/// nodes ignore hidden files in a data directory.
const SCRATCH: &str = ".snapshot.tmp";

/// Exports the store's whole content at the time of the call.
///
/// Data that does not fit into memory is sorted in a temporary file in `directory`. The file has no
/// name and disappears when the process ends. The file uses at most half of the free space, because
/// the node needs the rest for its log and state.
///
/// # Errors
/// Errors of the store and of the file.
pub fn export(reader: &Reader, log: LogPosition, directory: &Path) -> Result<Export, ExportError> {
    reader.export(log, &mut || {
        // A caller that measures the free space afterwards must find this file's space free.
        let mut scratch = Bounded::scratch(directory)?;
        scratch.freed_here = Some(Temporary(scratch.file.try_clone()?));
        Ok(Box::new(scratch) as Box<dyn Scratch>)
    })
}

/// A file that refuses to grow beyond a limit.
#[derive(Debug)]
pub struct Bounded {
    /// The open file.
    pub file: File,
    left_bytes: u64,
    pace: Pace,
    /// This field must be dropped after `file`.
    last: LastHandle,
    freed_here: Option<Temporary>,
}

impl Bounded {
    /// Creates a file without a name. The file can use at most half of the free space, and
    /// disappears when the process ends.
    pub fn scratch(directory: &Path) -> io::Result<Self> {
        let free_bytes = DiskSpace::of(directory)?.free_bytes;
        let (pace, last) = (Pace::default(), LastHandle::default());
        let (file, left_bytes) = (scratch(directory)?, free_bytes / 2);
        Ok(Self { file, left_bytes, pace, last, freed_here: None })
    }

    /// Like [`scratch`](Self::scratch), but dropping the file does not wait until its space is
    /// free. A task that shares its thread with clients needs this. Only
    /// [`into_file`](Self::into_file) keeps the contents.
    pub fn scratch_freed_later(directory: &Path) -> io::Result<Self> {
        let mut new = Self::scratch(directory)?;
        new.last.0.replace(new.file.try_clone()?);
        Ok(new)
    }

    /// The file with its contents.
    #[must_use]
    pub fn into_file(mut self) -> File {
        self.last.0 = None;
        self.file
    }
}

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() as u64 > self.left_bytes {
            let why = "this would take more than half of the free space";
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        self.pace.admit(&self.file, bytes.len())?;
        let written = self.file.write(bytes)?;
        self.left_bytes -= written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for Bounded {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

fn scratch(directory: &Path) -> io::Result<File> {
    let path = directory.join(SCRATCH);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = loop {
        match options.open(&path) {
            // The file already exists: a killed node left it behind, or another snapshot has just
            // created it. In both cases, delete the file. The other snapshot has an open handle,
            // and can continue to use the deleted file.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                conclave_config::layout::remove(&path)?;
            }
            opened => break opened?,
        }
    };
    // Some systems cannot remove an open file. On these systems, the next snapshot removes the
    // file.
    let _ = fs::remove_file(&path);
    Ok(file)
}

/// Writes the contents of a snapshot's file. The output is flushed between the database and its
/// checksum.
///
/// # Errors
/// Errors of `out`, and of the temporary file for data that did not fit into memory.
pub fn write(export: &mut Export, out: &mut dyn Write) -> Result<(), ExportError> {
    let mut hashing = Hashing { out, hash: Context::new(&SHA256) };
    export.write_to(&mut hashing)?;
    let Hashing { out, hash } = hashing;
    out.write_all(hash.finish().as_ref())
        .and_then(|()| out.flush())
        .map_err(|error| conclave_bolt::Error::from(error).into())
}

/// Writes a snapshot's file under a temporary name, checks it, and then renames it. So a file with
/// the given name is always complete. Returns the size of the file in bytes.
///
/// # Errors
/// Errors of `write` and of the file. No incomplete file stays behind.
pub fn save<E: From<SnapshotFileError>>(
    file: &Path,
    write: impl FnOnce(&mut BufWriter<File>) -> Result<(), E>,
) -> Result<u64, E> {
    save_with(file, |out, _| write(out).map(|()| Prefix::default()))
}

/// Like [`save`], for a file that can be large. Syncs the file in small pieces, and begins its
/// check on another thread while `write` runs.
///
/// # Errors
/// The errors of [`save`].
pub fn save_large<E: From<SnapshotFileError>>(
    file: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<(), E>,
) -> Result<u64, E> {
    save_with(file, |out, unfinished| {
        let failed = |source| SnapshotFileError::Read { path: unfinished.to_owned(), source };
        let mut out = EarlyHash::new(paced(out), File::open(unfinished).map_err(failed)?);
        write(&mut out)?;
        Ok(out.prefix())
    })
}

/// `write` gets the file and its temporary name, and returns the part that it has hashed.
fn save_with<E: From<SnapshotFileError>>(
    file: &Path,
    write: impl FnOnce(&mut BufWriter<File>, &Path) -> Result<Prefix, E>,
) -> Result<u64, E> {
    let mut unfinished = file.as_os_str().to_owned();
    unfinished.push(".part");
    let unfinished = PathBuf::from(unfinished);
    let saved = save_as(&unfinished, file, write);
    if saved.is_err() {
        // Ignore an error of this removal. The error from `save_as` is more important for the
        // caller.
        let _ = fs::remove_file(&unfinished);
    }
    saved
}

fn save_as<E: From<SnapshotFileError>>(
    unfinished: &Path,
    file: &Path,
    write: impl FnOnce(&mut BufWriter<File>, &Path) -> Result<Prefix, E>,
) -> Result<u64, E> {
    let failed = |source| SnapshotFileError::Write { path: unfinished.to_owned(), source };
    // The rest of an interrupted attempt can have other permissions.
    conclave_config::layout::remove(unfinished).map_err(failed)?;
    let mut options = File::options();
    options.write(true).create_new(true);
    // Only the file's owner gets the permission to read the snapshot, because it contains the data
    // of all users.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut out = BufWriter::new(options.open(unfinished).map_err(failed)?);
    let prefix = write(&mut out, unfinished)?;
    let out = out.into_inner().map_err(|error| failed(error.into_error()))?;
    out.sync_all().map_err(failed)?;
    let size_bytes = out.metadata().map_err(failed)?.len();
    let unreadable = |source| SnapshotFileError::Read { path: unfinished.to_owned(), source };
    let written = File::open(unfinished).map_err(unreadable)?;
    match SnapshotFile::after(prefix, written, unfinished, HashCheck::Required) {
        // Only the owner of a private key can check such a file.
        Err(SnapshotFileError::Encrypted { .. }) => {}
        opened => opened?.check_entries(unfinished)?,
    }
    fs::rename(unfinished, file).map_err(failed)?;
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))
        .and_then(|directory| directory.sync_all())
        .map_err(failed)?;
    Ok(size_bytes)
}

struct Hashing<'a> {
    out: &'a mut dyn Write,
    /// Without SHA instructions in the processor, `ring` is much faster than `sha2`.
    hash: Context,
}

impl Write for Hashing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// The reasons why a snapshot's file cannot be used.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SnapshotFileError {
    /// The file cannot be read.
    #[error("cannot read {}: {source}", .path.display())]
    Read {
        /// The path of the snapshot's file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The file cannot be written.
    #[error("cannot write {}: {source}", .path.display())]
    Write {
        /// The path of the snapshot's file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The file is not an intact database.
    #[error("{}: {source}", .path.display())]
    Database {
        /// The path of the snapshot's file.
        path: PathBuf,
        /// The reason why the database cannot be read.
        r#source: conclave_bolt::Error,
    },
    /// The contents do not match the checksum.
    #[error(
        "{} is damaged: its contents have the SHA-256 {found}, but it was written with {expected}",
        .path.display()
    )]
    Changed {
        /// The path of the snapshot's file.
        path: PathBuf,
        /// The checksum at the end of the file.
        expected: String,
        /// The checksum of the contents.
        found: String,
    },
    /// The file has no checksum.
    #[error(
        "{} has no SHA-256 at its end, so it may be incomplete: save the snapshot again, or \
         give etcd's whole data directory to `conclave snapshot restore DIR`; if only a copy of \
         member/snap/db is left, add --skip-hash-check to that command, and lose the changes that \
         only etcd's log had",
        .path.display()
    )]
    NoHash {
        /// The path of the snapshot's file.
        path: PathBuf,
    },
    /// The file is encrypted, and no private key fits.
    #[error("{} is encrypted: add its private key with --identity", .path.display())]
    Encrypted {
        /// The path of the snapshot's file.
        path: PathBuf,
    },
}

/// Whether to require and verify the checksum at the end of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCheck {
    /// The checksum must exist and match the contents.
    Required,
    /// If the checksum exists, it must match the contents.
    IfPresent,
    /// The node ignores the checksum.
    Skipped,
}

/// A snapshot's file whose contents were checked.
#[derive(Debug)]
pub struct SnapshotFile {
    /// The database in the file.
    pub database: Database<File>,
    /// The SHA-256 of the database.
    pub hash: [u8; HASH_BYTES],
}

impl SnapshotFile {
    /// Opens a snapshot's file and verifies its checksum.
    ///
    /// # Errors
    /// See [`SnapshotFileError`].
    pub fn open(path: &Path, check: HashCheck) -> Result<Self, SnapshotFileError> {
        let file = File::open(path);
        let read = |source| SnapshotFileError::Read { path: path.to_owned(), source };
        Self::of(file.map_err(read)?, path, check)
    }

    /// Reads a snapshot from an open file and verifies its checksum. Error messages use `path` as
    /// the name of the file.
    ///
    /// # Errors
    /// See [`SnapshotFileError`].
    pub fn of(file: File, path: &Path, check: HashCheck) -> Result<Self, SnapshotFileError> {
        Self::after(Prefix::default(), file, path, check)
    }

    /// Like [`of`](Self::of), for a file whose first bytes are hashed already.
    fn after(
        mut prefix: Prefix,
        mut file: File,
        path: &Path,
        check: HashCheck,
    ) -> Result<Self, SnapshotFileError> {
        let read = |source| SnapshotFileError::Read { path: path.to_owned(), source };
        if conclave_encryption::is_encrypted(&file) {
            return Err(SnapshotFileError::Encrypted { path: path.to_owned() });
        }
        // Open the database before verifying the checksum. If the file is truncated or is not a
        // snapshot, this order gives the clearer error.
        let database = Database::open(file.try_clone().map_err(read)?)
            .map_err(|source| SnapshotFileError::Database { path: path.to_owned(), source })?;
        let length = file.metadata().map_err(read)?.len();
        let has_hash = length % UNIT_BYTES == HASH_BYTES as u64;
        if !has_hash && check == HashCheck::Required {
            return Err(SnapshotFileError::NoHash { path: path.to_owned() });
        }
        let hashed = if has_hash { length - HASH_BYTES as u64 } else { length };
        prefix.extend(&file, hashed).map_err(read)?;
        file.seek(SeekFrom::Start(hashed)).map_err(read)?;
        let mut hash = [0; HASH_BYTES];
        hash.copy_from_slice(prefix.hash.finish().as_ref());
        if has_hash && check != HashCheck::Skipped {
            let mut expected = [0; HASH_BYTES];
            file.read_exact(&mut expected).map_err(read)?;
            if hash != expected {
                let (expected, found) = (hexadecimal(&expected), hexadecimal(&hash));
                return Err(SnapshotFileError::Changed { path: path.to_owned(), expected, found });
            }
        }
        Ok(Self { database, hash })
    }

    /// Checks that all entries of the database can be read.
    fn check_entries(&mut self, path: &Path) -> Result<(), SnapshotFileError> {
        let mut check = || {
            for bucket in &self.database.buckets()? {
                let mut entries = self.database.entries(bucket)?;
                while entries.next()?.is_some() {}
            }
            Ok(())
        };
        check().map_err(|source| SnapshotFileError::Database { path: path.to_owned(), source })
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_gets_its_name_only_with_the_right_checksum() {
        let fill = |out: &mut dyn Write, layout| {
            let mut writer = conclave_bolt::Writer::new(out, layout).unwrap();
            writer.bucket(b"key").unwrap();
            writer.put(b"large", &vec![7; 9 << 20]).unwrap();
            writer.finish().unwrap()
        };
        let mut bytes = Vec::new();
        fill(&mut bytes, fill(&mut io::sink(), conclave_bolt::Layout::default()));
        bytes.extend_from_slice(ring::digest::digest(&SHA256, &bytes).as_ref());
        let directory = tempfile::tempdir().unwrap();
        let save = |name: &str, bytes: &[u8]| {
            save_large(&directory.path().join(name), |out| {
                bytes.chunks(100_000).for_each(|piece| out.write_all(piece).unwrap());
                Ok::<_, SnapshotFileError>(())
            })
        };
        assert_eq!(save("good.db", &bytes).unwrap(), bytes.len() as u64);
        bytes[1 << 20] ^= 1;
        assert!(matches!(save("bad.db", &bytes), Err(SnapshotFileError::Changed { .. })));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_scratch_file_leaves_space_on_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = Bounded { left_bytes: 10, ..Bounded::scratch(directory.path()).unwrap() };
        file.write_all(b"12345678").unwrap();
        let refused = file.write_all(b"901").unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        file.write_all(b"90").unwrap();
        assert_eq!(file.file.metadata().unwrap().len(), 10);
    }
}
