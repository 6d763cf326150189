//! Sends and receives a file in pieces. Neither side holds more than one piece in memory.
//!
//! The first byte of a piece tells its content. A snapshot has one piece with its position, then
//! pieces with the bytes of the file, and at last one piece with the XXH3 hash of these bytes.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    mem,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use conclave_consensus::{Slot, SnapshotMeta};
use conclave_storage::{SnapshotSink, SnapshotSource, StateError};
use xxhash_rust::xxh3::Xxh3;

use super::machine::{DATA, failed};
use crate::{
    BackupError, FileMachine, Frozen, SaveError, StorageError,
    disk::{Scratch, damaged, state_error, sync_directory},
    sealed::draft_path,
};

const POSITION: u8 = 0;
const CONTENT: u8 = 1;
const HASH: u8 = 2;

/// The snapshot of a file that belongs to no node. Its temporary copy is made beside `near`.
pub(crate) fn snapshot_of_file<F: FileMachine>(
    path: &Path,
    near: &Path,
) -> Result<Box<dyn SnapshotSource>, BackupError> {
    // `F::open` would create a missing file.
    File::open(path).map_err(BackupError::file(path))?;
    let machine = F::open(path).map_err(|why| BackupError::State(SaveError::new(why)))?;
    let meta = SnapshotMeta { slot: Slot(1), ..SnapshotMeta::default() };
    let frozen = machine.freeze().map(|frozen| -> Frozen {
        Box::new(move |copy| {
            // The machine stays open until its frozen state is written.
            let _open = machine;
            frozen(copy)
        })
    });
    Ok(Box::new(Sending::new(meta, frozen, near.to_owned())))
}

pub(super) struct Sending {
    meta: SnapshotMeta,
    /// The temporary copy is made beside this path.
    near: PathBuf,
    stage: Stage,
    hasher: Box<Xxh3>,
}

enum Stage {
    Frozen(Result<Frozen, StorageError>),
    Copied(File),
    Ended,
}

impl Sending {
    pub(super) fn new(
        meta: SnapshotMeta,
        frozen: Result<Frozen, StorageError>,
        near: PathBuf,
    ) -> Self {
        Self { meta, near, stage: Stage::Frozen(frozen), hasher: Box::default() }
    }

    /// Writes the copy, and removes its name. The system frees its space when the file is closed.
    fn copy(&self, frozen: Frozen) -> Result<File, StateError> {
        let scratch = Scratch::create(draft_path(&self.near)).map_err(state_error)?;
        let path = scratch.path().join(DATA);
        frozen(&path).map_err(failed)?;
        File::open(path).map_err(state_error)
    }
}

impl SnapshotSource for Sending {
    fn meta(&self) -> SnapshotMeta {
        self.meta.clone()
    }

    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError> {
        match mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Frozen(frozen) => {
                self.stage = Stage::Copied(self.copy(frozen.map_err(failed)?)?);
                Ok(Some([&[POSITION], &self.meta.encode()[..]].concat().into()))
            }
            Stage::Copied(file) => {
                let mut piece = Vec::with_capacity(bytes_max + 1);
                piece.push(CONTENT);
                let mut part = (&file).take(bytes_max.max(1) as u64);
                if part.read_to_end(&mut piece).map_err(state_error)? == 0 {
                    let hash = self.hasher.digest().to_be_bytes();
                    return Ok(Some([&[HASH], &hash[..]].concat().into()));
                }
                self.hasher.update(&piece[1..]);
                self.stage = Stage::Copied(file);
                Ok(Some(piece.into()))
            }
            Stage::Ended => Ok(None),
        }
    }
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").field("slot", &self.meta.slot).finish_non_exhaustive()
    }
}

/// Opens a received file, and stores its position.
type Complete = fn(&Path, &[u8]) -> Result<(), StorageError>;

pub(super) struct Arriving {
    file: File,
    scratch: Scratch,
    /// The directory of the generation, which exists only after `finish`.
    target: PathBuf,
    generation: u64,
    complete: Complete,
    meta: Option<SnapshotMeta>,
    hasher: Box<Xxh3>,
    is_whole: bool,
}

impl Arriving {
    pub(super) fn new(directory: &Path, generation: u64, complete: Complete) -> io::Result<Self> {
        let target = directory.join(generation.to_string());
        let scratch = Scratch::create(draft_path(&target))?;
        let file = File::create_new(scratch.path().join(DATA))?;
        let hasher = Box::default();
        Ok(Self {
            file,
            scratch,
            target,
            generation,
            complete,
            meta: None,
            hasher,
            is_whole: false,
        })
    }
}

impl SnapshotSink for Arriving {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        let is_begun = self.meta.is_some();
        match bytes.split_first() {
            Some((&POSITION, position)) if !is_begun => {
                let meta = SnapshotMeta::decode(position).map_err(damaged)?;
                self.meta = Some(SnapshotMeta { generation: self.generation, ..meta });
            }
            Some((&CONTENT, content)) if is_begun && !self.is_whole => {
                self.hasher.update(content);
                self.file.write_all(content).map_err(state_error)?;
            }
            Some((&HASH, hash)) if is_begun && hash == self.hasher.digest().to_be_bytes() => {
                self.is_whole = true;
            }
            _ => return Err(damaged("a piece of a snapshot is damaged or out of order")),
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        let Self { file, scratch, target, complete, meta: Some(meta), is_whole: true, .. } = *self
        else {
            return Err(damaged("a snapshot is incomplete"));
        };
        file.sync_all().map_err(state_error)?;
        drop(file);
        complete(&scratch.path().join(DATA), &meta.encode()).map_err(failed)?;
        sync_directory(scratch.path()).map_err(state_error)?;
        fs::rename(scratch.path(), &target).map_err(state_error)?;
        sync_directory(&target.with_file_name("")).map_err(state_error)?;
        Ok(meta)
    }
}

impl fmt::Debug for Arriving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arriving").field("target", &self.target).finish_non_exhaustive()
    }
}
