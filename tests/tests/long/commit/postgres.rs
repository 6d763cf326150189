//! Tests PostgreSQL as a participant. The tests use two databases of one server. Both databases
//! share one namespace for prepared transactions.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_commit::{
    CommitError, MemoryLog, Options, TransactionManager,
    postgres::{Branch, Connect, Connected, Postgres, drive},
    twopc::{
        BoxFuture, Cause, Epoch, Outcome, Participant, ParticipantError, ParticipantId, Patience,
        Refusal, Transaction, TxnId,
    },
};
use testbed::until;
use tokio::sync::Mutex;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};
use xtask::postgres::{Postgres as Server, programs};

const LEFT: ParticipantId = ParticipantId(1);
const RIGHT: ParticipantId = ParticipantId(2);
/// A table with a deferred constraint. PostgreSQL checks such a constraint only at `PREPARE` or
/// `COMMIT`. Tests violate the constraint to make `PREPARE` fail.
const TABLE: &str = "CREATE TABLE seen (id int PRIMARY KEY, other int REFERENCES seen DEFERRABLE \
                     INITIALLY DEFERRED)";

struct Databases {
    server: Server,
    left: Postgres,
    right: Postgres,
    /// The test's own connection to each database. The participants do not use these connections.
    look: [Client; 2],
}

fn config(server: &Server, database: &str) -> Result<Config> {
    let mut config: Config = server.url().parse()?;
    config.dbname(database);
    Ok(config)
}

async fn connect(config: &Config) -> Result<Client> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

impl Databases {
    async fn start() -> Result<Self> {
        let server = tokio::task::block_in_place(Server::start)?;
        let one = connect(&config(&server, "postgres")?).await?;
        one.batch_execute("CREATE DATABASE other").await?;
        let other = connect(&config(&server, "other")?).await?;
        one.batch_execute(TABLE).await?;
        other.batch_execute(TABLE).await?;
        let participant = |id, database| {
            Ok::<_, anyhow::Error>(Postgres::new("test", id, config(&server, database)?)?)
        };
        let (left, right) = (participant(LEFT, "postgres")?, participant(RIGHT, "other")?);
        Ok(Self { left, right, look: [one, other], server })
    }

    fn manager(&self) -> TransactionManager {
        let manager =
            TransactionManager::start(Arc::new(MemoryLog::default()), Options::of("test"));
        manager.register(LEFT, Arc::new(self.left.clone()));
        manager.register(RIGHT, Arc::new(self.right.clone()));
        manager
    }

    /// The ids in the table `seen` of each database.
    async fn seen(&self) -> Result<[Vec<i32>; 2]> {
        let mut seen = [Vec::new(), Vec::new()];
        for (client, seen) in self.look.iter().zip(&mut seen) {
            let rows = client.query("SELECT id FROM seen ORDER BY id", &[]).await?;
            seen.extend(rows.iter().map(|row| row.get::<_, i32>(0)));
        }
        Ok(seen)
    }

    async fn prepared(&self) -> Result<i64> {
        Ok(self.look[0].query_one("SELECT count(*) FROM pg_prepared_xacts", &[]).await?.get(0))
    }

    /// Waits until no transaction is prepared or in progress. The wait is necessary because the
    /// client gets its answer before all participants know the outcome.
    async fn settled(&self, manager: &TransactionManager) -> Result<()> {
        until("no transaction is prepared", async || {
            Ok(manager.status().in_flight == 0 && self.prepared().await? == 0)
        })
        .await
    }
}

fn parts(parts: Vec<(ParticipantId, Bytes)>) -> Transaction {
    Transaction { parts, ..Transaction::default() }
}

fn txn(sequence: u64) -> TxnId {
    TxnId { epoch: Epoch(1 << 30), sequence }
}

