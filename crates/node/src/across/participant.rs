//! Connects a store to the transaction manager, either as a participant or as the anchor. The
//! anchor is the store whose log decides the outcome.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::TxnRequest;
use conclave_commit::twopc::{
    BoxFuture, Decision, DecisionLog, Epoch, LogError, LogRefusal, OnePhase, Outcome, Participant,
    ParticipantError, Patience, Proposal, Refusal, TxnId, Unfinished, Verdict, Vote,
};
use conclave_consensus::NodeId;
use conclave_kv::{KvError, across};
use http::HeaderValue;
use prost::{Message as _, encoding::message};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Route, answers::Answers};
use crate::auth::Credentials;

/// A client's part of a transaction, in the form that the transaction manager stores. The record
/// contains everything that the store needs, because the manager may repeat a call after the client
/// has disconnected.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(super) struct PartRecord {
    /// The encoded [`TxnRequest`]. The commands for the store contain these bytes unchanged.
    #[prost(bytes = "bytes", tag = "1")]
    txn: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    token: Option<Bytes>,
    #[prost(string, optional, tag = "3")]
    certificate: Option<String>,
}

impl PartRecord {
    pub(super) fn encode_part(user: &Credentials, txn: &TxnRequest) -> Bytes {
        let (token, certificate) = match user {
            Credentials::Token(token) => (Some(Bytes::copy_from_slice(token.as_bytes())), None),
            Credentials::Certificate(name) => (None, Some(name.to_string())),
            // An anonymous client has no credentials. `Login` and `Member` never occur in a
            // client's request for a transaction.
            Credentials::Anonymous | Credentials::Login(_) | Credentials::Member => (None, None),
        };
        // Encode `txn` directly into its field, so that its values are copied only once.
        let rest = Self { txn: Bytes::new(), token, certificate };
        let mut out = Vec::with_capacity(message::encoded_len(1, txn) + rest.encoded_len());
        message::encode(1, txn, &mut out);
        rest.encode_raw(&mut out);
        out.into()
    }

    fn user(&self) -> Credentials {
        match (&self.token, &self.certificate) {
            // The token comes from a header, so this conversion never fails.
            (Some(token), _) => HeaderValue::from_maybe_shared(token.clone())
                .map_or(Credentials::Anonymous, Credentials::of_token),
            (None, Some(name)) => Credentials::Certificate(name.as_str().into()),
            (None, None) => Credentials::Anonymous,
        }
    }
}

/// A store of the cluster, with or without a replica on this node.
pub(super) struct Store {
    pub(super) id: u64,
    /// The id of this node.
    pub(super) coordinator: NodeId,
    /// Maximum time for one request to the anchor, the store that decides a transaction.
    pub(super) decide_max: Duration,
    pub(super) route: Arc<dyn Route>,
    pub(super) answers: Arc<Answers>,
}

/// Why a command to a store has failed.
enum Failure {
    /// The command had no effect, and cannot have one later.
    Refused(Status),
    /// The command may have been applied.
    Open(Status),
    /// The store no longer exists, and its data is removed. Only the commands of members get this
    /// error.
    Gone,
}

impl Store {
    /// Applies a step of a transaction at this store, on behalf of a user or of the cluster
    /// (`Credentials::Member`).
    async fn apply(&self, user: &Credentials, step: Bytes) -> Result<across::Answer, Failure> {
        read(self.route.apply_step(self.id, user, step).await, user)
    }

    async fn apply_as_member(&self, step: Bytes) -> Result<across::Answer, Failure> {
        self.apply(&Credentials::Member, step).await
    }

    /// Asks this store to decide a transaction and to apply its own part in one step. If the store
    /// does not answer within `decide_max`, the transaction manager asks again. The first request
    /// can still take effect later, and the manager handles this case.
    async fn decide_with_part(
        &self,
        user: &Credentials,
        command: Bytes,
    ) -> Result<across::Answer, Failure> {
        let decided = timeout(self.decide_max, self.route.apply(self.id, user, command)).await;
        read(decided.unwrap_or_else(|_| Err(Status::unavailable("no decision in time"))), user)
    }

    /// Whether this store applies commands now, or is removed. Sends a command without an effect.
    pub(super) async fn probe(&self, epoch: Epoch) -> bool {
        let nothing = across::forget(&[], TxnId { epoch, sequence: 0 });
        let reply = self.route.ask(self.id, nothing).await;
        matches!(read(reply, &Credentials::Member), Ok(_) | Err(Failure::Gone))
    }

