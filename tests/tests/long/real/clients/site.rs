//! Starts three members of etcd or Conclave with TLS, and causes a fault. Both systems get the same
//! flags and faults. On Conclave, the certificate of the clients chooses a named store.

use std::fmt;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    MoveLeaderRequest, PutRequest, StatusRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use conclave_tests::access::{DEFAULT, NAMELESS, PASSWORD, ROOT, STORE, Target, USER};
use conclave_tests::secured::{Certificates, require_users};
use conclave_tests::trial::{engine, program};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{net::TcpListener, runtime::Runtime, task::JoinHandle};
use tonic::transport::Channel;
use xtask::server::{Cluster, Launch};
use xtask::workspace;

use super::links::Links;
use crate::real::{PATIENCE, directory, eventually, output, programs};

/// The key that the clients watch or read.
pub(super) const WATCHED: &str = "watched";
/// The deadline of each call of the test itself.
const CALL_LIMIT: Duration = Duration::from_secs(2);
const WRITE_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    Etcd,
    Conclave,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// The links of the clients' member are silent. They neither close nor refuse a connection.
    CutOff,
    /// All links between the members are silent.
    AllCut,
    /// The two other members are killed, so their ports refuse connections.
    OthersDown,
    /// A seccomp filter delays each sync of the clients' member by this number of milliseconds.
    SlowSyncs(u32),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutOff => f.write_str("its member is cut off"),
            Self::AllCut => f.write_str("all members are cut apart"),
            Self::OthersDown => f.write_str("the two other members are down"),
            Self::SlowSyncs(ms) => write!(f, "syncs of its member take {ms} ms"),
        }
    }
}

/// The revision of an acknowledged write to [`WATCHED`], and the time of its answer.
pub(super) type Write = (i64, Instant);

pub(super) struct Writer {
    task: JoinHandle<()>,
    writes: Arc<Mutex<Vec<Write>>>,
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) has_users: bool,
    /// The index of the clients' member.
    own: usize,
    system: System,
    fault: Fault,
    certificates: Certificates,
    links: Links,
    runtime: Runtime,
    pub(super) dir: TempDir,
}

impl Site {
    pub(super) fn start(system: System, fault: Fault, has_users: bool) -> Result<Self> {
        let runtime = Runtime::new()?;
        let dir = directory()?;
        let certificates = Certificates::create()?;
        let (mut server, flag) = match system {
            System::Etcd => (workspace::peer("etcd")?, None),
            System::Conclave => (program()?, Some(engine()?.flag())),
        };
        let mut listeners = Vec::new();
        let mut proxies = Vec::new();
        match fault {
            Fault::CutOff | Fault::AllCut => {
                for _ in 0..3 {
                    let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
                    proxies.push(listener.local_addr()?.port());
                    listeners.push(listener);
                }
            }
            // A proxy would accept connections in place of a killed member.
            Fault::OthersDown => {}
            Fault::SlowSyncs(_) => server = with_slow_disk(&server, dir.path())?,
        }
        let mut cluster = certificates
            .launch(Launch::nodes(3))
            .program(&server)
            .dir(&dir.path().canonicalize()?)
            .proxies(&proxies)
            .flags(flag)
            .spawn()?;
        let links = runtime.block_on(async { Links::start(listeners, &cluster) });
        cluster.wait_ready(PATIENCE)?;
        let site =
            Self { cluster, has_users, own: 0, system, fault, certificates, links, runtime, dir };
        site.prepare_store()?;
        Ok(site)
    }

    fn prepare_store(&self) -> Result<()> {
        if self.system == System::Conclave {
            let credentials = self.dir.path().join(STORE);
            let mut create = self.as_administrator(&program()?, ROOT);
            output(create.args(["store", "create", STORE, "--credentials"]).arg(&credentials))?;
            self.certificates.adopt(STORE, &credentials)?;
        }
        for member in 0..3 {
            let channel = self.channel(member)?;
            eventually("the member serves", || self.runtime.block_on(put(&channel, WATCHED)))?;
        }
        if self.has_users {
            let channel = self.channel_within(self.leader(), PATIENCE)?;
            self.runtime.block_on(require_users(&channel, PASSWORD, &[[USER, "/", "\0"]]))?;
        }
        Ok(())
    }

    /// The member that leads when the fault begins, and that gets the calls of the test itself.
    fn leader(&self) -> usize {
        (self.own + 1) % 3
    }

    fn follower(&self) -> usize {
        (self.own + 2) % 3
    }

    /// Makes this endpoint the member of the clients.
    pub(super) fn choose_own(&mut self, endpoint: &str) -> Result<()> {
        let own = self.cluster.endpoints().iter().position(|known| known == endpoint);
        self.own = own.with_context(|| format!("no member has the URL {endpoint}"))?;
        Ok(())
    }

    pub(super) fn choose_leader(&self) -> Result<()> {
        eventually("the chosen member leads", || self.runtime.block_on(self.move_leader()))
    }

    async fn move_leader(&self) -> Result<()> {
        let mut wanted = MaintenanceClient::new(self.channel(self.leader())?);
        let status = wanted.status(StatusRequest {}).await?.into_inner();
        let target_id = status.header.context("no header")?.member_id;
        if status.leader != target_id {
            for member in [self.follower(), self.own] {
                let mut other = MaintenanceClient::new(self.channel(member)?);
                // The one that does not lead refuses this.
                let _ = other.move_leader(MoveLeaderRequest { target_id }).await;
            }
        }
        ensure!(status.leader == target_id, "another member leads");
        Ok(())
    }

