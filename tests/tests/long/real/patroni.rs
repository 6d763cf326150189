//! Patroni: a primary and a standby of PostgreSQL use the JSON gateway, with a password. Their
//! certificate chooses the store, as the manual describes.
//!
//! The test changes Patroni's shared settings through the primary. The standby learns them from its
//! watch. Patroni opens this watch again after each error, and logs the error.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_tests::access::{DEFAULT, PASSWORD, ROOT, USER};
use conclave_tests::archive::Operator;
use conclave_tests::trial::{Setup, Trial};
use serde_json::{Value as Json, json};
use xtask::{postgres, server::Ports};

use crate::real::disturbances::{Counts, Program, Writer, cluster, disturb, stop};
use crate::real::sandbox::{Process, for_store};
use crate::real::{directory, eventually, output, pages, programs};
use crate::yaml;

const STORE: &str = "patroni";
/// A replica that moves away closes its watch streams with this error. etcd's Go client opens such
/// a stream again silently. Patroni does the same, but logs the error.
const MOVED: &str =
    "watchprefix failed: <Unavailable error: 'etcdserver: server stopped', code: 14>";

pub(crate) struct Database {
    pub(crate) process: Process,
    /// The port of Patroni's own API.
    port: u16,
    /// The number of lines of the log that earlier reports have read.
    lines_read: usize,
}

fn request(port: u16, path: &str) -> Result<Command> {
    let mut curl = programs::curl()?;
    curl.args(["--max-time", "60"]).arg(format!("http://127.0.0.1:{port}/{path}"));
    Ok(curl)
}

/// Changes the settings that all databases share.
fn configure(port: u16, change: &Json) -> Result<String> {
    output(request(port, "config")?.args(["--request", "PATCH", "--data", &change.to_string()]))
}

/// Adds the user to the section `etcd3` of the settings.
pub(crate) fn add_login(etcd: &mut Json) {
    etcd["username"] = json!(USER);
    etcd["password"] = json!(PASSWORD);
}

impl Database {
    fn start(trial: &Trial, dir: &Path, name: &str) -> Result<Self> {
        let section = pages::block(STORE, "yaml")?.replace("/etc/conclave", &dir.to_string_lossy());
        let mut etcd = yaml::parse(&section)?[0]["etcd3"].take();
        // Patroni must learn the other addresses from the list of members.
        etcd["hosts"] = json!(format!("127.0.0.1:{}", trial.ports()[0].client));
        add_login(&mut etcd);
        Self::with(programs::patroni()?.as_os_str(), &etcd, 1, dir, name)
    }

    /// Starts this program with this section `etcd3`. Its cycle has `loop_wait` seconds.
    pub(crate) fn with(
        patroni: &OsStr,
        etcd: &Json,
        loop_wait: u32,
        dir: &Path,
        name: &str,
    ) -> Result<Self> {
        let ports = Ports::free(1)[0];
        let [api, sql] = [ports.client, ports.peer].map(|port| format!("127.0.0.1:{port}"));
        // The PATH may have links to only some of PostgreSQL's programs.
        let linked = postgres::programs().context("install the server of PostgreSQL")?;
        let initdb = linked.join("initdb").canonicalize()?;
        let settings = json!({
            "scope": "db",
            "name": name,
            "restapi": { "listen": api, "connect_address": api },
            "watchdog": { "mode": "off" },
            "etcd3": etcd,
            "bootstrap": {
                "dcs": { "loop_wait": loop_wait },
                "initdb": ["no-sync", { "auth": "trust" }],
            },
            "postgresql": {
                "listen": sql,
                "connect_address": sql,
                "bin_dir": initdb.parent(),
                "data_dir": dir.join(name),
                "pgpass": dir.join(format!("{name}.pgpass")),
                "authentication": {
                    "superuser": { "username": "postgres" },
                    "replication": { "username": "replicator" },
                },
                "basebackup": { "checkpoint": "fast" },
                "parameters": { "unix_socket_directories": "", "fsync": "off" },
            },
        });
        let file = dir.join(format!("{name}.yml"));
        fs::write(&file, settings.to_string())?;
        let mut command = for_store(dir, STORE)?;
        command.arg(patroni).arg(file);
        let process = Process::start(&mut command, dir.join(format!("{name}.log")))?;
        Ok(Self { process, port: ports.client, lines_read: 0 })
    }

    /// Waits until the database has a role, and returns its state.
    pub(crate) fn wait_for(&mut self, role: &str) -> Result<Json> {
        let ask = |_: &Process| output(&mut request(self.port, role)?);
        Ok(serde_json::from_str(&self.process.wait_until(&format!("it is the {role}"), ask)?)?)
    }
}

struct Pair {
    writer: Writer,
    primary: Database,
    standby: Database,
}

impl Pair {
    fn start(trial: &Trial, dir: &Path) -> Result<Self> {
        let mut primary = Database::start(trial, dir, "a")?;
        primary.wait_for("primary")?;
        let mut standby = Database::start(trial, dir, "b")?;
        standby.wait_for("replica")?;
        let port = primary.port;
        let writer = Writer::start(move |number| configure(port, &json!({ "number": number })));
        Ok(Self { writer, primary, standby })
    }
}

