//! Chooses the settings and the file with which each store is restored.
//!
//! A store is restored only with the settings from a list of stores. Without them, nobody knows
//! which clients may use the store.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use conclave_catalog::{Authority, ClusterChange, StoreSettings, Tombstone, check_name};
use conclave_config::layout::quoted;
use conclave_datadir::{
    backup_list::{List, Listed},
    backup_names::{self, DATA, LIST, Named, STORES, at},
};

/// What the operator has decided.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Choices<'a> {
    /// The list to use instead of the newest one.
    pub(super) list: Option<&'a Path>,
    /// Whether to accept a file of a member from which the store has moved away.
    pub(super) allows_stale: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) domain: Option<String>,
    /// See [`List::cluster`].
    pub(super) cluster: ClusterChange,
    /// The settings and the file of each store, or the reason why it is not restored.
    pub(super) stores: BTreeMap<String, Result<(Listed, PathBuf), String>>,
    pub(super) warnings: Vec<String>,
}

/// The files of all members, from old to new.
#[derive(Default)]
struct Saved {
    lists: Vec<Named>,
    /// By the store's name and id. The id alone is not enough: a renamed store has two directories,
    /// and an earlier cluster may have used the id for another store.
    data: BTreeMap<(String, u64), Vec<Named>>,
}

impl Saved {
    /// Reads a `--backup-dir`. If `root` is none, reads each subdirectory that is one.
    fn find(root: &Path) -> io::Result<Self> {
        let directories = match root.join(STORES).is_dir() {
            true => vec![root.to_owned()],
            false => backup_names::entries(root, |name, path| {
                // Volumes have such directories of their own, which are often unreadable.
                (name != "lost+found" && !name.starts_with('.') && path.is_dir()).then_some(path)
            })?,
        };
        let mut saved = Self::default();
        for directory in directories {
            let directory = directory.join(STORES);
            match backup_names::files(&directory, LIST) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                lists => saved.lists.extend(lists?),
            }
            for (name, id, path) in backup_names::stores(&directory)? {
                let files = saved.data.entry((name, id)).or_default();
                files.extend(backup_names::files(&path, DATA)?);
                files.sort();
            }
        }
        saved.lists.sort();
        saved.data.retain(|_, files| !files.is_empty());
        if saved.lists.is_empty() && saved.data.is_empty() {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(saved)
    }

    /// The newest list of each directory to which only other clusters have written. Their stores
    /// can have the same names and ids as the stores of `list`.
    fn foreign_lists(&self, list: &List) -> Vec<PathBuf> {
        let (mut own, mut foreign) = (BTreeSet::new(), BTreeMap::new());
        for file in self.lists.iter().filter(|_| list.origin.is_known()) {
            let origin = List::read(&file.path).unwrap_or_default().origin;
            if origin.cluster == list.origin.cluster {
                own.insert(file.path.parent());
            } else if origin.is_known() {
                foreign.insert(file.path.parent(), file.path.clone());
            }
        }
        foreign.retain(|directory, _| !own.contains(directory));
        foreign.into_values().collect()
    }

    /// The last list of each cluster that has used the directories, the newest cluster first.
    fn last_lists(&self) -> io::Result<Vec<(&Named, List)>> {
        let mut clusters: Vec<(&Named, List)> = Vec::new();
        for file in self.lists.iter().rev() {
            let mut list = match List::read(&file.path) {
                Ok(list) if list.origin.is_known() => list,
                // All lists of older versions count as those of one cluster.
                Ok(list) if clusters.iter().all(|(_, last)| last.origin.is_known()) => list,
                // An older list must not replace a damaged one, because it may admit more clients.
                Err(error) if clusters.is_empty() => {
                    let why = format!("{}; choose another with --list", at(&file.path, &error));
                    return Err(io::Error::other(why));
                }
                _ => continue,
            };
            match clusters.iter_mut().find(|(_, last)| last.origin.is_same(&list.origin)) {
                Some(last) if list.version > last.1.version => {
                    list.origin.incarnations.append(&mut last.1.origin.incarnations);
                    *last = (file, list);
                }
                // Lists in between connect an old list to a new one that has only new members.
                Some((_, last)) => last.origin.incarnations.append(&mut list.origin.incarnations),
                None => clusters.push((file, list)),
            }
        }
        Ok(clusters)
    }

