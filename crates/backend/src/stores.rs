//! Defines the interface between the client-facing server and the stores of a cluster.
//!
//! Each store is a [`ServedStore`]. For a request to a store other than `default`, the server first
//! calls [`running`](Stores::running). If the store does not run on this node, the server either
//! forwards the request to a member that has the store, or calls [`open`](Stores::open). The server
//! sets a timeout for `open`. All other methods have their own timeouts.

mod error;
mod only_default;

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
use tokio::sync::watch;

pub use self::error::StoreError;
pub use self::only_default::OnlyDefault;
use super::{BoxFuture, Replicas, ServedStore, fitness::Verdicts};

/// Leads the server to each store, and to the parts of the node that manage the stores.
pub trait Stores: Send + Sync + fmt::Debug {
    /// The backend of a store that runs on this node. `default` always runs. The server calls this
    /// method for each request to a store other than `default`, so the method must be cheap and
    /// must not wait.
    ///
    /// Do not return a backend whose [`stopped`](crate::Hosting::stopped) has completed.
    fn running(&self, name: &str) -> Option<Arc<dyn ServedStore>>;

    /// The id of the store that has this name in this node's catalog. The server calls this method
    /// for each request, so the method must be cheap.
    fn id(&self, name: &str) -> Option<u64>;

    /// Waits for a read barrier on the catalog, finds the store there, and waits until this node
    /// serves the store. The server sets the timeout of this call.
    ///
    /// # Errors
    /// See [`StoreError`]. The error is [`StoreError::NotFound`] only if the barrier succeeded and
    /// the catalog has no such store.
    fn open(&self, name: &str) -> BoxFuture<'_, Result<Arc<dyn ServedStore>, StoreError>>;

    /// Returns the id of the store with this name, if clients can use the store. If this node does
    /// not know the store, the method waits for a read barrier on the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn find(&self, name: &str) -> BoxFuture<'_, Result<u64, StoreError>>;

    /// The other members that have a replica of a store, in the order in which this node should ask
    /// them. Empty if this node knows no such store. The server calls this method for each request
    /// to a store that does not run on this node, so the method must be cheap.
    fn elsewhere(&self, name: &str) -> Vec<u64>;

    /// Whether this node has a replica of a store, but has not started it yet. The method must be
    /// cheap.
    fn is_starting(&self, name: &str) -> bool;

    /// Opens a stream to another member. The server uses this stream to forward the calls of
    /// clients.
    fn tunnel(&self, member: u64) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;

    /// The replicas of this node, for transactions across stores. With `None`, transactions can use
    /// only the store `default`.
    fn replicas(&self) -> Option<&dyn Replicas>;

    /// The grades of all replicas. With `None`, each replica serves its own clients.
    fn verdicts(&self) -> Option<&watch::Sender<Verdicts>>;

    /// What this node knows about all stores. The method must be cheap.
    fn catalog(&self) -> &dyn CatalogView;

    /// Says how well this node and its replicas work.
    fn health(&self) -> &dyn NodeHealth;

    /// Creates, changes and deletes stores.
    fn admin(&self) -> &dyn StoreAdmin;

    /// Lists and changes nodes.
    fn nodes(&self) -> &dyn NodeAdmin;

    /// `None` if this node has no archive.
    fn uploads(&self) -> Option<&dyn Uploads>;
}

/// This node's view of the catalog, which can be outdated.
pub trait CatalogView: Send + Sync {
    /// `None` if the cluster has no catalog. The method must be cheap.
    fn reader(&self) -> Option<&Reader>;

    /// A number that changes whenever the results of [`admits`](Self::admits) may change.
    fn version(&self) -> u64;

    /// The domain for host names of stores: a request to the host `NAME.DOMAIN` uses the store
    /// `NAME`. The domain is in lower case and does not begin or end with a dot. The server calls
    /// this method for each request, so the method must be cheap.
    fn domain(&self) -> Option<Arc<str>>;

    /// Whether this node already knows the current [`domain`](Self::domain), and the current rules
    /// for [`admits`](Self::admits). The server calls this method for each request, so the method
    /// must be cheap.
    fn knows_domain(&self) -> bool;

    /// Whether a client can use a store. `client` lists the names in the client's certificate, and
    /// is empty without a certificate. Returns true if this node does not know the store.
    ///
    /// The server calls this method for each request, so the method must be cheap.
    fn admits(&self, store: &str, client: &[String]) -> bool;

    /// Whether this node's catalog may lack changes that it had before the node's start.
    fn is_undecided(&self) -> bool;

    /// Whether this member's replica of the catalog cannot start before it is repaired.
    fn is_damaged(&self) -> bool;

