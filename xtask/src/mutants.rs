//! `cargo xtask mutants`: switches on known bugs (*mutants*) in the real code, one at a time. The
//! simulator must report each mutant.
//!
//! A mutant counts as detected only if one of the simulator's checkers reports it. A failed
//! assertion in the tested code does not show that the checkers work. So if an assertion fails,
//! this command tries the next seed.
//!
//! Each engine runs with all mutants that apply to it. The mutants in the storage, the transport
//! and the state machine run on both engines, because each engine uses these parts differently.
//! The mutants of transactions across stores run once, because each store has a random engine.
//!
//! The bugs of the whole node and of the operators' commands each have a test that must fail.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use xtask::{command, engine::Engine, workspace};

/// Default number of seeds to try for each deliberate bug. A bug counts as undetected if no seed
/// reveals it.
const SEEDS: u64 = 4_000;
/// Default number of seeds that run at the same time.
const THREADS: u32 = 2;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Test only the mutants of this engine.
    #[arg(long, value_enum)]
    engine: Option<Engine>,
    /// Test only the mutant with this name.
    #[arg(long)]
    only: Option<String>,
    /// Number of seeds to try for each mutant.
    #[arg(long, default_value_t = SEEDS)]
    seeds: u64,
    /// Number of seeds that run at the same time.
    #[arg(long, default_value_t = THREADS)]
    threads: u32,
}

/// The simulator programs with their arguments. Each must find its own set of deliberate bugs.
const SIMULATORS: [&[&str]; 3] =
    [&["conclave-sim"], &["conclave-stores"], &["conclave-stores", TRANSACTIONS, "4"]];
/// The simulator flag for transactions over several stores. The flag's value is the number of
/// teams. A *team* is a set of clients that use the same keys. Concurrent transactions often
/// conflict, so deliberate bugs in the transaction code appear even without injected faults.
const TRANSACTIONS: &str = "--transactions";

/// The names with which the simulator reports failed assertions of the tested code.
const ASSERTIONS: &[&str] = &["panic", "broken invariant of a core", "misused log"];

/// A mutant, and a checker whose reports about it prove nothing. This mutant writes no checkpoint,
/// so the limit on unsaved data slows it down even without faults.
const SIDE_EFFECT: (&str, &str) = ("log-cut-before-state-is-persisted", "liveness");

/// Deliberate bugs that the simulator rarely finds, because each needs an unlikely sequence of
/// events. The tests of a crate detect them instead. Each line has the engine (`None` for both),
/// the bug, the crate and its test program. The sequences are:
///
/// - `truncated-reported-dropped`: another value overwrites the slot of a proposal, but the
///   proposal is still chosen later. In Paxos, this happens only if no replica that accepted the
///   other value takes part in the next two elections.
/// - `late-heir-breaks-lease`: the target of a leadership transfer pauses before it starts its
///   election. During this pause, the old leader restarts and wins another election.
/// - `expiry-waits`: the expiry of a lease waits for a transaction. During this wait, a new leader
///   renews the lease.
const SHOWN_BY_THE_SUITE: &[(Option<Engine>, &str, &str, &str)] = &[
    (Some(Engine::Paxos), "truncated-reported-dropped", "conclave-paxos", "suite"),
    (Some(Engine::Paxos), "late-heir-breaks-lease", "conclave-paxos", "suite"),
    (None, "expiry-waits", "conclave-kv", "kv"),
];

/// The bugs of restores, standbys and the archive, each with a part of the name of the test in
/// `tests/tests/long/etcd_data` that must fail.
const OF_THE_NODE: &[(&str, &str)] = &[
    ("restore-into-service", "a_restore_spares_a_cluster_in_service"),
    ("restore-opens-standby", "a_restore_spares_a_cluster_in_service"),
    ("timeline-keeps-id", "a_rewind_begins_a_timeline"),
    ("rewind-without-upload", "a_rewind_begins_a_timeline"),
    ("rewind-tears-transactions", "a_rewind_begins_a_timeline"),
    ("rewound-with-one-replica", "a_rewind_begins_a_timeline"),
    ("former-credentials-reused", "only_a_flag_admits_a_former_tenant"),
    ("upload-continues-lost-object", "an_emptied_archive_is_reported"),
    ("revocation-waits", "access_that_has_just_ended"),
    ("own-clock-trusted", "a_slow_clock_does_not_let"),
    ("standby-ignores-timeline", "a_standby_keeps_its_data"),
];

