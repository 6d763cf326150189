//! A store's replicated state for transactions across stores: its prepared parts, its decisions,
//! the locks, and the commands that wait for locks.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        DecideTransaction, TransactionStep,
        command::{FeatureOperation, Operation},
        decide_transaction::Verdict,
        transaction_step::Step,
    },
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
};
use conclave_consensus::{Entry, NodeId, ProposalId, Slot};
use conclave_twopc::{
    Decision, Decisions, DecisionsConfig, Epoch, Listener, Lock, LockTable, LogRefusal, Patience,
    Refusal, Reply, ResourceManager, ResourceManagerConfig, ResourceRecord, TxnId, Vote,
    locks::{Acquired, LockError, Span},
    resource::{Deferred, Effect, Input, ResourceError},
};
use prost::Message;
use rustc_hash::FxHashMap;

use super::{Answer, Branch, locks};
use crate::command::{self, AnyOperation, KvError};

/// Maximum number of prepared parts of transactions, including parts that wait for their locks.
pub const PARTS_MAX: usize = 1_000;
/// Maximum number of commands that wait for locks.
pub const WAITING_MAX: usize = 1_000;
/// Maximum total size in bytes of all prepared parts and all commands that wait for locks.
pub const BYTES_MAX: usize = 64 << 20;
/// Maximum number of comparisons and operations in a part that the store also keeps in decoded
/// form. The decoded form does not count towards [`BYTES_MAX`], so it must be small.
const DECODED_MAX: usize = 16;
/// Maximum number of locks that are held or awaited.
const LOCKS_MAX: usize = 100_000;
/// Maximum number of finished transactions that the store remembers as a participant.
const REMEMBERED_MAX: usize = 4_096;
/// Maximum number of decisions that the store keeps. The stored results of these transactions take
/// up to 16 MiB.
const DECISIONS_MAX: usize = 4_096;
/// Maximum number of coordinator epochs whose finished transactions the store remembers. The limit
/// applies separately to each decision log. A coordinator gets a new epoch each time it starts.
const EPOCHS_MAX: usize = 128;
/// Maximum number of clients that wait for the answer to one command. If another client arrives,
/// the store drops the oldest client, which must ask again.
const CLIENTS_MAX: usize = 32;

/// Estimated memory of an owner of locks, without its command and its locks.
const OWNER_BYTES: usize = 1_500;
/// Estimated memory of a lock or of a record, without its keys or its contents.
pub(super) const ITEM_BYTES: usize = 300;

/// The constant time that the store passes to the state machines of `conclave-twopc`. It never
/// advances, because replicated state must not depend on a clock.
///
/// The state machines need the time only to decide when a participant has waited long enough to ask
/// for an outcome. In a store, each replica's node measures this waiting time, so the state
/// machines need no clock.
const NO_TIME: Duration = Duration::ZERO;

/// The kind of command that holds locks or waits for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A command that prepares the store's part of a transaction. The part is prepared, or waits
    /// for its locks.
    Part,
    /// A request to decide a transaction. It waits until the store has the locks for its own part
    /// of the transaction.
    Decision,
    /// An ordinary command that waits for locks.
    Command,
}

/// A prepared part of a transaction with its locks, or a command that waits for locks.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) txn: TxnId,
    pub(super) role: Role,
    /// A sequence number that the command gets when it asks for its locks. Only the order of these
    /// numbers matters, so checkpoints do not store the numbers themselves.
    pub(super) arrival: u64,
    /// The log position of the command.
    pub(super) slot: Slot,
    pub(super) command: Bytes,
    /// A small prepared part in decoded form, so that the store does not have to decode the part
    /// again when the transaction ends. The keys and values share the memory of `command`.
    pub(super) decoded: Option<TxnRequest>,
    /// The node that coordinates the transaction, or 0 if this node is unknown. Used only if the
    /// command prepares a part of a transaction.
    pub(super) coordinator: NodeId,
    /// The vote of a prepared part. `None` while the command waits.
    pub(super) vote: Option<Vote>,
    pub(super) clients: Vec<ProposalId>,
    /// If the command revokes a lease, this field holds the keys that the lease had when the
    /// command began to wait.
    pub(super) revoked_keys: Vec<Bytes>,
    /// The estimated memory of this owner and its locks.
    pub(super) size_bytes: usize,
}

