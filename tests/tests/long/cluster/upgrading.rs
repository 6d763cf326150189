//! Tests clusters with members of a release and of this version.
//!
//! `cargo xtask prove upgrade` builds the releases and runs these tests. The variable
//! `CONCLAVE_TEST_KEPT_BIN` names the program of 0.2.0, and `CONCLAVE_TEST_REFUSED_BIN` that of
//! `1b99059a`.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use conclave_client::{Get, Keys};
use conclave_sim::check::agree;
use conclave_tests::{
    access::{DOMAIN, Login, RETRY_PAUSE, STORE, is_connected, is_repeated, is_unsent},
    archive::Operator,
    load::Load,
    trial::{ELECTION, Setup, Trial, program},
};
use tempfile::TempDir;
use testbed::{retry, until};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::{
    CLIENTS, check_watchers, pause, small_steps, start_load, start_watchers,
    transfers::{self, Bank, nothing_is_prepared},
};

/// The variable that names the program of 0.2.0.
const KEPT: &str = "CONCLAVE_TEST_KEPT_BIN";
/// The variable that names the program of `1b99059a`.
const REFUSED: &str = "CONCLAVE_TEST_REFUSED_BIN";
/// The format of a data directory at the feature level 1.
const FORMAT_OF_LEVEL_1: u32 = 2;
/// The format of a data directory at the feature level 8.
const FORMAT_OF_LEVEL_8: u32 = 10;

fn release(variable: &str) -> Result<PathBuf> {
    Ok(std::env::var_os(variable).with_context(|| format!("{variable} is not set"))?.into())
}

/// A cluster whose nodes start their program through a symbolic link. To change the version of a
/// node, a test changes the link and restarts the node.
struct Mixed {
    trial: Trial,
    link: PathBuf,
    _links: TempDir,
}

impl Mixed {
    /// Starts all nodes with this program.
    async fn start(program: &Path, setup: Setup) -> Result<Self> {
        let links = tempfile::tempdir()?;
        let link = links.path().join("conclave");
        symlink(program, &link)?;
        let flags = [small_steps(), setup.flags].concat();
        let setup = Setup { flags, program: Some(link.clone()), ..setup };
        Ok(Self { trial: Trial::start(&setup).await?, link, _links: links })
    }

    /// Installs a program for the next start, and stops a node with SIGTERM.
    async fn install_and_stop(&mut self, node: usize, program: &Path) -> Result<()> {
        fs::remove_file(&self.link)?;
        symlink(program, &self.link)?;
        let server = &mut self.trial.cluster.servers_mut()[node];
        server.terminate();
        let status = until("the node ends", async || server.ended()).await;
        ensure!(status.success(), "node {node} ended with {status}:\n{}", server.last_log_lines());
        Ok(())
    }

    /// Changes the program of a node as the manual says: installs the program, stops the node,
    /// starts it again, and waits for `/readyz`. The mixed cluster then serves for a moment.
    async fn change(&mut self, node: usize, program: &Path, load: &Load) -> Result<()> {
        // Each client of `load` uses one node until a call fails, so it notices the stop of this
        // node. `Writers` know all nodes, and have no such excuse.
        load.excuse(node);
        self.install_and_stop(node, program).await?;
        self.trial.restart_ended()?;
        load.next_write(10 * ELECTION).await?;
        pause(1.0).await;
        Ok(())
    }

    /// Stops the transfers, and compares the replicas of their stores.
    async fn check_transfers(&self, bank: Bank) -> Result<()> {
        let (transfers, audits) = bank.close().await?;
        println!("{transfers} transfers and {audits} audits");
        nothing_is_prepared(&self.trial).await?;
        for (store, _) in transfers::STORES {
            let revision =
                self.trial.client()?.in_store(store)?.read(Get::new("any")).await?.revision;
            let hashes = self.trial.hashes(store, revision.0).await?;
            agree(&hashes)
                .map_err(|violation| anyhow::anyhow!("in the store {store}: {violation}"))?;
        }
        Ok(())
    }

    /// Checks the format of all data directories.
    fn check_format(&self, format: u32) -> Result<()> {
        for node in self.trial.nodes() {
            let identity = fs::read_to_string(self.trial.data_dir(node).join("IDENTITY"))?;
            ensure!(
                identity.contains(&format!("\"format\": {format},")),
                "node {node}: {identity}"
            );
        }
        Ok(())
    }
}

