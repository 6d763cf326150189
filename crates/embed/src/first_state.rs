//! Keeps the state with which a group has begun.
//!
//! The log has only commands. Until the first save, a node rebuilds its state from the first state,
//! and so does a node that joins. The file `FIRST_STATE` keeps it, and other nodes fetch this file.
//!
//! If one node brings data, the first state is also the founders' first checkpoint. Each later
//! member then needs a snapshot. A state on disk has the file only in this case.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use conclave_transport::Connector;

use crate::{
    BackupError, Machine, StartError, State,
    backup::Image,
    disk::{remove_entries, unusable},
    door::{FirstState, Question, ask_member},
    sealed::Draft,
    state::Adapter,
};

const NAME: &str = "FIRST_STATE";
/// The size of the pieces in which a node fetches the file.
const PIECE_BYTES: usize = 256 << 10;

pub(crate) fn path(directory: &Path) -> PathBuf {
    directory.join(NAME)
}

/// Writes a first state to a path, and returns its fingerprint.
type WriteFile = Box<dyn FnOnce(&Path) -> Result<u64, BackupError> + Send>;

/// Where the first state of a new group comes from.
pub(crate) enum Origin {
    /// All founders have it.
    Start,
    /// This node brings the value that the program has given.
    Given,
    /// This node brings a file.
    File(WriteFile),
}

impl Origin {
    pub(crate) fn founds(&self) -> bool {
        !matches!(self, Self::Start)
    }
}

/// Stores the first state with which a new node looks for its group.
pub(crate) fn offer<S: State>(
    directory: &Path,
    adapter: &dyn Adapter<S>,
    origin: Origin,
) -> Result<FirstState, StartError> {
    remove(directory)?;
    let path = path(directory);
    let founds = origin.founds();
    let fingerprint = match origin {
        Origin::File(write) => Some(write(&path)?),
        Origin::Start | Origin::Given => match adapter.first_state() {
            Some(Ok(image)) => {
                image.write(&path)?;
                if founds { Some(image.fingerprint()) } else { adapter.founder_fingerprint(&image) }
            }
            Some(Err(why)) if founds => return Err(StartError::Founding(why.to_string())),
            // With `start`, a state that cannot be saved stops the node only at its first save.
            Some(Err(_)) | None => None,
        },
    };
    Ok(FirstState { fingerprint, founds })
}

/// Removes the file, and the drafts that a crash has left behind.
pub(crate) fn remove(directory: &Path) -> Result<(), StartError> {
    remove_entries(directory, |name| name.starts_with(NAME)).map_err(|why| unusable(directory, why))
}

/// Reads the first state, if the directory has one.
pub(crate) fn read(directory: &Path) -> Result<Option<Image>, StartError> {
    let path = path(directory);
    let exists = path.try_exists().map_err(|why| unusable(directory, why))?;
    exists.then(|| Image::read(&path).map_err(StartError::FirstState)).transpose()
}

/// Stores the given state in a directory of an earlier version, which has no first state.
pub(crate) fn store_if_missing<M: Machine>(directory: &Path, given: &M) -> Result<(), StartError> {
    let path = path(directory);
    if !path.exists()
        && let Ok(image) = Image::of(given)
    {
        image.write(&path)?;
    }
    Ok(())
}

/// The state to which a node without a checkpoint applies its log. `given` comes from the program.
pub(crate) fn choose<M: Machine>(directory: &Path, given: M) -> Result<M, StartError> {
    let Some(stored) = read(directory)? else { return Ok(given) };
    let stored: M = match stored.restore() {
        Ok(stored) => stored,
        Err(why) if stored.version > 0 || M::STATE_VERSION > 0 => {
            return Err(StartError::Incompatible(format!(
                "{why}; migrate the state, or delete {} to use the given one",
                path(directory).display()
            )));
        }
        // Before the first save, a program without versions may change the type of its state.
        Err(why) => {
            tracing::warn!(
                "the given first state replaces the stored one, which is unusable: {why}"
            );
            return Ok(given);
        }
    };
    match (Image::of(&stored), Image::of(&given)) {
        // The given state can have fields that are not saved.
        (Ok(old), Ok(new)) if old == new => return Ok(given),
        (Ok(old), Ok(new))
            if old.fingerprint() == new.fingerprint()
                && stored.state_digest() == given.state_digest() => {}
        _ => tracing::warn!(
            "the given first state differs from the one in {}; the node uses the stored one",
            path(directory).display()
        ),
    }
    Ok(stored)
}

/// Reads a piece of the file for another node.
pub(crate) fn piece(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut piece = Vec::new();
    file.take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
    Ok(piece)
}

/// Replaces this node's first state with that of a member of the group. The inner error is a
/// failure of the member, and the outer one is a failure of this node's disk.
pub(crate) async fn fetch(
    connector: &dyn Connector,
    address: &str,
    group: u64,
    directory: &Path,
) -> Result<Result<(), String>, StartError> {
    let failed = |why| unusable(directory, why);
    let mut draft = Draft::of(&path(directory)).map_err(failed)?;
    for offset in (0..).step_by(PIECE_BYTES) {
        let piece =
            match ask_member(connector, address, group, &Question::FirstState { offset }).await {
                Ok(piece) => piece,
                Err(why) => return Ok(Err(why)),
            };
        draft.write_all(&piece).map_err(failed)?;
        if piece.len() < PIECE_BYTES {
            break;
        }
    }
    let hash = draft.keep_if_sealed().map_err(failed)?;
    Ok(hash.map(drop).ok_or_else(|| "its first state is damaged".to_owned()))
}