fn insert(id: i32) -> String {
    format!("INSERT INTO seen VALUES ({id})")
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_is_a_correct_participant() -> Result<()> {
    if programs().is_none() {
        xtask::skipped::record("PostgreSQL is not installed");
        return Ok(());
    }
    let mut databases = Databases::start().await?;
    both_commit_or_none(&databases).await?;
    a_branch_that_cannot_be_prepared_is_refused(&databases).await?;
    one_database_alone_commits_in_one_phase(&databases).await?;
    a_committed_branch_is_distinguished_from_an_unprepared_one(&databases).await?;
    transactions_in_doubt_are_listed(&databases).await?;
    a_branch_with_a_changed_role_can_be_finished(&databases).await?;
    an_unreplicated_write_is_not_confirmed(&databases).await?;
    a_canceled_wait_for_a_standby_is_no_confirmation(&databases).await?;
    changes_of_a_session_end_with_their_branch(&databases).await?;
    initial_settings_of_a_connection_stay(&databases).await?;
    custom_settings_and_users_of_a_connection_stay(&databases).await?;
    a_commit_without_a_spare_connection_is_rolled_back(&databases).await?;
    a_server_that_crashes_keeps_its_promise(&mut databases).await?;
    a_commit_that_a_crash_has_lost_is_refused(&mut databases).await
}

async fn both_commit_or_none(databases: &Databases) -> Result<()> {
    let manager = databases.manager();
    let (left, right) = (databases.left.begin().await?, databases.right.begin().await?);
    left.batch_execute(&insert(1)).await?;
    right.batch_execute(&insert(2)).await?;
    manager.commit(parts(vec![(LEFT, left.part()), (RIGHT, right.part())])).await?;
    let again = manager.commit(parts(vec![(LEFT, left.part()), (RIGHT, right.part())])).await;
    ensure!(
        matches!(again, Err(CommitError::Aborted(Cause::Refused { why: Refusal::Late, .. }))),
        "{again:?}"
    );
    databases.settled(&manager).await?;
    ensure!(databases.seen().await? == [[1], [2]]);

    let (left, right) = (databases.left.begin().await?, databases.right.begin().await?);
    left.batch_execute(&insert(3)).await?;
    ensure!(right.batch_execute(&insert(2)).await.is_err(), "the id is taken");
    let refused = manager.commit(parts(vec![(LEFT, left.part()), (RIGHT, right.part())])).await;
    ensure!(
        matches!(refused, Err(CommitError::Aborted(Cause::Refused { by: RIGHT, .. }))),
        "{refused:?}"
    );
    databases.settled(&manager).await?;
    ensure!(databases.seen().await? == [[1], [2]]);
    Ok(())
}

async fn a_branch_that_cannot_be_prepared_is_refused(databases: &Databases) -> Result<()> {
    let (left, prepare) =
        (&databases.left, |part| databases.left.prepare(txn(1), part, Patience::None));
    let deferred = left.begin().await?;
    deferred.batch_execute("INSERT INTO seen VALUES (4, 99)").await?;
    let refused = prepare(deferred.part()).await;
    let Err(ParticipantError::Refused(Refusal::Rejected(why))) = refused else {
        anyhow::bail!("{refused:?}")
    };
    ensure!(String::from_utf8_lossy(&why).contains("foreign key"), "{why:?}");

    let ended = left.begin().await?;
    ended.batch_execute(&format!("{}; ROLLBACK", insert(4))).await?;
    let refused = left.prepare(txn(2), ended.part(), Patience::None).await;
    ensure!(matches!(refused, Err(ParticipantError::Refused(Refusal::Rejected(_)))), "{refused:?}");

    let dropped = left.begin().await?;
    dropped.batch_execute(&insert(4)).await?;
    let part = dropped.part();
    drop(dropped);
    let refused = left.prepare(txn(3), part, Patience::None).await;
    ensure!(matches!(refused, Err(ParticipantError::Refused(Refusal::Late))), "{refused:?}");
    left.begin().await?.batch_execute(&insert(4)).await.context("the id is free again")?;
    ensure!(databases.prepared().await? == 0 && databases.seen().await? == [[1], [2]]);
    Ok(())
}

async fn one_database_alone_commits_in_one_phase(databases: &Databases) -> Result<()> {
    let manager = databases.manager();
    let alone = databases.right.begin().await?;
    alone.batch_execute(&insert(5)).await?;
    manager.commit(parts(vec![(RIGHT, alone.part())])).await?;
    ensure!(databases.seen().await? == [vec![1], vec![2, 5]]);

    // The connection breaks before the commit arrives.
    let broken = databases.right.begin().await?;
    broken.batch_execute(&insert(6)).await?;
    let pid: i32 = broken.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    databases.look[1].execute("SELECT pg_terminate_backend($1)", &[&pid]).await?;
    let refused = manager.commit(parts(vec![(RIGHT, broken.part())])).await;
    ensure!(matches!(refused, Err(CommitError::Aborted(Cause::Refused { .. }))), "{refused:?}");
    ensure!(databases.seen().await? == [vec![1], vec![2, 5]]);
    Ok(())
}

async fn a_committed_branch_is_distinguished_from_an_unprepared_one(
    databases: &Databases,
) -> Result<()> {
    let (left, commit) = (&databases.left, Outcome::Commit(Bytes::new()));
    let branch = left.begin().await?;
    branch.batch_execute(&insert(7)).await?;
    let receipt = left.prepare(txn(4), branch.part(), Patience::None).await?.receipt;
    // A branch is the part of a transaction in one database. The second call of `finish` imitates a
    // new coordinator, which does not know that the branch is already committed.
    for _ in 0..2 {
        left.finish(txn(4), commit.clone(), receipt.clone()).await?;
    }
    let branch = left.begin().await?;
    branch.batch_execute(&insert(8)).await?;
    let receipt = left.prepare(txn(5), branch.part(), Patience::None).await?.receipt;
    databases.look[0]
        .batch_execute(&format!("ROLLBACK PREPARED 'conclave:test:1:{}:5'", txn(5).epoch))
        .await?;
    for _ in 0..2 {
        let broken = left.finish(txn(5), commit.clone(), receipt.clone()).await;
        ensure!(matches!(broken, Err(ParticipantError::NotPrepared)), "{broken:?}");
    }
    left.finish(txn(6), Outcome::Abort, Bytes::new())
        .await
        .context("an unknown transaction can be aborted")?;
    ensure!(databases.seen().await? == [vec![1, 7], vec![2, 5]]);
    Ok(())
}

async fn transactions_in_doubt_are_listed(databases: &Databases) -> Result<()> {
    let branch = databases.left.begin().await?;
    branch.batch_execute(&insert(9)).await?;
    databases.left.prepare(txn(7), branch.part(), Patience::None).await?;
    databases.look[0].batch_execute("BEGIN; PREPARE TRANSACTION 'another program''s'").await?;
    ensure!(databases.left.in_doubt(Duration::ZERO, 9).await? == [txn(7)]);
    ensure!(databases.left.in_doubt(Duration::from_secs(60), 9).await? == []);
    ensure!(databases.right.in_doubt(Duration::ZERO, 9).await? == []);
    databases.look[0].batch_execute("ROLLBACK PREPARED 'another program''s'").await?;
    // The decision log of the new manager does not contain the transaction, so the manager aborts
    // it.
    let manager = databases.manager();
    databases.settled(&manager).await?;
    ensure!(databases.seen().await? == [vec![1, 7], vec![2, 5]]);
    Ok(())
}

async fn a_branch_with_a_changed_role_can_be_finished(databases: &Databases) -> Result<()> {
    databases.look[0]
        .batch_execute(
            "CREATE ROLE bank LOGIN; CREATE ROLE tenant; GRANT tenant TO bank; CREATE TABLE \
             owners (name text);
             GRANT INSERT ON owners TO tenant;
             CREATE FUNCTION name_owner() RETURNS trigger LANGUAGE plpgsql AS
                 'BEGIN IF current_user <> ''tenant'' THEN RAISE ''as %'', current_user; END IF; \
             RETURN NULL; END';
             CREATE CONSTRAINT TRIGGER late AFTER INSERT ON owners DEFERRABLE INITIALLY DEFERRED
                 FOR EACH ROW EXECUTE FUNCTION name_owner()",
        )
        .await?;
    let mut login = config(&databases.server, "postgres")?;
    let bank = Postgres::new("roles", LEFT, login.user("bank").clone())?;
    for (sequence, outcome) in [(1, Outcome::Commit(Bytes::new())), (2, Outcome::Abort)] {
        for change in ["SET LOCAL ROLE tenant", "SET ROLE tenant"] {
            let branch = bank.begin().await?;
            branch
                .batch_execute(&format!("{change}; INSERT INTO owners VALUES (current_user)"))
                .await?;
            let receipt = bank.prepare(txn(sequence), branch.part(), Patience::None).await?.receipt;
            // The second call must find out that the branch is already finished.
            for _ in 0..2 {
                bank.finish(txn(sequence), outcome.clone(), receipt.clone()).await?;
            }
        }
    }
    let next = bank.begin().await?.query_one("SELECT current_user::text", &[]).await?;
    ensure!(next.get::<_, &str>(0) == "bank", "the role of the previous branch is still set");
    let seen: i64 = databases.look[0].query_one("SELECT count(*) FROM owners", &[]).await?.get(0);
    ensure!(seen == 2 && databases.prepared().await? == 0);
    Ok(())
}

/// Imitates a standby server, which receives a copy of all data. The test decides whether a commit
/// must wait until the standby confirms it.
struct Standby<'a>(&'a Databases);

