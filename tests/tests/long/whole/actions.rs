//! The everyday work of the operator. Each action changes the model as the manual promises.

use std::fs;

use anyhow::{Result, ensure};
use conclave_client::{MultiTxn, Put, Txn};
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{
    cluster::SECOND,
    drills::Drill,
    greed::GREEDY,
    model::{State, Store},
    operator::Operator,
    overloads::Overload,
    tenants::new_key,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    Delete,
    UndeleteOrPurge,
    RotateOrRevoke,
    ChangeSetting,
    EditFile,
    ApplyOldFile,
    VaryFlags,
    ChangeKeys,
    ChangeHome,
    ToggleUser,
    WriteToTwo,
    MakeMistake,
    Rewind,
    Recover,
    CopyStore,
    ReplaceBySnapshot,
    FollowOrPromote,
    LoseAndRestore,
    AdmitGreedyTenant,
    CheckStatus,
    LoseDisks,
    StopWhatMayStop,
    DrainOrUndrain,
    ReplaceNode,
    RemoveOrReplaceAtOnce,
    GrowAndShrink,
    ForceNewCluster,
    LoseKey,
    AgeCertificates,
    ChangeAuthorities,
    RestoreFromBackups,
    BeginBackups,
    ChangePlacement,
    ChangeEntrance,
    HostGuest,
    GrowTenant,
    LendPool,
    FillDisks,
    /// Runs a drill with one or two sicknesses.
    Sicken,
    Run(Drill),
}

use Action::*;

/// All actions, each with its relative frequency.
pub(crate) const WEIGHTS: &[(Action, usize)] = &[
    (Create, 4),
    (Delete, 4),
    (UndeleteOrPurge, 3),
    (RotateOrRevoke, 4),
    (ChangeSetting, 3),
    (EditFile, 4),
    (ApplyOldFile, 6),
    (VaryFlags, 1),
    (ChangeKeys, 2),
    (ChangeHome, 4),
    (ToggleUser, 3),
    (WriteToTwo, 4),
    (MakeMistake, 4),
    (Rewind, 6),
    (Recover, 2),
    (CopyStore, 2),
    (ReplaceBySnapshot, 2),
    (FollowOrPromote, 4),
    (LoseAndRestore, 2),
    (AdmitGreedyTenant, 1),
    (CheckStatus, 2),
    (LoseDisks, 1),
    (StopWhatMayStop, 3),
    (DrainOrUndrain, 4),
    (ReplaceNode, 2),
    (RemoveOrReplaceAtOnce, 2),
    (GrowAndShrink, 1),
    (ForceNewCluster, 1),
    (LoseKey, 2),
    (AgeCertificates, 1),
    (ChangeAuthorities, 1),
    (RestoreFromBackups, 1),
    (BeginBackups, 1),
    (ChangePlacement, 1),
    (ChangeEntrance, 1),
    (HostGuest, 1),
    (GrowTenant, 2),
    (LendPool, 1),
    (FillDisks, 1),
    (Sicken, 2),
    (Run(Drill::RestartAll), 1),
    (Run(Drill::RollingRestart), 1),
    (Run(Drill::ReturnFarBehind), 1),
    (Run(Drill::SlowDisks), 1),
    (Run(Drill::SlowMachines), 1),
    (Run(Drill::Overload(Overload::Flood)), 1),
    (Run(Drill::Overload(Overload::FloodAtFastNode)), 1),
    (Run(Drill::Overload(Overload::BulkLoad)), 1),
    (Run(Drill::SlowElections), 1),
    (Run(Drill::ForgetConnections), 1),
    (Run(Drill::StallConnections), 1),
    (Run(Drill::LoseNode), 1),
    (Run(Drill::LoseQuorum), 1),
];

/// Whether the administrator's certificate can write to a store.
pub(crate) fn is_open(store: &Store) -> bool {
    store.credentials.is_empty() && store.source.is_none()
}

