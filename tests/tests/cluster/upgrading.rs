//! Tests a cluster with members of a released version and of this version.
//!
//! `cargo xtask prove upgrade` builds the released versions and runs these tests. The variable
//! `CONCLAVE_RELEASED_BIN` names the program of `c0fe8cc`, `CONCLAVE_SECOND_RELEASED_BIN` that of
//! `522afc4c`, `CONCLAVE_THIRD_RELEASED_BIN` that of `1df066be`, and `CONCLAVE_FOURTH_RELEASED_BIN`
//! that of `1d915abc`.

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
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleListRequest, DowngradeRequest, MoveLeaderRequest,
    PutRequest, auth_client::AuthClient, downgrade_request::DowngradeAction, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use conclave_client::{Client, Error, Get, Keys};
use conclave_sim::check::agree;
use conclave_tests::{
    access::{DEFAULT, Login, NAMELESS, RETRY_PAUSE, STORE, is_connected, is_repeated, is_unsent},
    archive::Operator,
    load::{Load, connect},
    solo::{Solo, Written},
    trial::{ELECTION, Setup, Trial, program},
};
use tempfile::TempDir;
use testbed::{retry, until};
use tonic::{Code, transport::Channel};

use super::{
    CLIENTS, check_watchers, pause,
    rejoining::ends_with,
    small_steps, soak, start_load, start_watchers,
    transfers::{self, Bank, nothing_is_prepared},
};

/// A cluster whose nodes start their program through a symbolic link. To change the version of a
/// node, a test changes the link and restarts the node.
struct Mixed {
    trial: Trial,
    released: PathBuf,
    link: PathBuf,
    _links: TempDir,
}

impl Mixed {
    /// Starts three nodes of the first released version. That version has no users and no stores.
    async fn start() -> Result<Self> {
        Self::of("CONCLAVE_RELEASED_BIN", Setup::plain()).await
    }

    /// Starts nodes of the program that a variable names.
    async fn of(variable: &str, setup: Setup) -> Result<Self> {
        let released = std::env::var_os(variable);
        let released = PathBuf::from(released.with_context(|| format!("{variable} is not set"))?);
        let links = tempfile::tempdir()?;
        let link = links.path().join("conclave");
        symlink(&released, &link)?;
        let flags = [small_steps(), setup.flags].concat();
        let setup = Setup { flags, program: Some(link.clone()), ..setup };
        Ok(Self { trial: Trial::start(&setup).await?, released, link, _links: links })
    }

    /// Chooses the program of all nodes that start from now on.
    fn choose(&self, program: &Path) -> Result<()> {
        fs::remove_file(&self.link)?;
        Ok(symlink(program, &self.link)?)
    }

    /// Kills a node and restarts it with another program, while clients write.
    async fn replace(&mut self, node: usize, program: &Path, load: &Load) -> Result<()> {
        self.choose(program)?;
        self.trial.cluster.servers_mut()[node].kill()?;
        self.trial.restart_ended()?;
        load.next_write(10 * ELECTION).await?;
        pause(1.0).await;
        Ok(())
    }

    /// Upgrades a node as the manual says: installs this version, stops the node with SIGTERM,
    /// starts it again, and waits for `/readyz`.
    async fn upgrade(&mut self, node: usize) -> Result<()> {
        self.choose(&program()?)?;
        let server = &mut self.trial.cluster.servers_mut()[node];
        server.terminate();
        let status = until("the node ends", async || server.ended()).await;
        ensure!(status.success(), "node {node} ended with {status}:\n{}", server.last_log_lines());
        self.trial.restart_ended()
    }

    async fn downgrade(&self, node: usize, action: DowngradeAction) -> Result<String> {
        let mut client = MaintenanceClient::new(self.trial.channel(node, 10 * ELECTION)?);
        let request = DowngradeRequest { action: action.into(), version: "3.6".to_owned() };
        Ok(client.downgrade(request).await?.into_inner().version)
    }

    fn auth(&self, node: usize) -> Result<AuthClient<Channel>> {
        Ok(AuthClient::new(self.trial.channel(node, 10 * ELECTION)?))
    }

