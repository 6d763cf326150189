//! The handle through which services use a [`Shell`](super::Shell), which runs the groups of a
//! node.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Ballot, GroupId, Membership, MembershipChange, NodeId, Proposal, ProposalId, ReplicaId, Slot,
    Status, Time,
};
use conclave_platform::task::{on_panic, spawn};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::{
    BarrierError, Fatal, Role, clock,
    group::Group,
    reads::{Baton, WaitingRead},
    shared::{Shared, ShellInput},
    waiters::{Others, PendingAnswer},
    window,
};
use crate::{HostCounters, HostInput, ProposeError, ReconfigureError, Room};

/// A handle of a running [`Shell`](super::Shell), which runs the groups of a node. The handle is
/// cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) shared: Arc<Shared>,
}

impl Handle {
    /// Proposes a command and waits until it is applied on this node. Returns the reply of the
    /// state machine. There is no time limit. If the caller drops the future after a timeout, the
    /// outcome is unknown.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Bytes, ProposeError> {
        self.submit(group, payload.len(), |id| {
            let batch = vec![Proposal { id, payload }];
            ShellInput::Host(HostInput::Propose { group, batch })
        })
        .await
    }

    /// Like [`propose`](Self::propose), but never forwards the command to another node. This node
    /// proposes the command only if it is the leader of `ballot`. If the call fails with
    /// [`LeaderChanged`](ProposeError::LeaderChanged), the command will never be chosen. The
    /// commands of concurrent calls enter the log in the order in which the futures are first
    /// polled.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_in(
        &self,
        group: GroupId,
        ballot: Ballot,
        payload: Bytes,
    ) -> Result<Bytes, ProposeError> {
        // These commands must keep their order, so they do not wait for the window.
        self.submit(group, 0, |id| {
            let proposal = Proposal { id, payload };
            ShellInput::Host(HostInput::ProposeIn { group, ballot, proposal })
        })
        .await
    }

    async fn submit(
        &self,
        group: GroupId,
        bytes: usize,
        input: impl FnOnce(ProposalId) -> ShellInput,
    ) -> Result<Bytes, ProposeError> {
        let (_counted, others) = self.count_proposal(group);
        let place: PendingAnswer<Result<Bytes, ProposeError>> =
            self.shared.waiters.wait(group, others).ok_or(ProposeError::Busy)?;
        let needs_window = bytes > window::SMALL_BYTES && !self.shared.has_one_group();
        let of = needs_window.then(|| self.shared.groups.read(group, Arc::clone)).flatten();
        let _entered = match &of {
            // The box keeps the future of a small proposal small.
            Some(of) => Some(Box::pin(of.window.enter(place.id, bytes, &of.account)).await),
            None => None,
        };
        // The group may have ended during the wait. Its next replica must not get the proposal.
        let has_failed = of.is_some() && place.is_answered();
        if has_failed || !self.shared.inbox.push_if_open(input(place.id)) {
            return Err(ProposeError::Stopped);
        }
        place.answer().await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Counts a proposal of a group until the returned guard is dropped.
    pub(super) fn count_proposal(&self, group: GroupId) -> (Option<Arc<()>>, Others) {
        let count = |group: &Arc<Group>| {
            // The group itself holds one reference.
            let count = Arc::strong_count(&group.proposals) - 1;
            (Some(Arc::clone(&group.proposals)), Others { count, leaves_room: group.is_isolated })
        };
        let counted =
            if self.shared.has_one_group() { None } else { self.shared.groups.read(group, count) };
        counted.unwrap_or((None, Others { count: usize::MAX, leaves_room: false }))
    }

    /// How much free space the disks of this node have. Check this before you propose a command: if
    /// the disks are full, the command waits for free space.
    #[must_use]
    pub fn room(&self) -> Room {
        *self.shared.room.borrow()
    }

    /// Whether this node lets others lead, because its disk is much slower than theirs.
    #[must_use]
    pub fn has_slow_disk(&self) -> bool {
        self.shared.has_slow_disk.load(Ordering::Relaxed)
    }

    /// Whether another node should not lead, because its disk is slow or almost full.
    #[must_use]
    pub fn is_yielding(&self, node: NodeId) -> bool {
        self.shared.yielding.lock().contains(&node)
    }

    /// Changes the membership of a group. Either all changes are made or none. Only the leader
    /// accepts changes.
    ///
    /// The call returns after this node has applied the log entry with the changes. If the voters
    /// change, the group may still be in a *joint* configuration when the call returns: the old and
    /// the new voters decide together. The engine leaves the joint configuration by itself. Watch
    /// [`membership`](Self::membership) to learn when this happens.
    ///
    /// There is no time limit. If the caller drops the future after a timeout, the outcome is
    /// unknown.
    ///
    /// # Errors
    /// See [`ReconfigureError`].
    pub async fn reconfigure(
        &self,
        group: GroupId,
        changes: Vec<MembershipChange>,
    ) -> Result<(), ReconfigureError> {
        self.change(group, |id| ShellInput::Host(HostInput::Reconfigure { group, id, changes }))
            .await
    }

    /// Like [`reconfigure`](Self::reconfigure), but adds a learner whose id the caller has
    /// assigned. All ids of such a group must be at least [`ReplicaId::ASSIGNED_MIN`], which is
    /// 2⁶³. See [`Membership::with_learner`].
    ///
    /// # Errors
    /// See [`ReconfigureError`].
    pub async fn add_learner(
        &self,
        group: GroupId,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<(), ReconfigureError> {
        let learner = (replica, node);
        self.change(group, |id| ShellInput::AddLearner { group, id, learner }).await
    }

    async fn change(
        &self,
        group: GroupId,
        input: impl FnOnce(ProposalId) -> ShellInput,
    ) -> Result<(), ReconfigureError> {
        let (_counted, others) = self.count_proposal(group);
        let others = Others { leaves_room: false, ..others };
        let place: PendingAnswer<Result<(), ReconfigureError>> =
            self.shared.waiters.wait(group, others).ok_or(ReconfigureError::Busy)?;
        if !self.shared.inbox.push_if_open(input(place.id)) {
            return Err(ReconfigureError::Stopped);
        }
        place.answer().await.unwrap_or(Err(ReconfigureError::Stopped))
    }

    /// The committed membership at the last slot that this node has applied. The receiver is
    /// notified of changes, and has the latest value. `None` for an unknown group.
    #[must_use]
    pub fn membership(&self, group: GroupId) -> Option<watch::Receiver<Membership>> {
        self.shared.groups.read(group, |known| known.membership())
    }

    /// Waits until this node's state contains every write that was acknowledged before the call. If
    /// there is no leader, waits for one without a time limit.
    ///
    /// # Errors
    /// See [`BarrierError`]. If there is no leader, the call keeps waiting and returns no error. So
    /// the caller should set a timeout.
    pub async fn read_barrier(&self, group: GroupId) -> Result<(), BarrierError> {
        self.read_barrier_within(group, Duration::ZERO).await
    }

    /// Waits until this node's state contains every write that was acknowledged at least `age`
    /// before the call. If the state is known to be recent enough, the call returns immediately. If
    /// a running read barrier started recently enough, the call waits for it and starts no new
    /// barrier.
    ///
    /// # Errors
    /// The errors of [`read_barrier`](Self::read_barrier).
    pub async fn read_barrier_within(
        &self,
        group: GroupId,
        age: Duration,
    ) -> Result<(), BarrierError> {
        let entered = self.shared.groups.read(group, |known| known.gate.enter(age, clock::now()));
        let Some(WaitingRead { turn, baton }) = entered.ok_or(BarrierError::NoGroup)?? else {
            return Ok(());
        };
        pass_on(baton);
        let baton = turn.await.unwrap_or(Err(BarrierError::Stopped))?;
        pass_on(baton);
        Ok(())
    }

    /// The maximum age of this node's state: the state contains every write that was acknowledged
    /// at least this long ago. `None` if this is unknown, because no read barrier has completed
    /// yet.
    #[must_use]
    pub fn state_age(&self, group: GroupId) -> Option<Duration> {
        self.shared.groups.read(group, |known| known.gate.age(clock::now())).flatten()
    }

    /// Sends a request to another node's service. Returns `None` if there will be no answer. The
    /// caller should set a timeout.
    pub async fn ask(&self, node: NodeId, question: Bytes) -> Option<Bytes> {
        self.shared.calls.ask(None, node, question, self.shared.transport()).await
    }

    /// Like [`ask`](Self::ask), for a request that a client of `group` has caused. The requests of
    /// other groups cannot use up this group's limit for open requests.
    pub async fn ask_for(&self, group: GroupId, node: NodeId, question: Bytes) -> Option<Bytes> {
        self.shared.calls.ask(Some(group), node, question, self.shared.transport()).await
    }

    /// How long the current write or sync of the log has been running. Zero if there is none. The
    /// call takes no lock, so it also returns while the disk hangs.
    #[must_use]
    pub fn log_stalled_for(&self) -> Duration {
        match self.shared.writes_since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => clock::now().since(Time(since)),
        }
    }

    /// The time that this number of durable writes in turn can take at the present speed of the
    /// log. Each write can wait for an earlier sync. Callers add the result to their timeouts.
    #[doc(hidden)]
    #[must_use]
    pub fn time_for_writes(&self, count: u32) -> Duration {
        /// A disk that hangs must not prolong a timeout forever.
        const LIMIT: Duration = Duration::from_secs(6);
        (2 * count * self.last_sync().max(self.log_stalled_for())).min(LIMIT)
    }

    /// Lets each group write down how far its log is chosen. Call this just before
    /// [`Shell::stop`](super::Shell::stop), which waits for the write.
    #[doc(hidden)]
    pub async fn record_chosen(&self) {
        let (done, recorded) = oneshot::channel();
        self.shared.inbox.push(ShellInput::RecordChosen(done));
        let _ = recorded.await;
    }

    /// Starts a task that the node cannot do without. If the task panics, the shell halts.
    #[doc(hidden)]
    pub fn spawn_vital(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        let handle = self.clone();
        spawn(on_panic(task, move || handle.task_panicked(name)))
    }

    /// Halts the shell, because a task of the node has panicked.
    #[doc(hidden)]
    pub fn task_panicked(&self, name: &'static str) {
        self.shared.halt(Fatal::Panicked(name));
    }

    /// Asks this node's replica to transfer the leadership to the replica on the node `to`. This
    /// node must be the leader of the group. [`role`](Self::role) shows whether the transfer
    /// succeeded.
    pub fn transfer(&self, group: GroupId, to: NodeId) {
        let id = self.shared.waiters.next_id();
        self.shared.send_to_host(HostInput::Transfer { group, id, to });
    }

    /// Like [`transfer`](Self::transfer), but waits until the transfer has ended. `Ok` means that
    /// this node no longer leads. [`role`](Self::role) then shows the next leader.
    ///
    /// # Errors
    ///
    /// - `Busy` if the leader cannot transfer now, for example during a membership change. The
    ///   caller can retry.
    /// - `LeaderChanged` if this node does not lead, or if the replica on `to` did not take over
    ///   within an election timeout.
    ///
    /// For the other errors, see [`ProposeError`].
    pub async fn transfer_and_wait(&self, group: GroupId, to: NodeId) -> Result<(), ProposeError> {
        let transfer = |id| ShellInput::Host(HostInput::Transfer { group, id, to });
        match self.submit(group, 0, transfer).await {
            Ok(_) | Err(ProposeError::Unknown) => Ok(()),
            Err(why) => Err(why),
        }
    }

    /// The current leader, as far as this node knows. The receiver is notified of changes, and has
    /// the latest value. `None` for an unknown group.
    #[must_use]
    pub fn role(&self, group: GroupId) -> Option<watch::Receiver<Role>> {
        self.shared.groups.read(group, |known| known.role())
    }

    /// The time at which this node last learned of a new leader. `None` if it has never known a
    /// leader.
    #[must_use]
    pub fn led_since(&self, group: GroupId) -> Option<Time> {
        self.shared.groups.read(group, |known| known.led_since())?
    }

    /// The membership that the engine uses now. It might not be committed yet. `None` for an
    /// unknown group.
    #[must_use]
    pub fn newest_membership(&self, group: GroupId) -> Option<Membership> {
        self.shared.groups.read(group, |known| known.newest_membership.lock().clone())
    }

    /// The last slot that is applied on this node.
    #[must_use]
    pub fn applied(&self, group: GroupId) -> Slot {
        self.shared.groups.read(group, |known| known.gate.applied_slot()).unwrap_or_default()
    }

    /// The status of the engine. `None` for an unknown group or a stopped shell.
    pub async fn status(&self, group: GroupId) -> Option<Status> {
        let (answer, status) = oneshot::channel();
        self.shared.inbox.push(ShellInput::Status { group, answer });
        status.await.ok().flatten()
    }

    /// The current counters.
    #[must_use]
    pub fn counters(&self) -> HostCounters {
        *self.shared.counters.lock()
    }

    /// The last slot that is known to be chosen and was passed to the apply thread.
    #[must_use]
    pub fn committed(&self, group: GroupId) -> Slot {
        self.shared.groups.read(group, |known| known.committed()).unwrap_or_default()
    }

    /// The number of unanswered proposals of this node's clients.
    #[must_use]
    pub fn proposals_pending(&self) -> usize {
        self.shared.waiters.len()
    }

    /// Waits until the shell fails. If the shell never fails, the call never returns.
    pub async fn failed(&self) -> Fatal {
        let mut fatal = self.shared.fatal.subscribe();
        let found = fatal.wait_for(Option::is_some).await;
        match found.as_deref() {
            Ok(Some(why)) => why.clone(),
            // The wait cannot fail, because the sender exists as long as `self`.
            _ => Fatal::Panicked("host"),
        }
    }

    /// The current time. All deadlines of the shell use this clock.
    #[must_use]
    pub fn now(&self) -> Time {
        clock::now()
    }
}

/// Starts the next read barrier by dropping `baton`, but first yields to the runtime's other ready
/// tasks. These tasks can add reads that have already arrived on a connection, so that the same
/// barrier also serves these reads.
fn pass_on(baton: Option<Baton>) {
    if let Some(baton) = baton {
        spawn(async move {
            tokio::task::yield_now().await;
            drop(baton);
        });
    }
}
