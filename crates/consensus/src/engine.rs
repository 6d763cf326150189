//! The contract between a consensus core and its driver.
//!
//! A core is the consensus state of one replica. The *driver* is the code that runs the core. To
//! *step* the core means to pass [`Input`]s to it. To *drain* the core means to collect the
//! resulting [`Effect`]s. The same inputs always give the same effects, bit for bit. A core reads
//! no clock, uses no randomness except its seed, and never blocks.

use std::{fmt, time::Duration};

use bytes::Bytes;

use crate::{
    Ballot, ChangeError, Entries, Entry, Epoch, Head, LogOp, LogReadId, Mark, Membership,
    MembershipChange, NodeId, Proposal, ProposalId, ReadId, ReplicaId, Slot, SlotRange,
    SnapshotMeta, Time,
};

/// The traffic class of a message. It determines how the message is queued, and which messages are
/// dropped first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Heartbeats and their answers. Only the newest heartbeat or answer matters.
    Beat,
    /// Votes, acknowledgements and requests for reads. They are small, and the group cannot make
    /// progress without them.
    Control,
    /// Entries of normal replication.
    Append,
    /// Chosen entries for lagging replicas. They are less urgent than all other messages.
    Bulk,
}

impl Class {
    /// The byte that encodes the class in messages.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Self::Beat => 0,
            Self::Control => 1,
            Self::Append => 2,
            Self::Bulk => 3,
        }
    }

    /// The class with this code, if it exists.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Beat, Self::Control, Self::Append, Self::Bulk]
            .into_iter()
            .find(|class| class.code() == code)
    }
}

/// A message between two replicas. The engine defines the content of `head`. Entries travel outside
/// the head, so that their payloads are never copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: ReplicaId,
    /// The receiver. A replica drops any message that is addressed to another replica.
    pub to: ReplicaId,
    /// The traffic class.
    pub class: Class,
    /// The engine's part of the message.
    pub head: Head,
    /// Entries, in slot order.
    pub entries: Entries,
}

impl Message {
    /// The size of the message, for byte limits.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        32 + self.head.size_bytes() + self.entries.size_bytes()
    }
}

/// How a linearizable read ensures that its result is not stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadMode {
    /// A quorum confirms that the leader still leads (Ongaro's thesis, section 6.4). The read fails
    /// if this replica does not lead.
    Quorum,
    /// The leader relies on its lease. Without a lease, this mode works like `Quorum`.
    Lease,
    /// Works on any replica. The replica asks the leader for the slot that the read must see, and
    /// serves the read after it has applied the entries up to this slot. Before the leader answers,
    /// it confirms its leadership as in the mode `Quorum`.
    Follower,
}

/// The result of an [`Effect::ReadLog`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogSlice {
    /// Contiguous entries that begin at the requested slot. The answer contains at least one entry,
    /// even if this entry is larger than the requested size.
    Entries(Vec<Entry>),
    /// The log no longer holds the requested slot. A replica that needs this slot must fetch a
    /// snapshot.
    Compacted,
}

impl LogSlice {
    /// Checks that the result is `Compacted`, or that its entries begin at slot `from`.
    ///
    /// # Errors
    /// [`StepError::Broken`] if the log returned other slots, or no entries at all.
    pub fn check_from(&self, from: Slot) -> Result<(), StepError> {
        let Self::Entries(entries) = self else { return Ok(()) };
        if entries.is_empty()
            || (from.0..).zip(entries).any(|(slot, entry)| entry.slot != Slot(slot))
        {
            return Err(StepError::Broken("the log returned other slots than the ones requested"));
        }
        Ok(())
    }
}

