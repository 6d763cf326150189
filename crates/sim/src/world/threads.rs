//! Simulates the log, apply and checkpoint threads of a node.
//!
//! A real node has a thread for each of these jobs. The simulator instead has a queue of work and
//! an event for each job. The event processes all queued work together, and passes the results to
//! the node's `Host`. As in the real threads, [`LogBatch`](conclave_replica::LogBatch) and
//! [`Applier`](conclave_replica::Applier) make the decisions.

use conclave_consensus::{Entry, Kind, LogOp, Mark, Membership, NodeId, SnapshotMeta};
use conclave_replica::{ApplyWork, CheckpointOutcome, HostInput, Logged, Room};
use conclave_storage::{LogError, LogStore, Replies, StateError};

use super::{
    Context, kv,
    node::{GROUP, Node},
    queue::{Event, NodeEvent},
};
use crate::{
    check::{MirrorEntry, Violation, check_pending_bytes},
    clock::{MS, SimTime},
    history::Ending,
};

/// Mean pause before the next attempt to write to a full disk.
const FULL_PAUSE: SimTime = 100 * MS;

impl Node {
    /// Schedules an event after a random delay. `mean` is the average delay.
    pub(super) fn later(&self, context: &mut Context, mean: u64, event: NodeEvent) {
        let Some(life) = &self.life else { return };
        let at = context.now + context.latency(mean);
        context.queue.push(at, Event::At { node: self.id, life: life.number, event });
    }

