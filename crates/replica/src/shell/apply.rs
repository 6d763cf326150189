//! Runs the `apply` thread, which owns the state machines and applies entries to them.

use std::{
    sync::{Arc, atomic::Ordering, mpsc::SyncSender},
    time::Duration,
};

use conclave_consensus::{Entry, GroupId, Mark, Slot, SnapshotMeta, Time};
use conclave_storage::{Replies, SnapshotSink, SnapshotSource, StateError, scheduling};

use super::{
    Fatal, GroupEnd,
    catchup::CatchupJob,
    checkpoint::{CheckpointInput, CheckpointJob},
    clock,
    ending::Ending,
    group::Group,
    shared::{Shared, ShellInput},
};
use crate::{
    Applier, ApplyWork, CheckpointOutcome, HostInput,
    groups::Groups,
    isolation::{self, IsolatedTransfer},
};

#[derive(Debug)]
pub(super) enum ApplyJob {
    Add {
        group: Arc<Group>,
        applier: Box<Applier>,
    },
    /// The host no longer runs the group. There will be no further work for the group.
    End(Ending),
    Work {
        group: GroupId,
        work: ApplyWork,
    },
    /// This node's replica was removed, and the other replicas no longer need it.
    Released(GroupId),
    /// The catch-up thread has loaded the data of a group, or has failed to do so.
    Loaded {
        group: GroupId,
        failure: Option<GroupEnd>,
    },
    CheckpointEnded {
        group: GroupId,
        /// `None` if the job has panicked.
        outcome: Option<CheckpointOutcome>,
    },
    Snapshot {
        group: GroupId,
        answer: SyncSender<Option<Box<dyn SnapshotSource>>>,
    },
    Receive {
        group: GroupId,
        generation: u64,
        answer: SyncSender<Result<Box<dyn SnapshotSink>, StateError>>,
    },
}

/// Interval at which the thread looks for due checkpoints and for data to unload. Without this
/// check, idle groups would get no checkpoints.
const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// Maximum time for which one group applies entries before the next group gets a turn. This keeps a
/// group with many or slow entries from delaying the other groups for long.
const TURN_MAX: Duration = Duration::from_micros(500);
/// Each time the thread has applied this many entries, it checks whether it must switch to another
/// group.
const ENTRIES_PER_PART: usize = 32;

/// Number of applied entries after which the thread reports the results of all groups. Reporting in
/// batches is cheap: a report wakes each receiver only once, even if the report contains many
/// results.
const ENTRIES_PER_REPORT: usize = 128;

/// A group regularly gets a turn to [unload](Unloading) its data. The group counts as idle after
/// this many turns without new work. A state machine needs up to two turns to unload its data.
const IDLE_TURNS: u32 = 3;
/// An idle group asks the host to shorten its log, and repeats the request after this many
/// unloading turns. The host ignores the request while a node of the group is down.
const CUT_TURNS: u32 = 32;
/// Number of entries that an idle group keeps in its log. A group with fewer entries keeps its
/// whole log, so its new replicas need no snapshot.
const IDLE_ENTRIES: u64 = 128;

/// Results that the thread will report together: replies for clients, and inputs for the host.
#[derive(Default)]
struct ApplyResults {
    replies: Replies,
    /// The first `valid_replies` elements of `replies` belong to completely applied entries. If a
    /// state machine panics, the thread drops the remaining elements.
    valid_replies: usize,
    inputs: Vec<ShellInput>,
    entries: usize,
    /// The paused groups, and the time at which each group continues.
    resting: Vec<(GroupId, Time)>,
}

impl ApplyResults {
    fn report(&mut self, shared: &Shared) {
        (self.entries, self.valid_replies) = (0, 0);
        shared.waiters.answer(&mut self.replies);
        let is_applied =
            |input: &ShellInput| matches!(input, ShellInput::Host(HostInput::Applied { .. }));
        let all_applied = self.inputs.iter().all(is_applied);
        // The order of these steps prevents a lost wake-up. This thread first adds the inputs to
        // the mailbox, and then reads `applies_awaited`. The host's task first stores
        // `applies_awaited`, and then checks the mailbox. So either the task finds the inputs, or
        // `urgent` sees the new value.
        let urgent = || !all_applied || shared.applies_awaited.load(Ordering::Relaxed);
        shared.inbox.push_all_ringing_if(&mut self.inputs, urgent);
    }

