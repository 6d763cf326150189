//! Runs the rounds, and the commands within them.

use std::{
    collections::BTreeMap,
    env,
    fmt::Debug,
    ops::{Index, IndexMut},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_client::Client;
use conclave_sim::rng::Rng;
use conclave_tests::access::ROOT;
use tempfile::TempDir;
use testbed::{Process, elapsed};
use tokio::time::{sleep, timeout};

use crate::whole::{
    actions::{self, Action},
    cluster::{Cluster, SECOND, Said},
    faults::{self, Fault},
    go_client::GoClient,
    model::{State, Store},
    tenants,
};

pub(crate) struct Operator {
    pub(crate) random: Rng,
    pub(crate) clusters: Clusters,
    /// The indexes of the clusters that run.
    pub(crate) running: Vec<usize>,
    /// All stores that have ever existed.
    pub(crate) stores: Vec<Store>,
    /// The present fault, with the indexes of its cluster and its node.
    pub(crate) fault: Option<(Fault, usize, usize)>,
    /// A node that crashes during the next command.
    pub(crate) doomed: Option<Process>,
    /// The process that keeps a node sick.
    pub(crate) sickness: Option<Process>,
    /// How often each command has succeeded.
    pub(crate) done: BTreeMap<String, u32>,
    /// The actions of this run. If each run had all of them, a sequence of three particular steps
    /// would be very rare.
    pub(crate) actions: Vec<Action>,
    /// The faults of this run.
    pub(crate) faults: Vec<Fault>,
    directory: TempDir,
}

/// The clusters of a run. The cluster 0 has four nodes, and the cluster 1 has three.
pub(crate) struct Clusters([Option<Cluster>; 2]);

impl Index<usize> for Clusters {
    type Output = Cluster;

    fn index(&self, at: usize) -> &Cluster {
        self.0[at].as_ref().expect("the run has founded this cluster")
    }
}

impl IndexMut<usize> for Clusters {
    fn index_mut(&mut self, at: usize) -> &mut Cluster {
        self.0[at].as_mut().expect("the run has founded this cluster")
    }
}

/// Between a quarter and a half of the choices. Each appears as often as its weight says.
fn subset<T: Copy + Debug>(random: &mut Rng, all: &[(T, usize)]) -> Vec<T> {
    let mut chosen = all.to_vec();
    let mut count = all.len() / 4 + random.index(all.len() / 4 + 1);
    if let Ok(only) = env::var("CONCLAVE_ONLY") {
        chosen.retain(|(choice, _)| only.split(',').any(|name| name == format!("{choice:?}")));
        count = chosen.len();
    }
    while chosen.len() > count {
        chosen.remove(random.index(chosen.len()));
    }
    chosen.into_iter().flat_map(|(choice, weight)| vec![choice; weight]).collect()
}

impl Operator {
    /// Starts a random run. It has a second cluster only if one of its actions needs two. With one
    /// cluster, a run takes less time, and the cluster gets a longer sequence of actions.
    pub(crate) async fn start(seed: u64) -> Result<Self> {
        let needs_two =
            |action: &Action| matches!(action, Action::FollowOrPromote | Action::MakeMistake);
        Self::found(seed, |random, actions| {
            if actions.iter().any(needs_two) { vec![0, 1] } else { vec![1 - random.index(2)] }
        })
        .await
    }

    /// Starts a run for a fixed story, with the clusters that have these indexes.
    pub(crate) async fn with_clusters(running: &[usize]) -> Result<Self> {
        Self::found(testbed::seed(), |_, _| running.to_vec()).await
    }

    /// Draws the actions and the faults of a run, and founds the clusters that `choose` returns.
    async fn found(
        seed: u64,
        choose: impl FnOnce(&mut Rng, &[Action]) -> Vec<usize>,
    ) -> Result<Self> {
        let mut random = Rng::new(seed);
        let settings =
            [(); 2].map(|()| (*random.pick(&["raft", "paxos"]), *random.pick(&[2, 10, 30])));
        let mut actions = subset(&mut random, actions::WEIGHTS);
        // Several actions need a second store.
        actions.extend([Action::Create; 2]);
        // Each action must leave a cluster that can lose a disk.
        actions.push(Action::LoseDisks);
        let faults = subset(&mut random, faults::WEIGHTS);
        tracing::info!("actions: {actions:?}, faults: {faults:?}");
        let running = choose(&mut random, &actions);

        let directory = tempfile::tempdir()?;
        let start = async |at: usize, name, size| {
            if !running.contains(&at) {
                return Ok(None);
            }
            let (engine, interval) = settings[at];
            Cluster::start(name, size, engine, interval * SECOND, directory.path()).await.map(Some)
        };
        // In the larger cluster, one node forwards the calls of each store.
        let clusters = Clusters(tokio::try_join!(start(0, 'a', 4), start(1, 'b', 3))?.into());
        Ok(Self {
            random,
            clusters,
            running,
            stores: Vec::new(),
            fault: None,
            doomed: None,
            sickness: None,
            done: BTreeMap::new(),
            actions,
            faults,
            directory,
        })
    }

    /// Lets some runs have recipients or back-ups from their start.
    pub(crate) async fn choose_protection(&mut self) -> Result<()> {
        for at in self.running.clone() {
            if self.one_in(3) {
                self.change_keys(at, None).await?;
            }
            if self.faults.contains(&Fault::DamagedBackups) && self.one_in(2) {
                self.begin_backups(at).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn round(&mut self) -> Result<()> {
        let at = *self.random.pick(&self.running);
        if self.one_in(2) && !self.faults.is_empty() {
            self.begin_fault(at).await?;
        }
        for _ in 0..self.random.between(2, 5) {
            sleep(self.some_time(13)).await;
            self.act(at).await?;
        }
        self.heal().await?;
        if self.one_in(2) {
            self.renew_in_old_folder(at).await?;
        }
        self.check_cluster(at).await
    }

    pub(crate) fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    /// Less than `2^bits` milliseconds. Each order of magnitude is equally likely.
    fn some_time(&mut self, bits: u64) -> Duration {
        let limit = 1 << self.random.between(5, bits);
        Duration::from_millis(self.random.below(limit))
    }

    /// The indexes of a cluster's stores that are in this state.
    pub(crate) fn stores_in(&self, at: usize, state: State) -> Vec<usize> {
        let fits =
            |index: &usize| (self.stores[*index].cluster, self.stores[*index].state) == (at, state);
        (0..self.stores.len()).filter(fits).collect()
    }

    pub(crate) fn any<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        (!all.is_empty()).then(|| self.random.pick(all).clone())
    }

    /// A random active store of a cluster.
    pub(crate) fn pick(&mut self, at: usize, fits: impl Fn(&Store) -> bool) -> Option<usize> {
        let mut all = self.stores_in(at, State::Active);
        all.retain(|index| fits(&self.stores[*index]));
        self.any(&all)
    }

    /// A name that no active store of the cluster has. There are few names, so they come back.
    pub(crate) fn free_name(&mut self, at: usize) -> Option<String> {
        let (mut names, active) = (vec!["red", "green", "blue"], self.stores_in(at, State::Active));
        names.retain(|name| active.iter().all(|index| self.stores[*index].name != *name));
        self.any(&names).map(str::to_owned)
    }

    pub(crate) fn new_path(&mut self) -> PathBuf {
        self.directory.path().join(format!("{:016x}", self.random.bits()))
    }

    /// Runs a command. It can be interrupted, and a doomed node crashes meanwhile.
    pub(crate) async fn attempt(&mut self, at: usize, words: &str) -> Said {
        let command = self.clusters[at].begin(words);
        let _ = timeout(self.some_time(10), command.wait()).await;
        self.doomed.take().inspect(Process::kill);
        match self.random.below(8) {
            0 => command.kill(),
            1 => command.terminate(),
            _ => {}
        }
        let said = Said::by(&command).await;
        self.count(words, &said);
        said
    }

    pub(crate) fn count(&mut self, words: &str, said: &Said) {
        let name = Vec::from_iter(words.split(' ').take(2)).join(" ");
        *self.done.entry(name).or_default() += u32::from(said.is_ok());
    }

    /// Runs a command. If it fails, ends the fault and repeats the command. The repetition can fail
    /// because the work is done, so only the checks at the end of the round judge the result.
    pub(crate) async fn insist(&mut self, at: usize, words: &str) -> Result<Said> {
        let mut said = self.attempt(at, words).await;
        for pause in [SECOND, 10 * SECOND] {
            ensure!(said.code != Some(2), "the command line is wrong: {}", said.text);
            if !said.is_ok() {
                self.heal().await?;
                sleep(pause).await;
                said = self.clusters[at].run(words).await;
            }
        }
        Ok(said)
    }

    /// Like [`insist`](Self::insist), for a command whose repetition must succeed.
    pub(crate) async fn achieve(&mut self, at: usize, words: &str) -> Result<Said> {
        let said = self.insist(at, words).await?;
        ensure!(said.is_ok(), "check commands: `{words}` fails: {}", said.text);
        Ok(said)
    }

    /// Ends the fault, and waits until all is well.
    pub(crate) async fn settle(&mut self, at: usize) -> Result<()> {
        self.heal().await?;
        self.follow_remedies(at).await.map(drop)
    }

    /// Starts a run for a fixed story, with one cluster and one protected store.
    pub(crate) async fn with_store(at: usize) -> Result<Self> {
        let mut operator = Self::with_clusters(&[at]).await?;
        operator.create(at, true).await?;
        Ok(operator)
    }

    /// Adds a store that a command has created to the model, and starts its tenant.
    pub(crate) async fn add(&mut self, store: Store) -> Result<()> {
        let at = store.cluster;
        self.stores.push(store);
        self.learn_id(self.stores.len() - 1).await?;
        self.start_tenant(self.stores.len() - 1);
        self.plant_secrets(at).await
    }

    /// Asks for the id of an active store. Returns the answer of `store show`.
    pub(crate) async fn learn_id(&mut self, index: usize) -> Result<serde_json::Value> {
        let show = format!("store show {}", self.stores[index].name);
        let said = self.insist(self.stores[index].cluster, &show).await?;
        let id = said.json["id"].as_u64().filter(|_| said.json["state"] == "active");
        let id =
            id.with_context(|| format!("check commands: a store is missing: {}", said.text))?;
        if std::mem::replace(&mut self.stores[index].id, id) != id {
            self.stores[index].since = elapsed();
        }
        Ok(said.json)
    }

    /// A client of a store, with its newest credentials.
    pub(crate) fn client(&self, index: usize) -> Result<Client> {
        let Store { cluster, credentials, name, .. } = &self.stores[index];
        let client = self.clusters[*cluster].client(credentials.last().map(PathBuf::as_path))?;
        Ok(client.in_store(name)?)
    }

    /// Like [`client`](Self::client), with the rules of etcd's Go client.
    pub(crate) fn go_client(&self, index: usize) -> Result<GoClient> {
        let Store { cluster, credentials, name, .. } = &self.stores[index];
        let cluster = &self.clusters[*cluster];
        let Some(directory) = credentials.last() else { return GoClient::new(cluster, name, ROOT) };
        let certificate = directory.file_name().context("no name")?.to_string_lossy();
        cluster.certificates.adopt(&certificate, directory)?;
        GoClient::new(cluster, name, &certificate)
    }

    pub(crate) fn stop_user(&mut self, index: usize) {
        self.stores[index].user.take().inspect(Process::kill);
    }

    /// Starts the tenant of a store anew, with the newest credentials. A standby has no tenant.
    pub(crate) fn start_tenant(&mut self, index: usize) {
        if self.stores[index].source.is_some() {
            return;
        }
        self.stop_user(index);
        let mut member =
            self.go_client(index).expect("check commands: the credentials are complete");
        member = member.only_at(self.random.index(member.endpoints()));
        let store = &mut self.stores[index];
        let credentials = store.credentials.last().map(PathBuf::as_path);
        let (mut config, tls) = self.clusters[store.cluster].connection(credentials);
        config.endpoints.rotate_left(self.random.index(3));
        // Credentials choose their store by themselves.
        let (name, data) =
            (credentials.is_none().then(|| store.name.clone()), Arc::clone(&store.data));
        let label = format!("{}-{index}", store.name);
        store.user.insert(Process::new("tenant")).run(async move || {
            let client = Client::secured(config, &tls)
                .expect("check commands: the credentials are complete");
            let named = name.map(|name| client.in_store(&name).expect("the name is valid"));
            tokio::join!(
                tenants::run(named.unwrap_or(client), label, Arc::clone(&data)),
                tenants::read_at(member, data)
            );
        });
    }
}