    /// Checks that a command fails because a member runs the released version.
    fn check_refused(&self, words: &[&str]) -> Result<()> {
        let refusal = self.trial.conclave(words).err().context("no refusal")?.to_string();
        let texts = ["run an older version", "first upgrade all members"];
        ensure!(texts.iter().any(|text| refusal.contains(text)), "{refusal}");
        Ok(())
    }

    /// Checks that the released version refuses a directory, and that this version still opens it.
    async fn check_no_way_back(&mut self, format: u32) -> Result<()> {
        self.check_format(format)?;
        self.choose(&self.released)?;
        self.trial.cluster.servers_mut()[2].kill()?;
        ends_with(&mut self.trial, 2, &format!("has format {format}")).await?;
        self.choose(&program()?)?;
        self.trial.restart_ended()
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

    /// The `cluster_id` of each of these stores, at each node.
    async fn cluster_ids(&self, stores: &[&str]) -> Result<Vec<u64>> {
        let mut ids = Vec::new();
        for store in stores {
            for node in self.trial.nodes() {
                let status = retry(store, async || self.trial.status_of(node, store).await).await;
                ids.push(status.header.context("a header")?.cluster_id);
            }
        }
        Ok(ids)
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn a_rolling_upgrade_and_the_way_back_lose_nothing() -> Result<()> {
    let mut mixed = Mixed::start().await?;
    let load = start_load(&mixed.trial, 7)?;
    pause(1.0).await;
    let (new, released) = (program()?, mixed.released.clone());
    for node in 0..3 {
        mixed.replace(node, &new, &load).await?;
        let version = mixed.downgrade(node, DowngradeAction::Validate).await?;
        ensure!(version == "3.7", "after the upgrade of node {node}, the version is {version}");
    }
    let version = mixed.downgrade(0, DowngradeAction::Enable).await?;
    ensure!(version == "3.6", "during the downgrade, the version is {version}");
    for node in 0..3 {
        mixed.replace(node, &released, &load).await?;
    }
    for node in 0..3 {
        mixed.replace(node, &new, &load).await?;
    }
    mixed.trial.check(load).await
}

/// Creating the first role upgrades the data directories to a newer format. Raising the first alarm
/// also causes such an upgrade.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn after_a_role_and_an_alarm_the_released_version_is_refused() -> Result<()> {
    let mut mixed = Mixed::start().await?;
    let load = start_load(&mixed.trial, 11)?;
    let (new, released) = (program()?, mixed.released.clone());
    let role = || AuthRoleAddRequest { name: "reader".to_owned() };
    for node in 0..3 {
        // Do not give this flag to the last node. That node later returns to the released version,
        // which refuses the flag. Only the leader enforces the quota, so the test later makes sure
        // that another node leads.
        if node < 2 {
            mixed.trial.cluster.servers_mut()[node].add_flag("--quota-backend-bytes=16777216");
        }
        mixed.replace(node, &new, &load).await?;
        if node < 2 {
            let refused = mixed.auth(node)?.role_add(role()).await.map(drop).unwrap_err();
            ensure!(refused.message().contains("run an older version"), "{refused}");
        }
        mixed.check_format(2)?;
    }
    mixed.trial.check(load).await?;
    mixed.auth(2)?.role_add(role()).await?;
    mixed.check_format(4)?;

    // The last node lacks the small quota, so it must not lead.
    if mixed.trial.leader().await? == 2 {
        let request = MoveLeaderRequest { target_id: mixed.trial.member_id(0).await? };
        MaintenanceClient::new(mixed.trial.channel(2, 10 * ELECTION)?).move_leader(request).await?;
    }
    let endpoints = mixed.trial.endpoints();
    let (written, refused) =
        Written::until_refused(&mut connect(&endpoints[0])?, 1_000, 1 << 20).await;
    let refused = refused.context("the store is never full")?;
    ensure!(refused.message().ends_with("database space exceeded"), "{refused}");
    mixed.check_format(5)?;

    mixed.choose(&released)?;
    mixed.trial.cluster.servers_mut()[2].kill()?;
    ends_with(&mut mixed.trial, 2, "has format 5; this version of conclave reads format 2").await?;
    mixed.choose(&new)?;
    mixed.trial.restart_ended()?;
    written.check(&mut connect(&endpoints[2])?).await?;
    let roles = mixed.auth(2)?.role_list(AuthRoleListRequest {}).await?.into_inner().roles;
    let mut maintenance = MaintenanceClient::new(mixed.trial.channel(2, 10 * ELECTION)?);
    let alarms = maintenance.alarm(AlarmRequest::default()).await?.into_inner().alarms;
    ensure!(roles == ["reader"] && alarms.len() == 1, "{roles:?}, {alarms:?}");
    Ok(())
}

/// The cluster has TLS, users, stores on both engines, and transactions across these stores.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn the_second_release_can_return_until_a_new_feature_is_used() -> Result<()> {
    let setup = Setup { stores_first: true, ..Setup::default() };
    let mut mixed = Mixed::of("CONCLAVE_SECOND_RELEASED_BIN", setup).await?;
    let (new, released, nodes) = (program()?, mixed.released.clone(), mixed.trial.nodes());
    let (load, bank) = (start_load(&mixed.trial, 12)?, Bank::open(&mixed.trial).await?);
    let watchers = mixed.trial.stores().iter().map(|store| start_watchers(&mixed.trial, store));
    let watchers = watchers.collect::<Result<_>>()?;
    bank.progress("the first transfers").await?;
    let credentials = format!("--credentials={}", mixed.link.with_file_name("shop").display());
    let features: [&[&str]; 3] = [
        &["store", "set", "eu", "--weight=2"],
        &["store", "set", "eu", "--archive-keep=1d"],
        &["store", "create", "shop", &credentials],
    ];
    for program in [&new, &released, &new] {
        for node in nodes.clone() {
            mixed.replace(node, program, &load).await?;
            bank.progress("transfers after a restart").await?;
            for words in features.iter().filter(|_| node + 1 < nodes.end) {
                mixed.check_refused(words).with_context(|| format!("after node {node}"))?;
            }
            mixed.check_format(7)?;
        }
    }

    features.iter().try_for_each(|words| mixed.trial.conclave(words).map(drop))?;
    mixed.check_no_way_back(8).await?;
    bank.progress("transfers with the new features").await?;

    mixed.check_transfers(bank).await?;
    check_watchers(&mut mixed.trial, load, watchers).await
}

/// Waits until a standby has the keys and revisions of its source. It must refuse writes.
async fn check_standby(trial: &Trial, source: &Client) -> Result<()> {
    let standby = trial.client()?.in_store("standby")?;
    let wanted = source.read(Get::new(Keys::all())).await?.kvs;
    retry("the standby equals its source", async || {
        let found = standby.read(Get::new(Keys::all())).await?.kvs;
        ensure!(found == wanted, "the standby has {found:?}");
        anyhow::Ok(())
    })
    .await;
    let refusal = standby.put("own", "").await.err().context("the standby is open")?;
    ensure!(refusal.to_string().contains("read-only"), "{refusal}");
    Ok(())
}

/// Checks that `shop` has this number of keys, and admits only the clients of its own authority.
async fn check_shop(trial: &Trial, keys: usize) -> Result<()> {
    let found = trial.client_of(trial.endpoints(), "shop")?.read(Get::new(Keys::all())).await?.kvs;
    ensure!(found.len() == keys, "instead of {keys} keys, the store has {found:?}");
    match trial.client()?.in_store("shop")?.get("old").await {
        Err(Error::Answered { code: Code::PermissionDenied, .. }) => Ok(()),
        other => bail!("a client of another authority gets {other:?}"),
    }
}

/// Counts the bases of `shop` in all histories of the archive.
fn bases_of_shop(trial: &Trial, operator: &Operator) -> Result<usize> {
    let shown = trial.conclave(&["store", "show", "shop", "--json"])?;
    let id = &serde_json::from_str::<serde_json::Value>(&shown)?["id"];
    let histories = fs::read_dir(operator.path("archive"))?.flatten();
    let folders = histories.map(|history| history.path().join(format!("stores/{id}/bases")));
    Ok(folders.flat_map(fs::read_dir).flatten().count())
}

/// The cluster also has an archive, a standby, and the store `shop` with an authority of its own.
/// `shop` is too small for a second base, so its restore replays the segments of both versions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn the_third_release_can_return_and_a_restore_crosses_the_upgrade() -> Result<()> {
    let (mut operator, directory) = (Operator::new()?, tempfile::tempdir()?);
    let setup = operator.setup(Setup::default());
    let mut mixed = Mixed::of("CONCLAVE_THIRD_RELEASED_BIN", setup).await?;
    let (new, released, nodes) = (program()?, mixed.released.clone(), mixed.trial.nodes());
    // Each command of the operator has the version of the node that has started last.
    operator.program = Some(mixed.link.clone());
    operator.run(&mixed.trial, "store create shop --credentials=shop")?;
    mixed.trial.certificates()?.adopt("shop", &operator.path("shop"))?;
    let shop = mixed.trial.client_of(mixed.trial.endpoints(), "shop")?.with_timeout(30 * ELECTION);
    shop.put("old", "").await?;

