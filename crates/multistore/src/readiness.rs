//! Decides when this node can report that it is ready, based on the state of the stores.
//!
//! A store is *pending* until this node's replica has caught up with its leader, and the store has
//! its full number of voting replicas. Moves of replicas between healthy nodes do not delay
//! readiness, because the old replicas vote until the new ones do.
//!
//! A load balancer lists only ready nodes, so one store must never keep all nodes unready. After a
//! grace period, the node therefore waits only while another node is ready and serves a pending
//! store.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_backend::{Backend as _, ReplicaProgress as _, Stage, Standing};
use conclave_catalog::{DEFAULT, Place, Reader, Store, catalog_replica, safety::Redundancy};
use conclave_consensus::{GroupId, ReplicaId, node_mutant};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    catalog::Catalog,
    replicas::{Hosted, HostedReplica, Repairs},
    reports::{ReportRequest, Reporter, reachable},
};

/// Maximum time that the node waits without progress before it reports ready anyway. Progress means
/// that the number of pending stores falls, or that a replica is receiving data.
pub const PATIENCE: Duration = Duration::from_secs(10 * 60);

/// Maximum time that a node waits for replica data or for the DNS domain of the stores, counted
/// from the node's start. Without this limit, one store without a quorum could keep the node
/// unready forever.
const EXTENSION_MAX: Duration = Duration::from_secs(2 * 3600);

/// The grace period in election timeouts. It begins again with each progress.
const GRACE_ELECTIONS: u32 = 10;

/// The progress of a node from its start until it is ready.
#[derive(Debug)]
pub(crate) struct Progress {
    /// Whether the node is ready. Once true, the value stays true, so that a later move of replicas
    /// does not make all members unready.
    is_ready: bool,
    incomplete: usize,
    /// The time at which the `PATIENCE` timer last started, for example because `incomplete` became
    /// lower.
    since: Instant,
    /// The time at which the node started.
    began: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl Progress {
    fn new(now: Instant) -> Self {
        Self { is_ready: false, incomplete: usize::MAX, since: now, began: now }
    }

    /// Records the number of pending stores, and decides whether the node is ready. It is ready
    /// if the number is 0, or has not fallen for [`PATIENCE`].
    ///
    /// If `must_wait` is true, the `PATIENCE` timer restarts. Once the node has run for
    /// [`EXTENSION_MAX`], `must_wait` has no effect.
    fn update(&mut self, incomplete: usize, must_wait: bool, now: Instant) {
        let must_wait = must_wait && now.duration_since(self.began) < EXTENSION_MAX;
        if must_wait || incomplete < self.incomplete {
            (self.incomplete, self.since) = (incomplete, now);
        }
        self.is_ready = incomplete == 0 || now.duration_since(self.since) >= PATIENCE;
    }
}

/// Decides whether this node is ready.
pub struct Readiness {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) place: Place,
    pub(crate) replica_of_default: ReplicaId,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) progress: Mutex<Progress>,
}

impl Readiness {
    pub fn is_ready(&self, now: Instant) -> bool {
        let mut progress = self.progress.lock();
        if !progress.is_ready {
            // If this node does not know the domain of the stores' host names yet, it refuses many
            // requests, even to the store `default`.
            let must_wait = !self.catalog.is_confirmed()
                || self.hosted.read().values().any(|hosted| is_receiving(hosted))
                || self.has_replica_behind();
            progress.update(self.pending().map_or(usize::MAX, |all| all.len()), must_wait, now);
        }
        progress.is_ready
    }

    /// The last result of [`is_ready`](Self::is_ready).
    pub(super) fn was_ready(&self) -> bool {
        self.progress.lock().is_ready
    }

    pub(super) fn has_replica_behind(&self) -> bool {
        self.default.standing().is_behind
            || self
                .hosted
                .read()
                .values()
                .any(|hosted| hosted.votes() && hosted.standing().is_behind)
    }

    /// Runs until the node is ready. Ends the wait for stores that no ready node serves.
    pub(super) async fn become_ready(self: Arc<Self>, reporter: Arc<Reporter>) {
        let election_timeout = self.node.config.election_timeout;
        let mut fewest = usize::MAX;
        let mut grace_began = Instant::now();
        while !self.is_ready(Instant::now()) {
            match self.pending() {
                Some(pending) if pending.len() < fewest => {
                    fewest = pending.len();
                    grace_began = Instant::now();
                }
                Some(pending) if !self.must_wait_for(&reporter, &pending).await => {
                    // After a restart of all nodes, those that have the data become ready first.
                    let periods = if self.has_replica_behind() { 2 } else { 1 };
                    if grace_began.elapsed() >= periods * GRACE_ELECTIONS * election_timeout {
                        tracing::warn!(
                            stores = pending.len(),
                            "this member no longer waits for stores that no ready member serves"
                        );
                        self.progress.lock().is_ready = true;
                    }
                }
                _ => grace_began = Instant::now(),
            }
            sleep(election_timeout).await;
        }
    }

