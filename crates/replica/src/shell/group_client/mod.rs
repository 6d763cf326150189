//! Calls a group from any node, with or without a replica of the group.
//!
//! A node that has a replica opens it for calls ([`serve`]). A client finds a member that answers
//! and knows a leader ([`search`]), and sends its request there ([`wire`]). That member proposes or
//! reads, as it does for its own node.
//!
//! 1. A command is sent again only after a member has said that the command had no effect.
//! 2. A command goes only to a member that has just answered. If a member has been dead for a
//!    while, no command gets an unknown outcome from it.
//! 3. Each call ends by its deadline, on the caller's node and on the member.

mod search;
mod serve;
mod wire;

use std::{error::Error, fmt, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

pub(super) use self::serve::{Service, answer};
use self::{
    search::{Contact, Members},
    wire::{BODY_BYTES_MAX, Kind, Reply, Request, Status},
};
use super::Handle;

/// The pause after a member has refused a request.
const PAUSE: Duration = Duration::from_millis(50);
/// The time for the first attempt of a read. Each attempt without an answer doubles it.
const READ_PATIENCE: Duration = Duration::from_secs(1);
/// A longer timeout is cut to this one, so that the deadline cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The answer of a [`GroupClient`].
pub type CallFuture<'a> = Pin<Box<dyn Future<Output = Result<Bytes, CallError>> + Send + 'a>>;

/// The failure of the function that [answers queries](Handle::serve). The caller gets its text.
pub type QueryError = Box<dyn Error + Send + Sync>;

/// Proposes to a group and reads from it, wherever its replicas are. [`Handle::client`] returns
/// one.
pub trait GroupClient: Send + Sync + fmt::Debug {
    /// Proposes a command, and returns the reply of the state machine. The command is applied at
    /// most once. If the caller drops the future, the outcome is unknown.
    ///
    /// # Errors
    /// [`CallError::may_be_applied`] says whether the command can have an effect.
    fn propose(&self, command: Bytes) -> CallFuture<'_>;

    /// Returns the answer of a member's [query function](Handle::serve). The member's state has
    /// every command that was acknowledged before the call.
    ///
    /// # Errors
    /// See [`CallError`].
    fn read(&self, query: Bytes) -> CallFuture<'_>;
}

/// The reason why a call of a [`GroupClient`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No member with a leader took the request before the deadline. The request had no effect.
    #[error("no member that serves the group and knows a leader has answered in time")]
    Unavailable,
    /// Too many requests were waiting until the deadline. The request had no effect.
    #[error("too many requests are waiting: try again later")]
    Busy,
    /// The request has more than 8 MiB, or does not fit into a log entry. It had no effect.
    #[error("the request is too large")]
    TooLarge,
    /// The caller's node has stopped. The request had no effect.
    #[error("the node is shutting down")]
    Stopped,
    /// The command may have been applied, may be applied later, or may never be applied.
    #[error("it is not known whether the command is applied: read the data before you try again")]
    Unknown,
    /// The request was carried out, but its reply has more than 8 MiB.
    #[error("the request was carried out, but its reply is too large")]
    ReplyTooLarge,
    /// The query function has failed or panicked.
    #[error("the query failed: {0}")]
    Query(String),
}

impl CallError {
    /// Whether a proposal that has failed with this error can have an effect. If not, the caller
    /// can safely propose the command again.
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        matches!(self, Self::Unknown | Self::ReplyTooLarge)
    }
}

/// This node does not run the group, or the group has ended here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node does not run group {0}")]
pub struct NoSuchGroup(pub GroupId);

impl Handle {
    /// Opens this node's replica for the [clients](Self::client) of all nodes, until the group ends
    /// here. `query` answers [`GroupClient::read`] from the replica's state. It runs on a thread
    /// that may block, at most 16 times at once. A running query can outlast
    /// [`stop_group`](Self::stop_group). A second call replaces the function.
    ///
    /// # Errors
    /// Fails if this node does not run the group.
    pub fn serve(
        &self,
        group: GroupId,
        query: impl Fn(&[u8]) -> Result<Bytes, QueryError> + Send + Sync + 'static,
    ) -> Result<(), NoSuchGroup> {
        let known = self.shared.groups.read(group, Arc::clone).ok_or(NoSuchGroup(group))?;
        if known.open(Service::new(Box::new(query))) { Ok(()) } else { Err(NoSuchGroup(group)) }
    }