impl Owner {
    pub(super) fn new(txn: TxnId, role: Role, entry: &Entry) -> Self {
        Self {
            txn,
            role,
            arrival: 0,
            slot: entry.slot,
            // Copy the payload. It can be a small slice of a large buffer, and keeping the slice
            // would keep the whole buffer in memory.
            command: Bytes::copy_from_slice(&entry.payload),
            decoded: None,
            coordinator: NodeId::default(),
            vote: None,
            clients: Vec::new(),
            revoked_keys: Vec::new(),
            size_bytes: 0,
        }
    }

    /// Creates the owner for a command that has to wait.
    pub(super) fn waiting(txn: TxnId, role: Role, entry: &Entry) -> Self {
        Self { clients: vec![entry.id], ..Self::new(txn, role, entry) }
    }

    /// Returns the same bytes as `field`, which was decoded from the payload of `entry`. The result
    /// does not keep the entry's buffer in memory.
    pub(super) fn own_copy(&self, entry: &Entry, field: &Bytes) -> Bytes {
        let from = field.as_ptr().addr().wrapping_sub(entry.payload.as_ptr().addr());
        match from.checked_add(field.len()).filter(|to| *to <= self.command.len()) {
            Some(to) => self.command.slice(from..to),
            None => Bytes::copy_from_slice(field),
        }
    }

    /// Keeps the decoded part if it has few operations and no nested transactions.
    pub(super) fn keep_if_small(&mut self, part: TxnRequest) {
        let TxnRequest { compare, success, failure } = &part;
        let is_nested = |op: &RequestOp| matches!(op.request, Some(Request::RequestTxn(_)));
        let is_small = compare.len() + success.len() + failure.len() <= DECODED_MAX
            && !success.iter().chain(failure).any(is_nested);
        self.decoded = is_small.then_some(part);
    }

    /// Decodes the store's part of the transaction.
    pub(super) fn part(&self) -> Result<TxnRequest, KvError> {
        match command::decode(self.command.clone())?.operation {
            AnyOperation::Feature(FeatureOperation::TransactionStep(step)) => part_of(*step),
            _ => Err(KvError::Malformed),
        }
    }

    /// The locks that the command holds, or for which it waits.
    pub(super) fn locks(&self) -> Result<Vec<Lock>, KvError> {
        match command::decode(self.command.clone())?.operation {
            AnyOperation::Basic(operation) => {
                Ok(locks::of_operation(&operation, &self.revoked_keys))
            }
            AnyOperation::Feature(_) => Ok(locks::of_txn(&self.part()?)),
        }
    }

    /// The id of an ordinary command in the lock table. This id has the epoch 0. Real transactions
    /// never have that epoch, so their ids cannot collide with this id.
    pub(super) fn id_of_command(slot: Slot) -> TxnId {
        TxnId { epoch: Epoch(0), sequence: slot.0 }
    }
}

/// Waiting commands that now have their locks, ordered by [`Owner::arrival`].
pub(super) type Granted = BTreeSet<(u64, TxnId)>;

/// Changes in the state of transactions. The store must notify its observers about these changes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Report {
    /// Whether locks were released.
    pub(crate) has_released: bool,
    /// Whether the store has become [pending](Across::is_pending) since the last report.
    pub(crate) is_newly_pending: bool,
}

