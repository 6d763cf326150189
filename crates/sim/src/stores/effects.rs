//! Sends requests to the groups of a node, and continues the work that waits for their answers.

use bytes::Bytes;
use conclave_catalog::CATALOG;
use conclave_consensus::{ChangeError, GroupId, Proposal};
use conclave_replica::{HostEffect, HostInput, ProposeError, ReconfigureError};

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
    pub(super) fn handle(
        &mut self,
        context: &mut Context,
        effect: &HostEffect,
    ) -> Result<(), Violation> {
        let (own, now) = (self.member, self.clock.read(context.now));
        let Some(life) = &mut self.life else { return Ok(()) };
        match *effect {
            HostEffect::Failed { id, why } => {
                if let Some(proposed) = life.service.waits.remove(&id) {
                    self.soon(context, NodeEvent::Done(proposed, Err(why)));
                }
            }
            HostEffect::ChangeRefused { id, why } => {
                // An empty change counts as successful if nothing else prevents it.
                let is_settled = why == ReconfigureError::Change(ChangeError::Nothing);
                let outcome = is_settled.then(Bytes::new).ok_or(ProposeError::Busy);
                if let Some(proposed) = life.service.waits.remove(&id) {
                    self.soon(context, NodeEvent::Done(proposed, outcome));
                }
            }
            HostEffect::ReadReady { group, id, at } => {
                let Some((_, task)) = life.service.reads.remove(&id) else { return Ok(()) };
                let running = life.groups.get(&group);
                if running.is_some_and(|running| running.applier.applied() >= at) {
                    self.soon(context, NodeEvent::Confirmed(task));
                } else {
                    life.service.ready.push(Ready { group, at, task });
                }
            }
            HostEffect::ReadFailed { id, .. } => {
                if let Some((group, task)) = life.service.reads.remove(&id) {
                    self.after_pause(context, NodeEvent::Barrier(group, task));
                }
            }
            HostEffect::Role { group, ballot, leader, serving } => {
                if let Some(running) = life.groups.get_mut(&group) {
                    let is_new = !std::mem::replace(&mut running.state.serving, serving) && serving;
                    let is_moving =
                        || context.checks.catalog.stores().iter().any(|s| s.is_moving());
                    if is_new && group == CATALOG && is_moving() {
                        context.run.counters.elections_in_moves += 1;
                    }
                    let since = running.state.leads.filter(|(of, _)| *of == ballot);
                    if group == CATALOG && (!serving || since.is_none()) {
                        life.service.keeper.take().inspect(|keeper| keeper.abort());
                    }
                    running.state.leader = leader;
                    let leads = leader == Some(own);
                    running.state.leads = leads.then(|| since.unwrap_or((ballot, now)));
                }
                if leader == Some(own) {
                    context.checks.group(group).elections.leads(own, ballot)?;
                }
            }
            HostEffect::Membership { group, config: ref membership, committed: true } => {
                context.checks.settled(group, membership);
                if let Some(running) = life.groups.get_mut(&group)
                    && membership.has_removed(running.replica)
                {
                    running.state.is_released = true;
                    self.soon(context, NodeEvent::Released(group));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Continues the work that waits for a group to apply entries or to install a snapshot.
    pub(super) fn advanced(
        &mut self,
        context: &mut Context,
        group: GroupId,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let running = &life.groups[&group];
        let (applied, has_reads) = (running.applier.applied(), running.state.reads.is_waiting());
        let due =
            life.service.ready.extract_if(.., |read| read.group == group && read.at <= applied);
        let mut events: Vec<_> = due.map(|read| NodeEvent::Confirmed(read.task)).collect();
        if running.applier.membership().has_removed(running.replica) {
            events.push(NodeEvent::Released(group));
        }
        events.into_iter().for_each(|event| self.soon(context, event));
        self.look_at_changes(context);
        if has_reads { self.run_tasks(context) } else { Ok(()) }
    }

    fn after_pause(&self, context: &mut Context, event: NodeEvent) {
        context.later(self.id, self.lives, PAUSE, event);
    }

    /// Proposes a command to a group that has a replica on this node.
    pub(super) fn propose(
        &mut self,
        context: &mut Context,
        proposed: Proposed,
    ) -> Result<(), Violation> {
        let node = self.member;
        let Some(life) = &mut self.life else { return Ok(()) };
        let id = life.next_proposal(node);
        if let Task::Write(write) = proposed.task {
            context.checks.group(proposed.group).history.name(write, id);
        }
        if let Task::Report(_) = proposed.task {
            let (machine, life, event) = (self.id, life.number, NodeEvent::GiveUp(id));
            context.queue.push(proposed.until, Event::At { machine, life, event });
        }
        let (group, payload) = (proposed.group, proposed.payload.clone());
        life.service.waits.insert(id, proposed);
        self.input(context, HostInput::Propose { group, batch: vec![Proposal { id, payload }] })
    }

    /// Requests a read barrier, and repeats the request until it succeeds.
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
        let id = life.next_barrier();
        life.service.reads.insert(id, (group, task));
        self.input(context, HostInput::ReadBarrier { group, id })
    }

    pub(super) fn confirmed(&mut self, context: &mut Context, task: Task) -> Result<(), Violation> {
        match task {
            Task::Confirm => {
                if let Some(life) = &mut self.life {
                    life.service.steward.confirm();
                    life.service.changes.add_all();
                }
                self.look_at_changes(context);
                Ok(())
            }
            Task::Wake(task) => self.wake(context, task, Ok(Bytes::new())),
            Task::Across(task) => self.confirmed_across(context, task),
            _ => Ok(()),
        }
    }

    /// Continues the task that has waited for a proposal. If the proposal certainly had no effect,
    /// this function proposes the command again, as a real node does.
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
            Task::Nothing | Task::Confirm => Ok(()),
            Task::Write(write) => self.written(context, proposed.group, write, outcome),
            Task::Report(group) => {
                if let Some(life) = &mut self.life {
                    life.service.busy.remove(&group);
                }
                if outcome.is_ok() {
                    self.soon(context, NodeEvent::Look(group));
                } else {
                    context.later(self.id, self.lives, RETRY_PAUSE, NodeEvent::Look(group));
                }
                Ok(())
            }
            Task::Keep => self.keep_catalog(context, false),
            Task::Across(task) => self.done_across(context, task, outcome),
            Task::Wake(task) => self.wake(context, task, outcome),
        }
    }
}
