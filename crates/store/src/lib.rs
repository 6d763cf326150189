#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod backups;
pub mod boot;
pub mod catch_up;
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
use conclave_consensus::{GroupId, NodeId};
use conclave_kv::{Machine, OpenError, Reader, StoreObserver};
use conclave_membership::group::Group;
use conclave_replica::Handle;
use conclave_storage::StateStore;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    backups::Backups,
    catch_up::CatchUp,
    leader_contact::LeaderContact,
    lease::{Deadlines, Leases},
    peer_router::PeerRouter,
    quota::QuotaEnforcer,
    replicated::{NodeParts, ReplicatedBackend},
    shared_tokens::SharedTokens,
    storage::DATA,
};

/// Maximum size in bytes of the written values that a store keeps in memory. Values that are not in
/// a checkpoint yet count towards the limit, but are never evicted.
const VALUE_CACHE_BYTES: usize = 256 << 10;
/// Maximum size in bytes of the cache of a store whose clients read the same values repeatedly.
const READ_CACHE_BYTES: usize = 64 << 20;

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
    pub(crate) catch_up: Option<Arc<CatchUp>>,
    /// The back-ups of the store `default`. `None` for all other stores, and if this member makes
    /// no back-ups.
    pub(crate) backups: Option<Arc<Backups>>,
}

/// A store whose state the node has opened. The store can begin to serve clients as soon as its
/// group runs.
pub struct OpenStore {
    /// The data that this replica has applied.
    pub state: Arc<dyn StateStore>,
    pub(crate) reader: Reader,
    /// Without this value, the replica counts as up to date from its start.
    pub catch_up: Option<Arc<CatchUp>>,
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
        let (mut machine, reader) =
            Machine::open_at_level(Arc::clone(&state), options, first_level)?;
        machine.cache_repeated_reads(READ_CACHE_BYTES);
        let tokens = tokens.collect(id, &reader);
        Ok((Self { state, reader, catch_up: None, tokens, deadlines, awaited }, machine))
    }

    /// Returns the group of the store, or `None` if the node does not run the group.
    pub fn group(&self, id: GroupId, handle: Handle) -> Option<Group> {
        Group::of(id, handle, self.reader.clone())
    }

    /// Starts the tasks that a store needs to serve clients. The tasks run until they are aborted.
    /// After that, this method can be called again. For `quota_bytes`, see
    /// [`ReplicatedBackend::set_quota`].
    pub fn serve(
        &self,
        node: &Arc<NodeParts>,
        peer_router: &PeerRouter,
        group: Group,
        quota_bytes: u64,
    ) -> (Arc<ReplicatedBackend>, Vec<JoinHandle<()>>) {
        let (config, member) = (&node.config, NodeId(node.members.identity().member_id));
        let deadlines = Arc::clone(&self.deadlines);
        let (leases, tasks) = Leases::begin(config, member, group.clone(), deadlines);
        let (awaited, state) = (Arc::clone(&self.awaited), Arc::clone(&self.state));
        let (tokens, contact) = (Arc::clone(&self.tokens), Arc::<LeaderContact>::default());
        let mut tasks = Vec::from(tasks);
        tasks.push(
            group
                .handle
                .spawn_vital("leader-contact", Arc::clone(&contact).follow(group.role.clone())),
        );
        peer_router.add_leases(group.id(), &leases);
        let (quota_bytes, updates) = watch::channel(quota_bytes);
        let (quota, features) = (config.quota, Arc::clone(&node.features));
        let account = node.budget.account(group.id().0);
        let enforcer =
            QuotaEnforcer { own: member, quota, group: group.clone(), features, account };
        tasks.push(group.handle.spawn_vital("quota", enforcer.follow(updates)));
        let settings = config.backup.clone().filter(|_| group.id() == DATA);
        let incarnation = node.members.incarnation(member.0).unwrap_or_default();
        let is_founder = node.members.is_founder();
        let backups = settings
            .map(|settings| Backups::new(settings, member.0, incarnation, is_founder).into());
        let catch_up = self.catch_up.clone();
        let store = Store { group, leases, awaited, state, tokens, contact, catch_up, backups };
        (Arc::new(ReplicatedBackend::new(Arc::clone(node), store, quota_bytes)), tasks)
    }
}
