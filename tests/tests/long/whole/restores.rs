//! The actions that give a store another past: rewinds, copies, standbys and restores.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_archive::Time;
use parking_lot::Mutex;
use testbed::{elapsed, until};
use tokio::time::sleep;

use crate::whole::{
    actions::is_open,
    checks::has_replicas,
    cluster::{Cluster, SECOND, Said, items},
    model::{Data, State, Store},
    operator::Operator,
    plain,
    secrets::check_private,
    tenants::read_all,
};

const TEAR: &str = "--tear-transactions";

/// Whether a repeated command has failed only because an interrupted one has created its stores,
/// whose leases have expired since.
pub(crate) fn is_done_already(said: &Said) -> bool {
    let mut failed = items(&said.json).iter().filter(|row| row["result"] == "failed").peekable();
    failed.peek().is_some()
        && failed.all(|row| row["error"].to_string().contains("exists already, but its keys"))
}

/// The revision that a command has printed for a store.
pub(crate) fn revision_of(said: &Said, name: &str) -> Option<i64> {
    items(&said.json).iter().find(|row| row["name"] == name)?["revision"].as_i64()
}

impl Operator {
    /// A recent time at which these stores had their present ids, and its text for `--at`.
    fn moment(&mut self, stores: &[usize]) -> Option<(Duration, Time)> {
        let since = stores.iter().map(|index| self.stores[*index].since).max()? + 2 * SECOND;
        let span = elapsed().checked_sub(since)?.min(*self.random.pick(&[3, 10, 60]) * SECOND);
        let ago = Duration::from_millis(self.random.below(span.as_millis() as u64 + 1));
        Some((elapsed() - ago, Time(conclave_runtime::utc::now_ms()) - ago))
    }

    /// Checks the revision that a command has chosen for a moment.
    fn check_moment(&self, index: usize, moment: Duration, revision: i64) -> Result<()> {
        let cluster = &self.clusters[self.stores[index].cluster];
        for (key, write) in &self.stores[index].data.lock().writes {
            let Some((confirmed, own)) = write.confirmed else { continue };
            ensure!(
                own > revision || write.began <= moment,
                "check commands: {key} is after {moment:?}, but stays"
            );
            let is_archived = cluster.archive_doubtful_until < write.began;
            let is_good = is_archived && confirmed + SECOND * 3 / 2 < moment;
            ensure!(
                own <= revision || !is_good,
                "check durability: {key} is before {moment:?}, but is discarded"
            );
        }
        Ok(())
    }

    /// Runs a command that replaces stores. Also returns whether it has replaced them.
    async fn replace(&mut self, stores: &[usize], words: &str) -> Result<(Said, bool)> {
        let (at, began) = (self.stores[stores[0]].cluster, elapsed());
        let prediction = self.predict(at, words).await?;
        for index in stores {
            self.stores[*index].data.lock().replaced_until = Duration::MAX;
        }
        let (said, mut replaced) = (self.insist(at, words).await?, 0);
        self.check_prediction(at, prediction, &said)?;
        let is_calm = self.clusters[at].was_calm_at(began);
        self.allow_copies();
        for &index in stores {
            let (old, shown) = (self.stores[index].id, self.learn_id(index).await?);
            let (is_new, mut data) = (self.stores[index].id != old, self.stores[index].data.lock());
            replaced += usize::from(is_new);
            data.replaced_until = elapsed();
            ensure!(
                !is_new || !is_calm || has_replicas(&shown),
                "check commands: replicas are missing: {shown}"
            );
            // While a member is down, the store can keep its `cluster_id`.
            if !is_calm {
                data.headers.clear();
            }
        }
        ensure!(
            replaced == stores.len() || replaced == 0 && !said.is_ok(),
            "check commands: {replaced} stores are replaced: {said:?}"
        );
        Ok((said, replaced > 0))
    }

