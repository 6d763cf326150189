//! Writes the samples of the feature levels, with the programs of the releases.
//!
//! A node runs twice, and each *round* uses all features of the level. The first round takes a
//! checkpoint every few entries, and the second one takes none. So the commands of each feature are
//! in a checkpoint, and also in log entries that no checkpoint has. SIGKILL ends each round.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_api::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        StatusRequest, alarm_request::AlarmAction, auth_client::AuthClient,
        maintenance_client::MaintenanceClient,
    },
};
use conclave_client::{Client, LeaseId, MultiTxn, Put, Revision, Txn};
use conclave_tests::solo::Solo;
use testbed::until;
use tokio::time::sleep;
use xtask::engine::Engine;

use crate::released::{
    PASSWORD,
    answers::ask,
    levels::{NO_ROOM, Sample},
    samples::{is_wanted, pack, released, splits},
};

/// The oldest release of each feature level, from level 1 on.
const COMMITS: [&str; 8] =
    ["c0fe8cc", "522afc4c", "522afc4c", "522afc4c", "522afc4c", "1df066be", "1d915abc", "1b99059a"];
/// Enough time for a node to write its checkpoints, back-ups and uploads.
const SETTLING: Duration = Duration::from_secs(6);
/// The number of changes of keys in each round and store.
const STEPS: i64 = 24;

/// Writes different kinds of keys: written once, overwritten, deleted, or attached to a lease. Also
/// revokes a lease.
pub(crate) async fn write_keys(client: &Client, round: i64) -> Result<Revision> {
    let [kept, revoked] = [LeaseId(round * 10), LeaseId(round * 10 + 1)];
    for lease in [kept, revoked] {
        client.grant(lease, Duration::from_secs(1_000_000_000)).await?;
    }
    for step in round * STEPS..(round + 1) * STEPS {
        let key = format!("key-{}", step * 7 % 17);
        let put = Put::new(key.clone(), format!("v{step}").repeat(step as usize % 4));
        match step % 8 {
            1 => drop(client.write(put.with_lease(kept)).await?),
            4 => drop(client.write(put.with_lease(revoked)).await?),
            5 => drop(client.txn(Txn::new().then(put).then(Put::new("last", key))).await?),
            7 => drop(client.delete(format!("key-{}", (step - 1) * 7 % 17)).await?),
            _ => drop(client.write(put).await?),
        }
    }
    client.revoke(revoked).await?;
    Ok(client.write(Put::new(format!("round-{round}"), "done").with_lease(kept)).await?.revision)
}

/// Adds a user with a role of the same name. The role can read the keys that begin with this name.
async fn add_user(client: &Client, name: &str) -> Result<()> {
    let password = PASSWORD.to_owned();
    let user = AuthUserAddRequest { name: name.into(), password, ..Default::default() };
    ask!(client, AuthClient::user_add, user);
    ask!(client, AuthClient::role_add, AuthRoleAddRequest { name: name.into() });
    let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
    ask!(client, AuthClient::user_grant_role, grant);
    let right = Permission {
        perm_type: Type::Read.into(),
        key: name.to_owned().into(),
        range_end: format!("{name}~").into(),
    };
    let grant = AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(right) };
    ask!(client, AuthClient::role_grant_permission, grant);
    Ok(())
}

async fn require_users(client: &Client) -> Result<()> {
    add_user(client, "root").await?;
    ask!(client, AuthClient::auth_enable, AuthEnableRequest {});
    Ok(())
}

async fn raise_and_end_an_alarm(client: &Client) -> Result<()> {
    let member_id = ask!(client, MaintenanceClient::status, StatusRequest::default()).leader;
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let alarm = AlarmType::Nospace.into();
        let request = AlarmRequest { action: action.into(), member_id, alarm };
        ask!(client, MaintenanceClient::alarm, request);
    }
    Ok(())
}

/// A node of a release.
struct Writer {
    sample: Sample,
    program: PathBuf,
    node: Solo,
}

impl Writer {
    fn run(&self, words: &str) -> Result<String> {
        self.sample.run(&self.program, &self.node, words)
    }

    /// Creates the store of a round, and changes the catalog often enough for a checkpoint.
    async fn add_store(&self, name: &str, engine: Engine, round: i64) -> Result<()> {
        let level = self.sample.level;
        let pool = if level >= 8 { "--pool=big" } else { "" };
        if level >= 8 {
            self.run(&format!("node set n1 {pool} --zone=zone-{round}"))?;
        }
        self.run(&format!("store create {name} --replicas=1 --engine={} {pool}", engine.name()))?;
        let store = self.sample.client(&self.node)?.in_store(name)?;
        store.put("first", name.to_owned()).await?;
        if level >= 6 {
            let settings = format!("--weight={round}0 --max-watches={round}00");
            self.run(&format!("store set {name} {settings} --compaction={round}000revisions"))?;
        }
        if level >= 7 {
            self.run(&format!("snapshot save --store={name} saved.db"))?;
            self.run(&format!("store replace {name} saved.db"))?;
            fs::remove_file(self.node.0.dir().join("saved.db"))?;
        }
        for step in 1..=10 {
            self.run(&format!("store set {name} --quota-bytes={}", (round * 10 + step) << 20))?;
        }
        require_users(&store).await
    }

