//! Actions of several steps, in which a way back meets an obstacle. They use *scratch stores*,
//! which have no tenant, are not in the model, and are purged at the end of the action.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use conclave_client::{Get, Keys};
use testbed::{Process, elapsed, until};

use crate::whole::{
    cluster::SECOND,
    faults::{Fault, files},
    operator::Operator,
    remedies,
};

/// The names of all scratch stores begin with this word.
pub(crate) const SCRATCH: &str = "scratch";
/// The number of large values in a store that gets damaged.
const VALUES: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    RepeatedDamage,
    MissingKey,
    Move,
    Advice,
}

pub(crate) const ALL: [Recovery; 4] =
    [Recovery::RepeatedDamage, Recovery::MissingKey, Recovery::Move, Recovery::Advice];

impl Operator {
    pub(crate) async fn recover(&mut self, at: usize, recovery: Recovery) -> Result<()> {
        tracing::info!("recovery: {recovery:?}");
        self.heal().await?;
        if elapsed() < self.clusters[at].archive_doubtful_until {
            return Ok(());
        }
        self.check_cluster(at).await?;
        match recovery {
            Recovery::RepeatedDamage => self.repair_twice(at).await?,
            Recovery::MissingKey => self.mislay_key(at).await?,
            Recovery::Move => self.move_store(at).await?,
            Recovery::Advice => self.follow_advice(at).await?,
        }
        self.remove_scratch_stores(at).await
    }

    pub(crate) async fn remove_scratch_stores(&self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        for shown in cluster.stores().await? {
            let name = shown["name"].as_str().context("no name")?;
            if !name.starts_with(SCRATCH) {
                continue;
            }
            if shown["state"] == "active" {
                cluster.repeat(&format!("store delete {name}")).await;
            }
            cluster.repeat(&format!("store purge {} --force", shown["id"])).await;
        }
        Ok(())
    }

    /// The same command must repair a store again, although no client has written in between.
    async fn repair_twice(&mut self, at: usize) -> Result<()> {
        self.clusters[at].repeat(&format!("store create {SCRATCH}")).await;
        let store = self.clusters[at].client(None)?.in_store(SCRATCH)?;
        for key in 0..VALUES {
            let value = Vec::from_iter((0..4096).flat_map(|_| self.random.bits().to_le_bytes()));
            store.put(key.to_string(), value).await?;
        }
        let url = self.clusters[at].archive();
        let rewind = format!("archive rewind {url} --store={SCRATCH} --at=latest --force");
        self.clusters[at].repeat(&rewind).await;
        let said = self.run_as_predicted(at, &rewind).await?;
        ensure!(said.json[0]["result"] == "unchanged", "check commands: {}", said.text);

        self.damage_all_replicas(at).await?;
        let read = async || store.read(Get::new(Keys::all())).await.map(|found| found.kvs.len());
        ensure!(read().await.is_err(), "the damage has no effect");
        let said = self.run_as_predicted(at, &rewind).await?;
        let found = read().await;
        ensure!(
            said.is_ok() && matches!(found, Ok(VALUES)),
            "check commands: a read gives {found:?} after\n{}",
            said.text
        );
        Ok(())
    }

    /// Damages a value of the scratch store on each node, during a power cut.
    async fn damage_all_replicas(&mut self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        let id = cluster.run(&format!("store show {SCRATCH}")).await.json["id"].clone();
        cluster.nodes.iter().for_each(Process::kill);
        for (index, node) in cluster.nodes.iter().enumerate() {
            node.wait().await;
            for file in files(&cluster.data_dir(index).join(format!("state/group-{id}"))) {
                let mut bytes = fs::read(&file)?;
                let middle = bytes.len() / 2;
                if middle > 16 << 10 {
                    bytes[middle] ^= 0x55;
                    fs::write(file, bytes)?;
                }
            }
        }
        self.fault = Some((Fault::PowerCut, at, 0));
        self.heal().await
    }

