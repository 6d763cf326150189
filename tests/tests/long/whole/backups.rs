//! Turns back-ups on, checks their age, and restores a cluster from them.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_platform::clock;
use conclave_sim::rng::Rng;
use serde_json::Value;
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{
    cluster::{Cluster, SECOND, items},
    faults::{damage, files},
    model::{State, Store},
    operator::Operator,
};

const INTERVAL: Duration = Duration::from_secs(20);
/// Status accepts two intervals, and the checks take some time.
const AGE_MAX: Duration = Duration::from_secs(50);

impl Cluster {
    pub(crate) fn backup_dir(&self) -> PathBuf {
        self.bucket().with_file_name("backup")
    }

    pub(crate) fn backup_settings(&self) -> String {
        format!(
            "CONCLAVE_BACKUP_DIR={}\nCONCLAVE_BACKUP_INTERVAL={}s\nCONCLAVE_BACKUP_KEEP=2\n",
            self.backup_dir().display(),
            INTERVAL.as_secs()
        )
    }

    /// Damages all finished files in one directory of the back-ups.
    pub(crate) fn damage_backups(&mut self, random: &mut Rng) -> Result<()> {
        let mut all = files(&self.backup_dir());
        all.retain(|file| file.extension().is_some_and(|end| end == "db" || end == "json"));
        let Some(chosen) = all.get(random.index(all.len().max(1))) else { return Ok(()) };
        for file in all.iter().filter(|file| file.parent() == chosen.parent()) {
            if self.damaged_backups.insert(file.clone()) {
                damage(file, random)?;
            }
        }
        Ok(())
    }

    /// Turns the back-ups on at one machine, without telling the folder.
    async fn begin_backups_by_hand(&mut self, node: usize) -> Result<()> {
        fs::write(self.machine_dir(node).join("own.env"), self.backup_settings())?;
        self.restart(node).await;
        self.backups_since = Some(elapsed());
        self.calm_since = elapsed();
        Ok(())
    }
}

impl Operator {
    pub(crate) async fn begin_backups(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let cluster = &mut self.clusters[at];
        if cluster.backups_since.is_none() {
            for node in 0..cluster.nodes.len() {
                cluster.begin_backups_by_hand(node).await?;
            }
            // Until the next upload, no node knows the lag of the archive.
            sleep(3 * SECOND).await;
        }
        Ok(())
    }

    /// Looks at the files, after status has said at the time `asked` that all is well.
    pub(crate) fn check_backups(&self, at: usize, asked: Duration) -> Result<()> {
        let cluster = &self.clusters[at];
        let Some(begun) = cluster.backups_since else { return Ok(()) };
        let oldest = clock::wall() - (elapsed() - asked) - AGE_MAX;
        let is_recent = |file: &PathBuf| {
            let time = file.metadata().and_then(|file| file.modified());
            time.is_ok_and(|time| time > oldest) && !cluster.damaged_backups.contains(file)
        };
        for index in self.stores_in(at, State::Active) {
            let Store { name, id, since, .. } = &self.stores[index];
            // A wrong clock gives the files wrong times.
            let is_due = begun.max(*since).max(cluster.calm_since) < asked.saturating_sub(AGE_MAX);
            let saved = files(&cluster.backup_dir().join(format!("stores/{name}.{id}")));
            ensure!(
                !is_due || saved.iter().any(is_recent),
                "check health: {name} has no recent and intact back-up"
            );
        }
        Ok(())
    }

    /// Loses all machines and the archive. Only writes of the last two intervals may be missing.
    pub(crate) async fn restore_from_backups(&mut self, at: usize) -> Result<()> {
        self.begin_backups(at).await?;
        let stores = self.stores_in(at, State::Active);
        if self.one_in(2) {
            // An idle store gets no new files by itself.
            stores.iter().for_each(|index| self.stop_user(*index));
            sleep(INTERVAL * 3 / 2).await;
            self.clusters[at].damage_backups(&mut self.random)?;
        }
        let saved_until = elapsed();
        sleep(AGE_MAX).await;
        self.check_cluster(at).await?;
        stores.iter().for_each(|index| self.stop_user(*index));
        let cluster = &mut self.clusters[at];
        let saved = cluster.backup_dir();
        cluster.lose_machines().await?;
        cluster.deliver_all()?;
        let mut of_default = files(&saved);
        of_default.retain(|file| file.parent() == Some(&saved));
        of_default.retain(|file| file.extension().is_some_and(|ending| ending == "db"));
        let time = |file: &&PathBuf| file.metadata().and_then(|file| file.modified()).ok();
        let newest = of_default.iter().max_by_key(time).context("check health: no back-up")?;
        let identity = format!("--identity={}/keys", cluster.directory.display());
        for node in 0..cluster.nodes.len() {
            let mut words = format!(
                "snapshot restore {} {identity} --data-dir={}",
                newest.display(),
                cluster.data_dir(node).display()
            );
            let settings = cluster.settings(node);
            let flags =
                "name engine initial-cluster initial-cluster-token initial-advertise-peer-urls";
            for flag in flags.split(' ') {
                let variable = format!("CONCLAVE_{}", flag.replace('-', "_").to_uppercase());
                words += &format!(" --{flag}={}", settings[&variable]);
            }
            cluster.must(&words).await?;
        }
        cluster.start_all().await?;
        let restore = format!("store restore {} {identity}", saved.display());
        let prediction = self.predict(at, &restore).await?;
        let mut said = self.insist(at, &restore).await?;
        self.check_prediction(at, prediction, &said)?;
        // After `--force-new-cluster`, an earlier list can have a store that was purged later.
        let is_kept = |name: &Value| stores.iter().any(|index| *name == self.stores[*index].name);
        let mut unwanted = items(&said.json).iter().filter(|store| !is_kept(&store["name"]));
        let remedy = unwanted.find_map(|store| store["error"].as_str()?.split_once("it out with"));
        if let Some(words) = remedy.map(|(_, flag)| restore + flag) {
            said = self.insist(at, &words).await?;
        }
        ensure!(said.is_ok(), "check commands: `store restore` fails: {}", said.text);
        // The new cluster gives out its ids anew, so the ids of lost stores mean nothing.
        for store in &mut self.stores {
            if store.cluster == at && store.state != State::Active {
                (store.state, store.id) = (State::Purged, 0);
            }
        }
        self.allow_copies();
        for index in stores {
            self.stores[index].data.lock().doubt_after(saved_until);
            self.stores[index].data.lock().replaced_until = elapsed();
            self.learn_id(index).await?;
            // A store can get its former id again.
            self.stores[index].since = elapsed();
            self.start_tenant(index);
        }
        Ok(())
    }
}

#[testbed::test]
async fn an_added_node_makes_back_ups_like_the_others() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.begin_backups(1).await?;
    let node = operator.add_node(1).await?;
    sleep(INTERVAL).await;
    let log = operator.clusters[1].nodes[node].errors();
    ensure!(log.contains("saved a back-up"), "check commands: the new node makes no back-ups");
    operator.restore_from_backups(1).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_store_whose_members_make_no_back_ups_is_a_problem() -> Result<()> {
    let mut operator = Operator::with_store(0).await?;
    operator.achieve(0, "node drain a0 --wait").await?;
    operator.clusters[0].begin_backups_by_hand(0).await?;
    sleep(AGE_MAX + SECOND).await;
    operator.check_status(0).await?;
    let status = operator.clusters[0].run("status").await;
    ensure!(status.text.contains("backup-missing"), "{}", status.text);
    operator.clusters[0].begin_backups_by_hand(1).await?;
    operator.check_cluster(0).await
}