    /// The newest file of a listed store.
    fn file(&self, list: &List, store: &Listed, allows_stale: bool) -> Result<PathBuf, String> {
        let Listed { id, name, members, .. } = store;
        let files = self.data.get(&(name.clone(), *id)).map_or(&[][..], Vec::as_slice);
        let holders = members.iter().map(|id| list.members.get(id).unwrap_or(id).as_str());
        let holders = holders.collect::<Vec<_>>().join(", ");
        let is_current = files.iter().any(|file| members.contains(&file.member));
        let missing = format!("there is no back-up in the directory {name}.{id}");
        match files.last() {
            Some(file) if is_current || members.is_empty() || allows_stale => Ok(file.path.clone()),
            Some(file) => Err(format!(
                "{} is stale, because the store has moved to {holders}: add their back-ups, or \
                 accept the old data with --allow-stale",
                file.path.display()
            )),
            None if members.is_empty() => Err(missing),
            None => Err(format!("{missing}: add the back-ups of {holders}")),
        }
    }
}

impl Plan {
    /// # Errors
    /// Fails if a directory or the list cannot be read. The kind of the error is `NotFound` if
    /// there are no back-ups.
    pub(super) fn make(root: &Path, choices: Choices<'_>) -> io::Result<Self> {
        let (mut saved, mut plan) = (Saved::find(root)?, Self::default());
        if let Some(file) = choices.list {
            let list = List::read(file).map_err(|error| io::Error::other(at(file, &error)))?;
            for directory in saved.foreign_lists(&list).iter().filter_map(|file| file.parent()) {
                for files in saved.data.values_mut() {
                    files.retain(|file| !file.path.starts_with(directory));
                }
            }
            plan.add_listed(&saved, &list, choices);
            return Ok(plan);
        }
        let lists = saved.last_lists()?;
        let Some((file, list)) = lists.first() else {
            plan.add_unlisted(&saved, &List::default(), "");
            return Ok(plan);
        };
        if let Some(foreign) = saved.foreign_lists(list).first() {
            return Err(io::Error::other(format!(
                "they come from several clusters: choose one with --list={} or --list={}",
                quoted(&file.path),
                quoted(foreign)
            )));
        }
        plan.add_listed(&saved, list, choices);
        // A restored cluster can write to the same directory before it has got all stores back.
        for (earlier_file, earlier) in lists.iter().skip(1).filter(|_| list.origin.is_known()) {
            let is_deleted = |name: &str| list.deleted.iter().any(|store| store.name == name);
            for store in earlier.stores.iter().filter(|store| !is_deleted(&store.name)) {
                let Ok(data) = saved.file(earlier, store, true) else { continue };
                let command = match store.settings == StoreSettings::default() {
                    true => command_to_create(store, &data),
                    // Only the list has the certificates of the store's authorities.
                    false => format!(
                        "conclave store restore {} --list={}",
                        quoted(root),
                        quoted(&earlier_file.path)
                    ),
                };
                let why = format!(
                    "only the earlier list {} has this store: restore it with `{}`, or leave it \
                     out with --list={}",
                    earlier_file.path.display(),
                    command,
                    quoted(&file.path)
                );
                plan.stores.entry(store.name.clone()).or_insert(Err(why));
            }
        }
        plan.add_unlisted(&saved, list, &file.time);
        Ok(plan)
    }

