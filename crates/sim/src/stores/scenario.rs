//! Connects the simulated cluster to the users and the checkers of its many stores.

use conclave_consensus::{Entry, GroupId, SnapshotMeta};
use conclave_replica::{HostConfig, HostEffect, Logged};
use conclave_storage::{Replies, Wal};

use super::{
    context::{Context, Event, ManyStores, NodeEvent},
    facts::Facts,
    node::{Hosted, Identity, Life, Node, Service},
    world::{Users, World},
};
use crate::{
    check::{Violation, check_seal},
    clock::{MS, SECOND, SimTime},
    cluster::{Fault, Scenario, StartError},
};

/// Maximum number of events per second of simulated time, for each team of clients.
const EVENTS_A_SECOND_MAX: u64 = 100_000;

impl Scenario for ManyStores {
    type Event = Event;
    type Checks = Facts;
    type Users = Users;
    type Identity = Identity;
    type Service = Service;
    type Replica = Hosted;

    const LOSES_LOGS: bool = false;

    fn events_a_second_max(world: &World) -> u64 {
        EVENTS_A_SECOND_MAX * u64::from(world.users.teams.max(1))
    }

    fn happen(world: &mut World, event: Event) -> Result<(), Violation> {
        world.happen(event)
    }

    fn inject(world: &mut World, fault: Fault, node: u64) -> Result<(), Violation> {
        world.inject(fault, node)
    }

    fn jumped(world: &mut World, _: u64, by: SimTime) {
        if let Some(clients) = &mut world.users.clients {
            clients.clock_jumped(world.context.now, by);
        }
    }

    fn start(
        node: &mut Node,
        context: &mut Context,
        log: Wal,
        config: HostConfig,
    ) -> Result<Life, StartError> {
        Ok(node.start_stores(context, log, config))
    }

    /// Sometimes a node stays down for so long that stores are created and removed in the meantime.
    fn down_max(node: &mut Node, context: &Context) -> SimTime {
        let is_long = !context.healed && node.rng.chance(100_000);
        if is_long { 15 * SECOND } else { context.options.faults.down_max }
    }

    fn effect(
        node: &mut Node,
        context: &mut Context,
        effect: &HostEffect,
    ) -> Result<(), Violation> {
        node.handle(context, effect)
    }

    fn synced(node: &Node, context: &mut Context, logged: &Logged) {
        let Some(life) = &node.life else { return };
        for group in logged.marks.keys() {
            if let Some(running) = life.groups.get(group) {
                context.checks.lives.promised(*group, running.replica);
            }
        }
        context.trace.note(context.now, node.id, "synced", logged.marks.len() as u64, 0);
    }

    fn apply(
        node: &mut Node,
        context: &mut Context,
        group: GroupId,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let (id, now) = (node.member, context.now);
        for entry in entries {
            context.checks.applied(id, group, entry, now, &context.trace)?;
        }
        context.note_for_archive(id, group, entries);
        let Some(Life { groups, service: Service { waits, .. }, .. }) = &mut node.life else {
            return Ok(());
        };
        let Some(running) = groups.get_mut(&group) else { return Ok(()) };
        let mut replies = Replies::new();
        running.applier.apply(entries, &|id| waits.contains_key(&id), &mut replies);
        let seal = running.store().and_then(conclave_kv::Reader::seal);
        let seal = seal.map_or(0, |seal| seal.version);
        check_seal(group, std::mem::replace(&mut running.state.seal, seal), seal)?;
        let slot = running.applier.applied();
        context.trace.note(now, node.id, "applied", group.0, slot.0);
        let ended: Vec<_> = replies
            .into_iter()
            .filter_map(|(id, reply)| Some(NodeEvent::Done(waits.remove(&id)?, Ok(reply))))
            .collect();
        ended.into_iter().for_each(|event| node.soon(context, event));
        node.advanced(context, group)
    }

    fn extra_apply_time(context: &mut Context, group: GroupId) -> SimTime {
        let can_be_long = !context.healed && group >= conclave_catalog::FIRST;
        let is_long = can_be_long && context.rng.chance(2_000);
        if is_long { *context.rng.pick(&[20, 20, 100, 400]) * MS } else { 0 }
    }

    fn installed(
        node: &mut Node,
        context: &mut Context,
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        context.trace.note(context.now, node.id, "installed", group.0, meta.slot.0);
        context.checks.group(group).machines.restored(node.member, meta.slot, meta.ballot)?;
        node.advanced(context, group)
    }

    fn checkpointed(
        node: &mut Node,
        context: &mut Context,
        group: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        context.trace.note(context.now, node.id, "checkpoint", group.0, meta.slot.0);
        node.look_at_changes(context);
        Ok(())
    }

    fn prepare_tasks(node: &mut Node, context: &mut Context) {
        node.update_view(context);
        node.update_uploader(context);
        node.count_transactions(context);
    }

    fn has_timers(life: &Life) -> bool {
        !life.tasks.is_empty()
    }
}
