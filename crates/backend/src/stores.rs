//! Defines the interface between the client-facing server and the stores of a cluster.
//!
//! Each store has its own [`Backend`]. For a request to a store other than `default`, the server
//! first calls [`running`](Stores::running). If the store does not run on this node, the server
//! either forwards the request to a member that has the store, or calls [`open`](Stores::open). The
//! server sets a timeout for `open`. All other methods have their own timeouts.

mod error;

use std::fs::File;
use std::sync::Arc;
use std::{fmt, io};

use conclave_api::conclave::v1::NodeRoom;
use conclave_api::errors::EtcdError;
use conclave_catalog::{
    ClusterChange, Engine, Node, Reader, SettingsChange, Share, Store, StoreSettings,
    safety::Census,
};
use conclave_consensus::GroupId;
use conclave_metrics::StoresMetrics;
use conclave_transport::Stream;

pub use self::error::StoreError;
use super::{Backend, BoxFuture, Replicas};

/// Lets the client-facing server access the stores of the cluster.
pub trait Stores: Send + Sync + fmt::Debug {
    /// The backend of a store that runs on this node. `default` always runs. The server calls this
    /// method for each request to a store other than `default`, so the method must be cheap and
    /// must not wait.
    ///
    /// Do not return a backend whose [`Backend::stopped`] has completed.
    fn running(&self, name: &str) -> Option<Arc<dyn Backend>>;

    /// The id of the store that has this name in this node's catalog. The server calls this method
    /// for each request, so the method must be cheap. By default, only running stores have an id.
    fn id(&self, name: &str) -> Option<u64> {
        self.running(name).map(|backend| backend.store_id())
    }

    /// Waits for a read barrier on the catalog, finds the store there, and waits until this node
    /// serves the store. The server sets the timeout of this call.
    ///
    /// # Errors
    /// See [`StoreError`]. The error is [`StoreError::NotFound`] only if the barrier succeeded and
    /// the catalog has no such store.
    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn Backend>, StoreError>>;

