//! Handles the answers that a node receives when it calls a store.

use bytes::Bytes;
use conclave_api::etcdserverpb::TxnResponse;
use conclave_consensus::GroupId;
use conclave_kv::{
    KvError, Reply as KvReply,
    across::{self, Answer as Step},
};
use conclave_twopc::{
    Decision, LogRefusal, Outcome as Decided, Refusal, Reply, TxnId, coordinator::Input,
};
use prost::Message as _;

use super::{
    Outcome,
    calls::{Call, CallError},
    coordinating::{Purpose, participant},
};
use crate::{
    check::Violation,
    stores::{context::Context, node::Node},
};

/// The answer that a node assumes if a store is purged. Mirrors `node::across::participant`.
fn answer_of_purged(purpose: &Purpose, why: CallError) -> Option<Step> {
    let rejected = Refusal::Rejected(Bytes::new());
    Some(match purpose {
        _ if why == CallError::PartGone => Step::LogRefused(LogRefusal::OwnPart(rejected)),
        _ if why != CallError::Gone => return None,
        Purpose::Prepare(..) => Step::Refused(rejected),
        Purpose::Finish(..) | Purpose::Deliver(..) => Step::Finished(None),
        Purpose::Decide(_) => Step::LogRefused(LogRefusal::EpochEnded),
        Purpose::Resolve(..) => Step::Decided(Decision { outcome: Decided::Abort, own: None }),
        _ => return None,
    })
}

impl Node {
    /// Handles the answer to a call.
    pub(super) fn called(
        &mut self,
        context: &mut Context,
        purpose: Purpose,
        answer: Result<Bytes, CallError>,
    ) -> Result<(), Violation> {
        let assumed = answer.as_ref().err().and_then(|why| answer_of_purged(&purpose, *why));
        let step = || assumed.or_else(|| Step::decode(answer.as_ref().ok()?).ok());
        let anchor_of = |txn: TxnId| GroupId(txn.epoch.log().into());
        match purpose {
            Purpose::Command(number) => {
                let outcome = match answer {
                    Ok(reply) => self.outcome_of(reply)?,
                    Err(CallError::Unknown) => Outcome::Unknown,
                    Err(_) => Outcome::Nothing,
                };
                self.tell(context, number, outcome);
                Ok(())
            }
            Purpose::Read(number) | Purpose::Renewal(number) => {
                let response = answer.ok().and_then(|answer| TxnResponse::decode(answer).ok());
                let outcome = response.map_or(Outcome::Nothing, |of| Outcome::Done(vec![of]));
                self.tell(context, number, outcome);
                Ok(())
            }
            Purpose::Epoch(anchor) => match step() {
                Some(Step::Epoch(epoch)) => self.step_anchor(context, anchor, Input::Epoch(epoch)),
                _ => Ok(()),
            },
            Purpose::Prepare(txn, store) => {
                let reply = match step() {
                    Some(Step::Prepared(vote)) => Reply::Prepared(vote),
                    Some(Step::Refused(why)) => Reply::Refused(why),
                    _ => return Ok(()),
                };
                let input = Input::Reply { from: participant(store), txn, reply };
                self.step_anchor(context, anchor_of(txn), input)
            }
            Purpose::Finish(txn, store) => {
                let reply = match step() {
                    Some(Step::Finished(response)) => {
                        self.finished(context, txn, store, response);
                        Reply::Finished
                    }
                    Some(Step::NotPrepared) => Reply::NotPrepared,
                    _ => return Ok(()),
                };
                let input = Input::Reply { from: participant(store), txn, reply };
                self.step_anchor(context, anchor_of(txn), input)
            }
            Purpose::Question(txn, store) => {
                self.hear_coordinator(context, (store, txn), &answer.unwrap_or_default())
            }
            Purpose::CatchUp(txn, store) => self.caught_up(context, (store, txn)),
            Purpose::Probe(anchor, store) => {
                let has_answered = matches!(answer, Ok(_) | Err(CallError::Gone));
                self.probed(context, anchor, store, has_answered)
            }
            Purpose::Decide(txn) => {
                let input = match step() {
                    Some(Step::Decided(decision)) => Input::Decided { txn, decision },
                    Some(Step::LogRefused(why)) => Input::Undecided { txn, why: Some(why) },
                    _ => Input::Undecided { txn, why: None },
                };
                self.step_anchor(context, anchor_of(txn), input)
            }
            Purpose::Resolve(txn, store) => match step() {
                Some(Step::Decided(decision)) => {
                    context.counters.resolved += 1;
                    self.send_outcome(context, txn, store, &decision.outcome)
                }
                _ => Ok(()),
            },
            Purpose::Deliver(anchor, commit, at) => match step() {
                Some(Step::Finished(_)) => self.deliver(context, anchor, commit, at + 1),
                Some(Step::NotPrepared) => {
                    let what = format!("a store is not prepared for the commit {commit:?}");
                    Err(Violation::new("promises are kept", what))
                }
                _ => Ok(()),
            },
            Purpose::Forget(_) => Ok(()),
        }
    }

    /// Tells a store the outcome of a transaction whose coordinator is lost. The store has prepared
    /// its part of this transaction.
    pub(super) fn send_outcome(
        &mut self,
        context: &mut Context,
        txn: TxnId,
        store: GroupId,
        outcome: &Decided,
    ) -> Result<(), Violation> {
        let command = across::finish(txn, outcome);
        self.call(context, store, Call::Apply(command), Purpose::Finish(txn, store))
    }

    /// The outcome of a command for a single store.
    fn outcome_of(&self, reply: Bytes) -> Result<Outcome, Violation> {
        Ok(match KvReply::decode(reply) {
            Ok(KvReply::Txn(response)) => Outcome::Done(vec![response]),
            Ok(_) => Outcome::Done(Vec::new()),
            Err(KvError::Etcd(_)) => Outcome::Nothing,
            Err(KvError::RequestTooOld | KvError::AnswerNotKept { .. }) => Outcome::Unknown,
            Err(error) => return Err(self.violation("reply", &error.to_string())),
        })
    }
}
