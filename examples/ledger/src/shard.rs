//! A shard keeps accounts, and takes part in transfers.
//!
//! The coordinator can repeat a request, and a request can arrive late. The key `vote/TXN` has
//! the answer to each further request to prepare. `promise/TXN` exists until the outcome arrives.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use conclave_storage::Map;
use conclave_twopc::{
    BoxFuture, OnePhase, Outcome, Participant, ParticipantError, Patience, Refusal, TxnId, Vote,
};
use serde::{Deserialize, Serialize};

use crate::{
    Error, PAUSE,
    node::{Group, decode, encode, load},
};

/// The amount to add to each account.
pub(crate) type Changes = BTreeMap<String, i64>;
type Reply = Result<(), Refusal>;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
    is_locked: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Promise {
    txn: TxnId,
    changes: Bytes,
    /// The time is part of the command, because `apply` must not read a clock.
    since: SystemTime,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Prepare(Promise),
    Finish(TxnId, Outcome),
    /// Both phases, for a transfer within this shard.
    Commit(Promise),
}

const COMMIT: Outcome = Outcome::Commit(Bytes::new());

pub(crate) fn apply(map: &mut Map, command: Command) -> Result<Bytes, Error> {
    let (txn, reply) = match command {
        Command::Prepare(promise) => (promise.txn, prepare(map, &promise)?),
        Command::Finish(txn, outcome) => {
            finish(map, txn, &outcome)?;
            (txn, Err(Refusal::Late))
        }
        Command::Commit(promise) => {
            let reply = prepare(map, &promise)?;
            finish(map, promise.txn, &COMMIT)?;
            (promise.txn, reply)
        }
    };
    map.put(format!("vote/{txn}"), encode(&reply))?;
    Ok(encode(&reply))
}

fn account(map: &Map, name: &str) -> Result<Account, Error> {
    Ok(load(map, &format!("account/{name}"))?.unwrap_or_default())
}

fn prepare(map: &mut Map, promise: &Promise) -> Result<Reply, Error> {
    if let Some(vote) = load(map, &format!("vote/{}", promise.txn))? {
        return Ok(vote);
    }
    let mut locked = Vec::new();
    for (name, change) in decode::<Changes>(&promise.changes)? {
        let Account { balance, is_locked } = account(map, &name)?;
        if is_locked {
            return Ok(Err(Refusal::Conflict));
        }
        if balance.checked_add(change).is_none_or(|after| after < 0 && name != "bank") {
            return Ok(Err(Refusal::Rejected(format!("{name} has {balance}").into())));
        }
        locked.push((format!("account/{name}"), Account { balance, is_locked: true }));
    }
    locked.iter().try_for_each(|(key, account)| map.put(key, encode(account)))?;
    map.put(format!("promise/{}", promise.txn), encode(promise))?;
    Ok(Ok(()))
}

fn finish(map: &mut Map, txn: TxnId, outcome: &Outcome) -> Result<(), Error> {
    let key = format!("promise/{txn}");
    let Some(promise) = load::<Promise>(map, &key)? else { return Ok(()) };
    for (name, change) in decode::<Changes>(&promise.changes)? {
        let balance = account(map, &name)?.balance + if *outcome == COMMIT { change } else { 0 };
        map.put(format!("account/{name}"), encode(&Account { balance, is_locked: false }))?;
    }
    map.remove(key);
    Ok(())
}

pub(crate) struct Shard(pub(crate) Group);

type Answer<'a, T> = BoxFuture<'a, Result<T, ParticipantError>>;

impl Shard {
    /// Waits while the account is locked, because its transfer may already be acknowledged.
    pub(crate) async fn balance(&self, name: &str) -> Result<i64, Error> {
        loop {
            match self.0.read(|map| account(map, name)).await? {
                Account { balance, is_locked: false } => return Ok(balance),
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    async fn run(&self, command: Command) -> Result<Reply, ParticipantError> {
        self.0.propose(encode(&command)).await.map_err(ParticipantError::Unavailable)
    }
}

impl Participant for Shard {
    fn prepare(&self, txn: TxnId, changes: Bytes, _: Patience) -> Answer<'_, Vote> {
        let vote = self.run(Command::Prepare(Promise { txn, changes, since: SystemTime::now() }));
        Box::pin(async { Ok(vote.await?.map(|()| Vote::default())?) })
    }

    fn finish(&self, txn: TxnId, outcome: Outcome, _: Bytes) -> Answer<'_, ()> {
        Box::pin(async move { self.run(Command::Finish(txn, outcome)).await.map(drop) })
    }

    fn commit_one_phase(
        &self,
        txn: TxnId,
        _: Bytes,
        changes: Bytes,
        _: Patience,
    ) -> Answer<'_, OnePhase> {
        let vote = self.run(Command::Commit(Promise { txn, changes, since: SystemTime::now() }));
        Box::pin(async {
            Ok(vote.await?.map(|()| OnePhase { outcome: COMMIT, value: "".into() })?)
        })
    }

    fn in_doubt(&self, age_min: Duration, limit: usize) -> Answer<'_, Vec<TxnId>> {
        let list = self.0.read(move |map| {
            let mut old = Vec::new();
            for (_, promise) in map.list("promise/")? {
                let Promise { txn, since, .. } = decode(&promise)?;
                if since.elapsed().unwrap_or_default() >= age_min && old.len() < limit {
                    old.push(txn);
                }
            }
            Ok(old)
        });
        Box::pin(async { list.await.map_err(ParticipantError::Unavailable) })
    }
}
