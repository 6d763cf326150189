//! Disturbs a cluster while a program uses it, and judges what the program has noticed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{MemberAddRequest, cluster_client::ClusterClient};
use conclave_tests::access::DEFAULT;
use conclave_tests::trial::{ELECTION, Setup, Trial};
use parking_lot::Mutex;
use xtask::server::Ports;

use crate::real::{PATIENCE, eventually};

/// How often each thing has happened. The name of a problem has the form `KIND: ERROR`.
pub(crate) type Counts = BTreeMap<String, usize>;

/// The kinds of problems that clients of etcd also have when a member stops.
const WHEN_A_MEMBER_STOPS: &[&str] = &["failed writes", "failed requests", "failed lists"];

/// A running program that uses a store.
pub(crate) trait Program {
    /// Waits until the program has made progress, and returns the counts since the last report.
    fn report(&mut self) -> Result<Counts>;

    /// Tells the program the client port of a member that starts soon.
    fn expect_member(&mut self, _port: u16) -> Result<()> {
        Ok(())
    }
}

/// Starts the production set-up, with replicas on all four nodes.
pub(crate) async fn cluster(stores: &[&str]) -> Result<Trial> {
    let trial = Trial::start(&Setup::default()).await?;
    trial.conclave(&["node", "undrain", "n4"])?;
    for store in stores {
        trial.add_store(store).await?;
    }
    trial.wait_for_moves().await?;
    Ok(trial)
}

/// Stops these nodes cleanly and at the same time.
pub(crate) fn stop(trial: &mut Trial, nodes: &[usize]) -> Result<()> {
    let servers = trial.cluster.servers_mut();
    nodes.iter().for_each(|node| servers[*node].terminate());
    for node in nodes {
        let server = &mut servers[*node];
        let status = eventually("the node ends", || server.ended().context("it runs"))?;
        ensure!(status.success(), "{status}: {}", server.last_log_lines());
    }
    Ok(())
}

/// Prints the counts of a step, and returns its problems, except those of the `allowed` kinds.
pub(crate) fn problems_in(step: &str, mut counts: Counts, allowed: &[&str]) -> Vec<String> {
    println!("{step}: {counts:?}");
    counts
        .retain(|name, _| name.split_once(": ").is_some_and(|(kind, _)| !allowed.contains(&kind)));
    counts.iter().map(|(name, count)| format!("{step}: {count} {name}")).collect()
}

/// Runs all disturbances, prints the counts of each, and fails if the program had a problem.
pub(crate) async fn disturb(
    trial: &mut Trial,
    store: &str,
    program: &mut dyn Program,
) -> Result<()> {
    let mut problems = Vec::new();
    let mut judge = |step: &str, counts: Result<Counts>, allowed: &[&str]| {
        problems.extend(problems_in(step, counts.with_context(|| step.to_owned())?, allowed));
        anyhow::Ok(())
    };
    judge("start", program.report(), &[])?;

    let leader = trial.leader_of(store).await?;
    trial.cluster.servers_mut()[leader].kill()?;
    // A member ends the watches that require a leader after three election timeouts without one.
    tokio::time::sleep(5 * ELECTION).await;
    trial.restart_ended()?;
    judge("leader kill", program.report(), WHEN_A_MEMBER_STOPS)?;

    for node in trial.nodes() {
        stop(trial, &[node])?;
        trial.restart_ended()?;
    }
    judge("rolling restart", program.report(), WHEN_A_MEMBER_STOPS)?;

    // Each node has its turn, so a replica leaves and arrives wherever a client is connected.
    for name in ["n1", "n2", "n3", "n4"] {
        for command in ["drain", "undrain"] {
            trial.conclave(&["node", command, name])?;
            trial.wait_for_moves().await?;
        }
    }
    judge("drains", program.report(), &[])?;

    let ports = Ports::free(1)[0];
    let url = trial.peer_url(ports);
    let members = format!("{},n5={url}", trial.members());
    let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: false };
    ClusterClient::new(trial.target(0, DEFAULT).channel(PATIENCE)?).member_add(request).await?;
    program.expect_member(ports.client)?;
    let _member = trial.join("n5", ports, &members).await?;
    eventually("the new member can have replicas", || trial.conclave(&["node", "undrain", "n5"]))?;
    // Only three nodes remain, so the new member gets a replica of every store.
    for name in ["n1", "n2"] {
        trial.conclave(&["node", "drain", name])?;
    }
    trial.wait_for_moves().await?;
    judge("new member", program.report(), &[])?;

    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    trial.cluster.check_alive()
}

/// Writes rising numbers through a program, until this value is dropped.
pub(crate) struct Writer(Arc<Mutex<Vec<Result<u64>>>>);

impl Writer {
    pub(crate) fn start(write: impl Fn(u64) -> Result<String> + Send + 'static) -> Self {
        let results = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::downgrade(&results);
        thread::spawn(move || {
            for number in 1.. {
                let result = write(number).map(|_| number);
                let Some(results) = shared.upgrade() else { return };
                results.lock().push(result);
                thread::sleep(Duration::from_millis(100));
            }
        });
        Self(results)
    }

    /// Waits until a write has begun and succeeded. Returns the counts and the acknowledged numbers
    /// since the last call.
    pub(crate) fn take(&self) -> Result<(Counts, Vec<u64>)> {
        let running = self.0.lock().len() + 1;
        let results = eventually("a write succeeds", || {
            let mut results = self.0.lock();
            ensure!(results.iter().skip(running).any(Result::is_ok), "{:?}", results.last());
            Ok(std::mem::take(&mut *results))
        })?;
        let mut counts = Counts::new();
        for result in &results {
            let failure = result.as_ref().err().map(|error| format!("failed writes: {error}"));
            *counts.entry(failure.unwrap_or_else(|| "writes".to_owned())).or_default() += 1;
        }
        Ok((counts, results.into_iter().flatten().collect()))
    }
}
