//! `cargo xtask ci`: runs the *gate*, which is the set of checks that every change must pass. All
//! tests and programs come from one build, with the profile `test`. Only a failure of this build
//! ends the gate early.
//!
//! The tests with servers spend much of their time waiting. Meanwhile, the stages that only compile
//! or compute run in the background, with the lowest priority.

use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use xtask::{command, skipped, workspace};

use crate::clients;
use crate::stages::{self, Ended, Stage};

/// The runs of the simulator. Without `--once`, each seed runs twice, to check that runs are
/// deterministic.
const SIMULATIONS: [&str; 4] = [
    "--engine raft --seeds 0..25",
    "--engine raft --seeds 25..100 --once",
    "--engine paxos --seeds 100..125",
    "--engine paxos --seeds 125..200 --once",
];
/// The packages that are not members of the workspace.
const SEPARATE: [&str; 5] = [
    "benches/peers-consensus",
    "benches/peers-hashring",
    "crates/api/generator",
    "fuzz",
    "tests/etcd-client",
];
/// The examples that need no running cluster and end by themselves.
const EXAMPLES: [&str; 11] = [
    "cache_ring",
    "counter",
    "embed",
    "foreign_backend",
    "paxos_counter",
    "plan",
    "queue",
    "register",
    "synod",
    "transfer",
    "two_resources",
];
/// Builds everything except the benchmarks, which only clippy checks.
const BUILD: &str = "build --locked --profile=test --workspace --lib --bins --tests --examples";
/// Packages the published crates. Cargo would look for the others' dependencies in the registry.
const PACKAGE: &str = "package --locked --no-verify --no-metadata --allow-dirty --workspace \
                       --exclude xtask --exclude conclave-tests --exclude conclave-*benches";
/// The checks of cargo-deny that need no database from the internet.
const DENY: &str = "deny --locked --workspace check licenses bans sources";

pub(crate) fn run() -> Result<()> {
    let started = Instant::now();
    skipped::forget();
    let has_deny = command::cargo_has("deny");
    let mut first = vec![Stage::cargo("fmt", "fmt --all --check")];
    first.extend(SEPARATE.map(|folder| {
        let check = format!("fmt --check --manifest-path {folder}/Cargo.toml");
        Stage::cargo(&format!("fmt of {folder}"), &check)
    }));
    first.push(Stage::cargo("tidy", "xtask tidy"));
    first.extend(has_deny.then(|| Stage::cargo("dependencies", DENY)));
    first.push(Stage::cargo("build", BUILD));
    let mut ended = stages::run(first)?;
    if ended.last().is_some_and(Ended::is_successful) {
        ended.extend(stages::run_beside(foreground(), background()?, stages::IDLE)?);
    }
    if !has_deny {
        skipped::record("dependencies were not checked, because cargo-deny is not installed");
    }
    stages::summarize(&ended, started)
}

fn foreground() -> Vec<Stage> {
    let mut stages = vec![Stage::cargo("cargo xtask test", "xtask test")];
    stages.extend(EXAMPLES.map(|example| built(&format!("examples/{example}"), "")));
    stages.push(Stage::cargo("static binary", "xtask static"));
    stages.push(Stage::cargo("processes", "xtask cluster"));
    stages
}

fn background() -> Result<Vec<Stage>> {
    let clippy = |targets| format!("clippy --locked --workspace {targets} -- -D warnings");
    let mut docs = command::cargo(["doc", "--locked", "--no-deps", "--workspace", "--keep-going"]);
    docs.env("RUSTDOCFLAGS", "-D warnings");
    let mut client = clients::etcd_client_tests()?;
    client.arg("--no-run");
    let threads = thread::available_parallelism().map_or(1, |count| count.get());
    let [first, others @ ..] =
        SIMULATIONS.map(|run| built("conclave-sim", &format!("{run} --threads {threads}")));
    let mut stages = vec![
        // Cargo commands wait for each other, and the tests need cargo at their start.
        first,
        Stage::cargo("clippy", &clippy("--keep-going --all-targets")),
        // `--all-targets` leaves out the targets with `test = false`.
        Stage::cargo("clippy of the scenarios", &clippy("--keep-going --test *")),
        Stage::new("docs", docs),
        // The stage `processes` runs these tests.
        Stage::new("build of tests/etcd-client", client),
        Stage::cargo("package", PACKAGE),
    ];
    stages.extend(others);
    Ok(stages)
}

/// Runs a program that the stage `build` has built.
fn built(program: &str, args: &str) -> Stage {
    let mut command = Command::new(workspace::target().join("debug").join(program));
    command.current_dir(workspace::root()).args(args.split_whitespace());
    Stage::new(format!("{program} {args}").trim_end(), command)
}
