//! Transfers the leadership of a group to another member.

use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_consensus::NodeId;
use conclave_replica::ProposeError;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{group::Group, replica_of};

/// Maximum time that a stopping node waits for another member to take over the leadership.
const HANDOVER_LIMIT: Duration = Duration::from_secs(1);

/// Pause before a refused transfer is retried. For example, the engine refuses a transfer while a
/// membership change is still in progress.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Maximum time that a transfer waits until there is a leader. Under Multi-Paxos, each membership
/// change ends with an election, which the old leader usually wins. So right after such a change,
/// there is no leader for a moment.
const ELECTION_LIMIT: Duration = Duration::from_secs(2);

/// Transfers leadership from this member to the member `to`. Waits until the transfer is complete.
///
/// # Errors
/// `NotLeader` if this member does not lead, `BadLeaderTransferee` if the other member cannot lead,
/// and `Timeout` if the other member does not take over within `patience`.
pub async fn move_to(
    group: &Group,
    own: NodeId,
    to: NodeId,
    patience: Duration,
) -> Result<(), EtcdError> {
    let mut role = group.role.clone();
    let elected = timeout(ELECTION_LIMIT, role.wait_for(|role| role.leader.is_some()));
    let leader = match elected.await {
        Ok(Ok(role)) => role.leader,
        Ok(Err(_)) | Err(_) => None,
    };
    if leader != Some(own) {
        return Err(EtcdError::NotLeader);
    }
    if to == own {
        return Ok(());
    }
    let status = group.status().await.ok_or(EtcdError::Stopped)?;
    let heir = replica_of(&status.config, to.0).filter(|heir| status.config.voters.contains(heir));
    if heir.is_none() {
        return Err(EtcdError::BadLeaderTransferee);
    }
    let deadline = Instant::now() + patience;
    loop {
        match timeout_at(deadline, group.transfer(to)).await {
            Ok(Err(ProposeError::Busy)) => sleep(RETRY_AFTER).await,
            Ok(Err(ProposeError::Stopped)) => return Err(EtcdError::Stopped),
            Ok(_) => break,
            Err(_) => return Err(EtcdError::Timeout),
        }
    }
    match timeout_at(deadline, role.wait_for(|role| role.leader == Some(to))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(EtcdError::Stopped),
        Err(_) => Err(EtcdError::Timeout),
    }
}

/// Transfers leadership before this member stops, if it leads and another member can take over.
pub async fn hand_over<R>(group: &Group<R>, own: NodeId) {
    if !group.role().serving {
        return;
    }
    let Some(status) = group.status().await else { return };
    // Transfer the leadership to the voter with the most complete log, because this voter needs the
    // least time to catch up. Avoid a member whose disk is slow or almost full.
    let yields = |replica| {
        status.config.nodes.get(&replica).is_some_and(|node| group.handle.is_yielding(*node))
    };
    let heir = status
        .progress
        .iter()
        .filter(|progress| progress.active && status.config.voters.contains(&progress.replica))
        .max_by_key(|progress| (!yields(progress.replica), progress.matched))
        .and_then(|progress| status.config.nodes.get(&progress.replica));
    let Some(heir) = heir.filter(|heir| **heir != own) else { return };
    tracing::info!(heir = format_args!("{:x}", heir.0), "transferring leadership");
    let mut role = group.role.clone();
    let changed = async {
        let _outcome = group.transfer(*heir).await;
        let _role = role.wait_for(|role| role.leader.is_some_and(|leader| leader != own)).await;
    };
    // The heir stores the last entries and its vote, and then the others store their votes.
    if timeout(HANDOVER_LIMIT + group.handle.time_for_writes(3), changed).await.is_err() {
        tracing::warn!("the transfer of leadership timed out");
    }
}
