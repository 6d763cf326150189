//! Compares the replicas of each store in the background. This module does not handle the store
//! `default`.
//!
//! Each store's leader runs the comparison, with the same rules as for `default` ([`hash_check`]).
//! The only difference is that a node with wrong data does not stop. Instead:
//!
//! 1. The store's leader removes the wrong replica from the group.
//! 2. The replica's node destroys the data.
//! 3. The catalog's leader adds a new replica, which copies its data from the others.
//!
//! A node begins the next comparison when the previous one ends or is slow. The calculations of
//! checksums take turns in small steps. So the load does not depend on the number of stores, and a
//! large store delays no other. The node does not compare an unchanged store again.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_catalog::Store;
use conclave_consensus::{GroupId, MembershipChange, NodeId, Slot};
use conclave_metrics::Counter;
use conclave_replica::Responder;
use conclave_store::hash_check::{self, HashChecker, answer_without_replica};
use futures::future::join;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

use super::{NodeStores, replicas::HostedReplica};

/// Maximum interval at which the node looks for stores to compare.
const TICK_MAX: Duration = Duration::from_secs(10);
/// Maximum time that a member waits for the leader's next request before it drops a comparison.
/// Normally, the store's leader asks several times a second.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// If no comparison ends within this time, the next one begins beside the others.
const SLOW: Duration = Duration::from_secs(2);
/// Maximum number of comparisons that this node leads at the same time. Further stores wait.
const COMPARISONS_MAX: usize = 8;

/// The comparisons of replicas in which this node takes part.
pub(super) struct HashChecks {
    /// The running comparisons in which this node answers a store's leader. Each entry includes the
    /// time of the leader's last request.
    asked: Mutex<HashMap<GroupId, (Arc<HashChecker>, Instant)>>,
    /// The time of each store's last comparison, and the end of the store's log at that time.
    last: Mutex<HashMap<GroupId, (Instant, Slot)>>,
    /// Ensures that this node runs only one step of a checksum at a time.
    turns: Arc<Semaphore>,
    /// Number of replicas with wrong data that this node has removed, as the leader of their
    /// stores.
    pub(super) wrong_replicas: Counter,
    began: Instant,
}

impl Default for HashChecks {
    fn default() -> Self {
        Self {
            asked: Mutex::default(),
            last: Mutex::default(),
            turns: Arc::new(Semaphore::new(1)),
            wrong_replicas: Counter::default(),
            began: Instant::now(),
        }
    }
}

impl HashChecks {
    /// Whether a store must be compared now. `end` is the end of its log.
    fn is_due(&self, group: GroupId, end: Slot, interval: Duration, now: Instant) -> bool {
        let last = self.last.lock().get(&group).copied();
        // After a restart, wait for one interval, so that not all stores are due immediately.
        let (at, compared) = last.unwrap_or((self.began, Slot(0)));
        compared != end && now.duration_since(at) >= interval
    }

    fn compared(&self, group: GroupId, end: Slot, now: Instant) {
        self.last.lock().insert(group, (now, end));
    }

    /// Drops each comparison whose leader has been silent for [`SILENCE_MAX`].
    fn forget_silent(&self) {
        self.asked.lock().retain(|_, (_, asked)| asked.elapsed() < SILENCE_MAX);
    }

    /// Forgets all stores that are not in `stores`. `stores` must be ordered by group.
    fn forget_gone(&self, stores: &[(Arc<Store>, Arc<HostedReplica>)]) {
        let is_here = |group: &GroupId| {
            stores.binary_search_by_key(&group.0, |(store, _)| store.group).is_ok()
        };
        self.last.lock().retain(|group, _| is_here(group));
    }
}

impl NodeStores {
    /// Compares the stores that this node leads. Runs until the task is aborted.
    pub(super) async fn compare_stores(self: Arc<Self>) {
        join(self.forget_hash_checks(), self.compare_regularly()).await;
    }

    async fn forget_hash_checks(&self) {
        loop {
            sleep(SILENCE_MAX).await;
            self.maintenance.hash_checks.forget_silent();
        }
    }

    async fn compare_regularly(self: &Arc<Self>) {
        let Some(interval) = self.node.config.corrupt_check_time else { return };
        let hash_checks = &self.maintenance.hash_checks;
        let (mut comparisons, mut running) = (JoinSet::new(), HashMap::<_, AbortHandle>::new());
        loop {
            sleep((interval / 10).min(TICK_MAX)).await;
            let (mut stores, now) = (self.active(), Instant::now());
            hash_checks.forget_gone(&stores);
            running.retain(|_, task| !task.is_finished());
            while comparisons.try_join_next().is_some() {}
            stores.retain(|(_, hosted)| {
                let group = &hosted.group;
                group.role().serving
                    && !running.contains_key(&group.id())
                    && hash_checks.is_due(group.id(), group.committed(), interval, now)
            });
            // A reference to a waiting replica would prevent its destruction.
            let due: Vec<Arc<Store>> = stores.into_iter().map(|(store, _)| store).collect();
            for store in due {
                if comparisons.len() >= COMPARISONS_MAX {
                    comparisons.join_next().await;
                }
                let (group, node) = (GroupId(store.group), Arc::clone(self));
                let Some(hosted) = self.hosted.read().get(&group).cloned() else { continue };
                let comparison = async move { node.compare_store(&store, &hosted).await };
                running.insert(group, comparisons.spawn(comparison));
                let _ = timeout(SLOW, comparisons.join_next()).await;
            }
        }
    }

