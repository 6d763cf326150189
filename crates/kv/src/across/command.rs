//! Encodes the steps of transactions across stores as commands for the log.
//!
//! Some commands contain a part of a transaction. Add the name of the user to such a command with
//! [`command::called_by`](crate::command::called_by). The store then checks whether this user has
//! the permissions for the part.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        DecideTransaction, FinishPart, ForgetTransactions, LastAgent, OpenEpoch, PreparePart,
        TransactionStep, decide_transaction, transaction_step::Step,
    },
    etcdserverpb::TxnRequest,
};
use conclave_consensus::NodeId;
use conclave_twopc::{Epoch, Outcome, Patience, Proposal, TxnId, Verdict};
use prost::Message;

use super::wire;
use crate::command::{Revision, encode, field};

fn step(step: Step) -> Bytes {
    encode(Revision::Next, field::TRANSACTION_STEP, &TransactionStep { step: Some(step) })
}

/// Encodes a command that prepares this store's part of a transaction. The store takes the locks of
/// the part and evaluates its comparisons. The store then promises to carry out the outcome,
/// whether it is a commit or an abort. The answer is [`Prepared`](super::Answer::Prepared) or
/// [`Refused`](super::Answer::Refused).
#[must_use]
pub fn prepare(txn: TxnId, part: &TxnRequest, patience: Patience) -> Bytes {
    prepare_for(NodeId::default(), txn, part, patience)
}

/// Like [`prepare`], but also names the node that coordinates the transaction. With this node id,
/// the store's replicas can detect that the coordinator has failed: see
/// [`Reader::parts`](crate::Reader::parts).
#[must_use]
pub fn prepare_for(
    coordinator: NodeId,
    txn: TxnId,
    part: &TxnRequest,
    patience: Patience,
) -> Bytes {
    prepare_encoded(coordinator, txn, part.encode_to_vec().into(), patience)
}

/// Like [`prepare_for`], for a part that is already encoded as a [`TxnRequest`].
#[must_use]
pub fn prepare_encoded(coordinator: NodeId, txn: TxnId, part: Bytes, patience: Patience) -> Bytes {
    step(Step::Prepare(PreparePart {
        txn: wire::from_txn(txn),
        part,
        in_turn: patience == Patience::InTurn,
        coordinator: coordinator.0,
    }))
}

/// Encodes a command that carries out the outcome of a transaction and releases the locks of its
/// part. The answer is [`Finished`](super::Answer::Finished) or
/// [`NotPrepared`](super::Answer::NotPrepared).
#[must_use]
pub fn finish(txn: TxnId, outcome: &Outcome) -> Bytes {
    let outcome = wire::from_outcome(outcome);
    step(Step::Finish(FinishPart { txn: wire::from_txn(txn), outcome }))
}

/// Encodes a command that decides a transaction in this store's log. The answer is
/// [`Decided`](super::Answer::Decided) or [`LogRefused`](super::Answer::LogRefused).
///
/// `own` is the store's own part. It is used only with [`Verdict::LastAgent`], and replaces that
/// verdict's `part` field.
#[must_use]
pub fn decide(proposal: &Proposal, own: Option<&TxnRequest>) -> Bytes {
    decide_encoded(proposal, own.map(TxnRequest::encode_to_vec).unwrap_or_default().into())
}

/// Like [`decide`], for a part that is already encoded as a [`TxnRequest`].
#[must_use]
pub fn decide_encoded(proposal: &Proposal, own: Bytes) -> Bytes {
    use decide_transaction::Verdict as Message;
    let verdict = match &proposal.verdict {
        Verdict::Outcome(outcome) => wire::from_outcome(outcome).map(Message::Outcome),
        Verdict::LastAgent { terms, votes, .. } => Some(Message::LastAgent(LastAgent {
            part: own,
            terms: terms.clone(),
            votes: votes.clone(),
        })),
    };
    step(Step::Decide(DecideTransaction {
        txn: wire::from_txn(proposal.txn),
        floor: wire::from_txn(proposal.floor),
        listeners: wire::from_listeners(&proposal.listeners),
        verdict,
    }))
}

/// Encodes a command that assigns a new epoch to a coordinator, and ends the coordinator's earlier
/// epochs. The answer is [`Epoch`](super::Answer::Epoch) or
/// [`LogRefused`](super::Answer::LogRefused).
///
/// An epoch is a number that the coordinator includes in its transaction ids. The upper bits of the
/// epoch hold `log`, the number that identifies this store's decision log.
#[must_use]
pub fn open_epoch(log: u32, owner: &[u8]) -> Bytes {
    step(Step::OpenEpoch(OpenEpoch { log, owner: Bytes::copy_from_slice(owner) }))
}

/// Encodes a command that ends an epoch. After that, the undecided transactions of the epoch can no
/// longer commit. The answer is [`Done`](super::Answer::Done).
#[must_use]
pub fn end_epoch(epoch: Epoch) -> Bytes {
    step(Step::EndEpoch(epoch.0))
}

/// Encodes a command that asks for the decision about a transaction. If there is no decision yet,
/// this store decides to abort the transaction. The answer is [`Decided`](super::Answer::Decided)
/// or [`LogRefused`](super::Answer::LogRefused).
#[must_use]
pub fn resolve(txn: TxnId) -> Bytes {
    step(Step::Resolve(wire::from_txn(txn).unwrap_or_default()))
}

/// Encodes a command that deletes this store's decisions about the transactions `txns`. Use it
/// after every store has carried out these decisions. The answer is [`Done`](super::Answer::Done).
///
/// The command also raises the *floor* of the epoch `floor.epoch` to `floor.sequence`. The floor is
/// the lowest sequence number that may still need a decision in this epoch. Undecided transactions
/// below the floor can no longer commit. The store deletes a decision only after the floor is above
/// the transaction, or after the epoch has ended.
///
/// Only the epoch's coordinator may raise the floor. Other callers pass the sequence number 0,
/// which has no effect, because the floor never falls.
#[must_use]
pub fn forget(txns: &[TxnId], floor: TxnId) -> Bytes {
    let txns = txns.iter().filter_map(|txn| wire::from_txn(*txn)).collect();
    step(Step::Forget(ForgetTransactions { txns, floor: wire::from_txn(floor) }))
}
