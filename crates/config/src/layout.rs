//! Defines the names of the files in the data directory, and replaces small files atomically.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use serde::Serialize;

/// A running node holds a lock on this file, so that no second process uses the directory.
pub const LOCK: &str = "LOCK";
/// Records which member the directory belongs to.
pub const IDENTITY: &str = "IDENTITY";
/// The next version of [`IDENTITY`], while the node writes it.
pub const IDENTITY_NEW: &str = "IDENTITY.new";
/// Records the ids of the other members' data directories.
pub const PEERS: &str = "PEERS";
/// The next version of [`PEERS`], while the node writes it.
pub const PEERS_NEW: &str = "PEERS.new";
/// A copy of the cluster's revoked keys, for the time before the catalog has started.
pub const REVOKED: &str = "REVOKED";
/// The next version of [`REVOKED`], while the node writes it.
pub const REVOKED_NEW: &str = "REVOKED.new";
/// The recipients and the revoked keys of a restored snapshot, until the catalog has them.
pub const PROTECTION: &str = "PROTECTION";
/// Records how long each member wants to keep the archive and the back-ups.
pub const RETENTIONS: &str = "RETENTIONS";
/// The next version of [`RETENTIONS`], while the node writes it.
pub const RETENTIONS_NEW: &str = "RETENTIONS.new";
/// After a clean stop, lists the stores whose replica has all that the member has shown.
pub const CLEAN_STOP: &str = "CLEAN_STOP";
/// The next version of [`CLEAN_STOP`], while the node writes it.
pub const CLEAN_STOP_NEW: &str = "CLEAN_STOP.new";
/// The directory of the certificate that the node made for its client port.
pub const FIXTURES: &str = "fixtures";
/// The default directory of the log.
pub const LOG: &str = "log";
/// The directory of the state engine.
pub const STATE: &str = "state";

/// A restore builds the new data in this directory. The directory remains only if the restore is
/// interrupted.
pub const UNFINISHED_RESTORE: &str = "interrupted-restore";

/// The directory in which etcd keeps its data.
pub const ETCD_MEMBER: &str = "member";
/// The recommended restore creates this subdirectory in etcd's data directory. A path outside of
/// that directory might be on another volume, which a container loses.
pub const BESIDE_ETCD: &str = "conclave";
/// A node converts a restore of etcd in this directory.
pub const UNFINISHED_ADOPTION: &str = "interrupted-adoption";
/// This text and a number name a directory with data that a restore of etcd has replaced.
pub const SET_ASIDE: &str = "set-aside-";

/// A path or another value as one word of a shell's command line.
pub fn quoted(value: impl AsRef<Path>) -> String {
    let text = value.as_ref().to_string_lossy();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/.,:=@+-_".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a member has already used this data directory. If so, the flags for the first start no
/// longer matter.
pub fn is_in_use(data_dir: &Path) -> bool {
    data_dir.join(IDENTITY).exists()
}

/// Whether the member has run before. If so, its write-ahead log must exist. This function checks
/// whether `STATE` or `PEERS` exists, because the node creates the log before both of them.
pub fn has_run(data_dir: &Path) -> bool {
    data_dir.join(STATE).exists() || data_dir.join(PEERS).exists()
}

/// Writes JSON to the file `temporary`, syncs it, and renames it to `file`. After a crash, `file`
/// has either its old or its new contents. The caller must sync the directory afterwards to make
/// the rename durable. Only the owner can read the file.
pub fn replace(temporary: &Path, file: &Path, contents: &impl Serialize) -> io::Result<()> {
    let mut text = serde_json::to_vec_pretty(contents)?;
    text.push(b'\n');
    replace_text(temporary, file, &text, 0o600)
}

/// Like [`replace`], but writes any text instead of JSON. The process's umask limits the
/// permissions in `mode`.
pub fn replace_text(temporary: &Path, file: &Path, text: &[u8], mode: u32) -> io::Result<()> {
    // An interrupted attempt may have left the temporary file with other permissions, so delete the
    // file and create it again.
    remove(temporary)?;
    let mut options = File::options();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    let mut out = options.open(temporary)?;
    out.write_all(text)?;
    out.sync_all()?;
    fs::rename(temporary, file)
}

/// Creates a directory and its parents, which only the owner can enter.
pub fn create_private(directory: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(directory)
}

/// Leaves a file or a whole tree to its owner, if all users can read it. Earlier versions have
/// written such files.
///
/// The choices of an operator stay: access for the group alone, and a directory to which other
/// users can write. Errors are ignored, because the files of other users and those of some file
/// systems cannot be changed.
pub fn make_private(path: &Path) {
    let Ok(metadata) = path.symlink_metadata() else { return };
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt as _;
        let mode = metadata.permissions().mode();
        let is_own = metadata.is_file() || metadata.is_dir() && mode & 0o022 == 0;
        if is_own && mode & 0o004 != 0 {
            let _ = fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7700));
        }
    }
    if metadata.is_dir() {
        fs::read_dir(path).into_iter().flatten().flatten().for_each(|it| make_private(&it.path()));
    }
}

/// Removes a file if it exists.
pub fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
