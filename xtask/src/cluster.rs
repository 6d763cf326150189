//! `cargo xtask cluster`: runs fault scenarios on whole clusters. Also runs clients from other
//! projects.
//!
//! The fault scenarios are in the test target `cluster` of the package `tests`. The clients are in
//! [`clients`](crate::clients).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xtask::engine::Engine;
use xtask::server::Launch;
use xtask::{command, workspace};

use crate::clients::{CLIENTS, Client};
use crate::stages::{self, Ended, Stage};
use crate::test::programs;

/// Time limit for each client. This limit also applies to the total time of all fault scenarios on
/// one engine.
pub(crate) const LIMIT: Duration = Duration::from_secs(25 * 60);
/// The scenario that runs the tests of `conclave-client`. Use this scenario to test another server,
/// such as etcd: set `CONCLAVE_BIN` to the server's program. `cargo xtask ci` runs the same tests
/// directly, so it does not need this scenario.
const CLIENT: &str = "conclave-client";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The name of a scenario, or a part of the name. The command runs all scenarios whose names
    /// contain this text.
    pub(crate) scenario: Option<String>,
    /// Print the scenarios instead of running them.
    #[arg(long)]
    pub(crate) list: bool,
    /// The consensus engine. By default, the scenarios alternate between the engines.
    #[arg(long, value_enum)]
    pub(crate) engine: Option<Engine>,
}

/// Runs the scenarios with the program `node`.
pub(crate) fn run(args: &Args, node: &Path) -> Result<()> {
    let wanted = args.scenario.as_deref().unwrap_or_default();
    if wanted == CLIENT {
        let mut test = command::cargo(["test", "--workspace", "--test", "client", "--"]);
        test.args(["--include-ignored", "--test-threads=1"]).env("CONCLAVE_REAL_TIME", "1");
        return command::run_within(test.env("CONCLAVE_BIN", node), LIMIT);
    }
    let is_wanted = |client: &&Client| {
        client.name.contains(wanted) && (client.in_gate || args.list || !wanted.is_empty())
    };
    let clients: Vec<&Client> = CLIENTS.iter().filter(is_wanted).collect();
    // If the argument is the full name of a client, do not look for fault scenarios. This saves
    // time, because cargo must compile the scenarios to list them.
    let is_client = clients.iter().any(|client| client.name == wanted);
    let faults = if is_client { Vec::new() } else { fault_scenarios(wanted)? };
    if args.list {
        let clients =
            clients.iter().map(|client| client.name).chain(wanted.is_empty().then_some(CLIENT));
        faults.iter().map(String::as_str).chain(clients).for_each(|name| println!("{name}"));
        return Ok(());
    }
    ensure!(
        !faults.is_empty() || !clients.is_empty(),
        "no scenario's name contains `{wanted}`; see --list"
    );
    let ended = run_faults(&faults, node, args.engine)?;
    let walked = walk(&clients, node, args.engine);
    let checked = stages::check(&ended);
    walked.and(checked)
}

fn run_faults(faults: &[String], node: &Path, wanted: Option<Engine>) -> Result<Vec<Ended>> {
    // Run only one scenario per engine at a time, because each scenario starts several nodes and
    // measures time. The two engines can run in parallel, because together they need less than two
    // CPU cores.
    let mut scenarios = Engine::ALL.into_iter().filter_map(|engine| {
        let its = faults.iter().zip(turns(wanted)).filter(|(_, turn)| *turn == engine);
        let its: Vec<&String> = its.map(|(name, _)| name).collect();
        let mut test = test_target();
        test.args(["--", "--exact", "--test-threads=1", "--nocapture"]).args(&its);
        test.env("CONCLAVE_BIN", node).env("CONCLAVE_TEST_ENGINE", engine.name());
        test.env("CONCLAVE_TEST_EMPTY_DISK", "1");
        let name = format!("scenarios on {}", engine.name());
        (!its.is_empty()).then(|| Stage::new(&name, test).within(LIMIT))
    });
    stages::run_beside(Vec::from_iter(scenarios.next()), scenarios.collect(), 0)
}

/// Runs each client against a new cluster.
fn walk(clients: &[&Client], node: &Path, engine: Option<Engine>) -> Result<()> {
    for (client, engine) in clients.iter().zip(turns(engine)) {
        let mut cluster = Launch::nodes(3).program(node).flags([engine.flag()]).start()?;
        (client.walk)(&cluster.endpoints()).with_context(|| format!("scenario {}", client.name))?;
        cluster.check_alive()?;
        cluster.stop()?;
    }
    Ok(())
}

/// The engine for each scenario in turn. Repeats `wanted`, or alternates between Raft and
/// Multi-Paxos if `wanted` is `None`.
fn turns(wanted: Option<Engine>) -> impl Iterator<Item = Engine> {
    Engine::ALL.into_iter().cycle().map(move |engine| wanted.unwrap_or(engine))
}

/// The program that the proofs test: the program that `CONCLAVE_BIN` names, or else a node whose
/// core is optimised.
pub(crate) fn optimised_node() -> Result<PathBuf> {
    if let Some(program) = std::env::var_os("CONCLAVE_BIN") {
        return Ok(std::path::absolute(program)?);
    }
    workspace::build("--profile=optimised --bin conclave")?;
    Ok(workspace::target().join("optimised/conclave"))
}

fn test_target() -> Command {
    command::cargo(["test", "--workspace", "--test", "cluster"])
}

/// Lists the fault scenarios whose names contain `wanted`. The ignored ones belong to proofs.
fn fault_scenarios(wanted: &str) -> Result<Vec<String>> {
    let list = |flags: &[&str]| command::output(test_target().args(["--", "--list"]).args(flags));
    let (all, ignored) = (list(&[wanted])?, list(&["--ignored"])?);
    let is_scenario = |name: &&str| programs::names(&ignored).all(|other| other != *name);
    Ok(programs::names(&all).filter(is_scenario).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_alternate_between_engines_unless_one_is_given() {
        let names = |wanted| turns(wanted).take(3).map(Engine::name).collect::<Vec<_>>();
        assert_eq!(names(None), ["raft", "paxos", "raft"]);
        assert_eq!(names(Some(Engine::Paxos)), ["paxos"; 3]);
    }
}
