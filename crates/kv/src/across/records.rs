//! Saves in checkpoints the state that a store keeps for transactions across stores.
//!
//! This state is stored as records. Almost every transaction changes the records, so a checkpoint
//! replaces all of them together. Usually there are only a few records.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use conclave_api::conclave::kv::v1::{
    CoordinatorEpoch, DecidedTransaction, FinishedTransactions, LockOwner, TransactionRecord,
    WaitingClient, command::FeatureOperation, transaction_record::Record, transaction_step::Step,
};
use conclave_consensus::{NodeId, ProposalId, Slot, mutant};
use conclave_storage::{StateError, StateView};
use conclave_twopc::resource::Input;
use conclave_twopc::{DecisionRecord, Epoch, Patience, Request, ResourceRecord, TxnId};
use crc32fast::Hasher;
use prost::Message;

use super::{
    Across,
    owners::{ITEM_BYTES, Owner, Role},
    wire,
};
use crate::{
    command::{self, AnyOperation, KvError},
    layout::{TRANSACTIONS, damaged},
};

impl Across {
    /// Loads the state of transactions from a checkpoint. `None` if the store has never taken part
    /// in a transaction.
    pub(crate) fn load(view: &dyn StateView) -> Result<Option<Self>, StateError> {
        let mut records = Vec::new();
        for pair in view.scan(Bound::Included(&[TRANSACTIONS])) {
            let (key, value) = pair?;
            if key.first() != Some(&TRANSACTIONS) {
                break;
            }
            let record = TransactionRecord::decode(value).ok().and_then(|record| record.record);
            records.push(record.ok_or_else(|| damaged("a record of transactions is malformed"))?);
        }
        if records.is_empty() {
            return Ok(None);
        }
        let restored = Self::restore(records);
        restored.map(Some).map_err(|_| damaged("the records of transactions contradict each other"))
    }

    fn restore(records: Vec<Record>) -> Result<Self, KvError> {
        let (stored_records, records_bytes) = (records.len() as u32, size_bytes(&records));
        let (mut decisions, mut promises, mut owners) = (None, Vec::new(), Vec::new());
        for record in records {
            let decision = match record {
                Record::AllottedEpoch(epoch) => {
                    decisions = Some(Self::new_decisions(Epoch(epoch).log()));
                    DecisionRecord::Allotted(Epoch(epoch))
                }
                Record::OpenedEpoch(CoordinatorEpoch { epoch, owner, floor }) => {
                    DecisionRecord::Opened { epoch: Epoch(epoch), owner, floor }
                }
                Record::EndedEpoch(epoch) => DecisionRecord::Ended(Epoch(epoch)),
                Record::Decided(message) => {
                    let txn = wire::to_txn(message.txn)?;
                    DecisionRecord::Decided {
                        txn,
                        decision: wire::to_decision(message.decision.ok_or(KvError::Malformed)?)?,
                        listeners: wire::to_listeners(message.listeners),
                        floor: TxnId { sequence: message.floor, ..txn },
                    }
                }
                Record::EpochsFrom(epoch) => {
                    promises.push(ResourceRecord::EpochsFrom(Epoch(epoch)));
                    continue;
                }
                Record::Finished(FinishedTransactions { epoch, low, sequences }) => {
                    let mut last = 0;
                    let sum = |step: u64| {
                        last = u64::saturating_add(last, step);
                        last
                    };
                    let finished = sequences.into_iter().map(sum).collect();
                    let (epoch, alone) = (Epoch(epoch), Vec::new());
                    promises.push(ResourceRecord::Remembered { epoch, low, finished, alone });
                    continue;
                }
                Record::LockOwner(message) => {
                    let owner = Owner::restore(message)?;
                    if let Some(vote) = owner.vote.clone() {
                        let (txn, part) = (owner.txn, Bytes::new());
                        promises.push(ResourceRecord::Prepared { txn, part, vote });
                    }
                    owners.push(owner);
                    continue;
                }
            };
            decisions.as_mut().ok_or(KvError::Malformed)?.replay(&decision);
        }
        let mut across = Self::new(promises);
        (across.decisions, across.stored_records) = (decisions, stored_records);
        across.records_bytes = records_bytes;
        // Add the commands (`owners`) in their stored order, because the lock table grants locks in
        // the order of the requests.
        for owner in owners {
            let (txn, has_voted) = (owner.txn, owner.vote.is_some());
            if owner.role == Role::Part && !has_voted {
                let request = Request::Prepare { part: Bytes::new(), patience: Patience::InTurn };
                across.step(Input::Request { txn, request }).map_err(|_| KvError::Malformed)?;
            }
            let locks = owner.locks()?;
            let is_granted = across.acquire(owner, locks, Patience::InTurn);
            if is_granted != Ok(has_voted) {
                return Err(KvError::Malformed);
            }
        }
        across.changing();
        across.is_unsaved = false;
        Ok(across)
    }

    /// The records from which a checkpoint can restore this state.
    fn records(&self) -> Vec<Record> {
        let decisions = self.decisions.iter().flat_map(|decisions| decisions.records());
        let promises = self.participant.records();
        let owners = if mutant!(LocksNotInCheckpoint) { Vec::new() } else { self.owners() };
        let owners = owners.into_iter().map(|owner| Record::LockOwner(owner.record()));
        decisions
            .filter_map(decision_record)
            .chain(promises.into_iter().filter_map(promise_record))
            .chain(owners)
            .collect()
    }