impl Operator {
    /// Does one random thing to a cluster. An action that does not fit the stores does nothing.
    pub(crate) async fn act(&mut self, at: usize) -> Result<()> {
        let Some(store) = self.pick(at, |_| true) else { return self.create(at, false).await };
        let action = *self.random.pick(&self.actions);
        tracing::info!("action: {action:?}");
        let is_calm = self.clusters[at].was_calm_at(elapsed());
        match action {
            Create => self.create(at, false).await,
            Delete => self.delete(store).await,
            UndeleteOrPurge => self.undelete_or_purge(at).await,
            RotateOrRevoke => self.rotate_or_revoke(store).await,
            ChangeSetting => self.change_setting(store).await,
            EditFile => Box::pin(self.edit_file(at)).await,
            ApplyOldFile => Box::pin(self.apply_old_file(at)).await,
            VaryFlags => Box::pin(self.vary_flags(at)).await,
            ChangeKeys => {
                let owner = self.one_in(2).then_some(store);
                self.change_keys(at, owner).await
            }
            ChangeHome => self.change_home(at).await,
            ToggleUser if is_calm => {
                self.clusters[at].toggle_user("guest").await?;
                self.change_users(store).await
            }
            ToggleUser | WriteToTwo => self.write_to_two(at).await,
            MakeMistake => self.make_mistake(store).await,
            Rewind => self.rewind(store).await,
            Recover => {
                let recovery = *self.random.pick(&crate::whole::recoveries::ALL);
                self.recover(at, recovery).await
            }
            CopyStore => self.copy(store).await,
            ReplaceBySnapshot => self.replace_by_snapshot(store).await,
            FollowOrPromote => self.follow_or_promote(store).await,
            LoseAndRestore => self.lose_and_restore(at).await,
            AdmitGreedyTenant if is_calm && !self.done.contains_key(GREEDY) => {
                self.admit_greedy_tenant(at).await
            }
            AdmitGreedyTenant | CheckStatus => self.check_status(at).await.map(drop),
            LoseDisks => Box::pin(self.lose_disks(store)).await,
            StopWhatMayStop => Box::pin(self.stop_what_may_stop(at)).await,
            DrainOrUndrain => self.drain_or_undrain(at).await,
            ReplaceNode => Box::pin(self.replace_any_node(at)).await,
            RemoveOrReplaceAtOnce => Box::pin(self.remove_or_replace_at_once(at)).await,
            GrowAndShrink => Box::pin(self.grow_and_shrink(at)).await,
            ForceNewCluster => Box::pin(self.force_new_cluster(at)).await,
            LoseKey => Box::pin(self.lose_any_key(at)).await,
            AgeCertificates => Box::pin(self.age_certificates(at)).await,
            ChangeAuthorities => Box::pin(self.change_authorities(at)).await,
            RestoreFromBackups => Box::pin(self.restore_from_backups(at)).await,
            BeginBackups => Box::pin(self.begin_backups(at)).await,
            ChangePlacement => Box::pin(self.change_placement(at)).await,
            ChangeEntrance => Box::pin(self.change_entrance(at)).await,
            HostGuest => Box::pin(self.host_guest(at)).await,
            GrowTenant => Box::pin(self.grow_tenant(store)).await,
            LendPool => Box::pin(self.lend_pool(store)).await,
            FillDisks => Box::pin(self.fill_disks(at)).await,
            Sicken => {
                let drills = [
                    Drill::SickTwice,
                    Drill::Sick(*self.random.pick(&crate::whole::sickness::ALL)),
                ];
                let drill = *self.random.pick(&drills);
                self.run_once(at, action, drill).await
            }
            Run(drill) => self.run_once(at, action, drill).await,
        }
    }

    /// A drill takes as long as several rounds, so each run of it lowers its weight.
    async fn run_once(&mut self, at: usize, action: Action, drill: Drill) -> Result<()> {
        if let Some(index) = self.actions.iter().position(|other| *other == action) {
            self.actions.remove(index);
        }
        if drill == Drill::Overload(Overload::BulkLoad) {
            // The drill makes the disks far slower. A log that remembers the bandwidth of an
            // earlier load would admit all writers once, as docs/operations/limits.md says.
            sleep(60 * SECOND).await;
        }
        let engine = self.random.pick(&["raft", "paxos"]);
        self.drill(at, drill, engine).await
    }

