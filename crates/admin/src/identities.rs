//! Reads the private keys of `--identity`, and opens encrypted snapshots.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Seek as _},
    path::Path,
};

use conclave_datadir::{large_file::paced, snapshot_file::SnapshotFileError};
use conclave_encryption::{Identities, is_encrypted};

use crate::{
    Failure,
    arguments::{Arguments, Flag, UsageError},
};

pub const IDENTITY: Flag =
    Flag::new("identity", "FILE,...", "The files with the private keys for encrypted data.");

/// The keys of all files in `--identity`.
pub fn read(arguments: &Arguments) -> Result<Identities, Failure> {
    let (paths, mut keys) =
        (arguments.text(IDENTITY.name).unwrap_or_default(), Identities::default());
    if paths.contains("AGE-SECRET-KEY") {
        return Err(UsageError::Contradiction("--identity needs a file, not the key itself").into());
    }
    for path in paths.split(',').map(str::trim).filter(|path| !path.is_empty()) {
        File::open(path)
            .and_then(|file| keys.add(file))
            .map_err(|error| format!("cannot use --identity {path:?}: {error}"))?;
    }
    Ok(keys)
}

/// Opens a snapshot, and decrypts it if necessary.
pub fn open(path: &Path, keys: &Identities) -> Result<File, Failure> {
    let unreadable = |source| SnapshotFileError::Read { path: path.to_owned(), source };
    decrypted(path, keys)?.map_or_else(|| Ok(File::open(path).map_err(unreadable)?), Ok)
}

/// Decrypts a snapshot into a temporary file. This file has no name, so an interrupted command
/// leaves no clear text. Returns `None` if `path` is not an encrypted file.
pub fn decrypted(path: &Path, keys: &Identities) -> Result<Option<File>, Failure> {
    let Some(file) = File::open(path).ok().filter(is_encrypted) else { return Ok(None) };
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            format!("{} is cut or changed: use another back-up", path.display())
        }
        _ => format!("cannot decrypt {} into TMPDIR: {error}", path.display()),
    };
    let clear = keys.decrypt(BufReader::new(file)).map_err(failed)?;
    let mut clear = clear.ok_or_else(|| SnapshotFileError::Encrypted { path: path.to_owned() })?;
    let mut copy = BufWriter::new(tempfile::tempfile().map_err(failed)?);
    io::copy(&mut clear, &mut paced(&mut copy)).map_err(failed)?;
    let mut copy = copy.into_inner().map_err(|error| failed(error.into_error()))?;
    copy.rewind().map_err(failed)?;
    Ok(Some(copy))
}
