//! Calls the group that records the outcomes of transactions.

use std::{
    future::ready,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use bytes::Bytes;
use conclave_replica::{CallError, GroupClient};
use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, Epoch, LogError, LogRefusal, Proposal, TxnId, Unfinished,
    Verdict,
};
use serde::de::DeserializeOwned;

use crate::{
    BoxError,
    batch::Batcher,
    decisions::{Command, Query},
    encoding::{decode, encode},
};

/// The highest number of a log. Epochs then stay below 2⁵³, as in the other decision logs.
const NUMBER_MAX: u64 = (1 << 21) - 1;
/// A larger decision is refused as [`LogRefusal::Full`]. Its outcome must also fit into the command
/// for each shard.
const DECISION_BYTES_MAX: usize = 1 << 20;

type Answer<'a, T> = BoxFuture<'a, Result<T, LogError>>;

/// A [`DecisionLog`] that is replicated in a group. It works on any node, with or without a replica
/// of the group. It cannot have its own part in a transaction.
#[derive(Debug)]
pub struct GroupLog {
    batcher: Batcher,
}

impl GroupLog {
    /// Calls a group whose replicas run [`Machine::decision_log`](crate::Machine::decision_log).
    #[must_use]
    pub fn new(group: Arc<dyn GroupClient>) -> Self {
        Self { batcher: Batcher::new(group) }
    }

    async fn ask<T: DeserializeOwned>(&self, command: Bytes) -> Result<T, LogError> {
        match self.batcher.propose(command).await {
            Ok(reply) => Ok(decode::<Result<T, LogRefusal>>(&reply).map_err(unavailable)??),
            Err(CallError::TooLarge) => Err(LogRefusal::Full.into()),
            Err(why) => Err(unavailable(why)),
        }
    }
}

fn unavailable(why: impl Into<BoxError>) -> LogError {
    LogError::Unavailable(why.into())
}

impl DecisionLog for GroupLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> Answer<'a, Epoch> {
        let number = (1 + RandomState::new().hash_one(0) % NUMBER_MAX) as u32;
        let owner = Bytes::copy_from_slice(owner);
        Box::pin(self.ask(encode(&Command::Open { owner, number })))
    }

    fn decide(&self, proposal: Proposal) -> Answer<'_, Decision> {
        let Proposal { txn, floor, listeners, verdict } = proposal;
        let Verdict::Outcome(outcome) = verdict else {
            return Box::pin(ready(Err(LogRefusal::NoOwnPart.into())));
        };
        let command = encode(&Command::Decide { txn, outcome, listeners, floor });
        if command.len() > DECISION_BYTES_MAX {
            return Box::pin(ready(Err(LogRefusal::Full.into())));
        }
        Box::pin(self.ask(command))
    }

    fn resolve(&self, txn: TxnId) -> Answer<'_, Decision> {
        Box::pin(self.ask(encode(&Command::Resolve(txn))))
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> Answer<'_, ()> {
        Box::pin(self.ask(encode(&Command::Forget { txns, floor })))
    }

    fn end(&self, epoch: Epoch) -> Answer<'_, ()> {
        Box::pin(self.ask(encode(&Command::End(epoch))))
    }

    fn unfinished(&self, own: Epoch, after: TxnId, limit: usize) -> Answer<'_, Vec<Unfinished>> {
        let query: Query = (own, after, limit);
        Box::pin(async move {
            let reply = self.batcher.group.read(encode(&query)).await.map_err(unavailable)?;
            decode(&reply).map_err(unavailable)
        })
    }
}