    /// Returns the key-value pairs that a checkpoint must replace or remove in the state engine.
    /// The pairs are in ascending order.
    pub(crate) fn freeze(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        if !std::mem::take(&mut self.is_unsaved) {
            return Vec::new();
        }
        let records = self.records();
        self.records_bytes = size_bytes(&records);
        let records = records.into_iter().map(|record| Some(encode(record)));
        let pairs = (0..).map(key).zip(records);
        let mut pairs: Vec<(Bytes, Option<Bytes>)> = pairs.collect();
        let written = pairs.len() as u32;
        pairs.extend((written..self.stored_records).map(|number| (key(number), None)));
        self.stored_records = written;
        pairs
    }

    /// Adds the state to a checksum.
    pub(crate) fn hash(&self, hasher: &mut Hasher) {
        self.records().into_iter().for_each(|record| hasher.update(&encode(record)));
    }
}

impl Owner {
    fn record(&self) -> LockOwner {
        let client =
            |client: &ProposalId| WaitingClient { node: client.node.0, sequence: client.sequence };
        LockOwner {
            slot: self.slot.0,
            command: self.command.clone(),
            vote: self.vote.as_ref().map(wire::from_vote),
            clients: self.clients.iter().map(client).collect(),
            revoked_keys: self.revoked_keys.clone(),
        }
    }

    fn restore(message: LockOwner) -> Result<Self, KvError> {
        let LockOwner { slot, command, vote, clients, revoked_keys } = message;
        let mut coordinator = NodeId::default();
        let (role, txn) = match command::decode(command.clone())?.operation {
            AnyOperation::Feature(FeatureOperation::TransactionStep(step)) => match step.step {
                Some(Step::Prepare(part)) => {
                    coordinator = NodeId(part.coordinator);
                    (Role::Part, wire::to_txn(part.txn)?)
                }
                Some(Step::Decide(decision)) => (Role::Decision, wire::to_txn(decision.txn)?),
                _ => return Err(KvError::Malformed),
            },
            _ => (Role::Command, Self::id_of_command(Slot(slot))),
        };
        let client = |WaitingClient { node, sequence }| ProposalId { node: NodeId(node), sequence };
        Ok(Self {
            txn,
            role,
            arrival: 0,
            slot: Slot(slot),
            command,
            decoded: None,
            coordinator,
            vote: vote.map(wire::to_vote),
            clients: clients.into_iter().map(client).collect(),
            revoked_keys,
            size_bytes: 0,
        })
    }
}

fn decision_record(record: DecisionRecord) -> Option<Record> {
    Some(match record {
        DecisionRecord::Allotted(epoch) => Record::AllottedEpoch(epoch.0),
        DecisionRecord::Opened { epoch, owner, floor } => {
            Record::OpenedEpoch(CoordinatorEpoch { epoch: epoch.0, owner, floor })
        }
        DecisionRecord::Ended(epoch) => Record::EndedEpoch(epoch.0),
        DecisionRecord::Decided { txn, decision, listeners, floor } => {
            Record::Decided(DecidedTransaction {
                txn: wire::from_txn(txn),
                decision: Some(wire::from_decision(&decision)),
                listeners: wire::from_listeners(&listeners),
                floor: floor.sequence,
            })
        }
        // `Decisions::records` never returns this record.
        DecisionRecord::Forgotten { .. } => return None,
    })
}

fn promise_record(record: ResourceRecord) -> Option<Record> {
    match record {
        ResourceRecord::EpochsFrom(epoch) => Some(Record::EpochsFrom(epoch.0)),
        ResourceRecord::Remembered { epoch, low, finished, .. } => {
            let mut last = 0;
            let step = |sequence: u64| sequence - std::mem::replace(&mut last, sequence);
            let sequences = finished.into_iter().map(step).collect();
            Some(Record::Finished(FinishedTransactions { epoch: epoch.0, low, sequences }))
        }
        // Skip `Prepared`, because the records of the lock owners already contain the prepared
        // parts. A store never has a `ResourceRecord::Finished` or a `ResourceRecord::Alone`.
        ResourceRecord::Prepared { .. }
        | ResourceRecord::Finished { .. }
        | ResourceRecord::Alone { .. } => None,
    }
}

/// The estimated memory of what the records describe. The owners of locks have their own sizes.
fn size_bytes(records: &[Record]) -> usize {
    let sizes = records.iter().map(|record| match record {
        Record::LockOwner(_) => 0,
        Record::Finished(finished) => {
            ITEM_BYTES + finished.sequences.len() * 2 * size_of::<TxnId>()
        }
        other => ITEM_BYTES + other.encoded_len(),
    });
    sizes.sum()
}

fn encode(record: Record) -> Bytes {
    TransactionRecord { record: Some(record) }.encode_to_vec().into()
}

fn key(number: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(5);
    out.put_u8(TRANSACTIONS);
    out.put_u32(number);
    out.freeze()
}
