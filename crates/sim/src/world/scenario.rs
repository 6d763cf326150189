//! Connects the simulated cluster to the users and the checkers of its only store.

use conclave_consensus::{Entry, GroupId, LogOp, NodeId, SnapshotMeta};
use conclave_replica::{HostConfig, HostEffect, Logged, SnapshotTurn};
use conclave_storage::Wal;
use conclave_transport::Packet;

use super::{
    Checks, Context, OneStore, Users, World,
    events::Event,
    node::{GROUP, Identity, Life, Node, Service},
    serving::Serving,
    sessions::SessionEvent,
};
use crate::{
    check::Violation,
    clock::SimTime,
    cluster::{Fault, Scenario, StartError},
    history::Ending,
};

/// Maximum number of events per second of simulated time. An ordinary second has about a thousand
/// events.
const EVENTS_A_SECOND_MAX: u64 = 50_000;

/// Each session raises the limit `EVENTS_A_SECOND_MAX` by this number of events. A session sends
/// its next request as soon as it has an answer.
const EVENTS_A_SESSION_MAX: u64 = 1_000;

impl Scenario for OneStore {
    type Event = Event;
    type Checks = Checks;
    type Users = Users;
    type Identity = Identity;
    type Service = Service;
    type Replica = ();

    const LOSES_LOGS: bool = true;

    fn events_a_second_max(world: &World) -> u64 {
        let sessions = world.context.options.sessions.as_ref().map_or(0, |of| of.sessions);
        EVENTS_A_SECOND_MAX + u64::from(sessions) * EVENTS_A_SESSION_MAX
    }

    fn happen(world: &mut World, event: Event) -> Result<(), Violation> {
        world.happen(event)
    }

    fn inject(world: &mut World, fault: Fault, node: u64) -> Result<(), Violation> {
        world.inject(fault, node)
    }

    fn jumped(world: &mut World, node: u64, by: SimTime) {
        world.context.checks.leases.jumped(node, world.context.now, by);
    }

    fn is_spare(node: &Node) -> bool {
        node.identity.replica.is_none()
    }

    fn start(
        node: &mut Node,
        context: &mut Context,
        log: Wal,
        config: HostConfig,
    ) -> Result<Life, StartError> {
        node.start_store(context, log, config)
    }

    fn ended(context: &mut Context, service: Service) {
        for (watcher, connection) in service.watching.connected() {
            context.tell_watcher(watcher, connection, None);
        }
        for op in service.serving.iter().flat_map(Serving::waiting) {
            context.tell_waiter(op, SessionEvent::Broken { op });
        }
        for op in service.waits.into_values().chain(service.reading.open) {
            context.reply(op, Ending::Unknown);
        }
    }

    fn effect(
        node: &mut Node,
        context: &mut Context,
        effect: &HostEffect,
    ) -> Result<(), Violation> {
        node.handle(context, effect)
    }

    fn appended(node: &Node, context: &mut Context, elements: usize) -> Result<(), Violation> {
        let Some(life) = &node.life else { return Ok(()) };
        for (_, ops) in life.logs.operations().iter().take(elements) {
            for op in ops {
                if let LogOp::Reset(meta) = op {
                    context.checks.logs.change(node.member, op)?;
                    let logs = &context.checks.logs;
                    let holds = |slot| logs.at(node.member, slot).is_some();
                    context.checks.membership.reset(node.id, meta, holds);
                }
            }
            context.checks.durable.appended(node.replica(), ops);
        }
        Ok(())
    }

    fn synced(node: &Node, context: &mut Context, logged: &Logged) {
        context.checks.durable.synced(node.replica());
        let mark = logged.marks.get(&GROUP).map_or(0, |mark| mark.sequence);
        context.trace.note(context.now, node.id, "synced", mark, 0);
    }

    fn apply(
        node: &mut Node,
        context: &mut Context,
        _: GroupId,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        node.apply_entries(context, entries)
    }

    fn installed(
        node: &mut Node,
        context: &mut Context,
        _: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        let Some(life) = &node.life else { return Ok(()) };
        node.identity.installed_at = context.now;
        context.trace.note(context.now, node.id, "installed", meta.slot.0, meta.generation);
        context.checks.machines.restored(node.member, meta.slot, meta.ballot)?;
        context.checks.monotony.at(node.id, life.service.reader.revision())?;
        life.check_alarms(context, node.id)?;
        context.checks.membership.restored(node.id, meta.slot, &meta.config)?;
        node.serve_watches(context);
        node.serve_reads(context)
    }

    fn checkpointed(
        node: &mut Node,
        context: &mut Context,
        _: GroupId,
        meta: &SnapshotMeta,
    ) -> Result<(), Violation> {
        context.trace.note(context.now, node.id, "checkpoint", meta.slot.0, 0);
        context.checks.membership.restored(node.id, meta.slot, &meta.config)
    }

    fn served(
        node: &mut Node,
        context: &mut Context,
        turn: &SnapshotTurn,
        waiting: &[NodeId],
    ) -> Result<(), Violation> {
        let Some(life) = &mut node.life else { return Ok(()) };
        let (bytes, is_last) = match &turn.packet {
            Some(Packet::SnapshotPiece { body, last, .. }) => (body.len(), *last),
            _ => (0, true),
        };
        context.trace.note(context.now, node.id, "turn", turn.to.0, bytes as u64);
        if !is_last {
            context.disturb_transfer(node.id, life.number, turn.to.0);
        }
        life.service.served.turn(node.clock.read(context.now), turn.to, waiting, bytes)
    }

    fn has_timers(life: &Life) -> bool {
        life.service.reading.reads.is_waiting()
    }
}
