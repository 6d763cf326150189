//! Spreads the leaders of the stores over the nodes.
//!
//! The catalog names a preferred leader for each store. If another replica becomes the leader, for
//! example after a restart of a node, it transfers the leadership to the preferred replica. Each
//! node does this for a few stores at a time. A node whose disk is slow or almost full gets no
//! leadership, because its engines would pass it on again.
//!
//! All nodes use the same catalog, so the leadership never moves back and forth between healthy
//! replicas.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_consensus::{GroupId, NodeId, Progress, ReplicaId, Status};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{NodeStores, replicas::HostedReplica};

/// Interval at which a node looks for stores that another node should lead.
const TICK: Duration = Duration::from_secs(1);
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
    let is_close = |of: &Progress| {
        of.active && of.matched.0.saturating_add(MISSING_ENTRIES_MAX) >= status.last.0
    };
    status.serving
        && !status.config.is_joint()
        && status.config.voters.contains(&heir)
        && status.progress.iter().any(|of| of.replica == heir && is_close(of))
}

impl NodeStores {
    /// Transfers the leadership of each store that another replica should lead. Runs until the task
    /// is aborted.
    pub(super) async fn spread_leaders(self: Arc<Self>) {
        // The time of the next attempt for each store, and the pause before this attempt.
        let mut attempts: HashMap<GroupId, (Instant, Duration)> = HashMap::new();
        loop {
            sleep(TICK).await;
            let now = Instant::now();
            // Keep each entry until the time `next + pause`. If another attempt fails while the
            // entry exists, the pause doubles. Once the entry is removed, the pause starts at
            // `PAUSE_MIN` again.
            attempts.retain(|_, (next, pause)| *next + *pause > now);
            let mut wrong = self.wrongly_led();
            let is_due = |group| attempts.get(&group).is_none_or(|(next, _)| *next <= now);
            wrong.retain(|(hosted, ..)| is_due(hosted.group.id()));
            wrong.truncate(TRANSFERS_MAX);
            let transfers = wrong.into_iter().map(|(hosted, heir, node)| async move {
                (hosted.group.id(), hand_over(&hosted, heir, node).await)
            });
            for (group, has_tried) in join_all(transfers).await {
                let last = attempts.get(&group).filter(|_| has_tried);
                let pause = last.map_or(PAUSE_MIN, |(_, pause)| (*pause * 2).min(PAUSE_MAX));
                attempts.insert(group, (Instant::now() + pause, pause));
            }
        }
    }

    /// Returns the stores that this node leads although another replica should lead them.
    fn wrongly_led(&self) -> Vec<(Arc<HostedReplica>, ReplicaId, NodeId)> {
        let Some(catalog) = self.catalog.get() else { return Vec::new() };
        let (now, least) = (self.handle.now(), LEAD_MIN * self.node.config.election_timeout);
        let find = |hosted: &Arc<HostedReplica>| {
            let group = &hosted.group;
            let leads = group.role().serving
                && group.led_since().is_some_and(|since| now.since(since) >= least);
            if !leads {
                return None;
            }
            let store = catalog.reader.store(group.id())?;
            let first = store.replicas.first().filter(|first| first.place() != self.place)?;
            let node = NodeId(first.node);
            (!self.handle.is_yielding(node))
                .then(|| (Arc::clone(hosted), ReplicaId(first.id), node))
        };
        self.hosted.read().values().filter_map(find).collect()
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
