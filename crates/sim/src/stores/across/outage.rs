//! Checks how long keys stay locked after one node has lost its power.
//!
//! The node does not close its connections and does not return. The clients continue, and no other
//! fault happens. The node is the coordinator of some transactions, and usually leads some stores.
//!
//! During this check, the disks have an ordinary speed. Some runs have disks that are far too slow
//! for their clients. There, transactions wait in long queues for each other even without a crash.

use std::collections::BTreeSet;

use conclave_consensus::GroupId;
use conclave_twopc::TxnId;

use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    stores::world::World,
};

/// Time between two checks of the stores.
const STEP: SimTime = 10 * MS;
/// Maximum time until the stores have new leaders.
const ELECTION_MAX: SimTime = 30 * SECOND;

impl World {
    /// Maximum time to resolve a transaction after a crash, if each store has a leader. The other
    /// nodes need up to two election timeouts to notice the crash. The remaining second is for one
    /// repeated request, and for the log entries of the decision and of the outcome.
    fn resolve_max(&self) -> SimTime {
        2 * self.context.options.timing.election.as_nanos() as SimTime + SECOND
    }

    /// Runs the check with disks of ordinary speed.
    pub(super) fn check_outage(&mut self) -> Result<(), Violation> {
        let node = &mut self.context.options.node;
        let (sync, read, apply) = (node.sync, node.read, node.apply);
        (node.sync, node.read, node.apply) =
            (sync.min(2 * MS), read.min(MS / 10), apply.min(MS / 10));
        // Let the old queues drain, and the followers catch up. Then let the load begin again.
        let resumes = self.context.now + SECOND;
        self.users.clients.iter_mut().for_each(|clients| clients.paused_until = resumes);
        self.run_until(resumes + 200 * MS)?;
        self.lose_one_node()?;
        let node = &mut self.context.options.node;
        (node.sync, node.read, node.apply) = (sync, read, apply);
        // The slower disks get new transactions for the next check.
        self.run_until(self.context.now + 500 * MS)
    }

    /// Cuts the power of a random node. All parts that are prepared at this moment must end within
    /// one election and [one resolve](Self::resolve_max). Does nothing if a store has no leader,
    /// or would lose its quorum.
    fn lose_one_node(&mut self) -> Result<(), Violation> {
        let mut locked = self.prepared_parts();
        let is_healthy = self.can_lose_disk()
            && self.nodes.iter().all(|node| node.life.is_some())
            && self.store_without_leader().is_none();
        if locked.is_empty() || !is_healthy {
            return Ok(());
        }
        let (began, led) = (self.context.now, self.led_stores());
        let at = self.faults.index(self.nodes.len());
        self.nodes[at].crash(&mut self.context);
        // A lost machine does not restart.
        self.nodes[at].broken = true;
        self.context.run.counters.outages += 1;
        let mut election = 0;
        while let Some((store, txn)) = locked.first().copied() {
            let passed = self.context.now - began;
            if passed <= ELECTION_MAX && !self.led_stores().is_superset(&led) {
                election = passed;
            }
            let longest = &mut self.context.run.counters.longest_outage_lock;
            *longest = passed.max(*longest);
            if passed > election + self.resolve_max() {
                let (passed, election) = (passed / MS, election / MS);
                let what = format!(
                    "store {store} keeps the locks of {txn} for {passed} ms after a crash; the \
                     election took {election} ms"
                );
                return Err(Violation::new("locks end soon", what));
            }
            self.run_until(self.context.now + STEP)?;
            locked = &locked & &self.prepared_parts();
        }
        self.nodes[at].broken = false;
        self.nodes[at].boot(&mut self.context)
    }

    fn led_stores(&self) -> BTreeSet<GroupId> {
        let leaders = self.groups().filter(|(_, of)| of.state.serving && of.store().is_some());
        leaders.map(|(group, _)| *group).collect()
    }

    /// The prepared parts of all stores.
    ///
    /// Looks at the replica that has applied the most entries. The leader may still replay its log
    /// after a crash, and then has parts that ended long ago.
    pub(super) fn prepared_parts(&self) -> BTreeSet<(GroupId, TxnId)> {
        let mut all = BTreeSet::new();
        for store in self.context.checks.catalog.stores() {
            let reader = self.newest_replica(&store).and_then(|newest| newest.store());
            let parts = reader.map(|reader| reader.prepared()).unwrap_or_default();
            all.extend(parts.into_iter().map(|part| (GroupId(store.group), part.txn)));
        }
        all
    }
}
