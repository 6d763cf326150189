//! Finds the replica that serves a store: on this node, or on another member.

use std::{future::ready, io, sync::Arc};

use conclave_backend::{
    BoxFuture, CatalogView, NodeAdmin, NodeHealth, Replicas, ServedStore, StoreAdmin, StoreError,
    Stores, Uploads, fitness::Verdicts,
};
use conclave_catalog::{DEFAULT_NAME, Place, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use conclave_transport::Stream;
use tokio::sync::watch;

use crate::{
    NodeStores,
    catalog::Catalog,
    changes::Changes,
    fitness::Fitness,
    replicas::{Hosted, has_replica},
};

/// Finds the replicas of stores.
pub(crate) struct Locator {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) fitness: Arc<Fitness>,
}

impl Locator {
    /// The other members that may serve a store, in the order in which this node asks them.
    pub(super) fn other_servers(&self, store: &Store) -> Vec<u64> {
        let mut members = store.served_elsewhere(self.place.node);
        members
            .sort_by_cached_key(|member| self.fitness.verdicts.borrow().of(*member, store.group));
        // New replicas serve before the catalog shows this. If they are a quorum, they can be the
        // only ones that serve.
        let arriving = store.replicas.iter().filter(|replica| store.arriving.contains(&replica.id));
        if 2 * arriving.clone().count() > store.replicas.len() {
            for replica in arriving {
                if replica.node != self.place.node && !members.contains(&replica.node) {
                    members.push(replica.node);
                }
            }
        }
        members
    }

    async fn open_store(&self, name: &str) -> Result<Arc<dyn ServedStore>, StoreError> {
        if name == DEFAULT_NAME {
            return Ok(Arc::clone(&self.default) as _);
        }
        self.catalog.entry_to_use(name).await?;
        let find = || {
            let catalog = &self.catalog.get()?.reader;
            if catalog.awaits_successor(name) {
                return None;
            }
            let Some(store) = catalog.named(name) else {
                return Some(Err(StoreError::NotFound(name.to_owned())));
            };
            if !has_replica(&store, self.place) {
                return Some(Err(StoreError::NotServed(name.to_owned())));
            }
            self.hosted.backend(GroupId(store.group)).map(Ok)
        };
        let backend = self.changes.wait_for(find).await?;
        Ok(backend)
    }
}

impl Stores for NodeStores {
    fn running(&self, name: &str) -> Option<Arc<dyn ServedStore>> {
        if name == DEFAULT_NAME {
            return Some(Arc::clone(&self.default) as _);
        }
        let store = self.catalog.get()?.reader.named(name)?;
        let backend = self.hosted.backend(GroupId(store.group))?;
        Some(backend)
    }

    fn id(&self, name: &str) -> Option<u64> {
        Some(self.catalog.get()?.reader.named(name)?.group)
    }

    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn ServedStore>, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move { self.locator.open_store(&name).await })
    }

    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
        let known = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        if let Some(store) = known {
            return Box::pin(ready(Ok(store.group)));
        }
        let name = name.to_owned();
        Box::pin(async move { Ok(self.catalog.entry_to_use(&name).await?.group) })
    }

    fn elsewhere(&self, name: &str) -> Vec<u64> {
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        entry.map(|store| self.locator.other_servers(&store)).unwrap_or_default()
    }

    fn is_starting(&self, name: &str) -> bool {
        let entry = self.catalog.get().and_then(|catalog| catalog.reader.named(name));
        entry.is_some_and(|it| {
            has_replica(&it, self.place) && !self.hosted.has_started(GroupId(it.group))
        })
    }

    fn tunnel(&self, member: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(self.node.transport.tunnel(NodeId(member)))
    }

    fn replicas(&self) -> Option<&dyn Replicas> {
        Some(&*self.locator)
    }

    fn verdicts(&self) -> Option<&watch::Sender<Verdicts>> {
        Some(&self.locator.fitness.verdicts)
    }

    fn catalog(&self) -> &dyn CatalogView {
        &*self.catalog
    }

    fn health(&self) -> &dyn NodeHealth {
        &*self.monitor
    }

    fn admin(&self) -> &dyn StoreAdmin {
        &*self.administration
    }

    fn nodes(&self) -> &dyn NodeAdmin {
        &*self.nodes
    }

    fn uploads(&self) -> Option<&dyn Uploads> {
        Some(self.uploader.as_deref()?)
    }
}
