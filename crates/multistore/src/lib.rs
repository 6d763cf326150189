#![doc = include_str!("../README.md")]
//!
//! # Parts
//! - The `catalog` is a group that lists all stores and their replicas. Each node has a replica
//!   of the catalog. The catalog's leader keeps the list up to date (`members`), and moves
//!   replicas when the nodes change ([`conclave_tasks`]).
//! - Each node has the `replicas` that the catalog lists for it. The node starts and destroys
//!   them when the catalog changes (`duties::reconcile`).
//! - The leader of each store's group changes the membership of the group. A replica
//!   stops serving clients before it is removed.
//! - The client-facing server uses the stores through the trait [`Stores`] (`requests`).
//! - Transactions across stores find the replicas of a store by its id (`across`).
//! - Each node saves, compares and compacts its stores regularly (`duties`).
//! - Each node judges whether its replicas can serve as well as others (`fitness`).
//! - Any node can ask all others for the state of their replicas (`census`).
//! - Each node measures its disk and its stores for the planner (`room`).
//! - Each node uploads the changes of the groups that it leads (`archive`).
//! - A node creates stores from snapshots (`importing`), and has its damaged replicas rebuilt
//!   (`replicas::repair`).
//!
//! # Invariants
//! 1. A node starts a replica only if the store's entry in the catalog lists the node's data
//!    directory. Each replica id belongs to one directory forever.
//! 2. The deletion of a store is acknowledged only after the store's own log contains a *seal*. The
//!    seal makes all replicas refuse the commands of clients. So even a node with an old catalog
//!    stops serving the store.
//! 3. A failure of one store affects no other store.
//!
//! [`Stores`]: conclave_backend::Stores

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod across;
mod archive;
mod catalog;
mod census;
mod changes;
mod duties;
mod fitness;
mod importing;
mod members;
mod nodes;
mod peer_calls;
mod readiness;
mod recovery;
mod replicas;
mod reports;
mod requests;
mod room;
mod settings;
mod succession;
mod tasks;
mod usage;

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use conclave_across::InTransactions;
use conclave_catalog::{Command, Place, SettingsChange, Steward, Store};
use conclave_consensus::{GroupId, NodeId, ReplicaId};
use conclave_replica::{AddError, DestroyError, Handle};
use conclave_storage::StateError;
use futures::{FutureExt as _, future::join_all};
use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

// The tests of `conclave-node` run whole clusters. They need the hidden items of this crate.
pub use self::{across::DefaultObserver, archive::Archive};
#[doc(hidden)]
pub use self::{
    members::DEPARTURE_MAX,
    readiness::PATIENCE,
    recovery::{ForcedStart, ForcedStartError, Survivor},
    tasks::RETENTION,
};
use conclave_backend::StoreError;
use conclave_datadir::identity::Bootstrap;
use conclave_membership::leadership;
use conclave_store::{
    hash_check::HashChecker,
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
    storage::OpenError,
};

use self::{
    catalog::CatalogGroup,
    changes::Changes,
    duties::{Backups, HashChecks, Local},
    fitness::Fitness,
    importing::Imports,
    members::CatalogLeader,
    readiness::Readiness,
    replicas::HostedReplica,
};

/// Pause before the node repeats a request that a group has refused, or that has failed.
#[doc(hidden)]
pub const PAUSE: Duration = Duration::from_millis(20);
/// Pause before this node tries again to start its replica of the catalog.
const CATALOG_PAUSE: Duration = Duration::from_secs(5);

