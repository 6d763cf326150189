//! Passes inputs to a node's host, which runs all consensus groups of the node. Executes the
//! effects that the host returns.

use std::collections::BTreeMap;

use conclave_consensus::{Ballot, LogOp, NodeId, ProposalId, Slot, Time};
use conclave_replica::{ApplyWork, HostEffect, HostInput, ProposeError};
use conclave_transport::Packet;

use super::{
    Context,
    node::{GROUP, Node},
    queue::{Event, NodeEvent},
    reading::Awaited,
};
use crate::{
    check::{Violation, check_leader_votes},
    clock::SimTime,
    history::Ending,
};

impl Node {
    /// Sends a tick to the node's `Host` if a deadline of the `Host` has passed.
    pub(super) fn tick(&mut self, context: &mut Context) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.tick_at <= context.now {
            life.tick_at = SimTime::MAX;
        }
        if life.host.next_deadline().is_some_and(|at| at <= now) {
            context.trace.note(context.now, self.id, "tick", 0, 0);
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
        if let Some(slot) = life.untold.take() {
            life.host.step(now, HostInput::Applied { group: GROUP, slot });
        }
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
            let counted = life.host.counters();
            context.counters.resumed += counted.fetches_resumed - life.resumed;
            context.counters.begun_anew += counted.fetches_anew - life.begun_anew;
            (life.resumed, life.begun_anew) = (counted.fetches_resumed, counted.fetches_anew);
        }
        let mut packets = Vec::new();
        for effect in effects {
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

    fn effect(&mut self, context: &mut Context, effect: HostEffect) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        match effect {
            HostEffect::Send { .. } => {}
            HostEffect::Membership { config: membership, committed, .. } => {
                if committed {
                    context.committed_membership(&membership);
                }
                self.start_replicas_of(context, &membership);
            }
            HostEffect::ChangeRefused { id, .. } => {
                life.changes.remove(&id);
                context.checks.changes.refused(id);
            }
            HostEffect::Log { group, ops, mark, then } => {
                let number = life.number;
                ops.iter().try_for_each(|op| self.note_members(context, op))?;
                for op in &ops {
                    context.checks.logs.change(NodeId(self.id), op)?;
                    if matches!(op, LogOp::Meta(_) | LogOp::TruncateFrom(_)) {
                        context.ambush_write(self.id, number);
                    }
                }
                if let Some(life) = &mut self.life {
                    life.logs.append(group, ops, mark, then);
                }
            }
            HostEffect::Install { group, mark, meta } => {
                context.ambush_write(self.id, life.number);
                life.logs.install(group, mark, meta);
            }
            HostEffect::Apply { entries, .. } => {
                life.applies.push_back(ApplyWork::Entries(entries));
            }
            HostEffect::ReadLog { .. }
            | HostEffect::StorePiece { .. }
            | HostEffect::ForgetFetch { .. }
            | HostEffect::ServePiece { .. } => life.catchups.push_back(effect),
            HostEffect::Failed { id, why } => self.failed(context, id, why),
            HostEffect::ReadReady { id, at, .. } => {
                if life.serving.as_mut().is_some_and(|serving| serving.barrier(id, Some(at))) {
                    self.serve_soon(context);
                    return Ok(());
                }
                if let Some((began, op)) = life.barrier_of.remove(&id) {
                    life.ready.push((Awaited::Barrier(at, began), op));
                    self.serve_reads(context)?;
                }
            }
            HostEffect::ReadFailed { id, .. } => {
                if life.serving.as_mut().is_some_and(|serving| serving.barrier(id, None)) {
                    self.serve_soon(context);
                    return Ok(());
                }
                if let Some((_, op)) = life.barrier_of.remove(&id) {
                    context.reply(op, Ending::Refused { at: 0 });
                }
            }
            HostEffect::Role { ballot, leader, serving, .. } => {
                self.role(context, ballot, leader, serving)?;
            }
            HostEffect::Halt { why, .. } => {
                let what = format!("node {} halts: {why}", self.id);
                return Err(Violation::new("broken invariant of a core", what));
            }
        }
        Ok(())
    }

    /// Handles a failed proposal. If a client waits for the proposal, its operation ends here,
    /// either as refused or with an unknown outcome.
    fn failed(&mut self, context: &mut Context, id: ProposalId, why: ProposeError) {
        let Some(life) = &mut self.life else { return };
        let is_open = matches!(why, ProposeError::Unknown | ProposeError::Stopped);
        if life.changes.remove(&id) && !is_open {
            context.checks.changes.refused(id);
        }
        if let Some(op) = life.waits.remove(&id) {
            let ending = if is_open { Ending::Unknown } else { Ending::Refused { at: 0 } };
            self.conclude(context, op, ending);
        }
    }

    /// Records whether this node leads. If it leads, checks that it is allowed to be the leader.
    fn role(
        &mut self,
        context: &mut Context,
        ballot: Ballot,
        leader: Option<NodeId>,
        serving: bool,
    ) -> Result<(), Violation> {
        let node = NodeId(self.id);
        let Some(life) = &mut self.life else { return Ok(()) };
        let known = leader.map_or(0, |leader| leader.0);
        context.trace.note(context.now, self.id, "role", ballot.round, known);
        let led = life.leads && life.ballot == ballot;
        life.ballot = ballot;
        life.leads = leader == Some(node);
        life.serves = life.leads && serving;
        if life.leads {
            context.checks.elections.leads(node, ballot)?;
            if let (false, Some(status)) = (led, life.host.status(GROUP)) {
                let rules = &context.checks.membership;
                let had_vote = rules.had_vote(status.replica);
                if context.engine.governs_itself() {
                    let configs = rules.from(self.id, status.committed);
                    check_leader_votes(node, status.replica, configs, had_vote)?;
                } else {
                    // In Multi-Paxos, the leader has to be a voter in the configuration of its own
                    // ballot, but not in later configurations. The reason is that a leader may
                    // propose a configuration in which it is not a voter.
                    let membership = rules.numbered(self.id, ballot.config, Slot(u64::MAX));
                    check_leader_votes(node, status.replica, membership.into_iter(), false)?;
                }
            }
            if !serving {
                context.change_after_election(self.id);
                context.checks.completeness.leads(node, ballot, &context.checks.logs)?;
            }
        }
        self.serve_soon(context);
        self.begin_quota(context);
        Ok(())
    }

    /// Sends packets to several nodes. Packets for the same node are sent together.
    pub(super) fn send_all(
        &mut self,
        context: &mut Context,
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
    pub(super) fn send(
        &mut self,
        context: &mut Context,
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
            let [first, second] = context.net.route(context.now, self.id, to.0, packets[0].lane());
            let mut arrive = |at: Option<SimTime>, packets: Vec<Packet>| {
                if let Some(at) = at {
                    let event = NodeEvent::Deliver { from: self.id, packets };
                    context.queue.push(at, Event::At { node: to.0, life: 0, event });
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
    fn arm(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let Some(deadline) = life.host.next_deadline() else { return };
        if deadline == Time(u64::MAX) {
            return;
        }
        let at = self.clock.when(deadline).max(context.now + 1);
        if at < life.tick_at {
            life.tick_at = at;
            let event = Event::At { node: self.id, life: life.number, event: NodeEvent::Tick };
            context.queue.push(at, event);
        }
    }
}
