//! What the uploads need from the node on which they run.

use std::time::Duration;

use conclave_catalog::Encryption;
use conclave_consensus::{Entry, GroupId, Membership, NodeId, Slot, SlotRange};
use futures::{channel::oneshot, future::BoxFuture};

use super::{Answer, Notice};
use crate::{BucketError, HistoryId};

/// A node's access to the catalog, to its replicas, and to the other members. Each future can wait
/// forever.
pub trait Node: Send + Sync {
    /// The id of the node.
    fn id(&self) -> NodeId;

    /// The members of the cluster.
    fn members(&self) -> Vec<NodeId>;

    /// The id of the cluster's history. `None` until the node's catalog is up to date and has one.
    fn history(&self) -> Option<HistoryId>;

    /// Gives the cluster a new random history, if `old` is still the current one.
    fn replace_history(&self, old: HistoryId) -> BoxFuture<'_, ()>;

    /// How a group is archived. `None` if it has no archive, or is purged.
    fn policy(&self, group: GroupId) -> Option<Policy>;

    /// The leader that this node's replica follows. The result is this node only if it has applied
    /// all entries of earlier leaders.
    fn leader(&self, group: GroupId) -> Option<NodeId>;

    /// The membership of a group, as this node's replica knows it.
    fn membership(&self, group: GroupId) -> Option<Membership>;

    /// Waits until this node has applied all committed entries. Returns false if that fails.
    fn barrier(&self, group: GroupId) -> BoxFuture<'_, bool>;

    /// Lets another member call [`Archiver::answer`](super::Archiver::answer).
    fn ask(&self, member: NodeId, notice: Notice) -> BoxFuture<'_, Option<Answer>>;

    /// Reads the first entries of an applied range from the log. The result is empty if the log no
    /// longer has them.
    fn logged(
        &self,
        group: GroupId,
        range: SlotRange,
        bytes_max: usize,
    ) -> BoxFuture<'_, Vec<Entry>>;

    /// Runs work that reads the disk or compresses data, at the group's cost.
    fn work(&self, group: GroupId, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()>;

    /// How far back the archive of a group must reach, by the present settings of all members.
    /// `None` if nothing may expire now. The uploads ask this before they delete objects, because
    /// [`Policy::keep`] can be outdated. The default suits members that always agree.
    fn confirm_keep(&self, group: GroupId) -> BoxFuture<'_, Option<Duration>> {
        Box::pin(async move { Some(self.policy(group)?.keep) })
    }

    /// How a group is encrypted. `None` if the group is purged. The default has no recipients.
    fn encryption(&self, _group: GroupId) -> Option<Encryption> {
        Some(Encryption::default())
    }

    /// The last slot that this node knows to be chosen. The default suits a node that applies each
    /// entry at once.
    fn chosen(&self, _group: GroupId) -> Slot {
        Slot(0)
    }

    /// Tries to commit a command without an effect.
    fn advance(&self, _group: GroupId) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// How a group is archived.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// The name of the store. The catalog needs none.
    pub name: String,
    /// The time between two uploads.
    pub interval: Duration,
    /// How far back the group can be restored.
    pub keep: Duration,
    /// The version of [`Node::encryption`].
    pub keys_version: u64,
}

impl Policy {
    /// Creates a policy.
    #[must_use]
    pub fn new(name: impl Into<String>, interval: Duration, keep: Duration) -> Self {
        Self { name: name.into(), interval, keep, keys_version: 0 }
    }
}

/// Like [`Node::work`], for work with a result.
pub(super) async fn compute<T: Send + 'static>(
    node: &dyn Node,
    group: GroupId,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BucketError> {
    let (send, result) = oneshot::channel();
    node.work(group, Box::new(move || drop(send.send(work())))).await;
    result.await.map_err(|_| BucketError::new("the node could not prepare an upload"))
}
