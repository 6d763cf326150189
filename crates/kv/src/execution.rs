//! Runs commands on the state of a store.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        LeaseRemaining,
        command::{FeatureOperation, Operation},
    },
    errors::EtcdError,
    etcdserverpb::{
        CompactionRequest, CompactionResponse, LeaseCheckpointResponse, LeaseGrantResponse,
        LeaseRevokeResponse, PutRequest, PutResponse,
    },
};
use conclave_consensus::{Entry, ProposalId, Slot, mutant};
use conclave_storage::{LateReplies, StateError};
use parking_lot::RwLockWriteGuard;

use crate::{
    alarms,
    auth::{self, Caller},
    budget::{BATCH_BYTES_MAX, Need},
    command::{self, AnyOperation, Decoded, KvError, Reply, Revision},
    feature,
    hash::Mark,
    leases::Ended,
    outcomes::{ANSWER_BYTES_MAX, OUTCOME_COST_BYTES, Outcomes, Past},
    pages::View,
    range::header,
    request_id::RequestId,
    state::{Shared, State},
    stores,
    trace::Trace,
    txn::Evaluation,
    validate::{self, Limits},
};

/// The store decodes a longer command without the lock of the state.
const LOCKED_BYTES_MAX: usize = 32 << 10;
/// A change of users or roles with more [steps](auth::Auth::steps_of) works on a copy of them.
const LOCKED_STEPS_MAX: usize = 4096;

/// The write guard of the state. A command releases the lock while it reads from the state engine.
pub(crate) type StateGuard<'a> = RwLockWriteGuard<'a, State>;

/// Runs the commands of log entries.
pub(crate) struct Execution<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) outcomes: &'a mut Outcomes,
    /// Whether a client of this replica waits for the reply to a command.
    pub(crate) waits: &'a dyn Fn(ProposalId) -> bool,
    pub(crate) late: &'a mut LateReplies,
    /// The size of the replies that the current batch of entries has produced.
    pub(crate) replied_bytes: &'a mut usize,
    /// The position of the entry that is being applied.
    pub(crate) slot: Slot,
    pub(crate) trace: &'a mut Option<Trace>,
}

