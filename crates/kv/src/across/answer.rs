//! The answers to the steps of transactions.

use bytes::{BufMut, Bytes, BytesMut};
use conclave_api::{
    conclave::kv::v1::{TransactionAnswer, transaction_answer},
    etcdserverpb::TxnResponse,
};
use conclave_twopc::{Decision, Epoch, LogRefusal, Refusal, Vote};
use prost::Message;

use super::wire;
use crate::command::{KvError, Reply, TAG_TRANSACTION};

/// The answer of a store to a step of a transaction.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Answer {
    /// The store has prepared its part of the transaction. Contains the store's vote.
    Prepared(Vote),
    /// The store has not prepared its part of the transaction, and holds no locks for it. The
    /// function [`rejection`](super::rejection) decodes the reason of [`Refusal::Rejected`].
    Refused(Refusal),
    /// The store has carried out the commit or the abort. The value is the response of the store's
    /// part. It is `None` after an abort, if an earlier request has already finished the
    /// transaction, or if the response [is too large](super#limits).
    Finished(Option<TxnResponse>),
    /// The store got the outcome "commit", but it has not prepared a part of this transaction.
    NotPrepared,
    /// The recorded decision. [`Decision::own`] contains:
    ///
    /// - after a commit, the encoded `TxnResponse` of the store's own part,
    /// - after an abort, the value of the store's vote.
    ///
    /// A repeated request gets the same decision. But if the `TxnResponse` exceeds
    /// [`ANSWER_BYTES_MAX`](crate::ANSWER_BYTES_MAX), the repeated answer omits the responses of
    /// the individual operations. The first answer omits them if they [are too
    /// large](super#limits).
    Decided(Decision),
    /// The decision log has refused the request, and has recorded nothing. Contains the reason.
    LogRefused(LogRefusal),
    /// The decision log has assigned this epoch to the coordinator.
    Epoch(Epoch),
    /// The store has carried out the requested step of the commit protocol, and this step has no
    /// result.
    Done,
}

impl Answer {
    /// Decodes the reply to a command that the module [`across`](super) has encoded.
    ///
    /// # Errors
    /// `NotCapable` if the group's [feature level](crate::feature) is too low.
    /// [`KvError::Malformed`] if the reply cannot be decoded.
    pub fn decode(reply: &Bytes) -> Result<Self, KvError> {
        use transaction_answer::Answer as Kind;
        let Some((&TAG_TRANSACTION, _)) = reply.split_first() else {
            return Err(Reply::decode(reply.clone()).err().unwrap_or(KvError::Malformed));
        };
        let malformed = |_| KvError::Malformed;
        let message = TransactionAnswer::decode(reply.slice(1..)).map_err(malformed)?;
        Ok(match message.answer.ok_or(KvError::Malformed)? {
            Kind::Prepared(vote) => Self::Prepared(wire::to_vote(vote)),
            Kind::Refused(refusal) => Self::Refused(wire::to_refusal(refusal)?),
            Kind::Finished(response) if response.is_empty() => Self::Finished(None),
            Kind::Finished(response) => {
                Self::Finished(Some(TxnResponse::decode(response).map_err(malformed)?))
            }
            Kind::NotPrepared(_) => Self::NotPrepared,
            Kind::Decided(decision) => Self::Decided(wire::to_decision(decision)?),
            Kind::Undecided(refusal) => Self::LogRefused(wire::to_log_refusal(refusal)?),
            Kind::Epoch(epoch) => Self::Epoch(Epoch(epoch)),
            Kind::Done(_) => Self::Done,
        })
    }

    pub(super) fn encode(&self) -> Bytes {
        use transaction_answer::Answer as Kind;
        let answer = Some(match self {
            Self::Prepared(vote) => Kind::Prepared(wire::from_vote(vote)),
            Self::Refused(refusal) => Kind::Refused(wire::from_refusal(refusal)),
            // Empty bytes stand for `None`. This is unambiguous, because a real response always has
            // a header.
            Self::Finished(response) => Kind::Finished(
                response.as_ref().map(TxnResponse::encode_to_vec).unwrap_or_default().into(),
            ),
            Self::NotPrepared => Kind::NotPrepared(true),
            Self::Decided(decision) => Kind::Decided(wire::from_decision(decision)),
            Self::LogRefused(refusal) => Kind::Undecided(wire::from_log_refusal(refusal)),
            Self::Epoch(epoch) => Kind::Epoch(epoch.0),
            Self::Done => Kind::Done(true),
        });
        let message = TransactionAnswer { answer };
        let mut out = BytesMut::with_capacity(1 + message.encoded_len());
        out.put_u8(TAG_TRANSACTION);
        message.encode_raw(&mut out);
        out.freeze()
    }
}
