//! Chooses the settings and the file with which each store is restored.
//!
//! A store is restored only with the settings from a list of stores. Without them, nobody knows
//! which clients may use the store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use conclave_catalog::{Authority, ClusterChange, StoreSettings, Tombstone, check_name};
use conclave_config::{QUOTA_BYTES_MIN, layout::quoted};
use conclave_datadir::{
    backup_list::{List, Listed},
    backup_names::Named,
};

use super::{refusal::Refusal, saved::Saved};

/// What the operator has decided.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Choices<'a> {
    /// The list to use instead of the newest one.
    pub(super) list: Option<&'a List>,
    /// Whether to accept a file of a member from which the store has moved away, and the list of a
    /// minority.
    pub(super) allows_stale: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) domain: Option<String>,
    /// See [`List::cluster`].
    pub(super) cluster: ClusterChange,
    /// The settings and the file of each store, or the reason why it is not restored.
    pub(super) stores: BTreeMap<String, Result<(Listed, PathBuf), Refusal>>,
    pub(super) warnings: Vec<String>,
}

impl Saved {
    /// The newest list of each directory to which only other clusters have written. Their stores
    /// can have the same names and ids as the stores of `list`.
    fn foreign_lists(&self, list: &List) -> Vec<PathBuf> {
        let (mut own, mut foreign) = (BTreeSet::new(), BTreeMap::new());
        if !list.origin.is_known() {
            return Vec::new();
        }
        for (file, other) in &self.lists {
            let Ok(List { origin, .. }) = other else { continue };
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
    fn last_lists(&self) -> Result<Vec<(&Named, List)>, Refusal> {
        let mut clusters: Vec<(&Named, List)> = Vec::new();
        for (file, list) in self.lists.iter().rev() {
            let mut list = match list.as_ref().cloned() {
                Ok(list) if list.origin.is_known() => list,
                // All lists of older versions count as those of one cluster.
                Ok(list) if clusters.iter().all(|(_, last)| last.origin.is_known()) => list,
                // An older list must not replace a damaged one, because it may admit more clients.
                Err(error) if clusters.is_empty() => {
                    return Err(Refusal::DamagedList {
                        file: file.path.clone(),
                        cause: error.to_string(),
                    });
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
    fn file(&self, list: &List, store: &Listed, allows_stale: bool) -> Result<PathBuf, Refusal> {
        let Listed { id, name, members, .. } = store;
        let files = self.data.get(&(name.clone(), *id)).map_or(&[][..], Vec::as_slice);
        let holders = members.iter().map(|id| list.members.get(id).unwrap_or(id).as_str());
        let holders = holders.collect::<Vec<_>>().join(", ");
        let is_current = files.iter().any(|file| members.contains(&file.member));
        let directory = format!("{name}.{id}");
        match files.last() {
            Some(file) if is_current || members.is_empty() || allows_stale => Ok(file.path.clone()),
            Some(file) => Err(Refusal::Stale { file: file.path.clone(), holders }),
            None if members.is_empty() => Err(Refusal::NoFile { directory }),
            None => Err(Refusal::FileElsewhere { directory, holders }),
        }
    }
}

impl Plan {
    pub(super) fn make(mut saved: Saved, choices: Choices<'_>) -> Result<Self, Refusal> {
        let mut plan = Self::default();
        if let Some(list) = choices.list {
            for directory in saved.foreign_lists(list).iter().filter_map(|file| file.parent()) {
                for files in saved.data.values_mut() {
                    files.retain(|file| !file.path.starts_with(directory));
                }
            }
            plan.add_listed(&saved, list, choices)?;
            return Ok(plan);
        }
        let lists = saved.last_lists()?;
        let Some((file, list)) = lists.first() else {
            plan.add_unlisted(&saved, &List::default(), "");
            return Ok(plan);
        };
        if let Some(foreign) = saved.foreign_lists(list).first() {
            return Err(Refusal::SeveralClusters(file.path.clone(), foreign.clone()));
        }
        plan.add_listed(&saved, list, choices)?;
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
                        quoted(&saved.root),
                        quoted(&earlier_file.path)
                    ),
                };
                let why = Refusal::OnlyEarlier {
                    earlier: earlier_file.path.clone(),
                    newest: file.path.clone(),
                    command,
                };
                plan.stores.entry(store.name.clone()).or_insert(Err(why));
            }
        }
        plan.add_unlisted(&saved, list, &file.time);
        Ok(plan)
    }

    fn add_listed(
        &mut self,
        saved: &Saved,
        list: &List,
        choices: Choices<'_>,
    ) -> Result<(), Refusal> {
        self.domain = list.domain.clone().filter(|domain| !domain.is_empty());
        for store in &list.stores {
            let file = saved.file(list, store, choices.allows_stale);
            self.stores.insert(store.name.clone(), file.map(|file| (store.clone(), file)));
        }
        let is_missing = |id: &String| saved.lists.iter().all(|(file, _)| file.member != *id);
        let missing = list.members.iter().filter(|(id, _)| is_missing(id));
        let missing: Vec<&str> = missing.map(|(_, name)| name.as_str()).collect();
        // A majority can revoke clients without the other members.
        if 2 * missing.len() > list.members.len() && !choices.allows_stale {
            return Err(Refusal::Minority(missing.join(", ")));
        }
        for name in missing {
            self.warnings.push(format!(
                "the back-ups of the member {name} are missing; they may have newer data and \
                 newer lists of clients"
            ));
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
        Ok(())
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
                    Err(error) => Refusal::InvalidName(error),
                    Ok(()) => {
                        Refusal::UnknownClients { name: name.clone(), file: file.path.clone() }
                    }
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
    let unit = if (1..QUOTA_BYTES_MIN).contains(quota_bytes) { "B" } else { "" };
    format!(
        "conclave store create {name} --snapshot={} --engine={engine} \
         --quota-bytes={quota_bytes}{unit} --replicas={replica_count}{clients}",
        quoted(file)
    )
}
