//! Applies the chosen entries of one group, and decides when to make its state durable.

mod parts;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Entries, Entry, GroupId, Kind, Mark, Membership, ProposalId, Slot, SnapshotMeta, Time, mutant,
};
use conclave_storage::{
    Job, PartLimits, Replies, SnapshotSink, SnapshotSource, StateError, StateMachine,
};

/// Decides when a checkpoint is taken.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct CheckpointPolicy {
    /// A checkpoint is due when this many bytes of the state exist only in memory. At four times
    /// this limit, the group stops applying entries until the running checkpoint has ended. A state
    /// machine can raise the limit with [`StateMachine::checkpoint_bytes_min`]. Default 24 MiB.
    pub pending_bytes: usize,
    /// A checkpoint is due when this many entries were applied since the last checkpoint. A restart
    /// must replay these entries. Default 250,000.
    pub entries: u64,
    /// The first checkpoint after a boot is due at this percentage of `pending_bytes` or `entries`.
    /// Give each replica of a group a different value. With equal values, all replicas would take
    /// their checkpoints at the same moment, because they apply the same entries. Default 100.
    pub first_percent: u8,
}

/// Hard limit for the pending bytes, as a multiple of [`CheckpointPolicy::pending_bytes`]. The
/// pending bytes are the bytes of the state that exist only in memory. At this limit, the group
/// applies no entries until the running checkpoint has ended.
const SATURATION: usize = 4;
/// Maximum time from applying an entry until a checkpoint is due. `Applier::spread` can almost
/// double this time. An almost idle group rarely reaches the limits of `CheckpointPolicy`. Without
/// `UNSAVED_MAX`, the last checkpoint of such a group could be very old, and a restart would replay
/// all later entries.
const UNSAVED_MAX: Duration = Duration::from_secs(60);
/// A checkpoint is due when the entries since the last checkpoint have this multiple of the limit
/// for pending bytes. Without this rule, large commands that change nothing would fill the log.
const LOGGED_FACTOR: usize = 4;
/// Entries below this total size cause no checkpoint because of their size.
const LOGGED_BYTES_MIN: usize = 4 << 20;
/// Maximum number of empty entries (entries with no command) since the last checkpoint. Above this
/// number, the group takes a new checkpoint. Each new leader adds one empty entry. These entries
/// are cheap to store and to replay, so a few elections should not make an unused group write a
/// checkpoint.
const EMPTY_ENTRIES_MAX: u64 = 32;
/// Minimum pause before a checkpoint that is due only because the state machine [asks for
/// it](StateMachine::needs_checkpoint). The pause equals the duration of the last checkpoint,
/// clamped between this minimum and [`REST_MAX`]. So the group usually spends at most half of its
/// time on such checkpoints.
const REST_MIN: Duration = Duration::from_millis(500);
/// Maximum pause before a checkpoint that is due only because the state machine asks for it.
const REST_MAX: Duration = Duration::from_secs(10);
/// Maximum delay of a checkpoint that the state machine asks for. For example, a compaction makes
/// all replicas need a checkpoint after the same log entry. Each replica uses a different delay, so
/// that they do not all write at the same moment.
const SPREAD: Duration = Duration::from_secs(2);
/// Pause before the retry of a checkpoint that failed because the disk was full.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// Maximum delay per applied entry. The delay slows down clients while a checkpoint runs. The delay
/// is zero until the pending bytes reach half of their hard limit (see [`SATURATION`]). Then it
/// grows with the pending bytes. At the hard limit, the group applies no entries.
const DELAY_MAX: Duration = Duration::from_micros(200);
/// Maximum total delay before the entries of one batch are applied.
const DELAY_TOGETHER_MAX: Duration = Duration::from_millis(20);

impl Default for CheckpointPolicy {
    fn default() -> Self {
        Self { pending_bytes: 24 << 20, entries: 250_000, first_percent: 100 }
    }
}

/// Work for an [`Applier`].
#[derive(Debug)]
pub enum ApplyWork {
    /// Pass the entries to [`Applier::apply`]. Then pass the input
    /// [`Applied`](crate::HostInput::Applied) to `Host::step`.
    Entries(Entries),
    /// Pass the snapshot to [`Applier::install`]. Then pass the input
    /// [`Installed`](crate::HostInput::Installed) to `Host::step`.
    Install {
        /// Identifies this request. The answer `Installed` must contain the same mark.
        mark: Mark,
        /// The log position of the snapshot.
        meta: SnapshotMeta,
    },
}

