//! Reports the changes of the leader.

use std::fmt;

use conclave_consensus::Ballot;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{Node, RequestError, State, node::PAUSE, upkeep::GROUP};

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
pub struct Leaders<S: State> {
    node: Node<S>,
    reported: Option<Leader>,
    /// The last term in which this node has led, and has applied the log of its predecessors.
    caught_up: Option<Term>,
}

impl<S: State> Node<S> {
    /// Follows the leader, as far as this node knows it.
    #[must_use]
    pub fn leaders(&self) -> Leaders<S> {
        Leaders { node: self.clone(), reported: None, caught_up: None }
    }
}

impl<S: State> Leaders<S> {
    /// Waits until the leader or its term differs from the last result. The first call waits until
    /// there is a leader. `None` means that the node has lost its leader. A slow caller gets only
    /// the newest change. It is safe to drop the future.
    ///
    /// This node counts as the leader only after it has applied all commands of earlier leaders.
    /// Until then, the result is `None`. A new leader can therefore decide from its local state.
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
            let term = Term(now.ballot);
            let is_ready = now.serving && self.caught_up == Some(term);
            let leader = found.and_then(|(address, _)| {
                let is_local = address == node.address();
                (is_ready || !is_local).then_some(Leader { address, term, is_local })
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
                () = catch_up(node), if now.serving && !is_ready => self.caught_up = Some(term),
            }
        }
    }
}

/// Waits until the node has applied all committed entries. There is no time limit, because a
/// restarted node can have a long log.
async fn catch_up<S: State>(node: &Node<S>) {
    loop {
        if let Ok(handle) = node.handle()
            && handle.read_barrier(GROUP).await.is_ok()
        {
            return;
        }
        sleep(PAUSE).await;
    }
}

impl<S: State> fmt::Debug for Leaders<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaders").field("reported", &self.reported).finish_non_exhaustive()
    }
}
