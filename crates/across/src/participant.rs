//! Connects a store to the transaction manager, either as a participant or as the anchor. The
//! anchor is the store whose log decides the outcome.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use conclave_api::etcdserverpb::TxnRequest;
use conclave_commit::twopc::{
    BoxFuture, Decision, DecisionLog, Epoch, LogError, LogRefusal, OnePhase, Outcome, Participant,
    ParticipantError, Patience, Proposal, Refusal, TxnId, Unfinished, Verdict, Vote,
};
use conclave_kv::{KvError, across};
use prost::{Message as _, encoding::message};

use crate::{CallError, Reason, Sender, answers::Answers, route::Route};

/// A client's part of a transaction, in the form that the transaction manager stores. The record
/// contains everything that the store needs, because the manager may repeat a call after the client
/// has disconnected.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct PartRecord {
    /// The encoded [`TxnRequest`]. The commands for the store contain these bytes unchanged.
    #[prost(bytes = "bytes", tag = "1")]
    txn: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    token: Option<Bytes>,
    #[prost(string, optional, tag = "3")]
    certificate: Option<String>,
    #[prost(bool, tag = "4")]
    of_member: bool,
}

impl PartRecord {
    pub(crate) fn encode_part(sender: &Sender, txn: &TxnRequest) -> Bytes {
        let (token, certificate) = match sender {
            Sender::Token(token) => (Some(token.clone()), None),
            Sender::Certificate(name) => (None, Some(name.to_string())),
            Sender::Anonymous | Sender::Member => (None, None),
        };
        // Encode `txn` directly into its field, so that its values are copied only once.
        let rest =
            Self { txn: Bytes::new(), token, certificate, of_member: *sender == Sender::Member };
        let mut out = Vec::with_capacity(message::encoded_len(1, txn) + rest.encoded_len());
        message::encode(1, txn, &mut out);
        rest.encode_raw(&mut out);
        out.into()
    }

    fn sender(&self) -> Sender {
        match (&self.token, &self.certificate) {
            (Some(token), _) => Sender::Token(token.clone()),
            (None, Some(name)) => Sender::Certificate(name.as_str().into()),
            (None, None) if self.of_member => Sender::Member,
            (None, None) => Sender::Anonymous,
        }
    }
}

/// A store of the cluster, with or without a replica on this node.
pub(crate) struct Store {
    pub(crate) id: u64,
    pub(crate) route: Arc<Route>,
    pub(crate) answers: Arc<Answers>,
}

impl Store {
    /// Applies a step of a transaction at this store.
    async fn apply(&self, sender: &Sender, step: Bytes) -> Result<across::Answer, CallError> {
        read(self.route.apply_step(self.id, sender, step).await?)
    }

    async fn apply_as_member(&self, step: Bytes) -> Result<across::Answer, CallError> {
        self.apply(&Sender::Member, step).await
    }

    /// Whether this store applies commands now, or is removed. Sends a command without an effect.
    pub(crate) async fn probe(&self, epoch: Epoch) -> bool {
        let nothing = across::forget(&[], TxnId { epoch, sequence: 0 });
        let answer = self.route.ask(self.id, nothing).await.and_then(read);
        matches!(answer, Ok(_) | Err(CallError::Removed))
    }

    /// Tells the waiting request why the part has not reached this store.
    fn refuse(&self, txn: TxnId, why: CallError) -> Refusal {
        self.answers.report(txn, self.id, Err(why));
        Refusal::Rejected(Bytes::new())
    }

    async fn carry_out(&self, txn: TxnId, outcome: &Outcome) -> Result<(), ParticipantError> {
        match self.apply_as_member(across::finish(txn, outcome)).await {
            Ok(across::Answer::Finished(response)) => {
                // Only the first command that finishes a committed part returns a response.
                if let Some(response) = response {
                    self.answers.report(txn, self.id, Ok(response));
                }
                Ok(())
            }
            Ok(across::Answer::NotPrepared) => Err(ParticipantError::NotPrepared),
            // A store whose data is removed has no locks and nothing to change.
            Err(CallError::Removed) => Ok(()),
            Ok(answer) => Err(ParticipantError::Unavailable(unexpected(&answer))),
            Err(why) => Err(ParticipantError::Unavailable(why.into())),
        }
    }