impl Standby<'_> {
    fn look(&self) -> &Client {
        &self.0.look[0]
    }

    async fn wait_for(&self, standby: &str) -> Result<()> {
        let set = format!("ALTER SYSTEM SET synchronous_standby_names = '{standby}'");
        self.look().batch_execute(&set).await?;
        Ok(self.look().batch_execute("SELECT pg_reload_conf()").await?)
    }

    async fn until_waiting(&self, which: &str) -> Result<()> {
        let waiting = format!(
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND {which}"
        );
        while self.look().query_one(&waiting, &[]).await?.get::<_, i64>(0) == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Makes commits wait for the absent standby from now on.
    async fn is_away(&self) -> Result<()> {
        self.wait_for("away").await?;
        // PostgreSQL needs a moment to apply the setting. So a probe repeatedly commits until one
        // of its commits waits for the standby.
        let probe = connect(&config(&self.0.server, "postgres")?).await?;
        tokio::spawn(async move {
            while probe.batch_execute("CREATE TABLE probe (); DROP TABLE probe").await.is_ok() {}
        });
        self.until_waiting("query LIKE '%probe%'").await
    }

    /// Waits until the absent standby blocks a commit of a participant. Then calls an SQL function
    /// for each blocked server process.
    async fn each_that_waits(&self, function: &str) -> Result<()> {
        self.until_waiting("query NOT LIKE '%probe%'").await?;
        let each =
            format!("SELECT {function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
        Ok(self.look().batch_execute(&each).await?)
    }
}

/// Breaks the connection while the server waits for an absent standby. The server has already
/// written the prepared transaction or the commit.
async fn an_unreplicated_write_is_not_confirmed(databases: &Databases) -> Result<()> {
    let (left, standby) = (&databases.left, Standby(databases));
    let (is_away, wait_for) = (|| standby.is_away(), |name| standby.wait_for(name));
    let breaks = || standby.each_that_waits("pg_terminate_backend");

    is_away().await?;
    let branch = left.begin().await?;
    branch.batch_execute(&insert(11)).await?;
    let returns = async {
        breaks().await?;
        wait_for("").await
    };
    let (vote, returned) =
        tokio::join!(left.prepare(txn(9), branch.part(), Patience::None), returns);
    returned?;
    ensure!(matches!(vote, Err(ParticipantError::Refused(_))), "{vote:?}");
    ensure!(databases.prepared().await? == 0);

    let branch = left.begin().await?;
    branch.batch_execute(&insert(12)).await?;
    let receipt = left.prepare(txn(10), branch.part(), Patience::None).await?.receipt;
    let finish = || left.finish(txn(10), Outcome::Commit(Bytes::new()), receipt.clone());
    is_away().await?;
    let (finished, broken) = tokio::join!(finish(), breaks());
    broken?;
    ensure!(matches!(finished, Err(ParticipantError::Unavailable(_))), "{finished:?}");
    let early = tokio::time::timeout(Duration::from_millis(500), finish()).await;
    ensure!(early.is_err(), "the call returned before the standby confirmed it: {early:?}");
    wait_for("").await?;
    finish().await?;

    // The statement timeout can end the wait for the standby. PostgreSQL then reports a successful
    // commit, although the standby has not confirmed it.
    let mut hurried = config(&databases.server, "postgres")?;
    let hurried =
        Postgres::new("test", LEFT, hurried.options("-c statement_timeout=100ms").clone())?;
    let branch = left.begin().await?;
    branch.batch_execute(&insert(13)).await?;
    let receipt = left.prepare(txn(11), branch.part(), Patience::None).await?.receipt;
    is_away().await?;
    let commit = Outcome::Commit(Bytes::new());
    let early = tokio::time::timeout(
        Duration::from_secs(1),
        hurried.finish(txn(11), commit.clone(), receipt.clone()),
    );
    let early = early.await;
    ensure!(early.is_err(), "the call returned before the standby confirmed it: {early:?}");
    wait_for("").await?;
    while hurried.finish(txn(11), commit.clone(), receipt.clone()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Holds up the commit of a branch at the server. Dropping the gate lets the commit continue.
struct Gate(Client);

impl Gate {
    /// `id` is a row that the branch has inserted. The row gets a reference to a locked row, and
    /// the commit checks this reference.
    async fn before(branch: &Branch, id: i32, server: &Server) -> Result<Self> {
        let client = connect(&config(server, "postgres")?).await?;
        client.batch_execute("BEGIN; SELECT FROM seen WHERE id = 1 FOR UPDATE").await?;
        branch.batch_execute(&format!("UPDATE seen SET other = 1 WHERE id = {id}")).await?;
        Ok(Self(client))
    }

    async fn reached(&self) -> Result<()> {
        let waiting = "SELECT pid FROM pg_locks WHERE NOT granted";
        until("the commit reaches the server", async || Ok(told(&self.0, waiting).await?.is_some()))
            .await
    }
}

/// Opens connections that do not pass the server's warnings on to the participant.
#[derive(Debug)]
struct Unheard(Config);

impl Connect for Unheard {
    fn connect(&self) -> BoxFuture<'_, Result<Connected, tokio_postgres::Error>> {
        Box::pin(async {
            let (client, connection) = self.0.connect(NoTls).await?;
            Ok((client, Box::pin(connection) as _))
        })
    }
}

/// If the wait for the standby is cancelled, the server only sends a warning. The server still
/// reports the transaction as prepared or committed.
async fn a_canceled_wait_for_a_standby_is_no_confirmation(databases: &Databases) -> Result<()> {
    let standby = Standby(databases);
    let unheard = Postgres::new("test", LEFT, Unheard(config(&databases.server, "postgres")?))?;
    let cancels = || standby.each_that_waits("pg_cancel_backend");
    for (postgres, first) in [(&databases.left, 20), (&unheard, 30)] {
        let begin = async |id| {
            let branch = postgres.begin().await?;
            // With this setting, the server sends no warnings to this session.
            branch
                .batch_execute(&format!("SET client_min_messages = error; {}", insert(id)))
                .await?;
            Ok::<_, anyhow::Error>(branch)
        };
        let sequence = u64::try_from(first)?;

        let branch = begin(first).await?;
        standby.is_away().await?;
        let mut vote = postgres.prepare(txn(sequence), branch.part(), Patience::None);
        cancels().await?;
        let early = tokio::time::timeout(Duration::from_millis(500), &mut vote).await;
        ensure!(early.is_err(), "the call returned before the standby confirmed it: {early:?}");
        standby.wait_for("").await?;
        // Two results are valid:
        //
        // - The participant has rolled back the prepared transaction, and votes no.
        // - The participant has waited for the standby again, and votes yes.
        if vote.await.is_ok() {
            postgres.finish(txn(sequence), Outcome::Abort, Bytes::new()).await?;
        }
        ensure!(databases.prepared().await? == 0);

        let branch = begin(first + 1).await?;
        let gate = Gate::before(&branch, first + 1, &databases.server).await?;
        let mut commit = postgres.commit_one_phase(
            txn(sequence + 1),
            Bytes::new(),
            branch.part(),
            Patience::None,
        );
        gate.reached().await?;
        standby.is_away().await?;
        drop(gate);
        cancels().await?;
        let early = tokio::time::timeout(Duration::from_millis(500), &mut commit).await;
        ensure!(early.is_err(), "the call returned before the standby confirmed it: {early:?}");
        standby.wait_for("").await?;
        commit.await?;

        let branch = begin(first + 2).await?;
        let receipt =
            postgres.prepare(txn(sequence + 2), branch.part(), Patience::None).await?.receipt;
        let finish =
            || postgres.finish(txn(sequence + 2), Outcome::Commit(Bytes::new()), receipt.clone());
        standby.is_away().await?;
        let early = async {
            let canceled = async {
                cancels().await?;
                tokio::time::sleep(Duration::from_millis(500)).await;
                Ok::<_, anyhow::Error>(())
            };
            tokio::select! {
                finished = finish() => finished.is_ok(),
                canceled = canceled => canceled.is_err(),
            }
        };
        ensure!(!early.await, "the call returned before the standby confirmed it");
        standby.wait_for("").await?;
        while finish().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let seen = databases.seen().await?;
        ensure!(
            [first + 1, first + 2].iter().all(|id| seen[0].contains(id))
                && !seen[0].contains(&first)
        );
    }
    Ok(())
}

/// The last value that a query returns, as text.
async fn told(client: &Client, ask: &str) -> Result<Option<String>> {
    let answer = client.simple_query(ask).await?;
    let rows = answer.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row.get(0).map(str::to_owned)),
        _ => None,
    });
    Ok(rows.last().flatten())
}

