//! `cargo xtask cluster`: runs fault scenarios on whole clusters. Also runs clients from other
//! projects.
//!
//! The fault scenarios are the long tests in the module `cluster` of the package `tests`. The
//! clients are in [`clients`](crate::clients).

use std::path::{self, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xtask::engine::Engine;
use xtask::server::Launch;
use xtask::{command, workspace};

use crate::clients::{CLIENTS, Client};
use crate::test::{self, SCENARIOS, Selection, Tier, Variables};

/// Time limit for each client, and for the tests of a proof on one engine.
pub(crate) const LIMIT: Duration = Duration::from_secs(25 * 60);
/// The scenario that runs the tests of `conclave-client`. Use this scenario to test another server,
/// such as etcd: set `CONCLAVE_BIN` to the server's program. The same tests are in the tiers, so
/// the gate does not need this scenario.
const CLIENT: &str = "conclave-client";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The name of a scenario, or a part of the name. The command runs all scenarios whose names
    /// contain this text.
    pub(crate) scenario: Option<String>,
    /// Print the scenarios instead of running them.
    #[arg(long)]
    pub(crate) list: bool,
    /// The consensus engine. By default, about half of the scenarios run on each engine.
    #[arg(long, value_enum)]
    pub(crate) engine: Option<Engine>,
}

/// Runs the scenarios with the program `node`.
pub(crate) fn run(args: &Args, node: &Path) -> Result<()> {
    let wanted = args.scenario.as_deref().unwrap_or_default();
    if wanted == CLIENT {
        let mut test = command::cargo(["test", "--workspace", "--test", "quick", "--"]);
        test.args(["--include-ignored", "--test-threads=1"]).args(tests_of_client()?);
        test.arg("--exact").env("CONCLAVE_REAL_TIME", "1");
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
    let mut variables = Variables::from([("CONCLAVE_BIN", path::absolute(node)?.into())]);
    variables.extend(args.engine.map(|engine| (Engine::VARIABLE, engine.name().into())));
    let is_wanted = |name: &str| faults.iter().any(|fault| name == format!("{SCENARIOS}{fault}"));
    let selection =
        Selection { tiers: &[Tier::Long], part: None, target: Some("long"), is_wanted: &is_wanted };
    let has_passed = faults.is_empty() || test::run_selected("cluster", &selection, &variables)?;
    walk(&clients, node, args.engine)?;
    ensure!(has_passed, "a scenario has failed");
    Ok(())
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
        return Ok(path::absolute(program)?);
    }
    workspace::build("--profile=optimised --bin conclave")?;
    Ok(workspace::target().join("optimised/conclave"))
}

/// Lists the fault scenarios whose names contain `wanted`.
fn fault_scenarios(wanted: &str) -> Result<Vec<String>> {
    let mut scenarios = test::names("long", SCENARIOS, &[Tier::Long])?;
    scenarios.retain(|name| name.contains(wanted));
    Ok(scenarios)
}

/// Lists the tests of `conclave-client` against servers. A filter for `client::` would also match
/// other modules, such as `plain_client`.
fn tests_of_client() -> Result<Vec<String>> {
    let names = test::names("quick", "conclave-tests/quick client::", &[Tier::Quick, Tier::Long])?;
    Ok(names.iter().map(|name| format!("client::{name}")).collect())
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