    /// Tries each way back without the private key of a store, and then rewinds it with the key.
    async fn mislay_key(&mut self, at: usize) -> Result<()> {
        let (public, private) = conclave_encryption::new_key_pair(false);
        let key = self.new_path();
        fs::write(&key, private)?;
        let cluster = &self.clusters[at];
        cluster.repeat(&format!("store create {SCRATCH} --archive-recipient={public}")).await;
        cluster.client(None)?.in_store(SCRATCH)?.put("key", "value").await?;
        let data = format!("{} --store={SCRATCH} --at=latest", cluster.archive());
        let with_key = format!("archive rewind {data} --identity={}", key.display());
        cluster.repeat(&format!("{with_key} --dry-run")).await;
        let mut commands = vec![
            (at, format!("archive rewind {data}")),
            (at, format!("archive copy {data} {SCRATCH}-copy")),
        ];
        if self.running.contains(&(1 - at)) {
            commands.push((1 - at, format!("archive restore {data}")));
        }
        for (target, words) in commands {
            let said = self.run_as_predicted(target, &words).await?;
            ensure!(!said.is_ok() && said.text.contains(&public), "check commands: {said:?}");
        }
        let said = self.run_as_predicted(at, &with_key).await?;
        ensure!(said.is_ok(), "check commands: {}", said.text);
        Ok(())
    }

    /// Moves a store that has settings of its own. The source is rewound meanwhile.
    async fn move_store(&mut self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        let key = cluster.new_key()?;
        let settings = format!("--archive-recipient={key} --compaction=1h --weight=7");
        cluster.repeat(&format!("store create {SCRATCH} {settings}")).await;
        let moved = format!("{SCRATCH}-moved");
        let root = cluster.client(None)?;
        let arrives = async |key: &'static str, follower: &Process| {
            root.in_store(SCRATCH)?.put(key, "").await?;
            let standby = root.in_store(&moved)?.with_timeout(SECOND);
            until("check commands: a standby follows its source", async || {
                ensure!(!follower.has_ended(), "check commands: {}", follower.errors());
                Ok(matches!(standby.get(key).await, Ok(Some(_))))
            })
            .await
        };
        let create = format!("store create {moved} --from={}", cluster.endpoints().join(","));
        let access = cluster.access("--from-");
        let first = cluster.begin(&format!("{create} --from-store={SCRATCH} {access} --weight=9"));
        arrives("first", &first).await?;
        let shown = cluster.run(&format!("store show {moved}")).await.json;
        ensure!(
            shown["archive_recipient"] == key
                && shown["compaction"] == "1h"
                && shown["weight"] == 9,
            "check commands: the store has lost settings: {shown}"
        );

        let url = cluster.archive();
        cluster.repeat(&format!("archive rewind {url} --store={SCRATCH} --at=latest")).await;
        testbed::within("check commands: a standby notices another past", first.wait()).await;
        let second = remedies::begin(&first.errors(), "store create", &[])?;
        arrives("second", &second).await?;
        second.kill();
        // `conclave status` recommends this form, because it does not know the other flags.
        let third = cluster.begin(&create);
        arrives("third", &third).await?;
        third.kill();
        let fourth = cluster.begin(&format!("{create} {access} --accept-new-timeline"));
        arrives("fourth", &fourth).await?;
        fourth.kill();
        Ok(())
    }
}

async fn run(recovery: Recovery) -> Result<()> {
    // A missing key is also tried in a restore into another cluster.
    let running: &[usize] = if recovery == Recovery::MissingKey { &[0, 1] } else { &[1] };
    let mut operator = Operator::with_clusters(running).await?;
    operator.clusters[1].uses_password = recovery == Recovery::Advice;
    operator.recover(1, recovery).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_repeated_rewind_repairs_repeated_damage() -> Result<()> {
    run(Recovery::RepeatedDamage).await
}

#[testbed::test]
async fn a_dry_run_notices_a_missing_key() -> Result<()> {
    run(Recovery::MissingKey).await
}

#[testbed::test]
async fn a_moving_store_keeps_its_settings_and_its_source() -> Result<()> {
    run(Recovery::Move).await
}

#[testbed::test]
async fn remedies_run_as_they_are_printed() -> Result<()> {
    run(Recovery::Advice).await
}