/// The input of a core.
///
/// Some inputs are *hints*. An engine may ignore a hint, but never returns an error for it.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed. The driver must send a tick at the deadline that
    /// [`Consensus::next_deadline`] returns. Additional ticks are allowed at any time.
    Tick,
    /// A message for this replica.
    Message(Message),
    /// The host received a heartbeat from another node. That node counts as alive until
    /// `alive_until`.
    Peer {
        /// The node.
        node: NodeId,
        /// The number of times that the node has booted. A new number shows that the node has
        /// restarted.
        epoch: Epoch,
        /// The time until which the node counts as alive, on this host's clock.
        alive_until: Time,
    },
    /// New commands, in order. The core accepts or refuses the batch as a whole.
    Propose {
        /// The commands.
        batch: Vec<Proposal>,
        /// If set, this replica must be the leader in the given ballot. If the replica is not that
        /// leader, the core does not propose the commands, and reports them as `Lost`.
        only_in: Option<Ballot>,
    },
    /// Asks which slot this replica must have applied before it can serve a linearizable read.
    ReadBarrier {
        /// The id of this request. The answer has the same id.
        id: ReadId,
        /// How the read ensures that its result is not stale.
        mode: ReadMode,
    },
    /// Changes the membership. The core applies all changes or none. The outcome is an
    /// [`Effect::Commit`] with the entry of the change, or an [`Effect::Lost`]. The engine
    /// automatically moves on from a joint configuration to the final one. [`Effect::Membership`]
    /// reports each step.
    Reconfigure {
        /// The id of this request. The outcome has the same id.
        id: ProposalId,
        /// The changes, in order.
        changes: Vec<MembershipChange>,
    },
    /// Transfers leadership to another voter.
    Transfer {
        /// The id of this request. The outcome has the same id.
        id: ProposalId,
        /// The new leader.
        to: ReplicaId,
    },
    /// Reports that the [`Effect::Persist`] with this mark is durable, together with all earlier
    /// `Persist` effects.
    Persisted(Mark),
    /// The answer to a `ReadLog`.
    LogRead {
        /// The id of the request.
        id: LogReadId,
        /// The entries, or the reason why there are none.
        result: LogSlice,
    },
    /// The driver has fetched and synced the snapshot that `FetchSnapshot` requested. The snapshot
    /// is not installed yet.
    SnapshotReady(SnapshotMeta),
    /// The fetch of the snapshot failed. The core asks again if it still needs a snapshot.
    SnapshotFailed,
    /// The `InstallSnapshot` with this mark is complete: its [`LogOp::Reset`] is durable, and the
    /// state is replaced.
    SnapshotInstalled(Mark),
    /// The state machine has applied every entry up to the slot.
    Applied(Slot),
    /// A durable checkpoint exists, so the log's entries below the checkpoint's slot can be
    /// removed.
    Compacted(SnapshotMeta),
    /// Adds a learner whose id the caller has assigned; see [`Membership::with_learner`]. Apart
    /// from the id, this input works like [`Reconfigure`](Self::Reconfigure) with
    /// [`MembershipChange::AddLearner`]. An engine without assigned ids returns
    /// [`StepError::Unsupported`].
    AddLearner {
        /// The id of this request. The outcome has the same id.
        id: ProposalId,
        /// The id of the learner.
        replica: ReplicaId,
        /// The node of the learner.
        node: NodeId,
    },
    /// A hint that the process on a node has ended, for example because the node refuses
    /// connections. If the leader is on this node, a voter campaigns without waiting for an
    /// election timeout.
    ///
    /// The hint may be false. An election still needs a quorum that does not hear the leader, a
    /// message of the leader cancels the hint, and every lease promise is kept.
    Suspect(NodeId),
    /// A hint that says whether the disk of this node is much slower than the disks of its peers.
    /// While it is, the [priority](crate::Settings::priority) of this replica is 0. A sleeping
    /// leader wakes to hand over.
    DiskSlow(bool),
    /// A hint that says whether the disks of this node are almost full. While they are, the
    /// [priority](crate::Settings::priority) of this replica is 0, so that another replica takes
    /// over the leadership.
    DiskFull(bool),
    /// A hint to fill the leader's log with no-ops up to this slot. It has no effect if this
    /// replica does not lead, or if its log already reaches the slot.
    ///
    /// Without the no-ops, these slots could stay undecided, and the host could not find out which
    /// proposals are lost. An engine with the rule [`SlotBySlot`](LossRule::SlotBySlot) must
    /// therefore follow this hint.
    Fill(Slot),
    /// A hint to remove the log's entries below this slot, to free disk space.
    ///
    /// The log always keeps the last entry of the newest durable checkpoint, and all later entries.
    ///
    /// The log also keeps the entries that live followers need. Without these entries, a follower
    /// might have to fetch one snapshot after another. But the log does not keep them while
    /// [the disks are almost full](Self::DiskFull).
    CutLog(Slot),
    /// A hint to lower the core's limits for entries in memory to about this number of bytes, until
    /// the next such hint. The limits never rise above the core's settings.
    LimitMemory(usize),
    /// A hint to write down how far the log is chosen, because the replica is about to stop. After
    /// its next start, it can then apply these entries without a leader.
    RecordChosen,
}