    /// Tells the waiting request that the part was refused, and why. `status` comes from the member
    /// that serves the store.
    fn refuse(&self, txn: TxnId, status: Status) -> Refusal {
        self.answers.report(txn, self.id, Err(status));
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
            Err(Failure::Gone) => Ok(()),
            Ok(answer) => Err(ParticipantError::Unavailable(unexpected(&answer))),
            Err(Failure::Refused(status) | Failure::Open(status)) => {
                Err(ParticipantError::Unavailable(status.into()))
            }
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
                self.decide_with_part(&part.user(), command).await
            }
            None => self.apply_as_member(across::decide(&proposal, None)).await,
        };
        match answer {
            Ok(across::Answer::Decided(decision)) => Ok(decision),
            Err(Failure::Refused(status)) => {
                Err(LogRefusal::OwnPart(self.refuse(txn, status)).into())
            }
            answer => Err(log_error(answer)),
        }
    }
}

/// Reads the reply of a store.
fn read(reply: Result<Bytes, Status>, user: &Credentials) -> Result<across::Answer, Failure> {
    let reply = reply.map_err(|status| Failure::of(status, user))?;
    across::Answer::decode(&reply).map_err(|error| match error {
        KvError::Etcd(error) => Failure::Refused(error.into()),
        error => Failure::Open(Status::internal(error.to_string())),
    })
}

impl Failure {
    fn of(status: Status, user: &Credentials) -> Self {
        match status.code() {
            // For a member's command, `NotFound` always means that the data of the store is removed
            // (see `Route::apply`). A user's command can get `NotFound` while the data still
            // exists. In that case, the store's log can still record an abort.
            Code::NotFound if matches!(user, Credentials::Member) => Self::Gone,
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal => Self::Open(status),
            _ => Self::Refused(status),
        }
    }
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

fn unexpected(answer: &across::Answer) -> AnyError {
    format!("an unexpected answer: {answer:?}").into()
}

fn open(error: impl Into<AnyError>) -> LogError {
    LogError::Unavailable(error.into())
}

/// Converts a failure or an unexpected answer of the anchor into an error.
fn log_error(answer: Result<across::Answer, Failure>) -> LogError {
    match answer {
        Ok(across::Answer::LogRefused(why)) => why.into(),
        Ok(answer) => open(unexpected(&answer)),
        // The anchor's data is removed, so the anchor can no longer commit transactions.
        Err(Failure::Gone) => LogRefusal::EpochEnded.into(),
        Err(Failure::Refused(status) | Failure::Open(status)) => open(status),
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
            let command =
                across::prepare_encoded(self.coordinator, txn, part.txn.clone(), patience);
            match self.apply(&part.user(), command).await {
                Ok(across::Answer::Prepared(vote)) => Ok(vote),
                Ok(across::Answer::Refused(why)) => Err(why.into()),
                Ok(answer) => Err(ParticipantError::Unavailable(unexpected(&answer))),
                Err(Failure::Refused(status)) => Err(self.refuse(txn, status).into()),
                Err(Failure::Open(status)) => Err(ParticipantError::Unavailable(status.into())),
                // Unreachable: only commands of members get `Gone`, and a part of a transaction is
                // always a user's command.
                Err(Failure::Gone) => Err(Refusal::Late.into()),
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
            let reply = self.route.ask(self.id, across::resolve(txn)).await;
            match read(reply, &Credentials::Member) {
                Ok(across::Answer::Decided(decision)) => Ok(decision),
                // The store's data is removed. That happens only after all commits of the store are
                // finished. This transaction is still unfinished, so it was not committed. The
                // exception is a store that has lost its quorum forever, with all its decisions.
                Err(Failure::Gone) => Ok(Decision { outcome: Outcome::Abort, own: None }),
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
                Ok(across::Answer::Done) | Err(Failure::Gone) => Ok(()),
                answer => Err(log_error(answer)),
            }
        })
    }

    /// Always returns an empty list: a transaction manager does not take over the commits of a lost
    /// coordinator. The leader of the deciding store finishes them instead (see
    /// [`recovery`](super::recovery)).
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
pub(super) fn log_of(store: u64) -> u32 {
    u32::try_from(store).unwrap_or(u32::MAX)
}