    /// The time until the first paused group continues, but at most [`SWEEP_EVERY`].
    fn wait(&self) -> Duration {
        let rests = self.resting.iter().map(|(_, until)| until.since(clock::now()));
        rests.fold(SWEEP_EVERY, Duration::min)
    }

    fn end(&mut self, group: &Arc<Group>, why: GroupEnd) {
        self.inputs.push(ShellInput::End { group: Arc::clone(group), why });
    }
}

/// The data of one group in the apply thread.
struct Applying {
    group: Arc<Group>,
    applier: Box<Applier>,
    /// Whether [`Shared::checkpoints_postponed`] counts this group.
    is_counted: bool,
    /// Whether the checkpoint thread has a job of this group.
    is_checkpointing: bool,
    /// Whether the group has failed, so that nothing more is applied.
    has_failed: bool,
    /// Whether the group is paused, because its checkpoint is slow or the other groups need a turn.
    is_resting: bool,
    /// Whether the group waits for the catch-up thread to load the group's data. Meanwhile, the
    /// group applies nothing.
    is_loading: bool,
    /// Whether the thread looks for due checkpoints of this group.
    is_watched: bool,
    /// Whether this replica was removed and the other replicas no longer need it. Under
    /// Multi-Paxos, a removed replica may be the only one that knows that its removal is chosen. So
    /// the others may still need it for some time.
    is_released: bool,
    /// The number of turns that `Unloading` has given the group since the group last had work or
    /// unsaved changes.
    idle_turns: u32,
    /// Set if the group must end. The group ends only after its running checkpoint has finished.
    ending: Option<Ending>,
}

/// Lets the groups unload unused data, one group after the other. Each group gets one turn in each
/// period.
struct Unloading {
    period: Duration,
    began: Time,
    /// The number of groups that have already had their turn in this period.
    done: usize,
    /// Whether a group has become idle in this period.
    has_freed: bool,
}

impl Unloading {
    fn proceed(
        &mut self,
        shared: &Shared,
        now: Time,
        groups: &mut Groups<Applying>,
        results: &mut ApplyResults,
    ) {
        let share = now.since(self.began).div_duration_f64(self.period).min(1.0);
        let due = (groups.len() as f64 * share) as usize;
        for (_, of) in groups.iter_mut().take(due).skip(self.done) {
            if of.group.is_isolated {
                of.run(results, |of, results| self.has_freed |= of.unload(results));
            }
        }
        self.done = due;
        if share >= 1.0 {
            (self.began, self.done) = (now, 0);
            if std::mem::take(&mut self.has_freed) {
                shared.checkpoints.push(CheckpointInput::MemoryFreed);
            }
        }
    }
}

