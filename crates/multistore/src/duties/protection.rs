//! Gives the catalog its first recipients, and finds the recipients for a back-up.
//!
//! The first recipients come from a member's flag, or from the snapshot from which the cluster was
//! restored. The catalog can take them only when all members run. Until then, a member without
//! recipients asks the others for theirs before it writes clear text.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use conclave_backend::StoreError;
use conclave_catalog::{ClusterChange, DEFAULT, revocation};
use conclave_consensus::{GroupId, NodeId};
use conclave_datadir::snapshot_file::Protection;
use conclave_membership::{
    calls::{self, Call, Field},
    group::Group,
};
use conclave_platform::Backoff;
use conclave_platform::task::spawn_blocking;
use conclave_store::{
    backups::{BackupError, Keys},
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{
    Local,
    backups::{CATCH_UP_MAX, apply_all},
};
use crate::{catalog::Catalog, settings::Editor};

/// Maximum time to wait for the recipients of another member.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to change the catalog.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of revoked keys in one change of the catalog.
const REVOCATIONS_MAX: usize = 32;

/// Asks a member for the recipients of the cluster.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Question {}

#[derive(Clone, PartialEq, prost::Message)]
struct Answer {
    #[prost(string, tag = "10")]
    recipients: String,
}

impl Call for Question {
    const FIELD: Field = Field::Archive;
    const NUMBER: u32 = 41;
    type Answer = Answer;
}

/// What a restore has left in the data directory. The start of the node has checked the file.
async fn restored(node: &NodeParts) -> Protection {
    let data_dir = node.config.data_dir.clone();
    let reading = spawn_blocking(move || Protection::pending(&data_dir).unwrap_or_default());
    reading.await.unwrap_or_default()
}

/// The recipients for a cluster whose catalog has none. Empty if no member knows any.
async fn first_recipients(node: &NodeParts, default: &Group, restored: &Protection) -> String {
    let own = [&*node.config.archive_recipients, restored.recipients()];
    if let Some(own) = own.into_iter().find(|keys| !keys.is_empty()) {
        return own.to_owned();
    }
    let mut others: BTreeSet<NodeId> =
        default.membership.borrow().nodes.values().copied().collect();
    for member in node.members.silent().chain([node.members.identity().member_id]) {
        others.remove(&NodeId(member));
    }
    let ask = |member| timeout(ANSWER_MAX, calls::ask(&default.handle, member, &Question {}));
    let answers = join_all(others.into_iter().map(ask)).await.into_iter().flatten().flatten();
    answers.map(|answer| answer.recipients).find(|keys| !keys.is_empty()).unwrap_or_default()
}

impl Local {
    /// The keys for a back-up. A store needs back-ups while the catalog has no quorum too, so the
    /// last known keys apply then.
    pub(super) async fn backup_keys(&self, group: GroupId) -> Result<Keys, BackupError> {
        let default = &self.default.store.group;
        // This comes first, because the file goes when the catalog has its contents.
        let restored = restored(&self.node).await;
        let may_have_keys = || !default.reader.catalog_founders().is_empty();
        let mut is_confirmed = !may_have_keys() && apply_all(default).await.is_ok();
        if may_have_keys() {
            let catalog = timeout(CATCH_UP_MAX, self.catalog.group()).await;
            let catalog = catalog.map_err(|_| BackupError::Behind)?;
            is_confirmed = apply_all(catalog).await.is_ok();
            if !is_confirmed && catalog.reader.version() == 0 {
                return Err(BackupError::Behind);
            }
        }
        let catalog = self.catalog.get().map(|catalog| &catalog.reader);
        let mut protection = catalog.map(|it| Protection::of(it, group)).unwrap_or_default();
        // A purge removes the store's own recipients.
        if group != DEFAULT && catalog.is_none_or(|catalog| catalog.store(group).is_none()) {
            return Err(BackupError::Behind);
        }
        if group == DEFAULT {
            protection.revoke(&restored.revoked_keys());
        }
        if protection.cluster_recipients.is_empty() {
            protection.cluster_recipients = first_recipients(&self.node, default, &restored).await;
        }
        let data_dir = self.node.config.data_dir.clone();
        Ok(Keys { protection, is_unconfirmed: !is_confirmed, data_dir })
    }
}

/// Brings the first recipients and the restored revocations into the catalog.
pub(crate) struct Recipients {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) editor: Arc<Editor>,
}

impl Recipients {
    /// Begins to tell other members the recipients that this member knows.
    pub(crate) fn add_routes(self: &Arc<Self>, router: &PeerRouter) {
        router.route(self, |own, Question {}, respond| {
            let known = own.catalog.get().map(|catalog| catalog.reader.encryption(DEFAULT));
            let known = known.map(|keys| keys.recipients).filter(|keys| !keys.is_empty());
            let recipients = known.unwrap_or_else(|| own.node.config.archive_recipients.clone());
            calls::reply(respond, &Answer { recipients });
        });
    }

    /// Ends when the catalog has what this member's flag and its restored snapshot protect.
    pub(crate) async fn record_own_protection(self: Arc<Self>) {
        if self.node.config.archive_recipients.is_empty()
            && restored(&self.node).await == Protection::default()
        {
            return;
        }
        let mut backoff = Backoff::centered(crate::PAUSE, PAUSE_MAX);
        while let Err(error) = self.record_protection().await {
            tracing::debug!(%error, "the catalog cannot take the recipients yet");
            sleep(backoff.pause()).await;
        }
        let data_dir = self.node.config.data_dir.clone();
        // A file that stays has no effect at the next start.
        let _ = spawn_blocking(move || Protection::default().set_pending(&data_dir)).await;
    }

    /// Adds the first recipients and the restored revocations to the catalog, if it lacks them.
    pub(crate) async fn record_protection(&self) -> Result<(), StoreError> {
        let restored = restored(&self.node).await;
        self.catalog.require().await?;
        let catalog = &self.catalog.barrier().await?.reader;
        if catalog.encryption(DEFAULT).recipients.is_empty() {
            let mut change = ClusterChange::default();
            change.archive_recipients =
                first_recipients(&self.node, &self.default.store.group, &restored).await;
            if !change.archive_recipients.is_empty() {
                self.editor.set_cluster(change).await?;
            }
        }
        let (known, mut missing) = (catalog.revoked_keys(), restored.revoked_keys());
        missing.retain(|key| !known.contains(key));
        for keys in missing.chunks(REVOCATIONS_MAX) {
            let mut change = ClusterChange::default();
            change.restore = keys.iter().copied().map(revocation).collect();
            self.editor.set_cluster(change).await?;
        }
        Ok(())
    }
}
