//! Changes the membership of the group and the connections of this node until they match the
//! [`Roster`](crate::roster), which lists the members that the group should have.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{GroupId, Membership, MembershipChange, NodeId, ReplicaId, Slot, Status};
use conclave_replica::Handle;
use conclave_transport::TcpTransport;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    Failure,
    door::ask,
    entry::encode_members,
    identity::Assignment,
    roster::{Roster, RosterChange, has},
};

/// The only group of a node.
pub(crate) const GROUP: GroupId = GroupId(1);
/// Pause before the leader tries a membership change again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Interval at which a node without work checks its connections and its leader.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// If a node has no leader for this long, it asks the other members whether it was removed from the
/// group.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
/// How long this node stays connected to a removed member. The member needs this time to learn of
/// its removal.
const FAREWELL: Duration = Duration::from_secs(30);

pub(crate) struct Upkeep {
    pub(crate) handle: Handle,
    pub(crate) transport: Arc<TcpTransport>,
    pub(crate) roster: watch::Receiver<Roster>,
    pub(crate) assignment: Assignment,
    pub(crate) own: NodeId,
    /// The setting of this name. The engine does not get it, because it would promote non-voters.
    pub(crate) promote_within_entries: Option<u64>,
    pub(crate) failure: watch::Sender<Option<Failure>>,
}