const BACKEND: &str = "SELECT pg_backend_pid()";

/// Commits a branch, so that the next branch reuses its connection. Dropping the branch would free
/// the connection too late for the next branch.
async fn end(postgres: &Postgres, branch: Branch, sequence: &mut u64) -> Result<()> {
    *sequence += 1;
    let (terms, part) = (Bytes::new(), branch.part());
    postgres.commit_one_phase(txn(*sequence), terms, part, Patience::None).await?;
    Ok(())
}

async fn changes_of_a_session_end_with_their_branch(databases: &Databases) -> Result<()> {
    let postgres = Postgres::new("session", LEFT, config(&databases.server, "postgres")?)?;
    databases.look[0].batch_execute("CREATE SCHEMA hidden").await?;
    // Each case has three fields: a statement that changes the session, a query that shows the
    // change, and whether PostgreSQL can prepare a transaction with this change.
    let changes = [
        ("SET search_path TO hidden", "SHOW search_path", true),
        ("SET statement_timeout = 77777", "SHOW statement_timeout", true),
        (
            "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
            "SHOW transaction_read_only",
            true,
        ),
        ("SET app.tenant = 'one'", "SELECT NULLIF(current_setting('app.tenant', true), '')", true),
        ("CREATE TEMP TABLE seen (id int)", "SELECT 'seen'::regclass::oid::text", false),
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'",
            false,
        ),
        ("LISTEN news", "SELECT count(*) FROM pg_listening_channels()", false),
        ("DECLARE held CURSOR WITH HOLD FOR SELECT 1", "SELECT count(*) FROM pg_cursors", false),
        (
            "PREPARE q AS SELECT 1",
            "SELECT count(*) FROM pg_prepared_statements WHERE from_sql",
            true,
        ),
    ];
    let mut sequence = 100;
    for (change, show, can_be_prepared) in changes {
        let fresh = postgres.begin().await?;
        let (expected, backend) = (told(&fresh, show).await?, told(&fresh, BACKEND).await?);
        end(&postgres, fresh, &mut sequence).await?;
        for prepares in [false, true] {
            if prepares && !can_be_prepared {
                continue;
            }
            let branch = postgres.begin().await?;
            branch.batch_execute(change).await?;
            if prepares {
                sequence += 1;
                let receipt =
                    postgres.prepare(txn(sequence), branch.part(), Patience::None).await?.receipt;
                postgres.finish(txn(sequence), Outcome::Commit(Bytes::new()), receipt).await?;
                drop(branch);
            } else {
                end(&postgres, branch, &mut sequence).await?;
            }
            let next = postgres.begin().await?;
            let seen = told(&next, show).await?;
            ensure!(seen == expected, "{change}: the next branch sees {seen:?}, not {expected:?}");
            let is_same = told(&next, BACKEND).await? == backend;
            ensure!(
                is_same || change.starts_with("PREPARE"),
                "{change}: the connection is not used again"
            );
            end(&postgres, next, &mut sequence).await?;
        }
    }
    // After a branch has committed, the application can still run `BEGIN` on the branch's session
    // and then drop the branch. The open transaction must not affect the next branch.
    let branch = postgres.begin().await?;
    postgres.commit_one_phase(txn(99), Bytes::new(), branch.part(), Patience::None).await?;
    branch.batch_execute("BEGIN; SET search_path TO hidden").await?;
    drop(branch);
    let next = postgres.begin().await?;
    next.batch_execute(&insert(99)).await?;
    drop(next);
    ensure!(!databases.seen().await?[0].contains(&99), "the branch was dropped");
    Ok(())
}