    fn add_listed(&mut self, saved: &Saved, list: &List, choices: Choices<'_>) {
        self.domain = list.domain.clone().filter(|domain| !domain.is_empty());
        for store in &list.stores {
            let file = saved.file(list, store, choices.allows_stale);
            self.stores.insert(store.name.clone(), file.map(|file| (store.clone(), file)));
        }
        for (id, name) in &list.members {
            if !saved.lists.iter().any(|file| file.member == *id) {
                self.warnings.push(format!(
                    "the back-ups of the member {name} are missing; they may have newer data and \
                     newer lists of clients"
                ));
            }
        }
        self.cluster = list.cluster.clone();
        let keeps_tombstones = list.cluster.default_closed.is_some();
        if keeps_tombstones {
            // The clients of a store stay out of `default`, even if their store is not restored.
            // A restored store takes its tombstones back.
            for Listed { name, client_names, settings, .. } in
                list.deleted.iter().chain(&list.stores)
            {
                self.cluster.restore.extend(tombstones(name, client_names, settings));
            }
        }
        let forgotten = list.deleted.iter().filter(|_| !keeps_tombstones);
        for store in forgotten.filter(|store| !store.client_names.is_empty()) {
            self.warnings.push(format!(
                "the deleted store {} no longer keeps its clients out of other stores: revoke the \
                 certificates of {} if they have left",
                store.name,
                store.client_names.join(", ")
            ));
        }
        if !list.origin.is_known() {
            let text = "an older version wrote the list of stores, which can lack the last \
                        changes: check the clients with `conclave store list`";
            self.warnings.push(text.to_owned());
        }
    }

    /// Reports the stores that have files, but are not in the list. Such a store was either deleted
    /// before the time `listed_at`, or created after it. In the second case, a listed store with
    /// the same name no longer exists.
    fn add_unlisted(&mut self, saved: &Saved, list: &List, listed_at: &str) {
        for ((name, id), files) in &saved.data {
            let Some(file) = files.last() else { continue };
            // Each new store gets a higher id.
            let mut known = list.stores.iter().chain(&list.deleted);
            let is_known = known.any(|store| store.name == *name && store.id >= *id);
            if !is_known && *file.time > *listed_at {
                let why = match check_name(name) {
                    Err(error) => error.to_string(),
                    Ok(()) => format!(
                        "the back-ups do not say which clients may use this store: run `conclave \
                         store create {name} --snapshot={} --client-cert-name=NAMES`",
                        quoted(&file.path)
                    ),
                };
                self.stores.insert(name.clone(), Err(why));
            } else if !self.stores.contains_key(name) {
                self.warnings.push(format!(
                    "{name}.{id} is left out as deleted, because the newest list lacks it"
                ));
            }
        }
    }
}

/// The tombstones that a purge of this store would leave.
pub fn tombstones(
    store: &str,
    names: &[String],
    settings: &StoreSettings,
) -> impl Iterator<Item = Tombstone> {
    let names = names.iter().map(|name| (name.clone(), Authority::default()));
    let authorities =
        settings.authorities.iter().map(|authority| (String::new(), authority.clone()));
    names.chain(authorities).map(move |(name, authority)| {
        let mut tombstone = Tombstone::default();
        (tombstone.store, tombstone.client_name) = (store.to_owned(), name);
        (tombstone.key, tombstone.certificate) = (authority.key, authority.certificate);
        tombstone
    })
}

