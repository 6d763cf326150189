//! Opens the durable data of a node: the log, which all consensus groups of the node share, and the
//! state of each group.

mod damage;
mod fetch;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use conclave_config::{
    engine::Engine,
    layout::{STATE, has_run},
};
use conclave_consensus::{
    Boot, Epoch, GroupId, Membership, NodeId, ReplicaId, Settings, SnapshotMeta,
};
use conclave_datadir::{
    DataDir, RequiredLevel,
    identity::{Bootstrap, Identity},
};
use conclave_kv::feature::Feature;
use conclave_membership::has_no_data;
use conclave_replica::{GroupSetup, begin_epoch, boot_group, boot_time};
use conclave_storage::{
    DirectoryLock, Disk, HOST_GROUP, LogStore, LsmEngine, LsmOptions, RealDisk, StateEngine,
    StateError, StateMachine, StateStore, Wal, WalObserver, WalOptions,
};

use crate::boot::{EngineError, boot_engine};

pub use self::damage::{Damage, Mark};

/// The group of the store `default`. The membership of this group determines the members of the
/// cluster.
pub const DATA: GroupId = conclave_catalog::DEFAULT;

/// The caches for blocks of the state get `1 / BLOCK_CACHE_SHARE` of the node's memory limit.
const BLOCK_CACHE_SHARE: u64 = 64;
/// Minimum size of all block caches. This holds the indices and filters for half a gigabyte.
const BLOCK_CACHES_BYTES_MIN: u64 = 8 << 20;
/// Maximum size of all block caches. The operating system caches the files too.
const BLOCK_CACHES_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of one block cache. Each store uses only one.
const BLOCK_CACHE_BYTES_MAX: u64 = 16 << 20;

