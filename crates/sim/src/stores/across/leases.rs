//! Ends expired leases in the stores that a node leads. [`Keeper`] and [`Lessor`] make the
//! decisions, as on a real node. On a real node, an async task drives these two types. This module
//! replaces that task.
//!
//! A *duty* is the next action that the keeper requests, for example a proposal.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::etcdserverpb::TxnResponse;
use conclave_consensus::{Ballot, GroupId, Proposal, Time};
use conclave_kv::{Duty, Keeper, LeaseChange, LeaseObserver, Lessor, Proposed as Fate, Renewal};
use conclave_replica::{HostInput, ProposeError};
use prost::Message as _;

use super::{
    AcrossEvent,
    calls::{AcrossTask, CallError},
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    stores::{
        context::{Asker, Context, Event, NodeEvent, Proposed, Task},
        node::Node,
    },
};

/// Interval at which a node looks for expired leases.
const KEEP_TICK: SimTime = 20 * MS;
/// Time after which the node stops waiting for a proposal. The outcome of the proposal is then
/// unknown.
const PATIENCE: SimTime = SECOND;

/// Collects the changes of a store's leases.
#[derive(Debug, Default)]
pub(in crate::stores) struct LeaseNews(Mutex<Vec<LeaseChange>>);

impl LeaseObserver for LeaseNews {
    fn leases_changed(&self, changes: &[LeaseChange]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(changes);
    }
}

impl LeaseNews {
    fn take(&self) -> Vec<LeaseChange> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The [`Keeper`] of a replica that leads its store.
#[derive(Debug)]
pub(in crate::stores) struct Keeping {
    ballot: Ballot,
    keeper: Keeper,
    /// Whether the node is still carrying out the last action that the keeper requested.
    is_busy: bool,
}

impl Node {
    /// Begins the next action that each [`Keeper`] requests. Also schedules the next call of this
    /// method.
    pub(in crate::stores) fn keep_leases(
        &mut self,
        context: &mut Context,
    ) -> Result<(), Violation> {
        let event = NodeEvent::Across(AcrossEvent::KeepLeases);
        let at = context.now + KEEP_TICK;
        context.queue.push(at, Event::At { machine: self.id, life: self.lives, event });
        let now = self.clock.read(context.now);
        let election = context.options.timing.election;
        let Some(life) = &mut self.life else { return Ok(()) };
        let mut duties = Vec::new();
        for (group, running) in &mut life.groups {
            let changes = running.state.lease_news.take();
            for change in &changes {
                if let LeaseChange::Ended(granted) = change {
                    context.checks.lease_ended(granted.id, context.now);
                }
            }
            let ballot =
                running.state.leads.filter(|_| running.state.serving).map(|(ballot, _)| ballot);
            if running.state.keeping.as_ref().map(|keeping| keeping.ballot) != ballot {
                let patience = Duration::from_nanos(PATIENCE);
                let keeper = || Keeper::new(election, patience);
                running.state.keeping =
                    ballot.map(|ballot| Keeping { ballot, keeper: keeper(), is_busy: false });
            }
            let Some(reader) = running.store().cloned() else { continue };
            let Some(keeping) = &mut running.state.keeping else { continue };
            keeping.keeper.changed(now, &changes);
            if keeping.is_busy {
                continue;
            }
            let mut duty = keeping.keeper.next(now, &reader);
            if duty == Duty::TakeOver {
                keeping.keeper.take_over(now, Lessor::new(now, election, &reader.leases()));
                duty = keeping.keeper.next(now, &reader);
            }
            if !matches!(duty, Duty::Rest(_)) {
                keeping.is_busy = true;
                duties.push((*group, keeping.ballot, duty));
            }
        }
        for (group, ballot, duty) in duties {
            match duty {
                Duty::Propose(payload) => self.propose_duty(context, group, ballot, payload)?,
                _ => {
                    let leads = Task::Across(AcrossTask::Leads(group, ballot));
                    self.barrier(context, group, leads)?;
                }
            }
        }
        Ok(())
    }

    fn propose_duty(
        &mut self,
        context: &mut Context,
        group: GroupId,
        ballot: Ballot,
        payload: Bytes,
    ) -> Result<(), Violation> {
        let node = self.member;
        let Some(life) = &mut self.life else { return Ok(()) };
        let id = life.next_proposal(node);
        let (until, task) = (0, Task::Across(AcrossTask::Duty(group, ballot)));
        life.service.waits.insert(id, Proposed { group, payload: payload.clone(), until, task });
        let (machine, life, event) = (self.id, life.number, NodeEvent::GiveUp(id));
        context.queue.push(context.now + PATIENCE, Event::At { machine, life, event });
        let proposal = Proposal { id, payload };
        self.input(context, HostInput::ProposeIn { group, ballot, proposal })
    }

    fn keeping(&mut self, group: GroupId, ballot: Ballot) -> Option<&mut Keeping> {
        let running = self.life.as_mut()?.groups.get_mut(&group)?;
        running.state.keeping.as_mut().filter(|keeping| keeping.ballot == ballot)
    }

    /// Called after a read barrier. Tells the store's [`Keeper`] whether this node is still the
    /// leader in `ballot`.
    pub(super) fn still_leads(&mut self, context: &Context, group: GroupId, ballot: Ballot) {
        let now = self.clock.read(context.now);
        let running = self.life.as_ref().and_then(|life| life.groups.get(&group));
        let leads = running.is_some_and(|running| {
            running.state.serving && running.state.leads.is_some_and(|l| l.0 == ballot)
        });
        if let Some(keeping) = self.keeping(group, ballot) {
            keeping.is_busy = false;
            keeping.keeper.confirmed(now, leads);
        }
    }

    /// Passes the outcome of a proposal to the [`Keeper`] that has requested the proposal.
    pub(super) fn proposed_duty(
        &mut self,
        context: &Context,
        group: GroupId,
        ballot: Ballot,
        outcome: &Result<Bytes, ProposeError>,
    ) {
        let now = self.clock.read(context.now);
        let fate = match outcome {
            Ok(_) => Fate::Applied,
            Err(ProposeError::Unknown | ProposeError::Stopped) => Fate::Unknown,
            Err(_) => Fate::Dropped,
        };
        if let Some(keeping) = self.keeping(group, ballot) {
            keeping.is_busy = false;
            keeping.keeper.proposed(now, fate);
        }
    }

    /// The keeper of a store that this node serves as its leader.
    pub(super) fn serving_keeper(&mut self, group: GroupId) -> Option<&mut Keeper> {
        let state = &mut self.life.as_mut()?.groups.get_mut(&group)?.state;
        state.keeping.as_mut().filter(|_| state.serving).map(|keeping| &mut keeping.keeper)
    }

    /// Renews a lease, if this node still leads the store of the lease.
    pub(super) fn renew(
        &mut self,
        context: &mut Context,
        group: GroupId,
        lease: i64,
        asked: Time,
        asker: Asker,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let lessor = self.serving_keeper(group).and_then(|keeper| keeper.answering(asked, now));
        let answer = match lessor.map(|lessor| lessor.renew(now, lease)) {
            Some(Renewal::Renewed { .. }) => {
                Ok(TxnResponse { succeeded: true, ..TxnResponse::default() }.encode_to_vec().into())
            }
            _ => Err(CallError::Refused),
        };
        self.answer_call(context, asker, answer)
    }
}
