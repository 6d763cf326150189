//! Compares a cluster with the model.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use conclave_client::{Client, Config, Watch};
use serde_json::Value;
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{
    cluster::{SECOND, Said, items},
    members::place,
    model::{State, Store},
    operator::Operator,
    restores::revision_of,
    secrets::users_of,
    tenants::read_all,
};

/// Maximum time from the end of a fault until all is well. If the bucket loses the marker of a
/// member, this member writes the next one only after five minutes.
const RECOVERY_MAX: Duration = Duration::from_secs(330);

/// What each node uses, by a description such as "tasks of a0".
pub(crate) type Resources = BTreeMap<String, usize>;

/// Whether a store in the output of a command has its three replicas. During a move, the output has
/// the arriving replica in place of the leaving one.
pub(crate) fn has_replicas(shown: &Value) -> bool {
    let all = items(&shown["replicas"]);
    all.len() == 3 && all.iter().filter(|replica| replica["arriving"] == true).count() <= 1
}

/// The report of a gap in the archive stays for an hour, and its remedy is to do nothing. The
/// operator also keeps the back-ups from the time before the encryption.
pub(crate) fn is_well(status: &Said) -> bool {
    let is_past =
        |problem: &Value| matches!(problem["kind"].as_str(), Some("archive-gap" | "backup-clear"));
    status.json["problems"].as_array().is_some_and(|all| all.iter().all(is_past))
}

impl Operator {
    /// Runs all checks on a cluster without a fault.
    pub(crate) async fn check_cluster(&mut self, at: usize) -> Result<()> {
        let active = self.stores_in(at, State::Active);
        for &index in &active {
            self.catch_up(index).await?;
        }
        let status = self.follow_remedies(at).await?;
        self.check_promises(at, &status, elapsed()).await?;
        let listed = self.clusters[at].stores().await?;
        let serving = listed.iter().filter(|shown| shown["state"] == "active").count();
        ensure!(
            serving == active.len(),
            "check commands: the cluster has other stores: {listed:?}"
        );
        for store in self.stores.iter().filter(|store| store.cluster == at) {
            let shown = listed.iter().find(|shown| shown["id"] == store.id);
            let state = shown.and_then(|shown| shown["state"].as_str()).unwrap_or("purged");
            let is_right = state.eq_ignore_ascii_case(&format!("{:?}", store.state));
            ensure!(
                is_right,
                "check commands: the store {} is {state}, not {:?}",
                store.id,
                store.state
            );
        }
        let users = users_of(&self.clusters[at].client(None)?).await?;
        ensure!(
            BTreeSet::from_iter(users.clone()) == self.clusters[at].users,
            "check access: the users are {users:?}"
        );
        for &index in &active {
            self.check_users(index).await?;
        }
        self.check_files(at)?;
        self.check_wishes(at).await?;
        self.clusters[at].check_revoked_names().await?;
        self.check_viewer(at).await?;
        self.clusters[at].check_certificates().await?;
        self.check_credentials(at).await
    }

    /// Each node has the settings that it or its predecessor has got.
    pub(crate) async fn check_wishes(&self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        if cluster.wishes.is_empty() {
            return Ok(());
        }
        let mut listed = cluster.must("node list").await?.json;
        // A member that has just started learns the names of the others within seconds.
        if items(&listed["nodes"]).iter().any(|shown| shown["name"] == "") {
            sleep(3 * SECOND).await;
            listed = cluster.must("node list").await?.json;
        }
        for ((node, field), wanted) in &cluster.wishes {
            let name = &cluster.names[*node];
            let shown = items(&listed["nodes"]).iter().find(|shown| shown["name"] == *name);
            ensure!(
                shown.is_some_and(|shown| shown[*field] == *wanted),
                "check placement: {name} has lost `{field}: {wanted}`: {listed}"
            );
        }
        Ok(())
    }

    /// The viewer sees a store, but can neither read nor change it.
    async fn check_viewer(&mut self, at: usize) -> Result<()> {
        let Some(index) = self.pick(at, |_| true) else { return Ok(()) };
        let (cluster, Store { name, id, .. }) = (&self.clusters[at], &self.stores[index]);
        let shown = cluster.run_as_viewer(&format!("store show {name}")).await;
        ensure!(shown.json["id"] == *id, "check access: the viewer sees {}", shown.text);
        let report = &shown.json["report"];
        let keys = [&report["prefixes"], &report["sizes"]["prefixes"], &report["clients"]];
        ensure!(
            report["health"]["name"] == **name && keys.into_iter().all(Value::is_null),
            "check access: the viewer gets the report {report}"
        );
        let words = self.random.pick(&["store delete ", "get key --store=", "put key v --store="]);
        let said = cluster.run_as_viewer(&format!("{words}{name}")).await;
        ensure!(said.text.contains("permission denied"), "check access: the viewer gets {said:?}");
        Ok(())
    }

