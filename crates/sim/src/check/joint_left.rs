//! Checks that a group leaves each joint configuration. The serving leader must append the next
//! configuration, even if an earlier leader began the change (thesis, section 4.3). In etcd#12136,
//! a leader stepped down, and its group stayed in a joint configuration permanently.
//!
//! In a joint configuration, every decision needs a majority of the old voters and a majority of
//! the new voters, and the group accepts no further change. The check runs only after the faults
//! have ended. Without faults, a leader continues the change as soon as the joint configuration is
//! chosen. A leader that is transferring its leadership waits, and continues the change only if the
//! transfer fails.

use conclave_consensus::{Membership, NodeId};

use super::Violation;
use crate::clock::SimTime;

/// Records when the current leader began to serve in the current joint configuration.
#[derive(Debug, Default)]
pub struct JointLeft {
    since: Option<(SimTime, NodeId, Membership)>,
}

impl JointLeft {
    /// Checks the group's configuration at the time `now`. Call this only after the faults have
    /// ended. `serves` is the leader, or `None` if no leader serves.
    ///
    /// # Errors
    /// If the same node has served in the same joint configuration for longer than `patience`.
    pub fn at(
        &mut self,
        now: SimTime,
        serves: Option<NodeId>,
        membership: &Membership,
        patience: SimTime,
    ) -> Result<(), Violation> {
        let Some(node) = serves.filter(|_| membership.is_joint()) else {
            self.since = None;
            return Ok(());
        };
        let (since, ..) = match &self.since {
            Some(same) if (same.1, &same.2) == (node, membership) => same,
            _ => self.since.insert((now, node, membership.clone())),
        };
        if now - since <= patience {
            return Ok(());
        }
        let ms = (now - since) / crate::clock::MS;
        let what =
            format!("node {node} has led and served for {ms} ms without leaving {membership:?}");
        Err(Violation::new("joint configuration", what))
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{MembershipChange, ReplicaId};

    use super::*;

    #[test]
    fn fires_on_a_leader_that_stays_in_a_joint_configuration() {
        let simple = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let joint = simple.changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        let mut check = JointLeft::default();
        let mut at = |now, node: u64, membership| {
            let serves = (node > 0).then_some(NodeId(node));
            check.at(now, serves, membership, 100)
        };
        assert!(at(0, 1, &joint).is_ok() && at(100, 1, &joint).is_ok());
        assert!(at(101, 1, &joint).is_err());
        assert!(at(200, 2, &joint).is_ok(), "another one leads");
        assert!(
            at(250, 0, &joint).is_ok() && at(320, 2, &joint).is_ok(),
            "no replica led in between"
        );
        assert!(
            at(330, 2, &simple).is_ok() && at(500, 2, &simple).is_ok(),
            "a simple configuration may stay"
        );
        assert!(at(600, 2, &joint).is_ok() && at(701, 2, &joint).is_err());
    }
}
