//! Gives access to one replicated group on this node: its consensus, and the state that this node
//! has applied.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{
    Ballot, GroupId, Membership, MembershipChange, NodeId, ReplicaId, Slot, Status, Time,
};
use conclave_kv::{KvError, Reader, Reply};
use conclave_platform::task::spawn_blocking;
use conclave_replica::{BarrierError, Handle, ProposeError, ReconfigureError, Role};
use tokio::sync::watch;

/// Whether this node is the only member. Pass the membership that is in effect. Do not pass the
/// newest membership in the log, because under Multi-Paxos it may never take effect.
pub fn is_sole_member(membership: &Membership, node: NodeId) -> bool {
    membership.voters.len() == 1 && membership.nodes.values().eq([&node])
}

/// A running group. All methods act on this group only. `R` reads the state of the group.
#[derive(Clone, Debug)]
pub struct Group<R = Reader> {
    id: GroupId,
    /// The handle of the shell, which runs all groups of this node.
    pub handle: Handle,
    /// The state that this node has applied.
    pub reader: R,
    /// Receives an update whenever the group gets or loses a leader.
    pub role: watch::Receiver<Role>,
    /// Receives each membership that is committed and applied on this node.
    pub membership: watch::Receiver<Membership>,
}

/// Why a member's own command failed, or why its result is unknown.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The proposal failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The command is in the log, but the store has refused it.
    #[error(transparent)]
    Refused(#[from] KvError),
    /// No reply arrived in time. The command can still take effect.
    #[error("timed out")]
    Late,
}

impl Group {
    /// Proposes a member's own command, and checks that the store has accepted it.
    pub async fn execute(&self, command: Bytes) -> Result<(), CommandError> {
        Reply::decode(self.propose(command).await?)?;
        Ok(())
    }

    /// Like [`execute`](Self::execute), for a command that can take effect only in `ballot`.
    pub async fn execute_in(&self, ballot: Ballot, command: Bytes) -> Result<(), CommandError> {
        Reply::decode(self.handle.propose_in(self.id, ballot, command).await?)?;
        Ok(())
    }

    /// Loads the store into memory if it was unloaded. Returns false if this fails.
    pub async fn load(&self) -> bool {
        if self.reader.is_loaded() {
            return true;
        }
        let reader = self.reader.clone();
        let loading = spawn_blocking(move || reader.load()).await;
        if let Ok(Err(error)) = &loading {
            tracing::error!(group = %self.id, %error, "cannot load a store");
        }
        matches!(loading, Ok(Ok(())))
    }
}

impl<R> Group<R> {
    /// Gives access to the group `id`. Returns `None` if the node does not run this group.
    pub fn of(id: GroupId, handle: Handle, reader: R) -> Option<Self> {
        let (role, membership) = (handle.role(id)?, handle.membership(id)?);
        Some(Self { id, handle, reader, role, membership })
    }

    /// The id of the group.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The present role of this node's replica.
    pub fn role(&self) -> Role {
        *self.role.borrow()
    }

    /// Waits until this member leads, and then runs the future that `lead` returns. Drops the
    /// future if this member loses the leadership. Returns false if the group has stopped, and true
    /// in all other cases.
    pub async fn lead_once<F: Future<Output = ()>>(&self, lead: impl FnOnce(Ballot) -> F) -> bool {
        let mut role = self.role.clone();
        let Ok(ballot) = role.wait_for(|role| role.serving).await.map(|role| role.ballot) else {
            return false;
        };
        tokio::select! {
            over = role.wait_for(|role| !role.serving || role.ballot != ballot) => over.is_ok(),
            () = lead(ballot) => true,
        }
    }

    /// See [`Handle::status`].
    pub async fn status(&self) -> Option<Status> {
        self.handle.status(self.id).await
    }

    /// See [`Handle::propose`].
    pub async fn propose(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        self.handle.propose(self.id, command).await
    }

    /// See [`Handle::reconfigure`].
    pub async fn reconfigure(&self, changes: &[MembershipChange]) -> Result<(), ReconfigureError> {
        self.handle.reconfigure(self.id, changes.to_vec()).await
    }

    /// Adds a learner on `node`. `replica` is the learner's id, which comes from the catalog.
    pub async fn add_learner(
        &self,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<(), ReconfigureError> {
        self.handle.add_learner(self.id, replica, node).await
    }

    /// See [`Handle::read_barrier`].
    pub async fn read_barrier(&self) -> Result<(), BarrierError> {
        self.handle.read_barrier(self.id).await
    }

    /// See [`Handle::read_barrier_within`].
    pub async fn read_barrier_within(&self, age: Duration) -> Result<(), BarrierError> {
        self.handle.read_barrier_within(self.id, age).await
    }

    /// See [`Handle::state_age`].
    pub fn state_age(&self) -> Option<Duration> {
        self.handle.state_age(self.id)
    }

    /// See [`Handle::transfer_and_wait`].
    pub async fn transfer(&self, to: NodeId) -> Result<(), ProposeError> {
        self.handle.transfer_and_wait(self.id, to).await
    }

    /// See [`Handle::led_since`].
    pub fn led_since(&self) -> Option<Time> {
        self.handle.led_since(self.id)
    }

    /// Whether the current leader has led long enough to know which replicas are reachable. Until
    /// it knows this, the leader must not change the membership.
    pub fn knows_replicas(&self, election_timeout: Duration) -> bool {
        let led_for = self.led_since().map(|since| self.handle.now().since(since));
        // During an election, `led_since` still returns the time at which the previous leadership
        // began. So also check that there is a leader now.
        self.role().serving && led_for.is_some_and(|led_for| led_for >= election_timeout)
    }

    /// See [`Handle::committed`].
    pub fn committed(&self) -> Slot {
        self.handle.committed(self.id)
    }

    /// See [`Handle::applied`].
    pub fn applied(&self) -> Slot {
        self.handle.applied(self.id)
    }
}