/// Opens connections and configures them before the participant gets them.
#[derive(Debug)]
struct SetUp {
    login: Config,
    statements: &'static str,
    after_reset: &'static str,
}

impl Connect for SetUp {
    fn connect(&self) -> BoxFuture<'_, Result<Connected, tokio_postgres::Error>> {
        Box::pin(async {
            let (client, connection) = self.login.connect(NoTls).await?;
            let mut connection = drive(connection);
            tokio::select! {
                set_up = client.batch_execute(self.statements) => set_up?,
                _ = &mut connection => {}
            }
            Ok((client, connection))
        })
    }

    fn after_reset(&self) -> String {
        self.after_reset.to_owned()
    }
}

async fn initial_settings_of_a_connection_stay(databases: &Databases) -> Result<()> {
    let login = config(&databases.server, "postgres")?;
    let statements = "SET search_path TO 'it''s mine'; SET lock_timeout = '3s'";
    let postgres = Postgres::new("set-up", LEFT, SetUp { login, statements, after_reset: "" })?;
    for sequence in 200..203 {
        let branch = postgres.begin().await?;
        ensure!(told(&branch, "SHOW search_path").await?.as_deref() == Some("\"it's mine\""));
        ensure!(told(&branch, "SHOW lock_timeout").await?.as_deref() == Some("3s"));
        branch.batch_execute("SET search_path TO hidden; SET lock_timeout = '9s'").await?;
        postgres
            .commit_one_phase(txn(sequence), Bytes::new(), branch.part(), Patience::None)
            .await?;
    }
    Ok(())
}

