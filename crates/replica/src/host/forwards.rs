//! Forwards commands from a follower's host to the leader's host.
//!
//! This module sends and receives the packets. [`InFlight`](super::in_flight::InFlight) decides
//! which commands are sent again, and when. The documentation of the module `in_flight` explains
//! *bindings*, which limit the ballot and the slots in which a forwarded command can be proposed.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{
    GroupId, Input, LossRule, NodeId, Outcome, Proposal, ProposalId, Slot, StepError, Time,
};
use conclave_transport::Packet;
use prost::Message as _;

use super::{
    Host,
    in_flight::{REACH_MAX, Sent},
    notes::{Binding, Declined, Leads, Note},
};
use crate::{HostEffect, ProposeError};

/// After a command's deadline, the host keeps resending the command for a limited time. This time
/// is `PATIENCE` multiplied by [`HostConfig::parked_for`](super::HostConfig::parked_for). Clients
/// give up much earlier.
const PATIENCE: u32 = 3;
/// Minimum time between two notifications by [`Host::announce_bindings`] for the same group.
const ANNOUNCE_EVERY: Duration = Duration::from_secs(1);

impl Host {
    /// Forwards commands to the leader on the node `to`.
    pub(super) fn forward(
        &mut self,
        group: GroupId,
        to: NodeId,
        batch: Vec<Proposal>,
        until: Time,
    ) {
        let Some(g) = self.groups.get_mut(group) else { return };
        let binding = g.in_flight.limit(g.ballot, self.config.parked_bytes_max).map(|upto| {
            self.forwards += 1;
            (ProposalId::new(self.config.node, self.config.epoch, self.forwards).sequence, upto)
        });
        if g.in_flight.send((self.now, until), g.ballot, binding, &batch) {
            self.touched.add(group, g);
        }
        let ballot = g.ballot;
        self.counters.forwarded += batch.len() as u64;
        let batch = match binding {
            Some((number, upto)) => Binding::new(ballot, number, upto).put_before(&batch),
            None => batch,
        };
        self.effects.push(HostEffect::Send { to, packet: Packet::Forward { group, batch } });
    }

    /// Handles commands from another node, which considers this node the leader.
    pub(super) fn forwarded(&mut self, from: NodeId, group: GroupId, mut batch: Vec<Proposal>) {
        if self.groups.get(group).is_none() {
            // Tell the sender that this node has no replica of the group.
            let packet = Note::absent(group).packet();
            self.effects.push(HostEffect::Send { to: from, packet });
        }
        match Binding::take_from(&mut batch) {
            Ok(None) => {}
            Ok(Some(binding)) => return self.forwarded_in(from, group, binding, &batch),
            Err(_) => {
                self.counters.bad_messages += 1;
                return;
            }
        }
        let busy = match self.propose_here(group, &batch, None) {
            // The sender did not use a binding, so tell it that this leader supports bindings. A
            // binding limits the ballot and the slots of a forwarded command (see the module
            // `in_flight`).
            Ok(()) => return self.announce_bindings(group, from),
            Err(error) => !matches!(error, StepError::NotLeader { .. }),
        };
        let ids = batch.iter().map(|p| p.id).collect();
        let packet = Packet::Refused { group, ids, outcome: Outcome::Dropped, busy };
        self.effects.push(HostEffect::Send { to: from, packet });
    }

    /// Handles forwarded commands that have a [binding](super::in_flight). The binding limits the
    /// ballot and the slots in which the commands can be proposed.
    ///
    /// This host does not answer if it may have proposed the commands already. The sender then
    /// learns their outcome from the chosen entries, which can take several syncs after an
    /// election. So a former leader still declines the new batches of its last ballot.
    fn forwarded_in(&mut self, from: NodeId, group: GroupId, binding: Binding, batch: &[Proposal]) {
        let (ballot, number) = (binding.ballot(), binding.number);
        let Some(g) = self.groups.get_mut(group) else { return };
        if !g.taken.take(ballot, from, number) {
            return;
        }
        // Only a leader has a rule. `g.leader` can still name this node if an earlier input of this
        // turn has ended its leadership.
        let rule = if g.ballot == ballot { g.core.loss_rule() } else { None };
        let is_too_far = |last: &Slot| last.0 + batch.len() as u64 > binding.upto;
        let last = match rule {
            Some(LossRule::SlotBySlot(last)) => Some(last).filter(is_too_far),
            _ => None,
        };
        let mut busy = false;
        if rule.is_some() && last.is_none() {
            let Err(error) = self.propose_here(group, batch, Some(ballot)) else { return };
            busy = !matches!(error, StepError::NotLeader { .. });
        }
        let last = last.map(|last| last.0);
        let packet = Note::declined(group, Declined { number, busy, last }).packet();
        self.effects.push(HostEffect::Send { to: from, packet });
    }

