//! Simulates the log, apply, checkpoint and catch-up threads of a node, for all its groups.
//!
//! Each thread is simulated by an event that processes all queued work of the thread at once. The
//! modules of [`world`](crate::world) simulate these threads for a single group, with more faults.

use std::collections::BTreeMap;

use conclave_catalog::CATALOG;
use conclave_consensus::{Entry, GroupId, Mark, NodeId, SnapshotMeta};
use conclave_replica::{ApplyWork, HostEffect, HostInput, Logged, Room, SnapshotTurn};
use conclave_storage::{Appended, LogError, LogStore as _, Replies};
use conclave_transport::{Lane, Packet};

use super::{
    context::{Context, Event, NodeEvent},
    members::machine_of,
    node::{Life, Node, Running},
};
use crate::{
    check::{Violation, check_seal},
    clock::{MS, SimTime},
};

/// Mean time until a waiting task continues.
const WAKE_UP: SimTime = 50_000;
/// Mean pause before the next attempt to write to a full disk.
pub(super) const FULL_PAUSE: SimTime = 100 * MS;

impl Life {
    /// Tells the host how much free space the disk has. If the disk is short of space, schedules
    /// another check.
    fn note_room(&mut self, context: &mut Context, machine: u64, room: Room) {
        if std::mem::replace(&mut self.room, room) != room {
            self.host.set_room(room);
            context.counters.full += u64::from(room != Room::Enough);
        }
        if room != Room::Enough && !std::mem::replace(&mut self.looks_again, true) {
            context.later(machine, self.number, FULL_PAUSE, NodeEvent::LogAgain);
        }
    }
}

impl Node {
    fn later(&self, context: &mut Context, mean: SimTime, event: NodeEvent) {
        context.later(self.machine, self.lives, mean, event);
    }

    /// Schedules an event after a short random delay.
    pub(super) fn soon(&self, context: &mut Context, event: NodeEvent) {
        self.later(context, WAKE_UP, event);
    }

    /// Appends the queued operations to the log, as far as the disk has room. Starts a sync if one
    /// of these operations must be durable before the node can continue.
    pub(super) fn start_log(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.syncing.is_some() || (life.logs.is_empty() && life.room == Room::Enough) {
            return Ok(());
        }
        let Appended { elements, has_reserve } = match life.log.try_append(life.logs.operations()) {
            Ok(appended) => appended,
            Err(error) => return self.log_failed(context, &error),
        };
        let mut batch = life.logs.split_to(elements);
        let room = Room::after_write(life.logs.is_empty(), has_reserve);
        life.note_room(context, self.machine, room);
        if !batch.must_sync() {
            return self.logged(context, batch.finish());
        }
        life.syncing = Some(batch);
        let mean = if context.rng.chance(context.options.node.stall_ppm) {
            context.options.node.stall
        } else {
            context.options.node.sync
        };
        self.later(context, mean, NodeEvent::LogDone);
        Ok(())
    }

    pub(super) fn log_again(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.looks_again = false;
        self.start_log(context)
    }

    pub(super) fn log_done(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(mut batch) = life.syncing.take() else { return Ok(()) };
        match life.log.sync() {
            Ok(()) => {}
            Err(LogError::Full) => {
                life.syncing = Some(batch);
                life.note_room(context, self.machine, Room::None);
                self.later(context, FULL_PAUSE, NodeEvent::LogDone);
                return Ok(());
            }
            Err(error) => return self.log_failed(context, &error),
        }
        let logged = batch.finish();
        for group in logged.marks.keys() {
            if let Some(running) = life.groups.get(group) {
                context.facts.lives.promised(*group, running.replica);
            }
        }
        context.trace.note(context.now, self.machine, "synced", logged.marks.len() as u64, 0);
        self.logged(context, logged)?;
        self.start_log(context)
    }

    /// Continues the work that had to wait for the log.
    fn logged(&mut self, context: &mut Context, logged: Logged) -> Result<(), Violation> {
        let Logged { packets, marks, installs } = logged;
        if let Some(life) = &mut self.life {
            for (group, work) in installs {
                if let Some(running) = life.groups.get_mut(&group) {
                    running.applies.push_back(work);
                }
            }
        }
        self.send_all(context, packets);
        self.start_apply(context);
        marks
            .into_iter()
            .try_for_each(|(group, mark)| self.input(context, HostInput::Logged { group, mark }))
    }

    pub(super) fn start_apply(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let has_work = || life.groups.values().any(|running| !running.applies.is_empty());
        if !life.apply_busy && has_work() {
            life.apply_busy = true;
            let mean = context.options.node.apply;
            self.later(context, mean, NodeEvent::Apply);
        }
    }