async fn custom_settings_and_users_of_a_connection_stay(databases: &Databases) -> Result<()> {
    databases.look[0].batch_execute("CREATE ROLE \"App 1\"").await?;
    let show = "SELECT concat_ws(', ', session_user, current_user, current_setting('app.tenant', \
                true),
                                 current_setting('log_min_duration_statement'))";
    // Each case has three fields: the user that logs in, the statements that set up the new
    // connection, and what each branch sees. Only a superuser can set `log_min_duration_statement`.
    let cases = [
        (
            "postgres",
            "SET app.tenant = 'one'; SET log_min_duration_statement = '50s'; SET SESSION \
             AUTHORIZATION \"App 1\"",
            "App 1, App 1, one, 50s",
        ),
        ("bank", "SET app.tenant = 'one'; SET ROLE tenant", "bank, tenant, one, -1"),
        ("bank", "SET app.tenant = 'one'", "bank, bank, one, -1"),
    ];
    let mut sequence = 300;
    for (user, statements, expected) in cases {
        let mut login = config(&databases.server, "postgres")?;
        login.user(user);
        let set_up =
            SetUp { login, statements, after_reset: "SET app.tenant = 'one' -- as at first" };
        let postgres = Postgres::new("users", LEFT, set_up)?;
        let mut backends = Vec::new();
        for _ in 0..3 {
            sequence += 1;
            let branch = postgres.begin().await?;
            let seen = told(&branch, show).await?;
            ensure!(seen.as_deref() == Some(expected), "{statements}: {seen:?}");
            backends.push(told(&branch, BACKEND).await?);
            branch.batch_execute("SET app.tenant = 'two'; RESET ROLE").await?;
            let receipt =
                postgres.prepare(txn(sequence), branch.part(), Patience::None).await?.receipt;
            let finished =
                postgres.finish(txn(sequence), Outcome::Commit(Bytes::new()), receipt).await;
            finished
                .with_context(|| format!("{statements}: the user must be the one that prepared"))?;
        }
        backends.dedup();
        ensure!(backends.len() == 1, "{statements}: the connection is not used again");
    }
    Ok(())
}

