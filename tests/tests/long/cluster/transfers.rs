//! Moves money between two stores on different engines, while the nodes that carry out the
//! transactions are killed. At the same time, other clients use [lists](super::lists) in the same
//! stores.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{
    Client, Compare, Get, Is, KeyValue, Keys, MultiTxn, MultiTxnError, Put, Txn,
};
use conclave_sim::rng::Rng;
use conclave_tests::{
    access::{NAMELESS, PASSWORD, USER},
    trial::{Setup, Trial},
};
use futures::future::try_join_all;
use testbed::until;
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{lists::Lists, pause};

/// The stores with their engines. The store with the highest id records the outcome of a
/// transaction; here this is the second store.
pub(super) const STORES: [(&str, &str); 2] = [("eu", "raft"), ("us", "paxos")];
/// Number of accounts in each store.
const ACCOUNTS: u64 = 10;
/// The initial balance of each account.
const BALANCE: i64 = 1_000;
const TELLERS: u64 = 8;
const LIST_CLIENTS: u64 = 6;
/// Number of transfers that must be acknowledged before the next step of the test.
const STEP: usize = 30;
/// Maximum time until a client gets an answer, even if the answer is an error.
const PATIENCE: Duration = Duration::from_secs(20);
/// For each transfer, both stores get a *receipt*: a key with this prefix.
const RECEIPTS: &str = "receipt/";

/// Clients that move money until `stop` is true.
pub(super) struct Bank {
    /// The handles of the two stores.
    stores: [Client; 2],
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    /// The tasks that transfer money. Each returns the receipt keys of its acknowledged transfers.
    tellers: Vec<JoinHandle<Result<Vec<String>>>>,
    /// The task that reads all accounts again and again. It returns the number of these reads.
    auditor: JoinHandle<Result<usize>>,
}

fn balance(kv: &KeyValue) -> Result<i64> {
    Ok(std::str::from_utf8(&kv.value)?.parse()?)
}

/// The result of a transaction. `None` if the outcome is unknown, or if the transaction failed and
/// can be retried.
fn outcome<T>(result: Result<T, MultiTxnError>) -> Result<Option<T>> {
    match result {
        Ok(answer) => Ok(Some(answer)),
        // Another transaction has the locks, or the stores have no leader.
        Err(MultiTxnError::Request(_)) => Ok(None),
        Err(error) => bail!("{error:?}"),
    }
}

/// Moves money between random accounts.
async fn move_money(
    stores: [Client; 2],
    teller: u64,
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) -> Result<Vec<String>> {
    let (mut random, mut receipts) = (Rng::new(teller), Vec::new());
    'transfers: for number in 0_u64.. {
        if stop.load(Relaxed) {
            break;
        }
        let receipt = format!("{RECEIPTS}{teller}-{number}");
        let amount = random.below(20) as i64 - 10;
        let mut transfer = MultiTxn::new();
        for (store, change) in stores.iter().zip([amount, -amount]) {
            let account = format!("account/{}", random.below(ACCOUNTS));
            let found = timeout(PATIENCE, store.get(account.clone())).await;
            let Ok(found) = found.context("a read hangs")? else { continue 'transfers };
            let found = found.context("an account")?;
            let part = Txn::new()
                .when(Compare::mod_revision(account.clone(), Is::Equal, found.mod_revision))
                .then(Put::new(account, (balance(&found)? + change).to_string()))
                .then(Put::new(receipt.clone(), "moved"));
            transfer = transfer.part(store, part);
        }
        let answer = timeout(PATIENCE, transfer.run()).await.context("a transfer hangs")?;
        if outcome(answer)?.is_some_and(|answer| answer.succeeded) {
            receipts.push(receipt);
            acknowledged.fetch_add(1, Relaxed);
        }
    }
    Ok(receipts)
}

/// Reads all accounts in one transaction. Returns `None` if there was no answer.
async fn audit(stores: &[Client; 2]) -> Result<Option<i64>> {
    let read = || Txn::new().then(Get::new(Keys::prefix("account/")));
    let all = stores.iter().fold(MultiTxn::new(), |all, store| all.part(store, read()));
    let answer = timeout(PATIENCE, all.run()).await.context("an audit hangs")?;
    let Some(answer) = outcome(answer)? else { return Ok(None) };
    let mut sum = 0;
    for part in &answer.parts {
        for account in &part.found(0)?.kvs {
            sum += balance(account)?;
        }
    }
    Ok(Some(sum))
}

async fn audit_often(stores: [Client; 2], stop: Arc<AtomicBool>) -> Result<usize> {
    let mut audits = 0;
    while !stop.load(Relaxed) {
        if let Some(sum) = audit(&stores).await? {
            ensure!(sum == TOTAL, "the sum is {sum} after {audits} audits");
            audits += 1;
        }
        pause(0.05).await;
    }
    Ok(audits)
}

const TOTAL: i64 = 2 * ACCOUNTS as i64 * BALANCE;

