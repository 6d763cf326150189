//! Enforces the quota of the store while a node leads. The [`QuotaKeeper`] makes the decisions, as
//! on a real node. This module replaces the task and the timers of a real node.

use conclave_consensus::{Ballot, Proposal};
use conclave_kv::{QuotaDuty, QuotaKeeper, feature::Feature};
use conclave_replica::HostInput;

use super::{
    Context, World,
    clients::Clients,
    events::{Event, NodeEvent, Op},
    kv,
    node::{GROUP, Life, Node, Service},
    serving::KEEPER,
};
use crate::{
    check::{Limits, Violation},
    clock::{MS, SECOND, SimTime},
    history::{Action, Alarm, Ending},
};

/// Interval at which the leader looks at the size of the store.
const TICK: SimTime = 100 * MS;
/// After a command for the quota has failed, the leader does not enforce the quota for this long.
const PAUSE: SimTime = 5 * SECOND;

/// Maximum time until all alarms have ended, after an operator has emptied the store. The node
/// needs several checkpoints to remove the old data, and it pauses between them.
const ROOM_PATIENCE: SimTime = 30 * SECOND;
/// Number of consecutive checks that must find no alarm. One check is not enough, because a command
/// that is not applied yet could still raise an alarm.
const LOOKS: u32 = 3;

/// The enforcement of the quota during one ballot.
#[derive(Debug)]
pub(super) struct Enforcement {
    ballot: Ballot,
    keeper: QuotaKeeper,
    /// The leader's pending proposal about the quota.
    proposed: Option<Op>,
    rests_until: SimTime,
}

impl Node {
    /// Starts to enforce the quota when this node begins to serve as leader in a new ballot. Stops
    /// when the node no longer serves as leader.
    pub(super) fn begin_quota(&mut self, context: &mut Context) {
        let Some(quota_bytes) = context.options.quota_bytes else { return };
        let Some(life) = &mut self.life else { return };
        let ballot = life.service.ballot;
        if !life.service.serves {
            life.service.quota = None;
        } else if life.service.quota.as_ref().is_none_or(|quota| quota.ballot != ballot) {
            let keeper = QuotaKeeper::new(quota_bytes, false, None);
            life.service.quota =
                Some(Enforcement { ballot, keeper, proposed: None, rests_until: 0 });
            self.check_quota_later(context, ballot);
        }
    }

    fn check_quota_later(&self, context: &mut Context, ballot: Ballot) {
        let Some(life) = &self.life else { return };
        let event = NodeEvent::Quota { ballot };
        let at = context.now + TICK;
        context.queue.push(at, Event::At { node: self.id, life: life.number, event });
    }

    /// Carries out the next action that the `QuotaKeeper` requests, unless the previous proposal
    /// about the quota is still pending.
    pub(super) fn enforce_quota(
        &mut self,
        context: &mut Context,
        ballot: Ballot,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Service { quota: Some(quota), reader, .. } = &mut life.service else { return Ok(()) };
        if quota.ballot != ballot {
            return Ok(());
        }
        let is_free = quota.proposed.is_none() && quota.rests_until <= context.now;
        let duty = if is_free { quota.keeper.next(&reader.usage()) } else { QuotaDuty::Rest };
        let request = match duty {
            QuotaDuty::Rest | QuotaDuty::Exempt => None,
            QuotaDuty::Reclaim => {
                reader.reclaim();
                None
            }
            QuotaDuty::Raise if reader.feature_level() < Feature::Alarms.level() => {
                Some(Action::AllowAlarms)
            }
            QuotaDuty::Raise => {
                let (alarm, member) = (Alarm::NoSpace, self.id);
                Some(Action::ChangeAlarm { alarm, member, by_quota: true, ends: false })
            }
            QuotaDuty::End => {
                let alarms = reader.alarms();
                alarms.iter().find(|alarm| alarm.by_quota).map(kv::ended)
            }
        };
        self.check_quota_later(context, ballot);
        request.map_or(Ok(()), |request| self.propose_for_quota(context, ballot, request))
    }

