//! Reads what a directory of back-ups has. It opens the lists of stores, but no snapshot.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use conclave_datadir::{
    backup_list::List,
    backup_names::{self, DATA, LIST, Named, STORES},
};

/// The files of all members, from old to new.
#[derive(Default)]
pub(super) struct Saved {
    pub(super) root: PathBuf,
    pub(super) lists: Vec<(Named, io::Result<List>)>,
    /// By the store's name and id. The id alone is not enough: a renamed store has two directories,
    /// and an earlier cluster may have used the id for another store.
    pub(super) data: BTreeMap<(String, u64), Vec<Named>>,
}

impl Saved {
    /// Reads a `--backup-dir`. If `root` is none, reads each subdirectory that is one.
    pub(super) fn find(root: &Path) -> io::Result<Self> {
        let directories = match root.join(STORES).is_dir() {
            true => vec![root.to_owned()],
            false => backup_names::entries(root, |name, path| {
                // Volumes have such directories of their own, which are often unreadable.
                (name != "lost+found" && !name.starts_with('.') && path.is_dir()).then_some(path)
            })?,
        };
        let mut saved = Self { root: root.to_owned(), ..Self::default() };
        let mut lists = Vec::new();
        for directory in directories {
            let directory = directory.join(STORES);
            match backup_names::files(&directory, LIST) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                found => lists.extend(found?),
            }
            for (name, id, path) in backup_names::stores(&directory)? {
                let files = saved.data.entry((name, id)).or_default();
                files.extend(backup_names::files(&path, DATA)?);
                files.sort();
            }
        }
        lists.sort();
        saved.lists = lists.iter().map(|file| (file.clone(), List::read(&file.path))).collect();
        saved.data.retain(|_, files| !files.is_empty());
        if saved.lists.is_empty() && saved.data.is_empty() {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(saved)
    }
}
