//! Reads a tree's manifest, the file that names the tables of the tree.

use std::{fs, io, path::Path};

use super::from_read;
use crate::StateError;

/// Returns the number and the checksum of a tree's current manifest, or `None` if there is no tree
/// yet.
pub(super) fn current(path: &Path) -> io::Result<Option<(u64, u128)>> {
    let pointer = match fs::read(path.join("current")) {
        Ok(pointer) => pointer,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let (Some(manifest), Some(checksum)) = (pointer.first_chunk::<8>(), pointer.get(8..24)) else {
        return Err(io::ErrorKind::UnexpectedEof.into());
    };
    let checksum =
        checksum.try_into().map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Ok(Some((u64::from_le_bytes(*manifest), u128::from_le_bytes(checksum))))
}

/// Removes temporary files that a crash has left behind. Each such file was meant to replace the
/// file `current`, which points to the manifest.
pub(super) fn remove_temporary_files(path: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b".tmp") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Verifies the manifest's checksum. The crate `lsm_tree` writes this checksum but does not check
/// it. Without a check, a flipped bit could reorder runs.
pub(super) fn check(path: &Path) -> Result<(), StateError> {
    let unreadable = |error: io::Error| from_read(error.into());
    let Some((manifest, checksum)) = current(path).map_err(unreadable)? else {
        // `lsm_tree` would begin an empty tree here, and later delete the tables.
        if fs::read_dir(path.join("tables")).is_ok_and(|mut tables| tables.next().is_some()) {
            return Err(StateError::Damaged(format!("{}/current is missing", path.display())));
        }
        return Ok(());
    };
    let file = path.join(format!("v{manifest}"));
    let bytes = match fs::read(&file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(StateError::Damaged(format!("{} is missing", file.display())));
        }
        Err(error) => return Err(unreadable(error)),
    };
    if xxhash_rust::xxh3::xxh3_128(&bytes) != checksum {
        return Err(StateError::Damaged(format!("{} does not match its checksum", file.display())));
    }
    Ok(())
}