    pub(crate) async fn create(&mut self, at: usize, is_protected: bool) -> Result<()> {
        let Some(name) = self.free_name(at) else { return Ok(()) };
        let mut words =
            format!("store create {name} --engine={}", self.random.pick(&["raft", "paxos"]));
        let credentials = Vec::from_iter((is_protected || self.one_in(3)).then(|| self.new_path()));
        words.extend(credentials.iter().map(|path| format!(" --credentials={}", path.display())));
        self.insist(at, &words).await?;
        self.add(Store { name, cluster: at, credentials, ..Store::default() }).await
    }

    /// Whether a standby follows this store.
    pub(crate) fn is_source(&self, index: usize) -> bool {
        self.stores.iter().any(|other| other.source == Some(index) && other.state != State::Purged)
    }

    /// Deletes a store that is in use. After the refusal, stops the tenant or gives it up.
    pub(crate) async fn delete(&mut self, index: usize) -> Result<()> {
        if self.is_source(index) {
            return Ok(());
        }
        let Store { cluster, ref name, ref credentials, .. } = self.stores[index];
        let mut words = format!("store delete {name}");
        let give_up = format!("--give-up={name}");
        // The clients of a silent member cause only a warning.
        if !credentials.is_empty() && self.clusters[cluster].was_calm_at(elapsed()) {
            self.await_work(index).await;
            let said = self.dare(cluster, &words).await?;
            ensure!(
                !said.is_ok() && said.text.contains(&give_up),
                "check access: a tenant at work loses its store: {said:?}"
            );
        }
        if self.one_in(2) {
            self.stop_user(index);
        } else {
            words += &format!(" {give_up}");
        }
        self.insist(cluster, &words).await?;
        self.stop_user(index);
        self.stores[index].state = State::Deleted;
        Ok(())
    }

    async fn undelete_or_purge(&mut self, at: usize) -> Result<()> {
        let Some(index) = self.any(&self.stores_in(at, State::Deleted)) else { return Ok(()) };
        if self.one_in(2) {
            return self.undelete(index).await;
        }
        self.insist(at, &format!("store purge {}", self.stores[index].id)).await?;
        self.stores[index].state = State::Purged;
        Ok(())
    }

    pub(crate) async fn undelete(&mut self, index: usize) -> Result<()> {
        let Store { cluster: at, id, .. } = self.stores[index];
        let Some(name) = self.free_name(at) else { return Ok(()) };
        self.insist(at, &format!("store undelete {id} --new-name={name}")).await?;
        let store = &mut self.stores[index];
        (store.name, store.state, store.since) = (name, State::Active, elapsed());
        // Nodes may have left meanwhile.
        self.refresh(index).await?;
        self.start_tenant(index);
        Ok(())
    }

    pub(crate) async fn rotate_or_revoke(&mut self, index: usize) -> Result<()> {
        let new = self.new_path();
        let Store { cluster, ref name, ref credentials, .. } = self.stores[index];
        if let [_, newer] = &credentials[..] {
            let words = format!("store revoke {name} --except={}/authority.crt", newer.display());
            self.insist(cluster, &words).await?;
            let store = &mut self.stores[index];
            store.revoked.push(store.credentials.remove(0));
        } else if !credentials.is_empty() {
            self.insist(cluster, &format!("store rotate {name} --credentials={}", new.display()))
                .await?;
            self.stores[index].credentials.push(new);
            self.start_tenant(index);
        }
        Ok(())
    }

    /// Lets a store serve the clients of another one, or ends this.
    pub(crate) async fn change_home(&mut self, at: usize) -> Result<()> {
        self.create(at, true).await?;
        let Some(index) = self.pick(at, |it| !it.credentials.is_empty()) else { return Ok(()) };
        let id = self.stores[index].id;
        let fits = |it: &Store| !it.credentials.is_empty() && it.home.is_none() && it.id != id;
        if self.pick(at, fits).is_none() {
            self.create(at, true).await?;
        }
        let home = self.pick(at, fits).filter(|home| Some(*home) != self.stores[index].home);
        let name = home.map_or("", |home| &self.stores[home].name);
        let words = format!("store set {} --clients-of={name}", self.stores[index].name);
        self.insist(at, &words).await?;
        self.stores[index].home = home;
        Ok(())
    }