    /// Returns the id of the store with this name, if clients can use the store. If this node does
    /// not know the store, the method waits for a read barrier on the catalog. The default
    /// implementation [opens](Self::open) the store.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
        let opening = self.open(name);
        Box::pin(async move { Ok(opening.await?.store_id()) })
    }

    /// The replicas of this node, for transactions across stores. By default, the result is `None`,
    /// and transactions can use only the store `default`.
    fn replicas(&self) -> Option<&dyn Replicas> {
        None
    }

    /// The other members that have a replica of a store, in the order in which this node should ask
    /// them. Empty if this node knows no such store. The server calls this method for each request
    /// to a store that does not run on this node, so the method must be cheap. By default, the list
    /// is empty.
    fn elsewhere(&self, _name: &str) -> Vec<u64> {
        Vec::new()
    }

    /// Whether this node has a replica of a store, but has not started it yet. The method must be
    /// cheap. By default, it returns false.
    fn is_starting(&self, _name: &str) -> bool {
        false
    }

    /// Opens a stream to another member. The server uses this stream to forward the calls of
    /// clients. The default implementation returns an error.
    fn tunnel(&self, _member: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// The domain for host names of stores: a request to the host `NAME.DOMAIN` uses the store
    /// `NAME`. The domain is in lower case and does not begin or end with a dot. The server calls
    /// this method for each request, so the method must be cheap.
    fn domain(&self) -> Option<Arc<str>>;

    /// Whether this node already knows the current [`domain`](Self::domain), and the current rules
    /// for [`admits`](Self::admits). The server calls this method for each request, so the method
    /// must be cheap. By default, the result is always true.
    fn knows_domain(&self) -> bool {
        true
    }

    /// Whether a client can use a store. `client` lists the names in the client's certificate, and
    /// is empty without a certificate. Returns true if this node does not know the store.
    ///
    /// The server calls this method for each request, so the method must be cheap. By default,
    /// every client can use every store.
    fn admits(&self, _store: &str, _client: &[String]) -> bool {
        true
    }

    /// A number that changes whenever the results of [`admits`](Self::admits) may change. By
    /// default, the number never changes.
    fn catalog_version(&self) -> u64 {
        0
    }

    /// Whether this member's replica of the catalog cannot start before it is repaired.
    #[doc(hidden)]
    fn is_catalog_damaged(&self) -> bool {
        false
    }

    /// Succeeds if this member reaches a quorum of the catalog.
    #[doc(hidden)]
    fn check_catalog(&self) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(std::future::ready(Err(EtcdError::NotCapable)))
    }

    /// This node's view of the catalog, which can be outdated. `None` if the cluster has no
    /// catalog, which is the default. The method must be cheap.
    fn catalog_reader(&self) -> Option<&Reader> {
        None
    }

    /// The settings of the store with this id. `None` means the default settings.
    fn settings(&self, id: u64) -> Option<Arc<StoreSettings>> {
        self.catalog_reader()?.settings(GroupId(id))
    }

    /// Whether only administrators can use the store `default`.
    fn is_default_closed(&self) -> bool {
        self.catalog_reader().is_some_and(Reader::is_default_closed)
    }

    /// Changes the settings of the cluster, and the tombstones. Even an empty change makes the
    /// catalog keep tombstones. The default implementation returns an error.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn change_cluster(&self, _change: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    /// Lets the leaders of these stores, of the catalog and of `default` upload their waiting
    /// changes to the archive. An empty list means all stores. Returns the stores whose upload was
    /// not confirmed in time, with the reasons. Returns `None` if this node has no archive, which
    /// is the default.
    #[doc(hidden)]
    fn upload(
        &self,
        _ids: Vec<u64>,
        _awaits_keys: bool,
    ) -> BoxFuture<'_, Option<Vec<(u64, String)>>> {
        Box::pin(std::future::ready(None))
    }

    /// The time that the archive gives to a change of this moment, in milliseconds since 1970.
    #[doc(hidden)]
    fn archive_time_ms(&self) -> Option<u64> {
        None
    }

    /// Whether this node's catalog may lack changes that it had before the node's start.
    #[doc(hidden)]
    fn is_catalog_undecided(&self) -> bool {
        false
    }

    /// Whether this node is not ready because a replica is far behind its leader.
    #[doc(hidden)]
    fn is_behind(&self) -> bool {
        false
    }

    /// The grades of all replicas. With `None`, the default, each replica serves its own clients.
    #[doc(hidden)]
    fn verdicts(&self) -> Option<&tokio::sync::watch::Sender<crate::fitness::Verdicts>> {
        None
    }

    /// Why this node cannot be part of any quorum, although it runs.
    #[doc(hidden)]
    fn outage(&self) -> Option<&'static str> {
        None
    }

    /// Whether this node may report that it is ready. After a start, the node waits until its
    /// replicas have caught up and every store has all its replicas, but only for a limited time.
    /// Once the result is true, it stays true, even if replicas move later. By default, the result
    /// is always true.
    fn is_ready(&self) -> bool {
        true
    }

    /// The metrics of the stores on this node, except `default`. By default, there are no such
    /// stores.
    fn metrics(&self) -> BoxFuture<'_, StoresMetrics> {
        Box::pin(std::future::ready(StoresMetrics::default()))
    }

    /// The stores in the catalog, including deleted stores, ordered by id.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>>;

    /// Creates a store. Returns its entry in the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn create(&self, request: NewStore) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Creates a store from a snapshot in etcd's format. The file ends with its SHA-256. If
    /// `revision_bump` is not 0, the store's revision increases by this number, and all earlier
    /// revisions count as compacted. Returns the store's entry in the catalog. The default
    /// implementation returns an error.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn create_from(
        &self,
        _request: NewStore,
        _snapshot: File,
        _revision_bump: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    /// Lets the [held](NewStore::is_held) stores with these ids take the place of the stores that
    /// they replace, all together. With `force`, this also replaces stores that do not answer. The
    /// default implementation returns an error.
    ///
    /// # Errors
    /// See [`StoreError`].
    #[doc(hidden)]
    fn replace(
        &self,
        _ids: Vec<u64>,
        _force: bool,
    ) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    /// Changes the settings of a store. Returns the store's new entry in the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn set(&self, name: &str, change: StoreChange) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Deletes a store. The nodes keep its data for some time. Returns the store's new entry in the
    /// catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn delete(&self, name: &str) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Restores a deleted store, and gives it another name if `new_name` is set. If several deleted
    /// stores have the same name, the caller must select one by its id. Returns the store's new
    /// entry in the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn undelete(
        &self,
        name_or_id: &str,
        new_name: Option<&str>,
    ) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Removes the data of a deleted store now, instead of after the retention time. Returns the
    /// store's last entry in the catalog. The store must confirm that it has no unfinished
    /// transactions across stores. With `force`, a store that has lost its quorum forever is
    /// removed without this confirmation. With an id, the call also removes a store that waits for
    /// its snapshot. The default implementation finds no store.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn purge(&self, name_or_id: &str, _force: bool) -> BoxFuture<'_, Result<Store, StoreError>> {
        unknown(name_or_id)
    }

    /// Sets the [`domain`](Self::domain). An empty text removes it.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn set_domain(&self, domain: &str) -> BoxFuture<'_, Result<(), StoreError>>;

    /// The nodes in the catalog, each with the number of its replicas. If `preview` contains a
    /// change of a node, the result shows the nodes as they would be after this change. By default,
    /// the list is empty.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn nodes(
        &self,
        _preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeList, StoreError>> {
        Box::pin(std::future::ready(Ok(NodeList::default())))
    }

    /// Like [`nodes`](Self::nodes), with the room of each member that the node knows.
    #[doc(hidden)]
    fn survey(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeSurvey, StoreError>> {
        let listing = self.nodes(preview);
        Box::pin(async { Ok(NodeSurvey { list: listing.await?, ..NodeSurvey::default() }) })
    }

    /// Asks all members for the state of their replicas, of one store or of all. This needs no
    /// quorum and loads no idle store. By default, no store is known.
    #[doc(hidden)]
    fn census(&self, _only: Option<u64>) -> BoxFuture<'_, Census> {
        Box::pin(std::future::ready(Census::default()))
    }

    /// Stops or resumes the moves of replicas in the whole cluster. The default implementation
    /// returns an error.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn stop_moves(&self, _is_stopped: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }

    /// Changes the settings of a node. Returns the node's new entry in the catalog. The default
    /// implementation returns an error.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn set_node(&self, _id: u64, _change: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>> {
        refused(EtcdError::NotCapable.into())
    }
}