/// The state machine of a group, and its position in the log.
///
/// # How to drive it
///
/// 1. [`add`](Self::add) work as it arrives.
/// 2. Do the work that [`next_work`](Self::next_work) returns, until it returns `None`.
/// 3. Call [`due_checkpoint`](Self::due_checkpoint) after each piece of work, and a few times per
///    second while there is no work. If it returns a job, run the job on another thread.
/// 4. After the job has ended, call [`checkpointed`](Self::checkpointed), or
///    [`postpone`](Self::postpone) if the disk is full. Then continue with step 2.
#[derive(Debug)]
pub struct Applier {
    machine: Box<dyn StateMachine>,
    policy: CheckpointPolicy,
    /// Percentage of the policy's limits at which the next checkpoint is due.
    due_percent: u8,
    /// The last applied slot, its ballot, and the membership at that slot.
    at: SnapshotMeta,
    checkpointed: Slot,
    /// Whether commands were applied since the last checkpoint started.
    has_new_commands: bool,
    /// The log position of the running checkpoint.
    running: Option<SnapshotMeta>,
    /// The time at which [`due_checkpoint`](Self::due_checkpoint) first found unsaved entries that
    /// justify a checkpoint. Entries in the running checkpoint count as saved.
    unsaved_since: Option<Time>,
    /// A checkpoint is due at the time `unsaved_since` plus this duration.
    unsaved_max: Duration,
    /// A checkpoint that failed because the disk was full, and the time of its retry.
    postponed: Option<(Box<dyn Job>, Time)>,
    /// Whether the last attempt to write the running checkpoint failed because the disk was full.
    is_postponed: bool,
    /// The start time of the last checkpoint. [`due_checkpoint`](Self::due_checkpoint) resets this
    /// field to `None` after the checkpoint has ended.
    began: Option<Time>,
    /// The earliest time for a checkpoint that the state machine asks for. Checkpoints with other
    /// causes can start earlier.
    rests_until: Time,
    /// Pending work, in order.
    waiting: VecDeque<ApplyWork>,
    /// Whether [`next_part`](Self::next_part) has already returned some entries of the first batch
    /// in the queue.
    is_begun: bool,
    /// The size of the payloads that were applied since the last checkpoint started.
    logged_bytes: usize,
    /// The group's share of the memory budget, which caps the hard limit for pending bytes.
    allowed_bytes: usize,
}

impl Applier {
    /// Creates an applier for a state machine whose state has the log position `at`.
    #[must_use]
    pub fn new(machine: Box<dyn StateMachine>, at: SnapshotMeta, policy: CheckpointPolicy) -> Self {
        Self {
            machine,
            policy,
            due_percent: policy.first_percent,
            checkpointed: at.slot,
            has_new_commands: false,
            at,
            running: None,
            unsaved_since: None,
            unsaved_max: UNSAVED_MAX,
            postponed: None,
            is_postponed: false,
            began: None,
            rests_until: Time(0),
            waiting: VecDeque::new(),
            is_begun: false,
            logged_bytes: 0,
            allowed_bytes: usize::MAX,
        }
    }

    /// Delays the group's time-based checkpoints by up to a minute, depending on the group's id. A
    /// checkpoint that is due because of a `CheckpointPolicy` limit is not delayed.
    ///
    /// Many groups can get their first command at the same time. Without different delays, all
    /// these groups would take a checkpoint at the same moment.
    #[must_use]
    pub(crate) fn spread(mut self, group: GroupId) -> Self {
        const TIMES: u64 = 64;
        self.unsaved_max += UNSAVED_MAX * (group.0 % TIMES) as u32 / TIMES as u32;
        self
    }

    /// Adds work to the end of the queue.
    pub fn add(&mut self, work: ApplyWork) {
        self.waiting.push_back(work);
    }

    /// Removes the next work from the queue. Returns this work, and how long to wait before
    /// starting it. The wait slows down clients if the running checkpoint does not keep up. Returns
    /// `None` if there is no work, or if the next work must wait until the running checkpoint has
    /// ended.
    pub fn next_work(&mut self) -> Option<(ApplyWork, Duration)> {
        self.next_part(usize::MAX)
    }

