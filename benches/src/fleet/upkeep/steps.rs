//! Does an operator's work on the large store, and checks the effect of each step.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{ListNodesResponse, ListResponse};
use conclave_api::etcdserverpb::{CompactionRequest, DeleteRangeRequest, DeleteRangeResponse};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xtask::server::{Process, http_get};

use super::clients::Clients;
use super::gauge::{Gauge, POLL};
use super::{MEMORY_BYTES, NODES};
use crate::connection::{Call, Connection, Framed};
use crate::fleet::objects::{self, POD_BYTES, PODS};
use crate::fleet::requests;
use crate::stores;
use crate::subject::{Running, Subject};

/// For how long the clients are observed after a compaction.
const REMOVAL_PER_GB: Duration = Duration::from_secs(10);
/// The longest time for the restart of one node.
const RESTART_LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Fill,
    Compact,
    Restart,
    Move,
    Save,
    Rewind,
}

impl Step {
    pub(super) const ALL: [Self; 6] =
        [Self::Fill, Self::Compact, Self::Restart, Self::Move, Self::Save, Self::Rewind];
}

pub(super) struct Operator {
    pub(super) clients: Clients,
    pub(super) running: Running,
    /// Holds the archive and the files of the commands.
    pub(super) dir: TempDir,
    archive: String,
    program: PathBuf,
    pods: u64,
}

impl Operator {
    pub(super) async fn start(
        subject: &Subject,
        dir: TempDir,
        pods: u64,
        neighbours: usize,
    ) -> Result<Self> {
        let archive = format!("file://{}/archive", dir.path().display());
        let mut subject = subject.clone();
        subject.flags.extend([
            format!("--memory-limit={}MiB", MEMORY_BYTES >> 20),
            format!("--archive-url={archive}"),
        ]);
        let running = subject.start_nodes(NODES)?;
        stores::create(&running.connect(1).await?, 0..neighbours + 1).await?;
        let clients = Clients::start(&running, neighbours + 1).await?;
        Ok(Self { clients, running, dir, archive, program: subject.program, pods })
    }

    pub(super) async fn run(&mut self, step: Step, gauge: &RefCell<Gauge>) -> Result<()> {
        let (mut large, store) = (self.large(0).await?, format!("--store={}", stores::name(0)));
        match step {
            Step::Fill => {
                requests::fill(&large, self.pods, objects::pod).await?;
                // The replaced versions give the compaction its work.
                requests::fill(&large, self.pods / 10, |at, random| objects::pod(at * 10, random))
                    .await?;
            }
            Step::Compact => {
                // The store's client may still need the event of the newest revision.
                let revision = requests::count(&mut large, 0).await?.0 - 1;
                let request = Framed::new(&CompactionRequest { revision, physical: false });
                large.call(Call::Compact, &request).await?;
                // The nodes remove the versions after the answer, and do not report the end.
                sleep(REMOVAL_PER_GB.mul_f64(self.pods as f64 * POD_BYTES as f64 / 1e9)).await;
            }
            Step::Restart => {
                for node in 0..NODES {
                    self.restart(node, gauge).await?;
                }
            }
            Step::Move => self.drain(gauge).await?,
            Step::Save => {
                self.command(&["snapshot", "save", "large.db", &store], gauge).await?;
                let file = self.dir.path().join("large.db");
                let bytes = fs::metadata(&file)?.len();
                ensure!(bytes > self.pods * POD_BYTES as u64, "the file has only {bytes} bytes");
                fs::remove_file(file)?;
            }
            Step::Rewind => {
                let delete =
                    DeleteRangeRequest { key: objects::key(PODS, 0), ..Default::default() };
                let answer: DeleteRangeResponse = large.ask(Call::DeleteRange, &delete).await?;
                let to = format!("--revision={}", answer.header.context("no header")?.revision - 1);
                self.command(&["archive", "rewind", &self.archive, &store, &to], gauge).await?;
            }
        }
        let (_, found) = requests::count(&mut self.large(0).await?, PODS).await?;
        ensure!(found == self.pods, "the store has {found} of {} objects", self.pods);
        Ok(())
    }