/// The command that restores one store with its settings.
fn command_to_create(store: &Listed, file: &Path) -> String {
    let Listed { name, engine, quota_bytes, replica_count, client_names, .. } = store;
    let clients = match client_names.is_empty() {
        true => String::new(),
        false => format!(" --client-cert-name={}", quoted(client_names.join(","))),
    };
    format!(
        "conclave store create {name} --snapshot={} --engine={engine} --quota-bytes={quota_bytes} \
         --replicas={replica_count}{clients}",
        quoted(file)
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    /// Back-ups with a subdirectory for each member.
    struct Root(tempfile::TempDir);

    impl Root {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn write(&self, member: u64, path: &str, text: &str) -> PathBuf {
            let path = self.0.path().join(format!("n{member}/stores/{path}"));
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            path
        }

        fn list(&self, member: u64, day: u8, list: &Value) -> PathBuf {
            let name = format!("catalog-{member:016x}-2026-12-{day}.json");
            self.write(member, &name, &list.to_string())
        }

        fn data(&self, store: &str, member: u64, day: u8) -> PathBuf {
            self.write(member, &format!("{store}/backup-{member:016x}-2026-12-{day}.db"), "")
        }

        fn plan(&self) -> Plan {
            Plan::make(self.0.path(), Choices::default()).unwrap()
        }

        fn store(&self, name: &str) -> Result<(Listed, PathBuf), String> {
            self.plan().stores[name].clone()
        }
    }

    #[test]
    fn the_newest_back_up_of_each_store_is_found() {
        let root = Root::new();
        let b = json!({"id": 17, "name": "b", "engine": "paxos", "client_names": ["c"]});
        root.list(255, 21, &json!({"domain": "stores.example", "stores": [b]}));
        root.list(1, 20, &json!({}));
        root.data("deleted.16", 1, 20);
        root.data("b.17", 9, 20);
        let file = root.data("b.17", 2, 21);
        root.write(2, "b.17/backup-0000000000000002-2026-12-22.db.part", "");
        let plan = root.plan();
        assert_eq!(plan.domain.as_deref(), Some("stores.example"));
        let expected = ("b".to_owned(), Ok((serde_json::from_value(b).unwrap(), file)));
        assert_eq!(plan.stores, BTreeMap::from([expected]));
        assert!(plan.warnings.concat().contains("deleted.16 is left out"));
    }

    #[test]
    fn no_store_gets_the_data_of_another_one() {
        let root = Root::new();
        root.list(1, 21, &json!({"stores": [{"id": 16, "name": "a"}, {"id": 17, "name": "b"}]}));
        // An earlier store `b` had the id 16. The clock of its member is wrong.
        root.data("b.16", 2, 30);
        let b = root.data("b.17", 1, 20);
        assert!(root.store("a").unwrap_err().contains("there is no back-up"));
        assert_eq!(root.store("b").unwrap().1, b);
    }

    #[test]
    fn a_store_whose_clients_are_unknown_is_refused() {
        let root = Root::new();
        let is_refused = || root.store("a").unwrap_err().contains("which clients may use");
        root.data("a.17", 1, 22);
        assert!(is_refused(), "there is no list");
        root.list(1, 20, &json!({}));
        assert!(is_refused(), "the store is newer than the list");
        root.list(1, 21, &json!({"stores": [{"id": 16, "name": "a"}]}));
        root.data("a.16", 1, 21);
        assert!(is_refused(), "the list has an earlier store of this name");
        root.list(1, 23, &json!("damaged"));
        assert!(Plan::make(root.0.path(), Choices::default()).is_err());
    }

    #[test]
    fn the_files_of_two_clusters_are_not_mixed() {
        let root = Root::new();
        let list = |id: &str| {
            let stores = [json!({"id": 16, "name": "a"})];
            json!({"origin": {"cluster": id, "incarnations": [id]}, "stores": stores})
        };
        let (chosen, file) = (root.list(1, 21, &list("1")), root.data("a.16", 1, 20));
        root.list(2, 20, &list("2"));
        root.data("a.16", 2, 22);
        let plan = |list| Plan::make(root.0.path(), Choices { list, ..Choices::default() });
        assert!(plan(None).unwrap_err().to_string().contains("several clusters"));
        assert_eq!(plan(Some(chosen.as_path())).unwrap().stores["a"].as_ref().unwrap().1, file);

        // A `--backup-dir` can contain the directory of another cluster.
        let own = root.0.path().join(STORES);
        fs::rename(chosen.parent().unwrap(), &own).unwrap();
        assert!(root.store("a").unwrap().1.starts_with(own));
    }

    #[test]
    fn a_new_list_does_not_hide_the_stores_of_an_older_version() {
        let root = Root::new();
        root.list(1, 20, &json!({"stores": [{"id": 16, "name": "a", "client_names": ["c"]}]}));
        root.data("a.16", 1, 20);
        root.list(1, 21, &json!({"origin": {"incarnations": ["1"]}}));
        assert!(root.store("a").unwrap_err().contains("--client-cert-name=c`"));
    }

    #[test]
    fn the_version_orders_the_lists_of_one_cluster_only() {
        let root = Root::new();
        let list = |incarnations: &[&str], version: u64, client: &str| {
            let stores = [json!({"id": 16, "name": "a", "client_names": [client]})];
            json!({"origin": {"incarnations": incarnations}, "version": version, "stores": stores})
        };
        root.data("a.16", 1, 20);
        root.list(1, 30, &list(&["1", "2"], 5, "removed"));
        root.list(2, 21, &list(&["2", "3"], 6, "current"));
        root.list(0, 10, &list(&["4"], 99, "of an earlier cluster"));
        assert_eq!(root.store("a").unwrap().0.client_names, ["current"]);
    }
}
