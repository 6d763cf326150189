//! Starts the parts of a node in this order: the log and the state, the connections to the peers,
//! the groups, and the tasks that the groups need.

use std::{sync::Arc, time::Duration};

use conclave_across::InTransactions;
use conclave_config::{
    CHECKPOINT_BYTES, Config, ConfigError,
    layout::{self, FIXTURES, IDENTITY, LOCK, LOG, PEERS, REVOKED, STATE},
};
use conclave_consensus::{Epoch, NodeId};
use conclave_datadir::{
    DataDir, DefaultQuota, RequiredLevel, identity::Bootstrap, log_dir, snapshot_file::Protection,
};
use conclave_fair::Budget;
use conclave_kv::{Machine, feature::LEVEL_FIRST};
use conclave_membership::{
    KnownPeers, Members, PeerAdmission, Promises, Recognised, RegistryChanges, features::Features,
    wait_until_recognised,
};
use conclave_multistore::{Archive, DefaultObserver, NodeStores};
use conclave_peers::network::Network;
use conclave_platform::task::spawn_blocking;
use conclave_replica::{CheckpointPolicy, GroupSetup, HostConfig, Prepared, Shell, ShellConfig};
use conclave_storage::LogStore;
use conclave_store::{
    OpenStore,
    catch_up::CatchUp,
    hash_check::HashChecker,
    peer_router::PeerRouter,
    replicated::{NodeParts, Observer, ReplicatedBackend},
    shared_tokens::SharedTokens,
    storage::{DATA, GroupStorage, NodeStorage},
};
use tokio::task::JoinHandle;

use crate::error::NodeError;

/// Maximum time that a shutdown waits for the last writes. The shutdown then waits for requests
/// that still use the disk. This second wait has the same limit.
const STOP_LIMIT: Duration = Duration::from_secs(10);
/// Interval at which a shutdown checks whether a request still uses the disk.
const RELEASE_PAUSE: Duration = Duration::from_millis(1);

/// The running parts of a node, without its services.
pub(crate) struct Running {
    /// The backend of the store `default`.
    pub(crate) backend: Arc<ReplicatedBackend>,
    pub(crate) stores: Arc<NodeStores>,
    pub(crate) shell: Shell,
    pub(crate) admission: Arc<PeerAdmission>,
    pub(crate) tasks: Vec<JoinHandle<()>>,
}

impl Running {
    /// Stops all parts of the node and syncs their data. Another node can then use the data
    /// directory.
    pub(crate) async fn stop(self, network: &Network) {
        network.end_forwarded();
        for task in self.tasks {
            task.abort();
            // This wait ensures that the task has dropped its references to the node.
            let _ = task.await;
        }
        self.stores.close();
        let shell = self.shell;
        let _ = tokio::time::timeout(STOP_LIMIT, shell.handle().record_chosen()).await;
        // `stop` must not run on a thread of the async runtime, because it waits for threads that
        // may be syncing the log.
        let stopping = spawn_blocking(move || shell.stop());
        if tokio::time::timeout(STOP_LIMIT, stopping).await.is_err() {
            tracing::error!("a thread still waits for the disk; its writes were not acknowledged");
        }
        network.transport.shutdown().await;
        // Wait until nothing uses the disk, so that another node can start on this directory. The
        // watch thread may still be reading. Requests may be reading too, even if their clients
        // have disconnected.
        let in_use = self.backend.node().storage.in_use();
        drop((self.backend, self.stores));
        until_released(in_use).await;
    }
}

/// Waits a limited time until the data directory is no longer in use.
pub(crate) async fn until_released(in_use: impl Fn() -> bool) {
    let released = async move {
        while in_use() {
            tokio::time::sleep(RELEASE_PAUSE).await;
        }
    };
    if tokio::time::timeout(STOP_LIMIT, released).await.is_err() {
        tracing::error!("a request still uses the data directory");
    }
}

/// Opens the log and the state of the data directory and starts everything except the services.
/// If the member founds a new cluster, this cluster takes the feature level `new_level`.
pub(crate) async fn start(
    config: &Config,
    bootstrap: &Bootstrap,
    data_dir: &mut DataDir,
    network: &Network,
    new_level: u32,
) -> Result<Running, NodeError> {
    let (mut opened, machine) = open(config, bootstrap, data_dir)?;
    let Opened { data, admission, .. } = &opened;

    let deferred_inbound = network.open(Arc::clone(admission) as _);
    if data.has_no_data() {
        let connector = network.transport.connector();
        let recognised = wait_until_recognised(admission, config.rejoin, network.since, connector);
        if recognised.await.map_err(NodeError::Dismissed)? == Recognised::AsFounder {
            opened.required_level.raise(new_level)?;
        }
    }

    let groups = vec![boot_group(config, bootstrap, &mut opened, machine)?];
    let Opened { storage, observer, .. } = &opened;
    let shell_config = shell_config(config, bootstrap, storage.epoch, observer, &opened.budget);
    let peer_router = Arc::new(PeerRouter::new(Arc::clone(&opened.tokens)));
    let prepared = Prepared::new(shell_config, groups, Some(Arc::clone(&peer_router) as _));
    let inbound = storage.inbound(Some(prepared.inbound()));
    network.connect(bootstrap);
    let log = Arc::clone(&storage.wal) as Arc<dyn LogStore>;
    let shell = prepared
        .start(log, Arc::clone(&network.transport) as _, network.runtime())
        .map_err(NodeError::Threads)?;
    data_dir.record_start(config)?;

    let accept_packets = || deferred_inbound.set(inbound);
    Ok(begin_tasks(config, bootstrap, network, opened, (shell, peer_router), accept_packets))
}