    pub(crate) async fn rewind(&mut self, index: usize) -> Result<()> {
        let at = self.stores[index].cluster;
        let stores = if self.one_in(3) { self.stores_in(at, State::Active) } else { vec![index] };
        let Some((moment, time)) = self.moment(&stores) else { return Ok(()) };
        if self.one_in(2) {
            self.change_users(index).await?;
        }
        let names = Vec::from_iter(stores.iter().map(|index| &*self.stores[*index].name)).join(",");
        let url = self.clusters[at].archive();
        let mut words = format!("archive rewind {url} --store={names} --at={time}");
        let mut said = self.rewind_to(&stores, moment, &words).await?;
        if !said.is_ok() && said.text.contains(TEAR) && self.one_in(2) {
            words += &format!(" {TEAR}");
            said = self.rewind_to(&stores, moment, &words).await?;
        }
        if said.is_ok() && self.one_in(3) {
            // The tenants do the damage again.
            sleep(5 * SECOND).await;
            if stores.iter().all(|index| self.stores[*index].data.lock().has_new_writes()) {
                self.rewind_to(&stores, moment, &words).await?;
            }
        }
        Ok(())
    }

    async fn rewind_to(&mut self, stores: &[usize], moment: Duration, words: &str) -> Result<Said> {
        let at = self.stores[stores[0]].cluster;
        let (said, is_replaced) = self.replace(stores, words).await?;
        if !is_replaced {
            return Ok(said);
        }
        let tears = words.contains(TEAR);
        let mut discarded = Vec::new();
        for &index in stores {
            let Store { name, data, source, .. } = &self.stores[index];
            match revision_of(&said, name).filter(|_| said.is_ok() && source.is_none()) {
                Some(revision) => {
                    self.check_moment(index, moment, revision)?;
                    discarded.extend(data.lock().cut(revision));
                }
                None => data.lock().doubt(),
            }
        }
        // Only stores from before the moment can be partners. A newer one is a copy or a restore.
        for other in self.stores_in(at, State::Active).into_iter().filter(|_| !tears) {
            let Store { name, data, since, .. } = &self.stores[other];
            let kept = data.lock().confirmed_before(Duration::MAX);
            let torn = kept.iter().find(|(key, _)| key.contains("both") && discarded.contains(key));
            let can_be_partner = *since < moment || stores.contains(&other);
            ensure!(
                torn.is_none() || !can_be_partner,
                "check commands: {name} keeps half of {torn:?}"
            );
        }
        Ok(said)
    }

    pub(crate) async fn copy(&mut self, index: usize) -> Result<()> {
        let (at, path) = (self.stores[index].cluster, self.new_path());
        let (Some(name), Some((moment, time)), None) =
            (self.free_name(at), self.moment(&[index]), self.stores[index].source)
        else {
            return Ok(());
        };
        let (url, id) = (self.clusters[at].archive(), self.stores[index].id);
        let words = format!(
            "archive copy {url} {name} --store={id} --at={time} --credentials={}",
            path.display()
        );
        let prediction = self.predict(at, &words).await?;
        let said = self.insist(at, &words).await?;
        self.check_prediction(at, prediction, &said)?;
        if !said.is_ok() && !is_done_already(&said) {
            return Ok(());
        }
        let mut data = Data {
            writes: self.stores[index].data.lock().writes.clone(),
            replaced_until: elapsed(),
            ..Data::default()
        };
        match revision_of(&said, &name) {
            Some(revision) => {
                self.check_moment(index, moment, revision)?;
                data.cut(revision);
            }
            None => data.doubt(),
        }
        let (data, credentials) = (Arc::new(Mutex::new(data)), vec![path]);
        let mut copy = Store { name, cluster: at, credentials, data, ..Store::default() };
        copy.logins = self.stores[index].logins.clone();
        copy.has_recipients = self.stores[index].has_recipients;
        self.add(copy).await
    }