/// Manages this node's replicas of the cluster's stores.
pub struct NodeStores {
    #[doc(hidden)]
    pub node: Arc<NodeParts>,
    #[doc(hidden)]
    pub handle: Handle,
    peer_router: Arc<PeerRouter>,
    /// The ids of this node and of its data directory.
    #[doc(hidden)]
    pub place: Place,
    replica_of_default: ReplicaId,
    #[doc(hidden)]
    pub default: Arc<ReplicatedBackend>,
    #[doc(hidden)]
    pub changes: Arc<Changes>,
    /// The group of the catalog. Empty until this node's replica of the catalog has started.
    #[doc(hidden)]
    pub catalog: Arc<OnceLock<CatalogGroup>>,
    /// Whether this node knows the current DNS domain of the stores' host names. False from the
    /// node's start until its catalog is up to date.
    knows_domain: AtomicBool,
    /// Whether the catalog has the mark `Outdated`, and has passed no barrier yet. Such a catalog
    /// can list replicas that this node has destroyed and forgotten. If they started again, they
    /// could vote twice.
    is_catalog_outdated: AtomicBool,
    /// The slot of the last change that the catalog's log had at the start.
    catalog_tail_end: AtomicU64,
    steward: Mutex<Steward>,
    /// The replicas that have started.
    #[doc(hidden)]
    pub hosted: Arc<RwLock<HashMap<GroupId, Arc<HostedReplica>>>>,
    /// The replicas that may still wait for their first data.
    unfilled: Mutex<BTreeSet<GroupId>>,
    readiness: Mutex<Readiness>,
    fitness: Arc<Fitness>,
    usage: Mutex<usage::Usage>,
    gauges: room::Gauges,
    hash_checks: Arc<HashChecks>,
    repairs: Arc<replicas::Repairs>,
    backups: Option<Arc<Backups>>,
    imports: Imports,
    archive: Option<Arc<Archive>>,
    shares: Mutex<Option<nodes::CachedShares>>,
}

/// Why a replica could not be started or destroyed.
#[derive(Debug, Error)]
enum ReplicaError {
    /// The log or the state cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The shell refused the replica.
    #[error(transparent)]
    Add(#[from] AddError),
    /// The log of the replica cannot be destroyed.
    #[error(transparent)]
    Destroy(#[from] DestroyError),
    /// The catalog did not accept this node's report about the replica.
    #[error(transparent)]
    Catalog(#[from] StoreError),
    /// A request still reads the state of the replica.
    #[error("a request still reads the data of the store")]
    InUse,
    /// The code that opens the replica's data panicked.
    #[error("cannot open the data of the store: {0}")]
    Panicked(tokio::task::JoinError),
}

impl From<tokio::task::JoinError> for ReplicaError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Panicked(error)
    }
}

impl fmt::Debug for NodeStores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosted = self.hosted.read().len();
        f.debug_struct("NodeStores").field("hosted", &hosted).finish_non_exhaustive()
    }
}

impl NodeStores {
    /// Starts the tasks that host the stores. The tasks run until they are aborted.
    pub fn begin(
        bootstrap: &Bootstrap,
        node: Arc<NodeParts>,
        handle: Handle,
        peer_router: Arc<PeerRouter>,
        default: Arc<ReplicatedBackend>,
        in_transactions: Arc<InTransactions>,
        archive: Option<Arc<Archive>>,
    ) -> (Arc<Self>, Vec<JoinHandle<()>>) {
        let place =
            Place { node: bootstrap.identity.member_id, incarnation: bootstrap.incarnation };
        let changes = Arc::new(Changes::new(in_transactions));
        let fitness =
            Fitness::new(place.node, handle.clone(), &peer_router, node.config.election_timeout);
        let local = Local {
            fitness: Arc::clone(&fitness),
            node,
            place,
            default,
            changes,
            catalog: Arc::default(),
            hosted: Arc::default(),
        };
        let Local { node, default, changes, catalog, hosted, .. } = local.clone();
        let stores = Arc::new(Self {
            node,
            handle,
            peer_router,
            place,
            replica_of_default: ReplicaId(bootstrap.replica),
            default,
            changes,
            catalog,
            knows_domain: AtomicBool::new(false),
            is_catalog_outdated: AtomicBool::new(false),
            catalog_tail_end: AtomicU64::new(0),
            steward: Mutex::new(Steward::new(place)),
            hosted,
            unfilled: Mutex::default(),
            readiness: Mutex::new(Readiness::new(Instant::now())),
            fitness: Arc::clone(&fitness),
            usage: Mutex::default(),
            gauges: room::Gauges::default(),
            hash_checks: Arc::new(HashChecks::new(local.clone())),
            repairs: Arc::default(),
            backups: Backups::new(local.clone()).map(Arc::new),
            imports: Imports::default(),
            archive,
            shares: Mutex::default(),
        });
        let departures = Arc::downgrade(&stores);
        stores.node.members.set_departures(departures);
        let succession = Arc::downgrade(&stores);
        stores.node.members.set_succession(succession);
        stores.add_routes();
        let handle = &stores.handle;
        let judged = Arc::clone(&stores);
        let mut tasks = vec![
            handle.spawn_vital("fitness", fitness.run(move || judged.was_ready())),
            handle.spawn_vital("readiness", Arc::clone(&stores).become_ready()),
            handle.spawn_vital("catalog", Arc::clone(&stores).open_catalog()),
            handle.spawn_vital("duties", duties::run(Arc::clone(&stores), local)),
            handle.spawn_vital("catalog-leader", CatalogLeader::run(Arc::clone(&stores))),
            handle.spawn_vital("zone", Arc::clone(&stores).set_own_zone()),
            handle.spawn_vital("repair", Arc::clone(&stores.repairs).run(Arc::clone(&stores))),
            handle.spawn_vital("disk", Arc::clone(&stores).watch_disk()),
            handle.spawn_vital("accounts", Arc::clone(&stores).update_accounts()),
        ];
        if let Some(archive) = stores.archive.clone() {
            let stores = Arc::clone(&stores);
            tasks.push(handle.spawn_vital("archive", async move { archive.run(&stores).await }));
        }
        tasks.extend(
            stores
                .backups
                .clone()
                .map(|backups| handle.spawn_vital("backups", backups.save_lists())),
        );
        (stores, tasks)
    }

