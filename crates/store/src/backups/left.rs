//! Finds and deletes the back-ups that no newer file of their member will push out, and finds the
//! back-ups in clear text. The caller decides what has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use conclave_config::layout;
use conclave_datadir::{
    backup_list::{List, Origin},
    backup_names::{self, DATA, LIST, Named, STANDBY, STORES},
};
use prost::Message;

use super::{
    Room, is_encrypted,
    newest::{Newest, write_record},
    room::CHECKSUMS,
};

/// The files that one data directory of one member has saved of one store.
#[derive(Clone, Debug)]
pub struct Series {
    /// The name and the id of the store. `None` for `default`.
    pub store: Option<(String, u64)>,
    /// The id of the member.
    pub member: u64,
    /// The id of the member's data directory.
    pub incarnation: u64,
    /// The directory of the files.
    pub directory: PathBuf,
    files: Vec<Named>,
    record: PathBuf,
}

/// For how long a member has known of the purges of stores. Only the member's running time counts,
/// so a wrong clock deletes nothing early.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Purges {
    /// The id of the member's data directory. Another cluster can have the same ids of stores.
    #[prost(fixed64, tag = "1")]
    pub incarnation: u64,
    /// The milliseconds for each id of a store.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    pub ages_ms: BTreeMap<u64, u64>,
}

impl Series {
    /// Deletes the files and their record. Also deletes a store's directory if it is then empty.
    pub fn delete(&self) -> io::Result<()> {
        for file in &self.files {
            layout::remove(&file.path).map_err(|error| backup_names::at(&file.path, &error))?;
        }
        // The store can have returned to the member, which then has written a new record.
        let is_outdated = |newest: &Newest| !self.directory.join(&newest.name).exists();
        match Newest::read(&self.record).filter(is_outdated) {
            Some(newest) if newest.kept.is_empty() => layout::remove(&self.record)?,
            Some(newest) => Newest { is_damaged: true, ..newest }.write(&self.record)?,
            None => {}
        }
        let is_other = |name: &str, _| (name != STANDBY).then_some(());
        let others = backup_names::entries(&self.directory, is_other);
        if self.store.is_some() && others.is_ok_and(|others| others.is_empty()) {
            layout::remove(&self.directory.join(STANDBY))?;
            // Another member can delete the directory, or write to it, at the same moment.
            let _ = fs::remove_dir(&self.directory);
        }
        Ok(())
    }

    /// Records that the files come from an earlier cluster, so that they never expire.
    pub fn disown(&self) -> io::Result<()> {
        let Some(newest) = Newest::read(&self.record) else { return Ok(()) };
        Newest { incarnation: 0, ..newest }.write(&self.record)
    }
}

impl Room {
    /// The series of all members that `is_wanted` accepts. It gets the member and the store. Files
    /// without a record are left out, because nobody knows which cluster has written them.
    pub fn find_series(
        &self,
        is_wanted: impl Fn(u64, Option<&(String, u64)>) -> bool,
    ) -> Vec<Series> {
        let mut found = Vec::new();
        for (store, directory) in self.directories() {
            let files = backup_names::files(&directory, DATA).unwrap_or_default();
            let members =
                files.iter().filter_map(|file| u64::from_str_radix(&file.member, 16).ok());
            for member in members.collect::<BTreeSet<_>>() {
                if !is_wanted(member, store.as_ref()) {
                    continue;
                }
                let room = Self::new(&self.root, member);
                let record = room.record(&directory, DATA);
                let Some(newest) = Newest::read(&record) else { continue };
                let mut files = files.clone();
                files.retain(|file| file.member == room.member && !newest.outlasts(&file.path));
                if !files.is_empty() {
                    found.push(Series {
                        store: store.clone(),
                        member,
                        incarnation: newest.incarnation,
                        directory: directory.clone(),
                        files,
                        record,
                    });
                }
            }
        }
        found
    }

    /// Whether a data directory of a member has belonged to the cluster with this origin. The lists
    /// of stores that this member has saved show it.
    pub fn has_belonged(&self, member: u64, incarnation: u64, cluster: &Origin) -> bool {
        let mut lists = backup_names::files(&self.root.join(STORES), LIST).unwrap_or_default();
        lists.retain(|file| file.member == backup_names::id(member));
        lists.iter().rev().filter_map(|file| List::read(&file.path).ok()).any(|list| {
            list.origin.is_same(cluster)
                && list.origin.incarnations.contains(&backup_names::id(incarnation))
        })
    }

    /// Whether this member's newest back-up of `default` is intact, and was begun after a time
    /// from [`backup_names::now`].
    pub fn has_default_since(&self, time: &str) -> bool {
        let Some(newest) = Newest::read(&self.record(&self.root, DATA)) else { return false };
        let files = backup_names::files(&self.root, DATA).unwrap_or_default();
        let file = files.iter().find(|file| file.path.ends_with(&newest.name));
        file.is_some_and(|file| *file.time > *time && newest.check(&file.path).is_ok())
    }

    /// What this member has saved with [`save_purges`](Self::save_purges) from this data directory.
    pub fn purges(&self, incarnation: u64) -> Purges {
        let bytes = fs::read(self.purges_path()).unwrap_or_default();
        let saved = Purges::decode(&*bytes).ok().filter(|saved| saved.incarnation == incarnation);
        saved.unwrap_or(Purges { incarnation, ages_ms: BTreeMap::new() })
    }

    /// Saves the ages of the purges, so that a restart does not reset them.
    pub fn save_purges(&self, purges: &Purges) -> io::Result<()> {
        write_record(&self.purges_path(), purges)
    }

    fn purges_path(&self) -> PathBuf {
        self.root.join(CHECKSUMS).join(format!("purges-{}", self.member))
    }

    /// Counts all members' back-ups in clear text, by directory. `has_keys` gets the name of a
    /// store, or `None` for `default`, and says whether its back-ups should be encrypted.
    pub fn find_clear(&self, has_keys: impl Fn(Option<&str>) -> bool) -> Vec<(PathBuf, usize)> {
        let count = |directory: &Path| {
            let files = backup_names::files(directory, DATA).unwrap_or_default();
            files.iter().filter(|file| !is_encrypted(&file.path)).count()
        };
        self.directories()
            .filter(|(store, _)| has_keys(store.as_ref().map(|(name, _)| name.as_str())))
            .map(|(_, directory)| (directory.clone(), count(&directory)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// The directory of `default`, and the name, the id and the directory of each other store.
    fn directories(&self) -> impl Iterator<Item = (Option<(String, u64)>, PathBuf)> {
        let stores = backup_names::stores(&self.root.join(STORES)).unwrap_or_default();
        let named = stores.into_iter().map(|(name, id, path)| (Some((name, id)), path));
        [(None, self.root.clone())].into_iter().chain(named)
    }
}
