//! Keeps the memory and the log of a group within its share: starts checkpoints, cuts the log, and
//! unloads data.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_consensus::{Slot, Time};
use conclave_fair::{Account, Memory, Reservation};
use conclave_storage::Job;

use super::{ApplyResults, Applying};
use crate::{
    CheckpointOutcome, GroupEnd, HostInput, Length,
    share::Share,
    shell::{
        checkpoint, clock,
        shared::{Shared, ShellInput},
        upkeep::{Chore, UpkeepInput},
    },
};

/// A group regularly gets a turn to unload its data. The group counts as idle after
/// this many turns without new work. A state machine needs up to two turns to unload its data.
const IDLE_TURNS: u32 = 3;
/// An idle group asks the host to shorten its log, and repeats the request after this many
/// unloading turns. The host ignores the request while a node of the group is down.
const CUT_TURNS: u32 = 32;
/// Number of entries that an idle group keeps in its log. A group with fewer entries keeps its
/// whole log, so its new replicas need no snapshot.
const IDLE_ENTRIES: u64 = 128;

/// Maximum size of the entries that a group keeps in its log after a checkpoint.
const LOG_BYTES_MAX: usize = 64 << 20;
/// Maximum size of an idle group's log. The log copies such a rest out of its old segments.
const IDLE_LOG_BYTES: usize = 1 << 20;
/// Time without work and without unsaved changes after which [`IDLE_LOG_BYTES`] applies.
const IDLE_LOG_AFTER: Duration = Duration::from_secs(30);
/// It takes long to drop an index of this size, so only one thread at a time does it.
const LARGE_INDEX_BYTES: usize = 4 << 20;
/// A smaller growth of the index counts only at the next chore.
const KEYS_STEP_BYTES: usize = 64 << 10;
/// A checkpoint up to this size is short work.
const SHORT_CHECKPOINT_BYTES: usize = 256 << 10;
/// A checkpoint up to this size is at most medium work.
const MEDIUM_CHECKPOINT_BYTES: usize = 4 << 20;

/// The memory and the log space that a group uses.
#[derive(Debug)]
pub(super) struct Usage {
    unsaved: Share,
    cache: Reservation,
    keys: Reservation,
    log: Share,
    /// The number of turns for unloading since the group last had work or unsaved changes.
    idle_turns: u32,
    /// The time of the next check of an idle group's log. `None` while the group is busy.
    idle_cut_at: Option<Time>,
}

impl Usage {
    pub(super) fn new(shared: &Shared, account: &Account) -> Self {
        Self {
            unsaved: shared.unsaved_space.share_in(account, Memory::Unsaved),
            cache: account.count(Memory::Cache, 0),
            keys: account.count(Memory::Keys, 0),
            log: shared.log_space.share(),
            idle_turns: 0,
            idle_cut_at: None,
        }
    }
}

impl Applying {
    pub(super) fn note_work(&mut self, shared: &Shared) {
        (self.usage.idle_turns, self.usage.idle_cut_at) = (0, None);
        shared.set_watched(&self.group, true);
    }

    pub(super) fn do_chore(&mut self, shared: &Shared, chore: Chore, results: &mut ApplyResults) {
        let now = clock::now();
        match chore {
            Chore::Check => {}
            Chore::ShrinkCache => self.applier.machine().shrink_cache(),
            Chore::Checkpoint => {
                if let Some(job) = self.applier.checkpoint() {
                    self.start_checkpoint(shared, job);
                }
            }
            Chore::UnloadEarly => self.unload(shared),
            Chore::Unload => {
                self.unload(shared);
                self.count_idle_turn(shared, results);
            }
        }
        self.checkpoint_if_due(shared, now);
        let (Usage { cache, keys, .. }, machine) = (&mut self.usage, self.applier.machine());
        let before = cache.bytes() + keys.bytes();
        cache.resize(machine.cached_bytes());
        keys.resize(machine.index_bytes());
        if chore != Chore::Check && cache.bytes() + keys.bytes() < before {
            shared.upkeep.push(UpkeepInput::MemoryFreed);
        }
        let is_idle = self.applier.needs_no_checkpoint();
        shared.set_watched(&self.group, !is_idle);
        if is_idle && *self.usage.idle_cut_at.get_or_insert(now.after(IDLE_LOG_AFTER)) <= now {
            self.cut_idle_log(shared, now, results);
        }
    }

