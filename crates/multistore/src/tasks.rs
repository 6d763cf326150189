//! Connects the tasks of [`conclave_tasks`] to this node. They move replicas and delete stores.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, StoreError};
use conclave_catalog::{self as catalog, Changed, Command, Move, Place, Situation};
use conclave_consensus::{
    ChangeError, GroupId, Membership, MembershipChange, NodeId, ReplicaId, Status,
};
use conclave_kv::{Reader, command, stores::Seal};
use conclave_platform::task::{spawn, spawn_blocking};
use conclave_replica::{Handle, ReconfigureError};
use conclave_runtime::utc;
use conclave_store::replicated::NodeParts;
use conclave_tasks::{self as tasks, Config, Error, Reason, Replica};
use tokio::time::{Instant, sleep_until};

use crate::{
    archive::Uploader,
    catalog::{Catalog, propose},
    changes::Changes,
    peer_calls::{announce_removal, ask_for_seal},
    replicas::{Hosted, HostedReplica, Repairs},
    room::Gauges,
};

/// A replica stays suspended for this further time if its removal has begun. On slow disks, the
/// removal takes many seconds. If it is stuck, the replica should serve weak reads again.
const REMOVAL_MAX: Duration = Duration::from_secs(30);
/// Minimum time between the deletion of a store and the removal of its data. An operator who
/// notices a mistake on the next day can still restore the store.
pub const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Plans the moves on a separate thread, because this takes some milliseconds if there are
/// thousands of stores.
pub(super) async fn plan_moves(situation: Arc<Situation>) -> Vec<Move> {
    match spawn_blocking(move || situation.plan()).await {
        Ok(Ok(moves)) => moves,
        failed => {
            tracing::warn!(?failed, "cannot plan where the replicas of the stores should be");
            Vec::new()
        }
    }
}

/// This node, as the tasks see it.
pub struct TaskHost {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) gauges: Arc<Gauges>,
    pub(crate) uploader: Option<Arc<Uploader>>,
}

impl TaskHost {
    /// Whether this node leads the store and has work to do for it. This check is cheap.
    pub(super) fn has_duty(&self, hosted: &HostedReplica) -> bool {
        let group = &hosted.group;
        if !group.role().serving {
            return false;
        }
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.store(group.id()));
        entry
            .is_some_and(|store| tasks::has_duty(&store, &group.reader, &group.membership.borrow()))
    }

    /// Does a part of the work for a store that this node leads. The caller repeats the call as
    /// long as there is [work to do](Self::has_duty).
    pub(super) async fn lead(&self, hosted: &HostedReplica) {
        if let Some(store) = self.catalog.group().await.reader.store(hosted.group.id()) {
            tasks::lead(self, &store).await;
        }
    }
}

impl tasks::Node for TaskHost {
    fn config(&self) -> Config {
        let config = &self.node.config;
        Config {
            member: NodeId(self.place.node),
            election_timeout: config.election_timeout,
            request_timeout: config.request_timeout(),
            repair_after: config.repair_after,
            retention: RETENTION,
            purge_pause: Duration::from_secs(600),
        }
    }

    fn unix_time(&self) -> Duration {
        utc::now()
    }

    fn change(&self, command: Command) -> BoxFuture<'_, Result<Changed, Error>> {
        Box::pin(async {
            self.catalog.change(command).await.map_err(|error| match error {
                StoreError::Refused(refusal) => refusal.into(),
                StoreError::Etcd(error) => error.into(),
                _ => EtcdError::Unhealthy.into(),
            })
        })
    }

    fn plan(&self, catalog: &catalog::Reader) -> BoxFuture<'_, Vec<Move>> {
        let figures = self.gauges.figures.lock().clone();
        Box::pin(plan_moves(Arc::new(catalog.situation(figures))))
    }

    fn replica(&self, group: GroupId) -> Option<Arc<dyn Replica>> {
        Some(self.hosted.read().get(&group)?.clone())
    }

    fn suspend(&self, group: GroupId, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(hosted) = self.hosted.read().get(&group).cloned() else { return };
            let changes = Arc::clone(&self.changes);
            let replica = Arc::downgrade(&hosted);
            let latest = until + REMOVAL_MAX;
            spawn(async move {
                sleep_until(until).await;
                if replica.upgrade().is_some_and(|hosted| hosted.is_outgoing()) {
                    sleep_until(latest).await;
                } else if let Some(hosted) = replica.upgrade() {
                    hosted.resume(latest);
                }
                changes.add(&[group]);
            });
            if let Some(backend) = hosted.suspend(latest) {
                backend.proposals_answered().await;
            }
        })
    }

    fn seal_at(&self, member: NodeId, group: GroupId, seal: Seal) -> BoxFuture<'_, Option<bool>> {
        Box::pin(ask_for_seal(&self.handle, member, group, seal))
    }

    fn archive_end(&self, group: GroupId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match &self.uploader {
                Some(uploader) => uploader.finish(group).await,
                None => true,
            }
        })
    }

    fn is_healthy_at(&self, group: GroupId, replica: catalog::Replica) -> BoxFuture<'_, bool> {
        Box::pin(self.ask_for_health(group, replica))
    }

    fn prepare_removal_at(&self, member: NodeId, group: GroupId) -> BoxFuture<'_, ()> {
        Box::pin(announce_removal(&self.handle, member, group))
    }
}

impl Replica for HostedReplica {
    fn reader(&self) -> &Reader {
        &self.group.reader
    }

    fn membership_if_led_for(&self, span: Duration) -> BoxFuture<'_, Option<Membership>> {
        let membership = || self.group.membership.borrow().clone();
        Box::pin(async move { self.group.knows_replicas(span).then(membership) })
    }

    fn status(&self) -> BoxFuture<'_, Option<Status>> {
        Box::pin(self.group.status())
    }

    fn propose(&self, command: Bytes, until: Instant) -> BoxFuture<'_, Result<Bytes, EtcdError>> {
        // A store that requires users refuses a command without a caller.
        let command = command::called_by(&command, &conclave_auth::member());
        Box::pin(propose(&self.group, command, until))
    }

    fn is_settled(&self) -> BoxFuture<'_, bool> {
        // The engine always refuses an empty change. The error is `Nothing` only if this node leads
        // the group and no other change is in progress.
        let settled = Err(ReconfigureError::Change(ChangeError::Nothing));
        Box::pin(async move { self.group.reconfigure(&[]).await == settled })
    }

    fn add_learner(&self, id: ReplicaId, node: NodeId) -> BoxFuture<'_, Result<(), Reason>> {
        Box::pin(async move { Ok(self.group.add_learner(id, node).await?) })
    }

    fn reconfigure(&self, changes: Vec<MembershipChange>) -> BoxFuture<'_, Result<(), Reason>> {
        Box::pin(async move { Ok(self.group.reconfigure(&changes).await?) })
    }
}