    let solo = Solo::start(directory.path())?;
    let from = solo.0.endpoints().join(",");
    let source = Client::connect([from.as_str()])?;
    source.put("old", "").await?;
    let follow = format!("store create standby --from={from}");
    let mut follower = operator.start(&mixed.trial, &follow)?;
    check_standby(&mixed.trial, &source).await?;

    let (load, bank) = (start_load(&mixed.trial, 13)?, Bank::open(&mixed.trial).await?);
    let watchers = mixed.trial.stores().iter().map(|store| start_watchers(&mixed.trial, store));
    let watchers = watchers.collect::<Result<_>>()?;
    bank.progress("the first transfers").await?;
    let stores = [DEFAULT, STORE, "eu", "us", "shop", "standby"];
    let (ids, mut keys) = (mixed.cluster_ids(&stores).await?, 1);
    let before = operator.archived(&mixed.trial, &stores.join(",")).await?;
    for program in [&new, &released, &new] {
        for node in nodes.clone() {
            mixed.replace(node, program, &load).await?;
            bank.progress("transfers after a restart").await?;
            keys += 1;
            shop.put(format!("key-{keys}"), "").await?;
            source.put(format!("key-{keys}"), "").await?;
            check_shop(&mixed.trial, keys).await?;
            check_standby(&mixed.trial, &source).await?;
            if node + 1 < nodes.end {
                mixed.check_refused(&["store", "set", "eu", "--clients-of=shop"])?;
            }
            ensure!(mixed.cluster_ids(&stores).await? == ids, "node {node} changes a cluster_id");
            mixed.check_format(8)?;
        }
        // Each version continues the standby of the other one, and reads its archive.
        follower.kill()?;
        follower = operator.start(&mixed.trial, &follow)?;
        source.put("old", keys.to_string()).await?;
        check_standby(&mixed.trial, &source).await?;
        operator.archived(&mixed.trial, &stores.join(",")).await?;
        operator.run(&mixed.trial, "archive verify URL --store=shop")?;
        mixed.check_format(8)?;
    }