impl Program for Pair {
    fn report(&mut self) -> Result<Counts> {
        let (mut counts, written) = self.writer.take()?;
        let port = self.standby.port;
        self.standby.process.wait_until("the standby has the last change", |_| {
            let settings: Json = serde_json::from_str(&output(&mut request(port, "config")?)?)?;
            ensure!(settings["number"].as_u64() >= written.last().copied(), "{settings}");
            Ok(())
        })?;
        let state = self.primary.wait_for("primary")?;
        ensure!(state["timeline"] == 1, "the primary has lost its role in between: {state}");
        for database in [&mut self.primary, &mut self.standby] {
            for line in database.process.log().lines().skip(database.lines_read) {
                database.lines_read += 1;
                ensure!(!line.to_lowercase().contains("demot"), "{line}");
                // PostgreSQL writes to the same log, with its process id in brackets.
                if let Some((_, error)) =
                    line.split_once(" ERROR: ").filter(|it| !it.0.ends_with(']'))
                {
                    let name = match error {
                        MOVED => "reopened watches".to_owned(),
                        _ => format!("failed requests: {error}"),
                    };
                    *counts.entry(name).or_default() += 1;
                }
            }
        }
        Ok(counts)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn the_primary_keeps_its_role_and_planned_work_fails_no_request() -> Result<()> {
    print!("{}", output(Command::new(programs::patroni()?).arg("--version"))?);
    let (mut trial, dir) = (cluster(&[]).await?, directory()?);
    pages::create_store(&trial, STORE, dir.path()).await?;
    let mut pair = Pair::start(&trial, dir.path())?;
    disturb(&mut trial, STORE, &mut pair).await?;

    // After a crash of the primary, its lease expires, and the standby takes over.
    let Pair { writer, primary, mut standby } = pair;
    drop((writer, primary));
    standby.wait_for("primary")?;
    for (store, certificate) in [(STORE, STORE), (DEFAULT, ROOT)] {
        let leader = trial
            .client_of(trial.endpoints(), certificate)?
            .in_store(store)?
            .get("/service/db/leader")
            .await?;
        ensure!(leader.is_some() == (store == STORE), "the store {store} has {leader:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn the_pair_goes_on_after_a_rewind_without_a_restart() -> Result<()> {
    let (operator, dir) = (Operator::new()?, directory()?);
    let mut trial = Trial::start(&operator.setup(Setup::default())).await?;
    pages::create_store(&trial, STORE, dir.path()).await?;
    // Patroni remembers the highest term that it has seen. The rewound store has a lower one.
    trial.certificates()?.adopt(STORE, &dir.path().join(STORE))?;
    for _ in 0..4 {
        let leader = trial.leader_of(STORE).await?;
        trial.cluster.servers_mut()[leader].kill()?;
        trial.restart_ended()?;
    }
    let mut primary = Database::start(&trial, dir.path(), "a")?;
    primary.wait_for("primary")?;
    let mut standby = Database::start(&trial, dir.path(), "b")?;
    standby.wait_for("replica")?;
    let port = primary.port;
    let set = |number: u64| configure(port, &json!({ "number": number }));
    let sees = |database: &mut Database, number: u64| {
        let port = database.port;
        database.process.wait_until("it has the right settings", |_| {
            let settings: Json = serde_json::from_str(&output(&mut request(port, "config")?)?)?;
            ensure!(settings["number"] == number, "{settings}");
            Ok(())
        })
    };
    set(1)?;
    let time = operator.archived(&trial, STORE).await?;
    set(2)?;
    sees(&mut standby, 2)?;

    let leader = trial.leader_of(STORE).await?;
    let term = trial.status_of(leader, STORE).await?.raft_term;
    operator.run(&trial, &format!("archive rewind URL --store={STORE} --at={time}"))?;
    let leader = trial.leader_of(STORE).await?;
    let new_term = trial.status_of(leader, STORE).await?.raft_term;
    ensure!(new_term < term, "the test needs a lower term than {term}");
    sees(&mut standby, 1)?;
    sees(&mut primary, 1)?;
    set(3)?;
    sees(&mut standby, 3)?;
    let state = primary.wait_for("primary")?;
    ensure!(state["timeline"] == 1, "the primary has lost its role in between: {state}");
    let log = primary.process.log();
    ensure!(!log.to_lowercase().contains("demot"), "{log}");
    println!("the term fell from {term} to {new_term}, and Patroni went on");
    Ok(())
}

/// With `failsafe_mode`, a primary keeps its role while the cluster does not answer. But Patroni
/// reads with `serializable`, and demotes the primary if an old answer lacks the leader's key.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn a_failsafe_primary_keeps_its_role_through_ten_restarts_of_all_members() -> Result<()> {
    let (mut trial, dir) = (cluster(&[]).await?, directory()?);
    // With users, Patroni would log in first, and a login waits for the leader.
    pages::create_store_without_users(&trial, STORE, dir.path()).await?;
    let mut pair = Pair::start(&trial, dir.path())?;
    let port = pair.primary.port;
    eventually("Patroni knows both databases", || {
        configure(port, &json!({ "failsafe_mode": true }))?;
        let known: Json = serde_json::from_str(&output(&mut request(port, "failsafe")?)?)?;
        known.get("b").map(drop).context("the standby is missing")
    })?;
    let nodes = Vec::from_iter(trial.nodes());
    for restart in 1..=10 {
        if restart % 2 == 0 {
            stop(&mut trial, &nodes)?;
        } else {
            trial.cluster.servers_mut().iter_mut().try_for_each(|server| server.kill())?;
        }
        // Sometimes one member runs without a quorum, for longer than Patroni repeats a request.
        if restart % 3 == 0 {
            trial.cluster.servers_mut()[restart % nodes.len()].restart()?;
            tokio::time::sleep(Duration::from_secs(12)).await;
        }
        trial.restart_ended()?;
        pair.report().with_context(|| format!("restart {restart}"))?;
        println!("restart {restart}: the primary has kept its role");
    }
    Ok(())
}
