//! `cargo xtask ci`: runs the *gate*, which is the set of checks that every change must pass. A
//! failed stage does not stop the others.
//!
//! The *fixed part* has the lints and the quick tests. One of the *rotating parts* follows, with
//! some of the long tests and with fresh seeds. The [commit](rotation) chooses both.
//!
//! The gate first runs `cargo xtask test` alone, as a user does. The long tests with servers spend
//! much of their time waiting. Meanwhile, the lints run in the background, with the lowest
//! priority.

mod rotation;

use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};
use xtask::{command, real_clients, skipped, workspace};

use self::rotation::Commit;
use crate::stages::{self, Stage};
use crate::test::PROPTEST_SEED;
use crate::test::parts::Part;

/// The runs of the simulators, each with its number of seeds. Without `--once`, each seed runs
/// twice, to check that runs are deterministic.
const SIMULATIONS: [(&str, &str, u64); 7] = [
    ("conclave-sim", "--brief --engine raft", 5),
    ("conclave-sim", "--brief --engine raft --once", 95),
    ("conclave-sim", "--brief --engine paxos", 5),
    ("conclave-sim", "--brief --engine paxos --once", 95),
    ("conclave-stores", "--brief --once --bad-disks", 10),
    ("conclave-stores", "--brief --once --bad-disks --transactions 2", 10),
    ("conclave-transactions", "--once", 4),
];
/// The seeds of the random operator in each part without searches.
const OPERATOR_SEEDS: u64 = 2;
/// The build of the gate has no optimisation, so the random operator does fewer rounds than usual.
const OPERATOR_ROUNDS: u32 = 4;
/// The packages that are not members of the workspace.
const SEPARATE: [&str; 7] = [
    "benches/peers-consensus",
    "benches/peers-embed",
    "benches/peers-hashring",
    "crates/api/generator",
    "fuzz",
    "tests/etcd-client",
    "tests/real-clients/rust",
];
/// The examples that need no running cluster and end by themselves.
const EXAMPLES: [&str; 12] = [
    "cache_ring",
    "counter",
    "embed",
    "foreign_backend",
    "own_loop",
    "paxos_counter",
    "plan",
    "queue",
    "register",
    "synod",
    "transfer",
    "two_resources",
];
const PACKAGE: &str = "package --locked --no-verify --no-metadata --allow-dirty --workspace";
/// The checks of cargo-deny that need no database from the internet.
const DENY: &str = "deny --locked --workspace check licenses bans sources";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run this rotating part, 1 to 4, instead of the part of the current commit.
    #[arg(long)]
    part: Option<Part>,
    /// Run all rotating parts.
    #[arg(long, conflicts_with = "part")]
    all: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let started = Instant::now();
    skipped::forget();
    let commit = Commit::current()?;
    let parts = if args.all { Part::ALL.into() } else { vec![args.part.unwrap_or(commit.part())] };
    let numbers = Vec::from_iter(parts.iter().map(Part::to_string)).join(", ");
    println!("ci: the fixed part, and part {numbers}; the seeds begin at {}", commit.first_seed());

    let mut ended = stages::run(fixed(commit))?;
    let mut foreground = vec![Stage::cargo("each test has a tier", "xtask tiers --count")];
    foreground.extend(parts.iter().flat_map(|part| rotating(*part, commit)));
    ended.extend(stages::run_beside(foreground, background())?);

    let target = workspace::target();
    for part in parts {
        let mut its = ended.iter().filter(|stage| stage.name.starts_with(&label(part, "")));
        rotation::record(&target, part, its.all(|stage| stage.is_successful()))?;
    }
    let outcome = stages::summarize(&ended, started);
    let failed = rotation::failed(&target);
    for part in &failed {
        println!("ci: part {part} has failed; after the mend, run `cargo xtask ci --part {part}`");
    }
    outcome?;
    ensure!(failed.is_empty(), "this run has passed, but a part of an earlier run has not");
    Ok(())
}

/// The stages of the fixed part that run alone.
fn fixed(commit: Commit) -> Vec<Stage> {
    let mut stages = vec![Stage::cargo("fmt", "fmt --all --check")];
    stages.extend(SEPARATE.map(|folder| {
        let check = format!("fmt --check --manifest-path {folder}/Cargo.toml");
        Stage::cargo(&format!("fmt of {folder}"), &check)
    }));
    stages.push(Stage::cargo("tidy", "xtask tidy"));
    if workspace::on_path("mdbook").is_some() {
        stages.push(Stage::cargo("book", "xtask docs"));
    } else {
        skipped::record("the book was not built, because mdbook is not installed");
    }
    if command::cargo_has("deny") {
        stages.push(Stage::cargo("dependencies", DENY));
    } else {
        skipped::record("dependencies were not checked, because cargo-deny is not installed");
    }
    stages.push(tests("cargo xtask test", &[], commit));
    stages
}