/// A store's replicated state for transactions across stores.
#[derive(Debug)]
pub(crate) struct Across {
    /// The state of this store as a participant: the parts that it has promised to carry out.
    pub(super) participant: ResourceManager,
    /// The decisions that this store's log has recorded. `None` until the log has assigned the
    /// first epoch to a coordinator.
    pub(super) decisions: Option<Decisions>,
    locks: LockTable,
    /// The commands that hold locks or wait for them.
    owners: FxHashMap<TxnId, Owner>,
    /// The number that was most recently assigned to [`Owner::arrival`].
    arrivals: u64,
    /// A reusable buffer for the effects of `participant`.
    effects: Vec<Effect>,
    bytes: usize,
    /// The sum of [`Owner::size_bytes`]. Unlike `bytes`, it never changes the effect of a command.
    owners_bytes: usize,
    /// The estimated memory of the decisions and of the finished transactions at the last
    /// checkpoint.
    pub(super) records_bytes: usize,
    /// Whether locks were released since the last [`Report`] to the store's observers.
    has_released: bool,
    /// Whether the last [`Report`] to the store's observers said that transactions are pending.
    pub(super) was_pending: bool,
    /// Whether the state may have changed since the last [`Report`] to the store's observers.
    is_unreported: bool,
    /// Whether the state may have changed since the last checkpoint.
    pub(super) is_unsaved: bool,
    /// The number of records about transactions in the last checkpoint.
    pub(super) stored_records: u32,
}

impl Default for Across {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl Across {
    pub(super) fn new(records: Vec<ResourceRecord>) -> Self {
        let config = ResourceManagerConfig {
            in_flight_max: PARTS_MAX,
            remembered_max: REMEMBERED_MAX,
            epochs_max: EPOCHS_MAX,
            resolve_after: Duration::MAX,
            ..ResourceManagerConfig::default()
        };
        Self {
            participant: ResourceManager::new(NO_TIME, config, Arc::new(Branch), records),
            decisions: None,
            locks: LockTable::new(LOCKS_MAX, WAITING_MAX),
            owners: FxHashMap::default(),
            arrivals: 0,
            effects: Vec::new(),
            bytes: 0,
            owners_bytes: 0,
            records_bytes: 0,
            has_released: false,
            was_pending: false,
            is_unreported: false,
            is_unsaved: false,
            stored_records: 0,
        }
    }

    /// Creates the state machine that records decisions. `log` is the number of the decision log.
    pub(super) fn new_decisions(log: u32) -> Decisions {
        let limits = DecisionsConfig { decisions_max: DECISIONS_MAX, ..DecisionsConfig::default() };
        Decisions::new(DecisionsConfig { log, ..limits })
    }

    /// Marks the state as changed and returns it for modification. The next `Report` and the next
    /// checkpoint will include the change.
    pub(crate) fn changing(&mut self) -> &mut Self {
        (self.is_unreported, self.is_unsaved) = (true, true);
        self
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.owners_bytes + self.records_bytes
    }

    pub(crate) fn commands(&self) -> Vec<Bytes> {
        self.owners().iter().map(|owner| owner.command.clone()).collect()
    }

    /// Whether any locks exist. If there are none, no command has to wait.
    pub(crate) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether the store has unfinished transactions. This is true if it has locks, or if it has
    /// decided a commit that a participant might not have carried out yet.
    pub(crate) fn is_pending(&self) -> bool {
        let has_commits =
            |decisions: &Decisions| !decisions.commits(TxnId::default(), 1).is_empty();
        self.has_locks() || self.decisions.as_ref().is_some_and(has_commits)
    }

    /// Returns the changes since the last call, so that the store can notify its observers.
    pub(crate) fn take_report(&mut self) -> Report {
        if !std::mem::take(&mut self.is_unreported) {
            return Report::default();
        }
        let is_pending = self.is_pending();
        let was_pending = std::mem::replace(&mut self.was_pending, is_pending);
        Report {
            has_released: std::mem::take(&mut self.has_released),
            is_newly_pending: is_pending && !was_pending,
        }
    }

