//! Starts and destroys replicas until this node has exactly the replicas that the catalog lists for
//! it. The [`Steward`] decides, and this module carries out its actions.

use std::{sync::Arc, time::Duration};

use conclave_backend::BoxFuture;
use conclave_catalog::{Action, Here, Steward};
use conclave_consensus::GroupId;
use conclave_membership::has_no_data;
use conclave_storage::{LogStore as _, is_destroyed};
use conclave_store::replicated::NodeParts;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::queue::{Duty, RETRY_PAUSE};
use crate::{
    catalog::Catalog,
    importing::Imports,
    replicas::{Hosted, ReplicaError, Runner},
    tasks::TaskHost,
};

/// Maximum number of groups that the node starts or stops at the same time.
const VISITS_MAX: usize = 16;
/// Interval at which the node checks whether a store that it leads has work left. This is only a
/// fallback: a change of the catalog, the leader or the membership starts the work at once.
const FALLBACK: Duration = Duration::from_secs(300);
/// Pause before the node continues with unfinished work for a store that it leads. Such work often
/// waits for the progress of another replica.
const DUTY_TICK: Duration = Duration::from_millis(250);

/// Keeps this node's replicas equal to the catalog.
pub struct Reconciliation {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) runner: Arc<Runner>,
    pub(crate) imports: Arc<Imports>,
    pub(crate) tasks: Arc<TaskHost>,
    pub(crate) steward: Mutex<Steward>,
}

impl Duty for Reconciliation {
    fn visits_max(&self) -> usize {
        VISITS_MAX
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        (group >= conclave_catalog::FIRST).then(Instant::now)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            if !self.reconcile(group).await {
                return Some(Instant::now() + RETRY_PAUSE);
            }
            let hosted = self.hosted.read().get(&group).cloned()?;
            let pause = if self.tasks.has_duty(&hosted) { DUTY_TICK } else { FALLBACK };
            hosted.group.role().serving.then(|| Instant::now() + pause)
        })
    }
}

impl Reconciliation {
    /// Does all work that is possible for a group now: starts or destroys this node's replica, and
    /// does the work of the leader if the replica leads. Returns false if an action has failed and
    /// must be repeated.
    pub async fn reconcile(&self, group: GroupId) -> bool {
        let catalog = self.catalog.group().await;
        if self.catalog.is_outdated() {
            // `confirm_catalog` asks for another visit.
            return true;
        }
        if let Err(error) = self.imports.discard_interrupted(group).await {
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
        self.runner.update_service(group);
        let hosted = self.hosted.read().get(&group).cloned();
        if let Some(hosted) = hosted.filter(|hosted| self.tasks.has_duty(hosted)) {
            self.tasks.lead(&hosted).await;
        }
        true
    }

    /// The state of this node's replica of a group.
    fn here(&self, group: GroupId) -> Here {
        if self.hosted.has_started(group) {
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
            Action::Found { store, replica } => {
                self.runner.start_replica(&store, replica, true).await
            }
            Action::Join { store, replica } | Action::Reopen { store, replica } => {
                self.runner.start_replica(&store, replica, false).await
            }
            Action::Destroy(group) => self.runner.destroy_replica(group).await,
            Action::Forget(group) => self.runner.forget_replica(group).await,
            Action::Report(command) => Ok(self.catalog.change(command).await.map(drop)?),
        }
    }
}
