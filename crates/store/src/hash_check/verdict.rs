//! Judges the members by their checksums, and decides which alarms to raise or end.

use std::collections::BTreeMap;

use conclave_api::etcdserverpb::AlarmType;
use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_kv::alarms::Alarm;

/// The result of a comparison for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The member agrees with a quorum.
    Agrees,
    /// The member differs from the leader, and no quorum shows which of the two is right.
    Differs,
    /// The member differs from a quorum, and must stop.
    Wrong,
}

/// The findings of one comparison. There is no entry for a member without a checksum.
pub(super) type Findings = BTreeMap<NodeId, Finding>;

/// Judges the members by the checksums of their states at the same log position.
///
/// A set of voters with the same checksum counts as right if these voters can elect a leader and
/// commit writes without the others. The cluster can then continue even if all other members must
/// stop.
///
/// A member counts as wrong only if it differs from at least two voters that agree with each other.
/// If a single voter differs from a learner, either of them can be wrong.
///
/// The function ignores members for which `is_active` returns false. They may have failed since
/// they sent their checksums, and a failed member cannot keep the cluster running.
pub(super) fn judge(
    membership: &Membership,
    leader: NodeId,
    is_active: impl Fn(ReplicaId) -> bool,
    checksums: &BTreeMap<NodeId, u64>,
) -> Findings {
    let members: BTreeMap<NodeId, u64> = membership
        .nodes
        .iter()
        .filter(|(replica, _)| is_active(**replica))
        .filter_map(|(_, node)| Some((*node, *checksums.get(node)?)))
        .collect();
    let checksum_of = |replica: &ReplicaId| {
        let node = membership.nodes.get(replica)?;
        members.get(node).copied()
    };
    let is_quorum = |checksum: u64| {
        let has = |replica: ReplicaId| checksum_of(&replica) == Some(checksum);
        membership.is_elect_quorum(has) && membership.is_commit_quorum(has)
    };
    let agreed = members.values().copied().find(|checksum| is_quorum(*checksum));
    let Some(reference) = agreed.or_else(|| members.get(&leader).copied()) else {
        return Findings::new();
    };
    let is_proven = agreed.is_some()
        && membership.voters.iter().filter(|voter| checksum_of(voter) == agreed).count() > 1;
    let finding = |checksum: u64| match checksum == reference {
        true => agreed.map(|_| Finding::Agrees),
        false if is_proven => Some(Finding::Wrong),
        false => Some(Finding::Differs),
    };
    members.iter().filter_map(|(node, checksum)| Some((*node, finding(*checksum)?))).collect()
}

/// Whether the previous comparison (`before`) confirms every difference in `findings`. An
/// unconfirmed difference must not raise an alarm, because its cause may be only a memory error
/// during the calculation of a checksum.
pub(super) fn is_confirmed(findings: &Findings, before: &Findings) -> bool {
    findings
        .iter()
        .all(|(node, finding)| *finding == Finding::Agrees || before.get(node) == Some(finding))
}

/// A change of the alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duty {
    Raise(Alarm),
    End(Alarm),
}

