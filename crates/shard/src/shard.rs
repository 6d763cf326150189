//! Calls the group of a shard, as a participant of two-phase commit.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_replica::{CallError, GroupClient};
use conclave_twopc::{
    BoxFuture, OnePhase, Outcome, Participant, ParticipantError, Patience, Refusal, Reply, Request,
    TxnId, Vote,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::{
    BoxError,
    batch::Batcher,
    encoding::{decode, encode},
    resource::rejection,
    votes::Query,
};

/// How long a read waits for locks. Recovery frees the locks of a dead coordinator sooner.
const READ_PATIENCE: Duration = Duration::from_secs(10);
const READ_PAUSE_MIN: Duration = Duration::from_millis(1);
const READ_PAUSE_MAX: Duration = Duration::from_millis(100);

type Answer<'a, T> = BoxFuture<'a, Result<T, ParticipantError>>;

/// A [`Participant`] whose data, locks and votes are replicated in a group. It works on any node,
/// with or without a replica of the group.
#[derive(Debug)]
pub struct Shard {
    batcher: Batcher,
    /// When this value first saw each prepared transaction. The replicas read no clock, and the
    /// clocks of two nodes are never compared.
    first_seen: Mutex<BTreeMap<TxnId, Instant>>,
}

impl Shard {
    /// Calls a group whose replicas run [`Machine::shard`](crate::Machine::shard).
    #[must_use]
    pub fn new(group: Arc<dyn GroupClient>) -> Self {
        Self { batcher: Batcher::new(group), first_seen: Mutex::default() }
    }

    /// Runs a part that changes nothing, and returns its result. The read adds no entry to the log,
    /// and sees each transaction that was acknowledged before the call.
    ///
    /// The read waits while a transaction has locked one of its keys for writing, but it does not
    /// join the queue. Read keys that are nearly always locked in a transaction with
    /// [`Patience::InTurn`].
    ///
    /// # Errors
    /// [`Refusal::Rejected`] if the part fails, changes a key, or has more than 8 MiB.
    /// [`Refusal::Conflict`] if a key is still locked after 10 s.
    /// [`ParticipantError::Unavailable`] if the group does not answer.
    pub async fn read(&self, part: Bytes) -> Result<Bytes, ParticipantError> {
        let query = Query::Read(part);
        let deadline = Instant::now() + READ_PATIENCE;
        let mut pause = READ_PAUSE_MIN;
        loop {
            match self.query::<Result<Bytes, Refusal>>(&query).await? {
                Err(Refusal::Conflict) if Instant::now() < deadline => sleep(pause).await,
                result => return Ok(result?),
            }
            pause = READ_PAUSE_MAX.min(2 * pause);
        }
    }

    async fn query<T: DeserializeOwned>(&self, query: &Query) -> Result<T, ParticipantError> {
        let reply = self.batcher.group.read(encode(query)).await.map_err(call_failure)?;
        decode(&reply).map_err(unavailable)
    }

    async fn ask(&self, txn: TxnId, request: Request) -> Result<Reply, ParticipantError> {
        let command = encode(&(txn, &request));
        let reply = match request {
            // A part that waits for locks would hold back the replies of its whole batch.
            Request::Prepare { patience: Patience::InTurn, .. }
            | Request::CommitOnePhase { patience: Patience::InTurn, .. } => {
                self.batcher.group.propose(command).await
            }
            _ => self.batcher.propose(command).await,
        };
        decode(&reply.map_err(call_failure)?).map_err(unavailable)
    }
}

fn call_failure(why: CallError) -> ParticipantError {
    match why {
        // The caller must not repeat the request, because it can never succeed.
        CallError::TooLarge => rejection(why).into(),
        _ => unavailable(why),
    }
}

fn unavailable(why: impl Into<BoxError>) -> ParticipantError {
    ParticipantError::Unavailable(why.into())
}

fn failure(reply: Reply) -> ParticipantError {
    match reply {
        Reply::Refused(why) => why.into(),
        Reply::NotPrepared => ParticipantError::NotPrepared,
        _ => unavailable("the reply of the shard belongs to another kind of request"),
    }
}

impl Participant for Shard {
    fn prepare(&self, txn: TxnId, part: Bytes, patience: Patience) -> Answer<'_, Vote> {
        Box::pin(async move {
            match self.ask(txn, Request::Prepare { part, patience }).await? {
                Reply::Prepared(vote) => Ok(vote),
                other => Err(failure(other)),
            }
        })
    }

    fn finish(&self, txn: TxnId, outcome: Outcome, receipt: Bytes) -> Answer<'_, ()> {
        Box::pin(async move {
            match self.ask(txn, Request::Finish { outcome, receipt }).await? {
                Reply::Finished => Ok(()),
                other => Err(failure(other)),
            }
        })
    }

    fn commit_one_phase(
        &self,
        txn: TxnId,
        terms: Bytes,
        part: Bytes,
        patience: Patience,
    ) -> Answer<'_, OnePhase> {
        Box::pin(async move {
            match self.ask(txn, Request::CommitOnePhase { terms, part, patience }).await? {
                Reply::Alone(result) => Ok(result),
                other => Err(failure(other)),
            }
        })
    }

    /// The age of a transaction counts from the first call of this method that has found it.
    fn in_doubt(&self, prepared_for: Duration, limit: usize) -> Answer<'_, Vec<TxnId>> {
        Box::pin(async move {
            let prepared: Vec<TxnId> = self.query(&Query::Prepared).await?;
            let now = Instant::now();
            let mut first_seen = self.first_seen.lock();
            let seen = |txn| (txn, first_seen.get(&txn).copied().unwrap_or(now));
            *first_seen = prepared.into_iter().map(seen).collect();
            let old = first_seen.iter().filter(|(_, seen)| now - **seen >= prepared_for);
            Ok(old.map(|(txn, _)| *txn).take(limit).collect())
        })
    }
}