    /// Proposes a command that can take effect only in this ballot.
    fn propose_for_quota(
        &mut self,
        context: &mut Context,
        ballot: Ballot,
        request: Action,
    ) -> Result<(), Violation> {
        let (Some(payload), Some(life)) = (kv::encode(&request), &mut self.life) else {
            return Ok(());
        };
        let id = life.next_proposal(self.member);
        let op = context.run.history.call(KEEPER, self.id, context.now, request, id);
        life.service.waits.insert(id, op);
        if let Some(quota) = &mut life.service.quota {
            quota.proposed = Some(op);
        }
        context.trace.note(context.now, self.id, "quota", op as u64, 0);
        context.ambush_write(self.id, life.number);
        let proposal = Proposal { id, payload };
        self.input(context, HostInput::ProposeIn { group: GROUP, ballot, proposal })
    }

    /// If `op` is the current proposal for the quota, handles its outcome and returns true.
    pub(super) fn conclude_quota(
        &mut self,
        context: &mut Context,
        op: Op,
        ending: &Ending,
    ) -> bool {
        let quota = self.life.as_mut().and_then(|life| life.service.quota.as_mut());
        let Some(quota) = quota.filter(|quota| quota.proposed == Some(op)) else { return false };
        quota.proposed = None;
        if !matches!(ending, Ending::Answered { .. }) {
            quota.rests_until = context.now + PAUSE;
        }
        if *ending != Ending::Unknown {
            context.run.history.end(op, ending.clone().heard_at(context.now));
        }
        true
    }
}

impl Life {
    /// Checks that all replicas have the same alarms at this replica's position in the log.
    pub(super) fn check_alarms(&self, context: &mut Context, node: u64) -> Result<(), Violation> {
        let limits = Limits {
            feature_level: self.service.reader.feature_level(),
            alarms: self.service.reader.alarms(),
            quota_in_force: self.service.reader.quota_in_force(),
        };
        context.checks.alarms.at(node, self.groups[&GROUP].applier.applied(), limits)
    }
}

impl World {
    /// Acts as an operator after the faults: ends the alarms that clients have raised, deletes all
    /// keys and compacts the history. Then checks that the quota alarm ends in time, and finally
    /// switches the quota off.
    pub(crate) fn make_room(&mut self) -> Result<(), Violation> {
        let quota_bytes = self.context.options.quota_bytes;
        if quota_bytes.is_none() && self.context.options.load.alarms == 0 {
            return Ok(());
        }
        let until = self.context.now + ROOM_PATIENCE;
        let mut is_empty = quota_bytes.is_none();
        let mut looks = 0;
        while looks < LOOKS {
            let seen = self.leader().and_then(|leader| {
                let life = self.nodes[leader as usize - 1].life.as_ref()?;
                Some((leader, life.service.reader.alarms(), life.service.reader.stats()))
            });
            if self.context.now >= until {
                let what = format!("an empty store still has an alarm or no room: {seen:?}");
                return Err(Violation::new("liveness", what));
            }
            let Some((leader, alarms, stats)) = seen else {
                self.run_until(self.context.now + TICK)?;
                continue;
            };
            let size_bytes = stats.engine_bytes + stats.pending_bytes as u64;
            let is_compacted = quota_bytes.is_none() || stats.compact_revision == stats.revision;
            if let Some(alarm) = alarms.iter().find(|alarm| !alarm.by_quota) {
                self.order(leader, kv::ended(alarm))?;
            } else if !is_empty {
                let deletion = Clients::deletion_of_all(&self.context);
                is_empty = self.order(leader, deletion)?;
            } else if !is_compacted {
                self.order(leader, Action::Compact { revision: stats.revision })?;
            } else {
                self.run_until(self.context.now + TICK)?;
            }
            let has_room = quota_bytes.is_none_or(|quota_bytes| size_bytes <= quota_bytes);
            let is_well = is_compacted && alarms.is_empty() && has_room;
            looks = if is_well { looks + 1 } else { 0 };
        }
        self.context.options.quota_bytes = None;
        for life in self.nodes.iter_mut().filter_map(|node| node.life.as_mut()) {
            life.service.quota = None;
        }
        Ok(())
    }

    /// Sends a request to a node, and waits for the answer. Returns whether the request was
    /// executed.
    fn order(&mut self, node: u64, request: Action) -> Result<bool, Violation> {
        let op = self.users.clients.order(&mut self.context, node, request, SECOND);
        let until = self.context.now + SECOND;
        while self.context.now < until && !self.is_answered(op) {
            self.run_until(self.context.now + TICK / 10)?;
        }
        Ok(self.is_answered(op))
    }
}
