//! Starts and destroys replicas until this node has exactly the replicas that the catalog lists for
//! it. The [`Steward`](conclave_catalog::Steward) decides, and this module carries out its actions.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_catalog::{Action, Here};
use conclave_consensus::GroupId;
use conclave_membership::has_no_data;
use conclave_storage::{LogStore as _, is_destroyed};
use futures::future::join;
use tokio::{
    task::{Id, JoinSet},
    time::{MissedTickBehavior, interval},
};

use super::{
    NodeStores, ReplicaError,
    catalog::{CatalogGroup, catch_up},
};

/// Maximum number of groups that the node starts or stops at the same time.
const VISITS_MAX: usize = 16;
/// Pause before the node repeats a failed action. At the same interval, the node checks whether any
/// store that it leads has work left. This check is only a fallback: a change of the catalog or of
/// the leader triggers the work immediately.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Pause before the node continues with unfinished work for a store that it leads. Such work often
/// waits for the progress of another replica.
const DUTY_TICK: Duration = Duration::from_millis(250);

impl NodeStores {
    /// Calls `visit` for every group once after the node starts, and later for each group that has
    /// changed. Also repairs damaged replicas. Runs until the task is aborted.
    pub(super) async fn reconcile(self: Arc<Self>) {
        join(self.repair_stores(), self.visit_groups()).await;
    }

    async fn visit_groups(self: &Arc<Self>) {
        let mut pending: BTreeSet<GroupId> = self.all_groups().await;
        let mut failed = BTreeSet::new();
        let mut with_duty = BTreeSet::new();
        let mut visits = JoinSet::new();
        let mut visited: HashMap<Id, GroupId> = HashMap::new();
        let mut retry = interval(RETRY_PAUSE);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut duties = interval(DUTY_TICK);
        duties.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            while visits.len() < VISITS_MAX {
                let is_free = |group: &&GroupId| !visited.values().any(|busy| busy == *group);
                let Some(group) = pending.iter().find(is_free).copied() else { break };
                pending.remove(&group);
                let stores = Arc::clone(self);
                let visit = visits.spawn(async move { stores.visit(group).await });
                visited.insert(visit.id(), group);
            }
            tokio::select! {
                Some(ended) = visits.join_next_with_id() => {
                    let (id, is_done) = match ended {
                        Ok((id, is_done)) => (id, is_done),
                        Err(panicked) => (panicked.id(), false),
                    };
                    let Some(group) = visited.remove(&id) else { continue };
                    if !is_done {
                        failed.insert(group);
                    } else if self.hosted.read().get(&group).is_some_and(|of| self.has_duty(of)) {
                        with_duty.insert(group);
                    }
                }
                changed = self.changes.next() => {
                    pending.extend(changed.groups);
                    if changed.is_all {
                        pending.extend(self.all_groups().await);
                    }
                }
                _ = retry.tick() => {
                    pending.append(&mut failed);
                    let hosted = self.hosted.read();
                    let with_duty = hosted.iter().filter(|(_, hosted)| self.has_duty(hosted));
                    pending.extend(with_duty.map(|(group, _)| *group));
                }
                _ = duties.tick(), if !with_duty.is_empty() => pending.append(&mut with_duty),
            }
        }
    }

    /// Returns the groups of all stores that are in the catalog, in the node's write-ahead log, or
    /// in `hosted`. A replica that waits for its initial data is not in the write-ahead log yet, so
    /// this log alone is not enough.
    async fn all_groups(&self) -> BTreeSet<GroupId> {
        let catalog = self.catalog().await;
        let in_log = self.node.storage.wal.groups().into_iter();
        let listed = catalog.reader.stores().into_iter().map(|store| GroupId(store.group));
        let started: Vec<GroupId> = self.hosted.read().keys().copied().collect();
        in_log
            .chain(listed)
            .chain(started)
            .filter(|group| *group >= conclave_catalog::FIRST)
            .collect()
    }

    /// Does all work that is possible for a group now: starts or destroys this node's replica, and
    /// does the work of the leader if the replica leads. Returns false if an action has failed and
    /// must be repeated.
    #[doc(hidden)]
    pub async fn visit(&self, group: GroupId) -> bool {
        if let Err(error) = self.discard_interrupted(group).await {
            tracing::debug!(group = group.0, %error, "cannot remove an incomplete store yet");
            return false;
        }
        let catalog = self.catalog().await;
        loop {
            let listing = catalog.reader.listing(group);
            let here = self.here(group);
            // An import owns the replica's log and state. When the import ends, it asks for another
            // visit.
            if self.imports.owns(group) {
                return true;
            }
            let action = self.steward.lock().next(group, &listing, here);
            let Some(action) = action else { break };
            if let Err(error) = self.carry_out(action).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(group = group.0, error, "a change of a store's replica failed");
                return false;
            }
        }
        self.update_service(group);
        let hosted = self.hosted.read().get(&group).cloned();
        if let Some(hosted) = hosted.filter(|hosted| self.has_duty(hosted)) {
            self.lead(&hosted).await;
        }
        true
    }

    /// A replica that is too damaged to start counts as started and ended.
    pub(crate) fn has_started(&self, group: GroupId) -> bool {
        self.hosted.read().contains_key(&group) || self.maintenance.repairs.has(group)
    }

    /// The state of this node's replica of a group.
    fn here(&self, group: GroupId) -> Here {
        if self.has_started(group) {
            return Here::Started;
        }
        let log = self.node.storage.wal.state(group);
        if is_destroyed(&log) {
            Here::Destroyed
        } else if has_no_data(&log) {
            Here::Nothing
        } else {
            Here::Stopped
        }
    }

    async fn carry_out(&self, action: Action) -> Result<(), ReplicaError> {
        match action {
            Action::Found { store, replica } => self.start_replica(&store, replica, true).await,
            Action::Join { store, replica } | Action::Reopen { store, replica } => {
                self.start_replica(&store, replica, false).await
            }
            Action::Destroy(group) => self.destroy_replica(group).await,
            Action::Forget(group) => self.forget_replica(group).await,
            Action::Report(command) => Ok(self.change(command).await.map(drop)?),
        }
    }

    /// Waits until this node's catalog is up to date. After that, the node knows the DNS
    /// [domain](conclave_backend::Stores::domain) of the stores. The node can then also forget that
    /// it has destroyed its replicas of removed stores.
    pub(super) async fn confirm_catalog(&self, catalog: &CatalogGroup) {
        if !catch_up(catalog).await {
            return;
        }
        self.knows_domain.store(true, Ordering::Release);
        self.steward.lock().confirm();
        conclave_catalog::CatalogObserver::checkpointed(&*self.changes);
    }
}
