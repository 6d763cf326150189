//! Starts, serves, stops and destroys this node's replicas of stores.
//!
//! A replica serves clients unless its store is deleted or *sealed*. A sealed store must refuse all
//! clients. The replica of a deleted store continues to run, so that the store can be restored. If
//! a replica fails, the node continues with all other replicas.
//!
//! During a move, the new replica serves only after it has its vote, and the old replica stops
//! before it loses its vote. The node forwards the calls of clients at all other times.
//!
//! If no client uses a store for some time, the node removes the store's keys from memory. The next
//! request loads them again. All other parts of the replica continue to run, so the deadlines of
//! leases stay valid.

mod repair;

use std::{
    collections::{BTreeSet, HashMap},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_backend::{Hosting as _, Standing, StoreError};
use conclave_catalog::{Place, Replica, State, Store};
use conclave_config::{Config, engine::Engine};
use conclave_consensus::{Boot, GroupId, Membership, NodeId, ReplicaId, Settings, Time};
use conclave_kv::feature::Feature;
use conclave_membership::group::Group;
use conclave_platform::task::spawn_blocking;
use conclave_replica::{AddError, DestroyError, GroupEnd, Handle, Role};
use conclave_storage::StateMachine as _;
use conclave_store::{
    OpenStore,
    catch_up::CatchUp,
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
    storage::OpenError,
};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use thiserror::Error;
use tokio::{
    sync::watch::Receiver,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use self::repair::Condition;
use crate::{
    Archive,
    catalog::Catalog,
    changes::{Changes, SealObserver},
    readiness::is_receiving,
    recovery::is_damaged,
};

pub(crate) use self::repair::{Rebuilder, Repairs};

/// Maximum time that the removal of a replica waits for requests that still read the replica's
/// state. After that, the removal fails, and the node tries again later.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);
/// Interval at which the removal of a replica checks whether requests still read its state.
const CLOSE_PAUSE: Duration = Duration::from_millis(5);

/// Why a replica could not be started or destroyed.
#[derive(Debug, Error)]
pub(crate) enum ReplicaError {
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

/// A replica that this node has started, and the store to which the replica belongs.
pub struct HostedReplica {
    #[doc(hidden)]
    pub group: Group,
    open: OpenStore,
    replica: ReplicaId,
    condition: Arc<Condition>,
    /// Whether the replica is one of the store's first replicas, which vote from their start.
    is_founder: bool,
    /// The replica serves no clients before this time, because its removal is announced.
    suspended_until: Mutex<Instant>,
    /// Whether the replica has failed, was removed from its group, or is stopping.
    has_ended: AtomicBool,
    service: Mutex<Option<Service>>,
}

/// A store that this node serves to clients.
struct Service {
    backend: Arc<ReplicatedBackend>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Service {
    fn drop(&mut self) {
        self.backend.stop();
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl HostedReplica {
    /// The backend, or `None` if this node does not serve the store now.
    pub fn backend(&self) -> Option<Arc<ReplicatedBackend>> {
        let backend = Arc::clone(&self.service.lock().as_ref()?.backend);
        (!backend.has_left()).then_some(backend)
    }

    /// How far the replica has come since its start.
    pub(super) fn standing(&self) -> Standing {
        let catch_up = self.open.catch_up.as_ref();
        catch_up.map_or(Standing::CURRENT, |catch_up| catch_up.standing(&self.group))
    }

    /// Whether the replica takes part in its group.
    pub(super) fn runs(&self) -> bool {
        !self.has_ended.load(Ordering::Acquire)
    }

    /// Records that the replica has ended, and stops serving clients. The replica never serves
    /// again.
    pub fn close(&self) {
        self.has_ended.store(true, Ordering::Release);
        if let Some(service) = self.service.lock().take() {
            service.backend.leave();
        }
    }

    /// Stops serving clients until the given time. Returns the backend that has served them. The
    /// store's tasks continue, because a leader must still renew the leases of all clients.
    pub(super) fn suspend(&self, until: Instant) -> Option<Arc<ReplicatedBackend>> {
        *self.suspended_until.lock() = until;
        let backend = Arc::clone(&self.service.lock().as_ref()?.backend);
        backend.leave();
        Some(backend)
    }

    /// Ends the suspension that lasts until this time. A later suspension stays.
    pub(super) fn resume(&self, until: Instant) {
        let mut suspended_until = self.suspended_until.lock();
        if *suspended_until == until {
            *suspended_until = Instant::now();
        }
    }

    /// Whether the group has begun to remove this replica, which still has a vote.
    pub(super) fn is_outgoing(&self) -> bool {
        let membership = self.group.membership.borrow();
        membership.outgoing.contains(&self.replica) && !membership.voters.contains(&self.replica)
    }

    /// Whether the replica runs and has a vote.
    pub(super) fn votes(&self) -> bool {
        let membership = self.group.membership.borrow();
        let is_unknown = membership.nodes.is_empty();
        self.runs() && if is_unknown { self.is_founder } else { membership.is_voter(self.replica) }
    }

    /// Whether the replica can serve clients. An arriving, leaving or damaged replica cannot.
    pub(super) fn can_serve(&self) -> bool {
        self.votes()
            && self.condition.allows_clients()
            && *self.suspended_until.lock() <= Instant::now()
    }
}

/// Lets a new replica start an election immediately, as if its election timeout had already passed.
/// Otherwise each new store would be without a leader until that timeout ends.
pub(super) fn hurried(boot: Boot, election_timeout: Duration) -> Boot {
    let earlier = u64::try_from(2 * election_timeout.as_nanos()).unwrap_or(u64::MAX);
    Boot { now: Time(boot.now.0.saturating_sub(earlier)), ..boot }
}

/// Returns the settings of the catalog's group and of all stores except `default`. While such a
/// group has no work, it sleeps: its leader sends no heartbeats.
///
/// Such a group also drops log entries from memory as soon as it no longer needs them. The caches
/// of many groups would use too much memory, and an idle group would never release its cache.
pub(super) fn sleeping(config: &Config) -> Settings {
    Settings { quiesce: true, cache_kept_bytes: 0, ..config.consensus_settings() }
}

/// Adds the group to `changes` when this node becomes the leader of the group. Also adds it when
/// the membership changes, and when the replica has failed or was removed from the group.
async fn watch(
    hosted: Weak<HostedReplica>,
    group: GroupId,
    handle: Handle,
    (mut role, mut membership): (Receiver<Role>, Receiver<Membership>),
    changes: Arc<Changes>,
) {
    let mut ended = pin!(handle.ended(group));
    let end = loop {
        tokio::select! {
            end = &mut ended => break end,
            Ok(()) = membership.changed() => changes.add(&[group]),
            Ok(()) = role.changed() => if role.borrow_and_update().serving {
                changes.add(&[group]);
            },
        }
    };
    let Some(hosted) = hosted.upgrade() else { return };
    match end {
        GroupEnd::Stopped => return,
        GroupEnd::Removed => {}
        failure => hosted.condition.report(&failure),
    }
    hosted.close();
    changes.add(&[group]);
}

/// The replicas that this node has started.
pub struct Hosted {
    repairs: Arc<Repairs>,
    all: RwLock<HashMap<GroupId, Arc<HostedReplica>>>,
    /// The replicas that may still wait for their first data.
    unfilled: Mutex<BTreeSet<GroupId>>,
}

impl Hosted {
    pub(crate) fn new(repairs: &Arc<Repairs>) -> Arc<Self> {
        part!(Self: repairs; all, unfilled)
    }

    /// The replicas, by store.
    pub fn read(&self) -> RwLockReadGuard<'_, HashMap<GroupId, Arc<HostedReplica>>> {
        self.all.read()
    }

    /// The backend of a store, or `None` if this node does not serve the store now.
    pub(crate) fn backend(&self, group: GroupId) -> Option<Arc<ReplicatedBackend>> {
        self.read().get(&group)?.backend()
    }

    /// A replica that is too damaged to start counts as started and ended.
    pub(crate) fn has_started(&self, group: GroupId) -> bool {
        self.read().contains_key(&group) || self.repairs.has(group)
    }

    /// The number of replicas that are receiving their first data.
    pub(crate) fn receiving(&self) -> u32 {
        let all = self.read();
        let mut receiving = 0;
        self.unfilled.lock().retain(|group| {
            let Some(hosted) = all.get(group) else { return false };
            receiving += u32::from(is_receiving(hosted));
            hosted.group.membership.borrow().nodes.is_empty()
        });
        receiving
    }

    /// Stops serving all stores.
    pub(crate) fn close(&self) {
        self.all.write().drain().for_each(|(_, hosted)| hosted.close());
    }
}

/// Whether the catalog wants a replica of the store at this place.
pub(crate) fn has_replica(store: &Store, place: Place) -> bool {
    store.replicas.iter().any(|replica| replica.place() == place)
}

/// Starts, serves and destroys single replicas.
pub(crate) struct Runner {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) peer_router: Arc<PeerRouter>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) archive: Option<Arc<Archive>>,
}

impl Runner {
    /// Starts a replica. `is_new` is true if the replica is one of the first replicas of a new
    /// store.
    pub(super) async fn start_replica(
        &self,
        store: &Arc<Store>,
        replica: Replica,
        is_new: bool,
    ) -> Result<(), ReplicaError> {
        let id = GroupId(store.group);
        let founders = store.first_replicas();
        let is_founder = founders.contains(&replica);
        let initial = match is_founder {
            true => store.first_membership(),
            false => Membership::default(),
        };
        let leads_first = is_new && founders.first() == Some(&replica);
        let engine = Engine::from(store.engine());
        let node = Arc::clone(&self.node);
        let observer = SealObserver { group: id, changes: Arc::clone(&self.changes) };
        let condition = self.repairs.condition(id, replica.id);
        let account = self.node.budget.account(id.0);
        account.set_name(&store.name);
        let archive = self.archive.clone();
        let own = NodeId(self.place.node);
        let opening = spawn_blocking(move || {
            let data = node.storage.group(id)?;
            data.state.set_account(account);
            let mut boot = data.boot_replica(ReplicaId(replica.id), &initial)?;
            if leads_first {
                boot = hurried(boot, node.config.election_timeout);
            }
            let (state, level) = (Arc::clone(&data.state), Feature::Stores.level());
            let (mut open, mut machine) =
                OpenStore::open(id, &node.tokens, state, Arc::new(observer), level)?;
            open.catch_up = Some(CatchUp::new(own, &boot, node.config.election_timeout));
            machine.reserve_answers_in(node.budget.account(id.0));
            // Remove the keys from memory. Right after the start of the node, most stores have no
            // clients.
            machine.unload();
            let machine = Archive::tap(archive.as_deref(), id, machine, &data.state, &boot);
            let setup = data.setup(boot, machine, engine, sleeping(&node.config))?;
            Ok::<_, OpenError>((setup, open))
        });
        let opened = opening.await;
        match &opened {
            Ok(Err(error)) if is_damaged(error) => condition.report(error),
            Err(error) if error.is_panic() => condition.report(error),
            _ => {}
        }
        let (setup, open) = opened??;
        condition.observe(&*open.state);
        self.handle.add_group(setup).await?;
        let group = open.group(id, self.handle.clone()).ok_or(AddError::Stopped)?;
        let hosted = Arc::new(HostedReplica {
            group,
            open,
            replica: ReplicaId(replica.id),
            condition,
            is_founder,
            suspended_until: Mutex::new(Instant::now()),
            has_ended: AtomicBool::new(false),
            service: Mutex::default(),
        });
        let earlier = self.hosted.all.write().insert(id, Arc::clone(&hosted));
        assert!(
            earlier.is_none_or(|earlier| !earlier.runs()),
            "a node runs one replica of a store"
        );
        if hosted.group.membership.borrow().nodes.is_empty() {
            self.hosted.unfilled.lock().insert(id);
        }
        self.changes.add(&[id]);
        // Register the store for a check of unfinished transactions. If the replica reported such
        // transactions before it was added to `hosted`, that report may be lost.
        self.changes.in_transactions.add(id);
        let updates = (hosted.group.role.clone(), hosted.group.membership.clone());
        let changes = Arc::clone(&self.changes);
        if let Some(catch_up) = hosted.open.catch_up.clone() {
            self.handle.spawn_vital("catch-up", catch_up.run(self.handle.clone(), id));
        }
        self.handle.spawn_vital(
            "replica",
            watch(Arc::downgrade(&hosted), id, self.handle.clone(), updates, changes),
        );
        tracing::debug!(store = store.name, group = id.0, "a replica has started");
        Ok(())
    }

    /// Makes a store match its catalog entry: starts or stops serving it to clients, and sets its
    /// quota.
    pub(super) fn update_service(&self, group: GroupId) {
        let Some(hosted) = self.hosted.read().get(&group).cloned() else { return };
        let catalog = self.catalog.get().map(|catalog| &catalog.reader);
        let entry = catalog.and_then(|catalog| catalog.store(group));
        let timeline = catalog.map_or(0, |catalog| catalog.timeline(group));
        let is_sealed = hosted.group.reader.is_sealed();
        // Take the lock before calling `can_serve`. In the opposite order, this call could restart
        // a service that `close` or `suspend` has just stopped.
        let mut service = hosted.service.lock();
        let (votes, can_serve) = (hosted.votes(), hosted.can_serve());
        // A backend that has left never serves again, so a new one follows a suspension.
        if let Some(old) = service.take_if(|old| !votes || can_serve && old.backend.has_left()) {
            old.backend.leave();
        }
        let serves = entry.filter(|entry| entry.state() == State::Active && !is_sealed);
        let is_changed = match (&mut *service, serves) {
            // A damaged replica can lead, so it needs the tasks that renew leases.
            (None, Some(entry)) if can_serve || votes && !hosted.condition.allows_clients() => {
                let (group, quota) = (hosted.group.clone(), entry.quota_bytes);
                let (backend, tasks) =
                    hosted.open.serve(&self.node, &self.peer_router, group, quota);
                backend.set_timeline(timeline);
                *hosted.condition.backend.lock() = Arc::downgrade(&backend);
                *service = Some(Service { backend, tasks });
                true
            }
            (Some(_), None) => {
                *service = None;
                true
            }
            (Some(service), Some(entry)) => {
                service.backend.set_quota(entry.quota_bytes);
                false
            }
            _ => false,
        };
        if let Some(service) = service.as_ref().filter(|_| !hosted.condition.allows_clients()) {
            service.backend.leave();
        }
        drop(service);
        if is_changed {
            // Wake the requests that wait for the store.
            self.changes.add(&[]);
        }
    }

    /// Stops a replica, and destroys its log and its state.
    pub(super) async fn destroy_replica(&self, group: GroupId) -> Result<(), ReplicaError> {
        let hosted = self.hosted.all.write().remove(&group);
        if let Some(hosted) = hosted {
            hosted.close();
            self.changes.add(&[group]);
            self.handle.stop_group(group).await;
            let state = Arc::downgrade(&hosted.open.state);
            drop(hosted);
            let closed = async {
                while state.strong_count() > 0 {
                    sleep(CLOSE_PAUSE).await;
                }
            };
            timeout(CLOSE_LIMIT, closed).await.map_err(|_| ReplicaError::InUse)?;
        }
        self.handle.destroy_log(group).await?;
        self.remove_state(group).await
    }

    /// Forgets a destroyed replica. When a replica's log is destroyed, the node's write-ahead log
    /// keeps a record of this fact. This call deletes the record.
    pub(super) async fn forget_replica(&self, group: GroupId) -> Result<(), ReplicaError> {
        // If the node stopped in the middle of `destroy_replica`, the state still exists.
        self.remove_state(group).await?;
        Ok(self.handle.forget_log(group).await?)
    }

    async fn remove_state(&self, group: GroupId) -> Result<(), ReplicaError> {
        let node = Arc::clone(&self.node);
        let removing = spawn_blocking(move || node.storage.remove_state(group));
        removing.await?.map_err(OpenError::State)?;
        self.repairs.destroyed(group);
        Ok(())
    }
}