    /// Does what `conclave status` says until all is well, and returns its last answer.
    pub(crate) async fn follow_remedies(&mut self, at: usize) -> Result<Said> {
        let began = elapsed();
        loop {
            let cluster = &self.clusters[at];
            cluster.wait_ready().await?;
            let status = cluster.run("status").await;
            if is_well(&status) {
                return Ok(status);
            }
            ensure!(
                elapsed() - began < RECOVERY_MAX,
                "check health: it never gets well: {}",
                status.text
            );
            sleep(2 * SECOND + (elapsed() - began) / 4).await;
            let problems = items(&status.json["problems"]);
            for problem in problems.iter().filter(|problem| problem["kind"] == "incomplete") {
                let remedy = problem["remedy"].as_str().context("no remedy")?;
                crate::whole::remedies::begin(remedy, "store purge", &[])?.wait().await;
            }
            // A rewind in the other cluster stops the standbys in this one.
            if problems.iter().any(|problem| problem["kind"] == "following-stopped") {
                for index in self.stores_in(at, State::Active) {
                    self.catch_up(index).await?;
                }
            }
        }
    }

    /// Runs `conclave status`, and takes it at its word. Returns the time until which the archive
    /// is complete, if the command says that all is well.
    pub(crate) async fn check_status(&mut self, at: usize) -> Result<Option<Duration>> {
        self.let_fault_show().await;
        let (asked, status) = (elapsed(), self.clusters[at].run("status").await);
        if is_well(&status) { self.check_promises(at, &status, asked).await } else { Ok(None) }
    }

    async fn check_promises(
        &mut self,
        at: usize,
        status: &Said,
        asked: Duration,
    ) -> Result<Option<Duration>> {
        for index in self.stores_in(at, State::Active) {
            self.check_data(index).await?;
        }
        let cluster = &self.clusters[at];
        for shown in cluster.stores().await?.iter().filter(|shown| shown["state"] == "active") {
            // A read of the data can reveal a damaged replica, which the cluster then replaces.
            if !has_replicas(shown) && is_well(&cluster.run("status").await) {
                // The catalog learns of a new voter a moment after the store's leader.
                sleep(SECOND).await;
                ensure!(
                    !cluster.stores().await?.contains(shown),
                    "check health: replicas are missing: {shown}"
                );
            }
        }
        self.check_backups(at, asked)?;
        if asked < cluster.archive_doubtful_until || !cluster.bucket().is_dir() {
            return Ok(None);
        }
        // Status makes no claim yet. A lag that stays unknown grows until it is a problem.
        if status.json["archive_lag_is_minimum"] == true {
            sleep(SECOND).await;
            return Box::pin(self.check_status(at)).await;
        }
        // The lag is rounded down, and the members keep their reports for a second.
        let lag = status.json["archive_lag_seconds"].as_u64().context("no lag")? + 3;
        let (archived_until, url) =
            (asked.saturating_sub(Duration::from_secs(lag)), cluster.archive());
        if let Some(index) = self.pick(at, |store| store.since < archived_until) {
            let (file, Store { id, .. }) = (self.new_path(), &self.stores[index]);
            let words = format!("archive export {url} {} --store={id} --at=latest", file.display());
            let said = self.clusters[at].run(&words).await;
            let revision = revision_of(&said, said.json[0]["name"].as_str().unwrap_or_default());
            let revision = revision
                .filter(|_| said.is_ok())
                .with_context(|| format!("check health: {}", said.text))?;
            self.check_archived(index, archived_until, revision)?;
        }
        Ok(Some(archived_until))
    }

    pub(crate) fn check_archived(
        &self,
        index: usize,
        until: Duration,
        revision: i64,
    ) -> Result<()> {
        let writes = self.stores[index].data.lock().confirmed_before(until);
        let missing = writes.iter().find(|(_, own)| *own > revision);
        ensure!(
            missing.is_none(),
            "check health: the archive lacks {missing:?}, from before {until:?}"
        );
        Ok(())
    }

    pub(crate) async fn check_data(&self, index: usize) -> Result<()> {
        let (client, asked, store) = (self.client(index)?, elapsed(), &self.stores[index]);
        let found = read_all(&client)
            .await
            .with_context(|| format!("check health: {} does not serve", store.name))?;
        if store.source.is_some() {
            ensure!(
                client.put("key", "").await.is_err(),
                "check commands: the standby {} is open",
                store.name
            );
            self.allow_copies();
        }
        let mut data = store.data.lock();
        data.compare(&found, asked).and_then(|()| data.check_headers())
    }