    async fn compare_store(&self, store: &Store, hosted: &HostedReplica) {
        let group = &hosted.group;
        let (hash_checker, mut role) = (self.hash_checker(hosted), group.role.clone());
        let ballot = group.role().ballot;
        let wrong = tokio::select! {
            wrong = hash_checker.compare_once(ballot) => wrong,
            _ = role.wait_for(|role| !role.serving || role.ballot != ballot) => None,
        };
        // A comparison of several replicas writes a *mark*: a command that only marks a log
        // position. If the comparison has a result, record that the store was compared up to the
        // last mark.
        let end = group.reader.last_mark().unwrap_or_default();
        let end = if wrong.is_some() { end } else { Slot(0) };
        self.maintenance.hash_checks.compared(group.id(), end, Instant::now());
        for node in wrong.into_iter().flatten() {
            self.remove_wrong_replica(store, hosted, node).await;
        }
    }

    fn hash_checker(&self, hosted: &HostedReplica) -> HashChecker {
        HashChecker::of_store(
            NodeId(self.place.node),
            &self.node.config,
            hosted.group.clone(),
            Arc::clone(&self.node.members),
            Arc::clone(&self.node.features),
            Arc::clone(&self.maintenance.hash_checks.turns),
        )
    }

    /// Removes a replica with wrong data from the group. The store's leader and the catalog's
    /// leader then replace the replica: see [`next_step`](conclave_catalog::next_step).
    async fn remove_wrong_replica(&self, store: &Store, hosted: &HostedReplica, node: NodeId) {
        let membership = hosted.group.membership.borrow().clone();
        let replicas = membership.nodes.iter().filter(|(_, at)| **at == node);
        let changes: Vec<_> =
            replicas.map(|(replica, _)| MembershipChange::Remove(*replica)).collect();
        let (store, member) = (store.name.as_str(), format!("{:x}", node.0));
        tracing::error!(
            store,
            member,
            "a replica of a store has wrong data: the cluster replaces it; check the disk and the \
             memory of its member"
        );
        let patience = self.node.config.request_timeout();
        if let Ok(Ok(())) = timeout(patience, hosted.group.reconfigure(&changes)).await {
            self.maintenance.hash_checks.wrong_replicas.increment();
            // This node must now report the removal to the catalog.
            self.changes.add(&[hosted.group.id()]);
        } else {
            // Treat the store as changed, so that the next comparison is not skipped.
            self.maintenance.hash_checks.compared(hosted.group.id(), Slot(0), Instant::now());
        }
    }

    /// Answers a request that a store's leader sends during a comparison of the store's replicas.
    pub(super) fn answer_leader(&self, peer_request: hash_check::PeerRequest, respond: Responder) {
        let hosted = peer_request.group().and_then(|group| self.hosted.read().get(&group).cloned());
        let Some(hosted) = hosted else { return answer_without_replica(respond) };
        let (group, now) = (hosted.group.id(), Instant::now());
        let hash_checks = &self.maintenance.hash_checks;
        hash_checks.compared(group, peer_request.mark(), now);
        let hash_checker = {
            let mut asked = hash_checks.asked.lock();
            let new = || (Arc::new(self.hash_checker(&hosted)), now);
            let (hash_checker, last) = asked.entry(group).or_insert_with(new);
            *last = now;
            Arc::clone(hash_checker)
        };
        if hash_checker.answer(peer_request, respond) {
            // Drop the comparison as soon as possible, because it keeps the state's files open.
            hash_checks.asked.lock().remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_stores_are_compared_and_not_too_often() {
        let hash_checks = HashChecks::default();
        let (store, interval, now) = (GroupId(16), Duration::from_secs(100), hash_checks.began);
        let is_due = |end, seconds| {
            hash_checks.is_due(store, Slot(end), interval, now + Duration::from_secs(seconds))
        };
        assert!(!is_due(5, 99), "the node has just started");
        assert!(is_due(5, 100));
        hash_checks.compared(store, Slot(6), now + Duration::from_secs(100));
        assert!(!is_due(6, 1_000), "nothing has changed");
        assert!(!is_due(7, 199) && is_due(7, 200));
    }
}
