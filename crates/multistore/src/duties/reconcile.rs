//! Starts and destroys replicas until this node has exactly the replicas that the catalog lists for
//! it. The [`Steward`](conclave_catalog::Steward) decides, and this module carries out its actions.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_backend::BoxFuture;
use conclave_catalog::{Action, Here};
use conclave_consensus::GroupId;
use conclave_membership::has_no_data;
use conclave_storage::{LogStore as _, is_destroyed};
use conclave_store::storage::Mark;
use tokio::time::Instant;

use super::queue::{Duty, RETRY_PAUSE};
use crate::{
    NodeStores, ReplicaError,
    catalog::{CatalogGroup, catch_up},
};

/// Maximum number of groups that the node starts or stops at the same time.
const VISITS_MAX: usize = 16;
/// Interval at which the node checks whether a store that it leads has work left. This is only a
/// fallback: a change of the catalog, the leader or the membership starts the work at once.
const FALLBACK: Duration = Duration::from_secs(300);
/// Pause before the node continues with unfinished work for a store that it leads. Such work often
/// waits for the progress of another replica.
const DUTY_TICK: Duration = Duration::from_millis(250);

pub(super) struct Reconciliation(pub(super) Arc<NodeStores>);

impl Duty for Reconciliation {
    fn visits_max(&self) -> usize {
        VISITS_MAX
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        (group >= conclave_catalog::FIRST).then(Instant::now)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            if !self.0.visit(group).await {
                return Some(Instant::now() + RETRY_PAUSE);
            }
            let hosted = self.0.hosted.read().get(&group).cloned()?;
            let pause = if self.0.has_duty(&hosted) { DUTY_TICK } else { FALLBACK };
            hosted.group.role().serving.then(|| Instant::now() + pause)
        })
    }
}

impl NodeStores {
    /// Does all work that is possible for a group now: starts or destroys this node's replica, and
    /// does the work of the leader if the replica leads. Returns false if an action has failed and
    /// must be repeated.
    #[doc(hidden)]
    pub async fn visit(&self, group: GroupId) -> bool {
        let catalog = self.catalog().await;
        if self.is_catalog_outdated.load(Ordering::Acquire) {
            // `confirm_catalog` asks for another visit.
            return true;
        }
        if let Err(error) = self.imports.discard_interrupted(self, group).await {
            tracing::debug!(group = group.0, %error, "cannot remove an incomplete store yet");
            return false;
        }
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
        self.hosted.read().contains_key(&group) || self.repairs.has(group)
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
    pub(crate) async fn confirm_catalog(&self, catalog: &CatalogGroup) {
        if !catch_up(catalog).await {
            return;
        }
        self.knows_domain.store(true, Ordering::Release);
        self.steward.lock().confirm();
        let was_outdated = self.is_catalog_outdated.swap(false, Ordering::AcqRel);
        self.changes.add_all();
        if was_outdated {
            let (reader, current) = (&catalog.reader, catalog.reader.version());
            self.changes.wait_for(|| (reader.durable_version() >= current).then_some(())).await;
            // If the mark stays, the next start only waits for a barrier again.
            let _ = self.node.storage.damage.unmark(catalog.id(), Mark::Outdated);
        }
    }
}