    /// Whether another node may be ready and serve one of these stores.
    async fn must_wait_for(&self, reporter: &Reporter, pending: &[GroupId]) -> bool {
        let mut reachable = reachable(&self.node);
        let voters = self.default.store.group.membership.borrow().voters.len();
        // A node that is cut off knows nothing about the stores.
        if 2 * reachable.len() <= voters {
            return true;
        }
        reachable.remove(&self.place.node);
        // The rebuild of a damaged replica can be stopped for any time.
        let intact = pending.iter().filter(|group| self.repairs.damage(**group).is_none());
        let awaited: Vec<u64> = intact.map(|group| group.0).collect();
        if awaited.is_empty() {
            return false;
        }
        let reports = reporter
            .ask_nodes(
                Vec::from_iter(reachable.clone()),
                ReportRequest { is_short: true, awaited, ..ReportRequest::default() },
            )
            .await;
        reachable.iter().any(|node| reports.get(node).is_none_or(|report| !report.serves_none))
    }

    /// Whether this node's replica of a store has caught up, and has a leader.
    pub(super) fn serves(&self, group: GroupId) -> bool {
        if group == DEFAULT {
            return has_caught_up(self.default.standing()) && self.default.raft().leader.is_some();
        }
        self.hosted.read().get(&group).is_some_and(|hosted| {
            has_caught_up(hosted.standing()) && hosted.group.role().leader.is_some()
        })
    }

    /// The pending stores. `None` if this node does not know them yet.
    fn pending(&self) -> Option<Vec<GroupId>> {
        if !self.catalog.is_confirmed() {
            return None;
        }
        let mut pending = Vec::new();
        if !has_caught_up(self.default.standing()) {
            pending.push(DEFAULT);
        }
        let Some(catalog) = self.catalog.get() else { return Some(pending) };
        let own = catalog_replica(self.replica_of_default);
        let nodes = catalog.reader.nodes();
        if !catalog.membership.borrow().voters.contains(&own)
            || !nodes.iter().any(|node| node.place() == self.place)
        {
            return None;
        }
        let hosted = self.hosted.read();
        let stores = catalog.reader.stores().into_iter();
        let incomplete = stores.filter(|store| !self.is_complete(store, &catalog.reader, &hosted));
        pending.extend(incomplete.map(|store| GroupId(store.group)));
        Some(pending)
    }

    fn is_complete(
        &self,
        store: &Store,
        catalog: &Reader,
        hosted: &HashMap<GroupId, Arc<HostedReplica>>,
    ) -> bool {
        if self.repairs.damage(GroupId(store.group)).is_some() {
            return false;
        }
        let own = store.voting().find(|replica| replica.place() == self.place);
        let votes = own.is_none_or(|replica| {
            let hosted = hosted.get(&GroupId(store.group));
            hosted.is_some_and(|hosted| {
                hosted.group.membership.borrow().voters.contains(&ReplicaId(replica.id))
                    && has_caught_up(hosted.standing())
            })
        });
        // A store has no running replica until the import of its snapshot has ended.
        let is_lost = || Redundancy::listed(store, &catalog.nodes()).is_lost();
        store.awaits_snapshot || votes && (!catalog.awaits_replica(store) || is_lost())
    }
}

fn has_caught_up(standing: Standing) -> bool {
    standing.stage == Stage::Current || node_mutant!(ReadyWhileBehind)
}

/// Whether a replica on this node is still receiving its initial data. A new replica normally needs
/// a leader to get this data. So the result is false if the store has no leader.
pub(super) fn is_receiving(hosted: &HostedReplica) -> bool {
    let group = &hosted.group;
    group.role().leader.is_some() && group.membership.borrow().nodes.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_stores_only_while_there_is_progress() {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        for (incomplete, patiences, is_ready) in [(9, 0, false), (8, 1, false), (8, 2, true)] {
            progress.update(incomplete, false, start + patiences * PATIENCE);
            assert_eq!(progress.is_ready, is_ready, "{incomplete} after {patiences}");
        }
        let mut progress = Progress::new(start);
        progress.update(0, false, start);
        assert!(progress.is_ready);
    }

    #[test]
    fn patience_begins_after_the_node_has_received_its_data() {
        let start = Instant::now();
        let mut progress = Progress::new(start);
        for (is_receiving, patiences, is_ready) in
            [(true, 1, false), (true, 9, false), (false, 9, false), (false, 10, true)]
        {
            progress.update(3, is_receiving, start + patiences * PATIENCE);
            assert_eq!(progress.is_ready, is_ready, "{is_receiving} after {patiences}");
        }
    }
}
