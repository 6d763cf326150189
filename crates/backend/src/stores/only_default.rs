//! The stores of a server without a catalog.

use std::{fs::File, future::ready, io, sync::Arc};

use conclave_api::errors::EtcdError;
use conclave_catalog::{ClusterChange, Node, Reader, Store, safety::Census};
use conclave_metrics::StoresMetrics;
use conclave_transport::Stream;
use tokio::sync::watch;

use crate::{
    BoxFuture, CatalogView, NewStore, NodeAdmin, NodeChange, NodeHealth, NodeList, Replicas,
    ServedStore, StoreAdmin, StoreChange, StoreError, Stores, Uploads, fitness::Verdicts,
};

/// Implements [`Stores`] for a server that has only the store `default`.
#[derive(Clone, Copy, Debug)]
pub struct OnlyDefault;

fn refused<T: Send + 'static>(error: StoreError) -> BoxFuture<'static, Result<T, StoreError>> {
    Box::pin(ready(Err(error)))
}

fn unknown<T: Send + 'static>(name: &str) -> BoxFuture<'static, Result<T, StoreError>> {
    refused(StoreError::NotFound(name.to_owned()))
}

impl Stores for OnlyDefault {
    fn running(&self, _: &str) -> Option<Arc<dyn ServedStore>> {
        None
    }

    fn id(&self, _: &str) -> Option<u64> {
        None
    }

    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn ServedStore>, StoreError>> {
        unknown(name)
    }

    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
        unknown(name)
    }

    fn elsewhere(&self, _: &str) -> Vec<u64> {
        Vec::new()
    }

    fn is_starting(&self, _: &str) -> bool {
        false
    }

    fn tunnel(&self, _: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(ready(Err(io::ErrorKind::Unsupported.into())))
    }

    fn replicas(&self) -> Option<&dyn Replicas> {
        None
    }

    fn verdicts(&self) -> Option<&watch::Sender<Verdicts>> {
        None
    }

    fn catalog(&self) -> &dyn CatalogView {
        self
    }

    fn health(&self) -> &dyn NodeHealth {
        self
    }

    fn admin(&self) -> &dyn StoreAdmin {
        self
    }

    fn nodes(&self) -> &dyn NodeAdmin {
        self
    }

    fn uploads(&self) -> Option<&dyn Uploads> {
        None
    }
}

impl CatalogView for OnlyDefault {
    fn reader(&self) -> Option<&Reader> {
        None
    }

    fn version(&self) -> u64 {
        0
    }

    fn domain(&self) -> Option<Arc<str>> {
        None
    }

    fn knows_domain(&self) -> bool {
        true
    }

    fn admits(&self, _: &str, _: &[String]) -> bool {
        true
    }

    fn is_undecided(&self) -> bool {
        false
    }

    fn is_damaged(&self) -> bool {
        false
    }

    fn check(&self) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(ready(Err(EtcdError::NotCapable)))
    }
}

impl NodeHealth for OnlyDefault {
    fn is_ready(&self) -> bool {
        true
    }

    fn is_behind(&self) -> bool {
        false
    }

    fn outage(&self) -> Option<&'static str> {
        None
    }

    fn metrics(&self) -> BoxFuture<'_, StoresMetrics> {
        Box::pin(ready(StoresMetrics::default()))
    }

    fn census(&self, _: Option<u64>) -> BoxFuture<'_, Census> {
        Box::pin(ready(Census::default()))
    }
}

impl StoreAdmin for OnlyDefault {
    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn create(&self, _: NewStore) -> BoxFuture<'_, Result<Store, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    fn create_from(
        &self,
        _: NewStore,
        _: File,
        _: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    fn replace(&self, _: Vec<u64>, _: bool) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    fn set(&self, name: &str, _: StoreChange) -> BoxFuture<'_, Result<Store, StoreError>> {
        unknown(name)
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, Result<Store, StoreError>> {
        unknown(name)
    }

    fn undelete(
        &self,
        name_or_id: &str,
        _: Option<&str>,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        unknown(name_or_id)
    }

    fn purge(&self, name_or_id: &str, _: bool) -> BoxFuture<'_, Result<Store, StoreError>> {
        unknown(name_or_id)
    }

    fn set_domain(&self, _: &str) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    fn change_cluster(&self, _: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }
}

impl NodeAdmin for OnlyDefault {
    fn survey(&self, _: Option<(u64, NodeChange)>) -> BoxFuture<'_, Result<NodeList, StoreError>> {
        Box::pin(ready(Ok(NodeList::default())))
    }

    fn stop_moves(&self, _: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    fn set_node(&self, _: u64, _: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }
}