    /// Succeeds if this member reaches a quorum of the catalog.
    fn check(&self) -> BoxFuture<'_, Result<(), EtcdError>>;
}

impl dyn CatalogView + '_ {
    /// The settings of the store with this id. `None` means the default settings.
    pub fn settings(&self, id: u64) -> Option<Arc<StoreSettings>> {
        self.reader()?.settings(GroupId(id))
    }

    /// Whether only administrators can use the store `default`.
    pub fn is_default_closed(&self) -> bool {
        self.reader().is_some_and(Reader::is_default_closed)
    }
}

/// Says how well a node and its replicas work.
pub trait NodeHealth: Send + Sync {
    /// Whether this node may report that it is ready. After a start, the node waits until its
    /// replicas have caught up and every store has all its replicas, but only for a limited time.
    /// Once the result is true, it stays true, even if replicas move later.
    fn is_ready(&self) -> bool;

    /// Whether this node is not ready because a replica is far behind its leader.
    fn is_behind(&self) -> bool;

    /// Why this node cannot be part of any quorum, although it runs.
    fn outage(&self) -> Option<&'static str>;

    /// Why Kubernetes must not count this node as ready, although it may serve. Kubernetes would
    /// then end another pod, and a store could lose its quorum.
    fn obstacle_to_rollout(&self) -> Option<String> {
        None
    }

    /// The metrics of the stores on this node, except `default`.
    fn metrics(&self) -> BoxFuture<'_, StoresMetrics>;

    /// Asks all members for the state of their replicas, of one store or of all. This needs no
    /// quorum and loads no idle store.
    fn census(&self, only: Option<u64>) -> BoxFuture<'_, Census>;
}

/// Carries out the commands of operators about stores.
pub trait StoreAdmin: Send + Sync {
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
    /// revisions count as compacted. Returns the store's entry in the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn create_from(
        &self,
        request: NewStore,
        snapshot: File,
        revision_bump: u64,
    ) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Lets the [held](NewStore::is_held) stores with these ids take the place of the stores that
    /// they replace, all together. With `force`, this also replaces stores that do not answer.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn replace(&self, ids: Vec<u64>, force: bool) -> BoxFuture<'_, Result<Vec<Store>, StoreError>>;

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
    /// its snapshot.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn purge(&self, name_or_id: &str, force: bool) -> BoxFuture<'_, Result<Store, StoreError>>;

    /// Sets the [`domain`](CatalogView::domain). An empty text removes it.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn set_domain(&self, domain: &str) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Changes the settings of the cluster, and the tombstones. Even an empty change makes the
    /// catalog keep tombstones.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn change_cluster(&self, change: ClusterChange) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// Carries out the commands of operators about nodes.
pub trait NodeAdmin: Send + Sync {
    /// The nodes in the catalog, each with the number of its replicas and its room. If `preview`
    /// contains a change of a node, the result shows the nodes as they would be after this change.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn survey(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeList, StoreError>>;

    /// Stops or resumes the moves of replicas in the whole cluster.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn stop_moves(&self, is_stopped: bool) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Changes the settings of a node. Returns the node's new entry in the catalog.
    ///
    /// # Errors
    /// See [`StoreError`].
    fn set_node(&self, id: u64, change: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>>;
}

/// Uploads changes to the archive on demand.
pub trait Uploads: Send + Sync {
    /// Lets the leaders of these stores, of the catalog and of `default` upload their waiting
    /// changes. An empty list means all stores. Returns the stores whose upload was not confirmed
    /// in time, with the reasons.
    fn upload(&self, ids: Vec<u64>, awaits_keys: bool) -> BoxFuture<'_, Vec<(u64, String)>>;

    /// The time that the archive gives to a change of this moment, in milliseconds since 1970.
    fn time_ms(&self) -> u64;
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
    /// Whether a store that replaces another one stays incomplete until [`StoreAdmin::replace`].
    pub is_held: bool,
    /// Whether a store from a snapshot begins above all earlier revisions of its name. With `None`,
    /// the member decides.
    pub continues: Option<bool>,
    /// Whether a store that replaces another one gets the users of its snapshot.
    pub old_users: bool,
    /// Whether the snapshot has the users that the replaced store has archived last.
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
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeList {
    /// The nodes, ordered by id.
    pub nodes: Vec<NodeState>,
    /// Whether an operator has stopped the moves of replicas.
    pub moves_are_stopped: bool,
    /// The number of stores that end up with fewer replicas because nodes are draining.
    pub reduced_stores: u32,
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
    pub pool: Option<String>,
}

impl NodeChange {
    /// In a [preview](NodeAdmin::survey), this id stands for a node that would join the cluster. No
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