    async fn large(&self, node: usize) -> Result<Connection> {
        self.running.connect_to(node).await?.in_store(&stores::name(0))
    }

    /// Like a load balancer, the clients use the node again as soon as `/readyz` succeeds.
    async fn restart(&mut self, node: usize, gauge: &RefCell<Gauge>) -> Result<()> {
        let (mut entrance, began) = (self.clients.nodes[node].write().await, Instant::now());
        let pause = async |what: &str| {
            sleep(POLL).await;
            ensure!(began.elapsed() < RESTART_LIMIT, "a node does not {what}");
            Ok(())
        };
        let server = &mut self.running.cluster.servers_mut()[node];
        server.terminate();
        while server.ended().is_none() {
            pause("stop").await?;
        }
        server.restart()?;
        gauge.borrow_mut().nodes[node] = server.pid();
        let port = server.ports().client;
        while spawn_blocking(move || http_get(port, "/readyz")).await?.is_err() {
            self.running.cluster.check_alive()?;
            pause("become ready").await?;
        }
        *entrance = self.clients.dial(self.running.dialer(), node).await?;
        drop(entrance);
        requests::count(&mut self.large(node).await?, 0).await.context("the first read")?;
        Ok(())
    }

    async fn drain(&mut self, gauge: &RefCell<Gauge>) -> Result<()> {
        let mut admin = self.running.connect_to(0).await?;
        let before = hosts(&mut admin).await?;
        // The first node gets the commands, so it will import the rewound store.
        let first = self.running.cluster.servers()[0].name();
        let drained = before.iter().find(|name| *name != first).context("too few replicas")?;
        self.command(&["node", "drain", drained, "--wait"], gauge).await?;
        loop {
            let now = hosts(&mut admin).await?;
            let list: ListNodesResponse = admin.ask(Call::NodeList, &()).await?;
            let is_calm = list.nodes.iter().all(|node| node.arriving == 0 && node.leaving == 0);
            if is_calm && now.len() == before.len() && !now.contains(drained) {
                return Ok(());
            }
            self.running.cluster.check_alive()?;
            sleep(4 * POLL).await;
        }
    }

    /// Runs `conclave`, and passes its output on.
    async fn command(&self, arguments: &[&str], gauge: &RefCell<Gauge>) -> Result<()> {
        let (dir, path) = (self.dir.path(), self.dir.path().join("output"));
        let (sink, mut output) = (File::create(&path)?, File::open(&path)?);
        let mut command = Command::new(self.program.canonicalize()?);
        command.args(arguments).arg("--endpoints").arg(&self.running.cluster.endpoints()[0]);
        command.env_clear().env("TMPDIR", dir).current_dir(dir).stdin(Stdio::null());
        let mut child = Process::spawn(command.stdout(sink.try_clone()?).stderr(sink))?;
        gauge.borrow_mut().command = Some(child.0.id());
        gauge.borrow_mut().note_output();
        loop {
            let (status, mut text) = (child.0.try_wait()?, Vec::new());
            if output.read_to_end(&mut text)? > 0 {
                gauge.borrow_mut().note_output();
                eprint!("{}", String::from_utf8_lossy(&text));
            }
            if let Some(status) = status {
                gauge.borrow_mut().command = None;
                ensure!(status.success(), "conclave {}: {status}", arguments.join(" "));
                return Ok(());
            }
            sleep(POLL).await;
        }
    }
}

/// The names of the nodes with a replica of the large store.
async fn hosts(admin: &mut Connection) -> Result<Vec<String>> {
    let list: ListResponse = admin.ask(Call::StoreList, &()).await?;
    let large = list.stores.into_iter().filter(|store| store.name == stores::name(0));
    Ok(large.flat_map(|store| store.replicas).map(|replica| replica.node_name).collect())
}
