//! Runs transaction managers. The *anchor* of a transaction is the store whose log decides the
//! outcome. This node has one manager for each anchor that its transactions use.

use std::{
    collections::{BTreeSet, HashMap},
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
use conclave_consensus::NodeId;
use conclave_kv::across::Branch;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Route, Running, answers::Answers, participant::Store, rules::PARTS_MAX};

/// A transaction manager ends if no transaction uses it for this long.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Before an idle transaction manager ends, it waits at most this long for the stores to apply all
/// outcomes. After this time, the anchor's leader finishes the remaining transactions.
const ENDING_MAX: Duration = Duration::from_secs(5);
/// Maximum number of transactions that one transaction manager runs at the same time. At this
/// limit, the manager refuses further transactions.
const IN_FLIGHT_MAX: usize = 10_000;

/// The transaction managers of this node, one for each anchor. An anchor is a store that decides
/// the outcome of transactions.
pub(super) struct Anchors {
    pub(super) route: Arc<dyn Route>,
    pub(super) answers: Arc<Answers>,
    /// The id of this node.
    pub(super) node: NodeId,
    request_timeout: Duration,
    running: Mutex<HashMap<u64, Arc<Anchor>>>,
}

/// A store that decides the outcome of transactions, and the manager that runs these transactions.
pub(super) struct Anchor {
    manager: TransactionManager,
    /// The ids of the stores that the manager already knows as participants.
    participants: Mutex<BTreeSet<u64>>,
    is_used: AtomicBool,
}

impl Anchors {
    pub(super) fn new(route: Arc<dyn Route>, node: NodeId, request_timeout: Duration) -> Arc<Self> {
        let (answers, running) = (Arc::default(), Mutex::default());
        Arc::new(Self { route, answers, node, request_timeout, running })
    }

    fn options(&self) -> Options {
        let coordinator = CoordinatorConfig {
            vote_timeout: self.request_timeout / 2,
            in_flight_max: IN_FLIGHT_MAX,
            participants_max: PARTS_MAX,
            ..CoordinatorConfig::default()
        };
        Options {
            coordinator,
            // The manager must not repeat a call while the first call still waits for locks.
            call_timeout: 2 * self.request_timeout,
            epoch_timeout: self.request_timeout / 2,
            recovers: false,
            // The node's id is the name under which the anchors record the node's decisions.
            ..Options::of(Bytes::copy_from_slice(&self.node.0.to_be_bytes()))
        }
    }

    pub(super) fn store(&self, id: u64) -> Store {
        let (route, answers) = (Arc::clone(&self.route), Arc::clone(&self.answers));
        // `decide_max` gives the store enough time to elect a leader. A request for a decision can
        // also wait for locks. If this wait exceeds `decide_max`, the manager repeats the request.
        let decide_max = self.request_timeout / 3;
        Store { id, coordinator: self.node, decide_max, route, answers }
    }

    /// Returns the transactions in `txns` that this node still coordinates.
    pub(super) fn running(&self, txns: Vec<TxnId>) -> Running {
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
    pub(super) fn find_or_start(self: &Arc<Self>, id: u64) -> Arc<Anchor> {
        let mut running = self.running.lock();
        let anchor = running.entry(id).or_insert_with(|| {
            tokio::spawn(end_when_idle(Arc::downgrade(self), id));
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

    pub(super) fn stop(&self) {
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

async fn end_when_idle(anchors: Weak<Anchors>, id: u64) {
    loop {
        sleep(IDLE_MAX).await;
        let Some(anchors) = anchors.upgrade() else { return };
        if let Some(manager) = anchors.remove_idle(id) {
            manager.shutdown(ENDING_MAX).await;
            return;
        }
    }
}

impl Anchor {
    /// Begins a transaction, and registers its stores if the manager does not know them yet.
    pub(super) async fn begin(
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
pub(super) fn participant(store: u64) -> ParticipantId {
    ParticipantId(store)
}