    /// Handles another node's report that forwarded proposals have failed, or that their outcome is
    /// unknown.
    pub(super) fn refused(
        &mut self,
        group: GroupId,
        ids: &[ProposalId],
        outcome: Outcome,
        busy: bool,
    ) {
        let why = match outcome {
            Outcome::Unknown => ProposeError::Unknown,
            Outcome::Dropped if busy => ProposeError::Busy,
            Outcome::Dropped => ProposeError::LeaderChanged,
        };
        let node = self.config.node;
        for id in ids.iter().filter(|id| id.node == node) {
            if let Some(g) = self.groups.get_mut(group) {
                g.in_flight.forget_unbound(*id);
            }
            self.fail(*id, why);
        }
    }

    /// Tells the other nodes that this new leader supports [bindings](super::in_flight), which
    /// limit the ballot and the slots in which a forwarded command can be proposed. This
    /// notification precedes all other messages of the new ballot.
    pub(super) fn begin_to_lead(&mut self, group: GroupId, place: usize) {
        let Some(g) = self.groups.get_mut(group) else { return };
        g.taken.lead_in(g.ballot);
        if g.in_flight.leads_in(g.ballot).is_some() {
            return;
        }
        let Some(rule) = g.core.loss_rule() else { return };
        let leads = Leads::new(g.ballot, rule);
        g.in_flight.hear(leads);
        let packet = Note::leads(group, leads).packet();
        let notes = g.nodes.iter().map(|to| HostEffect::Send { to: *to, packet: packet.clone() });
        self.effects.splice(place..place, notes);
    }

    /// Asks the leader whether it supports bindings, unless it has already said so. A new or
    /// restarted replica has missed that notification. Without a binding, even a planned change of
    /// the leader can leave the outcome of a forwarded command unknown.
    pub(super) fn begin_to_follow(&mut self, group: GroupId) {
        if let Some(g) = self.groups.get(group)
            && g.in_flight.leads_in(g.ballot).is_none()
            && let Some(to) = g.leader.and_then(|leader| g.addresses.of(leader))
        {
            self.effects.push(HostEffect::Send { to, packet: Note::missed_leads(group).packet() });
        }
    }