async fn a_commit_without_a_spare_connection_is_rolled_back(databases: &Databases) -> Result<()> {
    databases.look[0].batch_execute("CREATE ROLE lone LOGIN CONNECTION LIMIT 1").await?;
    let mut login = config(&databases.server, "postgres")?;
    let lone = Postgres::new("lone", LEFT, login.user("lone").clone())?;
    let branch = lone.begin().await?;
    let refused = lone.commit_one_phase(txn(1), Bytes::new(), branch.part(), Patience::None).await;
    ensure!(matches!(refused, Err(ParticipantError::Refused(Refusal::Full))), "{refused:?}");
    ensure!(told(&branch, "SELECT pg_current_xact_id_if_assigned()").await?.is_none());
    Ok(())
}

async fn a_server_that_crashes_keeps_its_promise(databases: &mut Databases) -> Result<()> {
    let branch = databases.left.begin().await?;
    branch.batch_execute(&insert(10)).await?;
    let receipt = databases.left.prepare(txn(8), branch.part(), Patience::None).await?.receipt;
    databases.server.kill()?;
    let commit = Outcome::Commit(Bytes::new());
    let silent = databases.left.finish(txn(8), commit.clone(), receipt.clone()).await;
    ensure!(matches!(silent, Err(ParticipantError::Unavailable(_))), "{silent:?}");
    tokio::task::block_in_place(|| databases.server.restart())?;
    databases.left.finish(txn(8), commit, receipt).await?;
    databases.look[0] = connect(&config(&databases.server, "postgres")?).await?;
    let seen: i64 =
        databases.look[0].query_one("SELECT count(*) FROM seen WHERE id = 10", &[]).await?.get(0);
    ensure!(seen == 1);
    Ok(())
}

