//! Passes inputs to a node's host, which runs all consensus groups of the node. Executes the
//! effects that the host returns.

use std::collections::BTreeMap;

use conclave_consensus::{NodeId, Time};
use conclave_replica::{ApplyWork, HostEffect, HostInput};
use conclave_transport::Packet;

use super::{Context, Node, Scenario, machine_of};
use crate::{check::Violation, clock::SimTime, engine::Engine};

impl<S: Scenario> Node<S> {
    /// Sends a tick to the node's `Host` if a deadline of the `Host` has passed.
    pub(crate) fn tick(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.tick_at <= context.now {
            life.tick_at = SimTime::MAX;
        }
        if life.host.next_deadline().is_some_and(|at| at <= now) {
            context.trace.note(context.now, self.id, "tick", 0, 0);
            self.input(context, HostInput::Tick)?;
        } else {
            self.arm(context);
        }
        // An idle group applies no entries, so nothing else starts its checkpoints.
        self.start_checkpoints(context);
        Ok(())
    }

    /// Passes an input to the node's `Host`, with the current time of the node's clock.
    pub(crate) fn input(
        &mut self,
        context: &mut Context<S>,
        input: HostInput,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        while let Some((group, slot)) = life.untold.pop_first() {
            life.host.step(now, HostInput::Applied { group, slot });
        }
        life.host.step(now, input);
        if life.host.next_deadline().is_some_and(|at| at <= now) {
            life.host.step(now, HostInput::Tick);
        }
        self.drain(context)
    }

    /// Executes the effects that the node's `Host` returns.
    pub(crate) fn drain(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        if let Some(life) = &mut self.life {
            let mut effects = Vec::new();
            life.host.drain(&mut effects);
            life.effects.extend(effects);
            let counted = life.host.counters();
            context.counters.resumed += counted.fetches_resumed - life.resumed;
            context.counters.begun_anew += counted.fetches_anew - life.begun_anew;
            (life.resumed, life.begun_anew) = (counted.fetches_resumed, counted.fetches_anew);
        }
        let mut packets = Vec::new();
        while let Some(effect) = self.life.as_mut().and_then(|life| life.effects.pop_front()) {
            if let HostEffect::Send { to, packet } = effect {
                packets.push((to, packet));
            } else {
                self.effect(context, effect)?;
            }
        }
        self.send_all(context, packets)?;
        self.arm(context);
        self.start_log(context)?;
        self.start_apply(context);
        self.start_catch_up(context);
        Ok(())
    }

    fn effect(&mut self, context: &mut Context<S>, effect: HostEffect) -> Result<(), Violation> {
        S::effect(self, context, &effect)?;
        let Some(life) = &mut self.life else { return Ok(()) };
        match effect {
            HostEffect::Log { group, ops, mark, then } => life.logs.append(group, ops, mark, then),
            HostEffect::Install { group, mark, meta } => life.logs.install(group, mark, meta),
            HostEffect::Apply { group, entries } => {
                if let Some(running) = life.groups.get_mut(&group) {
                    running.applies.push_back(ApplyWork::Entries(entries));
                }
            }
            HostEffect::ReadLog { .. }
            | HostEffect::StorePiece { .. }
            | HostEffect::ForgetFetch { .. }
            | HostEffect::ServePiece { .. } => life.catchups.push_back(effect),
            HostEffect::Halt { group, why } => {
                let what = format!("halts group {group}: {why}");
                return Err(self.violation("broken invariant of a core", what));
            }
            _ => {}
        }
        Ok(())
    }

    fn deliver(
        &mut self,
        context: &mut Context<S>,
        (from, to): (NodeId, NodeId),
        packets: Vec<Packet>,
    ) -> Result<(), Violation> {
        if to != self.member {
            // The packets are for the previous member on this machine, which lost its disk.
            return Ok(());
        }
        context.trace.note(context.now, self.id, "deliver", from.0, packets.len() as u64);
        let texts = packets.iter().map(|packet| describe(context.engine, packet));
        context.trace.say(|| texts.collect::<Vec<_>>().join("; "));
        self.input(context, HostInput::Packets { from, packets })
    }

    /// Sends packets to several nodes. Packets for the same node are sent together.
    pub(crate) fn send_all(
        &mut self,
        context: &mut Context<S>,
        packets: Vec<(NodeId, Packet)>,
    ) -> Result<(), Violation> {
        let mut by_node: BTreeMap<NodeId, Vec<Packet>> = BTreeMap::new();
        for (to, packet) in packets {
            by_node.entry(to).or_default().push(packet);
        }
        by_node.into_iter().try_for_each(|(to, packets)| self.send(context, to, packets))
    }

    /// Sends packets over the links. If reordering is on, each packet travels separately, so that
    /// packets can overtake each other.
    pub(crate) fn send(
        &mut self,
        context: &mut Context<S>,
        to: NodeId,
        packets: Vec<Packet>,
    ) -> Result<(), Violation> {
        let packets = if context.net.is_wire() {
            context.wire.pass(self.id, packets, context.net.garbled_ppm())?
        } else {
            packets
        };
        let alone = context.options.network.reordering_ppm > 0 && !context.healed;
        let mut lanes: Vec<Vec<Packet>> = Vec::new();
        for packet in packets {
            match lanes.last_mut().filter(|lane| !alone && lane[0].lane() == packet.lane()) {
                Some(lane) => lane.push(packet),
                None => lanes.push(vec![packet]),
            }
        }
        for packets in lanes {
            // `once` is true for packets that a real transport delivers at most once. The simulator
            // can duplicate all other packets, because engines must tolerate duplicates.
            let once = packets
                .iter()
                .any(|p| matches!(p, Packet::Forward { .. } | Packet::Refused { .. }));
            let [first, second] =
                context.net.route(context.now, self.id, machine_of(to), packets[0].lane());
            let mut arrive = |at: Option<SimTime>, packets: Vec<Packet>| {
                if let Some(at) = at {
                    let link = (self.member, to);
                    context.schedule(at, machine_of(to), 0, move |node, context| {
                        node.deliver(context, link, packets)
                    });
                }
            };
            if second.is_some() && !once {
                arrive(second, packets.clone());
            }
            arrive(first, packets);
        }
        Ok(())
    }

    /// Schedules a tick at the next deadline of the node's `Host`.
    fn arm(&mut self, context: &mut Context<S>) {
        let Some(life) = &mut self.life else { return };
        let Some(deadline) = life.host.next_deadline() else { return };
        if deadline == Time(u64::MAX) {
            return;
        }
        let at = self.clock.when(deadline).max(context.now + 1);
        if at < life.tick_at {
            life.tick_at = at;
            context.schedule(at, self.id, life.number, Self::tick);
        }
    }
}

/// Describes a packet as readable text.
fn describe(engine: Engine, packet: &Packet) -> String {
    match packet {
        // Each store has its own engine.
        Packet::Consensus { group, message } if *group >= conclave_catalog::FIRST => {
            format!("group {group}: {:?}", message.class)
        }
        Packet::Consensus { message, .. } => engine.describe(message),
        Packet::Forward { batch, .. } => format!("forward of {} proposals", batch.len()),
        Packet::SnapshotPiece { fetch, after, body, last, .. } => {
            format!("piece {} of fetch {fetch}, {} bytes, last {last}", after.pieces, body.len())
        }
        other => format!("{other:?}"),
    }
}