    /// The last applied slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.at.slot
    }

    /// The membership at the last applied slot.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.at.config
    }

    /// Applies entries and adds the replies for waiting clients to `replies`. Returns whether the
    /// membership has changed. Each client that waits for one of the entries gets a reply. The
    /// reply is empty if the state machine returns none, or if the entry changes the membership.
    /// The state machine can [postpone](StateMachine::take_late_replies) a reply. The client then
    /// gets that reply when a later entry is applied.
    ///
    /// # Panics
    /// If the first entry does not follow the last applied entry, or if an entry is missing.
    /// Applying the entries would corrupt the state, so the process must stop.
    pub fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> bool {
        self.apply_within(entries, PartLimits::NONE, waits, replies).1
    }

    /// Also returns the number of applied entries.
    fn apply_within(
        &mut self,
        entries: &[Entry],
        limits: PartLimits,
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) -> (usize, bool) {
        if entries.is_empty() {
            return (0, false);
        }
        for (entry, expected) in entries.iter().zip(self.at.slot.0 + 1..) {
            assert_eq!(entry.slot.0, expected, "entries are applied in order, each once");
        }
        let (mut changed, told) = (false, replies.len());
        let entries = &entries[..self.machine.apply_part(entries, limits, waits, replies)];
        let Some(last) = entries.last() else { return (0, false) };
        let mut by_machine = told;
        for entry in entries {
            self.has_new_commands |= entry.kind == Kind::Command;
            self.logged_bytes += entry.payload.len();
            if entry.kind == Kind::Config {
                changed = true;
                // The core refuses malformed configurations, so they are never chosen.
                self.at.config = Membership::decode(&entry.payload)
                    .expect("a chosen configuration is well-formed");
                if waits(entry.id) {
                    replies.insert(by_machine, (entry.id, Bytes::new()));
                    by_machine += 1;
                }
            }
        }
        let late = self.machine.take_late_replies();
        let is_due = |id| waits(id) && !late.postponed.contains(&id);
        if !has_one_reply_each(entries, &is_due, &replies[by_machine..]) {
            keep_first_replies(entries, &is_due, replies, told);
        }
        replies.extend(late.replies);
        (self.at.slot, self.at.ballot) = (last.slot, last.ballot);
        (entries.len(), changed)
    }

    /// Returns a checkpoint to run on another thread, if one is due. A checkpoint is due in these
    /// cases:
    ///
    /// - A limit of the [`CheckpointPolicy`] is reached.
    /// - An applied command has waited too long for a checkpoint. The limit is one minute, plus up
    ///   to another minute that `spread` derives from the group's id.
    /// - The state machine [asks for a checkpoint](StateMachine::needs_checkpoint), and the pause
    ///   after the last checkpoint is over, or a client waits.
    ///
    /// `now` must come from the same clock as the time that is passed to `Host::step`.
    pub fn due_checkpoint(&mut self, now: Time) -> Option<Box<dyn Job>> {
        if let Some((job, _)) = self.postponed.take_if(|(_, at)| *at <= now) {
            return Some(job);
        }
        let saved = self.running.as_ref().map_or(self.checkpointed, |meta| meta.slot);
        let is_unsaved = self.at.slot != saved;
        let is_late = self.is_worth_saving(saved)
            && now.since(*self.unsaved_since.get_or_insert(now)) >= self.unsaved_max;
        if self.is_checkpointing() {
            return None;
        }
        if let Some(began) = self.began.take() {
            self.rests_until = now.after(now.since(began).clamp(REST_MIN, REST_MAX));
        }
        let needs_checkpoint = self.machine.needs_checkpoint();
        if !needs_checkpoint {
            let share = SPREAD * u32::from(self.policy.first_percent % 100) / 100;
            self.rests_until = self.rests_until.max(now.after(share));
        }
        let is_due = is_late
            || (is_unsaved && self.is_at_limit())
            || (needs_checkpoint
                && (now >= self.rests_until || self.machine.is_checkpoint_awaited()));
        let job = if is_due { self.checkpoint() } else { None };
        self.began = job.is_some().then_some(now);
        job
    }

    /// Whether the entries after the last checkpoint justify another checkpoint. `saved` is the
    /// position of the last checkpoint.
    fn is_worth_saving(&self, saved: Slot) -> bool {
        self.has_new_commands || self.at.slot.0 - saved.0 > EMPTY_ENTRIES_MAX
    }

    /// Whether the applier is finished with checkpoints for now. This means that no checkpoint is
    /// running, and only new work can make another checkpoint due.
    pub(crate) fn needs_no_checkpoint(&self) -> bool {
        self.running.is_none()
            && self.began.is_none()
            && self.waiting.is_empty()
            && !self.is_worth_saving(self.checkpointed)
            && !self.machine.needs_checkpoint()
    }

    /// If the state machine has unloaded the data that the next work needs, returns a job that
    /// loads this data. The job must run before the next work.
    pub(crate) fn load(&self) -> Option<Box<dyn Job>> {
        let Some(ApplyWork::Entries(entries)) = self.waiting.front() else { return None };
        let has_command = entries.iter().any(|entry| entry.kind == Kind::Command);
        if has_command { self.machine.load() } else { None }
    }

    /// Lets the state machine unload the data that was not used for some time. Has no effect while
    /// the group needs a checkpoint.
    pub fn unload(&mut self) {
        if self.needs_no_checkpoint() {
            self.machine.unload();
        }
    }

    fn is_at_limit(&self) -> bool {
        let entries = self.at.slot.0 - self.checkpointed.0;
        let part = |whole: u64| (u128::from(whole) * u128::from(self.due_percent) / 100) as u64;
        let bytes_max = self.pending_bytes_max();
        let logged_bytes_max = bytes_max.saturating_mul(LOGGED_FACTOR).max(LOGGED_BYTES_MIN);
        entries >= part(self.policy.entries)
            || self.logged_bytes >= logged_bytes_max
            || self.machine.pending_bytes() as u64 >= part(bytes_max as u64)
    }

    /// A checkpoint is due when the pending bytes reach this limit.
    fn pending_bytes_max(&self) -> usize {
        let wanted = self.policy.pending_bytes.max(self.machine.checkpoint_bytes_min());
        wanted.min(self.allowed_bytes / SATURATION)
    }

    /// Caps the hard limit for pending bytes. Checkpoints become due earlier in proportion.
    pub(crate) fn allow_pending(&mut self, bytes: usize) {
        self.allowed_bytes = bytes;
    }

    pub(crate) fn machine(&mut self) -> &mut dyn StateMachine {
        self.machine.as_mut()
    }

    /// Returns a checkpoint to run on another thread. Returns `None` in three cases:
    /// * Another checkpoint is running.
    /// * There is no new data, and the state machine needs no checkpoint.
    /// * This replica is new and has not applied a first configuration yet. A state without members
    ///   is useless.
    pub fn checkpoint(&mut self) -> Option<Box<dyn Job>> {
        let has_no_members = self.at.config.nodes.is_empty();
        let is_saved = self.at.slot == self.checkpointed && !self.machine.needs_checkpoint();
        if self.running.is_some() || is_saved || has_no_members {
            return None;
        }
        self.unsaved_since = None;
        if mutant!(LogCutBeforeState) {
            self.running = Some(self.at.clone());
            return Some(Box::new(NotWritten));
        }
        let is_at_limit = self.is_at_limit();
        let job = self.machine.checkpoint(self.at.clone())?;
        (self.has_new_commands, self.logged_bytes) = (false, 0);
        // The replicas should take their checkpoints at different times. But if this checkpoint
        // starts before a limit of the policy is reached, all replicas take it at about the same
        // slot. In that case, make the next checkpoint due at `first_percent` of the limits, as
        // after a boot. Each replica has a different `first_percent`.
        self.due_percent = if is_at_limit { 100 } else { self.policy.first_percent };
        self.running = Some(self.at.clone());
        Some(job)
    }

    /// Call this if the job of a checkpoint has failed with [`StateError::Full`]. `again` is a copy
    /// of the job. After a pause, [`due_checkpoint`](Self::due_checkpoint) returns this copy for a
    /// retry.
    pub fn postpone(&mut self, again: Box<dyn Job>, now: Time) {
        self.postponed = Some((again, now.after(FULL_PAUSE)));
        self.is_postponed = true;
    }

    /// Whether the last attempt to write a checkpoint failed because the disk was full.
    #[must_use]
    pub fn is_postponed(&self) -> bool {
        self.is_postponed
    }

    /// Call this after the job of [`checkpoint`](Self::checkpoint) has ended. Returns the position
    /// of the state that is now durable, or `None` if no checkpoint was running.
    pub fn checkpointed(&mut self) -> Option<SnapshotMeta> {
        let meta = self.running.take()?;
        self.checkpointed = meta.slot;
        self.is_postponed = false;
        if mutant!(LogCutBeforeState) {
            return Some(meta);
        }
        self.machine.checkpointed();
        Some(meta)
    }

    /// The last checkpoint, for a transfer to another replica.
    #[must_use]
    pub fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        self.machine.snapshot()
    }

    /// Returns a sink that stores an arriving snapshot. The current state stays in use.
    ///
    /// # Errors
    /// If the state engine cannot store another snapshot.
    pub fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        self.machine.receive(generation)
    }

    /// Number of bytes that exist only in memory.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.machine.pending_bytes()
    }

    /// Whether the next entries must wait for the end of the running checkpoint, because too many
    /// bytes exist only in memory. Without this wait, memory would grow while clients write faster
    /// than the disk.
    #[must_use]
    pub fn is_saturated(&self) -> bool {
        if mutant!(AppliedWithoutLimit) {
            return false;
        }
        self.running.is_some() && self.pending_bytes() >= SATURATION * self.pending_bytes_max()
    }

    /// Whether a queued snapshot will replace a checkpoint that was postponed because the disk is
    /// full. If so, the entries ahead of the snapshot are applied regardless of the memory limit,
    /// so that the installation can begin. Applying these entries needs little memory, because the
    /// core's [window](conclave_consensus::Settings::apply_window_bytes) limits the total size of
    /// the queued entries.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        let mut last_first = self.waiting.iter().rev();
        self.postponed.is_some() && last_first.any(|work| matches!(work, ApplyWork::Install { .. }))
    }

    /// How long to wait before applying `entries` entries. The wait slows down clients, so that the
    /// pending bytes rarely reach their hard limit. At that limit, the group stops applying
    /// entries. There is no wait while the running checkpoint keeps up.
    #[must_use]
    pub fn delay(&self, entries: usize) -> Duration {
        if self.running.is_none() {
            return Duration::ZERO;
        }
        let half = SATURATION * self.pending_bytes_max() / 2;
        let over = self.machine.pending_bytes().saturating_sub(half);
        let delay = DELAY_MAX.mul_f64(over as f64 / half.max(1) as f64) * entries as u32;
        delay.min(DELAY_TOGETHER_MAX)
    }

    /// Whether a checkpoint is running. The installation of a snapshot must wait until the
    /// checkpoint has ended, because both write to the state engine.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.running.is_some()
    }

    /// Switches to a received snapshot. The snapshot's `LogOp::Reset` must already be durable in
    /// the log.
    ///
    /// # Errors
    /// If the state engine cannot switch to the snapshot. The process must then stop, because the
    /// log no longer has the entries that led to the current state.
    pub fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        self.machine.install(meta)?;
        self.at = meta.clone();
        self.checkpointed = meta.slot;
        (self.unsaved_since, self.has_new_commands, self.logged_bytes) = (None, false, 0);
        (self.running, self.postponed, self.is_postponed) = (None, None, false);
        Ok(())
    }
}