/// Given confirmed findings, returns which alarms to raise and which to end.
pub(super) fn duties(findings: &Findings, alarms: &[Alarm]) -> Vec<Duty> {
    let duty = |(node, finding): (&NodeId, &Finding)| {
        let active = alarms.iter().find(|alarm| alarm.by_comparison && alarm.member == node.0);
        let fences = *finding == Finding::Wrong;
        match (finding, active) {
            (Finding::Agrees, active) => active.copied().map(Duty::End),
            (_, Some(active)) if active.fences || !fences => None,
            _ => Some(Duty::Raise(Alarm {
                member: node.0,
                kind: AlarmType::Corrupt.into(),
                by_comparison: true,
                fences,
                ..Alarm::default()
            })),
        }
    };
    findings.iter().filter_map(duty).collect()
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{MembershipChange, Quorums};

    use super::{
        Finding::{Agrees, Differs, Wrong},
        *,
    };

    /// A membership in which each replica has the same id as its node.
    fn voters(count: u64) -> Membership {
        Membership::of_voters((1..=count).map(|id| (ReplicaId(id), NodeId(id))))
    }

    fn with_learner(voters: Membership, learner: u64) -> Membership {
        let added = [MembershipChange::AddLearner(NodeId(learner))];
        voters.changed(&added, ReplicaId(1)).unwrap()
    }

    /// The findings if node 1 leads. `checksums` has the checksums of nodes 1, 2 and so on. Zero
    /// means that the node has no checksum.
    fn judged(membership: &Membership, checksums: &[u64]) -> Vec<(u64, Finding)> {
        let checksums = (1..).map(NodeId).zip(checksums.iter().copied());
        let checksums = checksums.filter(|(_, checksum)| *checksum > 0).collect();
        let findings = judge(membership, NodeId(1), |_| true, &checksums);
        findings.into_iter().map(|(node, finding)| (node.0, finding)).collect()
    }

    #[test]
    fn a_member_is_wrong_only_if_it_differs_from_a_quorum() {
        let three = voters(3);
        assert_eq!(judged(&three, &[7, 7, 7]), [(1, Agrees), (2, Agrees), (3, Agrees)]);
        assert_eq!(judged(&three, &[7, 7, 8]), [(1, Agrees), (2, Agrees), (3, Wrong)]);
        assert_eq!(
            judged(&three, &[8, 7, 7]),
            [(1, Wrong), (2, Agrees), (3, Agrees)],
            "the leader"
        );
        assert_eq!(judged(&three, &[7, 8, 9]), [(2, Differs), (3, Differs)]);
        assert_eq!(judged(&three, &[7, 8, 0]), [(2, Differs)], "one does not answer");
        assert_eq!(judged(&three, &[0, 7, 8]), [], "the leader has no checksum");
        assert_eq!(judged(&three, &[0, 7, 7]), [(2, Agrees), (3, Agrees)]);
        assert_eq!(judged(&three, &[7, 0, 0]), []);
        assert_eq!(judged(&voters(4), &[7, 7, 8, 8]), [(3, Differs), (4, Differs)]);
        assert_eq!(
            judged(&voters(5), &[7, 8, 7, 9, 7]),
            [(1, Agrees), (2, Wrong), (3, Agrees), (4, Wrong), (5, Agrees)]
        );
        assert_eq!(judged(&voters(2), &[7, 8]), [(2, Differs)]);
        assert_eq!(judged(&voters(2), &[7, 7, 8]), [(1, Agrees), (2, Agrees)], "a former member");
    }

    #[test]
    fn a_member_that_failed_after_its_answer_proves_nothing() {
        let checksums = BTreeMap::from([(NodeId(1), 7), (NodeId(2), 7), (NodeId(3), 8)]);
        let judged = |failed| {
            let is_active = |replica| replica != ReplicaId(failed);
            judge(&voters(3), NodeId(1), is_active, &checksums)
        };
        // Member 2 has failed. So member 3 must not be fenced, because the leader would then be
        // alone.
        assert_eq!(judged(2), Findings::from([(NodeId(3), Differs)]));
        assert_eq!(judged(3), Findings::from([(NodeId(1), Agrees), (NodeId(2), Agrees)]));
    }

    #[test]
    fn learners_are_judged_but_prove_nothing() {
        let learns = with_learner(voters(2), 3);
        assert_eq!(judged(&learns, &[7, 7, 8]), [(1, Agrees), (2, Agrees), (3, Wrong)]);
        assert_eq!(judged(&learns, &[7, 8, 8]), [(2, Differs), (3, Differs)]);
        let lone = with_learner(voters(1), 2);
        assert_eq!(judged(&lone, &[7, 8]), [(1, Agrees), (2, Differs)]);
        assert_eq!(judged(&lone, &[7, 7]), [(1, Agrees), (2, Agrees)]);
    }

    #[test]
    fn the_members_that_remain_need_the_sizes_of_custom_quorums() {
        let sized =
            |elect, commit| voters(5).with_quorums(Some(Quorums { elect, commit })).unwrap();
        assert!(judged(&sized(4, 2), &[7, 7, 7, 7, 8]).contains(&(5, Wrong)));
        assert_eq!(judged(&sized(4, 2), &[7, 7, 7, 8, 8]), [(4, Differs), (5, Differs)]);
        assert_eq!(judged(&sized(5, 1), &[7, 7, 7, 7, 8]), [(5, Differs)]);
    }

    #[test]
    fn a_difference_must_be_found_twice_in_a_row() {
        let found = |finding| Findings::from([(NodeId(1), Agrees), (NodeId(2), finding)]);
        assert!(is_confirmed(&found(Agrees), &Findings::new()));
        assert!(is_confirmed(&found(Wrong), &found(Wrong)));
        for before in [Findings::new(), found(Agrees), found(Differs)] {
            assert!(!is_confirmed(&found(Wrong), &before), "{before:?}");
        }
    }

    #[test]
    fn alarms_follow_the_findings() {
        let manual = Alarm { member: 2, kind: AlarmType::Corrupt.into(), ..Alarm::default() };
        let differs = Alarm { by_comparison: true, ..manual };
        let wrong = Alarm { fences: true, ..differs };
        let duty = |finding, alarms: &[Alarm]| {
            duties(&Findings::from([(NodeId(2), finding)]), alarms).pop()
        };
        assert_eq!(duty(Agrees, &[manual]), None, "only a client ends this alarm");
        assert_eq!(duty(Agrees, &[manual, differs]), Some(Duty::End(differs)));
        assert_eq!(duty(Differs, &[manual]), Some(Duty::Raise(differs)));
        assert_eq!(duty(Differs, &[differs]), None);
        assert_eq!(duty(Differs, &[wrong]), None);
        assert_eq!(duty(Wrong, &[differs]), Some(Duty::Raise(wrong)));
        assert_eq!(duty(Wrong, &[wrong]), None);
    }
}
