//! Checks that only a replica with a vote becomes leader (Ongaro's thesis, section 4.2.1: a server
//! that is still catching up has no vote).

use conclave_consensus::{Membership, NodeId, ReplicaId};

use super::Violation;

/// Checks a replica that becomes leader. The replica may lead in two cases:
///
/// * The replica has a vote in at least one of `configs`. `configs` lists the configurations in the
///   replica's log. The list starts with the last configuration that is committed, as far as the
///   replica knows. The replica needs no vote in the newest configuration, because it might be the
///   only replica with a complete log (Ongaro's thesis, section 4.2.2).
/// * The replica is still a learner in its own log, but `promoted` is true. This flag means that a
///   configuration in another log has given this replica a vote.
///
/// # Errors
/// If the replica is not allowed to lead.
pub fn check_leader_votes<'c>(
    node: NodeId,
    replica: ReplicaId,
    configs: impl Iterator<Item = &'c Membership> + Clone,
    promoted: bool,
) -> Result<(), Violation> {
    let learns = |membership: &Membership| membership.learners.contains(&replica);
    if configs.clone().any(|membership| membership.is_voter(replica))
        || promoted && configs.clone().last().is_some_and(learns)
    {
        return Ok(());
    }
    let what =
        format!("replica {replica} on node {node} leads and has no vote in {:?}", configs.last());
    Err(Violation::new("leader votes", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_a_leader_without_a_vote() {
        let mut membership = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let before = membership.clone();
        let promoted = |promoted, configs: &[&Membership]| {
            check_leader_votes(NodeId(3), ReplicaId(3), configs.iter().copied(), promoted)
        };
        let check = |configs: &[&Membership]| promoted(false, configs);
        assert!(check(&[&membership]).is_ok());
        membership.voters.remove(&ReplicaId(3));
        membership.learners.insert(ReplicaId(3));
        assert!(check(&[&membership]).is_err());
        assert!(promoted(true, &[&membership]).is_ok(), "another replica promoted it");
        assert!(check(&[&before, &membership]).is_ok(), "the end of its vote may be truncated");
        membership.outgoing.insert(ReplicaId(3));
        assert!(check(&[&membership]).is_ok(), "it votes until the joint phase ends");
    }
}
