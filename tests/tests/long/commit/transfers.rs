//! Tests the example `transfers` of `conclave-commit` under failures. The example has two
//! coordinators, two PostgreSQL servers and three Conclave nodes. The test repeatedly kills one of
//! these processes. The total of all accounts must stay the same. Every transfer must happen on
//! both PostgreSQL servers or on neither. Transactions must not stay prepared for long.
//!
//! `CONCLAVE_TRANSFERS_SECONDS` sets the duration, and `CONCLAVE_TRANSFERS_SEED` selects the order
//! of the kills. `cargo xtask prove transfers` sets both.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::trial::{Setup, Trial};
use tokio::{task::JoinHandle, time::sleep};
use tokio_postgres::{Client, NoTls};
use xtask::{
    command,
    postgres::{Postgres, programs},
    server::Process,
    workspace,
};

/// Maximum time that a transaction stays prepared while its server is running. This time covers:
///
/// - 2 s of waiting for votes;
/// - 3 s until a prepared participant asks for the outcome;
/// - an election in the Conclave cluster;
/// - 2 s of margin for a slow machine.
const PREPARED_MAX: Duration = Duration::from_secs(10);
const SECONDS: u64 = 12;
const TELLERS: [&str; 2] = ["teller-1", "teller-2"];
/// The total of 200 accounts. Each account starts with 1,000.
const SUM: i64 = 200_000;
/// The age of the oldest prepared transaction.
const OLDEST: &str = "SELECT coalesce(max(extract(epoch FROM clock_timestamp() - prepared)), \
                      0)::float8 FROM pg_prepared_xacts";
const AGE: &str = "SELECT coalesce(max(extract(epoch FROM clock_timestamp() - greatest(prepared, \
                   pg_postmaster_start_time()))), 0)::float8 FROM pg_prepared_xacts";

#[tokio::test(flavor = "multi_thread")]
async fn the_total_stays_the_same_whichever_process_is_killed() -> Result<()> {
    if programs().is_none() {
        xtask::skipped::record("PostgreSQL is not installed");
        return Ok(());
    }
    let number =
        |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let seconds = number("CONCLAVE_TRANSFERS_SECONDS", SECONDS)?;
    let mut random = number("CONCLAVE_TRANSFERS_SEED", 1)?;
    let mut next = |below: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % below
    };
    let mut bank = Bank::open().await?;
    bank.wait_for_transfers().await?;
    let (began, mut kills) = (Instant::now(), BTreeMap::new());
    while began.elapsed() < Duration::from_secs(seconds) {
        let victim = Victim::ALL[next(Victim::ALL.len() as u64) as usize];
        bank.kill(victim)?;
        *kills.entry(format!("{victim:?}")).or_insert(0) += 1;
        sleep(Duration::from_millis(next(500))).await;
        tokio::task::block_in_place(|| bank.revive(victim))?;
        sleep(Duration::from_millis(next(1_200))).await;
    }
    bank.wait_for_transfers().await?;
    bank.wait_for_killed().await?;
    let (transfers, longest) = bank.close().await?;
    println!("{transfers} transfers, killed {kills:?}, prepared for {longest:?} at most");
    // Only `cargo xtask prove transfers` has the machine for itself, and can judge a time.
    if std::env::var_os("CONCLAVE_TRANSFERS_SECONDS").is_some() {
        ensure!(longest <= PREPARED_MAX, "something was prepared for {longest:?}");
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Teller(usize),
    Left,
    Right,
    Node(usize),
}

impl Victim {
    const ALL: [Self; 7] = [
        Self::Teller(0),
        Self::Teller(1),
        Self::Left,
        Self::Right,
        Self::Node(0),
        Self::Node(1),
        Self::Node(2),
    ];
}

/// Starts an example of `conclave-commit`. Its output is appended to `log`.
pub(super) fn start_example(example: &str, arguments: &[&str], log: &Path) -> Result<Process> {
    let program = workspace::example(example)?;
    let log = File::options().create(true).append(true).open(log)?;
    let mut teller = Command::new(program);
    teller.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Process::spawn(&mut teller)
}

struct Bank {
    trial: Trial,
    databases: [Postgres; 2],
    tellers: [Option<Process>; 2],
    watches: [Watch; 2],
    dir: tempfile::TempDir,
}

impl Bank {
    async fn open() -> Result<Self> {
        // The example programs take no certificates.
        let trial = Trial::start(&Setup::plain()).await?;
        let (left, right) = tokio::task::block_in_place(|| {
            std::thread::scope(|scope| {
                let left = scope.spawn(Postgres::start);
                let right = Postgres::start();
                (left.join().expect("no panic"), right)
            })
        });
        let databases = [left?, right?];
        let watches = [Watch::start(databases[0].url()), Watch::start(databases[1].url())];
        let mut bank =
            Self { trial, databases, tellers: [None, None], watches, dir: tempfile::tempdir()? };
        for teller in 0..2 {
            bank.revive(Victim::Teller(teller))?;
        }
        Ok(bank)
    }

    fn kill(&mut self, victim: Victim) -> Result<()> {
        match victim {
            Victim::Teller(teller) => {
                let mut killed = self.tellers[teller].take().context("a teller that runs")?;
                ensure!(
                    killed.0.try_wait()?.is_none(),
                    "{} ended by itself:\n{}",
                    TELLERS[teller],
                    self.log(teller)
                );
            }
            Victim::Left => self.databases[0].kill()?,
            Victim::Right => self.databases[1].kill()?,
            Victim::Node(node) => self.trial.cluster.servers_mut()[node].kill()?,
        }
        Ok(())
    }