/// The bugs of restarts, slow disks and silent connections, each with the drill of the random
/// operator that must fail.
const OF_THE_DRILLS: &[(&str, &str)] = &[
    ("checkpoint-shown", "no_member_goes_back"),
    ("outdated-users-trusted", "no_member_goes_back"),
    ("ready-while-behind", "a_node_that_returns_far_behind"),
    ("slow-leader-resigns", "slow_disks_cause_no_error"),
    ("silent-connection-kept", "forgotten_connections"),
    ("silent-connection-kept", "stalled_connections"),
    ("sick-node-serves", "a_log_that_hangs"),
    ("dry-run-skips-replay", "a_dry_run_notices_a_missing_key"),
    ("unchanged-without-read", "a_repeated_rewind_repairs_repeated_damage"),
    ("setups-not-reported", "an_added_node_makes_back_ups"),
    ("revoked-keys-admitted", "a_cluster_outlives_its_founders"),
    ("growth-unchecked", "each_action_for_room"),
    ("moves-ignore-disks", "a_drain_stops_before_it_fills"),
];

/// The bugs of routing, logins and limits, each with a part of the name of the test in
/// [`STORES_TESTS`] that must fail.
const OF_THE_REQUESTS: &[(&str, &str)] = &[
    ("forward-loses-host", "a_forwarded_call_of_the_gateway_keeps_the_host_name"),
    ("forged-name-forwarded", "a_member_with_an_old_catalog_leads_no_client"),
    ("token-of-any-store", "a_token_is_valid_at_every_member_and_only_in_its_store"),
    ("neighbour-pays", "metadata_neither_burdens_the_members_connection"),
    ("keys-exceed-memory", "the_largest_store_can_only_overwrite"),
];
/// The folder of the tests of stores. They report a bug with a panic.
const STORES_TESTS: &str = "tests/tests/quick/stores/";

/// A violation that a checker has reported for a mutant.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    seed: u64,
    checker: String,
    what: String,
}

impl Seen {
    fn is_side_effect_of(&self, mutant: &str) -> bool {
        (mutant, self.checker.as_str()) == SIDE_EFFECT
    }
}