/// Connects a client to both stores. The clients prefer the nodes in turn, so that every node
/// coordinates transactions. Each node gets clients with a certificate and with a password.
fn connect(trial: &Trial, number: u64) -> Result<[Client; 2]> {
    let mut endpoints = trial.endpoints();
    endpoints.rotate_left(number as usize % trial.ports().len());
    let client = if (number as usize) < trial.ports().len() {
        trial.client_of(endpoints, USER)?
    } else {
        trial.client_of(endpoints, NAMELESS)?.as_user(USER, PASSWORD)
    };
    let client = client.with_timeout(PATIENCE / 2);
    Ok([client.in_store(STORES[0].0)?, client.in_store(STORES[1].0)?])
}

impl Bank {
    pub(super) async fn open(trial: &Trial) -> Result<Self> {
        for (name, engine) in STORES {
            trial.conclave(&["store", "create", name, "--engine", engine])?;
            trial.require_users(name).await?;
        }
        let stores = connect(trial, 0)?;
        for account in 0..ACCOUNTS {
            for store in &stores {
                store.put(format!("account/{account}"), BALANCE.to_string()).await?;
            }
        }
        let (acknowledged, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let mut tellers = Vec::new();
        for teller in 0..TELLERS {
            let stores = connect(trial, teller)?;
            let (count, ends) = (Arc::clone(&acknowledged), Arc::clone(&stop));
            tellers.push(tokio::spawn(move_money(stores, teller, count, ends)));
        }
        let auditor = tokio::spawn(audit_often(stores.clone(), Arc::clone(&stop)));
        Ok(Self { stores, acknowledged, stop, tellers, auditor })
    }

    /// Waits until clients have moved money [`STEP`] more times.
    pub(super) async fn progress(&self, what: &str) -> Result<()> {
        let enough = self.acknowledged.load(Relaxed) + STEP;
        until(what, async || self.acknowledged.load(Relaxed) >= enough).await;
        Ok(())
    }

    /// Stops the clients, and checks the data of both stores. Returns the number of acknowledged
    /// transfers, and the number of audits.
    pub(super) async fn close(self) -> Result<(usize, usize)> {
        self.stop.store(true, Relaxed);
        let tellers = timeout(2 * PATIENCE, try_join_all(self.tellers)).await;
        let receipts: Vec<Vec<String>> =
            tellers.context("a teller gets no answer")??.into_iter().collect::<Result<_>>()?;
        let audits =
            timeout(2 * PATIENCE, self.auditor).await.context("the auditor hangs")???;
        let mut found = Vec::new();
        for store in &self.stores {
            let all = store.read(Get::new(Keys::prefix(RECEIPTS)).keys_only()).await?;
            found.push(all.kvs.into_iter().map(|kv| kv.key).collect::<BTreeSet<_>>());
        }
        ensure!(found[0] == found[1], "a transfer has changed only one of the stores");
        let receipts: Vec<String> = receipts.into_iter().flatten().collect();
        let lost = receipts.iter().find(|receipt| !found[0].contains(receipt.as_bytes()));
        ensure!(lost.is_none(), "an acknowledged transfer is lost: {lost:?}");
        ensure!(audit(&self.stores).await? == Some(TOTAL), "the last audit fails");
        Ok((receipts.len(), audits))
    }
}

/// Waits until `conclave txn list` shows no prepared part of a transaction.
pub(super) async fn nothing_is_prepared(trial: &Trial) -> Result<()> {
    let limit = Instant::now() + PATIENCE;
    loop {
        let list: serde_json::Value =
            serde_json::from_str(&trial.conclave(&["txn", "list", "--json"])?)?;
        let is_empty = |field: &str| list[field].as_array().is_some_and(Vec::is_empty);
        if is_empty("parts") && is_empty("silent_members") {
            return Ok(());
        }
        ensure!(Instant::now() < limit, "something stays prepared: {list}");
        pause(0.1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn money_moves_between_stores_while_their_nodes_fail() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let bank = Bank::open(&trial).await?;
    let handles = (0..LIST_CLIENTS).map(|number| connect(&trial, number));
    let lists = Lists::start(handles.collect::<Result<_>>()?);
    bank.progress("the first transfers").await?;
    for (victim, store) in [("anchor", 1), ("participant", 0), ("coordinator", 1)] {
        let leader = trial.leader_of(STORES[store].0).await?;
        // Every node coordinates transactions. The store `us` is the anchor, so its log decides the
        // transactions. To kill a coordinator but not the anchor's leader, choose a node that does
        // not lead `us`.
        let node = if victim == "coordinator" { (leader + 1) % 3 } else { leader };
        let began = Instant::now();
        trial.cluster.servers_mut()[node].kill()?;
        bank.progress(&format!("transfers without the {victim}")).await?;
        println!(
            "{STEP} transfers {:.1?} after node {node} ({victim}) was killed",
            began.elapsed()
        );
        trial.restart_ended()?;
        bank.progress(&format!("transfers after the return of the {victim}")).await?;
    }
    let (transfers, audits) = bank.close().await?;
    timeout(2 * PATIENCE, lists.check()).await.context("a client of the lists hangs")??;
    ensure!(audits > 0, "no client has read all accounts");
    nothing_is_prepared(&trial).await?;
    println!("{transfers} transfers and {audits} audits");
    trial.cluster.check_alive()
}
