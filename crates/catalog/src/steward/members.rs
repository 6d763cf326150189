//! Keeps the members of the catalog's own group equal to the members of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{Membership, NodeId, ReplicaId, Status};

use super::lead::{Step, change, is_ready};
use crate::catalog_replica;

/// The next step for the leader of the catalog's group. This group should have the same members as
/// the store `default`, except for the nodes in `leaving`.
///
/// The argument `default` is the membership of the store `default`. Read this membership after a
/// read barrier on that store. With an outdated membership, the leader could remove the replica of
/// a new member, and a removed replica can never return.
#[must_use]
pub fn member_step(default: &Membership, leaving: &[u64], status: &Status) -> Option<Step> {
    let config = &status.config;
    let wanted: BTreeMap<ReplicaId, (ReplicaId, NodeId)> = default
        .nodes
        .iter()
        .filter(|(_, node)| !leaving.contains(&node.0))
        .map(|(replica, node)| (catalog_replica(*replica), (*replica, *node)))
        .collect();
    // The group accepts new replicas only in the order of their ids. So add the replica with the
    // lowest id first.
    if let Some((replica, (_, node))) = wanted.range(config.next_replica..).next() {
        return Some(Step::AddLearner { replica: *replica, node: *node });
    }
    let votes = |replica: &ReplicaId| {
        wanted.get(replica).is_some_and(|(of_default, _)| default.voters.contains(of_default))
    };
    let learners = config.learners.iter().copied();
    let promoted: BTreeSet<ReplicaId> =
        learners.filter(|id| votes(id) && is_ready(status, id)).collect();
    let removed = config.members().filter(|replica| !wanted.contains_key(replica)).collect();
    change(status, promoted, removed)
}
