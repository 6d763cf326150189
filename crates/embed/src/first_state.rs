//! Keeps the state with which a group has begun.
//!
//! The log has only commands. Until the first save, a node rebuilds its state from the first state,
//! and so does a node that joins. The file `FIRST_STATE` keeps it, and other nodes fetch this file.
//!
//! In a group from [`Builder::found`](crate::Builder::found), the first state is also the founders'
//! checkpoint at slot 1. Each later member then needs a snapshot.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use conclave_consensus::{Ballot, LogOp, NodeId, Slot, SnapshotMeta};
use conclave_storage::{Job as _, LogStore as _};
use conclave_transport::Connector;

use crate::{
    Machine, StartError,
    backup::Image,
    disk::{Disk, unusable},
    door::{Question, ask_member},
    identity::Assignment,
    saved::SaveJob,
    upkeep::GROUP,
};

/// The size of the pieces in which a node fetches the file.
const PIECE_BYTES: usize = 256 << 10;

pub(crate) fn path(directory: &Path) -> PathBuf {
    directory.join("FIRST_STATE")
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
        image.write(&path).map_err(StartError::FirstState)?;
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
        (Ok(old), Ok(new)) if old.fingerprint() == new.fingerprint() => {}
        _ => tracing::warn!(
            "the given first state differs from the one in {}; the node uses the stored one",
            path(directory).display()
        ),
    }
    Ok(stored)
}

/// Makes the first state the checkpoint of a new founder, and lets the log begin after it.
pub(crate) fn plant<M: Machine>(
    image: &Image,
    own: NodeId,
    assignment: &Assignment,
    disk: &Disk,
) -> Result<(), StartError> {
    let machine: M = image.restore().map_err(|why| StartError::Incompatible(why.to_string()))?;
    let config = assignment.first_membership(own);
    let meta = SnapshotMeta { slot: Slot(1), ballot: Ballot::term(1), config, generation: 0 };
    let store = Arc::clone(&disk.state);
    let roster = assignment.founders.clone();
    Box::new(SaveJob::new(store, meta.clone(), roster, machine, Arc::default())).run()?;
    disk.log.append(&[(GROUP, vec![LogOp::Reset(Box::new(meta))])])?;
    Ok(disk.log.sync()?)
}

/// Reads a piece of the file for another node.
pub(crate) fn piece(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut piece = Vec::new();
    file.take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
    Ok(piece)
}

/// Fetches the first state from a member of the group.
pub(crate) async fn fetch(
    connector: &dyn Connector,
    address: &str,
    group: u64,
) -> Result<Image, String> {
    let mut file = Vec::new();
    loop {
        let question = Question::FirstState { offset: file.len() as u64 };
        let piece = ask_member(connector, address, group, &question).await?;
        file.extend_from_slice(&piece);
        if piece.len() < PIECE_BYTES {
            return Image::decode(&file).ok_or_else(|| "its first state is damaged".to_owned());
        }
    }
}
