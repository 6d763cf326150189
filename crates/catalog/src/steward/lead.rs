//! Changes the membership of a store's group until it matches the store's entry in the catalog.
//!
//! To replace a replica, the leader takes three steps:
//!
//! 1. It adds the new replica as a learner.
//! 2. It waits until the learner has caught up.
//! 3. In one joint change, it makes the learner a voter and removes the old replica.
//!
//! Each step depends only on the catalog and on the current membership. So a new leader can
//! continue the work of an earlier leader, even if that leader had an older catalog.

use std::collections::BTreeSet;

use conclave_consensus::{Membership, MembershipChange, NodeId, Progress, ReplicaId, Status};

use crate::{Command, Replica, Store};

/// A learner can become a voter only if it lacks at most this number of log entries.
const MISSING_ENTRIES_MAX: u64 = 1000;

/// The next step of a group's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add a learner with this id.
    AddLearner {
        /// The id of the new replica.
        replica: ReplicaId,
        /// The node of the new replica.
        node: NodeId,
    },
    /// Change the membership.
    Change(Vec<MembershipChange>),
    /// Propose this command to the catalog.
    Report(Command),
}

/// Whether the group's membership differs from the store's entry in the catalog. If so, the group's
/// leader has [steps](next_step) to take. This call is cheap.
#[must_use]
pub fn must_change(store: &Store, membership: &Membership) -> bool {
    let votes = |replica: &Replica| membership.voters.contains(&ReplicaId(replica.id));
    store.is_moving()
        || membership.is_joint()
        || !membership.learners.is_empty()
        || membership.voters.len() != store.replicas.len()
        || !store.replicas.iter().all(votes)
}

/// The next step for a group that this node leads. `None` if there is nothing to do, or if the
/// leader must wait.
///
/// The caller must ensure two conditions:
///
/// - The last membership change is *settled* (complete). To check this, request an empty membership
///   change before you read `status`. The engine answers
///   [`ChangeError::Nothing`](conclave_consensus::ChangeError::Nothing) only if this replica leads
///   and the last change is settled.
/// - This replica has led for at least one election timeout. Before that time has passed, a new
///   leader does not know which replicas answer.
#[must_use]
pub fn next_step(store: &Store, status: &Status) -> Option<Step> {
    let config = &status.config;
    let is_newer = |replica: &ReplicaId| replica.0 >= store.next_replica;
    if !status.serving || config.is_joint() || config.nodes.keys().any(is_newer) {
        // Wait if the replica is not serving yet, or if a joint change is in progress. Also wait if
        // the membership has a replica that the catalog does not know: this node's catalog is then
        // outdated.
        return None;
    }
    let listed = store.replicas.iter().chain(&store.leaving).map(|of| of.id);
    let removed: Vec<u64> = listed.filter(|id| config.has_removed(ReplicaId(*id))).collect();
    let votes = |id: &u64| config.voters.contains(&ReplicaId(*id));
    let voting: Vec<u64> = store.arriving.iter().copied().filter(votes).collect();
    if !removed.is_empty() || !voting.is_empty() {
        let group = store.group;
        return Some(Step::Report(Command::ReportMembers { group, voting, removed }));
    }
    // Add the replicas that are missing from the membership. The group accepts new replicas only in
    // ascending order of their ids. Also add missing replicas that are already `leaving`, and
    // remove them afterwards. If the group skipped such a replica, a later leader with an older
    // catalog could still add it.
    let missing = |replicas: &[Replica]| {
        let missing = replicas.iter().filter(|of| of.id >= config.next_replica.0);
        missing.min_by_key(|of| of.id).copied()
    };
    if let Some(new) = missing(&store.replicas).or_else(|| missing(&store.leaving)) {
        let node = NodeId(new.node);
        return match config.nodes.iter().find(|(_, taken)| **taken == node) {
            None => Some(Step::AddLearner { replica: ReplicaId(new.id), node }),
            // The membership still has an earlier replica on the same node. That replica has lost
            // its data directory. Remove it before adding the new replica.
            Some((lost, _)) => change(status, BTreeSet::new(), BTreeSet::from([*lost])),
        };
    }
    let is_wanted = |id: &ReplicaId| store.replicas.iter().any(|of| of.id == id.0);
    let promoted = config.learners.iter().copied().filter(is_wanted).collect();
    // Keep a leaving voter until the catalog lists its replacement. Without this voter, one more
    // node failure could destroy the store's data.
    let is_short = store.replicas.len() < store.place_count as usize;
    let may_leave = |id: &ReplicaId| !is_short || !config.is_voter(*id);
    let leaving = config.members().filter(|id| !is_wanted(id) && may_leave(id)).collect();
    change(status, promoted, leaving)
}

/// Whether a learner has almost all entries, so that it can become a voter.
pub(super) fn is_ready(status: &Status, learner: &ReplicaId) -> bool {
    let has_most = |matched: u64| matched.saturating_add(MISSING_ENTRIES_MAX) >= status.last.0;
    let progress = status.progress.iter().find(|of| of.replica == *learner);
    progress.is_some_and(|of| of.active && of.matched.0 > 0 && has_most(of.matched.0))
}

/// Returns one change that promotes `promoted` and removes `removed`. Returns `None` in these
/// cases:
///
/// - There is nothing to change.
/// - A learner in `promoted` has not caught up yet.
/// - After the change, the active voters would not be a majority of all voters.
pub(super) fn change(
    status: &Status,
    promoted: BTreeSet<ReplicaId>,
    removed: BTreeSet<ReplicaId>,
) -> Option<Step> {
    let is_active = |id: &ReplicaId| {
        let answers = |of: &Progress| of.replica == *id && of.active;
        *id == status.replica || status.progress.iter().any(answers)
    };
    let stay = status.config.voters.difference(&removed);
    let voters: Vec<&ReplicaId> = stay.chain(&promoted).collect();
    let active = voters.iter().filter(|id| is_active(id)).count();
    let is_possible = promoted.iter().all(|id| is_ready(status, id)) && active > voters.len() / 2;
    let promoted = promoted.into_iter().map(MembershipChange::Promote);
    let changes: Vec<_> =
        promoted.chain(removed.into_iter().map(MembershipChange::Remove)).collect();
    (is_possible && !changes.is_empty()).then_some(Step::Change(changes))
}