    /// A client of a group whose members [serve](Self::serve) it. The client uses this node's
    /// replica if there is one that knows a leader. Otherwise it asks `nodes`, and the members that
    /// they name. The transport must know their addresses. Keep the client, because it remembers
    /// which member answers. After this node's replica has been busy or has not answered, the
    /// client prefers other members for 30 seconds.
    ///
    /// Each call ends after `timeout` at the latest. Until then, the client repeats reads, and
    /// commands that a member has refused. If a member with a command is silent for two seconds,
    /// the call fails with [`CallError::Unknown`], and the next call uses another member.
    #[must_use]
    pub fn client(
        &self,
        group: GroupId,
        nodes: impl IntoIterator<Item = NodeId>,
        timeout: Duration,
    ) -> Arc<dyn GroupClient> {
        let members = Members::new(self.clone(), group, nodes.into_iter().collect());
        Arc::new(Client { handle: self.clone(), group, members, timeout: timeout.min(TIMEOUT_MAX) })
    }
}

#[derive(Debug)]
struct Client {
    handle: Handle,
    group: GroupId,
    members: Members,
    timeout: Duration,
}

impl GroupClient for Client {
    fn propose(&self, command: Bytes) -> CallFuture<'_> {
        Box::pin(self.call(Kind::Propose, command))
    }

    fn read(&self, query: Bytes) -> CallFuture<'_> {
        Box::pin(self.call(Kind::Read, query))
    }
}

impl Client {
    async fn call(&self, kind: Kind, body: Bytes) -> Result<Bytes, CallError> {
        if body.len() > BODY_BYTES_MAX {
            return Err(CallError::TooLarge);
        }
        let deadline = Instant::now() + self.timeout;
        let mut read_patience = READ_PATIENCE;
        let mut failure = CallError::Unavailable;
        while Instant::now() < deadline {
            let Ok(found) = timeout_at(deadline, self.members.find()).await else {
                return Err(CallError::Unavailable);
            };
            let contact = found?;
            let mut patience = deadline.saturating_duration_since(Instant::now());
            if kind == Kind::Read {
                patience = patience.min(read_patience);
            }
            let request = Request::new(self.group, kind, body.clone(), patience);
            let reply = timeout(patience, self.send(contact, request)).await.unwrap_or_default();
            match reply.status() {
                Status::Done => return Ok(reply.body),
                Status::TooLarge => return Err(CallError::TooLarge),
                Status::ReplyTooLarge => return Err(CallError::ReplyTooLarge),
                Status::QueryFailed => {
                    return Err(CallError::Query(String::from_utf8_lossy(&reply.body).into()));
                }
                Status::Busy => {
                    self.members.avoid_if_own(contact);
                    failure = CallError::Busy;
                }
                Status::Refused => {
                    self.members.forget(contact);
                    failure = CallError::Unavailable;
                }
                Status::Unknown => {
                    self.members.forget(contact);
                    self.members.avoid_if_own(contact);
                    if kind == Kind::Propose {
                        return Err(CallError::Unknown);
                    }
                    read_patience = self.timeout.min(2 * read_patience);
                    failure = CallError::Unavailable;
                }
            }
            sleep_until(deadline.min(Instant::now() + PAUSE)).await;
        }
        Err(failure)
    }

    /// Sends a request once. Without an answer, the reply has the status `Unknown`.
    async fn send(&self, contact: Contact, request: Request) -> Reply {
        if contact.node == self.handle.shared.node {
            return serve::carry_out(&self.handle, request).await;
        }
        tokio::select! {
            biased;
            reply = self.members.ask(contact.node, &request) => {
                reply.unwrap_or_else(|| Reply::of(Status::Busy))
            }
            () = self.members.lost(contact) => Reply::of(Status::Unknown),
        }
    }
}