    /// Tries the administrator's certificate and some credentials, on a random store and on their
    /// own.
    async fn check_credentials(&mut self, at: usize) -> Result<()> {
        let mut all: Vec<(Option<PathBuf>, Option<usize>)> = vec![(None, None)];
        for (index, store) in self.stores.iter().enumerate() {
            let opens = (store.cluster == at && store.state == State::Active).then_some(index);
            all.extend(store.credentials.iter().map(|path| (Some(path.clone()), opens)));
            all.extend(store.revoked.iter().map(|path| (Some(path.clone()), None)));
        }
        for _ in 0..all.len().min(4) {
            let (path, own) = all.swap_remove(self.random.index(all.len()));
            let client = self.clusters[at].client(path.as_deref())?;
            let mut cases =
                vec![(client.clone(), "its own store".to_owned(), path.is_none() || own.is_some())];
            let stores = [self.pick(at, |_| true), self.pick(at, |store| store.home.is_some())];
            for index in stores.into_iter().flatten() {
                let Store { name, credentials, home, .. } = &self.stores[index];
                let opens = own == Some(index)
                    || own.is_some() && own == *home
                    || path.is_none() && credentials.is_empty();
                cases.push((client.in_store(name)?, name.clone(), opens));
            }
            for (client, name, opens) in cases {
                let read =
                    if opens { client } else { client.with_timeout(SECOND / 10) }.get("key").await;
                ensure!(read.is_ok() == opens, "check access: {path:?} in {name}: {read:?}");
            }
        }
        Ok(())
    }

    /// Counts what the nodes use while no client is connected.
    pub(crate) async fn resources(&self) -> Result<Resources> {
        let mut used = Resources::new();
        let clusters = || self.running.iter().map(|at| &self.clusters[*at]);
        for cluster in clusters() {
            // A node starts its threads for watches and its tunnels to other members at their first
            // use.
            for endpoint in cluster.endpoints() {
                let client = Client::secured(Config::of([&endpoint]), &cluster.connection(None).1)?;
                client.watch(Watch::new("key")).established().await?;
                cluster.run(&format!("status --endpoints={endpoint}")).await;
            }
        }
        // Regular work has short tasks, for example the comparison of hashes. A leaked task is in
        // both counts.
        for _ in 0..2 {
            sleep(2 * SECOND).await;
            for cluster in clusters() {
                // The back-ups have a lasting task, and the operator can turn them on in the run.
                let of_backups = usize::from(cluster.backups_since.is_some());
                for node in &cluster.nodes {
                    let what = format!("tasks of {}", place(node));
                    let least = used.entry(what).or_insert(usize::MAX);
                    *least = (node.tasks() - of_backups).min(*least);
                }
            }
        }
        for cluster in clusters() {
            for (node, ports) in cluster.nodes.iter().zip(&cluster.ports) {
                let name = place(node);
                used.insert(format!("connections of {name}"), testbed::connections(node.machine()));
                // `default` and the catalog remain, and they have grown.
                let starts = ["conclave_memory_used_bytes ", "conclave_store_memory_bytes{"];
                let [all, of_stores] = cluster.metrics(ports, starts).await?;
                let rest = all.saturating_sub(of_stores);
                used.insert(format!("bytes of {name} that no store has"), rest);
            }
        }
        Ok(used)
    }

    /// Purges all stores, and waits until the nodes have freed what these have used.
    pub(crate) async fn check_end(&mut self, at_start: &Resources) -> Result<()> {
        for at in self.running.clone() {
            self.check_cluster(at).await?;
        }
        (0..self.stores.len()).for_each(|index| self.stop_user(index));
        for &at in &self.running {
            for index in self.stores_in(at, State::Active) {
                self.clusters[at]
                    .repeat(&format!("store delete {}", self.stores[index].name))
                    .await;
            }
            for shown in self.clusters[at].stores().await? {
                let purge = format!("store purge {}", shown["id"]);
                let is_purged = async || self.clusters[at].run(&purge).await.is_ok();
                testbed::until("check commands: a deleted store is purged", is_purged).await;
            }
        }
        let mut more = Resources::new();
        for pause in [1, 3, 10, 20, 60] {
            sleep(pause * SECOND).await;
            more = self.resources().await?;
            more.retain(|what, count| *count > at_start[what]);
            if more.is_empty() {
                return Ok(());
            }
        }
        bail!("check leaks: the nodes keep {more:?}; they began with {at_start:?}")
    }
}
