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
//! - The client-facing server finds the stores through the trait [`Stores`] (`locator`). Operators
//!   change stores (`requests`, `settings`) and `nodes`.
//! - Transactions across stores find the replicas of a store by its id (`across`).
//! - Each node saves, compares and compacts its stores regularly (`duties`).
//! - Each node judges whether its replicas can serve as well as others (`fitness`).
//! - Any node can ask all others for the state of their replicas (`census`).
//! - Each node measures its disk and its stores for the planner (`room`).
//! - Each node uploads the changes of the groups that it leads (`archive`).
//! - The members tell each other how long they keep their copies (`retentions`).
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

/// Creates a part of the node. The fields before the semicolon get clones of the variables with
/// their names. The fields after it are the part's own state, and begin with their defaults.
macro_rules! part {
    ($part:ident: $($shared:ident),* $(; $($own:ident),*)?) => {
        Arc::new($part { $($shared: $shared.clone(),)* $($($own: Default::default(),)*)? })
    };
}

mod accounts;
mod across;
mod activation;
mod archive;
mod catalog;
mod census;
mod changes;
mod duties;
mod fitness;
mod importing;
mod locator;
mod members;
mod nodes;
mod peer_calls;
mod readiness;
mod recovery;
mod replicas;
mod reports;
mod requests;
mod retentions;
mod rollout;
mod room;
mod settings;
mod succession;
mod tasks;
mod usage;

use std::{fmt, sync::Arc, time::Duration};