/// The parts of a node that exist before the node has contact with its peers.
struct Opened {
    budget: Budget,
    archive: Option<Arc<Archive>>,
    storage: NodeStorage,
    /// The log and the state of the store `default`.
    data: GroupStorage,
    observer: Arc<Observer>,
    admission: Arc<PeerAdmission>,
    required_level: Arc<RequiredLevel>,
    default_quota: Arc<DefaultQuota>,
    registry: RegistryChanges,
    in_transactions: Arc<InTransactions>,
    tokens: Arc<SharedTokens>,
    store: OpenStore,
}

/// Opens the log and the state. Also returns the state machine of the store `default`.
fn open(
    config: &Config,
    bootstrap: &Bootstrap,
    data_dir: &mut DataDir,
) -> Result<(Opened, Machine), NodeError> {
    make_private(data_dir);
    // Without this file, the member could save clear text and admit revoked keys.
    Protection::pending(data_dir.path())
        .map_err(|error| NodeError::Config(ConfigError::Archive(error.to_string())))?;
    let budget = conclave_runtime::memory::budget(config.memory_limit);
    let archive = config.archive.as_ref().map(|archive| Archive::open(&archive.url, &budget));
    let archive = archive
        .transpose()
        .map_err(|error| NodeError::Config(ConfigError::Archive(error.to_string())))?;
    let observer = Arc::new(Observer::default());
    let of_log = Some(Arc::clone(&observer) as _);
    let storage = NodeStorage::open_within(bootstrap, data_dir, of_log, budget.limit_bytes())?;
    let required_level = Arc::new(data_dir.required_level().expect("the directory is open"));
    storage.compress_when_allowed(Arc::clone(&required_level));
    storage.damage.check(DATA)?;
    let data = storage.group(DATA)?;
    let log = Arc::clone(&storage.wal) as Arc<dyn LogStore>;
    let default_quota = Arc::new(data_dir.default_quota().expect("the directory is open"));
    let admission = Arc::new(create_admission(
        config,
        bootstrap,
        data_dir,
        &log,
        &required_level,
        data.has_no_data(),
    )?);
    let registry = RegistryChanges::default();
    let in_transactions = Arc::<InTransactions>::default();
    let of_default = Arc::new(DefaultObserver {
        registry: registry.clone(),
        in_transactions: Arc::clone(&in_transactions),
    });
    let tokens = Arc::new(SharedTokens::new(config.auth_token_ttl));
    let (store, mut machine) =
        OpenStore::open(DATA, &tokens, Arc::clone(&data.state), of_default, LEVEL_FIRST)?;
    machine.reserve_answers_in(budget.account(DATA.0));
    let opened = Opened {
        archive,
        budget,
        storage,
        data,
        observer,
        admission,
        required_level,
        default_quota,
        registry,
        in_transactions,
        tokens,
        store,
    };
    Ok((opened, machine))
}

/// Protects the node's own files. The directory itself can belong to other programs too.
fn make_private(data_dir: &DataDir) {
    let own = [LOCK, IDENTITY, PEERS, REVOKED, FIXTURES, STATE, LOG];
    let log_files = log_dir::log_files(&data_dir.log_dir()).unwrap_or_default();
    for path in own.map(|name| data_dir.path().join(name)).into_iter().chain(log_files) {
        layout::make_private(&path);
    }
}

