//! The decisions of two-phase commit, in a replicated group. They outlive their coordinator.

use bytes::Bytes;
use conclave_storage::Map;
use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, Decisions, DecisionsConfig, Epoch, Listener, LogError,
    LogRefusal, Outcome, Proposal, Recorded, TxnId, Unfinished, Verdict,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    Error,
    node::{Group, encode, load},
};

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Open(Vec<u8>),
    Decide(TxnId, Outcome, Vec<Listener>, TxnId),
    Resolve(TxnId),
    Forget(Vec<TxnId>, TxnId),
    End(Epoch),
}

/// One key is enough, because the log forgets each finished transaction.
fn decisions(map: &Map) -> Result<Decisions, Error> {
    let mut decisions = Decisions::new(DecisionsConfig::default());
    load::<Vec<_>>(map, "decisions")?.iter().flatten().for_each(|record| decisions.replay(record));
    Ok(decisions)
}

pub(crate) fn apply(map: &mut Map, command: Command) -> Result<Bytes, Error> {
    fn reply(result: Result<Recorded<impl Serialize>, LogRefusal>) -> Bytes {
        encode(&result.map(|recorded| recorded.answer))
    }
    let mut log = decisions(map)?;
    let reply = match command {
        Command::Open(owner) => reply(log.open(&owner)),
        Command::Decide(txn, outcome, listeners, floor) => {
            reply(log.decide(txn, Decision { outcome, own: None }, listeners, floor))
        }
        Command::Resolve(txn) => reply(log.resolve(txn)),
        Command::Forget(txns, floor) => reply(Ok(log.forget(txns, floor))),
        Command::End(epoch) => reply(Ok(log.end(epoch))),
    };
    map.put("decisions", encode(&log.records()))?;
    Ok(reply)
}

pub(crate) struct ReplicatedLog(pub(crate) Group);

type Answer<'a, T> = BoxFuture<'a, Result<T, LogError>>;

impl ReplicatedLog {
    async fn run<T: DeserializeOwned>(&self, command: Command) -> Result<T, LogError> {
        let reply = self.0.propose::<Result<T, LogRefusal>>(encode(&command)).await;
        Ok(reply.map_err(LogError::Unavailable)??)
    }
}

impl DecisionLog for ReplicatedLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> Answer<'a, Epoch> {
        Box::pin(self.run(Command::Open(owner.to_vec())))
    }

    fn decide(
        &self,
        Proposal { txn, floor, listeners, verdict }: Proposal,
    ) -> Answer<'_, Decision> {
        let Verdict::Outcome(outcome) = verdict else {
            return Box::pin(async { Err(LogRefusal::NoOwnPart.into()) });
        };
        Box::pin(self.run(Command::Decide(txn, outcome, listeners, floor)))
    }

    fn resolve(&self, txn: TxnId) -> Answer<'_, Decision> {
        Box::pin(self.run(Command::Resolve(txn)))
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> Answer<'_, ()> {
        Box::pin(self.run(Command::Forget(txns, floor)))
    }

    fn end(&self, epoch: Epoch) -> Answer<'_, ()> {
        Box::pin(self.run(Command::End(epoch)))
    }

    fn unfinished(&self, own: Epoch, after: TxnId, limit: usize) -> Answer<'_, Vec<Unfinished>> {
        let list = self.0.read(move |map| Ok(decisions(map)?.unfinished(own, after, limit)));
        Box::pin(async { list.await.map_err(LogError::Unavailable) })
    }
}
