//! Applies the steps of transactions across stores to the state of one store.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        DecideTransaction, FinishPart, ForgetTransactions, LastAgent, OpenEpoch, PreparePart,
        TransactionId, TransactionStep, command::Operation, decide_transaction::Verdict,
        transaction_step::Step,
    },
    etcdserverpb::{TxnRequest, TxnResponse},
};
use conclave_consensus::{Entry, NodeId, mutant};
use conclave_twopc::{
    Decision, Epoch, Listener, LogRefusal, Outcome, Patience, Refusal, Reply as Promise, Request,
    Rule, TxnId, Vote, resource::Input,
};
use parking_lot::RwLockWriteGuard;
use prost::Message;

use super::{
    Across, Answer, Branch, branch, locks,
    owners::{Owner, Role},
    validate_part, wire,
};
use crate::{
    auth::Caller,
    budget::Need,
    command::{AnyOperation, KvError, Reply},
    execution::{Execution, StateGuard},
    outcomes::ANSWER_BYTES_MAX,
    pages::View,
    state::State,
    trace::StepKind,
    txn::Evaluation,
    validate::Limits,
};

impl Execution<'_> {
    /// Applies a step of a transaction across stores. Returns the reply if a client waits for it.
    /// Returns `None` if no client waits, or if the client gets its reply later.
    pub(crate) fn step(
        &mut self,
        state: &mut StateGuard<'_>,
        entry: &Entry,
        TransactionStep { step }: TransactionStep,
        caller: Option<&Caller>,
        answers: bool,
    ) -> Option<Bytes> {
        let answer = match step {
            Some(Step::Prepare(message)) => self.prepare(state, entry, message, caller),
            Some(Step::Finish(message)) => self.finish(state, message, answers).map(Some),
            Some(Step::Decide(message)) => self.decide(state, entry, message, caller, answers),
            Some(Step::Resolve(txn)) => resolve(state.across(), entry, txn),
            Some(Step::OpenEpoch(message)) => Ok(Some(self.open_epoch(state, &message))),
            Some(Step::EndEpoch(epoch)) => Ok(Some(self.end_epoch(state, Epoch(epoch)))),
            Some(Step::Forget(message)) => forget(state.across(), message).map(Some),
            None => Err(KvError::Malformed),
        };
        match answer {
            Ok(None) => {
                self.reply_later(entry.id, answers);
                None
            }
            Ok(Some(answer)) => {
                answers.then(|| StateGuard::unlocked(state, move || answer.encode()))
            }
            Err(error) => answers.then(|| Reply::encode(&Err(error))),
        }
    }

    /// Prepares the store's part of a transaction. Returns `None` if the part waits for its locks.
    fn prepare(
        &mut self,
        state: &mut StateGuard<'_>,
        entry: &Entry,
        PreparePart { txn, part, in_turn, coordinator }: PreparePart,
        caller: Option<&Caller>,
    ) -> Result<Option<Answer>, KvError> {
        let txn = wire::to_txn(txn)?;
        let txn = if mutant!(IdsWithoutAnchor) { without_anchor(txn) } else { txn };
        let patience = if in_turn { Patience::InTurn } else { Patience::None };
        // Give the participant's state machine an empty part. The state machine needs no copy of
        // the real part, because the [`Owner`] of the locks already stores the part.
        let request = Request::Prepare { part: Bytes::new(), patience };
        match state.across().step(Input::Request { txn, request }) {
            Ok(None) => {}
            Ok(Some(Promise::Prepared(vote))) => return Ok(Some(Answer::Prepared(vote))),
            Ok(Some(Promise::Refused(refusal))) => return Ok(Some(Answer::Refused(refusal))),
            // An earlier request already waits for the locks of this part. This client later gets
            // the same answer as the earlier request.
            Ok(Some(_)) | Err(_) => {
                state.across().add_client(txn, entry.id);
                return Ok(None);
            }
        }
        let coordinator = NodeId(coordinator);
        let owner = Owner { coordinator, ..Owner::new(txn, Role::Part, entry) };
        let part = owner.own_copy(entry, &part);
        let vote = self.examine(state, |state| admit(state, &part, caller)).and_then(|part| {
            if !state.across().acquire(owner, locks::of_txn(&part), patience)? {
                state.across().add_client(txn, entry.id);
                return Ok(None);
            }
            let vote = self.judge(state, &part);
            if let Some(owner) = state.across().owner(txn) {
                owner.keep_if_small(part);
            }
            Ok(Some(vote))
        });
        Ok(vote.transpose().map(|vote| self.vote(state.across(), txn, vote)))
    }

    fn vote(&mut self, across: &mut Across, txn: TxnId, vote: Result<Vote, Refusal>) -> Answer {
        if vote.as_ref().is_ok_and(|vote| !vote.read_only) {
            self.trace_step(StepKind::Prepared, txn, &[], &[]);
        }
        across.vote(txn, vote)
    }

    fn record_decision(
        &mut self,
        across: &mut Across,
        txn: TxnId,
        decision: Decision,
        listeners: Vec<Listener>,
        floor: TxnId,
    ) -> Answer {
        if self.trace.is_some()
            && let Outcome::Commit(path) = &decision.outcome
            && across.standing(txn).is_none()
        {
            self.trace_step(StepKind::Decided, txn, &listeners, path);
        }
        across.decide(txn, decision, listeners, floor)
    }

    /// Evaluates the comparisons of a part, and checks whether each branch (success and failure)
    /// can run. The part must hold its locks, so that no other command can change these results
    /// before the transaction ends.
    fn judge(&self, state: &mut StateGuard<'_>, part: &TxnRequest) -> Vote {
        let before = newest(state);
        let judged = RwLockWriteGuard::unlocked(state, || {
            Evaluation::new(self.shared, before, before.revision, Need::Nothing).judge(part)
        });
        let (holds, errors) = judged.unwrap_or_else(|error| self.fail(&error));
        let errors = if mutant!(BranchNotTried) { [None, None] } else { errors };
        let value = branch::value(holds, errors);
        Vote { value, read_only: !locks::writes(part), receipt: Bytes::new() }
    }

    /// Runs the success or the failure operations of a part. `path` says which of them to run. The
    /// store has already evaluated the comparisons for its vote. Also returns whether the response
    /// is complete.
    fn run_branch(
        &self,
        state: &mut StateGuard<'_>,
        part: &TxnRequest,
        path: &Bytes,
        need: Need,
    ) -> (TxnResponse, bool) {
        let before = newest(state);
        let ran = RwLockWriteGuard::unlocked(state, || {
            let mut evaluation = Evaluation::new(self.shared, before, before.revision + 1, need);
            let response = evaluation.branch(part, branch::succeeds(path));
            let is_complete = evaluation.has_answer();
            evaluation.publish();
            response.map(|response| (response, is_complete))
        });
        // A mutant (a deliberate bug for tests) can make the operations fail. In that case, skip
        // the panic below: the simulation must continue so that a checker can detect the bug.
        #[cfg(feature = "mutants")]
        if ran.is_err()
            && conclave_consensus::Mutant::ALL
                .iter()
                .any(|bug| bug.is_of_transactions() && bug.is_on())
        {
            return (TxnResponse::default(), true);
        }
        // The vote has promised that these operations can run. Since then, the locks have prevented
        // all changes that could make the operations fail.
        ran.unwrap_or_else(|error| self.fail(&error))
    }

    fn finish(
        &mut self,
        state: &mut StateGuard<'_>,
        FinishPart { txn, outcome }: FinishPart,
        answers: bool,
    ) -> Result<Answer, KvError> {
        let (txn, outcome) = (wire::to_txn(txn)?, wire::to_outcome(outcome)?);
        let txn = if mutant!(IdsWithoutAnchor) { without_anchor(txn) } else { txn };
        let across = state.across();
        let request = Request::Finish { outcome: outcome.clone(), receipt: Bytes::new() };
        let promise = across.step(Input::Request { txn, request });
        let mut response = None;
        if let Some(owner) = across.owner(txn).filter(|owner| owner.role == Role::Part) {
            if owner.vote.is_none() {
                self.reply_late(&owner.clients, &Answer::Refused(Refusal::Late).encode());
            } else if let Outcome::Commit(path) = &outcome {
                if owner.vote.as_ref().is_some_and(|vote| !vote.read_only) {
                    self.trace_step(StepKind::Finished, txn, &[], path);
                }
                let part = owner.decoded.take().map_or_else(|| owner.part(), Ok)?;
                let part = if mutant!(QuotaCheckedAtFinish) { if_room(state, part) } else { part };
                let need = if answers { self.afford(Need::Part) } else { Need::Nothing };
                let (ran, is_complete) = self.run_branch(state, &part, path, need);
                response = is_complete.then_some(ran);
            }
            self.release(state, txn);
        }
        Ok(match promise {
            Ok(Some(Promise::NotPrepared)) => Answer::NotPrepared,
            _ => Answer::Finished(response),
        })
    }

    /// Decides a transaction. Returns `None` if the decision waits for the locks of the store's own
    /// part.
    fn decide(
        &mut self,
        state: &mut StateGuard<'_>,
        entry: &Entry,
        message: DecideTransaction,
        caller: Option<&Caller>,
        answers: bool,
    ) -> Result<Option<Answer>, KvError> {
        let (txn, floor) = (wire::to_txn(message.txn)?, wire::to_txn(message.floor)?);
        if floor > txn {
            return Err(KvError::Malformed);
        }
        let agent = match message.verdict {
            Some(Verdict::LastAgent(agent)) => agent,
            Some(Verdict::Outcome(outcome)) => {
                let decision = Decision { outcome: wire::to_outcome(Some(outcome))?, own: None };
                let listeners = wire::to_listeners(message.listeners);
                let answer = self.record_decision(state.across(), txn, decision, listeners, floor);
                if matches!(answer, Answer::Decided(_)) {
                    self.end_waiting_decision(state, txn, &answer);
                }
                return Ok(Some(answer));
            }
            None => return Err(KvError::Malformed),
        };
        let message = DecideTransaction { verdict: None, ..message };
        if state.across().waits_for_decision(txn) {
            state.across().add_client(txn, entry.id);
            return Ok(None);
        }
        if let Some(answer) = state.across().standing(txn) {
            return Ok(Some(answer));
        }
        let refused = |refusal| Ok(Some(Answer::LogRefused(LogRefusal::OwnPart(refusal))));
        let part = match self.examine(state, |state| admit(state, &agent.part, caller)) {
            Ok(part) => part,
            Err(refusal) => return refused(refusal),
        };
        let across = state.across();
        let locks = if across.has_locks() { locks::of_txn(&part) } else { Vec::new() };
        if across.are_free(&locks) {
            return self.decide_with_part(state, txn, message, agent, &part, answers).map(Some);
        }
        // Waiting cannot cause a deadlock. This store is the transaction's anchor, so it has the
        // highest id of all stores in the transaction. Another transaction that holds locks here
        // has an anchor with an even higher id, so the waits cannot form a cycle.
        let owner = Owner::waiting(txn, Role::Decision, entry);
        match across.acquire(owner, locks, Patience::InTurn) {
            Ok(_) => Ok(None),
            Err(refusal) => refused(refusal),
        }
    }

    /// Records the decision, and carries out the store's own part in the same step. Call this
    /// function only if no other command has conflicting locks.
    fn decide_with_part(
        &mut self,
        state: &mut StateGuard<'_>,
        txn: TxnId,
        message: DecideTransaction,
        LastAgent { terms, mut votes, .. }: LastAgent,
        part: &TxnRequest,
        answers: bool,
    ) -> Result<Answer, KvError> {
        let (floor, listeners) =
            (wire::to_txn(message.floor)?, wire::to_listeners(message.listeners));
        let vote = self.judge(state, part).value;
        votes.push(vote.clone());
        let outcome = Branch.outcome(&terms, &votes);
        let (own, kept) = match &outcome {
            Outcome::Abort => (vote.clone(), vote),
            Outcome::Commit(path) => {
                let need = if answers { self.afford(Need::Part) } else { Need::Outcome };
                let (mut response, is_complete) = self.run_branch(state, part, path, need);
                if !is_complete {
                    response.responses.clear();
                }
                let own = StateGuard::unlocked(state, || {
                    let own = Bytes::from(response.encode_to_vec());
                    response.responses.clear();
                    own
                });
                if own.len() <= ANSWER_BYTES_MAX {
                    (own.clone(), own)
                } else {
                    (own, response.encode_to_vec().into())
                }
            }
        };
        let decision = Decision { outcome: outcome.clone(), own: Some(kept) };
        Ok(match self.record_decision(state.across(), txn, decision, listeners, floor) {
            Answer::Decided(_) => Answer::Decided(Decision { outcome, own: Some(own) }),
            // `Across::standing` has checked that the log accepts the decision.
            refused => panic!("the log refused a decision that was carried out: {refused:?}"),
        })
    }

    fn open_epoch(&mut self, state: &mut StateGuard<'_>, message: &OpenEpoch) -> Answer {
        let new = || Across::new_decisions(message.log);
        let opened = state.across().decisions.get_or_insert_with(new).open(&message.owner);
        self.end_decisions_of_ended_epochs(state);
        match opened {
            Ok(recorded) => Answer::Epoch(recorded.answer),
            Err(refusal) => Answer::LogRefused(refusal),
        }
    }

    fn end_epoch(&mut self, state: &mut StateGuard<'_>, epoch: Epoch) -> Answer {
        if let Some(decisions) = &mut state.across().decisions {
            drop(decisions.end(epoch));
        }
        self.end_decisions_of_ended_epochs(state);
        Answer::Done
    }

    fn end_decisions_of_ended_epochs(&mut self, state: &mut StateGuard<'_>) {
        let across = state.across();
        let has_ended = |txn| {
            let standing = across.decisions.as_ref().map(|decisions| decisions.standing(txn));
            standing == Some(Err(LogRefusal::EpochEnded))
        };
        let waiting = across.owners().into_iter().filter(|owner| owner.role == Role::Decision);
        let ended: Vec<TxnId> =
            waiting.map(|owner| owner.txn).filter(|txn| has_ended(*txn)).collect();
        for txn in ended {
            self.end_waiting_decision(state, txn, &Answer::LogRefused(LogRefusal::EpochEnded));
        }
    }

    /// If the request to decide this transaction is still waiting for locks, ends the wait and
    /// sends `answer` to the waiting clients.
    fn end_waiting_decision(&mut self, state: &mut StateGuard<'_>, txn: TxnId, answer: &Answer) {
        let owner = state.across().owner(txn).filter(|owner| owner.role == Role::Decision);
        if let Some(owner) = owner {
            let clients = std::mem::take(&mut owner.clients);
            self.reply_late(&clients, &answer.encode());
            self.release(state, txn);
        }
    }

    /// Continues a step of a transaction after the step has waited for its locks. Returns the
    /// answer, and whether the step keeps the locks.
    pub(super) fn resume_step(
        &mut self,
        state: &mut StateGuard<'_>,
        txn: TxnId,
        TransactionStep { step }: TransactionStep,
        caller: Option<&Caller>,
        answers: bool,
    ) -> Result<(Answer, bool), KvError> {
        match step {
            Some(Step::Prepare(PreparePart { part, .. })) => {
                let vote = self
                    .examine(state, |state| admit(state, &part, caller))
                    .map(|part| self.judge(state, &part));
                let is_prepared = vote.is_ok();
                Ok((self.vote(state.across(), txn, vote), is_prepared))
            }
            Some(Step::Decide(mut message)) => {
                let Some(Verdict::LastAgent(agent)) = message.verdict.take() else {
                    return Err(KvError::Malformed);
                };
                let part = self.examine(state, |state| admit(state, &agent.part, caller));
                let answer = match (state.across().standing(txn), part) {
                    (Some(answer), _) => answer,
                    (None, Ok(part)) => {
                        self.decide_with_part(state, txn, message, agent, &part, answers)?
                    }
                    (None, Err(refusal)) => Answer::LogRefused(LogRefusal::OwnPart(refusal)),
                };
                Ok((answer, false))
            }
            _ => Err(KvError::Malformed),
        }
    }
}

