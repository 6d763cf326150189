//! etcd's Go client: 48 clients with passwords write to eight stores, list and watch them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use conclave_tests::access::{DOMAIN, PASSWORD, USER};
use xtask::server::Process;

use crate::disturbances::{Counts, Program, cluster, disturb};
use crate::programs;

const STORES: [&str; 8] = ["s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8"];

struct Clients(Process);

impl Clients {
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
async fn no_watch_ends_and_planned_work_fails_no_write() -> Result<()> {
    let mut command = Command::new(programs::watches()?);
    let mut trial = cluster(&STORES).await?;
    for (flag, file) in [("-cacert", "ca.pem"), ("-cert", "nameless.pem"), ("-key", "nameless.key")]
    {
        command.arg(flag).arg(trial.certificates()?.path(file));
    }
    command.args(["-stores", &STORES.join(","), "-domain", DOMAIN]);
    command.args(["-user", &format!("{USER}:{PASSWORD}")]).args(trial.endpoints());
    let mut clients =
        Clients(Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?);
    disturb(&mut trial, STORES[0], &mut clients).await
}
