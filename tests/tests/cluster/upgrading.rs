//! Tests a cluster with members of a released version and of this version.
//!
//! `cargo xtask prove upgrade` builds the released versions and runs these tests. The variable
//! `CONCLAVE_RELEASED_BIN` names the program of `c0fe8cc`, and `CONCLAVE_SECOND_RELEASED_BIN` that
//! of `522afc4c`.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    AlarmRequest, AuthRoleAddRequest, AuthRoleListRequest, DowngradeRequest, MoveLeaderRequest,
    auth_client::AuthClient, downgrade_request::DowngradeAction,
    maintenance_client::MaintenanceClient,
};
use conclave_client::Get;
use conclave_sim::check::agree;
use conclave_tests::{
    load::{Load, connect},
    solo::Written,
    trial::{ELECTION, Setup, Trial, program},
};
use tempfile::TempDir;
use tonic::transport::Channel;

use super::{
    check_watchers, pause,
    rejoining::ends_with,
    small_steps, start_load, start_watchers,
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
        let setup = Setup { flags: small_steps(), program: Some(link.clone()), ..setup };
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

    async fn downgrade(&self, node: usize, action: DowngradeAction) -> Result<String> {
        let mut client = MaintenanceClient::new(self.trial.channel(node, 10 * ELECTION)?);
        let request = DowngradeRequest { action: action.into(), version: "3.6".to_owned() };
        Ok(client.downgrade(request).await?.into_inner().version)
    }

    fn auth(&self, node: usize) -> Result<AuthClient<Channel>> {
        Ok(AuthClient::new(self.trial.channel(node, 10 * ELECTION)?))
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
                let refusal = mixed.trial.conclave(words).err().context("no refusal")?.to_string();
                let texts = ["run an older version", "first upgrade all members"];
                ensure!(texts.iter().any(|text| refusal.contains(text)), "node {node}: {refusal}");
            }
            mixed.check_format(7)?;
        }
    }

    features.iter().try_for_each(|words| mixed.trial.conclave(words).map(drop))?;
    mixed.check_format(8)?;
    mixed.choose(&released)?;
    mixed.trial.cluster.servers_mut()[2].kill()?;
    ends_with(&mut mixed.trial, 2, "has format 8").await?;
    mixed.choose(&new)?;
    mixed.trial.restart_ended()?;
    bank.progress("transfers with the new features").await?;

    let (transfers, audits) = bank.close().await?;
    println!("{transfers} transfers and {audits} audits");
    nothing_is_prepared(&mixed.trial).await?;
    for (store, _) in transfers::STORES {
        let revision = mixed.trial.client()?.in_store(store)?.read(Get::new("any")).await?.revision;
        let hashes = mixed.trial.hashes(store, revision.0).await?;
        agree(&hashes).map_err(|violation| anyhow::anyhow!("in the store {store}: {violation}"))?;
    }
    check_watchers(&mut mixed.trial, load, watchers).await
}
