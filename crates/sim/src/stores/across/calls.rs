//! Sends requests to the stores. Such a request is a *call*. Any node can call any store. A node
//! with a replica of that store carries out the call.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::{RangeRequest, ResponseOp, TxnResponse, response_op::Response};
use conclave_catalog::State;
use conclave_consensus::{Ballot, GroupId, NodeId, Time};
use conclave_replica::ProposeError;
use conclave_tasks::Consistency;
use conclave_twopc::TxnId;
use prost::Message as _;
use tokio::sync::oneshot;

use super::{AcrossEvent, link::encode_running};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    cluster::machine_of,
    stores::{
        context::{Asker, Context, Event, NodeEvent, Proposed, Task},
        link::Replica,
        node::Node,
    },
};

/// Maximum time for which a node retries a proposal. The node retries only if the earlier attempt
/// certainly had no effect.
const REPEAT_MAX: SimTime = 500 * MS;

/// A read waits for locks for one of these times, in milliseconds. Then it waits in their queue,
/// like a command. With the long time of a real node, this would almost never happen.
const LOCK_PATIENCE_MS: [u64; 3] = [5, 50, 2_500];

/// A request for a store.
#[derive(Clone, Debug)]
pub(in crate::stores) enum Call {
    /// Applies a command.
    Apply(Bytes),
    /// Applies a client's part of a transaction. Unlike the other steps of two-phase commit, such a
    /// command is refused if the store is deleted or if the node's disk is full.
    ApplyPart(Bytes),
    /// Reads keys with linearizable consistency.
    Read(RangeRequest),
    /// Renews a lease. Only the leader of the store can do this.
    Renew(i64),
    /// Waits until the replica has applied all entries that are committed now.
    CatchUp,
    /// Asks the node, and not a store, which of these transactions it still coordinates.
    Running(Vec<TxnId>),
}

/// Who waits for the answer to a call.
#[derive(Debug)]
pub(in crate::stores) enum Purpose {
    /// The client of this request, which is a command for a single store.
    Command(u64),
    /// The client of this request, which is a read or the renewal of a lease.
    Read(u64),
    /// A task that coordinates or recovers a transaction.
    Task(oneshot::Sender<Result<Bytes, CallError>>),
}

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum CallError {
    /// The node does not serve the store. The call had no effect.
    Absent,
    /// The disk of the node is full. The call had no effect.
    Full,
    /// The call had no effect for another reason, and never will.
    Refused,
    /// It is unknown whether the store has carried out the call, or will still carry it out.
    Unknown,
    /// The connection broke, or the call took too long. The call can still have an effect.
    Broken,
}

/// What a node does after a store has answered.
#[derive(Debug)]
pub(in crate::stores) enum AcrossTask {
    /// Passes the reply to the node that made the call.
    Reply(Asker),
    /// Tells the node that made the call that the replica has caught up.
    CaughtUp(Asker),
    /// Renews a lease. The `Time` says when the request arrived.
    Renew(GroupId, i64, Time, Asker),
    /// Tells a [`Keeper`](conclave_kv::Keeper) that its read barrier is confirmed. A keeper ends
    /// expired leases. The `Ballot` is this node's ballot as leader of the store.
    Leads(GroupId, Ballot),
    /// Tells a [`Keeper`](conclave_kv::Keeper) the outcome of its proposal. A keeper ends expired
    /// leases. The `Ballot` is this node's ballot as leader of the store.
    Duty(GroupId, Ballot),
}

impl Node {
    /// Calls a store for a client, on this node or on a random node with a replica.
    pub(super) fn call(
        &mut self,
        context: &mut Context,
        group: GroupId,
        call: Call,
        purpose: Purpose,
    ) -> Result<(), Violation> {
        let entry = self.catalog().and_then(|catalog| catalog.store(group));
        let to = match entry.filter(|store| !self.runs(group) && !store.replicas.is_empty()) {
            Some(store) => NodeId(self.rng.pick(&store.replicas).node),
            None => self.member,
        };
        self.call_at(context, to, group, call, purpose)
    }