    async fn write_round(&self, round: i64) -> Result<()> {
        let Sample { level, engine } = self.sample;
        let default = self.sample.client(&self.node)?;
        let mut stores = vec![default.clone()];
        if level >= 4 {
            stores.push(default.in_store("eu")?);
            if round == 1 {
                self.run("store domain round-1.example")?;
                self.add_store("eu", engine, round).await?;
            } else {
                let other = Engine::ALL.into_iter().find(|other| *other != engine);
                self.add_store("us", other.context("a second engine")?, round).await?;
                stores.push(default.in_store("us")?);
            }
        }
        if level >= 2 && round == 1 {
            require_users(&default).await?;
        }
        if level >= 5 {
            let part = || Txn::new().then(Put::new(format!("across-{round}"), "all or none"));
            let parts = stores.iter().fold(MultiTxn::new(), |all, store| all.part(store, part()));
            ensure!(parts.run().await?.succeeded, "the transaction has failed");
        }
        if level >= 3 {
            raise_and_end_an_alarm(&default).await?;
        }
        for store in &stores {
            if level >= 2 {
                add_user(store, &format!("reader-{round}")).await?;
            }
            let revision = write_keys(store, round).await?;
            // A compaction causes a checkpoint, so the second round has none.
            if round == 1 {
                store.compact(Revision(revision.0 - STEPS / 2)).await?;
            }
        }
        sleep(SETTLING).await;
        Ok(())
    }

    fn restart_with(&mut self, flag: &str) -> Result<()> {
        self.node.kill()?;
        self.node.add_flag(flag);
        self.node.restart()
    }
}

async fn write(sample: Sample, commit: &str) -> Result<()> {
    let level = sample.level;
    let program = released("conclave", commit)?;
    let directory = tempfile::tempdir()?;
    let mut flags = vec!["--snapshot-count=10".to_owned()];
    if level >= 2 {
        flags.push("--bcrypt-cost=4".to_owned());
    }
    if level >= 5 {
        fs::create_dir(directory.path().join("backup"))?;
        let backups = ["--backup-dir=backup", "--backup-interval=1s", "--backup-keep=1"];
        flags.extend(backups.map(str::to_owned));
    }
    if level >= 6 {
        fs::create_dir(directory.path().join("archive"))?;
        flags.push(format!("--archive-url=file://{}/archive", directory.path().display()));
        flags.push("--archive-interval=2s".to_owned());
    }
    if level == 7 {
        let key = crate::released::run(&program, directory.path(), "archive keygen archive.key")?;
        flags.push(format!("--archive-recipient={}", key.trim()));
    }
    let launch = sample.launch(directory.path()).working_dir(directory.path());
    let node = Solo(launch.program(&program).flags(flags).start()?);
    let mut writer = Writer { sample, program, node };
    writer.write_round(1).await?;
    writer.restart_with("--snapshot-count=100000")?;
    writer.write_round(2).await?;
    if level == 3 {
        writer.restart_with(NO_ROOM)?;
        let client = sample.client(&writer.node)?;
        until("the store is full", async || client.put("full", "").await.is_err()).await;
        sleep(SETTLING).await;
    }
    sample.answers(&writer.node).await?.save(directory.path())?;
    writer.node.kill()?;
    sample.check_format(&writer.node)?;
    pack(directory.path(), &sample.name())?;

    // From level 4 on, the catalog and `eu` must have both parts too.
    let splits = splits(&sample.name(), "n1")?;
    let both = splits.iter().filter(|split| split.checkpoint > 0 && split.later > 10);
    let both: Vec<_> = both.map(|split| split.group).collect();
    ensure!(both.len() >= if level < 4 { 1 } else { 3 }, "only {both:?} have both parts");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "no check: writes samples, with the programs of the releases"]
async fn write_the_levels() -> Result<()> {
    let first_on_paxos = (Sample { level: 1, engine: Engine::Paxos }, COMMITS[0]);
    let others = [first_on_paxos, (Sample::OF_0_2_0, "37b70fd9")];
    let samples = (1..).map(Sample::of).zip(COMMITS).chain(others);
    let mut failures = Vec::new();
    for (sample, commit) in samples.filter(|(sample, _)| is_wanted(&sample.name())) {
        if let Err(error) = write(sample, commit).await {
            failures.push(format!("{}: {error:#}", sample.name()));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
