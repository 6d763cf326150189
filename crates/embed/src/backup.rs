//! Writes a state to a file, and reads it again.
//!
//! The file has `MAGIC`, the state's version (4 bytes), the saved state, and the XXH3 hash of all
//! earlier bytes (8 bytes). The numbers are big-endian.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{self, Path},
};

use conclave_platform::task::spawn_blocking;
use xxhash_rust::xxh3::xxh3_64;

use crate::{BackupError, Machine, Node, SaveError, identity::random_id, saved::Saved};

const MAGIC: &[u8] = b"conclave-embed state, format 1\n";

/// The content of a file with a state.
#[derive(PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) version: u32,
    state: Vec<u8>,
}

impl Image {
    /// Saves a state, and checks that it can be restored.
    pub(crate) fn of<M: Machine>(machine: &M) -> Result<Self, SaveError> {
        let image = Self { version: M::STATE_VERSION, state: machine.save()? };
        image.restore::<M>()?;
        Ok(image)
    }

    pub(crate) fn restore<M: Machine>(&self) -> Result<M, SaveError> {
        Saved::detached(self.version, self.state.clone()).restore()
    }

    /// A hash that ignores the order of the bytes, because equal `HashMap`s differ in this order.
    /// Different results prove a difference. Equal results prove nothing.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut counts = [0_u64; 256];
        self.state.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        xxh3_64(counts.map(u64::to_be_bytes).as_flattened())
    }

    /// `None` if the bytes are damaged.
    pub(crate) fn decode(file: &[u8]) -> Option<Self> {
        let (content, hash) = file.split_last_chunk()?;
        let (version, state) = content.strip_prefix(MAGIC)?.split_first_chunk()?;
        let is_intact = xxh3_64(content) == u64::from_be_bytes(*hash);
        is_intact.then(|| Self { version: u32::from_be_bytes(*version), state: state.to_vec() })
    }

    pub(crate) fn read(path: &Path) -> Result<Self, BackupError> {
        let file = fs::read(path).map_err(|why| BackupError::File { path: path.into(), why })?;
        Self::decode(&file).ok_or_else(|| BackupError::Damaged(path.into()))
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), BackupError> {
        let mut file = [MAGIC, &self.version.to_be_bytes(), &self.state].concat();
        file.extend(xxh3_64(&file).to_be_bytes());
        let draft = path.with_extension(format!("{:x}.partial", random_id()));
        replace(path, &draft, &file).map_err(|why| {
            let _ = fs::remove_file(draft);
            BackupError::File { path: path.into(), why }
        })
    }
}

fn replace(path: &Path, draft: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(draft)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(draft, path)?;
    File::open(path::absolute(path)?.with_file_name(""))?.sync_all()
}

/// Writes a state to a file that only its owner can read. Replaces an existing file atomically, and
/// blocks until the new one is durable.
///
/// # Errors
/// If the state cannot be saved and restored, or if the file cannot be written.
pub fn write_backup<M: Machine>(path: impl AsRef<Path>, state: &M) -> Result<(), BackupError> {
    Image::of(state).map_err(BackupError::State)?.write(path.as_ref())
}

/// Reads the state in a back-up, for [`Builder::found`](crate::Builder::found). A state of an older
/// version is [migrated](Machine::migrate_state).
///
/// # Errors
/// If the file cannot be read or is damaged, or if this program cannot use the state.
pub fn read_backup<M: Machine>(path: impl AsRef<Path>) -> Result<M, BackupError> {
    Image::read(path.as_ref())?.restore().map_err(BackupError::State)
}

impl<M: Machine> Node<M> {
    /// Writes the state to a file, like [`write_backup`]. The file contains every command that was
    /// acknowledged before this call. The node pauses only while it clones its state.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read) and of [`write_backup`].
    pub async fn back_up(&self, path: impl AsRef<Path>) -> Result<(), BackupError> {
        let path = path.as_ref().to_owned();
        let state = self.read(M::clone).await?;
        let writing = spawn_blocking(move || write_backup(path, &state));
        writing.await.map_err(|why| BackupError::State(SaveError::new(why.to_string())))?
    }
}
