//! Runs the `apply` threads. In its turn, a group handles its jobs and applies some entries.

mod large;
mod progress;
mod snapshots;
mod space;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_consensus::{Entries, Time};
use conclave_platform::thread::{Work, charge};
use conclave_storage::{Replies, scheduling};

use self::{large::LargeEntry, snapshots::Arriving, space::Usage};
use super::{
    GroupEnd,
    catchup::CatchupJob,
    clock,
    ending::Ending,
    group::Group,
    pool::Next,
    shared::{Shared, ShellInput},
    upkeep::{Chore, UpkeepInput},
    window,
};
use crate::{
    Applier, ApplyWork, ArrivedPiece, CheckpointOutcome, HostInput, Length, Turn, isolation,
    pace::ApplyPace,
};

pub(super) const THREADS: usize = 8;

/// After this time, a group starts no further work in its turn.
const TURN_MAX: Duration = Duration::from_micros(500);
/// Maximum number of entries that a group applies before it checks whether its turn is over.
const ENTRIES_PER_PART: usize = 32;
/// Number of applied entries after which a turn reports its results. A report wakes each receiver
/// only once, even if it contains many results.
const ENTRIES_PER_REPORT: usize = 128;

#[derive(Debug)]
pub(super) enum ApplyJob {
    Work(ApplyWork),
    /// The host no longer runs the group. There will be no further work for the group.
    End(Ending),
    /// This node's replica was removed, and the other replicas no longer need it.
    Released,
    /// The group's pause is over.
    Rested,
    /// The outcome is `None` if the job has panicked.
    CheckpointEnded(Option<CheckpointOutcome>),
    /// The catch-up thread needs the last checkpoint for another replica.
    OpenSnapshot,
    StorePiece(ArrivedPiece),
    ForgetFetch(u64),
    Chore(Chore),
}

/// Results that the thread will report together: replies for clients, and inputs for the host.
#[derive(Default)]
struct ApplyResults {
    replies: Replies,
    /// The first `valid_replies` elements of `replies` belong to completely applied entries. If a
    /// state machine panics, the thread drops the remaining elements.
    valid_replies: usize,
    inputs: Vec<ShellInput>,
    entries: usize,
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

    fn end(&mut self, group: &Arc<Group>, why: GroupEnd) {
        self.inputs.push(ShellInput::End { group: Arc::clone(group), why });
    }
}

/// The data that a thread owns during the turn of a group.
#[derive(Debug)]
pub(super) struct Applying {
    group: Arc<Group>,
    /// This field is dropped before the applier, whose state it uses.
    arriving: Arriving,
    applier: Box<Applier>,
    usage: Usage,
    pace: ApplyPace,
    /// Whether the other nodes have a [report](super::reach) that this replica is behind.
    reported: Option<progress::Reported>,
    large: LargeEntry,
    last_large: Option<Time>,
    /// The measured lengths of the last two parts. They correct estimates that are too low. One
    /// slow part proves nothing, because the thread may have waited for a CPU core.
    measured: [Length; 2],
    /// Whether [`Shared::checkpoints_postponed`] counts this group.
    is_counted: bool,
    /// Whether the checkpoint threads have a job of this group.
    is_checkpointing: bool,
    /// Whether the group has failed, so that nothing more is applied.
    has_failed: bool,
    /// Whether the group is paused, because its checkpoint is slow.
    is_resting: bool,
    /// Whether this replica was removed and the other replicas no longer need it. Under
    /// Multi-Paxos, a removed replica may be the only one that knows that its removal is chosen. So
    /// the others may still need it for some time.
    is_released: bool,
    /// Set if the group must end. The group ends only after its running checkpoint has finished.
    ending: Option<Ending>,
}

/// Passes a group to the apply threads.
pub(super) fn add(shared: &Shared, group: Arc<Group>, applier: Box<Applier>) {
    let of = Applying {
        usage: Usage::new(shared, &group.account),
        group: Arc::clone(&group),
        pace: ApplyPace::new(),
        reported: None,
        large: LargeEntry::None,
        last_large: None,
        arriving: Arriving::default(),
        applier,
        measured: [Length::Short; 2],
        is_counted: false,
        is_checkpointing: false,
        has_failed: false,
        is_resting: false,
        is_released: false,
        ending: None,
    };
    let mut results = ApplyResults::default();
    of.end_if_removed(&mut results);
    shared.set_watched(&group, true);
    shared.applies.add(group, Box::new(of));
    results.report(shared);
}

pub(super) fn run(shared: &Shared, thread: usize) {
    let mut results = ApplyResults::default();
    shared.applies.run(
        thread,
        |turn, group, jobs| {
            scheduling::on_wakeup();
            jobs.drain(..).for_each(|job| group.handle(shared, job, &mut results));
            let next =
                group.run(&mut results, |group, results| group.proceed(shared, turn, results));
            if !group.is_usable() {
                group.end_large_turn(shared);
            }
            // The group's next turn can run on another thread, and must not overtake these results.
            results.report(shared);
            match next.flatten() {
                _ if group.ending.is_some() && !group.is_checkpointing => Next::Leave,
                Some(length) if !shared.applies.is_closed() => Next::Work(length),
                _ => Next::Sleep,
            }
        },
        |group| group.end(shared),
    );
}

