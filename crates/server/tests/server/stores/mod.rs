//! Tests requests to several stores. Each store has a backend without consensus.

mod administration;
mod clients;
mod nodes;
mod permissions;
mod routing;
mod streams;
mod transactions;

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{PutRequest, RangeRequest},
};
use conclave_backend::{
    BoxFuture, CatalogView, NewStore, NodeAdmin, NodeChange, NodeHealth, NodeList, NodeState,
    OnlyDefault, Replicas, ServedStore, StoreAdmin, StoreChange, StoreError, Stores, Uploads,
    fitness::Verdicts,
};
use conclave_catalog::{ClusterChange, Engine, Node, Reader, Replica, Share, State, Store};
use conclave_client::plain_channel;
use conclave_config::Config;
use conclave_transport::Stream;
use tokio::sync::watch;
use tonic::{
    Request,
    metadata::AsciiMetadataValue,
    transport::{Channel, Endpoint},
};

use crate::backend::{Fake, Running, start_stores};

const DOMAIN: &str = "stores.example";

/// The stores of a cluster with one node.
#[derive(Default)]
pub(crate) struct Cluster {
    running: Mutex<BTreeMap<String, Arc<Fake>>>,
    /// Stores that do not run yet. Each of them starts when a request needs it.
    sleeping: Mutex<BTreeMap<String, Arc<Fake>>>,
    /// The entries of the catalog.
    entries: Mutex<Vec<Store>>,
    /// The settings of the only node.
    node: Mutex<Node>,
    moves_are_stopped: AtomicBool,
    /// Whether other nodes lead all stores.
    follows: AtomicBool,
    domain: Mutex<Option<Arc<str>>>,
    /// Whether this node is starting. While the node starts, it does not yet know the DNS domain of
    /// the stores.
    is_starting: AtomicBool,
    /// Number of times that the server has asked whether this node knows the DNS domain of the
    /// stores.
    asked: AtomicUsize,
    /// For each store, the certificate names of the clients that are allowed to use it.
    clients: Mutex<BTreeMap<String, Vec<String>>>,
    /// Number of changes of `clients`.
    version: AtomicU64,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

impl Cluster {
    /// Starts the client-facing server with the stores `default`, `t1` and `t2`.
    pub(crate) fn start(change: impl FnOnce(&mut Config)) -> (Running, Arc<Self>) {
        let cluster = Arc::new(Self::default());
        *cluster.domain.lock().unwrap() = Some(DOMAIN.into());
        for (id, name) in [(16, "t1"), (17, "t2")] {
            cluster.running.lock().unwrap().insert(name.to_owned(), Arc::new(Fake::new(id)));
        }
        (start_stores(change, Arc::clone(&cluster) as _), cluster)
    }

    /// Stops a store on this member. Returns its backend.
    fn stop(&self, name: &str) -> Arc<Fake> {
        let fake = self.running.lock().unwrap().remove(name).unwrap();
        fake.stop();
        fake
    }

    /// Restricts a store to clients whose certificate has one of these names.
    fn list_clients(&self, store: &str, names: &[&str]) {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        self.clients.lock().unwrap().insert(store.to_owned(), names);
        self.version.fetch_add(1, Ordering::Relaxed);
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Store)) -> Result<Store, StoreError> {
        let mut entries = self.entries.lock().unwrap();
        let found = entries.iter_mut().find(|store| store.name == name);
        let store = found.ok_or_else(|| StoreError::NotFound(name.to_owned()))?;
        change(store);
        Ok(store.clone())
    }
}

fn ready<T: Send + 'static>(
    outcome: Result<T, StoreError>,
) -> BoxFuture<'static, Result<T, StoreError>> {
    Box::pin(std::future::ready(outcome))
}

impl Stores for Cluster {
    fn running(&self, name: &str) -> Option<Arc<dyn ServedStore>> {
        self.running.lock().unwrap().get(name).map(|fake| Arc::clone(fake) as _)
    }

    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn ServedStore>, StoreError>> {
        let name = name.to_owned();
        Box::pin(async move {
            tokio::task::yield_now().await;
            let woken = self.sleeping.lock().unwrap().remove(&name);
            if let Some(woken) = woken {
                self.running.lock().unwrap().insert(name.clone(), woken);
            }
            self.running(&name).ok_or(StoreError::NotFound(name))
        })
    }

    fn replicas(&self) -> Option<&dyn Replicas> {
        Some(self)
    }