/// Clients of one store, of which no call may fail. Each one puts a key of its own.
struct Writers {
    store: &'static str,
    stop: Arc<AtomicBool>,
    tasks: Vec<(&'static str, JoinHandle<Result<i64>>)>,
}

impl Writers {
    fn start(trial: &Trial, store: &'static str) -> Result<Self> {
        let (stop, mut tasks) = (Arc::<AtomicBool>::default(), Vec::new());
        for key in ["a", "b", "c", "d"] {
            let targets = trial.targets(store);
            let nodes = targets.iter().map(|target| target.channel(30 * ELECTION));
            let nodes = nodes.collect::<Result<_>>()?;
            tasks.push((key, tokio::spawn(put_in_turn(key, nodes, Arc::clone(&stop)))));
        }
        Ok(Self { store, stop, tasks })
    }

    /// Stops the clients. Each put must have had exactly one effect.
    async fn check(self, trial: &Trial) -> Result<()> {
        self.stop.store(true, Relaxed);
        let mut kv = KvClient::new(trial.target(0, self.store).channel(30 * ELECTION)?);
        for (key, task) in self.tasks {
            let count = task.await??;
            let found =
                kv.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await?;
            let version = found.get_ref().kvs.first().context("a writer has not begun")?.version;
            ensure!(version == count, "after {count} puts, {key} has the version {version}");
        }
        Ok(())
    }
}

/// Puts a key at all nodes in turn, and returns the number of these puts. Like etcd's client for
/// Go, it skips a node that does not serve, and repeats only a put that has had no effect.
async fn put_in_turn(key: &'static str, nodes: Vec<Channel>, stop: Arc<AtomicBool>) -> Result<i64> {
    let mut count = 0;
    for (node, channel) in nodes.iter().enumerate().cycle() {
        if stop.load(Relaxed) {
            break;
        }
        if !is_connected(channel).await {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        let put = Login::default().sign(PutRequest { key: key.into(), ..PutRequest::default() });
        let answer = KvClient::new(channel.clone()).put(put).await;
        match answer {
            Ok(_) => count += 1,
            Err(status) if is_repeated(&status) || is_unsent(&status) => {}
            Err(status) => bail!("a put of {key} fails at node {node}: {status:?}"),
        }
    }
    Ok(count)
}

/// The cluster comes from `conclave init`, and has an encrypted archive. The store `shop` has
/// credentials of its own. The usual load runs in the store with users.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the programs of releases"]
async fn a_cluster_from_init_is_upgraded_and_returns_without_a_failed_call() -> Result<()> {
    let (kept, new) = (release(KEPT)?, program()?);
    let mut operator = Operator::new()?;
    let (public, private) = conclave_encryption::new_key_pair(false);
    let identity = operator.path("archive.key");
    fs::write(&identity, private)?;
    operator.identity = Some(identity);
    let flags = vec![format!("--archive-recipient={public}")];
    let setup = Setup { folder: Some(operator.path("cluster")), flags, ..Setup::default() };
    let mut mixed = Mixed::start(&kept, operator.setup(setup)).await?;
    // Each command of the operator has the version of the node that has started last.
    operator.program = Some(mixed.link.clone());
    operator.run(&mixed.trial, "init finish --dir=cluster --store=shop")?;
    mixed.trial.certificates()?.adopt("shop", &operator.path("cluster/stores/shop"))?;
    let shop = mixed.trial.client_of(mixed.trial.endpoints(), "shop")?.with_timeout(30 * ELECTION);

    let load = Load::start(&[mixed.trial.targets(STORE)], CLIENTS, 14)?;
    let writers = Writers::start(&mixed.trial, "shop")?;
    // The first base of `shop` must be older than the revision to which the test rewinds.
    let stores = format!("{STORE},shop");
    operator.archived(&mixed.trial, &stores).await?;
    let before = shop.read(Get::new(Keys::all())).await?;
    ensure!(!before.kvs.is_empty(), "no writer has begun");

    for program in [&new, &kept] {
        for node in mixed.trial.nodes() {
            mixed.change(node, program, &load).await?;
        }
        // Each version reads what the other one has uploaded.
        operator.archived(&mixed.trial, &stores).await?;
        operator.run(&mixed.trial, "archive verify URL --store=shop")?;
        operator.run(&mixed.trial, "upgrade finish")?;
        mixed.check_format(FORMAT_OF_LEVEL_8)?;
    }
    writers.check(&mixed.trial).await?;
    load.check_undisturbed()?;
    mixed.trial.check(load).await?;

    let rewind = format!("archive rewind URL --store=shop --revision={}", before.revision);
    operator.run(&mixed.trial, &rewind)?;
    let found = shop.read(Get::new(Keys::all())).await?.kvs;
    ensure!(found == before.kvs, "the rewind gives {found:?} instead of {:?}", before.kvs);
    Ok(())
}

/// The cluster has users, stores, watches and transactions across stores. All commands have this
/// version.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the programs of releases"]
async fn a_cluster_from_flags_uses_its_features_while_it_is_mixed_and_returns() -> Result<()> {
    let (kept, new) = (release(KEPT)?, program()?);
    let mut mixed = Mixed::start(&kept, Setup::default()).await?;
    mixed.trial.add_store("shop").await?;
    let (load, writers) = (start_load(&mixed.trial, 12)?, Writers::start(&mixed.trial, "shop")?);
    let watchers = mixed.trial.stores().iter().map(|store| start_watchers(&mixed.trial, store));
    let watchers = watchers.collect::<Result<_>>()?;
    for node in 0..2 {
        mixed.change(node, &new, &load).await?;
    }

    // The command asks the first node, which has this version.
    mixed.trial.conclave(&["store", "set", STORE, "--weight=2"])?;
    let bank = Bank::open(&mixed.trial).await?;
    bank.progress("transfers in the mixed cluster").await?;

    let nodes = mixed.trial.nodes();
    for (program, nodes) in [(&new, 2..nodes.end), (&kept, nodes)] {
        for node in nodes {
            mixed.change(node, program, &load).await?;
            bank.progress("transfers after a restart").await?;
        }
    }
    mixed.check_format(FORMAT_OF_LEVEL_8)?;
    writers.check(&mixed.trial).await?;
    load.check_undisturbed()?;
    mixed.check_transfers(bank).await?;
    check_watchers(&mut mixed.trial, load, watchers).await
}

/// 0.2.0 founds a cluster at the level 8. A cluster from an older release still has the level 1 if
/// it has used no feature, and if nobody has run `upgrade finish`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the programs of releases"]
async fn an_older_cluster_gets_all_features_while_it_is_mixed_and_still_returns() -> Result<()> {
    let (kept, new) = (release(KEPT)?, program()?);
    let mut mixed = Mixed::start(&release(REFUSED)?, Setup::plain()).await?;
    let load = start_load(&mixed.trial, 9)?;
    let nodes = mixed.trial.nodes();
    for (program, nodes) in [(&kept, nodes.clone()), (&new, 0..2)] {
        for node in nodes {
            mixed.change(node, program, &load).await?;
        }
    }
    mixed.check_format(FORMAT_OF_LEVEL_1)?;

    // The commands ask the first node, which has this version. Stores need only the level 4.
    mixed.trial.conclave(&["store", "domain", DOMAIN, "--give-up=default"])?;
    mixed.trial.conclave(&["store", "create", "shop"])?;
    retry("all members have the level 8", async || mixed.check_format(FORMAT_OF_LEVEL_8)).await;
    let writers = Writers::start(&mixed.trial, "shop")?;
    for (program, nodes) in [(&new, 2..nodes.end), (&kept, nodes)] {
        for node in nodes {
            mixed.change(node, program, &load).await?;
        }
    }
    writers.check(&mixed.trial).await?;
    load.check_undisturbed()?;
    mixed.trial.check(load).await
}

/// The cluster is plain, because the set-up of users and stores would send the commands of this
/// version to members of `1b99059a`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the programs of releases"]
async fn an_older_member_is_refused_and_the_step_in_the_log_helps() -> Result<()> {
    let (kept, new) = (release(KEPT)?, program()?);
    let mut mixed = Mixed::start(&release(REFUSED)?, Setup::plain()).await?;
    let load = start_load(&mixed.trial, 7)?;
    mixed.install_and_stop(0, &new).await?;
    let before = mixed.trial.log_text(0).len();
    mixed.trial.cluster.servers_mut()[0].restart()?;
    retry("the log names the release to install first", async || {
        let said = mixed.trial.log_text(0).split_off(before);
        // The line of the start names the version too.
        let names_step = |line: &str| line.contains("0.2.0") && line.contains("upgrade");
        ensure!(said.lines().any(names_step), "{said}");
        anyhow::Ok(())
    })
    .await;
    // The two older members go on without the new one.
    load.next_write(10 * ELECTION).await?;
    pause(2.0).await;
    ensure!(!mixed.trial.cluster.servers()[0].is_ready(), "the new member works with older ones");

    for program in [&kept, &new] {
        for node in mixed.trial.nodes() {
            mixed.change(node, program, &load).await?;
        }
    }
    mixed.trial.check(load).await
}
