//! Simulates the log, apply and checkpoint threads of a node.
//!
//! A real node has threads for each of these jobs. The simulator instead has a queue of work and
//! an event for each job. The event processes all queued work together, and passes the results to
//! the node's `Host`. As in the real threads, [`LogBatch`](conclave_replica::LogBatch) and
//! [`Applier`](conclave_replica::Applier) make the decisions.

use conclave_consensus::GroupId;
use conclave_replica::{ApplyWork, CheckpointOutcome, HostInput, Logged, Room};
use conclave_storage::{LogError, LogStore, StateError};

use super::{Context, Node, Running, Scenario};
use crate::{
    check::{Violation, check_pending_bytes},
    clock::{MS, SimTime},
};

/// Mean pause before the next attempt to write to a full disk.
pub(crate) const FULL_PAUSE: SimTime = 100 * MS;
/// Mean time that a slow disk adds to a sync.
const SLOW_SYNC: SimTime = 60 * MS;

impl<S: Scenario> Node<S> {
    /// Appends the queued operations to the log, but stops early if the disk is full. Starts a sync
    /// if an appended operation must be durable before the node can continue.
    pub(crate) fn start_log(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.syncing.is_some() || (life.logs.is_empty() && life.log_room == Room::Enough) {
            return Ok(());
        }
        let appended = life.log.try_append(life.logs.operations());
        // After an error, it is unknown how many operations reached the disk. So report all of them
        // to the checkers.
        let elements = appended.as_ref().map_or(usize::MAX, |appended| appended.elements);
        S::appended(self, context, elements)?;
        let Some(life) = &mut self.life else { return Ok(()) };
        let has_reserve = match appended {
            Ok(appended) => appended.has_reserve,
            Err(error) => return self.log_failed(context, &error),
        };
        let mut batch = life.logs.split_to(elements);
        let room = Room::after_write(life.logs.is_empty(), has_reserve);
        if !batch.must_sync() {
            self.logged(context, batch.finish())?;
            self.note_room(context, room);
            return Ok(());
        }
        life.syncing = Some(batch);
        if !self.hangs {
            let node = &context.options.node;
            let mean = if context.rng.chance(node.stall_ppm) {
                context.options.node.stall
            } else if context.now < self.slow_until {
                context.counters.yielding_syncs += u64::from(life.host.has_slow_disk());
                node.sync + SLOW_SYNC
            } else {
                node.sync
            };
            self.later(context, mean, Self::log_done);
        }
        self.note_room(context, room);
        Ok(())
    }

    /// Tells the node's `Host` how much free space the disks have. `of_log` is the state of the
    /// log's disk. If that disk is short of space, schedules another check by the log thread.
    fn note_room(&mut self, context: &mut Context<S>, of_log: Room) {
        let Some(life) = &mut self.life else { return };
        life.log_room = of_log;
        let looks_again = of_log != Room::Enough && !std::mem::replace(&mut life.looks_again, true);
        let room = of_log.with_checkpoint(life.groups.values().any(|of| of.applier.is_postponed()));
        if std::mem::replace(&mut life.room, room) != room {
            life.host.set_room(room);
            context.trace.note(context.now, self.id, "room", room as u64, 0);
            context.counters.full += u64::from(room != Room::Enough);
        }
        if looks_again {
            self.later(context, FULL_PAUSE, Self::log_again);
        }
    }

    fn log_again(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.looks_again = false;
        self.start_log(context)
    }

    pub(crate) fn log_done(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(mut batch) = life.syncing.take() else { return Ok(()) };
        match life.log.sync() {
            Ok(()) => {}
            // The disk is full and has not accepted all bytes of the batch. So the log thread
            // repeats the sync later.
            Err(LogError::Full) => {
                life.syncing = Some(batch);
                self.later(context, FULL_PAUSE, Self::log_done);
                self.note_room(context, Room::None);
                return Ok(());
            }
            Err(error) => return self.log_failed(context, &error),
        }
        let logged = batch.finish();
        S::synced(self, context, &logged);
        self.logged(context, logged)?;
        self.start_log(context)?;
        self.start_apply(context);
        Ok(())
    }

    /// Continues the work that had to wait for the log.
    fn logged(&mut self, context: &mut Context<S>, logged: Logged) -> Result<(), Violation> {
        let Logged { packets, marks, installs } = logged;
        for (group, work) in installs {
            if let Some(running) = self.running(group) {
                running.applies.push_back(work);
            }
        }
        self.send_all(context, packets)?;
        marks
            .into_iter()
            .try_for_each(|(group, mark)| self.input(context, HostInput::Logged { group, mark }))
    }

    /// Does the work that the apply thread has delayed, and then the work that is queued after it.
    fn apply_delayed(
        &mut self,
        context: &mut Context<S>,
        group: GroupId,
        start: u64,
    ) -> Result<(), Violation> {
        let running = self.running(group).filter(|running| running.start == start);
        let Some(work) = running.and_then(|running| running.delayed.take()) else { return Ok(()) };
        self.work(context, group, work)?;
        self.proceed(context, group)?;
        self.start_apply(context);
        Ok(())
    }