    /// Whether a command with these locks can run now. Commands run in the order of their arrival.
    /// So the result is also false if an earlier command waits for a conflicting lock.
    pub(super) fn are_free(&self, locks: &[Lock]) -> bool {
        locks.iter().all(|lock| self.locks.is_free(lock))
    }

    /// Whether `operation` is a put that certainly needs no lock of another command. This check is
    /// a shortcut for the most frequent command: unlike [`are_free`](Self::are_free), it needs no
    /// allocation.
    pub(crate) fn is_free_put(&self, operation: &AnyOperation) -> bool {
        let AnyOperation::Basic(Operation::Put(put)) = operation else { return false };
        locks::is_free_put(put, &self.locks)
    }

    /// Whether a prepared part of a transaction holds a lock that conflicts with `lock`.
    pub(super) fn is_held(&self, lock: &Lock) -> bool {
        self.locks.is_held(lock)
    }

    /// Takes the locks of a command if all of them are free. If some are not free, the command
    /// waits for them. Returns whether the command has its locks now.
    pub(super) fn acquire(
        &mut self,
        owner: Owner,
        locks: Vec<Lock>,
        patience: Patience,
    ) -> Result<bool, Refusal> {
        let bytes = self.bytes + owner.command.len();
        if bytes > BYTES_MAX {
            return Err(Refusal::Full);
        }
        let locked = locks.iter().map(|lock| match &lock.span {
            Span::Key(key) | Span::Range(key, None) => ITEM_BYTES + key.len(),
            Span::Range(key, Some(end)) => ITEM_BYTES + key.len() + end.len(),
        });
        let revoked = owner.revoked_keys.iter().map(Bytes::len);
        let size_bytes = OWNER_BYTES + owner.command.len() + locked.chain(revoked).sum::<usize>();
        let acquired =
            self.locks.acquire_owned(owner.txn, locks, patience).map_err(|why| match why {
                LockError::Full => Refusal::Full,
                LockError::Conflict | LockError::Again(_) => Refusal::Conflict,
            })?;
        (self.bytes, self.arrivals) = (bytes, self.arrivals + 1);
        self.owners_bytes += size_bytes;
        self.owners.insert(owner.txn, Owner { arrival: self.arrivals, size_bytes, ..owner });
        Ok(acquired == Acquired::Granted)
    }

    /// Removes a command and releases its locks. If a waiting command now has all its locks, adds
    /// this command to `granted`.
    pub(super) fn release(&mut self, txn: TxnId, granted: &mut Granted) {
        let Some(owner) = self.owners.remove(&txn) else { return };
        self.bytes -= owner.command.len();
        self.owners_bytes -= owner.size_bytes;
        let mut txns = Vec::new();
        self.locks.release(txn, &mut txns);
        granted.extend(txns.into_iter().filter_map(|txn| self.arrival(txn)));
        self.has_released = true;
    }

    pub(super) fn owner(&mut self, txn: TxnId) -> Option<&mut Owner> {
        self.owners.get_mut(&txn)
    }

    /// The commands that hold locks or wait for them, in the order of their arrival. The lock table
    /// grants locks in this order.
    pub(super) fn owners(&self) -> Vec<&Owner> {
        let mut owners: Vec<&Owner> = self.owners.values().collect();
        owners.sort_unstable_by_key(|owner| owner.arrival);
        owners
    }

    /// Whether the request to decide `txn` is still waiting for locks. The store needs these locks
    /// for its own part of the transaction.
    pub(super) fn waits_for_decision(&mut self, txn: TxnId) -> bool {
        self.owner(txn).is_some_and(|owner| owner.role == Role::Decision)
    }

    /// The element that stands for a command in [`Granted`].
    pub(super) fn arrival(&self, txn: TxnId) -> Option<(u64, TxnId)> {
        self.owners.get(&txn).map(|owner| (owner.arrival, txn))
    }