    /// Appends the queued operations to the log, but stops early if the disk is full. Starts a sync
    /// if an appended operation must be durable before the node can continue.
    pub(super) fn start_log(&mut self, context: &mut Context) -> Result<(), Violation> {
        let replica = self.replica();
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.syncing.is_some() || (life.logs.is_empty() && life.log_room == Room::Enough) {
            return Ok(());
        }
        let appended = life.log.try_append(life.logs.operations());
        // After an error, it is unknown how many operations reached the disk. So report all of them
        // to the checkers.
        let elements = appended.as_ref().map_or(usize::MAX, |appended| appended.elements);
        for (_, ops) in life.logs.operations().iter().take(elements) {
            for op in ops {
                if let LogOp::Reset(meta) = op {
                    context.checks.logs.change(NodeId(self.id), op)?;
                    let logs = &context.checks.logs;
                    let holds = |slot| logs.at(NodeId(self.id), slot).is_some();
                    context.checks.membership.reset(self.id, meta, holds);
                }
            }
            context.checks.durable.appended(replica, ops);
        }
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
            } else {
                node.sync
            };
            self.later(context, mean, NodeEvent::LogDone);
        }
        self.note_room(context, room);
        Ok(())
    }

    /// Tells the node's `Host` how much free space the disks have. `of_log` is the state of the
    /// log's disk. If that disk is short of space, schedules another check by the log thread.
    fn note_room(&mut self, context: &mut Context, of_log: Room) {
        let Some(life) = &mut self.life else { return };
        life.log_room = of_log;
        let looks_again = of_log != Room::Enough && !std::mem::replace(&mut life.looks_again, true);
        let room = of_log.with_checkpoint(life.applier.is_postponed());
        if std::mem::replace(&mut life.room, room) != room {
            life.host.set_room(room);
            context.trace.note(context.now, self.id, "room", room as u64, 0);
            context.counters.full += u64::from(room != Room::Enough);
        }
        if looks_again {
            self.later(context, FULL_PAUSE, NodeEvent::LogAgain);
        }
    }

    pub(super) fn log_again(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.looks_again = false;
        self.start_log(context)
    }

    pub(super) fn log_done(&mut self, context: &mut Context) -> Result<(), Violation> {
        let replica = self.replica();
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(mut batch) = life.syncing.take() else { return Ok(()) };
        match life.log.sync() {
            Ok(()) => {}
            // The disk is full and has not accepted all bytes of the batch. So the log thread
            // repeats the sync later.
            Err(LogError::Full) => {
                life.syncing = Some(batch);
                self.later(context, FULL_PAUSE, NodeEvent::LogDone);
                self.note_room(context, Room::None);
                return Ok(());
            }
            Err(error) => return self.log_failed(context, &error),
        }
        let logged = batch.finish();
        context.checks.durable.synced(replica);
        let mark = logged.marks.get(&GROUP).map_or(0, |mark| mark.sequence);
        context.trace.note(context.now, self.id, "synced", mark, 0);
        self.logged(context, logged)?;
        self.start_log(context)?;
        self.start_apply(context);
        Ok(())
    }

    /// Continues the work that had to wait for the log.
    fn logged(&mut self, context: &mut Context, logged: Logged) -> Result<(), Violation> {
        let Logged { packets, marks, installs } = logged;
        if let Some(life) = &mut self.life {
            life.applies.extend(installs.into_iter().map(|(_, work)| work));
        }
        self.send_all(context, packets)?;
        marks
            .into_iter()
            .try_for_each(|(group, mark)| self.input(context, HostInput::Logged { group, mark }))
    }

    pub(super) fn start_apply(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        if !life.apply_busy && life.delayed.is_none() && !life.applies.is_empty() {
            life.apply_busy = true;
            let mean = context.options.node.apply;
            self.later(context, mean, NodeEvent::Apply);
        }
    }

    pub(super) fn apply(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.apply_busy = false;
        for work in std::mem::take(&mut life.applies) {
            life.applier.add(work);
        }
        self.proceed(context)?;
        self.start_apply(context);
        Ok(())
    }

    /// Does the work that the apply thread has delayed, and then the work that is queued after it.
    pub(super) fn apply_delayed(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(work) = self.life.as_mut().and_then(|life| life.delayed.take()) else {
            return Ok(());
        };
        self.work(context, work)?;
        self.proceed(context)?;
        self.start_apply(context);
        Ok(())
    }

    /// Does the work of the apply thread until the queue is empty or some work must be delayed.
    /// Returns whether there was any work.
    fn proceed(&mut self, context: &mut Context) -> Result<bool, Violation> {
        let mut worked = false;
        while let Some(life) = self.life.as_mut().filter(|life| life.delayed.is_none()) {
            let Some((work, delay)) = life.applier.next_work() else { break };
            worked = true;
            if delay.is_zero() {
                self.work(context, work)?;
                continue;
            }
            context.counters.delays += 1;
            context.trace.note(context.now, self.id, "delayed", delay.as_nanos() as u64, 0);
            life.delayed = Some(work);
            let at = context.now + delay.as_nanos() as u64;
            let event = NodeEvent::Delayed;
            context.queue.push(at, Event::At { node: self.id, life: life.number, event });
        }
        Ok(worked)
    }

    fn work(&mut self, context: &mut Context, work: ApplyWork) -> Result<(), Violation> {
        match work {
            ApplyWork::Entries(entries) => self.apply_entries(context, &entries),
            ApplyWork::Install { mark, meta } => self.install(context, mark, &meta),
        }
    }

    fn apply_entries(&mut self, context: &mut Context, entries: &[Entry]) -> Result<(), Violation> {
        let (node, replica) = (NodeId(self.id), self.replica());
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.applier.is_checkpointing() && !life.applier.is_replaced() {
            let limit = context.options.node.checkpoint_bytes;
            check_pending_bytes(self.id, life.applier.pending_bytes(), limit)?;
        }
        for entry in entries {
            let kept = MirrorEntry::of(entry);
            context.checks.durable.applies(replica, entry.slot, kept)?;
            if context.checks.machines.apply(node, entry)? {
                let governs_itself = context.engine.governs_itself();
                if !governs_itself {
                    context.check_chosen(entry.slot, kept)?;
                }
                if let (Kind::Config, Ok(membership)) =
                    (entry.kind, Membership::decode(&entry.payload))
                {
                    context.counters.memberships += 1;
                    context.chosen_membership(entry, &membership)?;
                }
                if governs_itself {
                    context.check_chosen(entry.slot, kept)?;
                }
                context.checks.completeness.committed(entry.slot, kept, life.ballot);
            }
        }
        let mut replies = Replies::new();
        let waits = |id| life.waits.contains_key(&id) || life.changes.contains(&id);
        life.applier.apply(entries, &waits, &mut replies);
        let slot = life.applier.applied();
        let revision = life.reader.revision();
        context.trace.note(context.now, self.id, "applied", slot.0, revision as u64);
        context.checks.monotony.at(self.id, revision)?;
        life.check_alarms(context, self.id)?;
        let mut answers = Vec::new();
        for (id, reply) in replies {
            if life.changes.remove(&id) {
                context.checks.changes.acknowledged(id);
            }
            let Some(op) = life.waits.remove(&id) else { continue };
            let Some(operation) = context.history.get(op) else { continue };
            let answer = kv::decode(&operation.action, reply)
                .map_err(|what| Violation::new("reply", format!("operation {op}: {what}")))?;
            answers.push((op, answer));
        }
        for (op, answer) in answers {
            self.conclude(context, op, Ending::Answered { at: 0, answer });
        }
        self.serve_soon(context);
        self.serve_watches(context);
        self.serve_reads(context)?;
        match &mut self.life {
            Some(life) if !life.host.awaits_applied() => life.untold = Some(slot),
            _ => self.input(context, HostInput::Applied { group: GROUP, slot })?,
        }
        self.start_checkpoint(context)
    }

    /// Starts a checkpoint if one is due.
    pub(super) fn start_checkpoint(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let now = self.clock.read(context.now);
        let Some(job) = life.applier.due_checkpoint(now) else { return Ok(()) };
        life.checkpoint = Some(job);
        let mean = context.options.node.checkpoint;
        self.later(context, mean, NodeEvent::CheckpointDone);
        Ok(())
    }

    pub(super) fn checkpoint_done(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(job) = life.checkpoint.take() else { return Ok(()) };
        match CheckpointOutcome::of(job) {
            CheckpointOutcome::Durable => {}
            CheckpointOutcome::Postponed(_) if !self.full => {
                return self.state_failed(context, &StateError::Full);
            }
            CheckpointOutcome::Postponed(job) => {
                life.applier.postpone(job, self.clock.read(context.now));
                let of_log = life.log_room;
                // A snapshot may have waited for this checkpoint to finish. If so, its installation
                // can start now.
                self.proceed(context)?;
                self.note_room(context, of_log);
                return Ok(());
            }
            CheckpointOutcome::Failed(error) => return self.state_failed(context, &error),
        }
        let Some(life) = &mut self.life else { return Ok(()) };
        if let Some(meta) = life.applier.checkpointed() {
            context.checks.membership.restored(self.id, meta.slot, &meta.config)?;
            context.counters.checkpoints += 1;
            context.trace.note(context.now, self.id, "checkpoint", meta.slot.0, 0);
            self.input(context, HostInput::Checkpointed { group: GROUP, meta })?;
            if let Some(life) = &mut self.life
                && let Some(below) = life.log.wanted_cut(GROUP)
            {
                life.host.cut_log(GROUP, below);
                self.drain(context)?;
            }
        }
        if self.proceed(context)? {
            context.counters.waits += 1;
            context.caught_up = context.now;
        }
        let of_log = self.life.as_ref().map_or(Room::Enough, |life| life.log_room);
        self.note_room(context, of_log);
        self.start_checkpoint(context)
    }

    fn install(
        &mut self,
        context: &mut Context,
        mark: Mark,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if let Err(error) = life.applier.install(meta) {
            return self.state_failed(context, &error);
        }
        self.installed_at = context.now;
        context.counters.snapshots += 1;
        context.trace.note(context.now, self.id, "installed", meta.slot.0, meta.generation);
        context.checks.machines.restored(NodeId(self.id), meta.slot, meta.ballot)?;
        context.checks.monotony.at(self.id, life.reader.revision())?;
        life.check_alarms(context, self.id)?;
        context.checks.membership.restored(self.id, meta.slot, &meta.config)?;
        self.serve_watches(context);
        self.serve_reads(context)?;
        self.input(context, HostInput::Installed { group: GROUP, mark })
    }
}