    /// Does the queued work of a group until the queue is empty or some work must wait. Returns
    /// whether there was any work.
    pub(super) fn proceed(
        &mut self,
        context: &mut Context<S>,
        group: GroupId,
    ) -> Result<bool, Violation> {
        let mut worked = false;
        while let Some(running) = self.running(group).filter(|of| of.delayed.is_none()) {
            let Some((work, delay)) = running.applier.next_work() else { break };
            worked = true;
            if delay.is_zero() {
                self.work(context, group, work)?;
                continue;
            }
            running.delayed = Some(work);
            let (start, delay) = (running.start, delay.as_nanos() as u64);
            context.counters.delays += 1;
            context.trace.note(context.now, self.id, "delayed", delay, 0);
            context.schedule(context.now + delay, self.id, self.lives, move |node, context| {
                node.apply_delayed(context, group, start)
            });
        }
        Ok(worked)
    }

    fn work(
        &mut self,
        context: &mut Context<S>,
        group: GroupId,
        work: ApplyWork,
    ) -> Result<(), Violation> {
        let id = self.id;
        let Some(Running { applier, .. }) = self.running(group) else { return Ok(()) };
        match work {
            ApplyWork::Entries(entries) => {
                if applier.is_checkpointing() && !applier.is_replaced() {
                    let limit = context.options.node.checkpoint_bytes;
                    check_pending_bytes(id, applier.pending_bytes(), limit)?;
                }
                S::apply(self, context, group, &entries)?;
                let Some(life) = &mut self.life else { return Ok(()) };
                let slot = life.groups[&group].applier.applied();
                if life.host.awaits_applied() {
                    self.input(context, HostInput::Applied { group, slot })?;
                } else {
                    life.untold.insert(group, slot);
                }
                self.start_checkpoint(context, group);
                Ok(())
            }
            ApplyWork::Install { mark, meta } => {
                if let Err(error) = applier.install(&meta) {
                    return self.state_failed(context, &error);
                }
                context.counters.snapshots += 1;
                S::installed(self, context, group, &meta)?;
                self.input(context, HostInput::Installed { group, mark })
            }
        }
    }

    /// Starts a checkpoint for each group that needs one.
    pub(crate) fn start_checkpoints(&mut self, context: &mut Context<S>) {
        let groups = self.life.iter().flat_map(|life| life.groups.keys().copied());
        let groups: Vec<GroupId> = groups.collect();
        groups.into_iter().for_each(|group| self.start_checkpoint(context, group));
    }

    fn start_checkpoint(&mut self, context: &mut Context<S>, group: GroupId) {
        let now = self.clock.read(context.now);
        let Some(running) = self.running(group) else { return };
        let Some(job) = running.applier.due_checkpoint(now) else { return };
        running.checkpoint = Some(job);
        let (start, mean) = (running.start, context.options.node.checkpoint);
        self.later(context, mean, move |node, context| node.checkpoint_done(context, group, start));
    }

    pub(crate) fn checkpoint_done(
        &mut self,
        context: &mut Context<S>,
        group: GroupId,
        start: u64,
    ) -> Result<(), Violation> {
        let (now, is_full) = (self.clock.read(context.now), self.full);
        let Some(running) = self.running(group).filter(|of| of.start == start) else {
            return Ok(());
        };
        let Some(job) = running.checkpoint.take() else { return Ok(()) };
        match CheckpointOutcome::of(job) {
            CheckpointOutcome::Durable => {}
            CheckpointOutcome::Postponed(_) if !is_full => {
                return self.state_failed(context, &StateError::Full);
            }
            CheckpointOutcome::Postponed(job) => {
                running.applier.postpone(job, now);
                let of_log = self.life.as_ref().map_or(Room::Enough, |life| life.log_room);
                // A snapshot may have waited for this checkpoint to finish. If so, its installation
                // can start now.
                self.proceed(context, group)?;
                self.note_room(context, of_log);
                return Ok(());
            }
            CheckpointOutcome::Failed(error) => return self.state_failed(context, &error),
        }
        if let Some(meta) = running.applier.checkpointed() {
            S::checkpointed(self, context, group, &meta)?;
            context.counters.checkpoints += 1;
            self.input(context, HostInput::Checkpointed { group, meta })?;
            if let Some(life) = &mut self.life
                && let Some(below) = life.log.wanted_cut(group)
            {
                life.host.cut_log(group, below);
                self.drain(context)?;
            }
        }
        if self.proceed(context, group)? {
            context.counters.waits += 1;
            context.caught_up = context.now;
        }
        let of_log = self.life.as_ref().map_or(Room::Enough, |life| life.log_room);
        self.note_room(context, of_log);
        self.start_checkpoint(context, group);
        Ok(())
    }
}
