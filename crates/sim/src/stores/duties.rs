//! Simulates the duties of leaders:
//!
//! * The leader of a store changes the membership of its group.
//! * The leader of a deleted store *seals* the store. A sealed store refuses the commands of
//!   clients.
//! * The catalog's leader keeps the lists of nodes and stores up to date.
//!
//! On a real node, the modules `leading` and `members` in `node::stores` have these duties.

use std::sync::Arc;

use bytes::Bytes;
use conclave_catalog::{
    CATALOG, Command, Node as Entry, State, Step, Store, member_step, must_change, next_step,
};
use conclave_consensus::{GroupId, MembershipChange, NodeId, ProposalId, Status};
use conclave_kv::{command, stores::Seal};
use conclave_replica::HostInput;
use conclave_transport::Lane;

use super::{
    context::{Asker, Context, Event, NodeEvent, Proposed, Task},
    keeper::Keeper,
    members::machine_of,
    node::{Node, Running},
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
};

/// Interval at which a node checks what it must do for the stores that it leads.
const DUTY_TICK: SimTime = 250 * MS;
/// Interval at which the catalog's leader compares the catalog with the cluster.
const KEEP_TICK: SimTime = 500 * MS;

/// Returns a new *seal* if the `last` seal and the store's catalog entry disagree on whether the
/// store is deleted. A seal is a command that tells a store whether it is deleted.
fn needed_seal(store: &Store, last: Option<Seal>) -> Option<Seal> {
    let deleted = store.state() == State::Deleted;
    let is_sealed = last.is_some_and(|last| last.deleted);
    let is_newer = last.is_none_or(|last| last.version < store.version);
    (deleted != is_sealed && is_newer).then_some(Seal { version: store.version, deleted })
}

impl Node {
    fn at(&self, context: &mut Context, after: SimTime, event: NodeEvent) {
        let event = Event::At { machine: self.machine, life: self.lives, event };
        context.queue.push(context.now + after, event);
    }

    /// Does what this node must do for each store that it leads.
    pub(super) fn lead_stores(&mut self, context: &mut Context) -> Result<(), Violation> {
        self.start_checkpoints(context);
        self.unload_stores(context)?;
        self.at(context, DUTY_TICK, NodeEvent::Lead);
        let Some(catalog) = self.catalog() else { return Ok(()) };
        let Some(life) = &self.life else { return Ok(()) };
        let mut duties = Vec::new();
        for (group, running) in &life.groups {
            let (Some(reader), Some(store)) = (running.store(), catalog.store(*group)) else {
                continue;
            };
            if running.serving && !life.busy.contains(group) {
                let changes = must_change(&store, running.applier.membership())
                    && self.knows_replicas(context, running);
                duties.push((store.clone(), needed_seal(&store, reader.seal()), changes));
            }
        }
        for (store, seal, changes) in duties {
            let group = GroupId(store.group);
            if let Some(seal) = seal {
                let (payload, until) = (command::seal(seal), context.now + SECOND);
                let task = Task::Nothing;
                self.propose(context, Proposed { group, payload, until, task })?;
            }
            if changes {
                self.probe(context, store, 0)?;
            }
        }
        Ok(())
    }

    /// Whether this node has led the group long enough to know which replicas answer.
    fn knows_replicas(&self, context: &Context, running: &Running) -> bool {
        let now = self.clock.read(context.now);
        running.leads.is_some_and(|(_, since)| now.since(since) >= context.options.timing.election)
    }

    /// Requests an empty membership change as a probe. The engine always refuses it, but the
    /// refusal shows whether this node leads the group, and whether the previous change is
    /// complete. While that change is incomplete, the node repeats the probe until the time
    /// `until`.
    pub(super) fn probe(
        &mut self,
        context: &mut Context,
        store: Arc<Store>,
        until: SimTime,
    ) -> Result<(), Violation> {
        #[cfg(feature = "mutants")]
        if conclave_consensus::Mutant::StepFromUnsettled.is_on() {
            self.soon(context, NodeEvent::Step(store));
            return Ok(());
        }
        let group = GroupId(store.group);
        self.reconfigure(context, group, Vec::new(), Task::Probe(store, until))
    }

    fn reconfigure(
        &mut self,
        context: &mut Context,
        group: GroupId,
        changes: Vec<MembershipChange>,
        task: Task,
    ) -> Result<(), Violation> {
        let Some(id) = self.wait_for_change(group, task) else { return Ok(()) };
        self.input(context, HostInput::Reconfigure { group, id, changes })
    }

    fn wait_for_change(&mut self, group: GroupId, task: Task) -> Option<ProposalId> {
        let node = self.id();
        let life = self.life.as_mut()?;
        let id = life.next_proposal(node);
        life.waits.insert(id, Proposed { group, payload: Bytes::new(), until: 0, task });
        Some(id)
    }

    fn status(&self, group: GroupId) -> Option<Status> {
        self.life.as_ref()?.host.status(group)
    }

    /// Takes the next step towards the membership that the store's catalog entry lists.
    pub(super) fn step(
        &mut self,
        context: &mut Context,
        store: Arc<Store>,
    ) -> Result<(), Violation> {
        let group = GroupId(store.group);
        let Some(status) = self.status(group) else { return Ok(()) };
        let Some(step) = next_step(&store, &status) else { return Ok(()) };
        context.trace.say(|| format!("n{}: group {group}: {step:?}", self.machine));
        self.take(context, group, step, Task::Changed(store))
    }

