//! Makes sure that serde creates only valid memberships.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::{MEMBERS_MAX, Membership, MembershipError, NodeId, Quorums, ReplicaId};

/// The fields of a [`Membership`], before they are checked.
#[derive(Deserialize)]
pub(crate) struct Unchecked {
    voters: BTreeSet<ReplicaId>,
    outgoing: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    nodes: BTreeMap<ReplicaId, NodeId>,
    next_replica: ReplicaId,
    number: u64,
    quorums: Option<Quorums>,
    outgoing_quorums: Option<Quorums>,
}

impl TryFrom<Unchecked> for Membership {
    type Error = MembershipError;

    fn try_from(fields: Unchecked) -> Result<Self, MembershipError> {
        let Unchecked {
            voters,
            outgoing,
            learners,
            nodes,
            next_replica,
            number,
            quorums,
            outgoing_quorums,
        } = fields;
        if nodes.len() > MEMBERS_MAX {
            return Err(MembershipError::TooManyMembers(nodes.len()));
        }
        let membership = Self {
            voters,
            outgoing,
            learners,
            nodes,
            next_replica,
            number,
            quorums,
            outgoing_quorums,
        };
        // Encode the membership and decode it again, because `decode` does the validation. Also
        // compare the result with the original, because `encode` silently omits members without a
        // node.
        match Self::decode(&membership.encode())? {
            checked if checked == membership => Ok(checked),
            _ => Err(MembershipError::Inconsistent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Slot, SnapshotMeta};

    #[test]
    fn a_snapshot_keeps_its_fields_and_an_invalid_membership_is_refused() {
        let config = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id * 10))));
        let meta = SnapshotMeta { slot: Slot(7), config, ..SnapshotMeta::default() };
        let text = serde_json::to_string(&meta).unwrap();
        assert!(text.starts_with(r#"{"slot":7,"#), "{text}");
        assert_eq!(serde_json::from_str::<SnapshotMeta>(&text).unwrap(), meta);
        for (valid, invalid) in [
            (r#""voters":[1,2,3]"#, r#""voters":[1,2,3,4]"#), // replica 4 has no node
            (r#""learners":[]"#, r#""learners":[3]"#),        // replica 3 is also a voter
            (r#""next_replica":4"#, r#""next_replica":2"#),
            (r#""quorums":null"#, r#""quorums":{"elect":1,"commit":1}"#),
        ] {
            let wrong = text.replacen(valid, invalid, 1);
            assert_ne!(wrong, text);
            assert!(serde_json::from_str::<SnapshotMeta>(&wrong).is_err(), "{wrong}");
        }
    }
}
