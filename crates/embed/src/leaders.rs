//! Reports the changes of the leader.

use std::fmt;

use conclave_consensus::Ballot;
use serde::{Deserialize, Serialize};

use crate::{Machine, Node, RequestError, upkeep::GROUP};

/// Identifies the time in which one node leads. Each later leader of the group has a higher term,
/// so a term is a fencing token. Terms of different groups are not comparable.
///
/// The texts of all terms have the same length, and sort like the terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Term(pub(crate) Ballot);

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ballot { config, round, replica } = self.0;
        write!(f, "{config:016x}-{round:016x}-{:016x}", replica.0)
    }
}

/// A leader of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The address of the leader.
    pub address: String,
    /// The term in which it leads.
    pub term: Term,
    /// Whether the leader is this node.
    pub is_local: bool,
}

/// The changes of the leader, from [`Node::leaders`]. This value keeps the node running.
#[non_exhaustive]
pub struct Leaders<M: Machine> {
    node: Node<M>,
    reported: Option<Leader>,
}

impl<M: Machine> Node<M> {
    /// Follows the leader, as far as this node knows it.
    #[must_use]
    pub fn leaders(&self) -> Leaders<M> {
        Leaders { node: self.clone(), reported: None }
    }
}

impl<M: Machine> Leaders<M> {
    /// Waits until the leader or its term differs from the last result. The first call waits until
    /// there is a leader. `None` means that the node has lost its leader. A slow caller gets only
    /// the newest change. It is safe to drop the future.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the node stops.
    pub async fn changed(&mut self) -> Result<Option<Leader>, RequestError> {
        let node = &self.node;
        let mut roster = node.inner.shared.roster.subscribe();
        let role = node.handle()?.role(GROUP);
        let Some(mut role) = role else { return Err(RequestError::Stopped(node.failed().await)) };
        loop {
            let now = *role.borrow_and_update();
            let members = roster.borrow_and_update().all();
            let found = members.into_iter().find(|(_, id)| now.leader == Some(*id));
            let leader = found.and_then(|(address, _)| {
                let is_local = address == node.address();
                // A new leader accepts commands only after it has committed an entry.
                (now.serving || !is_local).then_some(Leader {
                    address,
                    term: Term(now.ballot),
                    is_local,
                })
            });
            if leader != self.reported {
                self.reported.clone_from(&leader);
                return Ok(leader);
            }
            tokio::select! {
                biased;
                why = node.failed() => return Err(RequestError::Stopped(why)),
                Ok(()) = role.changed() => {}
                Ok(()) = roster.changed() => {}
            }
        }
    }
}

impl<M: Machine> fmt::Debug for Leaders<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaders").field("reported", &self.reported).finish_non_exhaustive()
    }
}
