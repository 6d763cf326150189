#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod backups;
pub mod boot;
pub mod compaction;
pub mod hash_check;
mod leader_contact;
pub mod lease;
pub mod peer_router;
pub mod quota;
pub mod replicated;
pub mod shared_tokens;
pub mod storage;

use std::sync::Arc;

use conclave_auth::SimpleTokens;
use conclave_backend::awaited::AwaitedKeys;
use conclave_config::Config;
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::{Machine, OpenError, Reader, StoreObserver};
use conclave_membership::group::Group;
use conclave_replica::Handle;
use conclave_storage::StateStore;
use tokio::task::JoinHandle;

use crate::{
    backups::Backups,
    compaction::compact_regularly,
    leader_contact::LeaderContact,
    lease::{Deadlines, Leases},
    shared_tokens::SharedTokens,
};

/// Maximum total size in bytes of the values that the store keeps in memory. Values that are not in
/// a checkpoint yet count towards the limit, but are never evicted.
const VALUE_CACHE_BYTES: usize = 8 << 20;

/// A store that serves clients.
pub struct Store {
    /// The replicated group of the store.
    pub group: Group,
    /// The leases of the store's clients.
    pub leases: Arc<Leases>,
    pub(crate) awaited: Arc<AwaitedKeys>,
    #[doc(hidden)]
    pub state: Arc<dyn StateStore>,
    pub(crate) tokens: Arc<SimpleTokens>,
    pub(crate) contact: Arc<LeaderContact>,
    /// The back-ups of the store `default`. `None` for all other stores, and if this member makes
    /// no back-ups.
    pub(crate) backups: Option<Arc<Backups>>,
}

impl Store {
    /// Starts the tasks for the compaction and the back-ups of the store `default`. The other
    /// stores of this node need no tasks of their own: they share one task for each kind of work.
    pub fn begin_maintenance(&mut self, config: &Config, member: NodeId) -> Vec<JoinHandle<()>> {
        let (group, mut tasks) = (&self.group, Vec::new());
        if let Some(retention) = config.auto_compaction {
            let compacting = compact_regularly(group.clone(), retention, config.request_timeout());
            tasks.push(tokio::spawn(compacting));
        }
        let settings = config.backup.clone();
        self.backups = settings.map(|settings| Arc::new(Backups::new(settings, member.0)));
        if let Some(backups) = &self.backups {
            tasks.push(tokio::spawn(Arc::clone(backups).run(group.clone())));
        }
        tasks
    }
}

/// A store whose state the node has opened. The store can begin to serve clients as soon as its
/// group runs.
pub struct OpenStore {
    /// The data that this replica has applied.
    pub state: Arc<dyn StateStore>,
    pub(crate) reader: Reader,
    tokens: Arc<SimpleTokens>,
    deadlines: Arc<Deadlines>,
    awaited: Arc<AwaitedKeys>,
}

impl OpenStore {
    /// Opens a store from the state of its group. Also returns the state machine that the group
    /// runs. `first_level` is the [feature level](conclave_kv::feature) at which the store was
    /// created.
    pub fn open(
        id: GroupId,
        tokens: &SharedTokens,
        state: Arc<dyn StateStore>,
        observer: Arc<dyn StoreObserver>,
        first_level: u32,
    ) -> Result<(Self, Machine), OpenError> {
        let (deadlines, awaited) = (Arc::<Deadlines>::default(), Arc::<AwaitedKeys>::default());
        let options = conclave_kv::Options {
            value_cache_bytes: VALUE_CACHE_BYTES,
            observer: Some(observer),
            lease_observer: Some(Arc::clone(&deadlines) as _),
            key_observer: Some(Arc::clone(&awaited) as _),
        };
        let (machine, reader) = Machine::open_at_level(Arc::clone(&state), options, first_level)?;
        let tokens = tokens.collect(id, &reader);
        Ok((Self { state, reader, tokens, deadlines, awaited }, machine))
    }

    /// Returns the group of the store, or `None` if the node does not run the group.
    pub fn group(&self, id: GroupId, handle: Handle) -> Option<Group> {
        Group::of(id, handle, self.reader.clone())
    }

    /// Starts the tasks that a store needs to serve clients. The tasks run until they are aborted.
    /// After that, this method can be called again.
    pub fn begin(
        &self,
        config: &Config,
        member: NodeId,
        group: Group,
    ) -> (Store, Vec<JoinHandle<()>>) {
        let deadlines = Arc::clone(&self.deadlines);
        let (leases, tasks) = Leases::begin(config, member, group.clone(), deadlines);
        let (awaited, state) = (Arc::clone(&self.awaited), Arc::clone(&self.state));
        let (tokens, contact) = (Arc::clone(&self.tokens), Arc::<LeaderContact>::default());
        let mut tasks = Vec::from(tasks);
        tasks.push(tokio::spawn(Arc::clone(&contact).follow(group.role.clone())));
        (Store { group, leases, awaited, state, tokens, contact, backups: None }, tasks)
    }
}