    /// Adds the hash checks of `default` to the duties.
    #[doc(hidden)]
    pub fn compare_default_with(&self, checker: Arc<HashChecker>) {
        assert!(self.hash_checks.of_default.set(checker).is_ok(), "`default` has one checker");
        self.changes.add(&[conclave_catalog::DEFAULT]);
    }

    async fn open_catalog(self: Arc<Self>) {
        let catalog = loop {
            match self.start_or_repair_catalog().await {
                Ok(catalog) => break catalog,
                Err(error) => {
                    tracing::error!(%error, "cannot start this node's replica of the catalog");
                    sleep(CATALOG_PAUSE).await;
                }
            }
        };
        assert!(self.catalog.set(catalog.clone()).is_ok(), "only this task sets the catalog");
        self.changes.add_all();
        let ended = self.handle.ended(conclave_catalog::CATALOG);
        let end = tokio::select! {
            end = ended => end,
            end = self.confirm_catalog(&catalog).then(|()| std::future::pending()) => end,
        };
        tracing::warn!(
            reason = %end,
            "this node's replica of the catalog has ended: this node does not notice changes of \
             the stores until it restarts"
        );
    }

    /// Transfers the leadership of all groups that this node leads, before the node stops.
    pub async fn hand_over(&self) {
        if let Some(archive) = &self.archive {
            archive.flush().await;
        }
        let own = NodeId(self.place.node);
        let hosted: Vec<Arc<HostedReplica>> = self.hosted.read().values().cloned().collect();
        let stores = hosted.iter().map(|hosted| leadership::hand_over(&hosted.group, own));
        let catalog = async {
            if let Some(catalog) = self.catalog.get() {
                leadership::hand_over(catalog, own).await;
            }
        };
        futures::join!(
            leadership::hand_over(&self.default.store.group, own),
            catalog,
            join_all(stores)
        );
    }

    /// Stops serving all stores. The caller must first abort the tasks from [`begin`](Self::begin).
    pub fn close(&self) {
        self.hosted.write().drain().for_each(|(_, hosted)| hosted.close());
    }
}

// `conclave-node` and its tests reach the private parts through these methods.
#[doc(hidden)]
impl NodeStores {
    pub fn damage(&self, group: GroupId) -> Option<String> {
        self.repairs.damage(self, group)
    }

    pub async fn restart_for_repair(&self) -> StateError {
        self.repairs.restart_for_repair(self).await
    }

    pub fn archive_history(&self) -> Option<u64> {
        self.archive.as_ref()?.history(self)
    }

    pub async fn begin_import(&self, create: Command) -> Result<Store, StoreError> {
        self.imports.begin(self, create, SettingsChange::default()).await
    }

    pub fn end_import(&self, group: GroupId) {
        self.imports.end(self, group);
    }

    pub async fn discard_interrupted(&self, group: GroupId) -> Result<(), StoreError> {
        self.imports.discard_interrupted(self, group).await
    }

    pub async fn discard(&self, group: GroupId) -> Result<bool, StoreError> {
        importing::discard(self, group).await
    }
}