/// Checks whether the store accepts its part of a transaction. The part must be valid, the caller
/// must have permission, and no alarm may forbid the part. A deleted store accepts no part.
fn admit(state: &State, part: &Bytes, caller: Option<&Caller>) -> Result<TxnRequest, Refusal> {
    let check = || {
        let part = TxnRequest::decode(part.clone()).map_err(|_| KvError::Malformed)?;
        validate_part(&part, &Limits::NONE)?;
        let operation = AnyOperation::Basic(Operation::Txn(part));
        match state.check(caller, &operation) {
            Err(_) if mutant!(PartWithoutPermission) && caller.is_some() => {}
            checked => checked?,
        }
        match operation {
            AnyOperation::Basic(Operation::Txn(part)) => Ok(part),
            _ => Err(KvError::Malformed),
        }
    };
    check().map_err(|error| Refusal::Rejected(branch::reason(error)))
}

fn newest(state: &State) -> View {
    View { revision: state.top, incarnation: state.incarnation }
}

/// Answers a participant that asks for the decision about a transaction. If there is no decision
/// yet, records an abort.
///
/// Exception: if the request to decide the transaction still waits for locks, the transaction can
/// still commit. The function then returns `None`, and the participant continues to wait.
fn resolve(
    across: &mut Across,
    entry: &Entry,
    txn: TransactionId,
) -> Result<Option<Answer>, KvError> {
    let txn = wire::to_txn(Some(txn))?;
    if across.waits_for_decision(txn) {
        across.add_client(txn, entry.id);
        return Ok(None);
    }
    // A store records decisions only after it has assigned an epoch to a coordinator. Before that,
    // the store knows no outcomes, so it refuses the participant's request.
    let decisions = across.decisions.as_mut().ok_or(LogRefusal::EpochEnded);
    Ok(Some(match decisions.and_then(|decisions| decisions.resolve(txn)) {
        Ok(recorded) => Answer::Decided(recorded.answer),
        Err(refusal) => Answer::LogRefused(refusal),
    }))
}

fn forget(
    across: &mut Across,
    ForgetTransactions { txns, floor }: ForgetTransactions,
) -> Result<Answer, KvError> {
    let floor = wire::to_txn(floor)?;
    let txns = txns.into_iter().map(|txn| wire::to_txn(Some(txn))).collect::<Result<_, _>>()?;
    if let Some(decisions) = &mut across.decisions {
        drop(decisions.forget(txns, floor));
    }
    Ok(Answer::Done)
}

/// For the mutant `IdsWithoutAnchor`: the id without the number of the log that decides the
/// transaction.
fn without_anchor(txn: TxnId) -> TxnId {
    TxnId { epoch: Epoch(txn.epoch.0 & u64::from(u32::MAX)), ..txn }
}

/// For the mutant `QuotaCheckedAtFinish`: returns `part`, or a part without operations if the store
/// is full.
fn if_room(state: &State, part: TxnRequest) -> TxnRequest {
    let is_full = state.alarms.check(&AnyOperation::Basic(Operation::Txn(part.clone()))).is_err();
    if is_full { TxnRequest::default() } else { part }
}
