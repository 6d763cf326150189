//! Moves money between two stores of a Conclave cluster and a PostgreSQL database, in a loop. Each
//! transfer is one transaction that changes both stores and the database.
//!
//! ```text
//! conclave store create eu; conclave store create us
//! stores_and_postgres NAME CONCLAVE DATABASE
//! stores_and_postgres teller-1 127.0.0.1:2379,127.0.0.1:22379 postgres://bank@db/bank
//! ```
//!
//! First, PostgreSQL prepares its part. Then one transaction over both stores changes their
//! accounts and records the decision. Finally, PostgreSQL commits. If this program dies before
//! PostgreSQL has committed, another instance of the program reads the recorded decision, and
//! finishes PostgreSQL's part.
//!
//! - Either both stores and the database change, or nothing changes.
//! - In the stores, the changes become visible at the same moment. Until then, the stores lock
//!   nothing. If another client changes an account in the meantime, the transfer is aborted.
//! - PostgreSQL shows its change a little later. Until then, it keeps the account locked.
//!
//! You can run any number of instances of this program, each under a unique name. In the database,
//! `max_prepared_transactions` must be above zero.

use std::{
    error::Error,
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};

use conclave_client::{Client, Compare, Is, Put, Txn};
use conclave_commit::{
    CommitError, ConclaveLog, Options, StoreChanges, TransactionManager,
    postgres::Postgres,
    twopc::{CoordinatorConfig, ParticipantId, Transaction},
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tokio_postgres::Config;

const DATABASE: ParticipantId = ParticipantId(1);
/// Number of accounts in each store and in the database. Each account starts with a balance of
/// 1,000.
const ACCOUNTS: u64 = 50;
/// Number of concurrent transfers.
const TELLERS: u64 = 4;

/// Creates the tables. Only the first instance of this program inserts the accounts. If a later
/// instance tried the insert too, it could block on rows that an unresolved prepared transaction
/// has locked.
const TABLES: &str = "
    BEGIN;
    SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS accounts (id int PRIMARY KEY, balance bigint NOT NULL CHECK \
                      (balance >= 0));
    CREATE TABLE IF NOT EXISTS transfers (id text PRIMARY KEY);
    INSERT INTO accounts SELECT id, 1000 FROM generate_series(0, 49) AS id
        WHERE NOT EXISTS (SELECT FROM accounts);
    COMMIT";

type Failure = Box<dyn Error + Send + Sync>;

struct Bank {
    manager: TransactionManager,
    log: Arc<ConclaveLog>,
    eu: Client,
    us: Client,
    database: Postgres,
}

impl Bank {
    /// Takes an amount of `2 * half` from an account in the store `eu`. One half goes to an account
    /// in the store `us`, and the other half to an account in the database.
    async fn transfer(&self, id: &str, [eu, us, db]: [u64; 3], half: i64) -> Result<(), Failure> {
        let branch = self.database.begin().await?;
        // An unresolved prepared transaction can keep this account locked for a long time. So give
        // up after one second.
        branch.batch_execute("SET LOCAL lock_timeout = '1s'").await?;
        let update = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
        branch.execute(update, &[&half, &i32::try_from(db)?]).await?;
        branch.execute("INSERT INTO transfers VALUES ($1)", &[&id]).await?;
        let changes = book(StoreChanges::new(), &self.eu, id, eu, -2 * half).await?;
        let changes = book(changes, &self.us, id, us, half).await?;

        let own = self.log.own_part(changes);
        let parts = vec![(DATABASE, branch.part())];
        let transaction = Transaction { parts, own: Some(own.part()), ..Transaction::default() };
        self.manager.commit(transaction).await?;
        Ok(())
    }

    async fn teller(&self, name: &str, number: u64) {
        // This random number makes the ids of transfers unique across restarts.
        let mut random = RandomState::new().hash_one(number);
        let life = random;
        for count in 0_u64.. {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let accounts = [16, 32, 48].map(|shift| (random >> shift) % ACCOUNTS);
            let half = i64::try_from(random >> 60).unwrap_or(0) - 8;
            let id = format!("{name}/{life:016x}/{count}");
            if let Err(error) = self.transfer(&id, accounts, half).await {
                if error.downcast_ref() == Some(&CommitError::Unknown) {
                    println!("{id}: unknown outcome; look for the transfer in the database");
                }
                // The transfer failed, so pause before the next one. Possible causes are an
                // unreachable server, a locked account, a concurrent change of an account, and too
                // little money.
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

/// Adds an amount to an account of a store. The whole transfer is aborted if another client changes
/// the account in the meantime.
async fn book(
    changes: StoreChanges,
    store: &Client,
    id: &str,
    account: u64,
    amount: i64,
) -> Result<StoreChanges, Failure> {
    let key = format!("accounts/{account}");
    let found = store.get(key.clone()).await?.ok_or("no such account")?;
    let balance: i64 = std::str::from_utf8(&found.value)?.parse()?;
    if balance + amount < 0 {
        return Err("not enough money".into());
    }
    Ok(changes
        .when(store, Compare::mod_revision(key.clone(), Is::Equal, found.mod_revision))
        .then(store, Put::new(key, (balance + amount).to_string()))
        .then(store, Put::new(format!("transfers/{id}"), amount.to_string())))
}

/// Returns a handle to a store, and creates its accounts. Retries until this succeeds.
async fn store(client: &Client, name: &str) -> Result<Client, Failure> {
    let store = client.in_store(name)?;
    let accounts = (0..ACCOUNTS).map(|account| Put::new(format!("accounts/{account}"), "1000"));
    let open = accounts.fold(Txn::new().when(Compare::absent("accounts/0")), Txn::then);
    while let Err(error) = store.txn(open.clone()).await {
        println!("waiting for the store {name}: {error}");
        sleep(Duration::from_millis(200)).await;
    }
    Ok(store)
}

/// Connects to the database and creates the tables. Retries until this succeeds.
async fn database(url: &str) -> Result<Postgres, Failure> {
    let mut config: Config = url.parse()?;
    config.connect_timeout(Duration::from_secs(1));
    while let Err(error) = make_tables(&config).await {
        println!("waiting for the database: {error}");
        sleep(Duration::from_millis(200)).await;
    }
    Ok(Postgres::new("bank", DATABASE, config)?)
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
    let [name, conclave, url] = &arguments[..] else {
        return Err("usage: stores_and_postgres NAME CONCLAVE DATABASE".into());
    };
    let client = Client::connect(conclave.split(','))?;
    // One listener serves the whole run. A signal is lost if it arrives while no listener exists.
    let mut interrupts = signal(SignalKind::interrupt())?;
    let connecting =
        async { tokio::try_join!(store(&client, "eu"), store(&client, "us"), database(url)) };
    let (eu, us, database) = tokio::select! {
        connected = connecting => connected?,
        _ = interrupts.recv() => return Ok(()),
    };
    // The store `eu` takes part in every transfer. So `eu` can also hold the decision log, and the
    // log needs no separate store.
    let log = Arc::new(ConclaveLog::new(eu.clone(), "decisions/", Duration::from_secs(5)));
    let coordinator =
        CoordinatorConfig { vote_timeout: Duration::from_secs(2), ..CoordinatorConfig::default() };
    let options = Options { coordinator, ..Options::of(name.clone()) };
    let manager = TransactionManager::start(Arc::clone(&log) as _, options);
    manager.register(DATABASE, Arc::new(database.clone()));

    let bank = Arc::new(Bank { manager, log, eu, us, database });
    let tellers: Vec<_> = (0..TELLERS)
        .map(|number| {
            let (bank, name) = (Arc::clone(&bank), name.clone());
            tokio::spawn(async move { bank.teller(&name, number).await })
        })
        .collect();
    interrupts.recv().await;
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
