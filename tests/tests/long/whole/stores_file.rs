//! The operator keeps the stores in a file. It edits the file without care, and applies old ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use testbed::elapsed;

use crate::whole::{
    cluster::{Cluster, Said, items},
    model::{State, Store},
    operator::Operator,
    refusals::reason_of,
};

const NAMES: &str = "client-cert-name";
const AUTHORITIES: &str = "client-ca";
/// The settings that an edit can write, with values that disturb no other action.
const SETTINGS: [(&str, [&str; 3]); 5] = [
    ("quota-bytes", ["1.0 GiB", "3.0 GiB", "default"]),
    ("compaction", ["1h", "3h", "default"]),
    ("weight", ["50", "70", "default"]),
    ("max-watches", ["5000", "7000", "default"]),
    ("archive-keep", ["3h", "5h", "default"]),
];

/// What a file says about one store.
#[derive(Clone, Debug, Default)]
struct Entry {
    settings: BTreeMap<&'static str, &'static str>,
    names: Option<BTreeSet<String>>,
    /// The directories of the credentials whose authorities the file lists.
    credentials: Option<Vec<PathBuf>>,
}

/// A file of stores.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoresFile {
    entries: BTreeMap<String, Entry>,
    /// The generation of the cluster for which the operator has written the file.
    generation: u32,
}

impl StoresFile {
    fn text(&self) -> String {
        let stores = self.entries.iter().map(|(name, entry)| {
            let mut store = json!(entry.settings);
            store["name"] = json!(name);
            if let Some(names) = &entry.names {
                store[NAMES] = json!(names);
            }
            if let Some(dirs) = &entry.credentials {
                store[AUTHORITIES] =
                    dirs.iter().map(|dir| json!(dir.join("authority.crt"))).collect();
            }
            store
        });
        json!({ "stores": Vec::from_iter(stores) }).to_string()
    }
}

/// All settings of each active store, by its name.
type Export = BTreeMap<String, Value>;