impl Execution<'_> {
    pub(crate) fn decode(state: &mut StateGuard<'_>, entry: &Entry) -> Result<Decoded, KvError> {
        let decode = || command::decode(entry.payload.clone());
        let decoded = match entry.payload.len() {
            ..=LOCKED_BYTES_MAX => decode(),
            _ => RwLockWriteGuard::unlocked_fair(state, decode),
        }?;
        feature::check(&decoded.operation, state.feature_level)?;
        Ok(decoded)
    }

    /// Applies the command of an entry. Returns the reply if a client waits for it. Returns `None`
    /// if no client waits, or if the reply [comes
    /// later](conclave_storage::StateMachine::take_late_replies).
    pub(crate) fn apply(
        &mut self,
        state: &mut StateGuard<'_>,
        entry: &Entry,
        decoded: Result<Decoded, KvError>,
    ) -> Option<Bytes> {
        self.slot = entry.slot;
        let answers = self.is_awaited(entry.id);
        match decoded {
            Ok(command) if state.may_wait(&command.operation) || command.is_transaction_step() => {
                self.apply_among_transactions(state, entry, command, answers)
            }
            Ok(command) => self.run(state, entry.slot, command, answers),
            Err(error) => answers.then(|| Reply::encode(&Err(error))),
        }
    }

    /// Examines the state while readers continue. The state cannot change meanwhile, because only
    /// the caller applies commands.
    pub(crate) fn examine<T>(&self, state: &mut StateGuard<'_>, of: impl FnOnce(&State) -> T) -> T {
        RwLockWriteGuard::unlocked(state, || of(&self.shared.state.peek()))
    }

    /// Lowers the budget for a waiting client if the batch already has large replies.
    pub(crate) fn afford(&self, need: Need) -> Need {
        if *self.replied_bytes > BATCH_BYTES_MAX { Need::Short } else { need }
    }

    pub(crate) fn is_awaited(&self, client: ProposalId) -> bool {
        !client.is_none() && (self.waits)(client)
    }

    /// Runs a command that needs no locks, or that already has its locks. `slot` is the log
    /// position of the command.
    #[inline(always)]
    pub(crate) fn run(
        &mut self,
        state: &mut StateGuard<'_>,
        slot: Slot,
        command: Decoded,
        answers: bool,
    ) -> Option<Bytes> {
        let outcome = match command.id {
            None if answers => self.command(state, slot, command, self.afford(Need::Client)),
            None => self.command(state, slot, command, Need::Nothing),
            Some(id) => match self.named_command(state, (id, slot), command, answers) {
                Ok(answer) => return answers.then_some(answer),
                Err(error) => self.fail(&error),
            },
        };
        if let Err(KvError::Engine(error)) = &outcome {
            self.fail(error);
        }
        answers.then(|| encode(state, outcome))
    }

    /// Whether the store has already applied this request of a client, and with which outcome.
    pub(crate) fn past(&mut self, state: &mut StateGuard<'_>, id: RequestId) -> Past {
        if !self.outcomes.is_loaded() {
            let load = || self.outcomes.load_again(&*self.shared.store);
            if let Err(error) = RwLockWriteGuard::unlocked(state, load) {
                self.fail(&error);
            }
        }
        self.outcomes.past(id)
    }

    /// Stops the replica, because it cannot determine the effect of the entry.
    pub(crate) fn fail(&self, error: &dyn std::fmt::Display) -> ! {
        panic!("the state engine failed while slot {} was applied: {error}", self.slot);
    }

    /// Applies a command that has a client's request id. A repeated command has no effect, and gets
    /// the outcome of the original command. Every replica must store this outcome, so every replica
    /// computes a short answer even if no caller waits for it.
    fn named_command(
        &mut self,
        state: &mut StateGuard<'_>,
        (id, slot): (RequestId, Slot),
        command: Decoded,
        answers: bool,
    ) -> Result<Bytes, StateError> {
        let need = if answers { self.afford(Need::Client) } else { Need::Outcome };
        if mutant!(RetryAppliedTwice) {
            return Ok(Reply::encode(&self.command(state, slot, command, need)));
        }
        match self.past(state, id) {
            Past::Fresh => {
                let outcome = self.command(state, slot, command, need);
                let revision = outcome.as_ref().map(Reply::revision).map_err(Clone::clone);
                let answer = encode(state, outcome);
                let kept = match revision {
                    Err(KvError::Engine(error)) => return Err(error),
                    // Do not keep this outcome: the command had no effect, and the proposer will
                    // repeat the request with a higher revision.
                    Err(KvError::RevisionPassed) => return Ok(answer),
                    // Do not keep this outcome, because the same request can succeed later: the
                    // client may authenticate again, the alarm may end, or the store may be
                    // restored.
                    Err(KvError::Etcd(error))
                        if auth::is_refusal(error)
                            || alarms::is_refusal(error)
                            || stores::is_refusal(error) =>
                    {
                        return Ok(answer);
                    }
                    Ok(revision) if answer.len() > ANSWER_BYTES_MAX => {
                        Reply::encode(&Err(KvError::AnswerNotKept { revision }))
                    }
                    Ok(_) | Err(_) => answer.clone(),
                };
                self.shared.growth.add_answer(OUTCOME_COST_BYTES + kept.len());
                self.outcomes.keep(id, slot, kept);
                Ok(answer)
            }
            Past::Applied => {
                self.outcomes.touch(id.client, slot);
                RwLockWriteGuard::unlocked(state, || self.outcomes.outcome(id, &*self.shared.store))
            }
            Past::TooOld => {
                self.outcomes.touch(id.client, slot);
                Ok(Reply::encode(&Err(KvError::RequestTooOld)))
            }
        }
    }

    /// Applies one command. Between the steps of a long command, this method releases the lock of
    /// `state`, so that readers can continue.
    fn command(
        &self,
        state: &mut StateGuard<'_>,
        slot: Slot,
        Decoded { revision, operation, caller, .. }: Decoded,
        need: Need,
    ) -> Result<Reply, KvError> {
        let shared = self.shared;
        let check = |state: &State| state.check(caller.as_ref(), &operation);
        match &operation {
            AnyOperation::Basic(Operation::Txn(_)) if caller.is_some() => {
                self.examine(state, check)?
            }
            _ => check(state)?,
        }
        if mutant!(OwnSizeRefuses) {
            state.alarms.check_own_size(&operation, &*shared.store)?;
        }
        let operation = match operation {
            AnyOperation::Basic(operation) => operation,
            AnyOperation::Feature(FeatureOperation::Follow(piece)) => {
                return self.follow(state, slot, piece);
            }
            AnyOperation::Feature(operation) => {
                return self.feature_command(state, slot, operation);
            }
        };
        let before = View { revision: state.top, incarnation: state.incarnation };
        let minted = || match revision {
            // In practice, this addition never overflows, so it does not matter which error an
            // overflow gives.
            Revision::Next => before.revision.checked_add(1).ok_or(KvError::RevisionPassed),
            Revision::At(revision) if revision > before.revision => Ok(revision),
            Revision::At(_) => Err(KvError::RevisionPassed),
        };
        match operation {
            Operation::Put(request) => {
                let revision = minted()?;
                validate::validate_put(&request, &Limits::NONE)?;
                if is_plain(&request, need != Need::Nothing) {
                    state.put(&request.key, &request.value, 0, revision, 0);
                    state.publish(revision);
                    return Ok(Reply::Put(PutResponse { header: header(revision), prev_kv: None }));
                }
                RwLockWriteGuard::unlocked(state, || {
                    let mut evaluation = Evaluation::new(shared, before, revision, need);
                    let response = evaluation.put(&request)?;
                    evaluation.finish(Reply::Put(response))
                })
            }
            Operation::DeleteRange(request) => {
                let revision = minted()?;
                validate::validate_delete_range(&request, &Limits::NONE)?;
                RwLockWriteGuard::unlocked(state, || {
                    let mut evaluation = Evaluation::new(shared, before, revision, need);
                    let response = evaluation.delete_range(&request)?;
                    evaluation.finish(Reply::DeleteRange(response))
                })
            }
            Operation::Txn(request) => {
                let revision = minted()?;
                RwLockWriteGuard::unlocked(state, move || {
                    validate::validate_txn(&request, &Limits::NONE)?;
                    let mut evaluation = Evaluation::new(shared, before, revision, need);
                    let response = evaluation.txn(&request)?;
                    evaluation.finish(Reply::Txn(response))
                })
            }
            Operation::Compaction(request) => compact(state, &request),
            Operation::RegisterNode(node) => {
                state.registry.register(node).map(|()| Reply::Registry)
            }
            Operation::UnregisterNode(node) => {
                state.registry.unregister(node.id);
                state.alarms.forget(node.id);
                shared.alarms.show(&state.alarms);
                Ok(Reply::Registry)
            }
            Operation::LeaseGrant(request) => {
                state.leases.grant(request.id, request.ttl, slot)?;
                let header = header(state.readable);
                Ok(Reply::LeaseGrant(LeaseGrantResponse {
                    header,
                    id: request.id,
                    ttl: request.ttl,
                    error: String::new(),
                }))
            }
            Operation::LeaseRevoke(request) => {
                let revision = minted()?;
                let lease = state.leases.end(request.id, None).ok_or(EtcdError::LeaseNotFound)?;
                Ok(self.end_leases(state, (before, revision), vec![lease]))
            }
            Operation::ExpireLeases(request) => {
                let revision = minted()?;
                let leases = request.leases.into_iter();
                let leases = leases
                    .filter_map(|lease| state.leases.end(lease.id, Some(Slot(lease.slot))))
                    .collect();
                Ok(self.end_leases(state, (before, revision), leases))
            }
            Operation::CheckpointLeases(request) => {
                for LeaseRemaining { lease, remaining_seconds } in request.leases {
                    state.leases.checkpoint(lease.unwrap_or_default().into(), remaining_seconds);
                }
                let header = header(state.readable);
                Ok(Reply::LeaseCheckpoint(LeaseCheckpointResponse { header }))
            }
        }
    }

    /// Applies a command that the first released version does not know.
    fn feature_command(
        &self,
        state: &mut StateGuard<'_>,
        slot: Slot,
        operation: FeatureOperation,
    ) -> Result<Reply, KvError> {
        let shared = self.shared;
        match operation {
            FeatureOperation::RaiseFeatureLevel(request) if request.level <= feature::LEVEL => {
                state.feature_level = state.feature_level.max(request.level);
                Ok(Reply::Registry)
            }
            FeatureOperation::ChangeAuth(request) => {
                let change = request.change.ok_or(KvError::Malformed)?;
                if self.examine(state, |state| state.auth.steps_of(&change)) <= LOCKED_STEPS_MAX {
                    state.auth.change(change)?;
                    shared.auth.show(&state.auth);
                } else {
                    let changed = self.examine(state, |state| {
                        let mut auth = state.auth.clone();
                        auth.change(change).map(|()| auth)
                    })?;
                    let old = std::mem::replace(&mut state.auth, changed);
                    shared.auth.show(&state.auth);
                    RwLockWriteGuard::unlocked(state, || drop(old));
                }
                Ok(Reply::Registry)
            }
            FeatureOperation::Mark(_) => {
                state.mark = Some(self.examine(state, |state| Mark::new(slot, state)));
                Ok(Reply::Registry)
            }
            FeatureOperation::ChangeAlarm(request) => {
                let has_room = request.ends && request.alarm.is_some_and(|alarm| alarm.by_quota);
                state.alarms.change(request)?;
                shared.alarms.show(&state.alarms);
                if has_room {
                    shared.alarms.found_room(&state.alarms);
                    shared.growth.found_room();
                }
                Ok(Reply::Registry)
            }
            FeatureOperation::FoundCatalog(request) => {
                state.stores.found_catalog(request.founders)?;
                Ok(Reply::Registry)
            }
            FeatureOperation::Seal(seal) => {
                if mutant!(SealEndsParts) && seal.deleted {
                    state.across = None;
                }
                state.stores.set_seal(seal);
                shared.seal.show(&state.stores);
                Ok(Reply::Registry)
            }
            _ => Err(KvError::Malformed),
        }
    }

    /// Deletes the keys of ended leases, all at one revision.
    fn end_leases(
        &self,
        state: &mut StateGuard<'_>,
        (before, revision): (View, i64),
        leases: Vec<Ended>,
    ) -> Reply {
        RwLockWriteGuard::unlocked(state, || {
            let mut evaluation = Evaluation::new(self.shared, before, revision, Need::Nothing);
            leases.into_iter().for_each(|lease| evaluation.end(lease));
            let header = header(evaluation.publish());
            Reply::LeaseRevoke(LeaseRevokeResponse { header })
        })
    }
}