impl Default for Args {
    fn default() -> Self {
        Self { engine: None, only: None, seeds: SEEDS, threads: THREADS }
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (mut caught, mut survived) = of_the_node(args)?;
    if args.only.is_none() || caught + survived == 0 {
        let (seen, not_seen) = of_the_simulators(args)?;
        (caught, survived) = (caught + seen, survived + not_seen);
    }
    ensure!(
        caught + survived > 0,
        "there is no such mutant; `conclave-sim --engine NAME --mutants` lists them"
    );
    println!("mutants: {caught} caught, {survived} survived");
    if survived > 0 {
        bail!("{survived} mutants survived");
    }
    Ok(())
}

/// Returns the numbers of detected and undetected mutants in [`OF_THE_NODE`], [`OF_THE_DRILLS`]
/// and [`OF_THE_REQUESTS`].
fn of_the_node(args: &Args) -> Result<(u32, u32)> {
    let is_wanted = |name| args.only.as_ref().map_or(args.engine.is_none(), |only| only == name);
    let (mut caught, mut survived) = (0, 0);
    let of_restores = OF_THE_NODE.iter().map(|mutant| ("etcd_data", mutant));
    let of_drills = OF_THE_DRILLS.iter().map(|mutant| ("whole", mutant));
    let of_requests = OF_THE_REQUESTS.iter().map(|mutant| ("stores", mutant));
    let all = of_restores.chain(of_drills).chain(of_requests);
    for (module, (name, test)) in all.filter(|(_, (name, _))| is_wanted(*name)) {
        let program = if module == "stores" { "quick" } else { "long" };
        if module == "etcd_data" {
            // Without etcd, a test would be skipped.
            workspace::peer("etcd")?;
        }
        let mut tests = command::cargo(["test", "--workspace", "--test", program, test]);
        tests.args(["--", "--include-ignored"]);
        ensure!(tests.output()?.status.success(), "{test} fails without a mutant");
        let output = tests.env("CONCLAVE_MUTANT", name).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        match said.lines().find(|line| is_verdict(line)) {
            Some(error) if !output.status.success() => {
                caught += 1;
                println!("node  {name:<46} caught by {test}\n{:<52} {error:.150}", "");
            }
            _ => {
                survived += 1;
                println!("node  {name:<46} SURVIVED {test}");
            }
        }
    }
    Ok((caught, survived))
}

/// Whether a line of a test's output says that the test has found a bug. A panic counts only if it
/// is in the test itself.
fn is_verdict(line: &str) -> bool {
    let panic_place = line.split_once(" panicked at ").map(|(_, place)| place);
    panic_place.is_some_and(|place| place.starts_with(STORES_TESTS))
        || ["Error: ", "not within", "check "].iter().any(|start| line.starts_with(start))
}

fn of_the_simulators(args: &Args) -> Result<(u32, u32)> {
    command::run(&mut command::cargo([
        "build",
        "--release",
        "--locked",
        "--package",
        "conclave-sim",
        "--bin=conclave-sim",
        "--bin=conclave-stores",
        "--features",
        "mutants",
    ]))?;
    let built = workspace::target().join("release");
    let (mut caught, mut survived) = (0, 0);
    for simulator in SIMULATORS {
        let engines = match args.engine {
            Some(only) => &[only][..],
            None if simulator.contains(&TRANSACTIONS) => &[Engine::Raft],
            None => &Engine::ALL,
        };
        for &engine in engines {
            let (seen, not_seen) = around(&built, simulator, engine, args)?;
            caught += seen;
            survived += not_seen;
        }
    }
    Ok((caught, survived))
}

/// Runs a simulator on one engine, and tests whether the simulator detects each mutant. Returns the
/// number of detected mutants, and the number of mutants that were not detected.
fn around(built: &Path, simulator: &[&str], engine: Engine, args: &Args) -> Result<(u32, u32)> {
    let simulate = || {
        let mut command = Command::new(built.join(simulator[0]));
        command.args(&simulator[1..]).args(["--engine", engine.name()]);
        command
    };
    let listed = output(simulate().arg("--mutants"))?;
    let names = listed.lines().filter(|name| args.only.as_ref().is_none_or(|only| only == name));
    let names: Vec<&str> = names.collect();
    if names.is_empty() {
        return Ok((0, 0));
    }
    // First check that the simulator reports no violation in the correct code. If it reported one,
    // its reports about deliberate bugs would prove nothing.
    let sound = output(
        simulate().args(["--once", "--seeds", "0..20", "--threads"]).arg(args.threads.to_string()),
    )?;
    ensure!(seen(&sound).is_none(), "without a mutant the simulator finds a violation:\n{sound}");
    let (mut caught, mut survived) = (0, 0);
    for name in names {
        let began = Instant::now();
        if !simulator.contains(&TRANSACTIONS) {
            let calm = output(simulate().args(["--mutant", name, "--calm", "--seeds", "0..3"]))?;
            let needs_faults = seen(&calm).is_none_or(|seen| seen.is_side_effect_of(name));
            ensure!(needs_faults, "{name} fails even without faults:\n{calm}");
        }
        let rare = SHOWN_BY_THE_SUITE
            .iter()
            .find(|(only, rare, ..)| *rare == name && only.is_none_or(|only| only == engine));
        if let Some((.., package, program)) = rare {
            suite(package, program)?;
            caught += 1;
            println!("{:<6}{name:<46} caught by the tests of {package}", engine.name());
            continue;
        }
        let engine = engine.name();
        match hunt(&simulate, name, args)? {
            Some(Seen { seed, checker, what }) => {
                caught += 1;
                let seconds = began.elapsed().as_secs_f64();
                println!(
                    "{engine:<6}{name:<46} caught by {checker} after {} seeds, {seconds:.1} s",
                    seed + 1
                );
                println!("{:<52} {}", "", what.chars().take(150).collect::<String>());
            }
            None => {
                survived += 1;
                println!("{engine:<6}{name:<46} SURVIVED {} seeds", args.seeds);
            }
        }
    }
    Ok((caught, survived))
}

/// Runs the mutant tests of a crate. These tests must detect the mutants.
fn suite(package: &str, program: &str) -> Result<()> {
    let mut tests =
        command::cargo(["test", "--locked", "--profile=optimised", "--features=mutants"]);
    tests.args(["--package", package, "--test", program]);
    command::run(tests.args(["--", "--include-ignored", "mutants::"]))
}

/// Switches on the deliberate bug `name`, and tries seeds until a checker reports a violation.
fn hunt(simulate: &dyn Fn() -> Command, name: &str, args: &Args) -> Result<Option<Seen>> {
    let mut from = 0;
    while from < args.seeds {
        let mut command = simulate();
        command.args(["--mutant", name, "--seeds", &format!("{from}..{}", args.seeds)]);
        let said = output(command.args(["--threads", &args.threads.to_string()]))?;
        match seen(&said) {
            None => return Ok(None),
            Some(seen)
                if ASSERTIONS.contains(&seen.checker.as_str()) || seen.is_side_effect_of(name) =>
            {
                from = seen.seed + 1
            }
            Some(found) => {
                // Run the same seed without the deliberate bug. If that run fails too, the bug did
                // not cause the violation.
                let sound =
                    output(simulate().args(["--once", "--seeds", &found.seed.to_string()]))?;
                ensure!(
                    seen(&sound).is_none(),
                    "without a mutant the simulator finds a violation:\n{sound}"
                );
                return Ok(Some(found));
            }
        }
        if command::interrupted() {
            bail!("interrupted");
        }
    }
    Ok(None)
}

/// The first violation that the simulator prints.
fn seen(said: &str) -> Option<Seen> {
    let mut lines = said.lines().skip_while(|line| !line.contains(": VIOLATION after "));
    let seed = lines.next()?.strip_prefix("seed ")?.split(':').next()?.parse().ok()?;
    let (checker, what) = lines.next()?.trim().split_once(": ")?;
    Some(Seen { seed, checker: checker.to_owned(), what: what.to_owned() })
}

/// Runs a command and returns its standard output. Fails unless the exit code is 0 or 1.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    ensure!(matches!(output.status.code(), Some(0 | 1)), "{command:?} failed: {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_violation_is_read() {
        let said = "seed 3: 5 operations\nseed 4: 6 operations\nseed 4: VIOLATION after 7 ms\n  \
                    log matching: node 2: writes\n  repeat with: cargo xtask sim\ntotal: 2 seeds\n";
        let expected =
            Seen { seed: 4, checker: "log matching".into(), what: "node 2: writes".into() };
        assert_eq!(seen(said), Some(expected));
        assert_eq!(seen("seed 3: 5 operations\ntotal: 1 seeds, 0 violated\n"), None);
    }

    #[test]
    fn a_panic_in_the_tested_code_is_no_verdict() {
        assert!(is_verdict("thread 'testbed' panicked at tests/tests/quick/stores/users.rs:4:2:"));
        assert!(!is_verdict("thread 'testbed' panicked at crates/server/src/routing.rs:4:2:"));
    }
}
