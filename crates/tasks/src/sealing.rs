//! Seals a store when a client deletes it, and lifts the seal when a client restores it. A *seal*
//! is an entry in the store's log that makes the store refuse the commands of clients. The client
//! gets its answer only after the change is in the store's log.
//!
//! The client can send its request to any member. If the member has no running replica of the
//! store, it asks the members that have a replica.

use conclave_api::errors::EtcdError;
use conclave_catalog::{State, Store};
use conclave_consensus::{GroupId, NodeId, mutant};
use conclave_kv::{KvError, Reply, command, stores::Seal};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{Node, PAUSE, Replica};

/// Maximum time for which a member tries to write a seal in one attempt.
const ATTEMPT_MAX: Duration = Duration::from_secs(1);

/// Writes a *seal* to the log of a deleted store, so that the store refuses all commands. For a
/// restored store, lifts the seal. Returns whether the store still has unfinished cross-store
/// transactions. A sealed store begins no new transactions.
///
/// # Errors
/// If no replica confirms the seal in time.
pub async fn seal(node: &dyn Node, store: &Store) -> Result<bool, EtcdError> {
    if mutant!(DeletedWithoutSeal) {
        return Ok(false);
    }
    let seal = Seal { version: store.version, deleted: store.state() == State::Deleted };
    let sealed = async {
        loop {
            let mut answer = seal_here(node, GroupId(store.group), seal).await;
            if answer.is_none() {
                answer = seal_elsewhere(node, store, seal).await;
            }
            match answer {
                Some(in_transactions) => return in_transactions,
                None => sleep(PAUSE).await,
            }
        }
    };
    timeout(node.config().request_timeout, sealed).await.map_err(|_| EtcdError::Timeout)
}

/// Writes a seal through this node's replica of a store. Returns whether the store still has
/// unfinished transactions, or `None` if the seal is not confirmed.
pub async fn seal_here(node: &dyn Node, group: GroupId, seal: Seal) -> Option<bool> {
    let replica = node.replica(group)?;
    write(&*replica, seal).await.ok()?;
    // This node has applied the seal, so it has also applied all earlier commands.
    Some(replica.reader().is_in_transactions())
}

/// Asks all other members with a replica of the store to write the seal, and returns the first
/// success. So a member that is down causes no delay.
async fn seal_elsewhere(node: &dyn Node, store: &Store, seal: Seal) -> Option<bool> {
    // During a move, the catalog may not know yet which replicas have the data. So ask both the
    // arriving and the leaving replicas.
    let others = store.replicas.iter().chain(&store.leaving).map(|replica| NodeId(replica.node));
    let ask = |member| timeout(2 * ATTEMPT_MAX, node.seal_at(member, GroupId(store.group), seal));
    let mut answers: FuturesUnordered<_> =
        others.filter(|member| *member != node.config().member).map(ask).collect();
    while let Some(answer) = answers.next().await {
        if let Ok(Some(in_transactions)) = answer {
            return Some(in_transactions);
        }
    }
    None
}

/// Writes a seal to the log of a store, and checks that the store has accepted it.
pub(crate) async fn write(store: &dyn Replica, seal: Seal) -> Result<(), KvError> {
    Reply::decode(store.propose(command::seal(seal), Instant::now() + ATTEMPT_MAX).await?).map(drop)
}
