//! `cargo xtask bench` and `demo`: run programs of the package `benches`, and pass them the paths
//! of the servers.

use std::process::Command;

use anyhow::Result;
use xtask::engine::Engine;
use xtask::{command, workspace};

use crate::peers;

#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Arguments for the load generator. `cargo xtask bench --help` lists these arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let node = workspace::release_node()?;
    let mut bench =
        command::cargo(["run", "--release", "-p", "conclave-benches", "--bin", "conclave-benches"]);
    bench.arg("--").arg("--conclave").arg(node);
    if workspace::peer("etcd").is_err() && workspace::on_path("go").is_some() {
        peers::run()?;
    }
    match workspace::peer("etcd") {
        Ok(etcd) => {
            // An etcd from an earlier build or from the PATH can differ from the one in `go.mod`.
            let version = command::output(Command::new(&etcd).arg("--version"))?;
            eprintln!("xtask: {}: {}", etcd.display(), version.lines().next().unwrap_or_default());
            bench.arg("--etcd").arg(etcd);
        }
        Err(reason) => eprintln!("xtask: measuring only Conclave: {reason:#}"),
    }
    command::run(bench.args(&args.args))
}

/// The scenario of a demonstration.
#[derive(Clone, Copy, Default, PartialEq, clap::ValueEnum)]
enum Show {
    /// Writes to three nodes, and kills the leader.
    #[default]
    Leader,
    /// Writes to many stores on five nodes, kills a node, and drains another node.
    Stores,
}

#[derive(clap::Args)]
pub(crate) struct DemoArgs {
    /// The scenario to show.
    #[arg(value_enum, default_value_t)]
    show: Show,
    /// The engine that replicates the data.
    #[arg(long, value_enum, default_value_t)]
    engine: Engine,
}

pub(crate) fn demo(args: &DemoArgs) -> Result<()> {
    let node = workspace::development_node()?;
    workspace::build("--bin conclave-demo")?;
    let mut demo = Command::new(workspace::target().join("debug/conclave-demo"));
    demo.arg("--conclave").arg(node).arg(args.engine.flag());
    command::run(demo.args((args.show == Show::Stores).then_some("--stores")))
}