    fn take(
        &mut self,
        context: &mut Context,
        group: GroupId,
        step: Step,
        task: Task,
    ) -> Result<(), Violation> {
        match step {
            Step::AddLearner { replica, node } => {
                let now = self.clock.read(context.now);
                let id = self.wait_for_change(group, task);
                if let (Some(life), Some(id)) = (&mut self.life, id) {
                    life.host.add_learner(now, group, id, (replica, node));
                }
                self.drain(context)
            }
            Step::Change(changes) => self.reconfigure(context, group, changes, task),
            Step::Report(command) => self.change_catalog(context, command, Task::Nothing),
        }
    }

    /// Proposes a command to the catalog.
    pub(super) fn change_catalog(
        &mut self,
        context: &mut Context,
        command: Command,
        task: Task,
    ) -> Result<(), Violation> {
        context.trace.say(|| format!("n{} proposes {command:?}", self.machine));
        let (payload, until) = (command.encode(), context.now + 5 * SECOND);
        self.propose(context, Proposed { group: CATALOG, payload, until, task })
    }

    /// Updates this node's view of the cluster's members. The node picks a random version of the
    /// member list, between its current version and the newest one. So the view may still be out of
    /// date afterwards.
    pub(super) fn learn(&mut self, context: &mut Context) {
        let newest = context.members.newest();
        self.known = self.rng.between(self.known as u64, newest as u64) as usize;
        context.later(self.machine, self.lives, 3 * SECOND, NodeEvent::Learn);
    }

    /// Does one duty of the catalog's leader. If the duty changes the catalog, the next duty
    /// follows when this change is complete.
    ///
    /// If `is_new` is true, a new *round* begins. In each round, the leader compares the whole
    /// catalog with the cluster.
    pub(super) fn keep_catalog(
        &mut self,
        context: &mut Context,
        is_new: bool,
    ) -> Result<(), Violation> {
        if is_new {
            self.at(context, KEEP_TICK, NodeEvent::Keep(true));
        }
        let Some(catalog) = self.catalog() else { return Ok(()) };
        let Some(life) = &mut self.life else { return Ok(()) };
        let leads = life.groups.get(&CATALOG).is_some_and(|running| running.serving);
        if !leads {
            life.keeper = None;
            return Ok(());
        }
        let keeper = life.keeper.get_or_insert_with(Keeper::new);
        if is_new {
            keeper.begin_round(&catalog, context.now);
            self.ask_nodes(context, &catalog.nodes());
            self.keep_members(context)?;
        }
        if self.node_change(context, &catalog.nodes()).is_some() {
            // On a real node, a read barrier on the store `default` follows here. After this
            // barrier, the node knows the newest members.
            self.known = context.members.newest();
            if let Some(change) = self.node_change(context, &catalog.nodes()) {
                return self.change_catalog(context, change, Task::Keep);
            }
        }
        let patience = 5 * context.options.timing.election;
        let keeper = self.life.as_mut().and_then(|life| life.keeper.as_mut());
        match keeper.and_then(|keeper| keeper.next_duty(&catalog, context.now, patience)) {
            Some(command) => self.change_catalog(context, command, Task::Keep),
            None => Ok(()),
        }
    }

    /// Asks all nodes whether they are alive.
    fn ask_nodes(&mut self, context: &mut Context, nodes: &[Entry]) {
        let asker = Asker { machine: self.machine, life: self.lives, request: 0 };
        for node in nodes {
            let to = NodeId(node.id);
            let question = || NodeEvent::AreYouAlive(to, asker);
            context.send(self.machine, (machine_of(to), 0), Lane::Consensus, true, question);
        }
    }

    /// The catalog's group must have the same members as the cluster. This function takes the next
    /// step towards that goal.
    fn keep_members(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(status) = self.status(CATALOG).filter(|status| !status.config.is_joint()) else {
            return Ok(());
        };
        let running = self.life.as_ref().and_then(|life| life.groups.get(&CATALOG));
        if !running.is_some_and(|running| self.knows_replicas(context, running)) {
            return Ok(());
        }
        let next = |known| member_step(&context.members.membership(known), &[], &status);
        if next(self.known).is_none() {
            return Ok(());
        }
        // On a real node, a read barrier on the store `default` follows here. After this
        // barrier, the node knows the newest members.
        self.known = context.members.newest();
        match member_step(&context.members.membership(self.known), &[], &status) {
            None => Ok(()),
            Some(step) => self.take(context, CATALOG, step, Task::Nothing),
        }
    }

    /// The next change to the catalog's list of nodes.
    pub(super) fn node_change(&self, context: &Context, nodes: &[Entry]) -> Option<Command> {
        let members = context.members.at(self.known);
        if let Some(gone) = nodes.iter().find(|node| !members.contains_key(&node.id)) {
            return Some(Command::RemoveNode { id: gone.id });
        }
        members.values().filter(|member| member.votes).find_map(|member| {
            let known = nodes.iter().find(|node| node.id == member.node).cloned();
            let known = known.unwrap_or(Entry { id: member.node, ..Entry::default() });
            let incarnation = member.incarnation;
            let is_changed = known.incarnation != incarnation;
            is_changed.then_some(Command::SetNode(Entry { incarnation, ..known }))
        })
    }
}