    fn unload(&mut self, shared: &Shared) {
        if self.usage.keys.bytes() < LARGE_INDEX_BYTES {
            self.applier.unload();
        } else if let Some(_alone) = shared.unloading.try_lock() {
            self.applier.unload();
        }
    }

    fn count_idle_turn(&mut self, shared: &Shared, results: &mut ApplyResults) {
        let turns = &mut self.usage.idle_turns;
        *turns = if self.applier.needs_no_checkpoint() { turns.saturating_add(1) } else { 0 };
        let applied = self.applier.applied().0;
        if *turns % CUT_TURNS == IDLE_TURNS && applied > IDLE_ENTRIES {
            let below = Slot(applied - IDLE_ENTRIES + 1);
            results.inputs.push(ShellInput::CutIdleLog { group: self.group.id, below });
        }
        if *turns == IDLE_TURNS {
            shared.upkeep.push(UpkeepInput::MemoryFreed);
        }
    }

    fn cut_idle_log(&mut self, shared: &Shared, now: Time, results: &mut ApplyResults) {
        let group = self.group.id;
        let (bytes, below) = shared.log().newest_within(group, IDLE_LOG_BYTES);
        if let Some(below) = below {
            // The host refuses the cut while a node of the group is down, so check again later.
            results.inputs.push(ShellInput::CutIdleLog { group, below });
            self.usage.idle_cut_at = Some(now.after(IDLE_LOG_AFTER));
            // The log always keeps its last entry, which can exceed the limit. So count what an
            // earlier cut has left.
            self.usage.log.set(shared.log().newest_within(group, self.usage.log.bytes()).0);
        } else {
            self.usage.log.set(bytes);
            self.usage.idle_cut_at = Some(Time(u64::MAX));
        }
    }

    /// Cuts the log to half of the space that the other groups leave, or further on a full disk.
    fn cut_log(&mut self, shared: &Shared, results: &mut ApplyResults) {
        let (group, share) = (self.group.id, &mut self.usage.log);
        share.set(0);
        let bytes_max = LOG_BYTES_MAX.min(share.allowance() / 2);
        let (bytes, below) = shared.log().newest_within(group, bytes_max);
        share.set(bytes);
        let below = below.max(shared.log().wanted_cut(group));
        results.inputs.extend(below.map(|below| ShellInput::CutLog { group, below }));
    }

    pub(super) fn checkpoint_if_due(&mut self, shared: &Shared, now: Time) {
        self.count_unsaved();
        self.save_large(shared);
        // A new checkpoint would only delay the installation that replaces it.
        if !self.applier.installs_next()
            && let Some(job) = self.applier.due_checkpoint(now)
        {
            self.start_checkpoint(shared, job);
        }
    }

    fn count_unsaved(&mut self) {
        // A fast writer adds many megabytes of keys between two chores.
        let keys_bytes = self.applier.machine().index_bytes();
        if keys_bytes > self.usage.keys.bytes() + KEYS_STEP_BYTES {
            self.usage.keys.resize(keys_bytes);
        }
        self.usage.unsaved.set_roughly(self.applier.pending_bytes());
        self.applier.allow_pending(self.usage.unsaved.allowance());
    }

    pub(super) fn start_checkpoint(&mut self, shared: &Shared, job: Box<dyn Job>) {
        let bytes = self.usage.unsaved.bytes();
        let length = if bytes > MEDIUM_CHECKPOINT_BYTES {
            Length::Long
        } else if bytes > SHORT_CHECKPOINT_BYTES || self.applier.machine().needs_checkpoint() {
            Length::Medium
        } else {
            Length::Short
        };
        self.is_checkpointing = true;
        checkpoint::add(shared, Arc::clone(&self.group), job, length, bytes);
    }

    pub(super) fn end_checkpoint(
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
                    self.cut_log(shared, results);
                }
                self.count_postponed(shared);
                self.checkpoint_if_due(shared, clock::now());
            }
            Some(CheckpointOutcome::Postponed(job)) => {
                self.applier.postpone(job, clock::now());
                self.count_postponed(shared);
            }
            Some(CheckpointOutcome::Failed(source)) => self.fail(results, GroupEnd::State(source)),
            None => self.fail(results, GroupEnd::Panicked("checkpoint")),
        }
    }

    /// Updates the number of groups whose checkpoint waits for free space.
    pub(super) fn count_postponed(&mut self, shared: &Shared) {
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
}