    // The first copy from the archive raises the feature level.
    operator.run(&mixed.trial, &format!("archive copy URL early --store=shop --at={before}"))?;
    let early = mixed.trial.client()?.in_store("early")?.as_administrator();
    let found = early.read(Get::new(Keys::all())).await?.kvs;
    ensure!(found.len() == 1 && found[0].key == "old", "the copy has {found:?}");
    mixed.check_no_way_back(9).await?;
    bank.progress("transfers at the new feature level").await?;
    ensure!(mixed.cluster_ids(&stores).await? == ids, "the feature level changes a cluster_id");
    shop.put("new", "").await?;
    mixed.check_transfers(bank).await?;
    check_watchers(&mut mixed.trial, load, watchers).await?;

    drop(follower);
    let bases = bases_of_shop(&mixed.trial, &operator)?;
    ensure!(bases == 1, "with {bases} bases, the restore does not cross the upgrade");
    soak::restore(&mut mixed.trial, &operator, &stores.map(str::to_owned)).await?;
    check_shop(&mixed.trial, keys + 1).await?;
    let nameless = mixed.trial.client_of(mixed.trial.endpoints(), NAMELESS)?;
    for store in mixed.trial.stores() {
        let refusal = nameless.in_store(store)?.get("old").await.err().context("no refusal")?;
        ensure!(refusal.is(EtcdError::UserEmpty), "{store}: {refusal}");
    }
    check_standby(&mixed.trial, &source).await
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

/// The cluster comes from the `conclave init` of 0.1.2, and has an encrypted archive. The store
/// `shop` has credentials of its own. The usual load runs in the store with users.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove upgrade: needs the program of the released version"]
async fn the_fourth_release_is_upgraded_without_a_failed_call() -> Result<()> {
    const KEYS: [&str; 4] = ["a", "b", "c", "d"];
    let mut operator = Operator::new()?;
    let (public, private) = conclave_encryption::new_key_pair(false);
    let identity = operator.path("archive.key");
    fs::write(&identity, private)?;
    operator.identity = Some(identity);
    let flags = vec![format!("--archive-recipient={public}")];
    let setup = Setup { folder: Some(operator.path("cluster")), flags, ..Setup::default() };
    let mut mixed = Mixed::of("CONCLAVE_FOURTH_RELEASED_BIN", operator.setup(setup)).await?;
    operator.program = Some(mixed.link.clone());
    operator.run(&mixed.trial, "init finish --dir=cluster --store=shop")?;
    mixed.trial.certificates()?.adopt("shop", &operator.path("cluster/stores/shop"))?;
    let shop = mixed.trial.client_of(mixed.trial.endpoints(), "shop")?.with_timeout(30 * ELECTION);

    let load = Load::start(&[mixed.trial.targets(STORE)], CLIENTS, 14)?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for key in KEYS {
        let targets = mixed.trial.targets("shop");
        let nodes = targets.iter().map(|target| target.channel(30 * ELECTION));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        writers.push(tokio::spawn(put_in_turn(key, nodes, Arc::clone(&stop))));
    }
    // The first base of `shop` must be older than the revision to which the test rewinds.
    let stores = format!("{STORE},shop");
    operator.archived(&mixed.trial, &stores).await?;
    let before = shop.read(Get::new(Keys::all())).await?;
    ensure!(!before.kvs.is_empty(), "no writer has begun");
    operator.archived(&mixed.trial, &stores).await?;

    for node in mixed.trial.nodes() {
        // Each client of `load` uses one node until a call fails, so it notices the stop of this
        // node. The writers know all nodes, and have no such excuse.
        load.excuse(node);
        mixed.upgrade(node).await?;
        load.next_write(10 * ELECTION).await?;
    }
    operator.archived(&mixed.trial, &stores).await?;
    stop.store(true, Relaxed);
    load.check_undisturbed()?;
    for (key, writer) in KEYS.into_iter().zip(writers) {
        let count = writer.await??;
        let found = shop.get(key).await?;
        let version = found.map_or(0, |kv| kv.version);
        ensure!(version == count, "after {count} puts, {key} has the version {version}");
    }

    // The way back stays open until `upgrade finish`.
    for program in [mixed.released.clone(), program()?] {
        for node in mixed.trial.nodes() {
            mixed.check_format(9)?;
            mixed.replace(node, &program, &load).await?;
        }
    }
    operator.run(&mixed.trial, "upgrade finish")?;
    mixed.check_no_way_back(10).await?;
    mixed.trial.check(load).await?;

    operator.archived(&mixed.trial, &stores).await?;
    let verify = "archive verify URL --store=shop";
    let identity = operator.identity.take();
    ensure!(operator.run(&mixed.trial, verify).is_err(), "the archive needs no key");
    operator.identity = identity;
    operator.run(&mixed.trial, verify)?;
    let rewind = format!("archive rewind URL --store=shop --revision={}", before.revision);
    operator.run(&mixed.trial, &rewind)?;
    let found = shop.read(Get::new(Keys::all())).await?.kvs;
    ensure!(found == before.kvs, "the rewind gives {found:?} instead of {:?}", before.kvs);
    Ok(())
}
