//! The names of the files in `--backup-dir`:
//!
//! ```text
//! backup-MEMBER-TIME.db                   the data of the store `default`
//! stores/catalog-MEMBER-TIME.json         the list of all other stores
//! stores/NAME.ID/backup-MEMBER-TIME.db    the data of one of these stores
//! stores/NAME.ID/standby                  the source of this store, while it follows one
//! ```
//!
//! `NAME.ID` is unambiguous, because the name of a store has no dots. The id distinguishes stores
//! that had the same name at different times.

use std::path::{Path, PathBuf};
use std::{fs, io};

use conclave_runtime::utc;

/// The subdirectory for all stores except `default`.
pub const STORES: &str = "stores";

/// The file beside the back-ups of a standby. A snapshot in etcd's format has no source.
pub const STANDBY: &str = "standby";

/// A kind of file: the text before `MEMBER-TIME` in its name, and the text after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The start of the file's name.
    pub prefix: &'static str,
    /// The end of the file's name.
    pub ending: &'static str,
}

/// The snapshot of a store.
pub const DATA: Kind = Kind { prefix: "backup-", ending: ".db" };
/// The list of all stores.
pub const LIST: Kind = Kind { prefix: "catalog-", ending: ".json" };
/// A snapshot that is not completely written.
pub const UNFINISHED_DATA: Kind = Kind { ending: ".db.part", ..DATA };

/// A file of a back-up. Files are ordered by the time in their names, because the modification time
/// can change when a file is copied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named {
    /// The time in the file's name.
    pub time: String,
    /// The id of the member that wrote the file.
    pub member: String,
    /// The path of the file.
    pub path: PathBuf,
}

/// An id, as names and lists contain it.
pub fn id(id: u64) -> String {
    format!("{id:016x}")
}

/// The current time, as names contain it. Some file systems do not allow colons.
pub fn now() -> String {
    let now = utc::now();
    utc::timestamp(now.as_secs(), now.subsec_micros()).replace(':', "-")
}

/// Adds a path to an error.
pub fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The entries of a directory that `parse` accepts, in order. `parse` gets the name and the path.
pub fn entries<T: Ord>(
    directory: &Path,
    parse: impl Fn(&str, PathBuf) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(|error| at(directory, &error))? {
        let entry = entry.map_err(|error| at(directory, &error))?;
        found.extend(parse(&entry.file_name().to_string_lossy(), entry.path()));
    }
    found.sort();
    Ok(found)
}

/// All members' files of one kind, from old to new.
pub fn files(directory: &Path, kind: Kind) -> io::Result<Vec<Named>> {
    entries(directory, |name, path| {
        let middle = name.strip_prefix(kind.prefix)?.strip_suffix(kind.ending)?;
        let (member, time) = middle.split_once('-').filter(|(member, _)| member.len() == 16)?;
        Some(Named { time: time.to_owned(), member: member.to_owned(), path })
    })
}

/// The name, the id and the path of each store in a directory [`STORES`].
pub fn stores(directory: &Path) -> io::Result<Vec<(String, u64, PathBuf)>> {
    entries(directory, |name, path| {
        let (name, id) = name.rsplit_once('.')?;
        Some((name.to_owned(), id.parse().ok().filter(|_| path.is_dir())?, path))
    })
}
