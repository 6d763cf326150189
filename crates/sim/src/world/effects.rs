//! Passes the effects of a node's host, and the applied entries, to the checkers and the clients.

use conclave_consensus::{Ballot, Entry, Kind, LogOp, Membership, NodeId, ProposalId, Slot};
use conclave_replica::{HostEffect, ProposeError};
use conclave_storage::Replies;

use super::{
    Context, kv,
    node::{GROUP, Node},
};
use crate::{
    check::{MirrorEntry, Violation, check_leader_votes},
    history::Ending,
};

impl Node {
    pub(super) fn handle(
        &mut self,
        context: &mut Context,
        effect: &HostEffect,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        match *effect {
            HostEffect::Membership { config: ref membership, committed, .. } => {
                if committed {
                    context.committed_membership(membership);
                }
                self.start_replicas_of(context, membership);
            }
            HostEffect::ChangeRefused { id, .. } => {
                life.service.changes.remove(&id);
                context.checks.changes.refused(id);
            }
            HostEffect::Log { ref ops, .. } => {
                ops.iter().try_for_each(|op| self.note_members(context, op))?;
                for op in ops {
                    context.checks.logs.change(self.member, op)?;
                    if matches!(op, LogOp::Meta(_) | LogOp::TruncateFrom(_)) {
                        context.ambush_write(self.id, self.lives);
                    }
                }
            }
            HostEffect::Install { .. } => context.ambush_write(self.id, self.lives),
            HostEffect::Failed { id, why } => self.failed(context, id, why),
            HostEffect::ReadReady { id, at, .. } => self.barrier_ended(context, id, Some(at))?,
            HostEffect::ReadFailed { id, .. } => self.barrier_ended(context, id, None)?,
            HostEffect::Role { ballot, leader, serving, .. } => {
                self.role(context, ballot, leader, serving)?;
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn apply_entries(
        &mut self,
        context: &mut Context,
        entries: &[Entry],
    ) -> Result<(), Violation> {
        let (node, replica) = (NodeId(self.id), self.replica());
        let Some(life) = &mut self.life else { return Ok(()) };
        for entry in entries {
            let kept = MirrorEntry::of(entry);
            context.checks.durable.applies(replica, entry.slot, kept)?;
            if context.checks.machines.apply(node, entry)? {
                let governs_itself = context.engine.governs_itself();
                if !governs_itself {
                    context.check_chosen(entry.slot, kept)?;
                }
                if let (Kind::Config, Ok(membership)) =
                    (entry.kind, Membership::decode(&entry.payload))
                {
                    context.counters.memberships += 1;
                    context.chosen_membership(entry, &membership)?;
                }
                if governs_itself {
                    context.check_chosen(entry.slot, kept)?;
                }
                context.checks.completeness.committed(entry.slot, kept, life.service.ballot);
            }
        }
        let mut replies = Replies::new();
        let waits = |id| life.service.waits.contains_key(&id) || life.service.changes.contains(&id);
        let Some(running) = life.groups.get_mut(&GROUP) else { return Ok(()) };
        running.applier.apply(entries, &waits, &mut replies);
        let slot = running.applier.applied();
        let revision = life.service.reader.revision();
        context.trace.note(context.now, self.id, "applied", slot.0, revision as u64);
        context.checks.monotony.at(self.id, revision)?;
        life.check_alarms(context, self.id)?;
        let mut answers = Vec::new();
        for (id, reply) in replies {
            if life.service.changes.remove(&id) {
                context.checks.changes.acknowledged(id);
            }
            let Some(op) = life.service.waits.remove(&id) else { continue };
            let Some(operation) = context.run.history.get(op) else { continue };
            let answer = kv::decode(&operation.action, reply)
                .map_err(|what| Violation::new("reply", format!("operation {op}: {what}")))?;
            answers.push((op, answer));
        }
        for (op, answer) in answers {
            self.conclude(context, op, Ending::Answered { at: 0, answer });
        }
        self.serve_soon(context);
        self.serve_watches(context);
        self.serve_reads(context)
    }

    /// Handles a failed proposal. If a client waits for the proposal, its operation ends here,
    /// either as refused or with an unknown outcome.
    fn failed(&mut self, context: &mut Context, id: ProposalId, why: ProposeError) {
        let Some(life) = &mut self.life else { return };
        let is_open = matches!(why, ProposeError::Unknown | ProposeError::Stopped);
        if life.service.changes.remove(&id) && !is_open {
            context.checks.changes.refused(id);
        }
        if let Some(op) = life.service.waits.remove(&id) {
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
        let led = life.service.leads && life.service.ballot == ballot;
        life.service.ballot = ballot;
        life.service.leads = leader == Some(node);
        life.service.serves = life.service.leads && serving;
        if life.service.leads {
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
}
