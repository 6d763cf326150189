//! The runner for the commands of this workspace. `cargo xtask help` lists the commands.
//!
//! The runner starts cargo and the workspace's own programs. The runner does not depend on gRPC, so
//! that it compiles in seconds. Programs that use etcd's API are in `benches` and `tests`.

#![forbid(unsafe_code)]

mod bench;
mod bench_consensus;
mod bench_embed;
mod bench_hashring;
mod bless;
mod certs;
mod ci;
mod clients;
mod cluster;
mod docs;
mod etcd_recipes;
mod fuzz;
mod metadata;
mod mutants;
mod peers;
mod protos;
mod prove;
mod real;
mod recovery;
mod released;
mod screenshots;
mod sim;
mod stages;
mod static_binary;
mod test;
mod tidy;
mod transactions;
mod up;
mod upgrade;
mod whole;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use xtask::{engine::Engine, workspace};

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "Builds, runs, tests and measures Conclave."
)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Start a cluster on this machine and run it until Ctrl-C.
    Up(up::Args),
    /// Create a certificate authority for development, and certificates for servers and USERS.
    Certs(certs::Args),
    /// Kill nodes under load, and show that no acknowledged write is lost (under a minute).
    Demo(bench::DemoArgs),
    /// Run the quick tests of all crates, which also kill the leader of a real cluster.
    Test(test::Args),
    /// List all tests, each with the command that runs it. Fails if no command runs a test.
    Tiers(test::ListArgs),
    /// Rewrite golden transcripts and other expected texts. Check the differences before you
    /// commit.
    Bless,
    /// Run the fault scenarios on whole clusters: all scenarios, or only those whose names contain
    /// SCENARIO.
    Cluster(cluster::Args),
    /// Link the node without shared libraries, for the container image, and start the node.
    Static,
    /// Run the simulator on a range of seeds.
    Sim(sim::Args),
    /// Run two-phase commit under faults: many random transactions from seeds, or a few
    /// transactions in every possible order of events.
    Transactions(transactions::Args),
    /// Switch on each known bug and show that the simulator detects it. Fails if the simulator
    /// misses a bug.
    Mutants(mutants::Args),
    /// Generate the Rust code of `conclave-api` again, after a change of its `.proto` files.
    Protos,
    /// Build etcd, etcdctl and etcdutl into target/peers (needs Go).
    Peers,
    /// Compare Conclave and etcd under the same load.
    Bench(bench::Args),
    /// Compare the Raft core with other Raft libraries, in one process.
    BenchRaft,
    /// Compare the Multi-Paxos core with another Multi-Paxos library, in one process.
    BenchPaxos,
    /// Compare the lookup structures of `conclave-hashring` with other hashing crates, in one
    /// process.
    BenchHashring,
    /// Compare small programs for `conclave-embed` and `conclave-hashring` with the same programs
    /// for other libraries: lines, imported names, dependencies and build time.
    BenchEmbed(bench_embed::Args),
    /// Measure in the simulator how long writes stop after the loss of links or leaders. Draws
    /// docs/partitions.svg.
    Recovery(recovery::Args),
    /// Make a book with search from the documentation, in target/book (needs mdbook).
    Docs,
    /// Take the pictures of the console for the README and its manual (needs chromedriver).
    Screenshots,
    /// Run libFuzzer on every decoder (needs a nightly compiler and cargo-fuzz).
    Fuzz(fuzz::Args),
    /// Check rules that the compiler does not check: dependencies, manifests, unfinished code.
    Tidy,
    /// Run the gate, which every change must pass: the lints, the quick tests, and one part of the
    /// long tests.
    Ci(ci::Args),
    /// Run one of the proofs that take too long for the gate.
    #[command(subcommand)]
    Prove(prove::Proof),
}

fn main() -> ExitCode {
    match run(Cli::parse().task) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<ExitCode> {
    let outcome = match task {
        Task::Up(args) => up::run(&args),
        Task::Certs(args) => certs::run(&args),
        Task::Demo(args) => bench::demo(&args),
        // The last line of this command has the totals, also after a failure.
        Task::Test(args) => return test::run(&args),
        Task::Tiers(args) => test::list(&args),
        Task::Bless => bless::run(),
        Task::Cluster(args) => cluster::run(&args, &workspace::tested_node()?),
        Task::Static => static_binary::run(),
        Task::Sim(args) => sim::run(&args),
        Task::Transactions(args) => transactions::run(&args),
        Task::Mutants(args) => mutants::run(&args),
        Task::Protos => protos::run(),
        Task::Peers => peers::run(),
        Task::Bench(args) => bench::run(&args),
        Task::BenchRaft => bench_consensus::run(Engine::Raft),
        Task::BenchPaxos => bench_consensus::run(Engine::Paxos),
        Task::BenchHashring => bench_hashring::run(),
        Task::BenchEmbed(args) => bench_embed::run(&args),
        Task::Recovery(args) => recovery::run(&args),
        Task::Docs => docs::run(),
        Task::Screenshots => screenshots::run(),
        Task::Fuzz(args) => fuzz::run(&args),
        Task::Tidy => tidy::run(),
        Task::Ci(args) => ci::run(&args),
        Task::Prove(proof) => prove::run(&proof),
    };
    outcome.map(|()| ExitCode::SUCCESS)
}