impl Input {
    /// Whether a core reads the time of this input. A driver can pass the other inputs without
    /// fresh [`Peer`](Self::Peer) reports. At the later time, a sleeping core would take its peers
    /// for dead.
    #[must_use]
    #[inline]
    pub fn is_timed(&self) -> bool {
        !matches!(
            self,
            Self::DiskFull(_)
                | Self::Fill(_)
                | Self::CutLog(_)
                | Self::LimitMemory(_)
                | Self::RecordChosen
        )
    }

    /// Whether a sleeping core checks if its sleep is over, before it handles this input.
    #[must_use]
    #[inline]
    pub fn checks_sleep(&self) -> bool {
        self.is_timed() && !matches!(self, Self::Peer { .. } | Self::Suspect(_) | Self::DiskSlow(_))
    }
}

/// What the core knows about a proposal that it reports in an `Effect::Lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The proposal never had a slot, or another entry was chosen at its slot. The caller can
    /// submit the proposal again.
    Dropped,
    /// The proposal might be chosen already, or might be chosen later. So a later `Commit` can
    /// still contain it. To find out whether it was chosen, read the data that the proposal should
    /// change.
    Unknown,
}

/// The reason why a read barrier failed. The caller can retry in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ReadError {
    /// Either no leader is known, or the read mode works only on the leader and this replica does
    /// not lead.
    #[error("no leader can confirm the read: try again later")]
    NoLeader,
    /// Leadership changed before the read was confirmed.
    #[error("the leader changed before the read was confirmed: try again")]
    LeaderChanged,
    /// Too many reads are waiting.
    #[error("too many reads are waiting: try again later")]
    Busy,
}