    /// Calls a store on the node `to`.
    pub(super) fn call_at(
        &mut self,
        context: &mut Context,
        to: NodeId,
        group: GroupId,
        call: Call,
        purpose: Purpose,
    ) -> Result<(), Violation> {
        let is_here = to == self.member;
        let election = context.options.timing.election.as_nanos() as SimTime;
        let request_timeout = 5 * SECOND + 2 * election;
        let wait = match purpose {
            Purpose::Task(_) if is_here => request_timeout,
            // After this time, a real node closes its connection to a silent member.
            Purpose::Task(_) if context.healed => election + request_timeout / 2,
            // A connection can break at any time.
            _ => self.rng.between(300 * MS, 4 * SECOND),
        };
        let Some(life) = &mut self.life else { return Ok(()) };
        life.service.across.called += 1;
        let (machine, request) = (self.id, life.service.across.called);
        life.service.across.calls.insert(request, purpose);
        let asker = Asker { machine, life: life.number, request };
        let event = NodeEvent::Across(AcrossEvent::Answered(request, Err(CallError::Broken)));
        context.queue.push(context.now + wait, Event::At { machine, life: asker.life, event });
        if is_here {
            return self.serve_call(context, group, &call, asker);
        }
        context.send(machine, (machine_of(to), 0), move |node, context| {
            node.serve_call(context, group, &call, asker)
        });
        Ok(())
    }

    /// Whether a replica of the store runs on this node.
    fn runs(&self, group: GroupId) -> bool {
        let running = self.life.as_ref().and_then(|life| life.groups.get(&group));
        running.is_some_and(|running| !running.has_ended && running.store().is_some())
    }

    /// Carries out a call, if a replica of the store runs on this node.
    pub(super) fn serve_call(
        &mut self,
        context: &mut Context,
        group: GroupId,
        call: &Call,
        asker: Asker,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &self.life else { return Ok(()) };
        let running = life.groups.get(&group).filter(|running| !running.has_ended);
        let is_active = || {
            let entry = self.catalog().and_then(|catalog| catalog.store(group));
            entry.is_some_and(|store| store.state() == State::Active)
                && running.is_some_and(|running| running.state.suspended_until <= context.now)
        };
        match call {
            Call::Running(txns) => {
                let across = life.service.across.coordinator.as_ref();
                let answer = across.map(|of| encode_running(txns, &of.running(txns.clone())));
                self.answer_call(context, asker, answer.ok_or(CallError::Absent))
            }
            _ if running.is_none() => self.answer_call(context, asker, Err(CallError::Absent)),
            Call::ApplyPart(_) if !is_active() => {
                self.answer_call(context, asker, Err(CallError::Absent))
            }
            // An empty command raises the feature level. Simulated stores start with this level.
            Call::ApplyPart(payload) if payload.is_empty() => {
                self.answer_call(context, asker, Ok(Bytes::new()))
            }
            // A real node still accepts parts without puts.
            Call::ApplyPart(_) if !life.room.admits(|| true) => {
                self.answer_call(context, asker, Err(CallError::Full))
            }
            Call::Apply(payload) | Call::ApplyPart(payload) => {
                let (payload, until) = (payload.clone(), context.now + REPEAT_MAX);
                let task = Task::Across(AcrossTask::Reply(asker));
                self.propose(context, Proposed { group, payload, until, task })
            }
            Call::Read(range) => self.read(context, group, range.clone(), asker),
            Call::Renew(_) if running.is_some_and(|running| !running.state.serving) => {
                self.answer_call(context, asker, Err(CallError::Refused))
            }
            Call::Renew(lease) => {
                if let Some(keeper) = self.serving_keeper(group) {
                    keeper.renewal_arrived(now, *lease);
                }
                let renewal = AcrossTask::Renew(group, *lease, now, asker);
                self.barrier(context, group, Task::Across(renewal))
            }
            Call::CatchUp => {
                self.barrier(context, group, Task::Across(AcrossTask::CaughtUp(asker)))
            }
        }
    }

