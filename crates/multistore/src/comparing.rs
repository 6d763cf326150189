//! Compares the replicas of each store in the background. This module does not handle the store
//! `default`.
//!
//! Each store's leader runs the comparison, with the same rules as for `default` ([`comparison`]).
//! The only difference is that a node with wrong data does not stop. Instead:
//!
//! 1. The store's leader removes the wrong replica from the group.
//! 2. The replica's node destroys the data.
//! 3. The catalog's leader adds a new replica, which copies its data from the others.
//!
//! Each node compares one store at a time, and calculates one checksum at a time. So the load does
//! not depend on the number of stores. The node does not compare an unchanged store again.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_catalog::Store;
use conclave_consensus::{GroupId, MembershipChange, NodeId, Slot};
use conclave_metrics::Counter;
use conclave_replica::Responder;
use conclave_store::comparison::{self, Comparison, answer_without_replica};
use futures::future::join;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use super::{NodeStores, replicas::Hosted};

/// Maximum interval at which the node looks for stores to compare.
const TICK_MAX: Duration = Duration::from_secs(10);
/// Maximum time that a member waits for the leader's next request before it drops a comparison.
/// Normally, the store's leader asks several times a second.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The comparisons of replicas in which this node takes part.
pub(super) struct Comparisons {
    /// The running comparisons in which this node answers a store's leader. Each entry includes the
    /// time of the leader's last request.
    asked: Mutex<HashMap<GroupId, (Arc<Comparison>, Instant)>>,
    /// The time of each store's last comparison, and the end of the store's log at that time.
    last: Mutex<HashMap<GroupId, (Instant, Slot)>>,
    /// Ensures that this node calculates only one checksum at a time.
    turns: Arc<Semaphore>,
    /// Number of replicas with wrong data that this node has removed, as the leader of their
    /// stores.
    pub(super) wrong_replicas: Counter,
    began: Instant,
}

impl Default for Comparisons {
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

impl Comparisons {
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
    fn forget_gone(&self, stores: &[(Arc<Store>, Arc<Hosted>)]) {
        let is_here = |group: &GroupId| {
            stores.binary_search_by_key(&group.0, |(store, _)| store.group).is_ok()
        };
        self.last.lock().retain(|group, _| is_here(group));
    }
}

impl NodeStores {
    /// Compares the stores that this node leads. Runs until the task is aborted.
    pub(super) async fn compare_stores(self: Arc<Self>) {
        join(self.forget_comparisons(), self.compare_regularly()).await;
    }

    async fn forget_comparisons(&self) {
        loop {
            sleep(SILENCE_MAX).await;
            self.upkeep.comparisons.forget_silent();
        }
    }

    async fn compare_regularly(&self) {
        let Some(interval) = self.node.config.corrupt_check_time else { return };
        let comparisons = &self.upkeep.comparisons;
        loop {
            sleep((interval / 10).min(TICK_MAX)).await;
            let (mut stores, now) = (self.active(), Instant::now());
            comparisons.forget_gone(&stores);
            stores.retain(|(_, hosted)| {
                let group = &hosted.group;
                group.role().serving
                    && comparisons.is_due(group.id(), group.committed(), interval, now)
            });
            for (store, hosted) in stores {
                self.compare_store(&store, &hosted).await;
            }
        }
    }

    async fn compare_store(&self, store: &Store, hosted: &Hosted) {
        let group = &hosted.group;
        let (comparison, mut role) = (self.comparison(hosted), group.role.clone());
        let ballot = group.role().ballot;
        let wrong = tokio::select! {
            wrong = comparison.compare_once(ballot) => wrong,
            _ = role.wait_for(|role| !role.serving || role.ballot != ballot) => None,
        };
        // A comparison of several replicas writes a *mark*: a command that only marks a log
        // position. If the comparison has a result, record that the store was compared up to the
        // last mark.
        let end = group.reader.last_mark().unwrap_or_default();
        let end = if wrong.is_some() { end } else { Slot(0) };
        self.upkeep.comparisons.compared(group.id(), end, Instant::now());
        for node in wrong.into_iter().flatten() {
            self.remove_wrong_replica(store, hosted, node).await;
        }
    }

    fn comparison(&self, hosted: &Hosted) -> Comparison {
        Comparison::of_store(
            NodeId(self.place.node),
            &self.node.config,
            hosted.group.clone(),
            Arc::clone(&self.node.members),
            Arc::clone(&self.node.features),
            Arc::clone(&self.upkeep.comparisons.turns),
        )
    }

    /// Removes a replica with wrong data from the group. The store's leader and the catalog's
    /// leader then replace the replica: see [`next_step`](conclave_catalog::next_step).
    async fn remove_wrong_replica(&self, store: &Store, hosted: &Hosted, node: NodeId) {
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
            self.upkeep.comparisons.wrong_replicas.increment();
            // This node must now report the removal to the catalog.
            self.changes.add(&[hosted.group.id()]);
        } else {
            // Treat the store as changed, so that the next comparison is not skipped.
            self.upkeep.comparisons.compared(hosted.group.id(), Slot(0), Instant::now());
        }
    }

    /// Answers a request that a store's leader sends during a comparison of the store's replicas.
    pub(super) fn answer_leader(&self, question: comparison::Question, respond: Responder) {
        let hosted = question.group().and_then(|group| self.hosted.read().get(&group).cloned());
        let Some(hosted) = hosted else { return answer_without_replica(respond) };
        let (group, now) = (hosted.group.id(), Instant::now());
        let comparisons = &self.upkeep.comparisons;
        comparisons.compared(group, question.mark(), now);
        let comparison = {
            let mut asked = comparisons.asked.lock();
            let new = || (Arc::new(self.comparison(&hosted)), now);
            let (comparison, last) = asked.entry(group).or_insert_with(new);
            *last = now;
            Arc::clone(comparison)
        };
        if comparison.answer(question, respond) {
            // Drop the comparison as soon as possible, because it keeps the state's files open.
            comparisons.asked.lock().remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_stores_are_compared_and_not_too_often() {
        let comparisons = Comparisons::default();
        let (store, interval, now) = (GroupId(16), Duration::from_secs(100), comparisons.began);
        let is_due = |end, seconds| {
            comparisons.is_due(store, Slot(end), interval, now + Duration::from_secs(seconds))
        };
        assert!(!is_due(5, 99), "the node has just started");
        assert!(is_due(5, 100));
        comparisons.compared(store, Slot(6), now + Duration::from_secs(100));
        assert!(!is_due(6, 1_000), "nothing has changed");
        assert!(!is_due(7, 199) && is_due(7, 200));
    }
}
