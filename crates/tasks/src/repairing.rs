//! Gives up a damaged replica, so that the cluster rebuilds it.
//!
//! The replica's node only takes the replica out of the store's entry in the catalog. The rest is
//! an ordinary move: the group commits the removal, the node destroys the data, and the catalog's
//! leader adds a replica with a new id. The change names the version of the entry, so two damaged
//! replicas cannot both rely on the same entry.

use conclave_catalog::{Command, Place, Reader, Replica, Store};
use conclave_consensus::{GroupId, Membership, MembershipChange, ReplicaId};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::timeout;

use crate::Node;

/// The state of a repair after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Repair {
    /// The store no longer wants the replica.
    Begun,
    /// Another replica is healthy, but the damaged one cannot leave yet.
    Waiting,
    /// No other voter is known to be healthy.
    Alone,
}

/// Makes one attempt to give up this node's damaged replica. Repeat the call until the replica is
/// destroyed, because another move can take the replica back.
pub async fn repair(node: &dyn Node, catalog: &Reader, group: GroupId, damaged: u64) -> Repair {
    let Some(store) = catalog.store(group) else { return Repair::Begun };
    let ask = |other: Replica| async move {
        let answer = timeout(3 * node.config().election_timeout, node.is_healthy_at(group, other));
        (answer.await == Ok(true)).then_some(other)
    };
    let others = store.replicas.iter().chain(&store.leaving).copied();
    let asked: Vec<_> = others.filter(|other| other.id != damaged).map(ask).collect();
    let healthy: Vec<Replica> = join_all(asked).await.into_iter().flatten().collect();
    if !store.voting().any(|voter| healthy.contains(voter)) {
        return Repair::Alone;
    }
    if store.replicas.iter().all(|wanted| wanted.id != damaged) {
        return Repair::Begun;
    }
    // While moves are stopped, the store would get no new replica.
    let places = places_without(&store, damaged, &healthy).filter(|_| !catalog.moves_are_stopped());
    let Some(places) = places else { return Repair::Waiting };
    match node.change(Command::Move { group: group.0, version: store.version, places }).await {
        Ok(_) => Repair::Begun,
        Err(_) => Repair::Waiting,
    }
}

/// The places of a store without its damaged replica. `None` unless the healthy replicas are a
/// majority both before and after the change.
fn places_without(store: &Store, damaged: u64, healthy: &[Replica]) -> Option<Vec<Place>> {
    let before: Vec<Replica> = store.voting().copied().collect();
    // A healthy voter that was about to leave stays in place of the damaged replica.
    let stays = store.leaving.iter().find(|old| healthy.contains(old) && before.contains(old));
    let others = store.replicas.iter().filter(|other| other.id != damaged);
    let after: Vec<Replica> = others.chain(stays).copied().collect();
    let is_healthy = |all: &[Replica]| {
        all.iter().filter(|replica| healthy.contains(replica)).count() > all.len() / 2
    };
    (is_healthy(&before) && is_healthy(&after)).then(|| after.iter().map(Replica::place).collect())
}

/// The voters that remain after `changes`, if they are fewer than before.
pub(crate) fn fewer_voters(
    store: &Store,
    membership: &Membership,
    changes: &[MembershipChange],
) -> Option<Vec<Replica>> {
    let remains = |replica: &&Replica| {
        let id = ReplicaId(replica.id);
        changes.contains(&MembershipChange::Promote(id))
            || membership.is_voter(id) && !changes.contains(&MembershipChange::Remove(id))
    };
    let voters: Vec<Replica> =
        store.replicas.iter().chain(&store.leaving).filter(remains).copied().collect();
    (voters.len() < membership.voters.len()).then_some(voters)
}

/// Whether a majority of `voters` is healthy. Can wait forever.
pub(crate) async fn most_are_healthy(node: &dyn Node, group: GroupId, voters: &[Replica]) -> bool {
    let mut answers: FuturesUnordered<_> =
        voters.iter().map(|voter| node.is_healthy_at(group, *voter)).collect();
    let mut healthy = 0;
    while healthy <= voters.len() / 2 {
        let Some(is_healthy) = answers.next().await else { return false };
        healthy += usize::from(is_healthy);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The nodes that remain if replica 1 is damaged.
    fn remaining(wanted: &[u64], leaving: &[u64], arriving: &[u64], healthy: &[u64]) -> Vec<u64> {
        let list = |ids: &[u64]| -> Vec<Replica> {
            ids.iter().map(|&id| Replica { id, node: id, incarnation: 7 }).collect()
        };
        let (replicas, leaving, arriving) = (list(wanted), list(leaving), arriving.to_vec());
        let store = Store { replicas, leaving, arriving, ..Store::default() };
        places_without(&store, 1, &list(healthy)).iter().flatten().map(|at| at.node).collect()
    }

    #[test]
    fn a_replica_leaves_only_a_healthy_majority() {
        assert_eq!(remaining(&[1, 2, 3], &[], &[], &[2, 3]), [2, 3]);
        assert_eq!(remaining(&[1, 2, 3, 4, 5], &[], &[], &[3, 4, 5]), [2, 3, 4, 5]);
        assert_eq!(remaining(&[1], &[2], &[1], &[2]), [2], "the move is taken back");
        assert!(remaining(&[1], &[], &[], &[]).is_empty());
        assert!(remaining(&[1, 2], &[], &[], &[2]).is_empty());
        assert!(remaining(&[1, 2, 3], &[], &[], &[3]).is_empty());
        assert!(remaining(&[1, 2, 3], &[], &[3], &[2, 3]).is_empty(), "a learner has no vote");
        assert!(remaining(&[1, 4, 5], &[2, 3], &[4, 5], &[2, 3]).is_empty());
    }
}
