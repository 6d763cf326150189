//! Moves the leadership to another member, without the pause of an election timeout.

use std::time::Duration;

use conclave_consensus::{NodeId, Status};
use tokio::time::{sleep, timeout};

use crate::{MemberError, Node, RequestError, State, node::PAUSE, upkeep::GROUP};

impl<S: State> Node<S> {
    /// If this node leads, passes the leadership to the voting member with the longest log, and
    /// waits until another member leads. On any other node, the call has no effect.
    /// [`shutdown`](Self::shutdown) does this by itself.
    ///
    /// # Errors
    /// [`MemberError::NoSuccessor`] if no other voting member runs, or if none takes over within
    /// the [time limit](crate::Builder::request_timeout).
    pub async fn hand_over(&self) -> Result<(), MemberError> {
        self.hand_over_within(self.inner.limits.request_timeout).await
    }

    pub(crate) async fn hand_over_within(&self, limit: Duration) -> Result<(), MemberError> {
        tokio::select! {
            outcome = timeout(limit, self.transfer()) => {
                outcome.unwrap_or(Err(MemberError::NoSuccessor))
            }
            why = self.failed() => Err(RequestError::Stopped(why).into()),
        }
    }

    async fn transfer(&self) -> Result<(), MemberError> {
        let handle = self.handle()?;
        let mut has_led = false;
        loop {
            match handle.status(GROUP).await {
                Some(status) if status.leader == Some(status.replica) => {
                    has_led = true;
                    let successor = self.successor(&status).ok_or(MemberError::NoSuccessor)?;
                    if handle.transfer_and_wait(GROUP, successor).await.is_ok() {
                        continue;
                    }
                }
                // The successor may need this node's vote, so wait until it is elected.
                Some(status) if status.leader.is_some() || !has_led => return Ok(()),
                _ => {}
            }
            sleep(PAUSE).await;
        }
    }

    /// The running voter with the longest log, except for those that are leaving the group.
    fn successor(&self, status: &Status) -> Option<NodeId> {
        let transport = self.transport().ok()?;
        let roster = self.inner.shared.roster.borrow();
        let candidates = status.progress.iter().filter_map(|peer| {
            let node = *status.config.nodes.get(&peer.replica)?;
            let votes = status.config.voters.contains(&peer.replica);
            // A member that has just stopped still appears active.
            let runs = peer.active && !transport.is_refused_by(node);
            let is_other = peer.replica != status.replica;
            (is_other && votes && runs && roster.has_node(node)).then_some((peer.matched, node))
        });
        candidates.max().map(|(_, node)| node)
    }
}