    /// The endpoints. The first one is the member of the clients.
    pub(super) fn endpoints(&self) -> [String; 3] {
        [self.own, self.leader(), self.follower()]
            .map(|member| self.cluster.servers()[member].endpoint())
    }

    /// The authority, the certificate and the key of the clients.
    pub(super) fn client_files(&self) -> [PathBuf; 3] {
        // etcd's gateway for JSON refuses a certificate with a name.
        self.certificates.files(if self.system == System::Etcd { NAMELESS } else { STORE })
    }

    /// The certificate of the store's user `root`.
    fn root(&self) -> &'static str {
        if self.system == System::Etcd { ROOT } else { STORE }
    }

    fn as_administrator(&self, program: &Path, certificate: &str) -> Command {
        let mut command = Command::new(program);
        command.envs(self.certificates.variables(certificate));
        command.env("ETCDCTL_ENDPOINTS", self.cluster.servers()[self.leader()].endpoint());
        command
    }

    /// Runs etcdctl in the store of the clients. Spaces separate the arguments.
    pub(super) fn etcdctl(&self, arguments: &str) -> Result<String> {
        let mut etcdctl = self.as_administrator(&workspace::peer("etcdctl")?, self.root());
        output(etcdctl.args(arguments.split(' '))).with_context(|| format!("etcdctl {arguments}"))
    }

    fn channel(&self, member: usize) -> Result<Channel> {
        self.channel_within(member, CALL_LIMIT)
    }

    fn channel_within(&self, member: usize, limit: Duration) -> Result<Channel> {
        let _entered = self.runtime.enter();
        let port = self.cluster.ports()[member].client;
        let certificates = Some(self.certificates.clone());
        Target { port, store: DEFAULT.into(), certificates }.channel_with(self.root(), limit)
    }

    /// Writes to [`WATCHED`] all the time, or to another key if the watched one must be quiet.
    pub(super) fn keep_writing(&self, is_quiet: bool) -> Result<Writer> {
        let channel = self.channel(self.leader())?;
        let writes = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&writes);
        let task = self.runtime.spawn(async move {
            loop {
                if is_quiet {
                    let _ = put(&channel, "other").await;
                } else if let Ok(write) = put(&channel, WATCHED).await {
                    shared.lock().push(write);
                }
                tokio::time::sleep(WRITE_PAUSE).await;
            }
        });
        Ok(Writer { task, writes })
    }

    /// Ends with one more write to [`WATCHED`].
    pub(super) fn finish_writing(&self, writer: Writer) -> Result<Vec<Write>> {
        writer.task.abort();
        let channel = self.channel(self.leader())?;
        let last =
            eventually("a write succeeds", || self.runtime.block_on(put(&channel, WATCHED)))?;
        let mut writes = writer.writes.lock().clone();
        writes.push(last);
        Ok(writes)
    }

    pub(super) fn compact(&self) -> Result<()> {
        let (revision, _) = self.runtime.block_on(put(&self.channel(self.leader())?, "other"))?;
        self.etcdctl(&format!("compact {revision}")).map(drop)
    }

    pub(super) fn begin_fault(&mut self) -> Result<()> {
        let others = [self.leader(), self.follower()];
        match self.fault {
            Fault::CutOff => self.links.cut(&others.map(|other| [self.own, other])),
            Fault::AllCut => self.links.cut(&[[0, 1], [0, 2], [1, 2]]),
            Fault::OthersDown => {
                for other in others {
                    self.cluster.servers_mut()[other].kill()?;
                }
            }
            Fault::SlowSyncs(ms) => return self.delay_syncs(ms),
        }
        let write = self.runtime.block_on(put(&self.channel(self.own)?, "other"));
        ensure!(write.is_err(), "the member still reaches a quorum");
        Ok(())
    }

    pub(super) fn end_fault(&mut self) -> Result<()> {
        match self.fault {
            // The old connections stay silent, so the members must open new ones.
            Fault::CutOff | Fault::AllCut => self.links.cut(&[]),
            Fault::OthersDown => {
                for other in [self.leader(), self.follower()] {
                    self.cluster.servers_mut()[other].restart()?;
                }
            }
            Fault::SlowSyncs(_) => self.delay_syncs(0)?,
        }
        Ok(())
    }

    fn delay_syncs(&self, ms: u32) -> Result<()> {
        let file = self.cluster.servers()[self.own].data_dir().with_extension("delays");
        Ok(fs::write(file, format!(r#"{{"SyncSeconds": {}}}"#, f64::from(ms) / 1000.0))?)
    }
}

async fn put(channel: &Channel, key: &'static str) -> Result<Write> {
    let request = PutRequest { key: key.into(), ..PutRequest::default() };
    let answer = KvClient::new(channel.clone()).put(request).await?.into_inner();
    Ok((answer.header.context("no header")?.revision, Instant::now()))
}

/// Writes a script that runs the server under `benches/peers/slowdisk`.
fn with_slow_disk(server: &Path, dir: &Path) -> Result<PathBuf> {
    let slowdisk = dir.join("slowdisk");
    programs::build_go(&slowdisk, "./slowdisk")?;
    let script = dir.join("launch");
    // The second argument of a server is its data directory.
    fs::write(&script, format!("#!/bin/sh\nexec {slowdisk:?} \"$2\" {server:?} \"$@\"\n"))?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o700))?;
    Ok(script)
}
