//! The interface between the host and the replicated state machine of a group. The *host* is the
//! part of a node that runs the consensus groups.

use std::{fmt, time::Duration};

use crate::StateError;
use bytes::Bytes;
use conclave_consensus::{Entry, ProposalId, Slot, SnapshotMeta};

/// Replies for the clients of this node. Each reply has the id of the client's command.
pub type Replies = Vec<(ProposalId, Bytes)>;

/// Replies that are sent some time after their command was applied. Usually, a client gets the
/// reply as soon as its command is applied. But some replies must wait for a later entry.
#[derive(Debug, Default)]
pub struct LateReplies {
    /// The commands whose replies were postponed by the last call of
    /// [`apply`](StateMachine::apply).
    pub postponed: Vec<ProposalId>,
    /// Replies to postponed commands. A command can be postponed and answered in the same call.
    pub replies: Replies,
}

/// Where [`StateMachine::apply_part`] stops.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct PartLimits {
    /// The part ends after its entries have added this many pending bytes.
    pub bytes: usize,
    /// The part ends before an entry that adds this much more than its own size.
    pub entry_bytes: Option<usize>,
}

impl PartLimits {
    pub const NONE: Self = Self { bytes: usize::MAX, entry_bytes: None };
}

/// Applies chosen entries in order. The result must be the same on every replica, so it must not
/// depend on a clock, on randomness or on the iteration order of a hash map.
///
/// The host calls the state machine from one thread at a time, but not always from the same thread.
/// The state machine itself decides which data it shares with readers in other threads.
///
/// Test your implementation with [`conformance::state_machine`](crate::conformance::state_machine).
pub trait StateMachine: Send + fmt::Debug {
    /// Applies entries, continuing directly after the entries of the previous call. Entries that
    /// are not commands change no data.
    ///
    /// `waits(id)` says whether a client of this node waits for the command `id`. If so, the state
    /// machine adds a reply to `replies`. If the reply is missing, the host sends an empty reply to
    /// the client. The result of `waits` becomes false when the client gives up.
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    );

    /// Like [`apply`](Self::apply), but can stop at a limit. Returns the number of applied entries.
    /// The limits never change the effect of an entry.
    #[doc(hidden)]
    fn apply_part(
        &mut self,
        entries: &[Entry],
        _limits: PartLimits,
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> usize {
        self.apply(entries, waits, replies);
        entries.len()
    }

    /// A rough estimate of the time that [`apply`](Self::apply) needs for an entry. The host limits
    /// the threads for long work, so that other groups stay quick. Earlier entries may not be
    /// applied yet. The call must be cheap. The default is zero.
    fn cost(&self, _entry: &Entry) -> Duration {
        Duration::ZERO
    }

    /// Lets the state machine postpone the reply to a command until a later entry. The host calls
    /// this method after each call of [`apply`](Self::apply). The result contains:
    ///
    /// * the commands whose replies `apply` has just postponed,
    /// * the postponed replies that are now ready.
    ///
    /// By default, every command gets its reply at once.
    fn take_late_replies(&mut self) -> LateReplies {
        LateReplies::default()
    }

    /// The last applied slot. A newly opened state machine returns the last slot of its initial
    /// state. When the host starts the group, it compares the result with its own record of the
    /// last applied slot. `None`, the default, means that the state machine does not know the slot.
    fn last_applied(&self) -> Option<Slot> {
        None
    }

    /// Whether every replica has the same state before the first entry, for example an empty one. A
    /// new member can then build its state from the log alone.
    ///
    /// The default is false, because the first replica may have begun with an existing database. A
    /// new member then always begins with a snapshot, unless the machine has none. Such a machine
    /// answers [`receive`](Self::receive) with [`StateError::NoGeneration`].
    fn begins_equal(&self) -> bool {
        false
    }

    /// Size of the changes in memory that are not in a durable checkpoint yet. The host uses this
    /// number to decide when to take the next checkpoint.
    fn pending_bytes(&self) -> usize;

    /// Size of the data in memory that [`shrink_cache`](Self::shrink_cache) can free. The default
    /// is 0.
    fn cached_bytes(&self) -> usize {
        0
    }

    /// Size of the data in memory that only [`unload`](Self::unload) can free, such as an index of
    /// keys. The default is 0.
    fn index_bytes(&self) -> usize {
        0
    }

    /// A flag that is false while the data is unloaded. The memory of the machine cannot change
    /// then, so nobody needs to count it.
    #[doc(hidden)]
    fn loaded_flag(&self) -> Option<std::sync::Arc<std::sync::atomic::AtomicBool>> {
        None
    }

    /// Frees cached data, because the process is short of memory. The default does nothing.
    fn shrink_cache(&mut self) {}

    /// A lower limit for the checkpoint threshold. A checkpoint is due when the [pending
    /// bytes](Self::pending_bytes) reach the threshold. The host uses the higher of this number and
    /// its own threshold. So a state machine with much data can ask for fewer and larger
    /// checkpoints. The default is 0.
    fn checkpoint_bytes_min(&self) -> usize {
        0
    }

    /// Whether the state machine needs another checkpoint even without new entries. Return true
    /// while there is work that runs only during checkpoints, such as the removal of old data. The
    /// host then keeps taking checkpoints, with pauses between them, even if the applied slot stays
    /// the same.
    ///
    /// The host calls this method often. The default is false.
    fn needs_checkpoint(&self) -> bool {
        false
    }

    /// Whether a client waits for the [needed checkpoints](Self::needs_checkpoint). The host then
    /// takes them without pauses. The default is false.
    fn is_checkpoint_awaited(&self) -> bool {
        false
    }

    /// Freezes the state at `meta.slot`, the last applied slot, and returns the job that makes this
    /// state durable. Returns `None` while an earlier checkpoint is running. The call is cheap: the
    /// job runs on another thread while `apply` continues.
    ///
    /// Store the whole `meta` atomically with the state. The next start needs it.
    fn checkpoint(&mut self, meta: SnapshotMeta) -> Option<Box<dyn Job>>;

    /// The host's apply thread calls this when the job of a checkpoint is complete. The state
    /// machine can then drop the data of this checkpoint from memory.
    fn checkpointed(&mut self);

    /// Frees the memory of data that has not been used for some time. The state machine may drop
    /// only data that the last checkpoint contains. The next use loads the data again. The host can
    /// call this method regularly while it has no entries to apply. The default does nothing.
    fn unload(&mut self) {}

    /// Returns a job that loads the data for the next command into memory. The host applies the
    /// command only after the job is complete. The job runs on another thread, so that other groups
    /// do not have to wait while the data loads. `None`, the default, means that the data is
    /// already in memory or loads instantly.
    fn load(&self) -> Option<Box<dyn Job>> {
        None
    }

    /// A consistent view of the last completed checkpoint, for a transfer to another replica.
    /// `None` if there is no checkpoint. An installed snapshot counts as a checkpoint.
    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>>;

    /// Starts to receive a snapshot. The received state gets the number `generation`, which
    /// distinguishes it from the replica's other states. The current state stays unchanged.
    ///
    /// A start must open the generation that the log [names](crate::open_state), and not the newest
    /// one. The node can crash before or after its log has recorded a finished snapshot. In the
    /// first case, the next snapshot gets the same number.
    ///
    /// # Errors
    /// Errors of the state engine.
    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError>;

    /// Replaces the current state with the snapshot from a finished [`SnapshotSink`]. The next
    /// entry to apply has the slot `meta.slot + 1`.
    ///
    /// # Errors
    /// Errors of the state engine.
    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError>;
}