/// The settings of a new store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewStore {
    /// The name with which clients select the store.
    pub name: String,
    /// The consensus engine. `None` selects the engine of the store `default`.
    pub engine: Option<Engine>,
    /// Maximum size of the store in bytes. With 0, the nodes' flags determine the quota.
    pub quota_bytes: u64,
    /// Restricts the store to clients whose certificate has one of these names. If the list is
    /// empty, the store serves all clients except those that another store lists in its
    /// `client_names`.
    pub client_names: Vec<String>,
    /// The number of replicas. 0 selects the default of three, or fewer in a smaller cluster.
    pub replica_count: u32,
    /// The other settings, as differences from the defaults.
    pub settings: SettingsChange,
    /// The encoded source that a store from a snapshot follows. Empty if it follows none.
    pub source: bytes::Bytes,
    /// Whether a store that replaces another one stays incomplete until [`Stores::replace`].
    #[doc(hidden)]
    pub is_held: bool,
    /// Whether a store from a snapshot begins above all earlier revisions of its name. With `None`,
    /// the member decides.
    #[doc(hidden)]
    pub continues: Option<bool>,
    /// Whether a store that replaces another one gets the users of its snapshot.
    #[doc(hidden)]
    pub old_users: bool,
    /// Whether the snapshot has the users that the replaced store has archived last.
    #[doc(hidden)]
    pub has_newest_users: bool,
}