    pub(super) fn apply(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.apply_busy = false;
        let mut due = Vec::new();
        for (group, running) in &mut life.groups {
            for work in running.applies.drain(..) {
                running.applier.add(work);
                due.push(*group);
            }
        }
        due.dedup();
        due.into_iter().try_for_each(|group| self.proceed(context, group))?;
        self.start_apply(context);
        Ok(())
    }

    pub(super) fn running(&mut self, group: GroupId) -> Option<&mut Running> {
        self.life.as_mut()?.groups.get_mut(&group).filter(|running| !running.has_ended)
    }

    /// Does the queued work of a group. Stops when the queue is empty, or when the next item must
    /// wait until the current checkpoint is complete.
    fn proceed(&mut self, context: &mut Context, group: GroupId) -> Result<(), Violation> {
        while let Some((work, _)) =
            self.running(group).and_then(|running| running.applier.next_work())
        {
            match work {
                ApplyWork::Entries(entries) => self.apply_entries(context, group, &entries)?,
                ApplyWork::Install { mark, meta } => self.install(context, group, mark, &meta)?,
            }
        }
        self.start_checkpoint(context, group);
        self.look_at_changes(context);
        Ok(())
    }

    fn apply_entries(
        &mut self,
        context: &mut Context,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let (id, now) = (self.id(), context.now);
        entries.iter().try_for_each(|entry| context.facts.applied(id, group, entry, now))?;
        let Some(Life { groups, waits, .. }) = &mut self.life else { return Ok(()) };
        let Some(running) = groups.get_mut(&group) else { return Ok(()) };
        let mut replies = Replies::new();
        running.applier.apply(entries, &|id| waits.contains_key(&id), &mut replies);
        let seal = running.store().and_then(conclave_kv::Reader::seal);
        let seal = seal.map_or(0, |seal| seal.version);
        check_seal(group, std::mem::replace(&mut running.seal, seal), seal)?;
        let slot = running.applier.applied();
        context.trace.note(now, self.machine, "applied", group.0, slot.0);
        let ended: Vec<_> = replies
            .into_iter()
            .filter_map(|(id, reply)| Some(NodeEvent::Done(waits.remove(&id)?, Ok(reply))))
            .collect();
        ended.into_iter().for_each(|event| self.soon(context, event));
        self.input(context, HostInput::Applied { group, slot })?;
        self.serve_reads(context, group);
        self.read_again(context, group)?;
        self.end_if_removed(context, group)
    }

    fn install(
        &mut self,
        context: &mut Context,
        group: GroupId,
        mark: Mark,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        let Some(running) = self.running(group) else { return Ok(()) };
        if let Err(error) = running.applier.install(meta) {
            return Err(self.violation("state", &error.to_string()));
        }
        context.counters.snapshots += 1;
        context.trace.note(context.now, self.machine, "installed", group.0, meta.slot.0);
        context.facts.group(group).machines.restored(self.id(), meta.slot, meta.ballot)?;
        self.input(context, HostInput::Installed { group, mark })?;
        self.serve_reads(context, group);
        self.read_again(context, group)?;
        self.end_if_removed(context, group)
    }

    fn serve_reads(&mut self, context: &mut Context, group: GroupId) {
        let Some(Life { groups, ready, .. }) = &mut self.life else { return };
        let Some(running) = groups.get(&group) else { return };
        let applied = running.applier.applied();
        let due: Vec<_> =
            ready.extract_if(.., |read| read.group == group && read.at <= applied).collect();
        due.into_iter().for_each(|read| self.soon(context, NodeEvent::Confirmed(read.task)));
    }

    fn start_checkpoint(&mut self, context: &mut Context, group: GroupId) {
        let now = self.clock.read(context.now);
        let Some(running) = self.running(group) else { return };
        let Some(job) = running.applier.due_checkpoint(now) else { return };
        running.checkpoint = Some(job);
        let event = NodeEvent::CheckpointDone { group, start: running.start };
        let mean = context.options.node.checkpoint;
        self.later(context, mean, event);
    }

    /// Starts a checkpoint for each group that needs one.
    pub(super) fn start_checkpoints(&mut self, context: &mut Context) {
        let groups = self.life.iter().flat_map(|life| life.groups.keys().copied());
        let groups: Vec<GroupId> = groups.collect();
        groups.into_iter().for_each(|group| self.start_checkpoint(context, group));
    }

