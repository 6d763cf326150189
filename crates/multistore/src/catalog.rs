//! Runs this node's replica of the catalog.
//!
//! The *catalog* is a group that lists all stores except `default`. It also lists the replicas of
//! each store. The *founders* of the catalog are the nodes that were cluster members when the
//! catalog was created. The store `default` holds the list of founders. All founders start their
//! replicas with the same initial membership. Any other node starts an empty replica, which the
//! catalog's leader then adds to the group.
//!
//! Each node knows the id of its catalog replica in advance, because it derives the id from its
//! replica id in `default`.

mod entries;
mod start;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, CatalogView, StoreError};
use conclave_catalog::{CATALOG, Changed, Command, Node, Reader, Refusal, read_amendment_reply};
use conclave_membership::group::Group;
use conclave_replica::{BarrierError, ProposeError};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{PAUSE, changes::Changes, replicas::Repairs};

pub(crate) use self::{entries::Purpose, start::CatalogStart};

/// The group of the catalog on this node.
pub(crate) type CatalogGroup = Group<Reader>;

/// Waits until this node's state contains every change that was acknowledged before the call.
/// Returns false if this node's replica of the group has ended.
pub(crate) async fn catch_up<R>(group: &Group<R>) -> bool {
    loop {
        match group.read_barrier().await {
            Ok(()) => return true,
            Err(BarrierError::Busy) => sleep(PAUSE).await,
            Err(BarrierError::NoGroup | BarrierError::Stopped) => return false,
        }
    }
}

/// This node's replica of the catalog, from the start of the node on.
pub struct Catalog {
    node: Arc<NodeParts>,
    default: Arc<ReplicatedBackend>,
    changes: Arc<Changes>,
    repairs: Arc<Repairs>,
    /// Empty until the replica has started.
    group: OnceLock<CatalogGroup>,
    /// Whether this node knows the current DNS domain of the stores' host names. False from the
    /// node's start until its catalog is up to date.
    knows_domain: AtomicBool,
    /// Whether the catalog has the mark `Outdated`, and has passed no barrier yet. Such a catalog
    /// can list replicas that this node has destroyed and forgotten. If they started again, they
    /// could vote twice.
    is_outdated: AtomicBool,
    /// The slot of the last change that the catalog's log had at the start.
    tail_end: AtomicU64,
}

impl Catalog {
    pub(crate) fn new(
        node: &Arc<NodeParts>,
        default: &Arc<ReplicatedBackend>,
        changes: &Arc<Changes>,
        repairs: &Arc<Repairs>,
    ) -> Arc<Self> {
        part!(Self: node, default, changes, repairs; group, knows_domain, is_outdated, tail_end)
    }

    /// The catalog's group, if this node runs its replica.
    pub fn get(&self) -> Option<&CatalogGroup> {
        self.group.get()
    }

