//! Handles the requests of clients on a node.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_across::{Counts, InTransactions};
use conclave_api::etcdserverpb::TxnResponse;
use conclave_kv::{
    KvError, Reply,
    across::Answer,
    command::{self, Revision},
};
use prost::Message as _;
use tokio::task::AbortHandle;

use super::{
    AcrossEvent, Ask, ClientEvent, Outcome, Wanted,
    calls::{Call, CallError, Purpose},
};
use crate::{
    check::Violation,
    clock::MS,
    stores::{
        context::{Context, Event},
        node::Node,
    },
};

/// The unfinished requests of a process. A crash ends them.
#[derive(Debug, Default)]
pub(in crate::stores) struct Across {
    /// `None` in a run without transactions.
    pub(super) coordinator: Option<Arc<conclave_across::Across>>,
    /// The tasks of the clients, by the numbers of their requests.
    pub(super) clients: BTreeMap<u64, AbortHandle>,
    /// The part of the node's counts that the counters of the run already contain.
    pub(super) counted: Counts,
    /// Tells the recovery that a store has an unfinished transaction.
    pub(in crate::stores) pending: Arc<InTransactions>,
    pub(super) calls: BTreeMap<u64, Purpose>,
    /// The number of calls so far.
    pub(super) called: u64,
}

impl Outcome {
    /// Sends this outcome to the client of the request `number`.
    pub(super) fn tell(self, context: &mut Context, number: u64) {
        let at = context.now + context.rng.between(20_000, MS);
        context.queue.push(at, Event::Client(ClientEvent::Answered(number, self)));
    }
}

impl Node {
    /// Handles an event of a transaction, of a call or of a lease.
    pub(in crate::stores) fn happen_across(
        &mut self,
        context: &mut Context,
        event: AcrossEvent,
    ) -> Result<(), Violation> {
        match event {
            AcrossEvent::Ask(ask) => self.asked(context, &ask),
            AcrossEvent::Cancel(number) => self.cancel(context, number),
            AcrossEvent::Answered(call, answer) => self.called(context, call, answer),
            AcrossEvent::KeepLeases => self.keep_leases(context),
        }
    }

    fn asked(&mut self, context: &mut Context, ask: &Ask) -> Result<(), Violation> {
        let number = ask.number;
        let (group, payload) = match &ask.wanted {
            Wanted::Txn(parts) => match &parts[..] {
                [(group, txn)] => (*group, command::txn(Revision::Next, txn)),
                parts => return self.coordinate(context, number, parts),
            },
            Wanted::Put(group, put) => (*group, command::put(Revision::Next, put)),
            Wanted::Grant(group, id, ttl) => (*group, super::etcd::grant(*id, *ttl)),
            Wanted::Alarm(group, raises) => (*group, super::quota::change_alarm(*raises)),
            Wanted::Read(group, range) => {
                let read = Call::Read(range.clone());
                return self.call(context, *group, read, Purpose::Read(number));
            }
            Wanted::Renew(group, lease) => {
                return self.call(context, *group, Call::Renew(*lease), Purpose::Read(number));
            }
        };
        let payload = match ask.id {
            Some(id) => command::identified(&payload, id),
            None => payload,
        };
        self.call(context, group, Call::Apply(payload), Purpose::Command(number))
    }

    /// Handles the answer to a call. Ignores the answer if the call has already ended.
    fn called(
        &mut self,
        context: &mut Context,
        call: u64,
        answer: Result<Bytes, CallError>,
    ) -> Result<(), Violation> {
        let purpose = self.life.as_mut().and_then(|life| life.service.across.calls.remove(&call));
        match purpose {
            Some(Purpose::Command(number)) => self.outcome_of(answer)?.tell(context, number),
            Some(Purpose::Read(number)) => {
                let response = answer.ok().and_then(|answer| TxnResponse::decode(answer).ok());
                let outcome = response.map_or(Outcome::Nothing, |of| Outcome::Done(vec![of]));
                outcome.tell(context, number);
            }
            Some(Purpose::Task(task)) => {
                if let Ok(Ok(Answer::NotPrepared)) = answer.as_ref().map(Answer::decode) {
                    let what = "a store is not prepared for a transaction that commits";
                    return Err(self.violation("promises are kept", what));
                }
                return self.wake(context, task, answer);
            }
            None => {}
        }
        Ok(())
    }

    /// The outcome of a command for a single store.
    fn outcome_of(&self, answer: Result<Bytes, CallError>) -> Result<Outcome, Violation> {
        Ok(match answer.map(Reply::decode) {
            Ok(Ok(Reply::Txn(response))) => Outcome::Done(vec![response]),
            Ok(Ok(_)) => Outcome::Done(Vec::new()),
            Ok(Err(KvError::RequestTooOld | KvError::AnswerNotKept { .. }))
            | Err(CallError::Unknown | CallError::Broken) => Outcome::Unknown,
            Ok(Err(KvError::Etcd(_)))
            | Err(CallError::Absent | CallError::Refused | CallError::Full) => Outcome::Nothing,
            Ok(Err(error)) => return Err(self.violation("reply", error)),
        })
    }
}