    fn revive(&mut self, victim: Victim) -> Result<()> {
        match victim {
            Victim::Teller(teller) => self.tellers[teller] = Some(self.teller(TELLERS[teller])?),
            Victim::Left => self.databases[0].restart()?,
            Victim::Right => self.databases[1].restart()?,
            Victim::Node(_) => self.trial.restart_ended()?,
        }
        Ok(())
    }

    fn teller(&self, name: &str) -> Result<Process> {
        let (nodes, [left, right]) = (self.trial.endpoints().join(","), &self.databases);
        let arguments = [name, &nodes, &left.url(), &right.url()];
        start_example("transfers", &arguments, &self.dir.path().join(name))
    }

    fn log(&self, teller: usize) -> String {
        fs::read_to_string(self.dir.path().join(TELLERS[teller])).unwrap_or_default()
    }

    /// Waits until a hundred more transfers have happened.
    async fn wait_for_transfers(&self) -> Result<()> {
        let before = self.watches[0].transfers.load(Relaxed);
        let began = Instant::now();
        while self.watches[0].transfers.load(Relaxed) < before + 100 {
            ensure!(
                began.elapsed() < Duration::from_secs(30),
                "no transfers take place; the tellers say:\n{}\n{}",
                self.log(0),
                self.log(1)
            );
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Waits until all currently prepared transactions have ended. Call this after killing a
    /// process: the remaining processes must finish the transactions of the killed process.
    async fn wait_for_killed(&self) -> Result<()> {
        let began = Instant::now();
        for database in &self.databases {
            let client = connect(&database.url()).await?;
            while client.query_one(OLDEST, &[]).await?.get::<_, f64>(0)
                > began.elapsed().as_secs_f64()
            {
                ensure!(
                    began.elapsed() < testbed::LIMIT,
                    "transactions of killed processes stay prepared"
                );
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Stops the coordinators and checks the results. Returns the number of transfers and the
    /// longest time that a transaction was prepared.
    async fn close(mut self) -> Result<(usize, Duration)> {
        for teller in self.tellers.iter().flatten() {
            command::interrupt(&teller.0)?;
        }
        let began = Instant::now();
        for (teller, name) in self.tellers.iter_mut().flatten().zip(TELLERS) {
            while teller.0.try_wait()?.is_none() {
                ensure!(began.elapsed() < testbed::LIMIT, "{name} does not end");
                sleep(Duration::from_millis(20)).await;
            }
        }
        let mut longest = Duration::ZERO;
        for watch in self.watches {
            longest = longest.max(watch.end().await?);
        }
        let [left, right] =
            [books(&self.databases[0].url()).await?, books(&self.databases[1].url()).await?];
        for books in [&left, &right] {
            ensure!(
                books.prepared == 0,
                "{} transactions stay prepared after a clean shutdown",
                books.prepared
            );
        }
        ensure!(
            left.balance + right.balance == SUM,
            "{} and {} are not {SUM}",
            left.balance,
            right.balance
        );
        ensure!(
            left.transfers.len() == right.transfers.len(),
            "some transfers took place on one side"
        );
        for (id, amount) in &left.transfers {
            ensure!(
                right.transfers.get(id) == Some(&-amount),
                "transfer {id} took place on one side"
            );
        }
        Ok((left.transfers.len(), longest))
    }
}

struct Books {
    balance: i64,
    transfers: BTreeMap<String, i64>,
    prepared: i64,
}

pub(super) async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn books(url: &str) -> Result<Books> {
    let client = connect(url).await?;
    let balance = client.query_one("SELECT sum(balance)::int8 FROM accounts", &[]).await?.get(0);
    let prepared = client.query_one("SELECT count(*) FROM pg_prepared_xacts", &[]).await?.get(0);
    let rows = client.query("SELECT id, amount FROM transfers", &[]).await?;
    Ok(Books {
        balance,
        transfers: rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
        prepared,
    })
}

/// Polls a database for the number of transfers and for the age of the oldest prepared transaction.
struct Watch {
    transfers: Arc<AtomicU64>,
    over: Arc<AtomicBool>,
    longest: JoinHandle<f64>,
}

impl Watch {
    fn start(url: String) -> Self {
        let (transfers, over) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let longest = tokio::spawn(look(url, Arc::clone(&transfers), Arc::clone(&over)));
        Self { transfers, over, longest }
    }

    async fn end(self) -> Result<Duration> {
        self.over.store(true, Relaxed);
        Ok(Duration::from_secs_f64(self.longest.await?))
    }
}

async fn look(url: String, transfers: Arc<AtomicU64>, over: Arc<AtomicBool>) -> f64 {
    let (mut client, mut longest) = (None, 0.0_f64);
    while !over.load(Relaxed) {
        sleep(Duration::from_millis(50)).await;
        if client.is_none() {
            client = connect(&url).await.ok();
        }
        let Some(connected) = &client else { continue };
        match connected.query_one(AGE, &[]).await {
            Ok(row) => longest = longest.max(row.get(0)),
            // The server was killed, so connect again in the next round.
            Err(_) => client = None,
        }
        if let Some(connected) = &client
            && let Ok(row) = connected.query_one("SELECT count(*) FROM transfers", &[]).await
        {
            transfers.store(u64::try_from(row.get::<_, i64>(0)).unwrap_or(0), Relaxed);
        }
    }
    longest
}