/// Opens connections only while the test does not hold the lock.
#[derive(Debug)]
struct Delayed(Config, Arc<Mutex<()>>);

impl Connect for Delayed {
    fn connect(&self) -> BoxFuture<'_, Result<Connected, tokio_postgres::Error>> {
        Box::pin(async {
            drop(self.1.lock().await);
            Connect::connect(&self.0).await
        })
    }
}

/// After a crash, the server assigns the transaction ids again that are not in its log. Other
/// transactions take these ids and commit before the participant can ask about its own id.
async fn a_commit_that_a_crash_has_lost_is_refused(databases: &mut Databases) -> Result<()> {
    let (server, delay) = (&mut databases.server, Arc::<Mutex<()>>::default());
    let login = config(server, "postgres")?;
    let postgres = Postgres::new("crash", LEFT, Delayed(login.clone(), Arc::clone(&delay)))?;
    let (sent, unsent) = (postgres.begin().await?, postgres.begin().await?);
    sent.batch_execute(&insert(40)).await?;
    unsent.batch_execute(&insert(41)).await?;
    let commit = |sequence, branch: &Branch| {
        postgres.commit_one_phase(txn(sequence), Bytes::new(), branch.part(), Patience::None)
    };
    let gate = Gate::before(&sent, 40, server).await?;
    let interrupted = commit(40, &sent);
    gate.reached().await?;
    // Nothing puts the ids of these two branches into the log.
    let (late, unprepared) = (postgres.begin().await?, postgres.begin().await?);

    let delayed = delay.lock().await;
    server.kill()?;
    tokio::task::block_in_place(|| server.restart())?;
    let other = connect(&login).await?;
    for _ in 0..10 {
        other.batch_execute("SELECT pg_current_xact_id()").await?;
    }
    drop(delayed);

    ensure!(told(&other, "SELECT id FROM seen WHERE id IN (40, 41)").await?.is_none());
    let outcomes = [
        interrupted.await.map(drop),
        commit(41, &unsent).await.map(drop),
        commit(42, &late).await.map(drop),
        postgres.prepare(txn(43), unprepared.part(), Patience::None).await.map(drop),
    ];
    let is_refused = |outcome| matches!(outcome, &Err(ParticipantError::Refused(_)));
    ensure!(outcomes.iter().all(is_refused), "{outcomes:?}");
    Ok(())
}