pub(super) fn run(
    shared: &Arc<Shared>,
    appliers: Vec<(GroupId, Applier)>,
    unload_after: Option<Duration>,
) {
    let (mut jobs, mut results) = (Vec::new(), ApplyResults::default());
    // Groups that must end, and that have no running checkpoint.
    let mut ended = Vec::new();
    let mut groups: Groups<Applying> = Groups::default();
    // Groups that may need a checkpoint.
    let mut watched = Vec::new();
    let mut unloading = unload_after.map(|period| Unloading {
        period,
        began: clock::now(),
        done: 0,
        has_freed: false,
    });
    for (id, applier) in appliers {
        let Some(group) = shared.groups.read(id, Arc::clone) else { continue };
        groups.insert(id, Applying::new(group, Box::new(applier), &mut results));
        watched.push(id);
    }
    results.report(shared);
    let mut swept = clock::now();
    while shared.applies.take(Some(results.wait()), &mut jobs) {
        scheduling::on_wakeup();
        for job in jobs.drain(..) {
            match job {
                ApplyJob::Add { group, applier } => {
                    watched.push(group.id);
                    groups.insert(group.id, Applying::new(group, applier, &mut results));
                }
                ApplyJob::End(ending) => {
                    let Some(of) = groups.get_mut(ending.group.id) else { continue };
                    if !of.is_checkpointing {
                        ended.push(ending.group.id);
                    }
                    of.ending = Some(ending);
                }
                ApplyJob::Work { group, work } => {
                    let Some(of) = groups.get_mut(group) else { continue };
                    of.idle_turns = 0;
                    if !std::mem::replace(&mut of.is_watched, true) {
                        watched.push(group);
                    }
                    of.run(&mut results, |of, results| {
                        of.applier.add(work);
                        of.proceed(shared, results);
                    });
                }
                ApplyJob::Released(group) => {
                    let Some(of) = groups.get_mut(group) else { continue };
                    of.is_released = true;
                    of.end_if_removed(&mut results);
                }
                ApplyJob::Loaded { group, failure } => {
                    let Some(of) = groups.get_mut(group) else { continue };
                    of.is_loading = false;
                    of.run(&mut results, |of, results| match failure {
                        Some(why) => of.fail(results, why),
                        None => of.proceed(shared, results),
                    });
                }
                ApplyJob::CheckpointEnded { group, outcome } => {
                    let Some(of) = groups.get_mut(group) else { continue };
                    of.is_checkpointing = false;
                    if of.ending.is_some() {
                        ended.push(group);
                    }
                    of.run(&mut results, |of, results| of.end_checkpoint(shared, outcome, results));
                }
                // Sending fails only if the catch-up thread no longer waits for the answer.
                ApplyJob::Snapshot { group, answer } => {
                    let _ = answer.send(groups.get(group).and_then(Applying::snapshot));
                }
                ApplyJob::Receive { group, generation, answer } => {
                    if let Some(sink) = groups.get(group).and_then(|of| of.receive(generation)) {
                        let _ = answer.send(sink);
                    }
                }
            }
        }
        if !results.resting.is_empty() {
            let now = clock::now();
            let rested = results.resting.extract_if(.., |(_, until)| *until <= now);
            for (group, _) in rested.collect::<Vec<_>>() {
                let Some(of) = groups.get_mut(group) else { continue };
                of.is_resting = false;
                of.run(&mut results, |of, results| of.proceed(shared, results));
            }
        }
        results.report(shared);
        for group in ended.drain(..) {
            if let Some(of) = groups.remove(group) {
                of.end(shared);
            }
        }
        let now = clock::now();
        if now.since(swept) >= SWEEP_EVERY {
            swept = now;
            watched.retain(|group| {
                let Some(of) = groups.get_mut(*group) else { return false };
                of.run(&mut results, |of, _| of.start_checkpoint(shared));
                of.is_watched = of.is_usable() && !of.applier.needs_no_checkpoint();
                of.is_watched
            });
            if let Some(unloading) = &mut unloading {
                unloading.proceed(shared, now, &mut groups, &mut results);
            }
        }
    }
    shared.checkpoints.close();
}

impl Applying {
    fn new(group: Arc<Group>, applier: Box<Applier>, results: &mut ApplyResults) -> Self {
        let of = Self {
            group,
            applier,
            is_counted: false,
            is_checkpointing: false,
            has_failed: false,
            is_resting: false,
            is_loading: false,
            is_watched: true,
            is_released: false,
            idle_turns: 0,
            ending: None,
        };
        of.end_if_removed(results);
        of
    }

    /// Publishes the applied membership. Ends the group if this node's replica was removed and the
    /// other replicas no longer need it.
    fn end_if_removed(&self, results: &mut ApplyResults) {
        let membership = self.applier.membership();
        // Raft does not number memberships, so its `number` is always 0. Under Raft, a removed
        // replica can end as soon as it has applied its removal.
        let is_released = self.is_released || membership.number == 0;
        if self.group.publish_membership(membership) && is_released {
            results.end(&self.group, GroupEnd::Removed);
        }
    }

