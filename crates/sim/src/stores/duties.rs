//! Starts the tasks of `conclave_tasks` for the groups that a node leads.
//!
//! The catalog's leader also keeps the catalog's members and its list of nodes up to date. A real
//! node reads the store `default` for this. The simulator has its own code, which reads a list.

use std::time::Duration;

use bytes::Bytes;
use conclave_catalog::{CATALOG, Command, Node as Entry, Reader, Step, member_step};
use conclave_consensus::{GroupId, Membership, NodeId, Status};
use conclave_replica::HostInput;
use conclave_tasks::{Deletions, Moves, has_duty, lead};
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep, timeout};

use super::{
    context::{Context, Event, NodeEvent, Proposed, Task},
    link::Link,
    node::Node,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
};

/// Interval at which a node checks what it must do for the stores that it leads.
const DUTY_TICK: SimTime = 250 * MS;
/// Interval at which the catalog's leader compares the catalog with the cluster.
const KEEP_TICK: SimTime = 500 * MS;

/// Purges stores and moves replicas until the task is aborted.
async fn keep_stores(link: Link, catalog: Reader) {
    let (mut deletions, mut moves) =
        (Deletions::default(), Moves::new(link.config.election_timeout));
    let tick = Duration::from_nanos(KEEP_TICK);
    let ask = async |id| {
        let report = link.at(NodeId(id), async |link| link.get(|node, _| node.receiving()).await);
        Some((id, timeout(tick, report).await.ok()??))
    };
    loop {
        // Ignore errors, because the next pass of the loop repeats these steps.
        let _ = deletions.purge_due(&link, &catalog).await;
        let _ = moves.begin_due(&link, &catalog).await;
        let reports = join_all(catalog.nodes().into_iter().map(|node| ask(node.id)));
        let (reports, ()) = join(reports, sleep(tick)).await;
        moves.update(reports.into_iter().flatten(), Instant::now());
    }
}

impl Node {
    fn at(&self, context: &mut Context, after: SimTime, event: NodeEvent) {
        let event = Event::At { machine: self.id, life: self.lives, event };
        context.queue.push(context.now + after, event);
    }

    /// Does what this node must do for each store that it leads.
    pub(super) fn lead_stores(&mut self, context: &mut Context) -> Result<(), Violation> {
        self.start_checkpoints(context);
        self.unload_stores(context)?;
        self.repair_stores();
        self.at(context, DUTY_TICK, NodeEvent::Lead);
        let Some(catalog) = self.catalog() else { return Ok(()) };
        let Some(life) = &mut self.life else { return Ok(()) };
        for (&group, running) in life.groups.iter().filter(|(_, running)| running.state.serving) {
            let Some((reader, store)) = running.store().zip(catalog.store(group)) else { continue };
            if has_duty(&store, reader, running.applier.membership())
                && life.service.busy.insert(group)
            {
                let link = life.service.link.clone();
                life.tasks.spawn(async move {
                    lead(&link, &store).await;
                    link.mailbox.post(move |node, context| {
                        node.life.as_mut().map(|life| life.service.busy.remove(&group));
                        node.soon(context, NodeEvent::Look(group));
                        Ok(())
                    });
                });
            }
        }
        if life.tasks.is_empty() { Ok(()) } else { self.run_tasks(context) }
    }

    /// The number of this node's replicas that are still receiving their initial data.
    fn receiving(&self) -> Option<u32> {
        let groups = self.life.as_ref()?.groups.iter();
        let empty = groups.filter(|(_, running)| running.applier.membership().nodes.is_empty());
        Some(empty.filter_map(|(group, _)| self.status(*group)?.leader).count() as u32)
    }

    /// See [`conclave_tasks::Replica::membership_if_led_for`].
    pub(super) fn membership_if_led_for(
        &self,
        context: &Context,
        group: GroupId,
        span: Duration,
    ) -> Option<&Membership> {
        let running = self.life.as_ref()?.groups.get(&group)?;
        let led_for = self.clock.read(context.now).since(running.state.leads?.1);
        (running.state.serving && led_for >= span).then(|| running.applier.membership())
    }

    pub(super) fn status(&self, group: GroupId) -> Option<Status> {
        self.life.as_ref()?.host.status(group)
    }

    /// Requests a change of a group's membership.
    pub(super) fn take(
        &mut self,
        context: &mut Context,
        group: GroupId,
        step: Step,
        task: Task,
    ) -> Result<(), Violation> {
        context.trace.say(|| format!("n{}: group {group}: {step:?}", self.id));
        let Some(life) = &mut self.life else { return Ok(()) };
        let id = life.next_proposal(self.member);
        life.service.waits.insert(id, Proposed { group, payload: Bytes::new(), until: 0, task });
        match step {
            Step::AddLearner { replica, node } => {
                life.host.add_learner(self.clock.read(context.now), group, id, (replica, node));
                self.drain(context)
            }
            Step::Change(changes) => {
                self.input(context, HostInput::Reconfigure { group, id, changes })
            }
            Step::Report(_) => unreachable!("a report changes no membership"),
        }
    }

    /// Updates this node's view of the cluster's members. The node picks a random version of the
    /// member list, between its current version and the newest one. So the view may still be out of
    /// date afterwards.
    pub(super) fn learn(&mut self, context: &mut Context) {
        let newest = context.run.members.newest();
        self.identity.known = self.rng.between(self.identity.known as u64, newest as u64) as usize;
        context.later(self.id, self.lives, 3 * SECOND, NodeEvent::Learn);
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
        if !life.groups[&CATALOG].state.serving {
            return Ok(());
        }
        if life.service.keeper.is_none() {
            life.service.keeper =
                Some(life.tasks.spawn(keep_stores(life.service.link.clone(), catalog.clone())));
            self.run_tasks(context)?;
        }
        if is_new {
            self.keep_members(context)?;
        }
        if self.node_change(context, &catalog.nodes()).is_some() {
            // On a real node, a read barrier on the store `default` follows here. After this
            // barrier, the node knows the newest members.
            self.identity.known = context.run.members.newest();
            if let Some(change) = self.node_change(context, &catalog.nodes()) {
                context.trace.say(|| format!("n{} proposes {change:?}", self.id));
                let (payload, until, task) =
                    (change.encode(), context.now + 5 * SECOND, Task::Keep);
                return self.propose(context, Proposed { group: CATALOG, payload, until, task });
            }
        }
        Ok(())
    }

    /// The catalog's group must have the same members as the cluster. This function takes the next
    /// step towards that goal.
    fn keep_members(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(status) = self.status(CATALOG).filter(|status| !status.config.is_joint()) else {
            return Ok(());
        };
        if self.membership_if_led_for(context, CATALOG, context.options.timing.election).is_none() {
            return Ok(());
        }
        let next = |known| member_step(&context.run.members.membership(known), &[], &status);
        if next(self.identity.known).is_none() {
            return Ok(());
        }
        // On a real node, a read barrier on the store `default` follows here. After this
        // barrier, the node knows the newest members.
        self.identity.known = context.run.members.newest();
        match member_step(&context.run.members.membership(self.identity.known), &[], &status) {
            None => Ok(()),
            Some(step) => self.take(context, CATALOG, step, Task::Nothing),
        }
    }

    /// The next change to the catalog's list of nodes.
    pub(super) fn node_change(&self, context: &Context, nodes: &[Entry]) -> Option<Command> {
        let members = context.run.members.at(self.identity.known);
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
