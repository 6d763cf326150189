//! Passes inputs to a node's `Host`, and executes the effects that the `Host` returns. This module
//! also resumes the tasks that wait for a group.

use bytes::Bytes;
use conclave_catalog::CATALOG;
use conclave_consensus::{ChangeError, GroupId, Proposal, ReadId, Time};
use conclave_replica::{ApplyWork, HostEffect, HostInput, ProposeError, ReconfigureError};

use super::{
    context::{Context, Event, NodeEvent, Proposed, Ready, Task},
    node::Node,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
};

/// Pause before a refused or failed request to a group is repeated.
const PAUSE: SimTime = 20 * MS;
/// Mean pause before the node repeats a failed report to the catalog.
const RETRY_PAUSE: SimTime = 5 * SECOND;

impl Node {
    /// Sends a tick to the node's `Host` if a deadline of the `Host` has passed.
    pub(super) fn tick(&mut self, context: &mut Context) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.tick_at <= context.now {
            life.tick_at = SimTime::MAX;
        }
        if life.host.next_deadline().is_some_and(|at| at <= now) {
            return self.input(context, HostInput::Tick);
        }
        self.arm(context);
        Ok(())
    }

    /// Passes an input to the node's `Host`, with the current time of the node's clock.
    pub(super) fn input(
        &mut self,
        context: &mut Context,
        input: HostInput,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        life.host.step(now, input);
        if life.host.next_deadline().is_some_and(|at| at <= now) {
            life.host.step(now, HostInput::Tick);
        }
        self.drain(context)
    }

    /// Executes the effects that the node's `Host` returns.
    pub(super) fn drain(&mut self, context: &mut Context) -> Result<(), Violation> {
        let mut effects = Vec::new();
        if let Some(life) = &mut self.life {
            life.host.drain(&mut effects);
        }
        let mut packets = Vec::new();
        for effect in effects {
            match effect {
                HostEffect::Send { to, packet } => packets.push((to, packet)),
                effect => self.effect(context, effect)?,
            }
        }
        self.send_all(context, packets);
        self.arm(context);
        self.start_log(context)?;
        self.start_apply(context);
        self.start_catch_up(context);
        Ok(())
    }

    fn effect(&mut self, context: &mut Context, effect: HostEffect) -> Result<(), Violation> {
        let (own, now) = (self.id(), self.clock.read(context.now));
        let Some(life) = &mut self.life else { return Ok(()) };
        match effect {
            HostEffect::Log { group, ops, mark, then } => life.logs.append(group, ops, mark, then),
            HostEffect::Install { group, mark, meta } => life.logs.install(group, mark, meta),
            HostEffect::Apply { group, entries } => {
                if let Some(running) = life.groups.get_mut(&group) {
                    running.applies.push_back(ApplyWork::Entries(entries));
                }
            }
            HostEffect::Send { .. } => {}
            HostEffect::ReadLog { .. }
            | HostEffect::StorePiece { .. }
            | HostEffect::ForgetFetch { .. }
            | HostEffect::ServePiece { .. } => life.catchups.push_back(effect),
            HostEffect::Failed { id, why } => {
                if let Some(proposed) = life.waits.remove(&id) {
                    self.soon(context, NodeEvent::Done(proposed, Err(why)));
                }
            }
            HostEffect::ChangeRefused { id, why } => {
                let is_settled = why == ReconfigureError::Change(ChangeError::Nothing);
                match life.waits.remove(&id).map(|proposed| proposed.task) {
                    Some(Task::Probe(store, _)) if is_settled => {
                        self.soon(context, NodeEvent::Step(store));
                    }
                    Some(Task::Probe(store, until)) if context.now < until => {
                        self.after_pause(context, NodeEvent::Probe(store, until));
                    }
                    _ => {}
                }
            }
            HostEffect::ReadReady { group, id, at } => {
                let Some((_, task)) = life.reads.remove(&id) else { return Ok(()) };
                let running = life.groups.get(&group);
                if running.is_some_and(|running| running.applier.applied() >= at) {
                    self.soon(context, NodeEvent::Confirmed(task));
                } else {
                    life.ready.push(Ready { group, at, task });
                }
            }
            HostEffect::ReadFailed { id, .. } => {
                if let Some((group, task)) = life.reads.remove(&id) {
                    self.after_pause(context, NodeEvent::Barrier(group, task));
                }
            }
            HostEffect::Role { group, ballot, leader, serving } => {
                if let Some(running) = life.groups.get_mut(&group) {
                    let is_new = !std::mem::replace(&mut running.serving, serving) && serving;
                    let is_moving = || context.facts.catalog.stores().iter().any(|s| s.is_moving());
                    if is_new && group == CATALOG && is_moving() {
                        context.counters.elections_in_moves += 1;
                    }
                    let since = running.leads.filter(|(of, _)| *of == ballot);
                    let leads = leader == Some(own);
                    running.leads = leads.then(|| since.unwrap_or((ballot, now)));
                }
                if leader == Some(own) {
                    context.facts.group(group).elections.leads(own, ballot)?;
                }
            }
            HostEffect::Membership { group, config: membership, committed } => {
                if committed {
                    context.facts.settled(group, &membership);
                    if let Some(running) = life.groups.get_mut(&group)
                        && membership.has_removed(running.replica)
                    {
                        running.is_released = true;
                        self.soon(context, NodeEvent::Released(group));
                    }
                }
            }
            HostEffect::Halt { group, why } => {
                let what = format!("node {own:?} halts group {group}: {why}");
                return Err(Violation::new("broken invariant of a core", what));
            }
        }
        Ok(())
    }

    /// Schedules a tick at the next deadline of the node's `Host`.
    fn arm(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let Some(deadline) = life.host.next_deadline() else { return };
        if deadline == Time(u64::MAX) {
            return;
        }
        let at = self.clock.when(deadline).max(context.now + 1);
        if at < life.tick_at {
            life.tick_at = at;
            let (machine, life) = (self.machine, life.number);
            context.queue.push(at, Event::At { machine, life, event: NodeEvent::Tick });
        }
    }

    fn after_pause(&self, context: &mut Context, event: NodeEvent) {
        context.later(self.machine, self.lives, PAUSE, event);
    }

    /// Proposes a command to a group that has a replica on this node.
    pub(super) fn propose(
        &mut self,
        context: &mut Context,
        proposed: Proposed,
    ) -> Result<(), Violation> {
        let node = self.id();
        let Some(life) = &mut self.life else { return Ok(()) };
        let id = life.next_proposal(node);
        if let Task::Write(write) = proposed.task {
            context.facts.group(proposed.group).history.name(write, id);
        }
        if let Task::Report(_) = proposed.task {
            let (machine, life, event) = (self.machine, life.number, NodeEvent::GiveUp(id));
            context.queue.push(proposed.until, Event::At { machine, life, event });
        }
        let (group, payload) = (proposed.group, proposed.payload.clone());
        life.waits.insert(id, proposed);
        self.input(context, HostInput::Propose { group, batch: vec![Proposal { id, payload }] })
    }

    /// Requests a read barrier, and repeats the request until it succeeds. Mirrors `catch_up` in
    /// `node::stores::catalog`.
    pub(super) fn barrier(
        &mut self,
        context: &mut Context,
        group: GroupId,
        task: Task,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if !life.groups.contains_key(&group) {
            return Ok(());
        }
        life.barriers += 1;
        let id = ReadId(life.barriers);
        life.reads.insert(id, (group, task));
        self.input(context, HostInput::ReadBarrier { group, id })
    }

    pub(super) fn confirmed(&mut self, context: &mut Context, task: Task) -> Result<(), Violation> {
        match task {
            Task::Confirm => {
                if let Some(life) = &mut self.life {
                    life.steward.confirm();
                    life.changes.add_all();
                }
                self.look_at_changes(context);
                Ok(())
            }
            Task::Request(request) => self.decide(context, request),
            Task::Across(task) => self.confirmed_across(context, task),
            _ => Ok(()),
        }
    }

    /// Continues the task that has waited for a proposal. If the proposal certainly had no effect,
    /// this function proposes the command again, as `propose` in `node::stores::catalog` does.
    pub(super) fn done(
        &mut self,
        context: &mut Context,
        proposed: Proposed,
        outcome: Result<Bytes, ProposeError>,
    ) -> Result<(), Violation> {
        use ProposeError::{Busy, LeaderChanged, NoLeader};
        let has_no_effect = matches!(outcome, Err(Busy | NoLeader | LeaderChanged));
        if has_no_effect && context.now < proposed.until {
            self.after_pause(context, NodeEvent::Propose(proposed));
            return Ok(());
        }
        match proposed.task {
            Task::Nothing | Task::Probe(..) | Task::Confirm => Ok(()),
            Task::Changed(store) => match outcome {
                Ok(_) => self.probe(context, store, context.now + SECOND),
                Err(_) => Ok(()),
            },
            Task::Write(write) => self.written(context, proposed.group, write, outcome),
            Task::Report(group) => {
                if let Some(life) = &mut self.life {
                    life.busy.remove(&group);
                }
                if outcome.is_ok() {
                    self.soon(context, NodeEvent::Look(group));
                } else {
                    context.later(self.machine, self.lives, RETRY_PAUSE, NodeEvent::Look(group));
                }
                Ok(())
            }
            Task::Keep => self.keep_catalog(context, false),
            Task::Across(task) => self.done_across(context, task, outcome),
            Task::Request(request) => self.changed(context, request, outcome),
            Task::Seal(asker) if outcome.is_ok() => self.tell_asker(context, proposed.group, asker),
            Task::Seal(_) => Ok(()),
        }
    }
}