    /// Adds a client that waits for the answer to a command.
    pub(super) fn add_client(&mut self, txn: TxnId, client: ProposalId) {
        let Some(owner) = self.owner(txn) else { return };
        if owner.clients.len() == CLIENTS_MAX {
            owner.clients.remove(0);
        }
        owner.clients.push(client);
    }

    /// Passes an input to the store's `participant` state machine. Returns the participant's reply,
    /// or `None` if the participant still waits for the store's vote.
    pub(super) fn step(&mut self, input: Input) -> Result<Option<Reply>, ResourceError> {
        self.participant.step(NO_TIME, input)?;
        self.participant.drain(&mut self.effects);
        // The participant may ask to write a durable record before it replies. No write is needed,
        // because the current log entry is already durable. So return the reply at once. Ignore all
        // other effects: the caller carries out the outcome itself.
        let mut reply = None;
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Reply { reply: given, .. } => reply = Some(given),
                Effect::Persist { then, .. } => {
                    for deferred in then {
                        if let Deferred::Reply { reply: given, .. } = deferred {
                            reply = Some(given);
                        }
                    }
                }
                Effect::Work { .. } | Effect::Undo(_) | Effect::Resolve(_) => {}
            }
        }
        Ok(reply)
    }

    /// Records the store's vote for a part, or the reason why the store refuses the part. Returns
    /// the answer for the coordinator.
    pub(super) fn vote(&mut self, txn: TxnId, vote: Result<Vote, Refusal>) -> Answer {
        if let (Ok(vote), Some(owner)) = (&vote, self.owner(txn)) {
            owner.vote = Some(vote.clone());
            // The vote answers all waiting clients, so the list is no longer needed.
            owner.clients = Vec::new();
        }
        let refusal = vote.as_ref().err().cloned();
        match self.step(Input::Ready { txn, vote }) {
            Ok(Some(Reply::Prepared(vote))) => Answer::Prepared(vote),
            _ => Answer::Refused(refusal.unwrap_or(Refusal::Late)),
        }
    }

    /// Returns `None` if the decision log can still decide this transaction. Otherwise returns the
    /// answer for the coordinator: either the earlier decision, or the reason for a refusal.
    pub(super) fn standing(&self, txn: TxnId) -> Option<Answer> {
        let Some(decisions) = &self.decisions else {
            return Some(Answer::LogRefused(LogRefusal::EpochEnded));
        };
        match decisions.standing(txn) {
            Ok(Some(decision)) => Some(Answer::Decided(decision.clone())),
            Ok(None) if decisions.is_full() => Some(Answer::LogRefused(LogRefusal::Full)),
            Ok(None) => None,
            Err(refusal) => Some(Answer::LogRefused(refusal)),
        }
    }

    /// Records a decision. Has no effect if the transaction already has a decision.
    pub(super) fn decide(
        &mut self,
        txn: TxnId,
        decision: Decision,
        listeners: Vec<Listener>,
        floor: TxnId,
    ) -> Answer {
        let decisions = self.decisions.as_mut().ok_or(LogRefusal::EpochEnded);
        match decisions.and_then(|decisions| decisions.decide(txn, decision, listeners, floor)) {
            Ok(recorded) => Answer::Decided(recorded.answer),
            Err(refusal) => Answer::LogRefused(refusal),
        }
    }
}

/// Decodes the store's part of a transaction from a step of the commit protocol. Only steps that
/// need locks contain this part.
pub(crate) fn part_of(TransactionStep { step }: TransactionStep) -> Result<TxnRequest, KvError> {
    let part = match step {
        Some(Step::Prepare(message)) => message.part,
        Some(Step::Decide(DecideTransaction {
            verdict: Some(Verdict::LastAgent(agent)), ..
        })) => agent.part,
        _ => return Err(KvError::Malformed),
    };
    TxnRequest::decode(part).map_err(|_| KvError::Malformed)
}