/// Runs `cargo xtask test`. The property tests get the seed of the commit.
fn tests(name: &str, flags: &[&str], commit: Commit) -> Stage {
    let mut cargo = command::cargo(["xtask", "test"]);
    cargo.args(flags).env(PROPTEST_SEED, commit.first_seed().to_string());
    Stage::new(name, cargo)
}

/// The name of a stage of a rotating part.
fn label(part: Part, what: &str) -> String {
    format!("part {part}: {what}")
}

fn rotating(part: Part, commit: Commit) -> Vec<Stage> {
    let cargo = |what: &str, args: &str| Stage::cargo(&label(part, what), args);
    let mut stages =
        vec![tests(&label(part, "long tests"), &["--part", &part.to_string()], commit)];
    let mut seed = commit.first_seed() + part.number() * OPERATOR_SEEDS;
    let mut take_seeds = |count: u64| {
        seed += count;
        format!("--seeds {}..{seed}", seed - count)
    };
    if part == Part::SEARCHES {
        let threads = thread::available_parallelism().map_or(1, |count| count.get());
        for (program, flags, count) in SIMULATIONS {
            let args = format!("{flags} {} --threads {threads}", take_seeds(count));
            let repeat = format!("cargo run --profile=optimised -p conclave-sim --bin {program}");
            let stage = built(part, &format!("optimised/{program}"), &args);
            stages.push(stage.repeated_by(format!("{repeat} -- {args}")));
        }
    } else {
        let run =
            format!("xtask sim --whole {} --rounds {OPERATOR_ROUNDS}", take_seeds(OPERATOR_SEEDS));
        stages.push(cargo("random operator", &run));
    }
    match part.number() {
        3 => {
            stages.push(cargo("etcd-client", "xtask cluster etcd-client --engine raft"));
            stages.push(cargo("etcdctl", "xtask cluster etcdctl --engine paxos"));
        }
        4 => {
            stages.push(cargo("static binary", "xtask static"));
            let examples = EXAMPLES.map(|example| format!("--example {example}")).join(" ");
            let build = workspace::build_command(&examples);
            stages.push(Stage::new(&label(part, "build of the examples"), build));
            for name in EXAMPLES {
                let stage = built(part, &format!("debug/examples/{name}"), "");
                stages.push(stage.repeated_by(format!("cargo run --example {name}")));
            }
        }
        _ => {}
    }
    stages
}

fn background() -> Vec<Stage> {
    // In the usual folder, these commands would block each cargo command of the foreground.
    let lint = |name: &str, args: &str| {
        let mut cargo = command::cargo(args.split_whitespace());
        cargo.env("CARGO_TARGET_DIR", workspace::target().join("lints"));
        cargo.env("RUSTDOCFLAGS", "-D warnings");
        Stage::new(name, cargo)
    };
    let clippy = |targets| format!("clippy --locked --workspace {targets} -- -D warnings");
    let mut stages = vec![
        lint("clippy", &clippy("--keep-going --all-targets")),
        // `--all-targets` leaves out the targets with `test = false`.
        lint("clippy of the long tests", &clippy("--keep-going --test *")),
        lint("docs", "doc --locked --no-deps --workspace --keep-going"),
        Stage::cargo("package", PACKAGE),
        Stage::cargo("programs of the kept release", "xtask prove released-programs"),
    ];
    stages.extend(lints_of_clients());
    stages
}

/// Checks the clients of `cargo xtask prove clients` that are not in Rust.
fn lints_of_clients() -> Vec<Stage> {
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(real_clients::sources());
        shell.env("MYPY_CACHE_DIR", workspace::target().join("mypy")).env("RUFF_NO_CACHE", "true");
        shell
    };
    // With the settings of `cargo xtask peers`, the libraries are compiled already.
    let vet = format!("CGO_ENABLED=0 go -C ../../benches/peers vet -trimpath {}", real_clients::GO);
    let lints = [
        ("go", shell(&format!("! gofmt -d client.go | grep . && {vet}"))),
        ("ruff", shell("ruff check . && ruff format --check .")),
        ("mypy", shell("mypy --strict --ignore-missing-imports watch.py")),
        ("mvn", real_clients::compile_java()),
    ];
    let mut stages = Vec::new();
    for (program, lint) in lints {
        if workspace::on_path(program).is_some() {
            stages.push(Stage::new(&format!("{program} on the real clients"), lint));
        } else {
            skipped::record(&format!(
                "a client was not checked, because {program} is not installed"
            ));
        }
    }
    stages
}

/// Runs a program that an earlier stage has built.
fn built(part: Part, program: &str, args: &str) -> Stage {
    let mut command = Command::new(workspace::target().join(program));
    command.current_dir(workspace::root()).args(args.split_whitespace());
    Stage::new(label(part, &format!("{program} {args}")).trim_end(), command)
}
