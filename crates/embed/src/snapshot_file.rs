//! The back-up of a state on disk: a snapshot of the program's state machine in a
//! [sealed](crate::sealed) file. No step holds more than one piece in memory.
//!
//! The file begins with a line that names the kind of the state. Each piece follows with its length
//! (4 bytes, big-endian). The length `u32::MAX` ends the pieces.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    path::Path,
};

use bytes::Bytes;
use conclave_storage::SnapshotSource;

use crate::{BackupError, SaveError, backup::magic, sealed::Draft, state::Form};

const PIECE_BYTES: usize = 1 << 20;
const END: u32 = u32::MAX;

/// Returns the hash of the file.
pub(crate) fn write(
    path: &Path,
    form: Form,
    mut source: Box<dyn SnapshotSource>,
) -> Result<u64, BackupError> {
    let failed = BackupError::file(path);
    let mut draft = Draft::of(path).map_err(failed)?;
    draft.write_all(magic(form)).map_err(failed)?;
    let unreadable = |why| BackupError::State(SaveError::new(why));
    while let Some(piece) = source.next(PIECE_BYTES).map_err(unreadable)? {
        let length = u32::try_from(piece.len()).map_err(|why| failed(io::Error::other(why)))?;
        draft.write_all(&length.to_be_bytes()).map_err(failed)?;
        draft.write_all(&piece).map_err(failed)?;
    }
    draft.write_all(&END.to_be_bytes()).map_err(failed)?;
    draft.seal().map_err(failed)
}

/// Reads the pieces of a file whose hash was checked.
pub(crate) struct Pieces(BufReader<File>);

impl Pieces {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut file = BufReader::new(File::open(path)?);
        file.skip_until(b'\n')?;
        Ok(Self(file))
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length);
        if length == END {
            return Ok(None);
        }
        let mut piece = vec![0; length as usize];
        self.0.read_exact(&mut piece)?;
        Ok(Some(piece.into()))
    }
}