    /// Whether a barrier since the node's start has confirmed the catalog, or that there is none.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.knows_domain.load(Ordering::Acquire)
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Acquire)
    }

    /// Waits until this node runs its replica of the catalog, and returns the catalog's group.
    pub async fn group(&self) -> &CatalogGroup {
        self.changes.wait_for(|| self.get()).await
    }

    /// Lets the cluster found its catalog if it has none. An existing catalog is enough at any
    /// feature level, so that the operator can drain a member that is down.
    pub(crate) async fn require(&self) -> Result<(), StoreError> {
        if self.default.store.group.reader.catalog_founders().is_empty() {
            self.node.features.require_base_level().await?;
        }
        Ok(())
    }

    /// Changes the catalog. Returns after this node has applied the change.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if the catalog refuses the change, and [`StoreError::Etcd`] if there
    /// is no answer in time.
    pub async fn change(&self, command: Command) -> Result<Changed, StoreError> {
        self.propose_change(command.encode()).await
    }

    /// Like [`change`](Self::change), for an encoded command or amendment.
    pub(crate) async fn propose_change(&self, command: Bytes) -> Result<Changed, StoreError> {
        let deadline = Instant::now() + self.node.config.request_timeout();
        let late = |_| StoreError::Etcd(EtcdError::Timeout);
        let catalog = timeout_at(deadline, self.group()).await.map_err(late)?;
        let reply = retry(deadline, || catalog.propose(command.clone())).await?;
        Ok(read_amendment_reply(&reply)?)
    }

    /// Waits for a read barrier in the store `default`, so that this node's replica of that store
    /// is up to date. That store holds the list of the cluster's members. After the call, this node
    /// knows every member that an earlier leader of the catalog knew. Without the barrier, the
    /// catalog's leader could have an old list, and could remove a new member from the catalog.
    ///
    /// To compare the catalog with the list of members, read the catalog first, and then call this
    /// function. If you read the catalog after the call, it could contain a member that joined
    /// after the barrier. That member could still be missing from this node's list.
    pub(crate) async fn default_barrier(&self) -> Result<(), EtcdError> {
        let barrier = self.default.store.group.read_barrier();
        match timeout(self.node.config.request_timeout(), barrier).await {
            Ok(outcome) => outcome.map_err(|_| EtcdError::Stopped),
            Err(_) => Err(EtcdError::Timeout),
        }
    }

    /// Waits until this node's catalog shows every change that was acknowledged before the call.
    pub(crate) async fn barrier(&self) -> Result<&CatalogGroup, EtcdError> {
        let barrier = async {
            let catalog = self.group().await;
            if catch_up(catalog).await { Ok(catalog) } else { Err(EtcdError::Stopped) }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, barrier).await.unwrap_or(Err(EtcdError::Timeout))
    }

    /// Returns the catalog, after this node has applied all changes that were acknowledged before
    /// the call. Returns `None` if the cluster has no catalog.
    pub(crate) async fn current(&self) -> Result<Option<&CatalogGroup>, EtcdError> {
        if self.get().is_none() {
            self.default_barrier().await?;
            if self.default.store.group.reader.catalog_founders().is_empty() {
                return Ok(None);
            }
        }
        self.barrier().await.map(Some)
    }

    /// Waits until the revoked keys may differ from those of the version `seen`. Returns the new
    /// version and its keys.
    pub async fn revoked_keys_after(&self, seen: u64) -> (u64, Vec<[u8; 32]>) {
        let reader = &self.group().await.reader;
        let changed = || Some(reader.authorities_version()).filter(|version| *version != seen);
        (self.changes.wait_for(changed).await, reader.revoked_keys())
    }

    /// Changes a node's entry in the catalog, or creates the entry.
    pub(crate) async fn mark(
        &self,
        id: u64,
        change: impl Fn(Node) -> Node,
    ) -> Result<(), EtcdError> {
        let catalog = self.group().await;
        loop {
            let known = catalog.reader.nodes().into_iter().find(|node| node.id == id);
            let wanted = change(known.clone().unwrap_or(Node { id, ..Node::default() }));
            if known.as_ref() == Some(&wanted) {
                return Ok(());
            }
            match self.change(Command::SetNode(wanted)).await {
                Ok(_) | Err(StoreError::Refused(Refusal::Outdated)) => {}
                Err(StoreError::Etcd(error)) => return Err(error),
                Err(_) => return Err(EtcdError::Unhealthy),
            }
        }
    }
}

impl CatalogView for Catalog {
    fn reader(&self) -> Option<&Reader> {
        self.get().map(|catalog| &catalog.reader)
    }

    fn version(&self) -> u64 {
        self.get().map_or(0, |catalog| catalog.reader.version())
    }

    fn domain(&self) -> Option<Arc<str>> {
        self.get()?.reader.domain()
    }

    fn knows_domain(&self) -> bool {
        self.is_confirmed()
    }

    fn admits(&self, store: &str, client: &[String]) -> bool {
        self.get().is_none_or(|catalog| catalog.reader.admits(store, client))
    }

    fn is_undecided(&self) -> bool {
        let has_replayed =
            |catalog: &CatalogGroup| catalog.applied().0 >= self.tail_end.load(Ordering::Acquire);
        !self.knows_domain() && !self.get().is_some_and(has_replayed)
    }

    fn is_damaged(&self) -> bool {
        self.get().is_none() && self.repairs.has(CATALOG)
    }

    fn check(&self) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async { self.barrier().await.map(drop) })
    }
}

/// Proposes a command to a store. See [`retry`].
pub(crate) async fn propose(
    store: &Group,
    command: Bytes,
    deadline: Instant,
) -> Result<Bytes, EtcdError> {
    retry(deadline, || store.propose(command.clone())).await
}

/// Calls `propose`. After an error, retries until the deadline, but only if the command certainly
/// had no effect.
async fn retry<F>(deadline: Instant, propose: impl Fn() -> F) -> Result<Bytes, EtcdError>
where
    F: Future<Output = Result<Bytes, ProposeError>>,
{
    loop {
        match timeout_at(deadline, propose()).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(ProposeError::TooLarge)) => return Err(EtcdError::RequestTooLarge),
            Ok(Err(ProposeError::Unknown)) => return Err(EtcdError::TimeoutDueToLeaderFail),
            Ok(Err(ProposeError::Stopped | ProposeError::NoGroup)) => {
                return Err(EtcdError::Stopped);
            }
            Ok(Err(ProposeError::Busy | ProposeError::NoLeader | ProposeError::LeaderChanged)) => {
                sleep(PAUSE).await;
            }
            Err(_) => return Err(EtcdError::Timeout),
        }
    }
}