    async fn record(&self, proposal: Proposal) -> Result<Decision, LogError> {
        let Proposal { txn, verdict, .. } = &proposal;
        let (txn, part) = (
            *txn,
            match verdict {
                Verdict::LastAgent { part, .. } => {
                    Some(PartRecord::decode(part.clone()).map_err(open)?)
                }
                Verdict::Outcome(_) => None,
            },
        );
        let answer = match &part {
            Some(part) => {
                let command = across::decide_encoded(&proposal, part.txn.clone());
                self.route.decide(self.id, &part.sender(), command).await.and_then(read)
            }
            None => self.apply_as_member(across::decide(&proposal, None)).await,
        };
        match answer {
            Ok(across::Answer::Decided(decision)) => Ok(decision),
            Err(CallError::Removed) if part.is_none() => Err(log_error(answer)),
            Err(why) if !why.is_open() => Err(LogRefusal::OwnPart(self.refuse(txn, why)).into()),
            answer => Err(log_error(answer)),
        }
    }
}

/// Reads the reply of a store.
fn read(reply: Bytes) -> Result<across::Answer, CallError> {
    across::Answer::decode(&reply).map_err(|error| match error {
        KvError::Etcd(error) => CallError::Refused(error.into()),
        error => CallError::Open(error.into()),
    })
}

fn unexpected(answer: &across::Answer) -> Reason {
    format!("an unexpected answer: {answer:?}").into()
}

fn open(error: impl Into<Reason>) -> LogError {
    LogError::Unavailable(error.into())
}

/// Converts a failure or an unexpected answer of the anchor into an error.
fn log_error(answer: Result<across::Answer, CallError>) -> LogError {
    match answer {
        Ok(across::Answer::LogRefused(why)) => why.into(),
        Ok(answer) => open(unexpected(&answer)),
        // The anchor's data is removed, so the anchor can no longer commit transactions.
        Err(CallError::Removed) => LogRefusal::EpochEnded.into(),
        Err(why) => open(why),
    }
}

impl Participant for Store {
    fn prepare(
        &self,
        txn: TxnId,
        part: Bytes,
        patience: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>> {
        Box::pin(async move {
            let part = PartRecord::decode(part)
                .map_err(|error| ParticipantError::Unavailable(error.into()))?;
            let coordinator = self.route.config.member;
            let command = across::prepare_encoded(coordinator, txn, part.txn.clone(), patience);
            match self.apply(&part.sender(), command).await {
                Ok(across::Answer::Prepared(vote)) => Ok(vote),
                Ok(across::Answer::Refused(why)) => Err(why.into()),
                Ok(answer) => Err(ParticipantError::Unavailable(unexpected(&answer))),
                Err(why) if why.is_open() => Err(ParticipantError::Unavailable(why.into())),
                Err(why) => Err(self.refuse(txn, why).into()),
            }
        })
    }

    fn finish(
        &self,
        txn: TxnId,
        outcome: Outcome,
        _receipt: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>> {
        Box::pin(async move { self.carry_out(txn, &outcome).await })
    }

    /// Never called. The manager uses one-phase commit only for a transaction with a single store.
    /// Here, every transaction also has a second store, the anchor, which decides the outcome.
    fn commit_one_phase(
        &self,
        _: TxnId,
        _: Bytes,
        _: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>> {
        Box::pin(ready(Err(Refusal::Late.into())))
    }
}

impl DecisionLog for Store {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        Box::pin(async move {
            match self.apply_as_member(across::open_epoch(log_of(self.id), owner)).await {
                Ok(across::Answer::Epoch(epoch)) => Ok(epoch),
                answer => Err(log_error(answer)),
            }
        })
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(self.record(proposal))
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        Box::pin(async move {
            match self.route.ask(self.id, across::resolve(txn)).await.and_then(read) {
                Ok(across::Answer::Decided(decision)) => Ok(decision),
                // The store's data is removed. That happens only after all commits of the store are
                // finished. This transaction is still unfinished, so it was not committed. The
                // exception is a store that has lost its quorum forever, with all its decisions.
                Err(CallError::Removed) => Ok(Decision { outcome: Outcome::Abort, own: None }),
                answer => Err(log_error(answer)),
            }
        })
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            match self.apply_as_member(across::forget(&txns, floor)).await {
                Ok(across::Answer::Done) => Ok(()),
                answer => Err(log_error(answer)),
            }
        })
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        Box::pin(async move {
            match self.apply_as_member(across::end_epoch(epoch)).await {
                Ok(across::Answer::Done) | Err(CallError::Removed) => Ok(()),
                answer => Err(log_error(answer)),
            }
        })
    }

    /// Always returns an empty list: a transaction manager does not take over the commits of a lost
    /// coordinator. The leader of the deciding store finishes them instead (see
    /// [`recovery`](crate::recovery)).
    fn unfinished(
        &self,
        _: Epoch,
        _: TxnId,
        _: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        Box::pin(ready(Ok(Vec::new())))
    }
}

/// Converts the store id of an anchor to a log number. Each `TxnId` contains the log number of its
/// anchor. Store ids fit into 32 bits, because the catalog assigns them consecutively.
fn log_of(store: u64) -> u32 {
    u32::try_from(store).unwrap_or(u32::MAX)
}