impl Applying {
    fn handle(&mut self, shared: &Shared, job: ApplyJob, results: &mut ApplyResults) {
        match job {
            ApplyJob::Work(_) if !self.is_usable() => {}
            ApplyJob::Work(work) => {
                self.note_work(shared);
                self.applier.add(work);
            }
            ApplyJob::End(ending) => self.ending = Some(ending),
            ApplyJob::Released => {
                self.is_released = true;
                self.end_if_removed(results);
            }
            ApplyJob::Rested => self.is_resting = false,
            ApplyJob::CheckpointEnded(outcome) => {
                self.is_checkpointing = false;
                self.run(results, |group, results| group.end_checkpoint(shared, outcome, results));
            }
            ApplyJob::OpenSnapshot => {
                let (group, source) = (self.group.id, self.snapshot());
                shared.catchups.push(CatchupJob::Opened { group, source });
            }
            ApplyJob::StorePiece(piece) => self.arriving.add(piece),
            ApplyJob::ForgetFetch(fetch) => {
                self.run(results, |group, _| group.arriving.forget(fetch));
            }
            ApplyJob::Chore(chore) => {
                self.run(results, |group, results| group.do_chore(shared, chore, results));
            }
        }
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
    fn run<T>(
        &mut self,
        results: &mut ApplyResults,
        work: impl FnOnce(&mut Self, &mut ApplyResults) -> T,
    ) -> Option<T> {
        if !self.is_usable() {
            return None;
        }
        let result = isolation::run(self.group.is_isolated, || work(self, results));
        if result.is_none() {
            results.replies.truncate(results.valid_replies);
            self.fail(results, GroupEnd::Panicked("state machine"));
        }
        result
    }

    fn is_usable(&self) -> bool {
        !self.has_failed && self.ending.is_none()
    }

    fn fail(&mut self, results: &mut ApplyResults, why: GroupEnd) {
        self.has_failed = true;
        results.end(&self.group, why);
    }

    /// Passes the state machine to the catch-up thread, because dropping a large state takes time.
    fn end(mut self: Box<Self>, shared: &Shared) {
        if self.is_counted {
            shared.checkpoints_postponed.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(ending) = self.ending.take() {
            shared.catchups.push(CatchupJob::End { ending, state: self });
        }
    }

    /// Does the work that fits into the turn. Returns the length of the next work, or `None` if the
    /// group has no work or must wait for a job.
    fn proceed(
        &mut self,
        shared: &Shared,
        turn: &Turn,
        results: &mut ApplyResults,
    ) -> Option<Length> {
        let has_one_group = shared.has_one_group();
        let began = clock::now();
        let mut now = began;
        if self.applier.has_work() {
            self.pace.begin(began);
        }
        while self.is_usable() {
            let is_over = !has_one_group && now.since(began) >= TURN_MAX;
            let must_wait = |length| is_over || length > turn.length_max;
            if let Some(length) = self.arriving.next_length() {
                if must_wait(length) {
                    return Some(length);
                }
                self.store_piece(results);
                results.report(shared);
            } else if self.is_resting || !self.applier.has_work() || self.waits_for_large(shared) {
                break;
            } else if self.group.is_isolated
                && let Some(job) = self.applier.load()
            {
                let length = Length::of(job.cost());
                if must_wait(length) {
                    return Some(length);
                }
                if let Err(source) = job.run() {
                    self.fail(results, GroupEnd::State(source));
                }
            } else {
                let (entries, length) = match self.large {
                    LargeEntry::Next => (1, Length::Long),
                    _ if has_one_group => (usize::MAX, Length::Short),
                    _ => self.plan(turn),
                };
                if must_wait(length) {
                    return Some(length);
                }
                let (work, delay) = self.applier.next_part(entries)?;
                if !delay.is_zero() && has_one_group {
                    conclave_platform::thread::sleep(delay);
                } else if !delay.is_zero() {
                    // The thread must not sleep, because it also works for the other groups.
                    self.is_resting = true;
                    shared.upkeep.push(UpkeepInput::Rest(now.after(delay), self.group.id));
                }
                match work {
                    ApplyWork::Entries(entries) => {
                        self.apply(shared, entries, now, results);
                        if let Some(observer) = &shared.observer {
                            observer.entries_applied(clock::now().since(now));
                        }
                    }
                    ApplyWork::Install { mark, meta } => self.install(shared, mark, &meta, results),
                }
            }
            now = clock::now();
        }
        None
    }

    /// The number of entries in the applier's next work, and the length of this work.
    fn plan(&self, turn: &Turn) -> (usize, Length) {
        if self.applier.installs_next() {
            return (0, self.arriving.whole_length());
        }
        let [earlier, last] = self.measured;
        let entries_max = if last == Length::Short { ENTRIES_PER_PART } else { 1 };
        let (entries, estimated) =
            self.applier.plan_part(entries_max, self.pace.work_max(), !turn.is_alone);
        (entries, estimated.max(earlier.min(last)))
    }

    fn apply(
        &mut self,
        shared: &Shared,
        mut entries: Entries,
        began: Time,
        results: &mut ApplyResults,
    ) {
        let (bytes_max, waits) = (self.entry_bytes_max(shared), |id| shared.waiters.awaits(id));
        let offered = entries.len();
        charge(Work::Apply, || entries.size_bytes());
        let changed =
            self.applier.apply_part(&mut entries, bytes_max, &waits, &mut results.replies);
        if entries.is_empty() && offered > 0 {
            return self.ask_for_large_turn(shared);
        }
        if self.large == LargeEntry::Next {
            self.large = LargeEntry::Unsaved(self.applier.applied());
        }
        let Self { group, applier, .. } = self;
        for entry in entries.iter() {
            if entry.payload.len() > window::SMALL_BYTES && shared.waiters.is_ours(entry.id) {
                group.window.release(entry.id);
            }
        }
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
        let now = clock::now();
        self.record_progress(shared, &entries, now);
        if results.entries >= ENTRIES_PER_REPORT {
            results.report(shared);
        }
        self.measured = [self.measured[1], Length::of(now.since(began))];
        self.checkpoint_if_due(shared, now);
    }
}
