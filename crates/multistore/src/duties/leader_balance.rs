//! Spreads the leaders of the stores over the nodes.
//!
//! The catalog names a preferred leader for each store. If another replica becomes the leader, for
//! example after a restart of a node, it transfers the leadership to the preferred replica. Each
//! node does this for a few stores at a time. An unfit replica gets no leadership, because it would
//! pass it on again.
//!
//! All nodes use the same catalog, so the leadership never moves back and forth between healthy
//! replicas.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_backend::BoxFuture;
use conclave_consensus::{GroupId, NodeId, Progress, ReplicaId, Status};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{Local, queue::Duty};
use crate::replicas::HostedReplica;

/// Rest after each transfer. It spreads the transfers of many stores over time.
const REST: Duration = Duration::from_secs(1);
/// Maximum number of stores whose leadership a node transfers at the same time.
const TRANSFERS_MAX: usize = 8;
/// Minimum number of election timeouts for which a node leads a store before it transfers the
/// leadership. Without the delay, a preferred leader that crashes repeatedly would get the
/// leadership back after each restart.
const LEAD_MIN: u32 = 5;
/// Minimum pause before the next attempt to transfer the leadership of a store. Each attempt blocks
/// the store's writes. To keep failing attempts rare, the pause doubles after each failure.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Maximum pause before the next attempt to transfer the leadership of a store.
const PAUSE_MAX: Duration = Duration::from_secs(10 * 60);
/// Maximum time to wait for the result of a transfer. The consensus engine itself ends a transfer
/// after an election timeout, so this limit only matters if the result is lost.
const TRANSFER_MAX: Duration = Duration::from_secs(60);
/// Maximum number of log entries that the next leader may lack when the transfer begins. During the
/// transfer, the store accepts no writes until the next leader has received these entries.
const MISSING_ENTRIES_MAX: u64 = 1_000;

/// Whether the replica `heir` can soon become the leader: it votes, answers, and has almost all log
/// entries.
fn can_lead(status: &Status, heir: ReplicaId) -> bool {
    let is_close = |peer: &Progress| {
        peer.active && peer.matched.0.saturating_add(MISSING_ENTRIES_MAX) >= status.last.0
    };
    status.serving
        && !status.config.is_joint()
        && status.config.voters.contains(&heir)
        && status.progress.iter().any(|peer| peer.replica == heir && is_close(peer))
}

pub(super) struct LeaderBalance {
    local: Local,
    /// The time of the next attempt for each store, and the pause before this attempt.
    attempts: Mutex<HashMap<GroupId, (Instant, Duration)>>,
}

impl Duty for LeaderBalance {
    fn visits_max(&self) -> usize {
        TRANSFERS_MAX
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        self.due(group)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            if self.due(group)? <= Instant::now() {
                self.attempt(group).await;
            }
            self.due(group)
        })
    }
}

impl LeaderBalance {
    pub(super) fn new(local: Local) -> Self {
        Self { local, attempts: Mutex::default() }
    }

    /// This node's replica and the preferred one, if this node leads in place of the preferred one.
    fn wrongly_led(&self, id: GroupId) -> Option<(Arc<HostedReplica>, ReplicaId, NodeId)> {
        let hosted = self.local.replica(id).filter(|hosted| hosted.group.role().serving)?;
        let store = self.local.catalog.get()?.reader.store(id)?;
        let first = store.replicas.first().filter(|first| first.place() != self.local.place)?;
        Some((hosted, ReplicaId(first.id), NodeId(first.node)))
    }

    fn due(&self, id: GroupId) -> Option<Instant> {
        let (now, mut attempts) = (Instant::now(), self.attempts.lock());
        // If the leadership stays away for a whole further pause, the pauses begin anew.
        if self.local.replica(id).is_none()
            || attempts.get(&id).is_some_and(|(next, pause)| *next + *pause <= now)
        {
            attempts.remove(&id);
        }
        let (hosted, ..) = self.wrongly_led(id)?;
        let led_for = hosted.group.handle.now().since(hosted.group.led_since()?);
        let earliest =
            now + (LEAD_MIN * self.local.node.config.election_timeout).saturating_sub(led_for);
        Some(attempts.get(&id).map_or(earliest, |(next, _)| earliest.max(*next)))
    }

    async fn attempt(&self, id: GroupId) {
        let Some((hosted, heir, node)) = self.wrongly_led(id) else { return };
        let last = self.attempts.lock().get(&id).copied();
        // A transfer blocks the store's writes for several syncs.
        let is_quick =
            hosted.group.handle.time_for_writes(1) < self.local.node.config.election_timeout / 2;
        let has_tried = is_quick
            && self.local.fitness.can_lead(node, id)
            && hand_over(&hosted, heir, node).await;
        drop(hosted);
        let pause =
            last.filter(|_| has_tried).map_or(PAUSE_MIN, |(_, pause)| (pause * 2).min(PAUSE_MAX));
        self.attempts.lock().insert(id, (Instant::now() + pause, pause));
        // While a node is down, thousands of stores can wait for it. Each check costs a little.
        sleep(if has_tried { REST } else { REST / 10 }).await;
    }
}

/// Transfers the leadership to `heir` if `heir` is ready to lead. Returns whether `heir` was ready.
async fn hand_over(hosted: &HostedReplica, heir: ReplicaId, node: NodeId) -> bool {
    let status = hosted.group.status().await;
    if !status.is_some_and(|status| can_lead(&status, heir)) {
        return false;
    }
    if let Ok(Err(error)) = timeout(TRANSFER_MAX, hosted.group.transfer(node)).await {
        tracing::debug!(group = hosted.group.id().0, %error, "another replica does not lead yet");
    }
    true
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Ballot, Membership, Slot};

    use super::*;

    #[test]
    fn only_a_voter_with_almost_all_entries_gets_the_leadership() {
        let id = ReplicaId;
        let config = Membership::of_voters([1, 2].map(|nth| (id(nth), NodeId(nth * 10))));
        let status = |matched, active| Status {
            replica: id(1),
            ballot: Ballot::default(),
            leader: Some(id(1)),
            serving: true,
            last: Slot(5_000),
            persisted: Slot(5_000),
            committed: Slot(5_000),
            applied: Slot(5_000),
            config: config.clone(),
            progress: vec![Progress { replica: id(2), matched: Slot(matched), active }],
        };
        assert!(can_lead(&status(4_990, true), id(2)));
        assert!(!can_lead(&status(3_000, true), id(2)), "it lacks many entries");
        assert!(!can_lead(&status(5_000, false), id(2)), "it does not answer");
        assert!(!can_lead(&status(5_000, true), id(3)), "it is no voter");
    }
}