    /// Gives a store, or else the cluster, a new public key. Later restores must cross the change.
    pub(crate) async fn change_keys(&mut self, cluster: usize, store: Option<usize>) -> Result<()> {
        let key = self.clusters[cluster].new_key()?;
        let words = if let Some(index) = store {
            self.stores[index].has_recipients = true;
            format!("store set {} --archive-recipient={key}", self.stores[index].name)
        } else {
            self.clusters[cluster].has_recipients = true;
            format!("archive encrypt {key}")
        };
        let said = self.insist(cluster, &words).await?;
        ensure!(said.is_ok(), "check commands: the keys do not change: {}", said.text);
        let listed = self.clusters[cluster].run("store list").await;
        ensure!(
            !listed.is_ok() || listed.text.contains(&key),
            "check commands: the key is not set"
        );
        self.plant_secrets(cluster).await
    }

    async fn change_setting(&mut self, index: usize) -> Result<()> {
        let Store { cluster, ref name, .. } = self.stores[index];
        let weight = self.random.between(1, 9);
        self.insist(cluster, &format!("store set {name} --weight={weight} --compaction=20s"))
            .await?;
        let shown = self.learn_id(index).await?;
        ensure!(shown["weight"] == weight, "check commands: the weight is not set");
        Ok(())
    }

    /// Writes the same key to two stores, in one transaction.
    async fn write_to_two(&mut self, at: usize) -> Result<()> {
        let Some(one) = self.pick(at, is_open) else { return Ok(()) };
        let id = self.stores[one].id;
        let Some(other) = self.pick(at, |store| is_open(store) && store.id != id) else {
            return Ok(());
        };
        let (root, key, mut both) =
            (self.clusters[at].client(None)?, new_key("both"), MultiTxn::new());
        let stores = [&self.stores[one], &self.stores[other]];
        for store in stores {
            store.data.lock().begin(&key);
            both = both.part(
                &root.in_store(&store.name)?,
                Txn::new().then(Put::new(key.clone(), key.clone())),
            );
        }
        for (store, part) in
            stores.iter().zip(both.run().await.map(|done| done.parts).unwrap_or_default())
        {
            store.data.lock().confirm(&key, part.revision.0);
        }
        Ok(())
    }

    /// Runs a command with a wrong cluster, name or file. The model stays as it is.
    async fn make_mistake(&mut self, index: usize) -> Result<()> {
        let (at, name, file) =
            (self.stores[index].cluster, self.stores[index].name.clone(), self.new_path());
        let (own, other) = (self.clusters[at].archive(), self.clusters[1 - at].archive());
        fs::write(&file, "stores: []")?;
        let (file, free) =
            (file.display(), self.free_name(at).unwrap_or_else(|| "spare".to_owned()));
        let mut mistakes = vec![
            format!("store create {name}"),
            format!("store create {free} --snapshot={file}"),
            format!("store purge {}", self.stores[index].id),
            format!("store set {name} --clients-of={name}"),
            format!("store create {free} --clients-of=absent"),
            format!("store replace {name} {file}"),
            format!("store apply -f {file} --prune"),
            format!("archive rewind {other} --store={name} --at=latest"),
            format!("archive rewind {own} --store={name} --at=2001-01-01T00:00:00Z"),
            format!("archive restore {other}"),
            format!("archive restore {own}"),
        ];
        for store in self.stores.iter().filter(|store| store.cluster == at) {
            for used in store.credentials.iter().chain(&store.revoked) {
                mistakes.push(format!("store create {free} --credentials={}", used.display()));
            }
        }
        let words = self.random.pick(&mistakes).clone();
        ensure!(!self.attempt(at, &words).await.is_ok(), "check commands: `{words}` succeeds");
        Ok(())
    }
}