    /// Sends the answer to the node that made the call.
    pub(super) fn answer_call(
        &mut self,
        context: &mut Context,
        asker: Asker,
        answer: Result<Bytes, CallError>,
    ) -> Result<(), Violation> {
        let event = NodeEvent::Across(AcrossEvent::Answered(asker.request, answer));
        if asker.machine == self.id {
            context.later(self.id, asker.life, MS / 20, event);
        } else {
            let to = (asker.machine, asker.life);
            context.send(self.id, to, |node, context| node.happen(context, 0, event));
        }
        Ok(())
    }

    /// Continues a task whose read barrier is confirmed.
    pub(in crate::stores) fn confirmed_across(
        &mut self,
        context: &mut Context,
        task: AcrossTask,
    ) -> Result<(), Violation> {
        match task {
            AcrossTask::CaughtUp(asker) => self.answer_call(context, asker, Ok(Bytes::new())),
            AcrossTask::Renew(group, lease, asked, asker) => {
                self.renew(context, group, lease, asked, asker)
            }
            AcrossTask::Leads(group, ballot) => {
                self.still_leads(context, group, ballot);
                Ok(())
            }
            AcrossTask::Reply(_) | AcrossTask::Duty(..) => Ok(()),
        }
    }

    /// Continues a task whose proposal has an outcome.
    pub(in crate::stores) fn done_across(
        &mut self,
        context: &mut Context,
        task: AcrossTask,
        outcome: Result<Bytes, ProposeError>,
    ) -> Result<(), Violation> {
        match task {
            AcrossTask::Reply(asker) => {
                let answer = outcome.map_err(|why| match why {
                    ProposeError::Unknown | ProposeError::Stopped => CallError::Unknown,
                    _ => CallError::Refused,
                });
                self.answer_call(context, asker, answer)
            }
            AcrossTask::Duty(group, ballot) => {
                self.proposed_duty(context, group, ballot, &outcome);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Serves a linearizable read. If a transaction may still write one of the keys, the read waits
    /// until the transaction has ended.
    fn read(
        &mut self,
        context: &mut Context,
        group: GroupId,
        range: RangeRequest,
        asker: Asker,
    ) -> Result<(), Violation> {
        let patience = Duration::from_millis(*self.rng.pick(&LOCK_PATIENCE_MS));
        let Some(running) = self.running(group) else { return Ok(()) };
        let Some(reader) = running.store().cloned() else { return Ok(()) };
        let (reads, start) = (Arc::clone(&running.state.reads), running.start);
        self.spawn(context, async move |link| {
            let (source, mut view, mut is_blocked) = (Replica { link, group, reader }, None, false);
            if reads.until_recent(&source, Consistency::Linearizable).await.is_ok() {
                let keys = [(range.key.clone(), range.range_end.clone())];
                is_blocked = source.reader.unlocked_view(&keys).is_none();
                view = reads.unlocked_view(&source, &keys, patience).await.ok();
            }
            let Replica { link, reader, .. } = source;
            link.mailbox.post(move |node, context| {
                context.run.counters.blocked_reads += u64::from(is_blocked);
                let runs = node.running(group).is_some_and(|running| running.start == start);
                let Some(view) = view.filter(|_| runs && !reader.is_sealed()) else {
                    return node.answer_call(context, asker, Err(CallError::Refused));
                };
                let found =
                    reader.range_at(&range, view).map_err(|why| node.violation("read", why))?;
                let responses = vec![ResponseOp { response: Some(Response::ResponseRange(found)) }];
                let response = TxnResponse { succeeded: true, responses, ..TxnResponse::default() };
                node.answer_call(context, asker, Ok(response.encode_to_vec().into()))
            });
        })
    }
}