fn texts(list: &Value) -> BTreeSet<String> {
    items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

impl Cluster {
    async fn export(&self) -> Result<Export> {
        let file = self.must("store export").await?.json;
        let named = |store: &Value| Some((store["name"].as_str()?.to_owned(), store.clone()));
        Ok(items(&file["stores"]).iter().filter_map(named).collect())
    }

    /// No store lists a name that the operator has taken away, whatever has happened since.
    pub(crate) async fn check_revoked_names(&self) -> Result<()> {
        if self.revoked_names.is_empty() {
            return Ok(());
        }
        for (store, settings) in self.export().await? {
            let back = &texts(&settings[NAMES]) & &self.revoked_names;
            ensure!(back.is_empty(), "check access: {store} admits the revoked {back:?}");
        }
        Ok(())
    }
}

/// Checks that a store has the settings of its entry, and has kept all others.
fn check_settings(entry: &Entry, before: &Value, after: &Value) -> Result<()> {
    for (key, value) in after.as_object().into_iter().flatten() {
        let is_right = match (entry.settings.get(&**key), &entry.names) {
            (Some(wanted), _) => value.to_string().trim_matches('"') == *wanted,
            (_, Some(names)) if key == NAMES => texts(value) == *names,
            _ if key == AUTHORITIES && entry.credentials.is_some() => true,
            // A pruned home leaves no name here.
            _ => before.is_null() || before[key] == *value || before[key].is_null(),
        };
        ensure!(is_right, "check commands: {entry:?} changes {key} from {before} to {after}");
    }
    Ok(())
}

impl Operator {
    /// Describes the present stores, with some new values. Most settings are left out.
    async fn draft(&mut self, at: usize) -> Result<StoresFile> {
        let present = self.clusters[at].export().await?;
        let generation = self.clusters[at].generation;
        let mut file = StoresFile { generation, ..StoresFile::default() };
        for index in self.stores_in(at, State::Active) {
            let mut entry = Entry::default();
            for (key, values) in SETTINGS {
                if self.one_in(3) {
                    entry.settings.insert(key, self.random.pick(&values));
                }
            }
            let name = self.stores[index].name.clone();
            if !self.stores[index].credentials.is_empty() {
                if !self.one_in(3) {
                    entry.credentials = Some(self.stores[index].credentials.clone());
                }
                if !self.one_in(3) {
                    let mut names = texts(&present[&name][NAMES]);
                    names.retain(|_| self.one_in(2));
                    names.insert(format!("client-{:x}", self.random.bits()));
                    entry.names = Some(names);
                }
            }
            file.entries.insert(name, entry);
        }
        Ok(file)
    }

    /// Applies a new file. It can have a new store, or lack a store or its newest credentials.
    pub(crate) async fn edit_file(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let mut file = self.draft(at).await?;
        let names = Vec::from_iter(file.entries.keys().cloned());
        let Some(name) = self.any(&names) else { return Ok(()) };
        let slip = self.random.below(5);
        match slip {
            0 => drop(file.entries.remove(&name)),
            1 => {
                let listed =
                    file.entries.get_mut(&name).and_then(|entry| entry.credentials.as_mut());
                listed.map(Vec::pop);
            }
            2 => file.entries.extend(self.free_name(at).map(|name| (name, Entry::default()))),
            _ => {}
        }
        let prunes = self.one_in(2);
        let said = self.apply_file(at, &file, prunes).await?;
        ensure!(said.is_ok() || slip < 3, "check commands: a harmless file fails: {}", said.text);
        if said.is_ok() {
            self.clusters[at].old_files.push(file);
        }
        Ok(())
    }

    /// Applies an earlier file, or one of the other cluster.
    pub(crate) async fn apply_old_file(&mut self, at: usize) -> Result<()> {
        let site = *self.random.pick(&self.running);
        let Some(mut file) = self.any(&self.clusters[site].old_files.clone()) else {
            return self.edit_file(at).await;
        };
        self.settle(at).await?;
        let present = self.clusters[at].export().await?;
        // A cluster cannot know the former clients of another one. And stores may share a name.
        let is_foreign = site != at || file.generation != self.clusters[at].generation;
        for (store, entry) in &mut file.entries {
            let others = present.iter().filter(|(other, _)| *other != store);
            let taken = BTreeSet::from_iter(others.flat_map(|(_, other)| texts(&other[NAMES])));
            entry.names.take_if(|names| is_foreign || !names.is_disjoint(&taken));
            entry.credentials.take_if(|_| is_foreign);
        }
        let prunes = self.one_in(2);
        let said = self.apply_file(at, &file, prunes).await?;
        for (store, after) in self.clusters[at].export().await? {
            let before = present.get(&store).unwrap_or_default();
            for key in [NAMES, AUTHORITIES] {
                let gained = &texts(&after[key]) - &texts(&before[key]);
                ensure!(
                    gained.is_empty(),
                    "check access: an old file admits {gained:?} to {store}: {}",
                    said.text
                );
            }
        }
        Ok(())
    }

    /// Believes the exit code, and changes the model as the file says. The cluster has no fault.
    async fn apply_file(&mut self, at: usize, file: &StoresFile, prunes: bool) -> Result<Said> {
        let active = self.stores_in(at, State::Active);
        let is_missing = |store: &Store| !file.entries.contains_key(&store.name);
        let is_needed = |index: &usize| is_missing(&self.stores[*index]) && self.is_source(*index);
        let prunes = prunes && !active.iter().any(is_needed);
        for index in &active {
            self.await_work(*index).await;
        }
        let path = self.new_path();
        fs::write(&path, file.text())?;
        tracing::info!("the file: {}", file.text());
        let words = format!("store apply -f {} --prune={prunes}", path.display());
        let before = self.clusters[at].export().await?;
        let said = self.run_as_predicted(at, &words).await?;
        self.count(&words, &said);
        let after = self.clusters[at].export().await?;
        if !said.is_ok() {
            reason_of(&said)?;
            ensure!(after == before, "check commands: a refusal has effects: {}", said.text);
            return Ok(said);
        }
        for index in active {
            let store = &mut self.stores[index];
            let entry = file.entries.get(&store.name);
            let listed = entry.map_or(Some(&[][..]), |entry| entry.credentials.as_deref());
            if prunes && let Some(listed) = listed {
                ensure!(
                    store.credentials.last().is_none_or(|used| listed.contains(used)),
                    "check access: the tenant of {} loses its store: {}",
                    store.name,
                    said.text
                );
                store.revoked.extend(store.credentials.extract_if(.., |dir| !listed.contains(dir)));
            }
            if entry.is_none() && prunes {
                store.state = State::Deleted;
                self.stop_user(index);
            }
        }
        for (name, after) in &after {
            let before = before.get(name).unwrap_or_default();
            check_settings(&file.entries.get(name).cloned().unwrap_or_default(), before, after)?;
            self.clusters[at].revoked_names.extend(&texts(&before[NAMES]) - &texts(&after[NAMES]));
        }
        for name in file.entries.keys().filter(|name| !before.contains_key(*name)) {
            self.add(Store { name: name.clone(), cluster: at, ..Store::default() }).await?;
        }
        Ok(said)
    }

    /// Waits until a tenant with its own credentials has just written. The other tenants use the
    /// administrator's certificate, and do not count as clients at work.
    pub(crate) async fn await_work(&self, index: usize) {
        let Store { credentials, data, .. } = &self.stores[index];
        if !credentials.is_empty() {
            let began = elapsed();
            testbed::until("check service: a tenant writes", async || {
                let data = data.lock();
                data.writes.values().any(|write| write.began > began && write.confirmed.is_some())
            })
            .await;
        }
    }
}

#[testbed::test]
async fn no_file_takes_a_store_from_its_tenant_or_brings_a_former_client_back() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.create(1, true).await?;
    let name = operator.stores[0].name.clone();
    let mut first = operator.draft(1).await?;
    let with_name =
        |client: &str| Entry { names: Some([client.to_owned()].into()), ..Entry::default() };
    let mut entry = with_name("first");
    entry.settings.extend([("quota-bytes", "1.0 GiB"), ("compaction", "1h")]);
    entry.credentials = Some(operator.stores[0].credentials.clone());
    first.entries.insert(name.clone(), entry);
    ensure!(operator.apply_file(1, &first, true).await?.is_ok());
    operator.clusters[1].old_files.push(first.clone());

    // The tenant changes to new credentials, which the first file lacks.
    operator.rotate_or_revoke(0).await?;
    let mut forgetful = first.clone();
    forgetful.entries.remove(&name);
    for file in [&first, &forgetful] {
        let said = operator.apply_file(1, file, true).await?;
        ensure!(said.text.contains(&format!("--give-up={name}")), "{said:?}");
        ensure!(operator.apply_file(1, file, false).await?.is_ok());
    }
    let mut second = first.clone();
    second.entries.insert(name.clone(), with_name("second"));
    ensure!(operator.apply_file(1, &second, true).await?.is_ok());
    operator.apply_old_file(1).await?;
    operator.check_cluster(1).await?;

    // Another tenant gets the name of the store, first beside the deleted one.
    operator.clusters[1].old_files = vec![StoresFile::default()];
    let old = &mut operator.clusters[1].old_files[0];
    let credentials = Some(operator.stores[0].credentials.clone());
    old.entries.insert(name.clone(), Entry { credentials, ..with_name("second") });
    operator.delete(0).await?;
    operator.apply_old_file(1).await?;
    operator.clusters[1].must(&format!("store create {name}")).await?;
    operator.add(Store { name, cluster: 1, ..Store::default() }).await?;
    operator.apply_old_file(1).await?;
    for _ in 0..4 {
        operator.edit_file(1).await?;
        operator.apply_old_file(1).await?;
    }
    operator.check_cluster(1).await
}