    /// Does work for the group. Does nothing if the group has failed or is ending. If the group is
    /// [isolated](crate::isolation) and this work panics, only this group fails.
    fn run(&mut self, results: &mut ApplyResults, work: impl FnOnce(&mut Self, &mut ApplyResults)) {
        if !self.is_usable() {
            return;
        }
        if isolation::run(self.group.is_isolated, || work(self, results)).is_none() {
            results.replies.truncate(results.valid_replies);
            self.fail(results, GroupEnd::Panicked("state machine"));
        }
    }

    /// Lets the state machine unload its data. If the group is idle, also asks for a shorter log.
    /// Returns whether the group has just become idle.
    fn unload(&mut self, results: &mut ApplyResults) -> bool {
        self.applier.unload();
        self.idle_turns =
            if self.applier.needs_no_checkpoint() { self.idle_turns.saturating_add(1) } else { 0 };
        let applied = self.applier.applied().0;
        if self.idle_turns % CUT_TURNS == IDLE_TURNS && applied > IDLE_ENTRIES {
            let below = Slot(applied - IDLE_ENTRIES + 1);
            results.inputs.push(ShellInput::CutIdleLog { group: self.group.id, below });
        }
        self.idle_turns == IDLE_TURNS
    }

    fn is_usable(&self) -> bool {
        !self.has_failed && self.ending.is_none()
    }

    fn fail(&mut self, results: &mut ApplyResults, why: GroupEnd) {
        self.has_failed = true;
        results.end(&self.group, why);
    }