    pub(super) fn checkpoint_done(
        &mut self,
        context: &mut Context,
        group: GroupId,
        start: u64,
    ) -> Result<(), Violation> {
        let Some(running) = self.running(group).filter(|running| running.start == start) else {
            return Ok(());
        };
        let Some(job) = running.checkpoint.take() else { return Ok(()) };
        if let Err(error) = job.run() {
            return Err(self.violation("state", &error.to_string()));
        }
        if let Some(meta) = running.applier.checkpointed() {
            context.counters.checkpoints += 1;
            context.trace.note(context.now, self.machine, "checkpoint", group.0, meta.slot.0);
            self.input(context, HostInput::Checkpointed { group, meta })?;
        }
        self.proceed(context, group)
    }

    pub(super) fn start_catch_up(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        if !life.catchup_busy && !life.catchups.is_empty() {
            life.catchup_busy = true;
            let mean = context.options.node.read;
            self.later(context, mean, NodeEvent::CatchUp);
        }
    }

    pub(super) fn catch_up(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.catchup_busy = false;
        for effect in std::mem::take(&mut life.catchups) {
            self.catch_up_with(context, effect)?;
        }
        self.start_catch_up(context);
        self.await_turn(context);
        Ok(())
    }

    fn catch_up_with(
        &mut self,
        context: &mut Context,
        effect: HostEffect,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        match effect {
            HostEffect::ReadLog { group, id, range, bytes_max } => {
                match life.log.read(group, range, bytes_max as usize) {
                    Ok(result) => self.input(context, HostInput::LogRead { group, id, result }),
                    Err(error) => self.log_failed(context, &error),
                }
            }
            HostEffect::StorePiece { group, piece } => {
                let Some(running) = life.groups.get(&group) else { return Ok(()) };
                let mut open = |generation| running.applier.receive(generation);
                let input = life.transfers.store(group, piece, &mut open);
                self.input(context, input)
            }
            HostEffect::ForgetFetch { group, fetch } => {
                life.transfers.forget(group, fetch);
                Ok(())
            }
            HostEffect::ServePiece { to, group, request } => {
                if let Some(confirmation) = life.transfers.ask(to, group, request) {
                    self.send_all(context, vec![(to, confirmation)]);
                }
                Ok(())
            }
            other => unreachable!("{other:?} is no work for this thread"),
        }
    }

    /// Schedules an event for the time at which this node may send the next piece of a snapshot.
    fn await_turn(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let Some(deadline) = life.transfers.next_deadline() else { return };
        let at = self.clock.when(deadline).max(context.now + context.options.node.read);
        if at < life.serve_at {
            life.serve_at = at;
            let (machine, life, event) = (self.machine, life.number, NodeEvent::ServePieces);
            context.queue.push(at, Event::At { machine, life, event });
        }
    }

    pub(super) fn serve_pieces(&mut self, context: &mut Context) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.serve_at > context.now {
            return Ok(());
        }
        life.serve_at = SimTime::MAX;
        let groups = &life.groups;
        let mut open = |group: GroupId| groups.get(&group)?.applier.snapshot();
        if let Some(SnapshotTurn { to, packet, error }) = life.transfers.serve(now, &mut open) {
            if let Some(error) = error {
                return Err(self.violation("state", &error.to_string()));
            }
            self.send_all(context, packet.into_iter().map(|packet| (to, packet)).collect());
        }
        self.await_turn(context);
        Ok(())
    }

    /// Sends packets to several nodes. There are two streams of packets (*lanes*) to each node.
    /// Packets for the same lane are sent together.
    pub(super) fn send_all(&mut self, context: &mut Context, packets: Vec<(NodeId, Packet)>) {
        let mut lanes: BTreeMap<(NodeId, bool, bool), Vec<Packet>> = BTreeMap::new();
        for (to, packet) in packets {
            // A real transport delivers these packets at most once, so the simulator must not
            // duplicate them.
            let is_single = matches!(packet, Packet::Forward { .. } | Packet::Refused { .. });
            let is_bulk = packet.lane() == Lane::Bulk;
            lanes.entry((to, is_bulk, is_single)).or_default().push(packet);
        }
        let from = self.id();
        for ((to, _, is_single), packets) in lanes {
            let lane = packets[0].lane();
            let make = || NodeEvent::Deliver { from, to, packets: packets.clone() };
            context.send(self.machine, (machine_of(to), 0), lane, is_single, make);
        }
    }

    /// Schedules a check of the changed groups, if there are any. Does nothing unless this node's
    /// catalog replica is running.
    pub(super) fn look_at_changes(&mut self, context: &mut Context) {
        let has_changes = self
            .life
            .as_ref()
            .is_some_and(|life| life.groups.contains_key(&CATALOG) && !life.changes.is_empty());
        if has_changes {
            self.soon(context, NodeEvent::Tend);
        }
    }
}