/// What the driver must do for a core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A message that the driver can send immediately.
    Send(Message),
    /// Log operations that need no sync.
    Write {
        /// The operations, in order. After a crash, the log contains all of them or none.
        ops: Vec<LogOp>,
    },
    /// Log operations that must become durable, and the messages that depend on them.
    Persist {
        /// Identifies this effect in [`Input::Persisted`].
        mark: Mark,
        /// The operations, in order. After a crash, the log contains all of them or none.
        ops: Vec<LogOp>,
        /// Messages to send only after the operations are durable.
        then: Vec<Message>,
    },
    /// Entries to apply. The first entry directly follows the last entry of the previous `Commit`.
    Commit(Entries),
    /// The proposal is dropped, or the core no longer waits for its result: see [`Outcome`].
    Lost {
        /// The id of the proposal.
        id: ProposalId,
        /// The outcome.
        outcome: Outcome,
    },
    /// This replica can serve the read as soon as it has applied every entry up to `at`.
    ReadReady {
        /// The id of the read.
        id: ReadId,
        /// The slot to wait for.
        at: Slot,
    },
    /// The read cannot be served.
    ReadFailed {
        /// The id of the read.
        id: ReadId,
        /// The reason.
        why: ReadError,
    },
    /// Read entries from the log.
    ReadLog {
        /// The id of this request. The answer has the same id.
        id: LogReadId,
        /// The slots to read. The answer can contain fewer slots.
        range: SlotRange,
        /// Maximum size of the answer in bytes. If the first entry alone is larger, the answer
        /// contains only this entry.
        bytes_max: u32,
    },
    /// Fetch a snapshot, because the other replicas no longer have the log entries that this
    /// replica needs.
    ///
    /// The core can repeat this effect while a fetch is running. In that case, add the new sources
    /// to the running fetch, and report only one result.
    FetchSnapshot {
        /// The slot that the snapshot must contain.
        at_least: Slot,
        /// The possible sources, in order of preference.
        from: Vec<ReplicaId>,
    },
    /// Make the fetched snapshot the replica's state. First write a [`LogOp::Reset`] to the log and
    /// sync the log. Then replace the state.
    InstallSnapshot {
        /// Identifies this effect in [`Input::SnapshotInstalled`].
        mark: Mark,
        /// The snapshot. Boxed because this effect is rare, and the other effects are small.
        meta: Box<SnapshotMeta>,
    },
    /// A new membership has taken effect, or the current membership is now committed.
    ///
    /// If a committed membership [has removed](Membership::has_removed) this replica, the driver
    /// can destroy the replica. The replica's pending proposals then have the outcome
    /// [`Outcome::Unknown`].
    Membership {
        /// The membership.
        config: Box<Membership>,
        /// The slot of the entry that contains the membership.
        at: Slot,
        /// Whether the entry that contains the membership is committed.
        committed: bool,
    },
    /// The ballot, the known leader or the role of this replica has changed.
    Role {
        /// The current ballot.
        ballot: Ballot,
        /// The leader in this ballot, if known.
        leader: Option<ReplicaId>,
        /// Whether this replica leads and has committed an entry of its ballot.
        serving: bool,
    },
}

/// The reason why [`Consensus::step`] refused an input. The core's state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// A peer sent a message that no correct replica sends. The driver drops and counts the
    /// message. This error is never fatal.
    #[error("invalid message from replica {from}: {why}")]
    BadMessage {
        /// The sender.
        from: ReplicaId,
        /// The reason.
        why: &'static str,
    },
    /// Only the leader can handle this input. Forward the request to the leader.
    #[error("this replica is not the leader{}", leader_hint(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<ReplicaId>,
    },
    /// Too many entries or bytes are uncommitted, or too many reads are waiting. Retry later.
    #[error("too many entries are not committed yet, or too many reads wait: try again later")]
    Busy,
    /// A proposal exceeds the maximum size of an entry.
    #[error("the proposal has {size_bytes} bytes, but the maximum is {size_bytes_max}")]
    TooLarge {
        /// The proposal's size.
        size_bytes: usize,
        /// The maximum size.
        size_bytes_max: usize,
    },
    /// The target of the transfer is not a voter, or it is this replica.
    #[error("replica {0} cannot become the leader: choose another voter")]
    NotTransferable(ReplicaId),
    /// The core leads but has not yet committed an entry of its ballot. Retry later.
    #[error("the new leader has not committed an entry yet: try again later")]
    NotServing,
    /// The membership change is impossible.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// An earlier membership change is not complete. Only one change can run at a time.
    #[error("another membership change is not complete: wait for its end")]
    ChangeInProgress,
    /// The learner lacks too many entries. If it became a voter now, the group would tolerate fewer
    /// failures until the learner has caught up.
    #[error("learner {replica} has only {matched} of {last} slots: wait until it has caught up")]
    LearnerNotReady {
        /// The learner.
        replica: ReplicaId,
        /// The last slot that the learner is known to hold.
        matched: Slot,
        /// The leader's last slot.
        last: Slot,
    },
    /// This engine does not support the operation.
    #[error("this engine does not support {0}")]
    Unsupported(&'static str),
    /// The driver violated the contract, or the core found a broken invariant. Halt the replica.
    #[error("broken invariant: {0}")]
    Broken(&'static str),
}

/// Says which replica can handle the request, if that is known.
fn leader_hint(leader: &Option<ReplicaId>) -> String {
    leader.map_or_else(String::new, |leader| format!(": send the request to replica {leader}"))
}

/// What a leader knows about another replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The replica.
    pub replica: ReplicaId,
    /// The last slot that is known to be durable on that replica.
    pub matched: Slot,
    /// Whether the replica has answered recently.
    pub active: bool,
}