    /// Passes the state machine to the catch-up thread, because dropping a large state takes time.
    fn end(self, shared: &Shared) {
        if self.is_counted {
            shared.checkpoints_postponed.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(ending) = self.ending {
            shared.catchups.push(CatchupJob::End { ending, applier: self.applier });
        }
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        if !self.group.is_isolated {
            return self.applier.snapshot();
        }
        let open = || self.applier.snapshot();
        let source = if self.is_usable() { isolation::run(true, open).flatten() } else { None };
        Some(Box::new(IsolatedTransfer(source?)))
    }

    /// Returns a sink that stores an arriving snapshot, or `None` if the group has failed or is
    /// ending.
    fn receive(&self, generation: u64) -> Option<Result<Box<dyn SnapshotSink>, StateError>> {
        if !self.group.is_isolated {
            return Some(self.applier.receive(generation));
        }
        let open = || self.applier.receive(generation);
        let sink = if self.is_usable() { isolation::run(true, open) } else { None };
        Some(sink?.map(|sink| Box::new(IsolatedTransfer(sink)) as Box<dyn SnapshotSink>))
    }

    /// Does pending work until no work is left or the group must wait.
    fn proceed(&mut self, shared: &Shared, results: &mut ApplyResults) {
        let is_alone = shared.has_one_group();
        let (began, entries_max) =
            (clock::now(), if is_alone { usize::MAX } else { ENTRIES_PER_PART });
        while !self.is_resting
            && !self.awaits_data(shared)
            && let Some((work, delay)) = self.applier.next_part(entries_max)
        {
            if !delay.is_zero() && is_alone {
                std::thread::sleep(delay);
            } else if !delay.is_zero() {
                // Pause only this group. The thread must not sleep, because it also works for the
                // other groups.
                self.is_resting = true;
                results.resting.push((self.group.id, clock::now().after(delay)));
            }
            match work {
                ApplyWork::Entries(entries) => self.apply(shared, &entries, results),
                ApplyWork::Install { mark, meta } => self.install(shared, mark, &meta, results),
            }
            if !is_alone
                && !self.is_resting
                && self.applier.has_work()
                && clock::now().since(began) >= TURN_MAX
            {
                // Let the other groups apply their entries first.
                self.is_resting = true;
                results.resting.push((self.group.id, clock::now()));
            }
        }
    }

    /// Whether the group must wait until the catch-up thread has loaded the group's data. Also
    /// starts the loading if necessary.
    fn awaits_data(&mut self, shared: &Shared) -> bool {
        if !self.is_loading
            && self.group.is_isolated
            && let Some(job) = self.applier.load()
        {
            self.is_loading = true;
            shared.catchups.push(CatchupJob::Load { group: self.group.id, job });
        }
        self.is_loading
    }

    fn apply(&mut self, shared: &Shared, entries: &[Entry], results: &mut ApplyResults) {
        let Self { group, applier, .. } = self;
        let changed =
            applier.apply(entries, &|id| shared.waiters.is_ours(id), &mut results.replies);
        results.entries += entries.len();
        results.valid_replies = results.replies.len();
        // Publish the membership before the replies, because a client can read the membership as
        // soon as it has a reply.
        let removed = changed && group.publish_membership(applier.membership());
        let slot = applier.applied();
        group.gate.applied(slot);
        results.inputs.push(ShellInput::Host(HostInput::Applied { group: group.id, slot }));
        if removed {
            self.end_if_removed(results);
        }
        if results.entries >= ENTRIES_PER_REPORT {
            results.report(shared);
        }
        self.start_checkpoint(shared);
    }

    fn start_checkpoint(&mut self, shared: &Shared) {
        if let Some(job) = self.applier.due_checkpoint(clock::now()) {
            self.is_checkpointing = true;
            let job = CheckpointJob { group: Arc::clone(&self.group), job };
            shared.checkpoints.push(CheckpointInput::Write(job));
        }
    }

    fn end_checkpoint(
        &mut self,
        shared: &Shared,
        outcome: Option<CheckpointOutcome>,
        results: &mut ApplyResults,
    ) {
        let group = self.group.id;
        match outcome {
            Some(CheckpointOutcome::Durable) => {
                if let Some(meta) = self.applier.checkpointed() {
                    tracing::debug!(%group, slot = %meta.slot, "checkpoint is durable");
                    let checkpointed = HostInput::Checkpointed { group, meta };
                    results.inputs.push(ShellInput::Host(checkpointed));
                    let cut = shared.log().wanted_cut(group);
                    results.inputs.extend(cut.map(|below| ShellInput::CutLog { group, below }));
                }
                self.count_postponed(shared);
                self.proceed(shared, results);
                self.start_checkpoint(shared);
            }
            Some(CheckpointOutcome::Postponed(job)) => {
                self.applier.postpone(job, clock::now());
                self.count_postponed(shared);
                // Continue with the work that had to wait for the end of this checkpoint.
                self.proceed(shared, results);
            }
            Some(CheckpointOutcome::Failed(source)) => self.fail(results, GroupEnd::State(source)),
            None => self.fail(results, GroupEnd::Panicked("checkpoint")),
        }
    }

    /// Updates the number of groups whose checkpoint waits for free space.
    fn count_postponed(&mut self, shared: &Shared) {
        let is_postponed = self.applier.is_postponed();
        if std::mem::replace(&mut self.is_counted, is_postponed) == is_postponed {
            return;
        }
        if is_postponed {
            shared.checkpoints_postponed.fetch_add(1, Ordering::Relaxed);
        } else {
            shared.checkpoints_postponed.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn install(
        &mut self,
        shared: &Shared,
        mark: Mark,
        meta: &SnapshotMeta,
        results: &mut ApplyResults,
    ) {
        let group = self.group.id;
        match self.applier.install(meta) {
            Ok(()) => {}
            Err(source) if self.group.is_isolated => {
                return self.fail(results, GroupEnd::State(source));
            }
            Err(source) => return shared.halt(Fatal::State { group, source }),
        }
        tracing::info!(%group, slot = %meta.slot, "snapshot installed");
        self.group.gate.applied(meta.slot);
        self.count_postponed(shared);
        results.inputs.push(ShellInput::Host(HostInput::Installed { group, mark }));
        self.end_if_removed(results);
    }
}