    pub(crate) async fn replace_by_snapshot(&mut self, index: usize) -> Result<()> {
        let (at, name, file) =
            (self.stores[index].cluster, self.stores[index].name.clone(), self.new_path());
        let save = format!("snapshot save {}", file.display());
        if self.one_in(2) {
            let said = self.dare(at, &save).await?;
            ensure!(!said.is_ok(), "check commands: `default` passes for all stores: {said:?}");
        }
        self.insist(at, &format!("{save} --store={name}")).await?;
        check_private(&file)?;
        let saved = self.clusters[at].run(&format!("snapshot status {}", file.display())).await;
        let revision = saved.json["revision"]
            .as_i64()
            .with_context(|| format!("check commands: {saved:?}"))?;
        self.change_users(index).await?;
        sleep(3 * SECOND).await;
        let words = format!("store replace {name} {}", file.display());
        let (said, is_replaced) = self.replace(&[index], &words).await?;
        ensure!(is_replaced == self.stores[index].source.is_none(), "check commands: {said:?}");
        if is_replaced {
            self.stores[index].data.lock().cut(revision);
        }
        Ok(())
    }

    /// Promotes a standby, or gives a store of the other cluster a standby in this one.
    pub(crate) async fn follow_or_promote(&mut self, index: usize) -> Result<()> {
        let Store { cluster: at, ref name, source, .. } = self.stores[index];
        if source.is_some() {
            self.insist(at, &format!("store promote {name} --force")).await?;
            self.allow_copies();
            self.stores[index].source = None;
            // The revision has jumped, and a rewind to an earlier time would cross the promotion.
            self.stores[index].since = elapsed();
            self.start_tenant(index);
        } else if let (Some(name), source @ Some(_)) =
            (self.free_name(at), self.pick(1 - at, is_open))
        {
            self.stores.push(Store { name, cluster: at, source, ..Store::default() });
            self.start_follower(self.stores.len() - 1, false);
            sleep(2 * SECOND).await;
            self.heal().await?;
            self.catch_up(self.stores.len() - 1).await?;
        }
        Ok(())
    }

    fn start_follower(&mut self, index: usize, accepts_new_timeline: bool) {
        let Store { cluster, name, source: Some(source), .. } = &self.stores[index] else { return };
        let (own, other) = (&self.clusters[*cluster], &self.clusters[1 - cluster]);
        self.stores[index].user = Some(own.begin(&format!(
            "store create {name} --from={} --from-store={} {} \
             --accept-new-timeline={accepts_new_timeline}",
            other.endpoints().join(","),
            self.stores[*source].name,
            other.access("--from-"),
        )));
    }

    /// Lets each standby have the writes of its source. Call this before the source discards any.
    pub(crate) fn allow_copies(&self) {
        for (store, source) in self.stores.iter().filter_map(|store| Some((store, store.source?))) {
            store.data.lock().allow(&self.stores[source].data.lock().writes);
        }
    }

    /// Waits until a standby has the present data of its source. Restarts its command if necessary.
    pub(crate) async fn catch_up(&mut self, index: usize) -> Result<()> {
        let Some(source) = self.stores[index].source else { return Ok(()) };
        let wanted = read_all(&self.client(source)?).await?;
        let standby = self.client(index)?.with_timeout(2 * SECOND);
        until("check health: a standby catches up", async || {
            sleep(SECOND).await;
            let command = self.stores[index].user.clone();
            if command.as_ref().is_none_or(testbed::Process::has_ended) {
                let has_other_past =
                    command.is_some_and(|old| old.errors().contains("--accept-new-timeline"));
                if has_other_past {
                    self.check_data(index).await?;
                    self.stores[index].data.lock().doubt();
                }
                self.start_follower(index, has_other_past);
                return Ok(false);
            }
            let Ok(found) = read_all(&standby).await else { return Ok(false) };
            let known = &self.stores[source].data.lock().writes;
            // A newer write than `wanted` shows that the command follows the present timeline.
            let is_current =
                found.len() > wanted.len() && wanted.keys().all(|key| found.contains_key(key));
            Ok(is_current && found.keys().all(|key| known.contains_key(key)))
        })
        .await?;
        self.learn_id(index).await.map(drop)
    }