    fn id(&self, name: &str) -> Option<u64> {
        self.running(name).map(|backend| backend.store_id())
    }

    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
        let opening = self.open(name);
        Box::pin(async move { Ok(opening.await?.store_id()) })
    }

    fn elsewhere(&self, _: &str) -> Vec<u64> {
        Vec::new()
    }

    fn is_starting(&self, _: &str) -> bool {
        false
    }

    fn verdicts(&self) -> Option<&watch::Sender<Verdicts>> {
        None
    }

    fn tunnel(&self, member: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        OnlyDefault.tunnel(member)
    }

    fn catalog(&self) -> &dyn CatalogView {
        self
    }

    fn health(&self) -> &dyn NodeHealth {
        &OnlyDefault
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

impl CatalogView for Cluster {
    fn domain(&self) -> Option<Arc<str>> {
        self.domain.lock().unwrap().clone()
    }

    fn knows_domain(&self) -> bool {
        self.asked.fetch_add(1, Ordering::Relaxed);
        !self.is_starting.load(Ordering::Acquire)
    }

    fn admits(&self, store: &str, client: &[String]) -> bool {
        let listed = self.clients.lock().unwrap();
        match listed.get(store) {
            Some(names) => client.iter().any(|name| names.contains(name)),
            None if store != "default" && self.running(store).is_none() => true,
            None => !client.iter().any(|name| listed.values().flatten().any(|known| known == name)),
        }
    }

    fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    fn reader(&self) -> Option<&Reader> {
        None
    }

    fn is_undecided(&self) -> bool {
        false
    }

    fn is_damaged(&self) -> bool {
        false
    }

    fn check(&self) -> BoxFuture<'_, Result<(), EtcdError>> {
        OnlyDefault.check()
    }
}

impl StoreAdmin for Cluster {
    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        ready(Ok(self.entries.lock().unwrap().clone()))
    }

    fn create(&self, request: NewStore) -> BoxFuture<'_, Result<Store, StoreError>> {
        let mut entries = self.entries.lock().unwrap();
        let store = Store {
            group: 16 + entries.len() as u64,
            name: request.name,
            engine: request.engine.unwrap_or(Engine::Paxos).into(),
            quota_bytes: request.quota_bytes,
            client_names: request.client_names,
            replica_count: request.replica_count,
            replicas: vec![Replica { id: 1, node: 0xa, incarnation: 5 }],
            ..Store::default()
        };
        entries.push(store.clone());
        ready(Ok(store))
    }

    fn set(&self, name: &str, change: StoreChange) -> BoxFuture<'_, Result<Store, StoreError>> {
        ready(self.change(name, |store| {
            store.quota_bytes = change.quota_bytes.unwrap_or(store.quota_bytes);
            store.replica_count = change.replica_count.unwrap_or(store.replica_count);
            if let Some(names) = change.client_names {
                store.client_names = names;
            }
        }))
    }

    fn delete(&self, name: &str) -> BoxFuture<'_, Result<Store, StoreError>> {
        ready(self.change(name, |store| {
            store.set_state(State::Deleted);
            store.purge_at = 86_400;
        }))
    }

    fn undelete(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        ready(self.change(name_or_id, |store| {
            store.set_state(State::Active);
            store.purge_at = 0;
            store.name = new_name.unwrap_or(name_or_id).to_owned();
        }))
    }

    fn set_domain(&self, domain: &str) -> BoxFuture<'_, Result<(), StoreError>> {
        *self.domain.lock().unwrap() = Some(domain).filter(|name| !name.is_empty()).map(Into::into);
        ready(Ok(()))
    }

    fn create_from(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        OnlyDefault.create_from(request, snapshot, revision_bump)
    }

    fn replace(&self, ids: Vec<u64>, force: bool) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        OnlyDefault.replace(ids, force)
    }

    fn purge(&self, name_or_id: &str, force: bool) -> BoxFuture<'_, Result<Store, StoreError>> {
        OnlyDefault.purge(name_or_id, force)
    }

    fn change_cluster(&self, change: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>> {
        OnlyDefault.change_cluster(change)
    }
}

impl NodeAdmin for Cluster {
    fn survey(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeList, StoreError>> {
        let mut node = self.node.lock().unwrap().clone();
        if let Some((_, change)) = preview {
            node = change.apply(node);
        }
        let share = Share { replicas: 2, arriving: 1, leaving: if node.draining { 2 } else { 0 } };
        let moves_are_stopped = self.moves_are_stopped.load(Ordering::Relaxed);
        let nodes = vec![NodeState { node, share, leads: Some(1) }];
        ready(Ok(NodeList { nodes, moves_are_stopped, ..NodeList::default() }))
    }

    fn stop_moves(&self, is_stopped: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        self.moves_are_stopped.store(is_stopped, Ordering::Relaxed);
        ready(Ok(()))
    }

    fn set_node(&self, id: u64, change: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>> {
        let mut node = self.node.lock().unwrap();
        *node = change.apply(Node { id, ..node.clone() });
        ready(Ok(node.clone()))
    }
}

impl Running {
    /// Returns a connection that sends `host` as the host name of each request.
    fn channel_to(&self, host: &str) -> Channel {
        let origin = format!("http://{host}:2379").parse().unwrap();
        let address = format!("http://{}", self.server.client_addr());
        plain_channel(Endpoint::from_shared(address).unwrap().origin(origin))
    }
}

/// Creates a request whose metadata names this store.
fn to_store<T>(name: impl AsRef<[u8]>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let name = AsciiMetadataValue::try_from(name.as_ref()).unwrap();
    request.metadata_mut().append("conclave-store", name);
    request
}

fn put(value: &str) -> PutRequest {
    PutRequest { key: "k".into(), value: value.to_owned().into(), ..PutRequest::default() }
}

fn get() -> RangeRequest {
    RangeRequest { key: "k".into(), ..RangeRequest::default() }
}