/// Why the log or the state of a group cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log's directory cannot be used.
    #[error("cannot use the log directory {path}: {1}", path = .0.display())]
    LogDir(PathBuf, std::io::Error),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] conclave_storage::LogError),
    /// A member has run on this data directory before, but its log is missing.
    #[error("the log of the data directory {} was lost", .0.display())]
    LogMissing(PathBuf),
    /// The database with the applied data cannot be opened.
    #[error(transparent)]
    State(#[from] StateError),
    /// The key-value store cannot be loaded from the state.
    #[error(transparent)]
    Store(#[from] conclave_kv::OpenError),
    /// The log and the state do not match, or belong to another node.
    #[error(transparent)]
    Boot(#[from] conclave_replica::BootError),
    /// The quorum sizes do not fit the group's initial number of members.
    #[error(transparent)]
    Quorums(#[from] conclave_consensus::QuorumsError),
    /// The consensus engine cannot start from the log and the state.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The log and the state engine of a node.
pub struct NodeStorage {
    /// The log that all groups share.
    pub wal: Arc<Wal>,
    /// Number of starts of this member, including the current one.
    pub epoch: Epoch,
    engine: LsmEngine,
    node: NodeId,
    /// The directories of the log and of the states.
    directories: [PathBuf; 2],
    /// Number of times that the node has opened a group since its start.
    opened: AtomicU64,
    #[doc(hidden)]
    pub damage: Arc<Damage>,
    arrivals: Arc<fetch::Arrivals>,
}

/// The log and the state of one group.
pub struct GroupStorage {
    pub(crate) id: GroupId,
    wal: Arc<Wal>,
    /// The seed of the replica's random numbers. The seed determines only timeouts and the ids of
    /// requests between replicas, so it is not a secret.
    seed: u64,
    /// The data that the group has applied.
    pub state: Arc<dyn StateStore>,
    /// The number of the directory that holds the current state, as recorded in the log.
    generation: u64,
    /// The last checkpoint of the state. `None` before the first checkpoint.
    checkpoint: Option<SnapshotMeta>,
}

impl NodeStorage {
    /// Opens the log and the state engine, and increments the epoch.
    pub fn open(
        bootstrap: &Bootstrap,
        data_dir: &DataDir,
        observer: Option<Arc<dyn WalObserver>>,
    ) -> Result<Self, OpenError> {
        Self::open_within(bootstrap, data_dir, observer, 0)
    }

    /// Like [`open`](Self::open), but with caches that suit the node's memory limit.
    pub fn open_within(
        bootstrap: &Bootstrap,
        data_dir: &DataDir,
        observer: Option<Arc<dyn WalObserver>>,
        memory_limit_bytes: usize,
    ) -> Result<Self, OpenError> {
        let Identity { cluster_id, member_id } = bootstrap.identity;
        // The log always keeps the id of the member's first cluster, even after the member has left
        // that cluster.
        let cluster_id = data_dir.former_clusters().first().copied().unwrap_or(cluster_id);
        let options = WalOptions {
            log_id: cluster_id ^ member_id.rotate_left(32),
            observer,
            ..WalOptions::default()
        };
        let path = data_dir.path();
        let disk = open_disk(&data_dir.log_dir(), &path.join(STATE))?;
        let wal = Arc::new(Wal::open(disk, options)?);
        // If the member has run before, but its log is empty, the log was lost. In this case, the
        // member no longer knows how it voted.
        if wal.state(HOST_GROUP).meta.is_empty() && has_run(path) {
            return Err(OpenError::LogMissing(path.to_owned()));
        }
        let epoch = begin_epoch(wal.as_ref(), cluster_id, NodeId(member_id))?;
        let cache_bytes = (memory_limit_bytes as u64 / BLOCK_CACHE_SHARE)
            .clamp(BLOCK_CACHES_BYTES_MIN, BLOCK_CACHES_BYTES_MAX);
        let caches = cache_bytes.div_ceil(BLOCK_CACHE_BYTES_MAX);
        let engine =
            LsmEngine::open_with_caches(path.join(STATE), &LsmOptions { cache_bytes }, caches)?;
        let (node, directories) = (NodeId(member_id), [data_dir.log_dir(), path.join(STATE)]);
        let (damage, arrivals) = (Damage::new(path.join(STATE)), Arc::default());
        Ok(Self {
            wal,
            epoch,
            engine,
            node,
            directories,
            opened: AtomicU64::new(0),
            damage,
            arrivals,
        })
    }

    /// The directories of the log and of the states.
    pub fn directories(&self) -> [PathBuf; 2] {
        self.directories.clone()
    }

    /// Compresses the states as soon as the versions without compression refuse the data directory.
    pub fn compress_when_allowed(&self, level: Arc<RequiredLevel>) {
        self.engine.compress_when(move || level.get() >= Feature::Tenants.level());
    }

    /// Opens the state of a group.
    pub fn group(&self, id: GroupId) -> Result<GroupStorage, OpenError> {
        let generation = self.wal.state(id).reset.map_or(0, |reset| reset.generation);
        let state = self.engine.store(id, generation)?;
        if id < conclave_catalog::FIRST {
            self.damage.observe(id, &*state);
        }
        let checkpoint = state.checkpoint().map(|checkpoint| checkpoint.meta);
        // The seed is different on each node, after each start, and each time that a group is
        // opened.
        let opened = self.opened.fetch_add(1, Ordering::Relaxed);
        let seed =
            self.node.0 ^ self.epoch.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ opened.rotate_left(40);
        Ok(GroupStorage { id, wal: Arc::clone(&self.wal), seed, state, generation, checkpoint })
    }

    /// Opens an empty state that can only receive a new generation. The present files stay.
    pub fn state_for_repair(&self, id: GroupId) -> Result<Arc<dyn StateStore>, StateError> {
        self.engine.store_for_repair(id)
    }

    /// Returns a closure that tells whether the data directory is still in use. The directory is in
    /// use until the log and all states are closed. The closure can outlive `self`.
    pub fn in_use(&self) -> impl Fn() -> bool + Send + 'static {
        // Check the locks, not the references. After the last reference is gone, the log still has
        // to wait for its thread before it closes.
        let directories = self.directories.clone();
        move || directories.iter().any(|directory| DirectoryLock::is_held(directory))
    }

    /// Deletes the state of a group. Call this only after the group's log is destroyed and the
    /// group's state is closed.
    pub fn remove_state(&self, id: GroupId) -> Result<(), StateError> {
        self.engine.remove(id)
    }
}

impl GroupStorage {
    /// Whether this node stores no data of the group: no vote, no log entry and no checkpoint.
    pub fn has_no_data(&self) -> bool {
        has_no_data(&self.wal.state(self.id)) && self.checkpoint.is_none()
    }

    /// The initial state of this member's replica of the store `default`.
    pub fn boot(&self, bootstrap: &Bootstrap) -> Result<Boot, OpenError> {
        // A member that joins a running cluster gets the membership from the leader.
        let membership = if bootstrap.founding {
            Membership::of_voters(replicas(bootstrap)).with_quorums(bootstrap.quorums)?
        } else {
            Membership::default()
        };
        self.boot_replica(ReplicaId(bootstrap.replica), &membership)
    }

    /// The initial state of a replica. If this is one of the first replicas of the group, `initial`
    /// is the group's first membership. If the replica joins an existing group, `initial` is empty,
    /// and the replica gets the membership from the leader.
    pub fn boot_replica(
        &self,
        replica: ReplicaId,
        initial: &Membership,
    ) -> Result<Boot, OpenError> {
        let (log, checkpoint) = (self.wal.as_ref(), self.checkpoint.clone());
        Ok(boot_group(log, self.id, replica, checkpoint, initial, boot_time(), self.seed)?)
    }

    /// Creates a replica's consensus engine from `boot`, and returns everything that the node needs
    /// to run the replica. The caller must first open `machine` on [`state`](Self::state).
    pub fn setup(
        &self,
        boot: Boot,
        machine: impl StateMachine + 'static,
        engine: Engine,
        settings: Settings,
    ) -> Result<GroupSetup, OpenError> {
        let state = SnapshotMeta { generation: self.generation, ..boot.state.clone() };
        let core = boot_engine(engine, boot, settings)?;
        Ok(GroupSetup { group: self.id, core, machine: Box::new(machine), state })
    }
}

/// The replicas of the members that create the cluster.
fn replicas(bootstrap: &Bootstrap) -> impl Iterator<Item = (ReplicaId, NodeId)> + '_ {
    bootstrap.members.iter().map(|peer| (ReplicaId(peer.replica), NodeId(peer.id)))
}

/// Opens `path`, the directory of the log. `state` is the directory of the applied data. If the two
/// directories are on different file systems, the node checks the free space of both.
///
/// With the Cargo feature `testing`, `CONCLAVE_TEST_DISK=volatile` selects a disk on which
/// `kill -9` acts like a power failure.
fn open_disk(path: &Path, state: &Path) -> Result<Arc<dyn Disk>, OpenError> {
    let failed = |source| OpenError::LogDir(path.to_owned(), source);
    #[cfg(feature = "mutants")]
    if let Some(name) = std::env::var_os("CONCLAVE_MUTANT") {
        match name.to_str().and_then(conclave_consensus::Mutant::named) {
            Some(mutant) if mutant.choose_everywhere() => {
                tracing::warn!(?name, "this program runs with a known bug (a mutant) for tests")
            }
            Some(_) => {}
            None => match name.to_str().and_then(conclave_consensus::NodeMutant::named) {
                Some(mutant) => {
                    // A test can start a node without the program, which would select this bug.
                    mutant.choose_everywhere();
                    tracing::warn!(?name, "this program runs with a known bug (a mutant) for tests")
                }
                None => tracing::error!(?name, "CONCLAVE_MUTANT contains no known mutant"),
            },
        }
    }
    if let Some(simulation) = conclave_storage::Simulation::current() {
        return (simulation.open_log_disk)(path).map_err(failed);
    }
    #[cfg(feature = "testing")]
    if std::env::var_os("CONCLAVE_TEST_DISK").is_some_and(|kind| kind == "volatile") {
        tracing::warn!(
            "the log is on the test-only disk: unsynced data is lost when the process ends"
        );
        return Ok(Arc::new(conclave_storage::VolatileDisk::open(path).map_err(failed)?));
    }
    Ok(Arc::new(RealDisk::open(path).map_err(failed)?.with_neighbour(state)))
}

#[cfg(test)]
mod tests {
    use std::{
        thread,
        time::{Duration, Instant},
    };

    use conclave_config::Config;
    use conclave_datadir::identity;

    use super::*;

    #[test]
    fn the_data_directory_is_in_use_until_its_locks_are_free() {
        let root = tempfile::tempdir().unwrap();
        let config = Config::default();
        let bootstrap = identity::bootstrap(&config).unwrap();
        let data_dir = DataDir::open(root.path(), &bootstrap, &config).unwrap();
        let storage = NodeStorage::open(&bootstrap, &data_dir, None).unwrap();
        let (in_use, state) = (storage.in_use(), storage.group(DATA).unwrap().state);
        drop(storage);
        assert!(in_use(), "a state is open");
        drop(state);
        // A thread of the engine, or a child process of another test, can hold a lock for a moment.
        let await_release = || {
            let until = Instant::now() + Duration::from_secs(30);
            while in_use() {
                assert!(Instant::now() < until, "the directory stays in use");
                thread::sleep(Duration::from_millis(1));
            }
        };
        await_release();

        // This lock stands for a log that has no references, and is still closing.
        let closing = DirectoryLock::acquire(&data_dir.log_dir()).unwrap();
        assert!(in_use());
        drop(closing);
        await_release();
    }
}
