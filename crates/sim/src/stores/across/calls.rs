//! Sends requests to the stores. Such a request is a *call*. Any node can call any store. A node
//! with a replica of that store carries out the call.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op::Request as OpRequest,
    response_op::Response as OpResponse,
};
use conclave_catalog::State;
use conclave_consensus::{Ballot, GroupId, NodeId, Time};
use conclave_kv::{
    Reply, View,
    command::{self, Revision},
};
use conclave_replica::ProposeError;
use conclave_transport::Lane;
use conclave_twopc::TxnId;
use prost::Message as _;
use tokio::sync::oneshot;

use super::AcrossEvent;
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    stores::{
        context::{Asker, Context, Event, NodeEvent, Proposed, Task},
        members::machine_of,
        node::Node,
    },
};

/// Maximum time for which a node retries a proposal. The node retries only if the earlier attempt
/// certainly had no effect.
const REPEAT_MAX: SimTime = 500 * MS;

/// Maximum number of times that a read tries again because its keys are locked. After that, the
/// read waits for the locks in a queue, like a command.
const REFUSALS_MAX: u32 = 4;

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
    /// Reads keys.
    Read(Box<Read>),
    /// Continues a read whose keys were locked. The node has sent a command that waited for the
    /// locks. Now the node reads the keys at the revision of that command.
    Counted(Box<Read>),
    /// Renews a lease. The `Time` says when the request arrived.
    Renew(GroupId, i64, Time, Asker),
    /// Tells a [`Keeper`](conclave_kv::Keeper) that its read barrier is confirmed. A keeper ends
    /// expired leases. The `Ballot` is this node's ballot as leader of the store.
    Leads(GroupId, Ballot),
    /// Tells a [`Keeper`](conclave_kv::Keeper) the outcome of its proposal. A keeper ends expired
    /// leases. The `Ballot` is this node's ballot as leader of the store.
    Duty(GroupId, Ballot),
}

