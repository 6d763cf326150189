//! Sells books: each sale takes money from an account and a book from the stock. Either both
//! resources change, or neither of them does.
//!
//! `cargo run -p conclave-commit --example two_resources`

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    future::ready,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_commit::{
    MemoryLog, Options, TransactionManager,
    twopc::{
        BoxFuture, OnePhase, Outcome, Participant, ParticipantError, ParticipantId, Patience,
        Refusal, Transaction, TxnId, Vote,
    },
};

const ACCOUNT: ParticipantId = ParticipantId(1);
const STOCK: ParticipantId = ParticipantId(2);

/// An amount that must not fall below zero. This example keeps it in memory. A real resource
/// writes each change to its disk before it answers.
#[derive(Default)]
struct Resource(Mutex<State>);

#[derive(Default)]
struct State {
    amount: i64,
    /// Changes of prepared transactions. The resource has promised to make each change if its
    /// transaction commits, and to drop the change if its transaction aborts. Each change has the
    /// time of its promise.
    prepared: BTreeMap<TxnId, (i64, Instant)>,
    committed: BTreeSet<TxnId>,
}

impl Resource {
    fn with(amount: i64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { amount, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

impl State {
    fn prepare(&mut self, txn: TxnId, part: &[u8]) -> Result<Vote, ParticipantError> {
        if self.committed.contains(&txn) {
            return Err(Refusal::Late.into());
        }
        let change: i64 = std::str::from_utf8(part)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or(Refusal::Rejected(Bytes::from_static(b"not a number")))?;
        // Other prepared transactions can still commit, so subtract the amounts that they would
        // take.
        let others = self.prepared.iter().filter(|(other, _)| **other != txn);
        let left = self.amount + others.map(|(_, (change, _))| (*change).min(0)).sum::<i64>();
        if left + change < 0 {
            return Err(Refusal::Rejected(format!("only {left} left").into()).into());
        }
        self.prepared.entry(txn).or_insert((change, Instant::now()));
        Ok(Vote::default())
    }

    fn finish(&mut self, txn: TxnId, outcome: &Outcome) -> Result<(), ParticipantError> {
        let change = self.prepared.remove(&txn);
        if let Outcome::Commit(_) = outcome {
            match change {
                Some((change, _)) => self.amount += change,
                None if self.committed.contains(&txn) => {}
                None => return Err(ParticipantError::NotPrepared),
            }
            self.committed.insert(txn);
        }
        Ok(())
    }
}

impl Participant for Resource {
    fn prepare(
        &self,
        txn: TxnId,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>> {
        Box::pin(ready(self.state().prepare(txn, &part)))
    }

    fn finish(
        &self,
        txn: TxnId,
        outcome: Outcome,
        _: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>> {
        Box::pin(ready(self.state().finish(txn, &outcome)))
    }

    /// After a crash, the manager finds the undecided transactions with this method.
    fn in_doubt(
        &self,
        prepared_for: Duration,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<TxnId>, ParticipantError>> {
        let state = self.state();
        let old = state.prepared.iter().filter(|(_, (_, since))| since.elapsed() >= prepared_for);
        Box::pin(ready(Ok(old.map(|(txn, _)| *txn).take(limit).collect())))
    }

    /// The manager calls this method if the transaction has no other participant.
    fn commit_one_phase(
        &self,
        txn: TxnId,
        _: Bytes,
        part: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>> {
        let (mut state, outcome) = (self.state(), Outcome::Commit(Bytes::new()));
        let done = match state.committed.contains(&txn) {
            true => Ok(()),
            false => state.prepare(txn, &part).and_then(|_| state.finish(txn, &outcome)),
        };
        Box::pin(ready(done.map(|()| OnePhase { outcome, value: Bytes::new() })))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (account, stock) = (Resource::with(100), Resource::with(2));
    // This example keeps the decisions in memory. Use `WalLog` to store them on a disk, or
    // `ConclaveLog` to store them on a cluster.
    let manager = TransactionManager::start(Arc::new(MemoryLog::default()), Options::of("shop"));
    manager.register(ACCOUNT, Arc::clone(&account) as _);
    manager.register(STOCK, Arc::clone(&stock) as _);
    manager.recovered().await?;

    for price in [30, 90, 30, 30] {
        let parts = vec![(ACCOUNT, Bytes::from(format!("-{price}"))), (STOCK, Bytes::from("-1"))];
        match manager.commit(Transaction { parts, ..Transaction::default() }).await {
            Ok(_) => println!("sold a book for {price}"),
            Err(error) => println!("no book for {price}: {error}"),
        }
    }
    // `commit` returns as soon as the decision is durable. So wait here until both resources have
    // received the outcome of the last transaction.
    manager.shutdown(Duration::from_secs(5)).await;
    let left = (account.state().amount, stock.state().amount);
    println!("left: {} in the account, {} in stock", left.0, left.1);
    assert_eq!(left, (40, 0));
    Ok(())
}