/// A core's state, for operators, metrics and checkers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This replica.
    pub replica: ReplicaId,
    /// The current ballot.
    pub ballot: Ballot,
    /// The leader in this ballot, if known.
    pub leader: Option<ReplicaId>,
    /// Whether this replica leads and has committed an entry of its ballot.
    pub serving: bool,
    /// The last slot in the log, durable or not.
    pub last: Slot,
    /// The last slot that is durable on this replica.
    pub persisted: Slot,
    /// The last slot that is known to be chosen.
    pub committed: Slot,
    /// The last applied slot.
    pub applied: Slot,
    /// The membership that this replica currently uses.
    pub config: Membership,
    /// The other replicas' progress, if this replica leads.
    pub progress: Vec<Progress>,
}

/// One replica of one group. The trait is object-safe, so a host can run engines of any kind.
///
/// # The driver's duties
///
/// 1. **Durability.** An [`Effect::Persist`] contains a write. Its field `then` contains the
///    messages that depend on this write. The driver sends these messages only after the sync.
/// 2. **Order.** The `Write` and `Persist` effects of one group reach the log in the order in which
///    they were drained. The log applies each of them atomically.
/// 3. **Completions**, such as [`Input::Persisted`], carry the [`Mark`] of their effect. The driver
///    reports completions in the order of their effects.
/// 4. **Time.** For each input, the driver reads the clock *after* the input has arrived. The time
///    never goes backwards, except across a restart.
/// 5. **Application.** The driver applies the entries of each `Commit` in order and reports this
///    with [`Input::Applied`]. The core guarantees that the entries of successive `Commit`s are
///    contiguous and durable on this replica. The core also limits the number of entries that are
///    delivered but not yet applied.
/// 6. **Disk errors.** If a write or a sync fails, the driver passes no more inputs to the core,
///    because the disk's state is unknown.
pub trait Consensus: Send + fmt::Debug {
    /// Handles one input. The core keeps the resulting effects until the driver calls
    /// [`drain`](Self::drain).
    ///
    /// # Errors
    /// See [`StepError`]. The state is unchanged, and only `Broken` is fatal.
    fn step(&mut self, now: Time, input: Input) -> Result<(), StepError>;

    /// The time at which the core needs the next [`Input::Tick`]. `None` if the core sleeps until
    /// the next input.
    fn next_deadline(&self) -> Option<Time>;

    /// Appends to `out` all effects that the core has produced since the last drain. The driver
    /// must carry them out in this order.
    fn drain(&mut self, out: &mut Vec<Effect>);

    /// Whether the core is waiting for [`Input::Applied`] before it delivers more committed
    /// entries. If `true`, the driver must report applied entries immediately. If `false`, the
    /// driver can delay the report until the next input.
    fn awaits_applied(&self) -> bool;

    /// The core's state, for operators, metrics and checkers.
    fn status(&self) -> Status;

    /// This replica's id.
    fn replica(&self) -> ReplicaId;

    /// The leader, as far as this replica knows. [`status`](Self::status) also reports the leader,
    /// but this method does not allocate.
    fn leader(&self) -> Option<ReplicaId>;

    /// Recovers a group that has permanently lost its quorum: this replica becomes the only member.
    /// The argument is the node on which this replica runs. Every entry in this replica's log up to
    /// the first gap counts as chosen, even if it was never acknowledged.
    ///
    /// The driver must follow these steps:
    ///
    /// 1. Call this method right after the boot, and drain the core once.
    /// 2. Write the drained log operations as one atomic batch.
    /// 3. Drop the core, and boot again.
    /// 4. From then on, refuse connections from the old members. They do not know that they were
    ///    removed.
    ///
    /// # Errors
    /// [`StepError::Unsupported`] if the engine does not support this recovery, or if no higher
    /// ballot is possible.
    fn force_sole_member(&mut self, _node: NodeId) -> Result<(), StepError> {
        Err(StepError::Unsupported("recovery from a lost quorum"))
    }

