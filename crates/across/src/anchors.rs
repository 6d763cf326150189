//! Runs transaction managers. The *anchor* of a transaction is the store whose log decides the
//! outcome. This node has one manager for each anchor that its transactions use.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_commit::{
    CommitError, Ongoing, Options, TransactionManager,
    twopc::{CoordinatorConfig, ParticipantId, Transaction, TxnId},
};
use conclave_kv::across::Branch;
use conclave_platform::task::spawn;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::sleep;

use crate::{Config, PARTS_MAX, Running, answers::Answers, participant::Store, route::Route};

/// Before an idle transaction manager ends, it waits at most this long for the stores to apply all
/// outcomes. After this time, the anchor's leader finishes the remaining transactions.
const ENDING_MAX: Duration = Duration::from_secs(5);
/// Maximum number of transactions that one transaction manager runs at the same time. At this
/// limit, the manager refuses further transactions.
const IN_FLIGHT_MAX: usize = 10_000;

/// The transaction managers of this node, one for each anchor. An anchor is a store that decides
/// the outcome of transactions.
pub(crate) struct Anchors {
    pub(crate) route: Arc<Route>,
    pub(crate) answers: Arc<Answers>,
    running: Mutex<FxHashMap<u64, Arc<Anchor>>>,
}

/// A store that decides the outcome of transactions, and the manager that runs these transactions.
pub(crate) struct Anchor {
    manager: TransactionManager,
    /// The ids of the stores that the manager already knows as participants.
    participants: Mutex<BTreeSet<u64>>,
    is_used: AtomicBool,
}

impl Anchors {
    pub(crate) fn new(route: Route) -> Arc<Self> {
        let (answers, running) = (Arc::default(), Mutex::default());
        Arc::new(Self { route: Arc::new(route), answers, running })
    }

    fn options(&self) -> Options {
        let Config { member, request_timeout, .. } = self.route.config;
        let coordinator = CoordinatorConfig {
            vote_timeout: request_timeout / 2,
            in_flight_max: IN_FLIGHT_MAX,
            participants_max: PARTS_MAX,
            ..CoordinatorConfig::default()
        };
        Options {
            coordinator,
            // The manager must not repeat a call while the first call still waits for locks.
            call_timeout: 2 * request_timeout,
            epoch_timeout: request_timeout / 2,
            recovers: false,
            // The node's id is the name under which the anchors record the node's decisions.
            ..Options::of(Bytes::copy_from_slice(&member.0.to_be_bytes()))
        }
    }

    pub(crate) fn store(&self, id: u64) -> Store {
        Store { id, route: Arc::clone(&self.route), answers: Arc::clone(&self.answers) }
    }

    /// Returns the transactions in `txns` that this node still coordinates.
    pub(crate) fn running(&self, txns: Vec<TxnId>) -> Running {
        let anchors = self.running.lock();
        let mut found = Running::default();
        for txn in txns {
            match anchors.get(&u64::from(txn.epoch.log())).map(|anchor| &anchor.manager) {
                Some(manager) if manager.is_undecided(txn) => found.undecided.push(txn),
                Some(manager) if manager.is_running(txn) => found.decided.push(txn),
                _ => {}
            }
        }
        found
    }

    /// Returns the transaction manager for an anchor, which is the store that decides the outcome.
    /// Starts the manager if necessary.
    pub(crate) fn find_or_start(self: &Arc<Self>, id: u64) -> Arc<Anchor> {
        let mut running = self.running.lock();
        let anchor = running.entry(id).or_insert_with(|| {
            spawn(end_when_idle(Arc::downgrade(self), id, self.route.config.idle_max));
            let log = Arc::new(self.store(id));
            let manager = TransactionManager::start_with(log, self.options(), Arc::new(Branch));
            Arc::new(Anchor {
                manager,
                participants: Mutex::default(),
                is_used: AtomicBool::new(true),
            })
        });
        anchor.is_used.store(true, Ordering::Relaxed);
        Arc::clone(anchor)
    }

    pub(crate) fn stop(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        drop(running);
    }

    /// Removes and returns the transaction manager of the anchor `id`, if no transaction has used
    /// it since the last call of this function.
    fn remove_idle(&self, id: u64) -> Option<TransactionManager> {
        let mut running = self.running.lock();
        let anchor = running.get_mut(&id)?;
        if anchor.is_used.swap(false, Ordering::Relaxed) || Arc::get_mut(anchor).is_none() {
            return None;
        }
        let anchor = running.remove(&id)?;
        drop(running);
        Arc::into_inner(anchor).map(|anchor| anchor.manager)
    }
}

async fn end_when_idle(anchors: Weak<Anchors>, id: u64, idle_max: Duration) {
    loop {
        sleep(idle_max).await;
        let Some(anchors) = anchors.upgrade() else { return };
        if let Some(manager) = anchors.remove_idle(id) {
            manager.shutdown(ENDING_MAX).await;
            return;
        }
    }
}

impl Anchor {
    /// Begins a transaction, and registers its stores if the manager does not know them yet.
    pub(crate) async fn begin(
        &self,
        anchors: &Anchors,
        transaction: Transaction,
    ) -> Result<Ongoing, CommitError> {
        {
            let mut known = self.participants.lock();
            for (id, _) in &transaction.parts {
                if known.insert(id.0) {
                    self.manager.register(*id, Arc::new(anchors.store(id.0)));
                }
            }
        }
        self.manager.begin(transaction).await
    }
}

/// The id under which a store takes part in transactions.
pub(crate) fn participant(store: u64) -> ParticipantId {
    ParticipantId(store)
}
