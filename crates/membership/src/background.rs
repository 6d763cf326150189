//! Does the background work on the membership. The leader completes unfinished changes, and each
//! member finds out whether it was removed.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use conclave_config::{
    addresses,
    url::{self, Url},
};
use conclave_consensus::{MembershipChange, NodeId, Progress, ReplicaId, Slot, Status};
use conclave_transport::Refusal;
use tokio::time::{Duration, sleep};

use super::{
    Members,
    changes::{reconfigure, register, unregister},
    recognition::ask_whether_dismissed,
};

/// Number of consecutive background rounds that a node can stay registered without a replica. After
/// that, the leader deletes the registration. There is one round per election timeout.
///
/// The delay has two reasons:
///
/// - A new node is registered before it gets its replica.
/// - A removed node needs time to notice its removal.
const ORPHAN_ROUNDS: u32 = 8;
/// Number of consecutive background rounds that a member waits for a leader. After that, the member
/// asks the others whether it still belongs to the cluster.
const LEADERLESS_ROUNDS: u32 = 5;
/// Maximum number of log entries that a learner may lack when it is promoted. This number must be
/// small: in a cluster of two voters, a voter that lags behind blocks every write until it has
/// caught up.
const PROMOTE_WITHIN_ENTRIES: u64 = 5_000;

impl Members {
    /// Runs one round of work per election timeout until the task is aborted.
    pub(super) async fn run_background_work(self: Arc<Self>) {
        // If this member was removed while it was down, it must find this out before it votes.
        if let Some(refusal) = self.check_dismissal().await {
            self.dismiss(refusal);
            return;
        }
        self.trust.is_accepted.store(true, Ordering::Relaxed);
        let mut orphans = BTreeMap::new();
        let mut leaderless_rounds = 0;
        let mut must_compare_addresses = true;
        loop {
            sleep(self.settings.election_timeout).await;
            let role = self.group.role();
            if role.serving {
                // Some proposals never get an answer, for example if the leader changes. So the
                // work has a time limit, and the next round completes the rest.
                let _ = tokio::time::timeout(
                    self.settings.request_timeout,
                    self.complete_changes(&mut orphans),
                )
                .await;
            } else {
                orphans.clear();
            }
            if let Some(refusal) = self.confirm_data_loss().await {
                self.dismiss(refusal);
                return;
            }
            if must_compare_addresses && role.leader.is_some() {
                must_compare_addresses = false;
                self.compare_addresses().await;
            }
            let is_led = role.leader.is_some() && !self.has_left();
            leaderless_rounds = if is_led { 0 } else { leaderless_rounds + 1 };
            if leaderless_rounds >= LEADERLESS_ROUNDS {
                leaderless_rounds = 0;
                if let Some(refusal) = self.check_dismissal().await {
                    self.dismiss(refusal);
                    return;
                }
            }
        }
    }

    /// Registers the first members of a new cluster, and deletes the registrations of removed
    /// members. Also promotes each learner that has caught up, if it is registered as a future
    /// voter. If a step fails, the next call retries it.
    async fn complete_changes(&self, orphans: &mut BTreeMap<u64, u32>) {
        let Ok(_one_at_a_time) = self.changing.try_lock() else { return };
        let Some(status) = self.group.status().await else { return };
        let membership = &status.config;
        if !status.serving || membership.is_joint() {
            return;
        }
        self.found_catalog(&status).await;
        let registered = self.group.reader.nodes();
        let founders = self.bootstrap_addresses();
        for (replica, NodeId(node)) in &membership.nodes {
            let votes = membership.voters.contains(replica);
            match registered.iter().find(|known| known.id == *node) {
                None => {
                    if let Some(urls) = founders.get(node)
                        && let Err(error) = register(&self.group, *node, urls, votes).await
                    {
                        tracing::debug!(
                            member = format_args!("{node:x}"),
                            %error,
                            "a member is not registered yet"
                        );
                    }
                }
                Some(known)
                    if known.votes
                        && membership.learners.contains(replica)
                        && has_caught_up(&status, *replica) =>
                {
                    if reconfigure(&self.group, &[MembershipChange::Promote(*replica)])
                        .await
                        .is_ok()
                    {
                        tracing::info!(
                            member = format_args!("{node:x}"),
                            "a new member has caught up and votes"
                        );
                    }
                }
                Some(_) => {}
            }
        }
        let has_replica = |id: u64| membership.nodes.values().any(|node| node.0 == id);
        orphans.retain(|id, _| registered.iter().any(|known| known.id == *id));
        for known in registered.iter().filter(|known| !has_replica(known.id)) {
            let rounds = orphans.entry(known.id).or_insert(0);
            *rounds += 1;
            let is_needed = self.succession().is_some_and(|next| next.needs_address(known.id));
            if *rounds > ORPHAN_ROUNDS
                && !is_needed
                && unregister(&self.group, known.id).await.is_ok()
            {
                orphans.remove(&known.id);
            }
        }
        orphans.retain(|id, _| !has_replica(*id));
    }

