//! Detects data loss on a member that created its cluster alone (the only *founder*).
//!
//! A member without data normally asks the other members whether it has run before
//! ([`recognition`](super::recognition)). A sole founder knows no member to ask. But members that
//! were added later know its address, and keep connecting to it. So a sole founder without data
//! listens for connections before it starts. This wait is longer than the pause between two
//! connection attempts of another member.
//!
//! If a member connects, but the founder has no record of adding any member, the founder must have
//! lost its data. The founder then stops, and sends nothing to that member.
//!
//! As a second protection, the other members refuse the founder, because its data directory has a
//! new id ([`known_peers`](super::known_peers)).

use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_datadir::identity::Bootstrap;
use conclave_transport::Refusal;
use tokio::time::{Duration, Instant, sleep_until};

use super::{Members, PeerAdmission};

/// Minimum time to listen for other members. Each member tries to connect at least once a second.
const LISTEN_MIN: Duration = Duration::from_millis(1_500);
/// Minimum time to keep listening after this member has started to answer connections. In this
/// time, the member answers the connections that are already waiting.
const ANSWER_MIN: Duration = Duration::from_millis(250);

/// Whether a connecting node proves that this member has lost its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DataLoss {
    /// The connection of the node says nothing about this member's data.
    Unproven,
    /// The connection of the node proves that this member has lost its data.
    Proven,
    /// Either this member has lost its data, or it has not yet applied the log entry that added the
    /// node.
    Suspected,
}

/// Decides whether a connection from `node` proves that this member has lost its data. `applied` is
/// the newest membership that this member has applied. The log can contain later memberships.
pub(super) fn detect_data_loss(
    node: NodeId,
    bootstrap: &Bootstrap,
    applied: &Membership,
    started_without_data: bool,
) -> DataLoss {
    let is_only_founder = bootstrap.founding && bootstrap.members.len() == 1;
    if !is_only_founder || node.0 == bootstrap.identity.member_id || has_added_members(applied) {
        DataLoss::Unproven
    } else if started_without_data {
        DataLoss::Proven
    } else {
        DataLoss::Suspected
    }
}

/// Whether a member was ever added to the cluster, according to `membership`.
fn has_added_members(membership: &Membership) -> bool {
    membership.next_replica > ReplicaId(2)
}

impl PeerAdmission {
    /// Waits for connections from other members that already know this member. `listening` is the
    /// time at which this member began to listen.
    ///
    /// # Errors
    /// Fails if another member connects. That proves that this member has run before and lost its
    /// data.
    pub(super) async fn wait_for_former_members(&self, listening: Instant) -> Result<(), Refusal> {
        let until = (listening + LISTEN_MIN).max(Instant::now() + ANSWER_MIN);
        tokio::select! {
            biased;
            refusal = self.dismissed() => Err(refusal),
            () = sleep_until(until) => Ok(()),
        }
    }
}

impl Members {
    /// Checks whether the connection of another node proves that this member has lost its data.
    /// Uses the newest membership, even if it is not applied yet.
    pub(super) async fn confirm_data_loss(&self) -> Option<Refusal> {
        if !self.admission.take_data_loss_suspicion() {
            return None;
        }
        let status = self.group.status().await?;
        (status.serving && !has_added_members(&status.config))
            .then(|| self.admission.data_loss_refusal())
    }
}

#[cfg(test)]
mod tests {
    use conclave_config::Config;
    use conclave_datadir::identity;

    use super::*;

    #[test]
    fn a_connection_can_prove_data_loss_only_to_a_single_founder() {
        let lone = identity::bootstrap(&Config::default()).unwrap();
        let own = NodeId(lone.identity.member_id);
        let alone = Membership::of_voters([(ReplicaId(1), own)]);
        let data_loss =
            |applied: &Membership, anew| detect_data_loss(NodeId(7), &lone, applied, anew);
        assert_eq!(data_loss(&alone, true), DataLoss::Proven);
        assert_eq!(
            data_loss(&Membership::default(), true),
            DataLoss::Proven,
            "nothing is applied yet"
        );
        assert_eq!(data_loss(&alone, false), DataLoss::Suspected, "the log may name more members");
        let once_added = Membership { next_replica: ReplicaId(3), ..alone.clone() };
        assert_eq!(
            data_loss(&once_added, true),
            DataLoss::Unproven,
            "a former member is known too"
        );
        assert_eq!(detect_data_loss(own, &lone, &alone, true), DataLoss::Unproven);
        let joined = Bootstrap { founding: false, ..lone.clone() };
        assert_eq!(detect_data_loss(NodeId(7), &joined, &alone, true), DataLoss::Unproven);
        let mut several = lone.clone();
        several.members.push(several.members[0].clone());
        assert_eq!(
            detect_data_loss(NodeId(7), &several, &alone, true),
            DataLoss::Unproven,
            "a founder with other founders asks them instead"
        );
    }
}