impl Upkeep {
    pub(crate) async fn run(mut self) {
        let (Some(mut role), Some(mut membership)) =
            (self.handle.role(GROUP), self.handle.membership(GROUP))
        else {
            return;
        };
        let mut connected = BTreeMap::new();
        let mut led_at = Instant::now();
        loop {
            let applied = membership.borrow_and_update().clone();
            self.connect(&applied, &mut connected);
            let now = *role.borrow_and_update();
            let mut pause = IDLE_PAUSE;
            if now.serving && !self.is_settled().await {
                pause = RETRY_PAUSE;
            }
            if now.leader.is_some() && applied.is_voter(ReplicaId(self.assignment.replica)) {
                led_at = Instant::now();
            } else if led_at.elapsed() > LEADERLESS_MAX {
                // A learner has no election timeout, so it never forgets a leader that is gone.
                if now.leader.is_some() && self.passes_barrier().await {
                    led_at = Instant::now();
                } else if self.is_removed(&applied).await {
                    self.failure.send_replace(Some(Failure::Removed));
                    return;
                }
            }
            tokio::select! {
                _ = self.roster.changed() => {}
                _ = role.changed() => {}
                _ = membership.changed() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// The members according to the newest roster that this node knows. A node receives a roster
    /// when it joins. For a short time, the received roster is newer than the roster in the node's
    /// replicated state.
    fn members(&self, membership: &Membership) -> Vec<(String, NodeId)> {
        let roster = self.roster.borrow();
        let is_newer = roster.changed_at() >= self.assignment.members.changed_at();
        if is_newer { roster.members(membership) } else { self.assignment.members.all() }
    }

    /// Connects this node with all members, and disconnects it from removed members after a delay.
    /// `connected` maps each connected node to the last time at which it was a member.
    fn connect(&self, membership: &Membership, connected: &mut BTreeMap<NodeId, Instant>) {
        let now = Instant::now();
        for (address, node) in self.members(membership) {
            self.transport.set_peer(node, &[address]);
            connected.insert(node, now);
        }
        let nodes: BTreeSet<NodeId> = membership.nodes.values().copied().collect();
        connected.retain(|node, seen| {
            let stays = nodes.contains(node) || seen.elapsed() < FAREWELL;
            if !stays {
                self.transport.remove_peer(*node);
            }
            stays
        });
    }

    /// On the leader, this method makes the next change that brings the membership closer to the
    /// roster. Returns true if the membership already matches the roster, or if this node does not
    /// lead.
    async fn is_settled(&self) -> bool {
        let Some(status) = self.handle.status(GROUP).await.filter(|status| status.serving) else {
            return true;
        };
        // Wait for a read barrier, so that the roster is at least as new as `status`. An older
        // roster could lack a member that the previous leader has just added.
        if !self.passes_barrier().await {
            return false;
        }
        let roster = self.roster.borrow().clone();
        let (removals, additions) = changes(&status.config, &roster);
        let nodes = roster.undecided();
        let learners = self.future_voters(&status.config, &roster);
        if removals.is_empty() && additions.is_empty() && nodes.is_empty() && learners.is_empty() {
            return true;
        }
        // Promotions come first, because a removal may need the new votes.
        let promotions = self.promotions(&status, &learners);
        if !promotions.is_empty() && self.reconfigure(promotions).await {
            return false;
        }
        let can_remove = can_complete(&status, &removals, roster.changed_at());
        if !nodes.is_empty() && (can_remove || removals.is_empty()) {
            self.release(nodes).await;
        } else if can_remove {
            self.reconfigure(removals).await;
        } else if !additions.is_empty() {
            // Add the new members even though a removal is still waiting. The removal may need
            // their votes.
            self.reconfigure(additions).await;
        }
        false
    }

    async fn passes_barrier(&self) -> bool {
        matches!(timeout(IDLE_PAUSE, self.handle.read_barrier(GROUP)).await, Ok(Ok(())))
    }

    /// The learners that become voters as soon as they have caught up.
    fn future_voters(&self, membership: &Membership, roster: &Roster) -> Vec<ReplicaId> {
        if self.promote_within_entries.is_none() {
            return Vec::new();
        }
        let shall_vote = |replica: &ReplicaId| {
            roster.voters().any(|(_, node)| membership.nodes.get(replica) == Some(&node))
        };
        membership.learners.iter().copied().filter(shall_vote).collect()
    }

    /// Promotes those of the learners that run and have caught up.
    fn promotions(&self, status: &Status, learners: &[ReplicaId]) -> Vec<MembershipChange> {
        let lag_max = self.promote_within_entries.unwrap_or(0);
        let needed = Slot(status.last.0.saturating_sub(lag_max).max(1));
        let ready = status.progress.iter().filter(|peer| {
            learners.contains(&peer.replica) && peer.active && peer.matched >= needed
        });
        ready.map(|peer| MembershipChange::Promote(peer.replica)).collect()
    }

    /// Makes the removals of these nodes final, so that they can no longer be cancelled. After a
    /// failure, the next round of [`run`](Self::run) tries again.
    async fn release(&self, nodes: Vec<u64>) {
        if let Ok(command) = encode_members(&RosterChange::Release { nodes }) {
            let _ = timeout(IDLE_PAUSE, self.handle.propose(GROUP, command)).await;
        }
    }

    /// Returns false if the engine has refused the changes.
    async fn reconfigure(&self, changes: Vec<MembershipChange>) -> bool {
        let outcome = timeout(IDLE_PAUSE, self.handle.reconfigure(GROUP, changes)).await;
        let Ok(Err(why)) = outcome else { return true };
        tracing::debug!(%why, "the members are not changed yet");
        false
    }

    /// Asks the other members whether the group has removed this node. A node that was down during
    /// its removal has missed the leader's notice.
    async fn is_removed(&self, membership: &Membership) -> bool {
        for (address, node) in self.members(membership) {
            if node == self.own {
                continue;
            }
            if let Ok(answer) = ask(self.transport.connector(), &address).await
                && let Some(group) = answer.about.group
                && group.assignment.group == self.assignment.group
                && group.has_removed(self.assignment.replica)
            {
                return true;
            }
        }
        false
    }
}

/// Returns the removals and the additions that make the membership match the roster.
fn changes(
    membership: &Membership,
    roster: &Roster,
) -> (Vec<MembershipChange>, Vec<MembershipChange>) {
    let superfluous = membership.nodes.iter().filter(|(_, node)| !roster.has_node(**node));
    let listed = roster.listed.values().map(|node| NodeId(*node));
    let missing = listed.filter(|node| !has(membership, *node));
    (
        superfluous.map(|(replica, _)| MembershipChange::Remove(*replica)).collect(),
        missing.map(MembershipChange::AddLearner).collect(),
    )
}

/// Whether the changes are valid, and enough members are running to complete them. With too few
/// members, the group would stop in the middle of the change.
///
/// A member that has just failed still appears active. So a member counts as running only if it has
/// also stored the slot `requested_at`. That slot holds the command that requests the changes.
fn can_complete(status: &Status, changes: &[MembershipChange], requested_at: Slot) -> bool {
    let runs = |replica| {
        let mut peers = status.progress.iter().filter(|peer| peer.replica == replica);
        replica == status.replica || peers.any(|peer| peer.active && peer.matched >= requested_at)
    };
    let next = status.config.changed(changes, ReplicaId(0));
    next.is_ok_and(|next| next.is_elect_quorum(runs) && next.is_commit_quorum(runs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_node_leaves_and_its_successor_learns() {
        let membership = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id * 10))));
        let roster =
            |nodes: [u64; 3]| Roster::of(["a", "b", "c"].map(str::to_owned).into_iter().zip(nodes));
        assert_eq!(changes(&membership, &roster([10, 20, 30])), (vec![], vec![]));
        let (removals, additions) = changes(&membership, &roster([10, 40, 30]));
        assert_eq!(removals, [MembershipChange::Remove(ReplicaId(2))]);
        assert_eq!(additions, [MembershipChange::AddLearner(NodeId(40))]);
    }
}
