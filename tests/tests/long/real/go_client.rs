//! etcd's Go client: 48 clients with passwords write to eight stores, list and watch them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::access::{DOMAIN, PASSWORD, STORE, USER};
use conclave_tests::trial::Trial;
use futures::future::try_join_all;
use xtask::server::Process;

use crate::real::disturbances::{Counts, Program, cluster, disturb, stop};
use crate::real::{eventually, output, programs};

const STORES: [&str; 8] = ["s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8"];

/// The Go program and curl have the same flags.
fn add_certificate(command: &mut Command, trial: &Trial) -> Result<()> {
    for (flag, file) in
        [("--cacert", "ca.pem"), ("--cert", "nameless.pem"), ("--key", "nameless.key")]
    {
        command.arg(flag).arg(trial.certificates()?.path(file));
    }
    Ok(())
}

pub(crate) struct Clients(Process);

impl Clients {
    fn start(mut command: Command, trial: &Trial) -> Result<Self> {
        add_certificate(&mut command, trial)?;
        command.args(["-stores", &STORES.join(","), "-domain", DOMAIN]);
        command.args(["-user", &format!("{USER}:{PASSWORD}")]).args(trial.endpoints());
        Self::spawn(command)
    }

    pub(crate) fn spawn(mut command: Command) -> Result<Self> {
        Ok(Self(Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?))
    }

    fn ask(&mut self, command: &str) -> Result<Counts> {
        writeln!(self.0.0.stdin.as_mut().context("no input")?, "{command}")?;
        let mut answers = BufReader::new(self.0.0.stdout.as_mut().context("no output")?).lines();
        Ok(serde_json::from_str(&answers.next().context("the Go program has ended")??)?)
    }
}

impl Program for Clients {
    fn report(&mut self) -> Result<Counts> {
        self.ask("report")
    }

    fn expect_member(&mut self, port: u16) -> Result<()> {
        self.ask(&format!("add https://127.0.0.1:{port}")).map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn no_watch_ends_and_planned_work_fails_no_write() -> Result<()> {
    let command = Command::new(programs::watches()?);
    let mut trial = cluster(&STORES).await?;
    let mut clients = Clients::start(command, &trial)?;
    disturb(&mut trial, STORES[0], &mut clients).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn a_rolling_restart_during_a_bulk_load_fails_no_call_and_ends_no_lease() -> Result<()> {
    let mut command = Command::new(programs::watches()?);
    command.args(["-pinned=false", "-lease=10", "-clients=2"]);
    let mut trial = cluster(&STORES).await?;
    let mut clients = Clients::start(command, &trial)?;
    clients.report()?;
    let loader = trial.client()?.in_store(STORE)?;
    let first = loader.put("bulk", "").await?;
    // Four writers put up to 10 MB a second.
    let writers = (0..4).map(|writer| {
        let loader = loader.clone();
        async move {
            for key in 0..u32::MAX {
                loader.put(format!("bulk/{writer}/{key}"), vec![b'x'; 100_000]).await?;
                tokio::time::sleep(Duration::from_millis(40)).await;
            }
            anyhow::Ok(())
        }
    });
    let load = tokio::spawn(try_join_all(writers));
    for node in trial.nodes() {
        stop(&mut trial, &[node])?;
        tokio::time::sleep(Duration::from_secs(8)).await;
        trial.cluster.servers_mut()[node].restart()?;
        let began = Instant::now();
        let mut probe = programs::curl()?;
        add_certificate(&mut probe, &trial)?;
        probe.arg(format!("{}/readyz", trial.endpoints()[node]));
        eventually("the node is ready", || output(&mut probe))?;
        println!("node {node} is ready after {:.1?}", began.elapsed());
    }
    let counts = clients.report()?;
    ensure!(!load.is_finished(), "the bulk load has failed: {:?}", load.await);
    load.abort();
    let values = loader.put("bulk", "").await?.0 - first.0;
    println!("{} MB were loaded: {counts:?}", values / 10);
    ensure!(counts.contains_key("renewals") && counts.keys().all(|name| !name.contains(": ")));
    Ok(())
}