    /// Logs a warning if the peer addresses in this member's flags differ from those in the
    /// cluster's registry of members. As in etcd, only `member update` changes the registry.
    async fn compare_addresses(&self) {
        let id = self.own().0;
        let Some(known) = self.registered().remove(&id) else { return };
        let urls: Vec<Url> = known.iter().filter_map(|url| Url::parse(url).ok()).collect();
        if let Ok(false) = addresses::resolve_to_same(
            &addresses::System,
            &urls,
            &self.settings.advertised,
            Duration::ZERO,
        )
        .await
        {
            tracing::warn!(
                known = known.join(","),
                "--initial-advertise-peer-urls is ignored after the first start; to change where \
                 new members look for this one: etcdctl member update {id:x} --peer-urls={}",
                url::join(&self.settings.advertised)
            );
        }
    }

    /// Whether this member has applied its own removal. A removed member usually stops soon. Under
    /// Multi-Paxos, however, the message that tells it to stop can get lost. The member then keeps
    /// running, and wrongly believes that it has a leader.
    fn has_left(&self) -> bool {
        self.membership().has_removed(ReplicaId(self.admission.bootstrap.replica))
    }

    /// Stops the service at once, and then the node.
    pub(super) fn dismiss(&self, refusal: Refusal) {
        self.trust.is_accepted.store(false, Ordering::Relaxed);
        self.admission.dismiss(refusal);
    }

    /// Asks the other members whether this member still belongs to the cluster. See
    /// [`ask_whether_dismissed`].
    pub(super) async fn check_dismissal(&self) -> Option<Refusal> {
        let mut others = self.addresses();
        others.remove(&self.own().0);
        let connector = self.transport.connector();
        ask_whether_dismissed(
            &self.admission.bootstrap,
            &others,
            self.admission.as_ref(),
            connector,
        )
        .await
    }
}

/// Whether a learner can become a voter: it must be in contact with the leader, and have enough of
/// the leader's log.
fn has_caught_up(status: &Status, replica: ReplicaId) -> bool {
    status.progress.iter().any(|peer| peer.replica == replica && is_close(peer, status.last))
}

fn is_close(peer: &Progress, last: Slot) -> bool {
    peer.active
        && peer.matched > Slot(0)
        && last.0.saturating_sub(peer.matched.0) <= PROMOTE_WITHIN_ENTRIES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_is_promoted_only_if_it_answers_and_has_almost_caught_up() {
        let peer =
            |matched, active| Progress { replica: ReplicaId(2), matched: Slot(matched), active };
        // A learner that has 90 % of the entries can still lag too far behind.
        assert!(!is_close(&peer(4_500_000, true), Slot(5_000_000)));
        assert!(!is_close(&peer(5_000_000, false), Slot(5_000_000)), "the learner does not answer");
        assert!(!is_close(&peer(0, true), Slot(3)), "the learner has acknowledged nothing");
        assert!(!is_close(&peer(1, true), Slot(PROMOTE_WITHIN_ENTRIES + 2)));
        assert!(is_close(&peer(1, true), Slot(PROMOTE_WITHIN_ENTRIES + 1)));
    }
}
