//! `cargo xtask ci`: runs the *gate*, which is the set of checks that every change must pass. A
//! failed stage does not stop the others.
//!
//! The gate first runs `cargo xtask test` alone, as a user does. The later tests with servers spend
//! much of their time waiting. Meanwhile, the stages that only compile or compute run in the
//! background, with the lowest priority.

use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use xtask::{command, real_clients, skipped, workspace};

use crate::stages::{self, Stage};

/// The runs of the simulator. Without `--once`, each seed runs twice, to check that runs are
/// deterministic. The seeds are few, because the gate has no optimised build.
const SIMULATIONS: [&str; 4] = [
    "--engine raft --seeds 0..1",
    "--engine raft --seeds 1..5 --once",
    "--engine paxos --seeds 5..6",
    "--engine paxos --seeds 6..10 --once",
];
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
    let has_mdbook = workspace::on_path("mdbook").is_some();
    first.extend(has_mdbook.then(|| Stage::cargo("book", "xtask docs")));
    first.extend(has_deny.then(|| Stage::cargo("dependencies", DENY)));
    first.push(Stage::cargo("cargo xtask test", "xtask test"));
    let mut ended = stages::run(first)?;
    ended.extend(stages::run_beside(foreground(), background(), stages::IDLE)?);
    if !has_deny {
        skipped::record("dependencies were not checked, because cargo-deny is not installed");
    }
    if !has_mdbook {
        skipped::record("the book was not built, because mdbook is not installed");
    }
    stages::summarize(&ended, started)
}

fn foreground() -> Vec<Stage> {
    let mut stages = vec![
        Stage::cargo("tier gate", "xtask test --tier=gate"),
        Stage::cargo("each test has a tier", "xtask tiers --count"),
    ];
    stages.extend(EXAMPLES.map(|example| built(&format!("debug/examples/{example}"), "")));
    let threads = thread::available_parallelism().map_or(1, |count| count.get());
    let simulate = |run| built("debug/conclave-sim", &format!("{run} --threads {threads}"));
    stages.extend(SIMULATIONS.map(simulate));
    stages.push(Stage::cargo("static binary", "xtask static"));
    stages.push(Stage::cargo("tier cluster", "xtask cluster"));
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
        lint("clippy of the gate's tests", &clippy("--keep-going --test *")),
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
fn built(program: &str, args: &str) -> Stage {
    let mut command = Command::new(workspace::target().join(program));
    command.current_dir(workspace::root()).args(args.split_whitespace());
    Stage::new(format!("{program} {args}").trim_end(), command)
}
