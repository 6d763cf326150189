//! Compares the replicas of each store in the background.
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

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use conclave_backend::BoxFuture;
use conclave_catalog::{DEFAULT, Store};
use conclave_consensus::{GroupId, MembershipChange, NodeId, Slot};
use conclave_metrics::Counter;
use conclave_platform::task::spawn;
use conclave_replica::Responder;
use conclave_store::hash_check::{self, HashChecker, answer_without_replica};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use super::{
    Local,
    queue::{Duty, LOOK_AGAIN},
};
use crate::replicas::HostedReplica;

/// Maximum time that a member waits for the leader's next request before it drops a comparison.
/// Normally, the store's leader asks several times a second.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// If no comparison ends within this time, the next one begins beside the others.
const SLOW: Duration = Duration::from_secs(2);
/// Maximum number of comparisons that this node leads at the same time. Further stores wait.
const COMPARISONS_MAX: usize = 8;

/// The comparisons of replicas in which this node takes part.
pub(crate) struct HashChecks {
    local: Local,
    pub(crate) of_default: OnceLock<Arc<HashChecker>>,
    /// A comparison holds this lock until it ends or counts as slow.
    newest: tokio::sync::Mutex<()>,
    /// The running comparisons in which this node answers a store's leader. Each entry includes the
    /// time of the leader's last request.
    asked: Mutex<HashMap<GroupId, (Arc<HashChecker>, Instant)>>,
    /// The time of each store's last comparison, and the end of the store's log at that time.
    last: Mutex<HashMap<GroupId, (Instant, Slot)>>,
    /// Ensures that this node runs only one step of a checksum at a time.
    turns: Arc<Semaphore>,
    /// Number of replicas with wrong data that this node has removed, as the leader of their
    /// stores.
    pub(crate) wrong_replicas: Counter,
    began: Instant,
}

/// The comparisons of `default` never wait for those of named stores.
pub(super) struct DefaultHashChecks(pub(super) Arc<HashChecks>);

impl Duty for DefaultHashChecks {
    fn visits_max(&self) -> usize {
        1
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        (group == DEFAULT).then(Instant::now)
    }

    fn visit(&self, _: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async { self.0.of_default.get()?.step().await })
    }
}

impl Duty for HashChecks {
    fn visits_max(&self) -> usize {
        COMPARISONS_MAX
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        self.due(group)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            if self.due(group)? <= Instant::now() {
                let newest = self.newest.lock().await;
                let (store, hosted) = (self.local.active(group)?, self.local.replica(group)?);
                let mut comparison = pin!(self.compare_store(&store, &hosted));
                if timeout(SLOW, &mut comparison).await.is_err() {
                    drop(newest);
                    comparison.await;
                }
            }
            self.due(group)
        })
    }
}

/// The time of a store's next comparison. `last` has the time and the slot of the previous one, and
/// `end` is the end of the log. A later time than `now` only means that the node looks again then.
fn next_time(last: (Instant, Slot), end: Slot, interval: Duration, now: Instant) -> Instant {
    let left = interval.saturating_sub(now - last.0);
    now + LOOK_AGAIN.min(if last.1 == end { left.max(interval / 10) } else { left })
}

/// Drops a comparison when its leader has been silent for [`SILENCE_MAX`].
async fn forget_when_silent(checks: Weak<HashChecks>, group: GroupId) -> Option<()> {
    loop {
        sleep(SILENCE_MAX).await;
        let checks = checks.upgrade()?;
        let mut asked = checks.asked.lock();
        if asked.get(&group)?.1.elapsed() >= SILENCE_MAX {
            return asked.remove(&group).map(drop);
        }
    }
}

impl HashChecks {
    pub(crate) fn new(local: Local) -> Self {
        Self {
            local,
            of_default: OnceLock::new(),
            newest: tokio::sync::Mutex::default(),
            asked: Mutex::default(),
            last: Mutex::default(),
            turns: Arc::new(Semaphore::new(1)),
            wrong_replicas: Counter::default(),
            began: Instant::now(),
        }
    }

    fn due(&self, id: GroupId) -> Option<Instant> {
        if self.local.active(id).is_none() {
            self.last.lock().remove(&id);
            return None;
        }
        let interval = self.local.node.config.corrupt_check_time?;
        let hosted = self.local.replica(id).filter(|hosted| hosted.group.role().serving)?;
        // After a restart, wait for one interval, so that not all stores are due immediately.
        let last = self.last.lock().get(&id).copied().unwrap_or((self.began, Slot(0)));
        Some(next_time(last, hosted.group.committed(), interval, Instant::now()))
    }

    fn compared(&self, group: GroupId, end: Slot, now: Instant) {
        self.last.lock().insert(group, (now, end));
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
        self.compared(group.id(), end, Instant::now());
        for node in wrong.into_iter().flatten() {
            self.remove_wrong_replica(store, hosted, node).await;
        }
    }

    fn hash_checker(&self, hosted: &HostedReplica) -> HashChecker {
        HashChecker::of_store(
            NodeId(self.local.place.node),
            &self.local.node.config,
            hosted.group.clone(),
            Arc::clone(&self.local.node.members),
            Arc::clone(&self.local.node.features),
            Arc::clone(&self.turns),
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
        let patience = self.local.node.config.request_timeout();
        if let Ok(Ok(())) = timeout(patience, hosted.group.reconfigure(&changes)).await {
            self.wrong_replicas.increment();
            // This node must now report the removal to the catalog.
            self.local.changes.add(&[hosted.group.id()]);
        } else {
            // Treat the store as changed, so that the next comparison is not skipped.
            self.compared(hosted.group.id(), Slot(0), Instant::now());
        }
    }

    /// Answers a request that a store's leader sends during a comparison of the store's replicas.
    pub(crate) fn answer_leader(
        self: &Arc<Self>,
        peer_request: hash_check::PeerRequest,
        respond: Responder,
    ) {
        let hosted = peer_request.group().and_then(|group| self.local.replica(group));
        let Some(hosted) = hosted else { return answer_without_replica(respond) };
        let (group, now) = (hosted.group.id(), Instant::now());
        self.compared(group, peer_request.mark(), now);
        let hash_checker = {
            let mut asked = self.asked.lock();
            let new = || {
                spawn(forget_when_silent(Arc::downgrade(self), group));
                (Arc::new(self.hash_checker(&hosted)), now)
            };
            let (hash_checker, last) = asked.entry(group).or_insert_with(new);
            *last = now;
            Arc::clone(hash_checker)
        };
        if hash_checker.answer(peer_request, respond) {
            // Drop the comparison as soon as possible, because it keeps the state's files open.
            self.asked.lock().remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_stores_are_compared_and_not_too_often() {
        let (compared, interval) = (Instant::now(), Duration::from_secs(100));
        let is_due = |end, seconds| {
            let now = compared + Duration::from_secs(seconds);
            next_time((compared, Slot(6)), Slot(end), interval, now) <= now
        };
        assert!(!is_due(6, 1_000), "nothing has changed");
        assert!(!is_due(7, 99) && is_due(7, 100));
    }
}