    /// Reminds a node that this leader supports [bindings](super::in_flight), because the node has
    /// forwarded commands without a binding. Sends at most one reminder per [`ANNOUNCE_EVERY`].
    /// Otherwise a node with too many commands in flight would get a reminder for every batch,
    /// because such a node uses no bindings.
    fn announce_bindings(&mut self, group: GroupId, to: NodeId) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        if let Some(leads) = g.in_flight.leads_in(g.ballot)
            && g.announce_after <= now
        {
            g.announce_after = now.after(ANNOUNCE_EVERY);
            self.effects.push(HostEffect::Send { to, packet: Note::leads(group, leads).packet() });
        }
    }

    pub(super) fn noted(&mut self, from: NodeId, body: Bytes) {
        // Accept a `Note` about a group only from a node that has a replica of the group.
        let may_tell = |group| self.groups.get(group).is_none_or(|g| g.addresses.has_node(from));
        let Some(note) = Note::decode(body).ok().filter(|note| may_tell(note.group())) else {
            self.counters.bad_messages += 1;
            return;
        };
        let group = note.group();
        if let (Some(leads), Some(g)) = (note.leads, self.groups.get_mut(group)) {
            g.in_flight.hear(leads);
            // The leader's announcement may decide the outcome of forwarded commands. So check the
            // group now.
            self.touched.add(group, g);
            self.have_filled(group);
        }
        if note.missed_leads
            && let Some(leads) = self.groups.get(group).and_then(|g| g.in_flight.leads_in(g.ballot))
        {
            let packet = Note::leads(group, leads).packet();
            self.effects.push(HostEffect::Send { to: from, packet });
        }
        if let Some(report) = note.disk {
            self.disk_reported(from, report);
        }
        if note.absent {
            self.absent(from, group);
        }
        if let Some(upto) = note.fill {
            self.fill(group, Slot(upto));
        }
        if let Some(declined) = note.declined {
            self.declined(group, declined);
        }
    }

    fn declined(&mut self, group: GroupId, Declined { number, busy, last }: Declined) {
        let Some(g) = self.groups.get_mut(group) else { return };
        let declined = g.in_flight.declined(number);
        match last {
            _ if declined.is_empty() => {}
            Some(last) => {
                g.in_flight.reach_beyond(Slot(last), &declined);
                self.resend_lost(group, &declined);
            }
            None if busy => {
                declined.iter().for_each(|sent| self.fail(sent.proposal.id, ProposeError::Busy));
            }
            None => self.park_declined(group, declined),
        }
    }

    /// Asks the leader to fill undecided slots with no-ops. This is needed if a command was sent to
    /// an earlier leader and can still be chosen in these slots. Once the slots are decided, the
    /// outcome of the command is known.
    pub(super) fn have_filled(&mut self, group: GroupId) {
        let Some(g) = self.groups.get(group) else { return };
        let (Some(leader), Some(upto)) = (g.leader, g.in_flight.undecided_upto(g.ballot)) else {
            return;
        };
        if leader == g.core.replica() {
            self.fill(group, upto);
        } else if let Some(to) = g.addresses.of(leader) {
            self.effects.push(HostEffect::Send { to, packet: Note::to_fill(group, upto).packet() });
        }
    }

    /// If this node leads, fills the undecided slots up to `upto` with no-ops. Does nothing if
    /// `upto` is more than [`REACH_MAX`] slots beyond the end of the log. No
    /// [binding](super::in_flight) allows a command to take such a distant slot.
    fn fill(&mut self, group: GroupId, upto: Slot) {
        let Some(g) = self.groups.get_mut(group) else { return };
        if let Some(LossRule::SlotBySlot(last)) = g.core.loss_rule()
            && upto.0 <= last.0 + REACH_MAX
        {
            g.core.hint(self.now, Input::Fill(upto));
            self.touched.add(group, g);
        }
    }

    fn park_declined(&mut self, group: GroupId, declined: Vec<Sent>) {
        if let Some(until) = declined.first().map(|sent| sent.until) {
            self.park(group, declined.into_iter().map(|sent| sent.proposal).collect(), until);
        }
    }

    /// Proposes lost commands again, unless their deadline passed long ago. A command that was
    /// forwarded without a [binding](super::in_flight) is never proposed again, because the first
    /// copy might still take effect. Its client gets an error instead.
    pub(super) fn resend_lost(&mut self, group: GroupId, decided: &[Sent]) {
        let now = self.now;
        for batch in decided.chunk_by(Sent::is_of_batch_of) {
            let Some(Sent { until, .. }) = batch.first() else { continue };
            let too_late = until.after(self.config.parked_for * PATIENCE) <= now;
            let is_lost = batch.iter().all(Sent::is_bound);
            if is_lost && !too_late {
                let again = batch.iter().map(|sent| sent.proposal.clone()).collect();
                self.propose(group, again, *until);
            } else {
                let why = if is_lost { ProposeError::LeaderChanged } else { ProposeError::Unknown };
                batch.iter().for_each(|sent| self.fail(sent.proposal.id, why));
            }
        }
    }

    /// If a command has had no answer for some time, sends the command again. If the command is too
    /// old, its client gets an error.
    pub(super) fn check_in_flight(&mut self, group: GroupId) {
        let now = self.now;
        let Some(g) = self.groups.get_mut(group) else { return };
        if g.in_flight.check_at().is_none_or(|at| now < at) {
            return;
        }
        let expired = g.in_flight.expire(now, self.config.parked_for * PATIENCE);
        if let Some(to) = g.leader.and_then(|leader| g.addresses.of(leader)) {
            for (binding, batch) in g.in_flight.resend(now, g.ballot) {
                let batch = binding.put_before(&batch);
                self.effects
                    .push(HostEffect::Send { to, packet: Packet::Forward { group, batch } });
            }
        }
        expired.iter().for_each(|sent| self.fail(sent.proposal.id, ProposeError::Unknown));
        self.have_filled(group);
    }
}