/// A read that waits for its barrier, or for the end of a transaction.
#[derive(Debug)]
pub(in crate::stores) struct Read {
    pub(super) group: GroupId,
    range: RangeRequest,
    asker: Asker,
    /// Number of attempts in which the keys of this read were locked.
    refusals: u32,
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
            None => self.id(),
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
        let is_here = to == self.id();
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
        life.across.called += 1;
        let (machine, request) = (self.machine, life.across.called);
        life.across.calls.insert(request, purpose);
        let asker = Asker { machine, life: life.number, request };
        let event = NodeEvent::Across(AcrossEvent::Answered(request, Err(CallError::Broken)));
        context.queue.push(context.now + wait, Event::At { machine, life: asker.life, event });
        if is_here {
            return self.serve_call(context, group, &call, asker);
        }
        let call = Arc::new(call);
        let event = || NodeEvent::Across(AcrossEvent::Call(group, Arc::clone(&call), asker));
        context.send(machine, (machine_of(to), 0), Lane::Consensus, true, event);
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
        };
        match call {
            Call::Running(txns) => {
                let answer = life.across.tasks.as_ref().map(|tasks| tasks.running(txns));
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
            Call::Read(range) => {
                let read = Box::new(Read { group, range: range.clone(), asker, refusals: 0 });
                self.barrier(context, group, Task::Across(AcrossTask::Read(read)))
            }
            Call::Renew(_) if running.is_some_and(|running| !running.serving) => {
                self.answer_call(context, asker, Err(CallError::Refused))
            }
            Call::Renew(lease) => {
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
        let event = || NodeEvent::Across(AcrossEvent::Answered(asker.request, answer.clone()));
        if asker.machine == self.machine {
            context.later(self.machine, asker.life, MS / 20, event());
        } else {
            let to = (asker.machine, asker.life);
            context.send(self.machine, to, Lane::Consensus, true, event);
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
            AcrossTask::Read(read) => self.read_unlocked(context, *read),
            AcrossTask::CaughtUp(asker) => self.answer_call(context, asker, Ok(Bytes::new())),
            AcrossTask::Renew(group, lease, asked, asker) => {
                self.renew(context, group, lease, asked, asker)
            }
            AcrossTask::Leads(group, ballot) => {
                self.still_leads(context, group, ballot);
                Ok(())
            }
            AcrossTask::Reply(_) | AcrossTask::Counted(_) | AcrossTask::Duty(..) => Ok(()),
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
            AcrossTask::Counted(read) => self.read_counted(context, &read, outcome),
            _ => Ok(()),
        }
    }

    /// Reads the newest revision. If a transaction may still write one of the keys, the read must
    /// wait until the transaction has ended. Mirrors `choose_view` of `node::service::reading`.
    fn read_unlocked(&mut self, context: &mut Context, mut read: Read) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let reader = life.groups.get(&read.group).and_then(|running| running.store());
        let Some(reader) = reader.filter(|reader| !reader.is_sealed()) else {
            return self.answer_call(context, read.asker, Err(CallError::Refused));
        };
        let keys = (read.range.key.clone(), read.range.range_end.clone());
        if let Some(view) = reader.unlocked_view(&[keys]) {
            return self.read_at(context, &read, view);
        }
        context.counters.blocked_reads += 1;
        read.refusals += 1;
        if read.refusals <= REFUSALS_MAX {
            life.across.blocked.push(read);
            return Ok(());
        }
        // New transactions could lock the keys again and again, so that the read never succeeds. To
        // prevent this, send a command that needs the same locks. The command waits for the locks
        // in a queue. The read then uses the revision at which the command ran.
        let group = read.group;
        let range = RangeRequest { count_only: true, ..read.range.clone() };
        let op = RequestOp { request: Some(OpRequest::RequestRange(range)) };
        let txn = TxnRequest { success: vec![op], ..TxnRequest::default() };
        let payload = command::txn(Revision::Next, &txn);
        let task = Task::Across(AcrossTask::Counted(Box::new(read)));
        self.propose(context, Proposed { group, payload, until: 0, task })
    }

    /// Reads the keys at the revision of the command that [`read_unlocked`](Self::read_unlocked)
    /// sent.
    fn read_counted(
        &mut self,
        context: &mut Context,
        read: &Read,
        outcome: Result<Bytes, ProposeError>,
    ) -> Result<(), Violation> {
        let running = self.life.as_ref().and_then(|life| life.groups.get(&read.group));
        let reader = running.and_then(|running| running.store());
        let header = match outcome.map(Reply::decode) {
            Ok(Ok(Reply::Txn(response))) => response.header,
            _ => None,
        };
        match (reader, header) {
            (Some(reader), Some(header)) => {
                let view = reader.view_at(header.revision);
                self.read_at(context, read, view)
            }
            _ => self.answer_call(context, read.asker, Err(CallError::Refused)),
        }
    }

    fn read_at(&mut self, context: &mut Context, read: &Read, view: View) -> Result<(), Violation> {
        let running = self.life.as_ref().and_then(|life| life.groups.get(&read.group));
        let Some(reader) = running.and_then(|running| running.store()) else { return Ok(()) };
        let answer = match reader.range_at(&read.range, view) {
            Ok(range) => {
                let op = ResponseOp { response: Some(OpResponse::ResponseRange(range)) };
                let response =
                    TxnResponse { succeeded: true, responses: vec![op], ..TxnResponse::default() };
                Ok(response.encode_to_vec().into())
            }
            Err(error) => return Err(self.violation("read", &error.to_string())),
        };
        self.answer_call(context, read.asker, answer)
    }

    /// Repeats the reads whose keys were locked. Called after the store has applied entries.
    pub(in crate::stores) fn read_again(
        &mut self,
        context: &mut Context,
        group: GroupId,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.across.blocked.is_empty() {
            return Ok(());
        }
        let again = life.across.blocked.extract_if(.., |read| read.group == group);
        let again: Vec<Read> = again.collect();
        again.into_iter().try_for_each(|read| self.read_unlocked(context, read))
    }
}