/// New settings of a store. `None` means that the setting does not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreChange {
    /// The new maximum size of the store. See [`NewStore::quota_bytes`].
    pub quota_bytes: Option<u64>,
    /// The new list of certificate names. Unless the list is empty, only clients with one of these
    /// names can use the store. See [`NewStore::client_names`].
    pub client_names: Option<Vec<String>>,
    /// See [`NewStore::replica_count`].
    pub replica_count: Option<u32>,
    /// The change of the other settings.
    pub settings: SettingsChange,
}

/// The nodes that can have replicas of stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeList {
    /// The nodes, ordered by id.
    pub nodes: Vec<NodeState>,
    /// Whether an operator has stopped the moves of replicas.
    pub moves_are_stopped: bool,
    /// The number of stores that end up with fewer replicas because nodes are draining.
    pub reduced_stores: u32,
}

/// See [`Stores::survey`].
#[derive(Clone, Debug, Default)]
pub struct NodeSurvey {
    /// The nodes in the catalog.
    pub list: NodeList,
    /// The pools and the figures of the members.
    pub rooms: Vec<NodeRoom>,
}

/// A node with its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeState {
    /// The node's entry in the catalog.
    pub node: Node,
    /// How many replicas the node has, and how many it must still gain or give up.
    pub share: Share,
    /// The number of stores that the node leads. `None` if the node does not answer.
    pub leads: Option<u32>,
}

/// New settings of a node. `None` means that the setting does not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeChange {
    /// The new zone of the node. See [`Node::zone`].
    pub zone: Option<String>,
    /// The new weight of the node. See [`Node::weight`].
    pub weight: Option<u32>,
    /// Whether to move all replicas away from the node. See [`Node::draining`].
    pub draining: Option<bool>,
    /// The new pool of the node. The empty text means the default pool.
    #[doc(hidden)]
    pub pool: Option<String>,
}

impl NodeChange {
    /// In a [preview](Stores::nodes), this id stands for a node that would join the cluster. No
    /// member has this id.
    pub const NEW_NODE: u64 = 0;

    /// Applies this change to the node's entry in the catalog. Returns the new entry.
    #[must_use]
    pub fn apply(self, node: Node) -> Node {
        Node {
            zone: self.zone.unwrap_or(node.zone),
            weight: self.weight.unwrap_or(node.weight),
            draining: self.draining.unwrap_or(node.draining),
            drained: self.draining.unwrap_or(node.drained),
            ..node
        }
    }
}

/// Implements [`Stores`] for a server that has only the store `default`.
#[derive(Clone, Copy, Debug)]
pub struct OnlyDefault;

fn refused<T: Send + 'static>(error: StoreError) -> BoxFuture<'static, Result<T, StoreError>> {
    Box::pin(std::future::ready(Err(error)))
}

fn unknown<T: Send + 'static>(name: &str) -> BoxFuture<'static, Result<T, StoreError>> {
    refused(StoreError::NotFound(name.to_owned()))
}

impl Stores for OnlyDefault {
    fn running(&self, _: &str) -> Option<Arc<dyn Backend>> {
        None
    }

    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn Backend>, StoreError>> {
        unknown(name)
    }

    fn domain(&self) -> Option<Arc<str>> {
        None
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Store>, StoreError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn create(&self, _: NewStore) -> BoxFuture<'_, Result<Store, StoreError>> {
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

    fn set_domain(&self, _: &str) -> BoxFuture<'_, Result<(), StoreError>> {
        refused(EtcdError::NotCapable.into())
    }
}