    /// Loses all disks of a cluster whose status is well, and restores it from its archive.
    pub(crate) async fn lose_and_restore(&mut self, at: usize) -> Result<()> {
        self.heal().await?;
        sleep(SECOND).await;
        let Some(archived_until) = self.check_status(at).await? else { return Ok(()) };
        let (url, stores) = (self.clusters[at].archive(), self.stores_in(at, State::Active));
        stores.iter().for_each(|index| self.stop_user(*index));
        tracing::info!("fault: all disks of {} are lost", self.clusters[at].name);
        self.check_files(at)?;
        self.clusters[at].replace().await?;
        let prediction = self.predict(at, &format!("archive restore {url}")).await?;
        let mut said = self.insist(at, &format!("archive restore {url}")).await?;
        self.check_prediction(at, prediction, &said)?;
        // Soon after a gap, the command cannot prove that transactions stay whole. It prints this
        // remedy.
        if said.text.contains("that both archives have, or restore the stores separately") {
            for row in items(&said.json).iter().filter(|row| row["result"] == "failed") {
                let name = row["name"].as_str().unwrap_or_default();
                self.insist(at, &format!("archive restore {url} --store={name}")).await?;
            }
            said = self.insist(at, &format!("archive restore {url}")).await?;
        }
        ensure!(
            said.is_ok() || is_done_already(&said),
            "check health: the cluster cannot be restored: {}",
            said.text
        );
        self.allow_copies();
        for index in self.stores_in(at, State::Deleted) {
            self.stores[index].state = State::Purged;
        }
        for index in stores {
            self.stores[index].logins.doubt_after(archived_until);
            let Store { name, data, source, .. } = &self.stores[index];
            data.lock().replaced_until = elapsed();
            match revision_of(&said, name).filter(|_| source.is_none()) {
                Some(revision) => {
                    self.check_archived(index, archived_until, revision)?;
                    data.lock().cut(revision);
                }
                None => data.lock().doubt(),
            }
            let shown = self.learn_id(index).await?;
            ensure!(has_replicas(&shown), "check commands: replicas are missing: {shown}");
            self.start_tenant(index);
        }
        Ok(())
    }
}

#[testbed::test]
async fn a_rewind_never_takes_a_store_that_was_already_replaced() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 2 * SECOND, directory.path()).await?;
    let earlier_moment = async || {
        sleep(3 * SECOND).await;
        let time = Time(conclave_runtime::utc::now_ms());
        sleep(3 * SECOND).await;
        // After a checkpoint, the store and the catalog cannot upload this moment again.
        for weight in 1..50 {
            cluster.repeat("put key mistake --store=shop").await;
            cluster.repeat(&format!("store set shop --weight={weight}")).await;
        }
        sleep(3 * SECOND).await;
        format!("archive rewind {} --store=shop --at={time}", cluster.archive())
    };
    cluster.repeat("store create shop").await;
    cluster.repeat(&earlier_moment().await).await;
    let rewind = earlier_moment().await;
    std::fs::remove_dir_all(cluster.bucket())?;
    std::fs::create_dir(cluster.bucket())?;
    cluster.repeat("put key later --store=shop").await;
    sleep(6 * SECOND).await;
    let said = cluster.run(&rewind).await;
    ensure!(!said.is_ok() && said.text.contains("which store"), "{said:?}");
    Ok(())
}

#[testbed::test]
async fn a_replaced_store_keeps_its_replicas_although_nodes_are_draining() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, _) = plain::start(3, "raft", &directory).await?;
    let (file, name) = (directory.path().join("saved.db"), plain::STORE);
    cluster.must(&format!("snapshot save {} --store={name}", file.display())).await?;
    cluster.must(&format!("node drain {}", cluster.names[1])).await?;
    cluster.must(&format!("store replace {name} {}", file.display())).await?;
    let shown = cluster.run(&format!("store show {name}")).await.json;
    ensure!(has_replicas(&shown), "{shown}");
    Ok(())
}
