//! Starts the nodes of one cluster, and runs commands on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use conclave_catalog::VIEWER;
use conclave_client::{Client, Config, Tls};
use conclave_tests::{
    access::{NAMELESS, PASSWORD, ROOT},
    processes::{messages, start},
    requests::exchange,
    secured::{self, Certificates},
};
use serde_json::Value;
use testbed::{Process, Speed, Work, set_speed, until};
use xtask::server::Ports;

use crate::whole::{
    secrets::{add_user, delete_user},
    stores_file::StoresFile,
};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MEMORY_BYTES: usize = 128 << 20;
/// The commands that have no flags for a connection.
const OFFLINE: &[&str] =
    &["archive erase", "archive export", "snapshot restore", "snapshot status"];

pub(crate) struct Cluster {
    pub(crate) name: char,
    pub(crate) nodes: Vec<Process>,
    /// The name of each node, which is also that of its machine.
    pub(crate) names: Vec<String>,
    pub(crate) ports: Vec<Ports>,
    /// The node that the operator is taking away. It need not run.
    pub(crate) leaving: Option<usize>,
    /// The node that may have a damaged file.
    pub(crate) damaged: Option<usize>,
    /// What `conclave node` has set, by the node and the field of `node list`.
    pub(crate) wishes: BTreeMap<(usize, &'static str), Value>,
    pub(crate) old_folders: Vec<PathBuf>,
    pub(crate) old_files: Vec<StoresFile>,
    /// The names of clients that the operator has taken away from a store.
    pub(crate) revoked_names: BTreeSet<String>,
    /// Further flags of single nodes, by their names.
    pub(crate) flags: BTreeMap<String, String>,
    pub(crate) has_recipients: bool,
    /// The back-ups and the objects of the archive that have no clear text.
    pub(crate) checked_files: BTreeSet<PathBuf>,
    pub(crate) damaged_backups: BTreeSet<PathBuf>,
    /// Copies of the administrators' and viewers' credentials that must no longer work.
    pub(crate) revoked: Vec<PathBuf>,
    /// Since when the operator has wanted back-ups.
    pub(crate) backups_since: Option<Duration>,
    /// Whether commands log in, instead of using the administrator's certificate.
    pub(crate) uses_password: bool,
    pub(crate) certificates: Certificates,
    pub(crate) archive_interval: Duration,
    /// The users of `default`.
    pub(crate) users: BTreeSet<String>,
    /// The end of the last fault. `Duration::MAX` during a fault.
    pub(crate) calm_since: Duration,
    /// The members need until this time to notice that the archive has lost objects.
    pub(crate) archive_doubtful_until: Duration,
    pub(crate) directory: PathBuf,
    pub(crate) engine: &'static str,
    /// Counts the losses of the whole cluster.
    pub(crate) generation: u32,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Said {
    /// `None` if the command was killed.
    pub(crate) code: Option<u8>,
    pub(crate) json: Value,
    /// Standard output and standard error.
    pub(crate) text: String,
}

impl Said {
    pub(crate) async fn by(process: &Process) -> Self {
        let (code, output) = (process.wait().await, process.output());
        let json = serde_json::from_str(&output).unwrap_or_default();
        // The lines of a waiting command name members, which a check could take for a refusal.
        Self { code, json, text: output + &messages(&process.errors()) }
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }
}

/// The elements of a JSON array.
pub(crate) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

impl Cluster {
    pub(crate) async fn start(
        name: char,
        size: usize,
        engine: &'static str,
        archive_interval: Duration,
        root: &Path,
    ) -> Result<Self> {
        let mut cluster = Self {
            name,
            nodes: Vec::new(),
            names: (0..size).map(|node| format!("{name}{node}")).collect(),
            ports: Ports::free(size),
            leaving: None,
            damaged: None,
            wishes: BTreeMap::new(),
            old_folders: Vec::new(),
            old_files: Vec::new(),
            revoked_names: BTreeSet::new(),
            flags: BTreeMap::new(),
            has_recipients: false,
            checked_files: BTreeSet::new(),
            damaged_backups: BTreeSet::new(),
            revoked: Vec::new(),
            backups_since: None,
            uses_password: false,
            certificates: Certificates::empty()?,
            archive_interval,
            users: BTreeSet::new(),
            calm_since: Duration::ZERO,
            archive_doubtful_until: Duration::ZERO,
            directory: root.to_owned(),
            engine,
            generation: 0,
        };
        cluster.new_key()?;
        let nodes = Vec::from_iter((0..size).map(|node| cluster.operand(node))).join(" ");
        cluster.must(&format!("init {nodes} --engine={engine}")).await?;
        cluster.start_all().await?;
        cluster.toggle_user(ROOT).await?;
        cluster.toggle_user(&format!("of-{name}")).await?;
        cluster.must("init finish").await?;
        cluster.must("store open-default").await?;
        cluster.must(&format!("init viewer {VIEWER}")).await?;
        cluster.users.insert(VIEWER.to_owned());
        cluster.take_credentials()?;
        Ok(cluster)
    }

    /// Kills all nodes, and starts an empty cluster with a new archive at the same addresses.
    pub(crate) async fn replace(&mut self) -> Result<()> {
        self.lose_machines().await?;
        self.start_all().await
    }

    pub(crate) fn start_node(&self, node: usize, flags: &str) -> Process {
        let flags = format!(
            "--archive-url={} --archive-interval={}s --snapshot-count=20 \
             --snapshot-catchup-entries=10 --corrupt-check-time=30s --memory-limit={MEMORY_BYTES} \
             --balance-after=30s {} {flags}",
            self.archive(),
            self.archive_interval.as_secs(),
            self.flags.get(&self.names[node]).map_or("", String::as_str),
        );
        secured::start_node(
            &self.names[node],
            &self.machine_dir(node),
            &self.data_dir(node),
            &flags,
        )
    }

    pub(crate) async fn wait_ready(&self) -> Result<()> {
        for (index, node) in self.nodes.iter().enumerate() {
            if self.leaving != Some(index) {
                secured::wait_ready(node).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn data_dir(&self, node: usize) -> PathBuf {
        self.machine_dir(node).join("data")
    }

    pub(crate) fn bucket(&self) -> PathBuf {
        self.directory.join(format!("{}-{}/bucket", self.name, self.generation))
    }

    pub(crate) fn archive(&self) -> String {
        format!("file://{}", self.bucket().display())
    }

    /// Adds a private key to the file that all commands get, and returns its public key.
    pub(crate) fn new_key(&self) -> Result<String> {
        let ((public, private), path) =
            (conclave_encryption::new_key_pair(false), self.directory.join("keys"));
        fs::write(&path, private + &fs::read_to_string(&path).unwrap_or_default())?;
        Ok(public)
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|ports| format!("https://127.0.0.1:{}", ports.client)).collect()
    }

    /// The flags for the administrator's certificate. `prefix` begins each flag.
    pub(crate) fn access(&self, prefix: &str) -> String {
        self.certificates.flags(prefix, ROOT).join(" ")
    }

    /// A client with the credentials in a directory, or with the administrator's certificate.
    pub(crate) fn client(&self, credentials: Option<&Path>) -> Result<Client> {
        let (config, tls) = self.connection(credentials);
        Ok(Client::secured(config, &tls)?.with_timeout(30 * SECOND))
    }

    pub(crate) fn connection(&self, credentials: Option<&Path>) -> (Config, Tls) {
        let mut tls = self.certificates.tls(ROOT);
        let own =
            credentials.map(|directory| (directory.join("tls.crt"), directory.join("tls.key")));
        tls.certificate = own.or(tls.certificate);
        // A tenant trusts only the authorities that it has got.
        let given = credentials.map(|directory| directory.join("ca.crt"));
        tls.authorities = given.filter(|file| file.exists()).or(tls.authorities);
        (Config::of(self.endpoints()), tls)
    }

    /// Starts a command as the administrator.
    pub(crate) fn begin(&self, words: &str) -> Process {
        tracing::info!("{}$ conclave {words}", self.name);
        let mut words = format!("{words} --json");
        if words.starts_with("archive") && !words.starts_with("archive encrypt") {
            words += &format!(" --identity={}/keys", self.directory.display());
        }
        if words.starts_with("init") {
            words += &format!(" --dir={}", self.folder().display());
        } else if !OFFLINE.iter().any(|command| words.starts_with(command)) {
            let mut access = self.access("--");
            if self.uses_password {
                access = access.replace("/root.", &format!("/{NAMELESS}."));
                access += &format!(" --user={ROOT}:{PASSWORD}");
            }
            words += &format!(" {access}");
            if !words.contains("--endpoints") {
                words += &format!(" --endpoints={}", self.endpoints().join(","));
            }
        }
        start(&words)
    }

    pub(crate) async fn run(&self, words: &str) -> Said {
        Said::by(&self.begin(words)).await
    }

    /// Runs a command that has no reason to fail.
    pub(crate) async fn must(&self, words: &str) -> Result<Said> {
        let said = self.run(words).await;
        ensure!(said.is_ok(), "check commands: `{words}` fails: {}", said.text);
        Ok(said)
    }

    /// Repeats a command until it succeeds.
    pub(crate) async fn repeat(&self, words: &str) {
        until(&format!("check commands: {words}"), async || self.run(words).await.is_ok()).await;
    }

    pub(crate) async fn run_as_viewer(&self, words: &str) -> Said {
        let access = self.certificates.flags("--", VIEWER).join(" ");
        let words = format!("{words} --json {access} --endpoints={}", self.endpoints().join(","));
        Said::by(&start(&words)).await
    }

    /// The result of `store list`, without `default`.
    pub(crate) async fn stores(&self) -> Result<Vec<Value>> {
        let said = self.run("store list").await;
        let stores = said.json["stores"].as_array().with_context(|| said.text.clone())?;
        Ok(stores.iter().filter(|store| store["name"] != "default").cloned().collect())
    }

    /// Adds a user to `default`, or deletes the user who has this name.
    pub(crate) async fn toggle_user(&mut self, name: &str) -> Result<()> {
        if self.users.remove(name) {
            delete_user(&self.client(None)?, name).await
        } else {
            self.users.insert(name.to_owned());
            add_user(&self.client(None)?, name).await
        }
    }

    /// Calls the JSON gateway of a node, with one further header.
    pub(crate) async fn post(
        &self,
        node: usize,
        path: &str,
        header: &str,
        body: &Value,
    ) -> Result<Value> {
        let stream = self.certificates.connect(NAMELESS, self.ports[node].client).await?;
        let length = body.to_string().len();
        let request = format!(
            "POST /v3/{path} HTTP/1.0\r\n{header}\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let text = exchange(stream, &request).await?;
        ensure!(text.starts_with("HTTP/1.0 200"), "check service: {path} fails: {text}");
        Ok(serde_json::from_str(text.split_once("\r\n\r\n").context("no body")?.1)?)
    }

    pub(crate) async fn passes_readyz(&self, node: usize) -> bool {
        let page = self.certificates.page(self.ports[node].client, "/readyz").await;
        page.is_ok_and(|text| text.starts_with("HTTP/1.0 200"))
    }

    /// Lets each sync on each node take this time.
    pub(crate) fn delay_syncs(&self, delay: Duration) {
        for node in &self.nodes {
            set_speed(node.machine(), Work::Log, Speed::delay(delay));
            // A checkpoint syncs several files.
            set_speed(node.machine(), Work::State, Speed::delay(4 * delay));
        }
    }

    /// The sending and the receiving machine of each link between the nodes.
    pub(crate) fn links(&self) -> impl Iterator<Item = (&str, &str)> {
        let machines = || self.nodes.iter().map(Process::machine);
        machines()
            .flat_map(move |from| machines().map(move |to| (from, to)))
            .filter(|(from, to)| from != to)
    }

    /// The sum of the metrics of a node whose lines begin with each of these texts.
    pub(crate) async fn metrics<const N: usize>(
        &self,
        ports: &Ports,
        starts: [&str; N],
    ) -> Result<[usize; N]> {
        let text = self.certificates.page(ports.client, "/metrics").await?;
        ensure!(text.contains(starts[0]), "no metric: {text}");
        Ok(starts.map(|start| {
            let lines = text.lines().filter(|line| line.starts_with(start));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum()
        }))
    }

    /// Whether the cluster has had no fault since a while before this time.
    pub(crate) fn was_calm_at(&self, time: Duration) -> bool {
        self.calm_since.saturating_add(3 * SECOND) <= time
    }
}
