//! Tests transactions over stores of a cluster and a PostgreSQL database.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{CreateRequest, stores_client::StoresClient};
use conclave_client::{Client, Compare, Get, Is, Keys, Put, Revision};
use conclave_commit::{
    CommitError, ConclaveLog, Options, StoreChanges, TransactionManager,
    twopc::{Cause, LogRefusal, Refusal, Transaction},
};
use conclave_tests::{
    solo::Solo,
    trial::{Setup, Trial},
};
use testbed::until;
use tokio::time::sleep;
use xtask::{
    command,
    postgres::{Postgres, programs},
    server::Process,
};

use crate::commit::transfers::{connect, start_example};

const EXAMPLE: &str = "stores_and_postgres";
const PATIENCE: Duration = Duration::from_secs(30);
/// The total balance. The database has 50 accounts, and each of the two stores also has 50. Each
/// account starts with 1,000.
const SUM: i64 = 150_000;

async fn create(client: &Client, name: &str) -> Result<Client> {
    let request = CreateRequest { name: name.to_owned(), ..CreateRequest::default() };
    let create = client.ask_once(request, |way, request| async move {
        StoresClient::new(way).create(request).await
    });
    create.await?;
    Ok(client.in_store(name)?)
}

/// The transaction has no participants. It has only conditions and changes for two stores. When the
/// decision log decides the outcome, the log itself checks the conditions and makes the changes.
#[tokio::test(flavor = "multi_thread")]
async fn the_decision_log_changes_stores_only_if_all_conditions_hold() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = tokio::task::block_in_place(|| Solo::start(dir.path()))?;
    let client = Client::connect([format!("127.0.0.1:{}", node.ports().client)])?;
    let stores = [create(&client, "eu").await?, create(&client, "us").await?];
    let log = Arc::new(ConclaveLog::new(client.clone(), "log/", Duration::from_secs(10)));
    let manager = TransactionManager::start(Arc::clone(&log) as _, Options::of("m"));
    let commit = async |revision: Revision, value: &'static str| {
        let [eu, us] = &stores;
        let changes = StoreChanges::new()
            .when(eu, Compare::mod_revision("k", Is::Equal, revision))
            .then(eu, Put::new("k", value))
            .then(us, Put::new("k", value));
        let own = log.own_part(changes);
        manager.commit(Transaction { own: Some(own.part()), ..Transaction::default() }).await
    };
    // The log removes the records of these commits by itself, because there are no participants to
    // wait for.
    let mut revision = Revision(0);
    for _ in 0..250 {
        commit(revision, "1").await?;
        revision = stores[0].get("k").await?.context("the key exists")?.mod_revision;
    }
    let records = client.read(Get::new(Keys::prefix("log/commits/")).count_only()).await?.count;
    ensure!(records < 150, "{records} records");

    let refused = commit(Revision(0), "2").await;
    let Err(CommitError::Aborted(Cause::Log(LogRefusal::OwnPart(Refusal::Rejected(why))))) =
        &refused
    else {
        anyhow::bail!("{refused:?}");
    };
    ensure!(String::from_utf8_lossy(why).contains("condition"), "{why:?}");
    for store in &stores {
        ensure!(store.get("k").await?.is_some_and(|kv| kv.value == "1"));
    }
    Ok(())
}

struct Bank {
    trial: Trial,
    database: Postgres,
    stores: [Client; 2],
    tellers: Vec<Process>,
    dir: tempfile::TempDir,
}

