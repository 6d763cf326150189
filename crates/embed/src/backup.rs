//! Writes a state to a file, and reads it again.
//!
//! Each back-up is a [sealed] file whose first line names the kind of the state. For
//! a `Machine`, the state's version (4 bytes, big-endian) and the saved state follow. The other
//! kinds have a [snapshot](crate::snapshot_file).

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader},
    path::Path,
    sync::Arc,
};

use conclave_platform::task::spawn_blocking;
use conclave_storage::SnapshotSource;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    BackupError, Machine, Node, RequestError, SaveError, State,
    entry::WAKE_UP,
    saved::Saved,
    sealed::{self, Draft},
    snapshot_file,
    state::Form,
    upkeep::GROUP,
};

/// The first line of a back-up.
pub(crate) fn magic(form: Form) -> &'static [u8] {
    match form {
        Form::Machine => b"conclave-embed state, format 1\n",
        Form::InFile => b"conclave-embed file, format 1\n",
        Form::OnDisk => b"conclave-embed snapshot, format 1\n",
    }
}

/// Copies a back-up, checks the copy, and returns its hash.
pub(crate) fn copy(from: &Path, to: &Path, form: Form) -> Result<u64, BackupError> {
    let mut file = BufReader::new(File::open(from).map_err(BackupError::file(from))?);
    let head = file.fill_buf().map_err(BackupError::file(from))?;
    let mut forms = [Form::Machine, Form::InFile, Form::OnDisk].into_iter();
    match forms.find(|form| head.starts_with(magic(*form))) {
        None => return Err(BackupError::Damaged(from.into())),
        Some(found) if found != form => {
            let why = format!("{} has the kind `{found:?}`, not `{form:?}`", from.display());
            return Err(BackupError::State(SaveError::new(why)));
        }
        Some(_) => {}
    }
    let failed = BackupError::file(to);
    let mut draft = Draft::of(to).map_err(failed)?;
    io::copy(&mut file, &mut draft).map_err(failed)?;
    draft.keep_if_sealed().map_err(failed)?.ok_or_else(|| BackupError::Damaged(from.into()))
}

/// The content of a file with the state of a `Machine`.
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
    fn decode(file: &[u8]) -> Option<Self> {
        let content = sealed::content(file)?.strip_prefix(magic(Form::Machine))?;
        let (version, state) = content.split_first_chunk()?;
        Some(Self { version: u32::from_be_bytes(*version), state: state.to_vec() })
    }

    pub(crate) fn read(path: &Path) -> Result<Self, BackupError> {
        let file = fs::read(path).map_err(BackupError::file(path))?;
        Self::decode(&file).ok_or_else(|| BackupError::Damaged(path.into()))
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), BackupError> {
        let parts = [magic(Form::Machine), &self.version.to_be_bytes(), &self.state];
        sealed::write(path, &parts).map_err(BackupError::file(path))
    }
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

impl<S: State> Node<S> {
    /// Writes the state to a file, for [`Builder::restore`](crate::Builder::restore). The file
    /// contains every command that was acknowledged before this call. Only its owner can read it.
    /// It replaces an existing file atomically, and is durable when the call returns.
    ///
    /// With a [`Machine`], the node pauses while it clones its state, and the file is that of
    /// [`write_backup`]. A state on disk takes a checkpoint, and streams it to the file.
    ///
    /// # Errors
    /// The errors of [`read`](Self::read) and of [`write_backup`].
    pub async fn back_up(&self, path: impl AsRef<Path>) -> Result<(), BackupError> {
        let path = path.as_ref().to_owned();
        self.barrier().await?;
        let form = self.inner.form;
        let writing = if form.is_machine() {
            let reader = Arc::clone(&self.inner.reader);
            spawn_blocking(move || {
                let image = reader.image().expect("a state in memory has an image");
                image.map_err(BackupError::State)?.write(&path)
            })
        } else {
            let source = self.snapshot().await?;
            spawn_blocking(move || snapshot_file::write(&path, form, source).map(drop))
        };
        writing.await.map_err(|why| BackupError::State(SaveError::new(why.to_string())))?
    }

    /// A snapshot with all commands that this node has applied.
    async fn snapshot(&self) -> Result<Box<dyn SnapshotSource>, BackupError> {
        let applied = self.handle()?.applied(GROUP);
        let snapshot = self.inner.shared.want_snapshot(applied);
        while let Err(why) = self.replicate(WAKE_UP, None).await {
            if !matches!(why, RequestError::Unknown) {
                return Err(why.into());
            }
        }
        tokio::select! {
            source = snapshot => source.ok().flatten().ok_or_else(|| {
                BackupError::State(SaveError::new("the state machine has offered no snapshot"))
            }),
            why = self.failed() => Err(RequestError::Stopped(why).into()),
        }
    }
}
