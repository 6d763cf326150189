//! Lets cross-store transactions access this node's replicas, including the replicas of deleted
//! stores.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_across::InTransactions;
use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, Replica, Replicas, ServedStore};
use conclave_catalog::{DEFAULT, DEFAULT_NAME, State, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::{Reader, StoreObserver};
use conclave_membership::{RegistryChanges, group::Group};
use conclave_store::replicated::ReplicatedBackend;
use tokio::time::{Instant, timeout};

use crate::{
    catalog::{catch_up, propose},
    locator::Locator,
};

/// Receives the changes of the store `default`.
#[derive(Debug)]
pub struct DefaultObserver {
    /// Learns of changes in the list of members.
    pub registry: RegistryChanges,
    /// Learns whether the store takes part in transactions across stores.
    pub in_transactions: Arc<InTransactions>,
}

impl StoreObserver for DefaultObserver {
    fn nodes_changed(&self) {
        self.registry.nodes_changed();
    }

    fn stores_changed(&self) {
        self.registry.stores_changed();
    }

    fn transactions_pending(&self) {
        self.in_transactions.add(DEFAULT);
    }
}

/// This node's replica of a store.
struct NodeReplica {
    group: Group,
    backend: Option<Arc<ReplicatedBackend>>,
    can_serve: bool,
    request_timeout: Duration,
    /// The id of this node.
    node: NodeId,
}

impl Replica for NodeReplica {
    fn store_id(&self) -> u64 {
        self.group.id().0
    }

    fn backend(&self) -> Option<Arc<dyn ServedStore>> {
        self.backend.clone().map(|backend| backend as _)
    }

    fn takes_commands(&self) -> bool {
        self.can_serve
    }

    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, EtcdError>> {
        Box::pin(async move {
            let _proposal = self.backend.as_ref().and_then(|backend| backend.begin_proposal());
            if !self.group.load().await {
                return Err(EtcdError::Stopped);
            }
            propose(&self.group, command, Instant::now() + self.request_timeout).await
        })
    }

    fn catch_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let _ = timeout(self.request_timeout, catch_up(&self.group)).await;
        })
    }

    fn reader(&self) -> &Reader {
        &self.group.reader
    }

    fn leads(&self) -> bool {
        self.group.role().serving
    }

    fn has_leader(&self) -> bool {
        let role = self.group.role();
        role.serving || role.leader.is_some_and(|leader| leader != self.node)
    }
}

impl Locator {
    fn listed(&self, store: u64) -> Option<Arc<Store>> {
        self.catalog.get()?.reader.store(GroupId(store))
    }

    fn running_replica(&self, id: GroupId) -> Option<NodeReplica> {
        let (request_timeout, node) = (self.node.config.request_timeout(), NodeId(self.place.node));
        if id == DEFAULT {
            let backend = Arc::clone(&self.default);
            let group = backend.store.group.clone();
            return Some(NodeReplica {
                group,
                backend: Some(backend),
                can_serve: true,
                request_timeout,
                node,
            });
        }
        let hosted = self.hosted.read().get(&id).filter(|hosted| hosted.runs()).cloned()?;
        let (group, backend) = (hosted.group.clone(), hosted.backend());
        Some(NodeReplica { group, backend, can_serve: hosted.can_serve(), request_timeout, node })
    }
}

impl Replicas for Locator {
    fn name(&self, store: u64) -> Option<String> {
        if store == DEFAULT.0 {
            return Some(DEFAULT_NAME.to_owned());
        }
        self.listed(store).map(|store| store.name.clone())
    }

    fn replica(&self, store: u64) -> Option<Arc<dyn Replica>> {
        self.running_replica(GroupId(store)).map(|replica| Arc::new(replica) as _)
    }

    fn elsewhere(&self, store: u64) -> Vec<u64> {
        self.listed(store).map(|store| self.other_servers(&store)).unwrap_or_default()
    }

    fn is_deleted(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_active =
                || self.listed(store).is_some_and(|store| store.state() == State::Active);
            store != DEFAULT.0
                && !is_active()
                && self.catalog.barrier().await.is_ok()
                && !is_active()
        })
    }

    fn is_removed(&self, store: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            store != DEFAULT.0
                && self.catalog.barrier().await.is_ok()
                && self.listed(store).is_none()
        })
    }

    fn in_transactions(&self) -> Vec<Arc<dyn Replica>> {
        let busy = self.changes.in_transactions.retain(|group| {
            self.running_replica(group).is_some_and(|of| of.group.reader.is_in_transactions())
        });
        busy.into_iter().filter_map(|group| self.replica(group.0)).collect()
    }

    fn transactions_begin(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.changes.in_transactions.added())
    }
}