impl Bank {
    async fn open() -> Result<Self> {
        // The example programs take no certificates.
        let trial = Trial::start(&Setup::plain()).await?;
        let client = Client::connect(trial.endpoints())?;
        let stores = [create(&client, "eu").await?, create(&client, "us").await?];
        let database = tokio::task::block_in_place(Postgres::start)?;
        Ok(Self { trial, database, stores, tellers: Vec::new(), dir: tempfile::tempdir()? })
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    fn start_teller(&mut self, name: &str) -> Result<()> {
        let nodes = self.trial.endpoints().join(",");
        let teller = start_example(EXAMPLE, &[name, &nodes, &self.database.url()], &self.log())?;
        self.tellers.push(teller);
        Ok(())
    }

    /// The ids of the transfers in the database. Empty if the tables do not exist yet.
    async fn transfers(&self) -> Result<BTreeSet<String>> {
        let database = connect(&self.database.url()).await?;
        let rows = database.query("SELECT id FROM transfers", &[]).await.unwrap_or_default();
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Waits until fifty more transfers have happened.
    async fn progress(&self) -> Result<()> {
        let before = self.transfers().await?.len();
        let (mut count, mut grown_at) = (before, Instant::now());
        while count < before + 50 {
            let log = || fs::read_to_string(self.log()).unwrap_or_default();
            ensure!(grown_at.elapsed() < PATIENCE, "no transfers take place:\n{}", log());
            sleep(Duration::from_millis(50)).await;
            let seen = self.transfers().await?.len();
            if seen > count {
                (count, grown_at) = (seen, Instant::now());
            }
        }
        Ok(())
    }

    /// Waits until the database has no prepared transaction.
    async fn settled(&self) -> Result<()> {
        let database = connect(&self.database.url()).await?;
        let prepared = "SELECT count(*) FROM pg_prepared_xacts";
        until("no transaction is prepared", async || {
            Ok(database.query_one(prepared, &[]).await?.get::<_, i64>(0) == 0)
        })
        .await
    }
}

/// Reads the numbers that are stored under this prefix. Returns a map from keys to numbers. The
/// keys in the map do not include the prefix.
async fn numbers(store: &Client, prefix: &'static str) -> Result<BTreeMap<String, i64>> {
    let found = store.read(Get::new(Keys::prefix(prefix))).await?;
    let numbers = found.kvs.iter().map(|kv| {
        let (key, value) = (std::str::from_utf8(&kv.key)?, std::str::from_utf8(&kv.value)?);
        Ok((key.strip_prefix(prefix).unwrap_or(key).to_owned(), value.parse()?))
    });
    numbers.collect()
}

/// The test kills the coordinator, the database and the nodes in turn.
#[tokio::test(flavor = "multi_thread")]
async fn money_moves_between_stores_and_postgres_or_not_at_all() -> Result<()> {
    if programs().is_none() {
        xtask::skipped::record("PostgreSQL is not installed");
        return Ok(());
    }
    let mut bank = Bank::open().await?;
    bank.start_teller("teller-1")?;
    bank.start_teller("teller-2")?;
    bank.progress().await?;
    for round in 0..3 {
        match round % 3 {
            0 => {
                drop(bank.tellers.remove(0));
                // A teller is a process that transfers money. The surviving teller finishes the
                // transactions of the killed one.
                bank.progress().await?;
                bank.start_teller(&format!("teller-{}", round + 3))?;
            }
            1 => {
                bank.trial.cluster.servers_mut()[round % 2].kill()?;
                bank.progress().await?;
                bank.trial.restart_ended()?;
            }
            _ => {
                bank.database.kill()?;
                tokio::task::block_in_place(|| bank.database.restart())?;
            }
        }
        bank.progress().await?;
    }
    for teller in &bank.tellers {
        command::interrupt(&teller.0)?;
    }
    for teller in &mut bank.tellers {
        let began = Instant::now();
        while teller.0.try_wait()?.is_none() {
            ensure!(began.elapsed() < PATIENCE, "a teller does not end");
            sleep(Duration::from_millis(20)).await;
        }
    }
    bank.settled().await?;

    let database = connect(&bank.database.url()).await?;
    let sum = "SELECT sum(balance)::int8 FROM accounts";
    let mut total: i64 = database.query_one(sum, &[]).await?.get(0);
    let transfers = bank.transfers().await?;
    for store in &bank.stores {
        total += numbers(store, "accounts/").await?.values().sum::<i64>();
        let its: BTreeSet<String> = numbers(store, "transfers/").await?.into_keys().collect();
        let different: Vec<_> = its.symmetric_difference(&transfers).collect();
        ensure!(different.is_empty(), "{different:?} did not happen everywhere");
    }
    ensure!(total == SUM, "{total} is not {SUM}");
    println!("{} transfers", transfers.len());
    Ok(())
}
