//! `cargo xtask ci`: runs the *gate*, which is the set of checks that every change must pass. All
//! tests and programs come from one build, with the profile `test`. The gate runs the tests with
//! the command of the README, `cargo xtask test`.
//!
//! The tests with servers spend much of their time waiting. Meanwhile, the stages that only compile
//! or compute run in the background, with the lowest priority. The output of these stages appears
//! at the end.

use std::env;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::{command, engine::Engine, skipped, workspace};

use crate::clients;
use crate::stages::{self, Ended, Stage};

/// The simulator seeds for `cargo xtask ci`. Each row has an engine and two ranges of seeds. Each
/// seed of the first range runs twice, to check that runs are deterministic. Each seed of the
/// second range runs once. Use `cargo xtask sim` for other seeds.
const SEEDS: [(Engine, &str, &str); 2] =
    [(Engine::Raft, "0..25", "25..100"), (Engine::Paxos, "100..125", "125..200")];

/// The first stages: the build, and the checks that take only seconds.
fn preparation(xtask: &Path) -> Vec<Stage> {
    vec![
        Stage::cargo("fmt", 1, &["fmt", "--all", "--check"]),
        Stage::cargo(
            "fmt of tests/etcd-client",
            1,
            &["fmt", "--manifest-path", "tests/etcd-client/Cargo.toml", "--check"],
        ),
        Stage::cargo(
            "fmt of benches/peers-consensus",
            1,
            &["fmt", "--manifest-path", "benches/peers-consensus/Cargo.toml", "--check"],
        ),
        Stage::cargo(
            "fmt of benches/peers-hashring",
            1,
            &["fmt", "--manifest-path", "benches/peers-hashring/Cargo.toml", "--check"],
        ),
        Stage::cargo(
            "fmt of crates/api/generator",
            1,
            &["fmt", "--manifest-path", "crates/api/generator/Cargo.toml", "--check"],
        ),
        Stage::cargo("fmt of fuzz", 1, &["fmt", "--manifest-path", "fuzz/Cargo.toml", "--check"]),
        Stage::task("tidy", xtask, "tidy"),
        // Build everything except the benchmarks, which only clippy checks.
        Stage::cargo(
            "build",
            40,
            &[
                "build",
                "--locked",
                "--profile=test",
                "--workspace",
                "--lib",
                "--bins",
                "--tests",
                "--examples",
            ],
        ),
    ]
}

/// The background stages that run cargo. They run one after the other, because concurrent cargo
/// commands block each other. Meanwhile, the foreground runs the test programs directly, without
/// cargo.
fn compilation() -> Result<Vec<Stage>> {
    let mut docs = command::cargo(["doc", "--locked", "--no-deps", "--workspace"]);
    docs.env("RUSTDOCFLAGS", "-D warnings");
    let mut client = clients::etcd_client_tests()?;
    client.arg("--no-run");
    Ok(vec![
        Stage::cargo(
            "clippy",
            15,
            &["clippy", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"],
        ),
        Stage::cargo(
            "clippy of the scenarios",
            6,
            &["clippy", "--locked", "--workspace", "--test", "cluster", "--", "-D", "warnings"],
        ),
        Stage::new("docs", 10, docs),
        // Only build these tests here. The stage `processes` runs them.
        Stage::new("build of tests/etcd-client", 10, client),
        // Package every published crate, but do not build the packages again.
        Stage::cargo(
            "package",
            5,
            &["package", "--locked", "--workspace", "--no-verify", "--allow-dirty"],
        ),
    ])
}

/// The stages that run the built programs.
fn programs(xtask: &Path) -> Vec<Stage> {
    vec![
        Stage::new("example cache_ring", 1, built("examples/cache_ring")),
        Stage::new("example counter", 1, built("examples/counter")),
        Stage::new("example embed", 1, built("examples/embed")),
        Stage::new("example paxos_counter", 1, built("examples/paxos_counter")),
        Stage::new("example plan", 1, built("examples/plan")),
        Stage::new("example queue", 1, built("examples/queue")),
        Stage::new("example register", 1, built("examples/register")),
        Stage::new("example synod", 1, built("examples/synod")),
        Stage::new("example transfer", 1, built("examples/transfer")),
        Stage::new("example two_resources", 1, built("examples/two_resources")),
        Stage::task("static binary", xtask, "static"),
        Stage::task("processes", xtask, "cluster"),
    ]
}

/// The stages that run the simulators. These stages do not use cargo, because concurrent cargo
/// commands wait for each other.
fn simulators() -> Vec<Stage> {
    let threads = thread::available_parallelism().map_or(1, |count| count.get()).to_string();
    let simulator = |engine: Engine, seeds, once: Option<&str>| {
        let mut simulator = built("conclave-sim");
        simulator.args(["--engine", engine.name(), "--seeds", seeds, "--threads", &threads]);
        simulator.args(once);
        Stage::new(format!("simulator on {}, seeds {seeds}", engine.name()), 30, simulator)
    };
    SEEDS
        .into_iter()
        .flat_map(|(engine, twice, once)| {
            [simulator(engine, twice, None), simulator(engine, once, Some("--once"))]
        })
        .collect()
}

/// A command that starts `program`. The stage `build` has already built this program.
fn built(program: &str) -> Command {
    let mut command = Command::new(workspace::target().join("debug").join(program));
    command.current_dir(workspace::root());
    command
}

pub(crate) fn run() -> Result<()> {
    let started = Instant::now();
    skipped::forget();
    // The path of this program. The stage `build` replaces the file, so later stages start the
    // rebuilt xtask.
    let xtask = env::current_exe().context("finding this program")?;
    let mut ended = stages::run(preparation(&xtask))?;
    if ended.iter().all(Ended::is_successful) {
        let mut stages = vec![Stage::cargo_xtask("test")];
        stages.extend(programs(&xtask));
        // The tests need cargo at their start, so the background begins with a stage without cargo.
        let mut background = simulators();
        background.splice(1..1, compilation()?);
        ended.extend(stages::run_beside(stages, background)?);
    }
    stages::summarize(&ended, started)
}