/// Starts the tasks of a node whose shell runs. Calls `accept_packets` as soon as the node can
/// answer the requests of its peers.
fn begin_tasks(
    config: &Config,
    bootstrap: &Bootstrap,
    network: &Network,
    opened: Opened,
    (shell, peer_router): (Shell, Arc<PeerRouter>),
    accept_packets: impl FnOnce(),
) -> Running {
    let Opened {
        archive,
        budget,
        storage,
        observer,
        admission,
        required_level,
        default_quota,
        registry,
        in_transactions,
        tokens,
        store,
        ..
    } = opened;
    let (own, transport) = (NodeId(bootstrap.identity.member_id), Arc::clone(&network.transport));
    let group = store.group(DATA, shell.handle()).expect("the shell was given this group");
    let members = Members::new(
        config,
        Arc::clone(&admission),
        group.clone(),
        registry,
        Arc::clone(&transport),
        budget.clone(),
    );
    let features =
        Features::new(own, group.clone(), Arc::clone(&members), required_level, default_quota);
    let hash_checker =
        HashChecker::new(own, config, group.clone(), Arc::clone(&members), Arc::clone(&features));
    peer_router.set_parts(&members, &features, &hash_checker);
    let config = config.clone();
    let node = Arc::new(NodeParts {
        config,
        members,
        features,
        storage,
        transport,
        observer,
        tokens,
        budget,
    });
    let (backend, store_tasks) = store.serve(&node, &peer_router, group, 0);
    accept_packets();
    let mut tasks = node.members.begin();
    tasks.extend(store_tasks);
    let handle = shell.handle();
    tasks.push(handle.spawn_vital("level", Arc::clone(&node.features).reach_promised_level()));
    if let Some(catch_up) = store.catch_up {
        tasks.push(handle.spawn_vital("catch-up", catch_up.run(handle.clone(), DATA)));
    }
    tasks.push(
        handle.spawn_vital("lease-owners", peer_router.wait_for_lease_owners(node.budget.clone())),
    );
    let default = Arc::clone(&backend);
    let (stores, store_tasks) =
        NodeStores::begin(bootstrap, node, handle, peer_router, default, in_transactions, archive);
    stores.compare_default_with(hash_checker);
    tasks.extend(store_tasks);
    Running { backend, stores, shell, admission, tasks }
}

/// Creates the [`PeerAdmission`], which decides which nodes can connect.
pub(crate) fn create_admission(
    config: &Config,
    bootstrap: &Bootstrap,
    data_dir: &DataDir,
    log: &Arc<dyn LogStore>,
    required_level: &Arc<RequiredLevel>,
    has_no_data: bool,
) -> Result<PeerAdmission, NodeError> {
    let path = data_dir.path();
    let known_peers = KnownPeers::open(path, data_dir.former_clusters())
        .map_err(|source| NodeError::Peers { path: path.to_owned(), source })?;
    let promises = Promises::of(log, DATA);
    Ok(PeerAdmission::new(
        bootstrap.clone(),
        config.engine,
        known_peers,
        promises,
        Arc::clone(required_level),
        has_no_data,
    ))
}

/// Starts the engine of a group from the group's data on disk.
fn boot_group(
    config: &Config,
    bootstrap: &Bootstrap,
    Opened { storage, data, archive, store, .. }: &mut Opened,
    machine: Machine,
) -> Result<GroupSetup, NodeError> {
    let boot = data.boot(bootstrap)?;
    tracing::info!(
        epoch = storage.epoch.0,
        checkpoint = boot.state.slot.0,
        last = boot.entries.last().map_or(boot.state.slot, |entry| entry.slot).0,
        replayed = boot.entries.len(),
        first = boot.first.0,
        "opened log and state"
    );
    let own = NodeId(bootstrap.identity.member_id);
    store.catch_up = Some(CatchUp::new(own, &boot, config.election_timeout));
    let machine = Archive::tap(archive.as_deref(), DATA, machine, &data.state, &boot);
    Ok(data.setup(boot, machine, config.engine, config.consensus_settings())?)
}

/// The settings for all groups of the node.
fn shell_config(
    config: &Config,
    bootstrap: &Bootstrap,
    epoch: Epoch,
    observer: &Arc<Observer>,
    budget: &Budget,
) -> ShellConfig {
    let node = NodeId(bootstrap.identity.member_id);
    ShellConfig {
        host: HostConfig {
            parked_for: config.election_timeout * 3,
            // Idle stores send no heartbeats of their own. They rely on the heartbeats that the
            // nodes exchange at this interval.
            alive_every: Some(config.heartbeat_interval),
            alive_for: config.election_timeout,
            ..HostConfig::of(node, epoch)
        },
        checkpoint: CheckpointPolicy {
            entries: config.snapshot_count,
            pending_bytes: CHECKPOINT_BYTES,
            first_percent: first_checkpoint_percent(bootstrap),
        },
        serve_bytes_per_second: config.snapshot_serve_bytes_per_second,
        unload_after: Some(config.unload_after),
        observer: Some(Arc::clone(observer) as _),
        budget: budget.clone(),
        urgent_groups: vec![conclave_catalog::CATALOG],
        ..ShellConfig::of(node, epoch)
    }
}

/// The delay until this member's first checkpoint, in percent of the normal checkpoint interval.
/// Each member gets a different value, so that the members do not all take checkpoints at the same
/// time.
fn first_checkpoint_percent(bootstrap: &Bootstrap) -> u8 {
    let members = bootstrap.members.len();
    let before_us =
        bootstrap.members.iter().take_while(|peer| peer.id != bootstrap.identity.member_id).count();
    u8::try_from((before_us + 1) * 100 / members.max(1)).unwrap_or(100).min(100)
}