use conclave_across::InTransactions;
use conclave_catalog::{Place, Steward};
use conclave_consensus::{NodeId, ReplicaId};
use conclave_datadir::identity::Bootstrap;
use conclave_membership::{calls::reply, leadership};
use conclave_platform::task::spawn;
use conclave_replica::Handle;
use conclave_storage::StateError;
use conclave_store::{
    hash_check::HashChecker,
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use self::{
    activation::Activation,
    archive::Uploader,
    catalog::{Catalog, CatalogStart},
    census::CensusTaker,
    changes::Changes,
    duties::{Backups, HashChecks, Local, Recipients, Reconciliation},
    fitness::Fitness,
    importing::Imports,
    locator::Locator,
    members::CatalogKeeper,
    nodes::Nodes,
    peer_calls::PeerCalls,
    readiness::Readiness,
    replicas::{Hosted, HostedReplica, Rebuilder, Repairs, Runner},
    reports::{ReportRequest, Reporter},
    requests::Administration,
    retentions::Retentions,
    rollout::Rollout,
    room::Gauges,
    settings::Editor,
    succession::Turnover,
    tasks::TaskHost,
    usage::Monitor,
};

// The tests of `conclave-node` run whole clusters. They need the hidden items of this crate.
pub use self::{across::DefaultObserver, archive::Archive};
pub use self::{
    members::DEPARTURE_MAX,
    readiness::PATIENCE,
    recovery::{ForcedStart, ForcedStartError, Survivor},
    tasks::RETENTION,
};

/// Pause before the node repeats a request that a group has refused, or that has failed.
pub const PAUSE: Duration = Duration::from_millis(20);

/// Manages this node's replicas of the cluster's stores.
///
/// This type only creates the parts and connects them. `conclave-node` and its tests reach the
/// hidden fields.
pub struct NodeStores {
    #[doc(hidden)]
    pub node: Arc<NodeParts>,
    #[doc(hidden)]
    pub handle: Handle,
    #[doc(hidden)]
    pub place: Place,
    #[doc(hidden)]
    pub default: Arc<ReplicatedBackend>,
    #[doc(hidden)]
    pub changes: Arc<Changes>,
    #[doc(hidden)]
    pub catalog: Arc<Catalog>,
    #[doc(hidden)]
    pub hosted: Arc<Hosted>,
    #[doc(hidden)]
    pub repairs: Arc<Repairs>,
    #[doc(hidden)]
    pub readiness: Arc<Readiness>,
    #[doc(hidden)]
    pub imports: Arc<Imports>,
    #[doc(hidden)]
    pub reconciliation: Arc<Reconciliation>,
    #[doc(hidden)]
    pub keeper: Arc<CatalogKeeper>,
    #[doc(hidden)]
    pub uploader: Option<Arc<Uploader>>,
    locator: Arc<Locator>,
    monitor: Arc<Monitor>,
    administration: Arc<Administration>,
    nodes: Arc<Nodes>,
    rebuilder: Arc<Rebuilder>,
    /// The router keeps only weak references.
    _routes: (Arc<Recipients>, Arc<Retentions>),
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
        let replica_of_default = ReplicaId(bootstrap.replica);

        // What the node has. Each part below holds only parts that come before it.
        let changes = Arc::new(Changes::new(in_transactions));
        let fitness = Fitness::new(place.node, handle.clone(), &peer_router, Arc::clone(&node));
        let repairs = Repairs::new(&node);
        let hosted = Hosted::new(&repairs);
        let catalog = Catalog::new(&node, &default, &changes, &repairs);
        let local = Arc::unwrap_or_clone(
            part!(Local: fitness, node, place, default, changes, catalog, hosted),
        );
        let hash_checks = Arc::new(HashChecks::new(local.clone()));
        let retentions = part!(Retentions: node, default, catalog; state);
        let backups = Backups::new(local.clone(), retentions.clone()).map(Arc::new);
        let uploader = archive.as_ref().map(
            |archive| part!(Uploader: node, handle, place, default, catalog, retentions, archive),
        );

        // What the node observes.
        let locator = part!(Locator: node, place, default, changes, catalog, hosted, fitness);
        let gauges = part!(Gauges: node, default, catalog, hosted, fitness; disk, loads, figures,
            shortages);
        let readiness = part!(Readiness: node, place, replica_of_default, default, catalog, hosted,
            repairs; progress);
        let reporter = part!(Reporter: node, handle, place, default, catalog, hosted, repairs,
            fitness, gauges, readiness);
        let census = part!(CensusTaker: node, default, catalog, reporter);
        let rollout = part!(Rollout: node, fitness, readiness, census; turn, asked);
        let monitor = part!(Monitor: node, handle, place, default, catalog, hosted, repairs,
            fitness, gauges, readiness, rollout, census, hash_checks, backups, archive; usage);

        // What the node changes.
        let editor = part!(Editor: node, catalog, backups);
        let runner = part!(Runner: node, handle, place, peer_router, changes, catalog, hosted,
            repairs, archive);
        let tasks = part!(TaskHost: node, handle, place, changes, catalog, hosted, repairs, gauges,
            uploader);
        let calls = part!(PeerCalls: handle, place, tasks);
        let activation = part!(Activation: node, place, changes, hosted, editor, tasks);
        let imports = part!(Imports: node, handle, place, changes, catalog, hosted, editor, runner,
            reporter, tasks, calls, activation; adding, groups, failed);
        let administration = part!(Administration: node, catalog, editor, activation, imports,
            tasks);
        let nodes = part!(Nodes: node, place, changes, catalog, reporter; shares);
        let turnover = part!(Turnover: node, default, changes, catalog, census);
        let keeper = part!(CatalogKeeper: node, default, catalog, gauges, reporter, tasks,
            turnover);
        let rebuilder = part!(Rebuilder: node, handle, place, default, catalog, hosted, repairs,
            readiness, census, tasks, runner);
        let recipients = part!(Recipients: node, default, catalog, editor);
        let steward = Mutex::new(Steward::new(place));
        let reconciliation = Arc::new(Reconciliation {
            node: node.clone(),
            catalog: catalog.clone(),
            hosted: hosted.clone(),
            runner,
            imports: imports.clone(),
            tasks,
            steward,
        });
        let catalog_start = part!(CatalogStart: node, handle, place, replica_of_default, default,
            changes, catalog, repairs, archive, reconciliation);

        let departures = Arc::downgrade(&turnover);
        node.members.set_departures(departures.clone());
        node.members.set_succession(departures);
        calls.add_routes(&peer_router);
        peer_router.route(&reporter, |reporter, request: ReportRequest, respond| {
            reply(respond, &reporter.report(&request));
        });
        peer_router.route(&hash_checks, |checks, request, respond| {
            spawn(async move { checks.answer_leader(request, respond) });
        });
        recipients.add_routes(&peer_router);
        retentions.add_routes(&peer_router);
        if let Some(backups) = &backups {
            backups.add_routes(&peer_router);
        }

        let judged = readiness.clone();
        let duties = duties::run(local, reconciliation.clone(), hash_checks, backups.clone());
        let mut running = vec![
            handle.spawn_vital("fitness", fitness.run(move || judged.was_ready())),
            handle.spawn_vital("readiness", readiness.clone().become_ready(reporter)),
            handle.spawn_vital("rollout", rollout.run()),
            handle.spawn_vital("catalog", catalog_start.run()),
            handle.spawn_vital("recipients", recipients.clone().record_own_protection()),
            handle.spawn_vital("retentions", retentions.clone().announce()),
            handle.spawn_vital("duties", duties),
            handle.spawn_vital("catalog-leader", keeper.clone().run()),
            handle.spawn_vital("zone", nodes.clone().set_own_zone()),
            handle.spawn_vital("repair", rebuilder.clone().run(peer_router.clone())),
            handle.spawn_vital("disk", gauges.watch_disk()),
        ];
        if let Some(uploader) = uploader.clone() {
            running
                .push(handle.spawn_vital("archive", uploader.run(peer_router, recipients.clone())));
        }
        if let Some(backups) = backups {
            running.push(handle.spawn_vital("backups", backups.run()));
        }
        let stores = Self {
            node,
            handle,
            place,
            default,
            changes,
            catalog,
            hosted,
            repairs,
            readiness,
            imports,
            reconciliation,
            keeper,
            uploader,
            locator,
            monitor,
            administration,
            nodes,
            rebuilder,
            _routes: (recipients, retentions),
        };
        (Arc::new(stores), running)
    }

    /// Adds the hash checks of `default` to the duties.
    pub fn compare_default_with(&self, checker: Arc<HashChecker>) {
        assert!(
            self.monitor.hash_checks.of_default.set(checker).is_ok(),
            "`default` has one checker"
        );
        self.changes.add(&[conclave_catalog::DEFAULT]);
    }

    /// Waits until this node should restart, to replace the damaged state of `default` or of the
    /// catalog. Returns the damage.
    pub async fn restart_for_repair(&self) -> StateError {
        self.rebuilder.restart_for_repair().await
    }

    /// Transfers the leadership of all groups that this node leads, before the node stops.
    pub async fn hand_over(&self) {
        if let Some(uploader) = &self.uploader {
            uploader.archive.flush().await;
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
        self.hosted.close();
    }
}