/// A job that can take a long time. The host runs it on a separate thread.
pub trait Job: Send + fmt::Debug {
    /// Runs the job.
    ///
    /// # Errors
    /// Errors of the state engine. After [`StateError::Full`], the host retries later with a
    /// [copy](Self::again) of the job, if the job provides one. After most other errors the host
    /// stops: without checkpoints it could never cut the log, and the log would fill the disk.
    fn run(self: Box<Self>) -> Result<(), StateError>;

    /// A rough estimate of the duration of a job from [`StateMachine::load`]. The default is 100
    /// ms.
    fn cost(&self) -> Duration {
        Duration::from_millis(100)
    }

    /// A copy of the job. The host runs this copy later if the job fails because the disk is full.
    /// `None`, the default, means that the job cannot be repeated.
    fn again(&self) -> Option<Box<dyn Job>> {
        None
    }
}

/// Sends a snapshot in pieces.
pub trait SnapshotSource: Send + fmt::Debug {
    /// The log position of the snapshot.
    fn meta(&self) -> SnapshotMeta;

    /// The next piece of about `bytes_max` bytes, or `None` after the last piece. A snapshot has at
    /// least one piece, and no piece is empty. The call may take long, for example to copy a
    /// file. But this node serves no other snapshot and no lagging replica meanwhile.
    ///
    /// # Errors
    /// Errors of the state engine.
    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError>;
}

/// Receives a snapshot in pieces. If the sink is dropped before [`finish`](Self::finish) is called,
/// the received data is deleted.
pub trait SnapshotSink: Send + fmt::Debug {
    /// Receives the next piece.
    ///
    /// # Errors
    /// Invalid pieces, and errors of the state engine.
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError>;

    /// Finishes the snapshot and makes it durable. Returns the snapshot's description, which
    /// includes the `generation` that was passed to `StateMachine::receive`.
    ///
    /// # Errors
    /// Missing pieces, and errors of the state engine.
    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError>;
}
