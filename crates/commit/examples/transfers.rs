//! Moves money between two PostgreSQL databases in a loop. Conclave stores the decisions.
//!
//! ```text
//! transfers NAME CONCLAVE LEFT RIGHT
//! transfers teller-1 127.0.0.1:2379,127.0.0.1:22379 postgres://bank@left/bank postgres://bank@right/bank
//! ```
//!
//! You can run any number of instances of this program, each under a unique name. Even if you kill
//! instances, databases or a node of Conclave, no money is lost or created, and no account stays
//! locked for long. In each database, `max_prepared_transactions` must be above zero.

use std::{
    error::Error,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_client::Client;
use conclave_commit::{
    CommitError, ConclaveLog, Options, TransactionManager,
    postgres::Postgres,
    twopc::{CoordinatorConfig, ParticipantId, Transaction},
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, sleep};
use tokio_postgres::Config;

const LEFT: ParticipantId = ParticipantId(1);
const RIGHT: ParticipantId = ParticipantId(2);
const ACCOUNTS: u64 = 100;
/// Number of concurrent transfers.
const TELLERS: u64 = 8;

/// Creates a table of accounts and a table of transfers.
///
/// Inserts the accounts only if there are none, so only the first process inserts them. If a later
/// process tried the insert too, it could block on rows that an unresolved prepared transaction has
/// locked. The process would block for ever, because it starts recovery only after the insert.
const TABLES: &str = "
    BEGIN;
    SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance bigint NOT NULL CHECK \
                      (balance >= 0));
    CREATE TABLE IF NOT EXISTS transfers (id text PRIMARY KEY, amount bigint NOT NULL);
    INSERT INTO accounts SELECT id, 1000 FROM generate_series(0, 99) AS id
        WHERE NOT EXISTS (SELECT FROM accounts);
    COMMIT";

type Failure = Box<dyn Error + Send + Sync>;

struct Bank {
    manager: TransactionManager,
    left: Postgres,
    right: Postgres,
    transfers: AtomicU64,
}

impl Bank {
    /// Moves an amount from an account in the left database to an account in the right database. If
    /// the amount is negative, the money moves from right to left.
    async fn transfer(&self, id: &str, from: i32, to: i32, amount: i64) -> Result<(), Failure> {
        // Always lock the left account first. Without a fixed order, two transfers could wait for
        // each other's accounts for ever, and neither database could detect the deadlock.
        let left = self.left.begin().await?;
        book(&left, id, from, -amount).await?;
        let right = self.right.begin().await?;
        book(&right, id, to, amount).await?;
        let parts = vec![(LEFT, left.part()), (RIGHT, right.part())];
        self.manager.commit(Transaction { parts, ..Transaction::default() }).await?;
        Ok(())
    }

    async fn teller(&self, name: &str, number: u64) {
        let mut random = number + 1;
        // The ids of transfers must be unique even if the process restarts with the same `name`. So
        // each id contains this random number.
        let life = RandomState::new().hash_one(number);
        for count in 0_u64.. {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let account = |shift: u32| i32::try_from((random >> shift) % ACCOUNTS).unwrap_or(0);
            let amount = i64::try_from(random >> 60).unwrap_or(0) - 8;
            let id = format!("{name}/{life:016x}/{count}");
            match self.transfer(&id, account(20), account(40), amount).await {
                Ok(()) => {
                    self.transfers.fetch_add(1, Relaxed);
                }
                Err(error) => {
                    if error.downcast_ref() == Some(&CommitError::Unknown) {
                        println!("{id}: unknown outcome; ask the databases");
                    }
                    // The transfer failed: an account was locked or had too little money, or a
                    // server was unreachable. Pause before the next transfer.
                    sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }
}

async fn book(
    database: &tokio_postgres::Client,
    id: &str,
    account: i32,
    amount: i64,
) -> Result<(), Failure> {
    // An unresolved prepared transaction may hold the lock on this account. Wait only briefly,
    // because this transfer holds locks that other transfers need.
    database.batch_execute("SET LOCAL lock_timeout = '1s'").await?;
    database
        .execute("UPDATE accounts SET balance = balance + $1 WHERE id = $2", &[&amount, &account])
        .await?;
    database.execute("INSERT INTO transfers VALUES ($1, $2)", &[&id, &amount]).await?;
    Ok(())
}

/// Connects to a database and creates the tables. Retries until this succeeds.
async fn database(id: ParticipantId, url: &str) -> Result<Postgres, Failure> {
    let mut config: Config = url.parse()?;
    config.connect_timeout(Duration::from_secs(1));
    while let Err(error) = make_tables(&config).await {
        println!("waiting for {id}: {error}");
        sleep(Duration::from_millis(200)).await;
    }
    Ok(Postgres::new("bank", id, config)?)
}

async fn make_tables(config: &Config) -> Result<(), tokio_postgres::Error> {
    let (client, connection) = config.connect(tokio_postgres::NoTls).await?;
    let connection = tokio::spawn(connection);
    client.batch_execute(TABLES).await?;
    drop(client);
    connection.await.unwrap_or(Ok(()))
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, conclave, left, right] = &arguments[..] else {
        return Err("usage: transfers NAME CONCLAVE LEFT RIGHT".into());
    };
    // One listener serves the whole run. A signal is lost if it arrives while no listener exists.
    let mut interrupts = signal(SignalKind::interrupt())?;
    let connecting = async { tokio::try_join!(database(LEFT, left), database(RIGHT, right)) };
    let (left, right) = tokio::select! {
        connected = connecting => connected?,
        _ = interrupts.recv() => return Ok(()),
    };
    let client = Client::connect(conclave.split(','))?;
    let log = ConclaveLog::new(client, "{bank}/", Duration::from_secs(5));
    // If a transaction makes no progress, its locks are released after about `vote_timeout` plus
    // `in_doubt_after`.
    let coordinator =
        CoordinatorConfig { vote_timeout: Duration::from_secs(2), ..CoordinatorConfig::default() };
    let options = Options {
        coordinator,
        in_doubt_after: Duration::from_secs(2),
        ..Options::of(name.clone())
    };
    let manager = TransactionManager::start(Arc::new(log), options);
    manager.register(LEFT, Arc::new(left.clone()));
    manager.register(RIGHT, Arc::new(right.clone()));
    let bank = Arc::new(Bank { manager, left, right, transfers: AtomicU64::new(0) });
    let tellers: Vec<_> = (0..TELLERS)
        .map(|number| {
            let (bank, name) = (Arc::clone(&bank), name.clone());
            tokio::spawn(async move { bank.teller(&name, number).await })
        })
        .collect();
    let mut seconds = interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            _ = seconds.tick() => println!("{} transfers", bank.transfers.load(Relaxed)),
            _ = interrupts.recv() => break,
        }
    }
    tellers.iter().for_each(|teller| teller.abort());
    for teller in tellers {
        // Each teller (a task that makes transfers) stops immediately. The manager finishes or
        // aborts the teller's transaction.
        let _ = teller.await;
    }
    println!("{}", bank.manager.metrics());
    if let Some(bank) = Arc::into_inner(bank) {
        bank.manager.shutdown(Duration::from_secs(5)).await;
    }
    Ok(())
}