/// A job that writes nothing. A mutant, which is a deliberate bug for tests, runs this job instead
/// of a checkpoint.
#[derive(Debug)]
struct NotWritten;

impl Job for NotWritten {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Ok(())
    }
}

/// Whether there is exactly one reply for each command with a waiting client, in the order of the
/// commands.
fn has_one_reply_each(
    entries: &[Entry],
    waits: &dyn Fn(ProposalId) -> bool,
    replies: &[(ProposalId, Bytes)],
) -> bool {
    let awaited = entries
        .iter()
        .filter(|entry| entry.kind != Kind::Config && !entry.id.is_none() && waits(entry.id));
    awaited.map(|entry| entry.id).eq(replies.iter().map(|(id, _)| *id))
}

/// Corrects `replies[told..]`, so that each entry with a waiting client has exactly one reply:
///
/// - Keeps the first reply of each such entry, or adds an empty reply if there is none.
/// - Drops all other replies. An extra reply could reach a client before the client's command is
///   applied.
fn keep_first_replies(
    entries: &[Entry],
    waits: &dyn Fn(ProposalId) -> bool,
    replies: &mut Replies,
    told: usize,
) {
    let mut found: BTreeMap<ProposalId, Bytes> = BTreeMap::new();
    for (id, reply) in replies.drain(told..) {
        found.entry(id).or_insert(reply);
    }
    let awaited = entries.iter().map(|entry| entry.id).filter(|id| !id.is_none() && waits(*id));
    replies.extend(awaited.map(|id| (id, found.remove(&id).unwrap_or_default())));
}

#[cfg(test)]
mod tests;