impl State {
    /// Checks whether an operation is allowed. The caller's permissions, an alarm, or the seal of a
    /// deleted store can forbid it.
    pub(crate) fn check(
        &self,
        caller: Option<&Caller>,
        operation: &AnyOperation,
    ) -> Result<(), EtcdError> {
        self.stores.check(operation)?;
        self.authorize(caller, operation)?;
        self.alarms.check(operation)
    }
}

/// Encodes and drops a reply. Releases the lock meanwhile, if the reply can contain a list.
#[inline]
fn encode(state: &mut StateGuard<'_>, outcome: Result<Reply, KvError>) -> Bytes {
    match outcome {
        Ok(Reply::Txn(_) | Reply::DeleteRange(_)) => {
            RwLockWriteGuard::unlocked(state, move || Reply::encode(&outcome))
        }
        _ => Reply::encode(&outcome),
    }
}

/// Whether a put can write its value directly. This is possible if the put needs neither the
/// previous value nor a lease.
fn is_plain(request: &PutRequest, answers: bool) -> bool {
    let reads_before = request.ignore_value || request.ignore_lease || (request.prev_kv && answers);
    request.lease == 0 && !reads_before
}

fn compact(state: &mut State, request: &CompactionRequest) -> Result<Reply, KvError> {
    if request.revision <= state.compacted {
        return Err(EtcdError::Compacted.into());
    }
    if request.revision > state.readable {
        return Err(EtcdError::FutureRev.into());
    }
    state.compacted = request.revision;
    if request.physical {
        state.awaited_removal = request.revision;
    }
    Ok(Reply::Compaction(CompactionResponse { header: header(state.readable) }))
}