    /// Returns the rule by which the leader's host decides whether a proposal of an earlier ballot
    /// is lost. A proposal is *lost* if it can never be chosen. Only a lost proposal is safe to
    /// send again.
    ///
    /// Returns `None` if this replica does not lead, or if the engine has no such rule. The default
    /// is `None`.
    fn loss_rule(&self) -> Option<LossRule> {
        None
    }

    /// Passes the hint [`Input::Suspect`] to [`step`](Self::step). A host calls only `step`, so an
    /// engine must handle the hint there.
    fn suspect(&mut self, now: Time, node: NodeId) {
        // A hint causes no error.
        let _ = self.step(now, Input::Suspect(node));
    }

    /// The size of the largest payload that this core accepts as a leader. A host refuses a larger
    /// command at once, on any node. The default is no limit.
    fn entry_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// The size of the entries that the core keeps in memory. The default is 0.
    fn memory_bytes(&self) -> usize {
        0
    }
}

/// How a host finds out that a proposal is lost. The rule covers proposals that were made in an
/// earlier ballot than the current leader's ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossRule {
    /// A proposal of an earlier ballot can be chosen only at this slot or below. So the proposal is
    /// lost if all these slots are chosen with other entries. The rule holds only while this
    /// leader's ballot is current.
    At(Slot),
    /// A proposal of an earlier ballot can be chosen as long as its slot is undecided. So the host
    /// must check each slot up to the end of the leader's log. The value is the last slot in that
    /// log.
    SlotBySlot(Slot),
}

/// The initial state of a core: the contents of the disk, and a seed for its randomness.
#[derive(Clone, Debug)]
pub struct Boot {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The record that the core stores next to its log, for example its term and its vote. Empty on
    /// the first boot.
    pub meta: Bytes,
    /// The durable checkpoint, which contains every entry up to its slot. At a replica's first
    /// boot, there are two cases:
    ///
    /// - In a new group, the checkpoint has slot 0 and the initial membership.
    /// - If the replica joins an existing group, the membership is empty (`Membership::default()`).
    ///   The replica learns the members from the leader.
    pub state: SnapshotMeta,
    /// The log's entries above `state.slot`, in slot order. Slots can be missing only if the engine
    /// writes its log with gaps (Paxos). To get older entries, the core uses `ReadLog`.
    pub entries: Vec<Entry>,
    /// The lowest slot that the log still holds.
    pub first: Slot,
    /// The host's clock at boot.
    pub now: Time,
    /// The seed of the core's random numbers.
    pub seed: u64,
}

/// The timeouts of a replica. Every engine uses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct Timing {
    /// The interval between a leader's heartbeats, which the code calls *beats*. Default 100 ms.
    pub heartbeat: Duration,
    /// How long a replica waits without a leader before it starts an election. The actual timeout
    /// is random, between this value and twice this value. Default 1 s.
    pub election: Duration,
}

impl Timing {
    /// Duration of a leader's lease on the leader's clock: `election * (1 - drift) / (1 + drift)`.
    ///
    /// After a follower has confirmed the leader, the follower does not vote for another replica
    /// until one election timeout has passed on the follower's clock. The lease must end before
    /// this timeout ends, even if each clock is fast or slow by `drift_ppm` parts per million.
    #[must_use]
    pub fn lease_span(&self, drift_ppm: u32) -> Duration {
        let drift = u128::from(drift_ppm.min(1_000_000));
        let span = self.election.as_nanos() * (1_000_000 - drift) / (1_000_000 + drift);
        Duration::from_nanos(u64::try_from(span).unwrap_or(u64::MAX))
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self { heartbeat: Duration::from_millis(100), election: Duration::from_secs(1) }
    }
}
