//! `cargo xtask sim`: runs the simulator on a range of seeds.

use std::time::Duration;

use anyhow::Result;
use xtask::command;

use crate::whole;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The seeds. A..B runs the seeds A to B-1, and a single number runs only that seed.
    #[arg(long, default_value = "0..20")]
    pub(crate) seeds: String,
    /// Run whole nodes and a random operator, instead of the consensus core.
    #[arg(long, conflicts_with = "args")]
    pub(crate) whole: bool,
    /// With --whole, the number of rounds for each seed.
    #[arg(long, requires = "whole")]
    pub(crate) rounds: Option<u32>,
    /// Further arguments for the simulator. `-- --help` lists these arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) args: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if args.whole {
        return whole::run(whole::seeds(&args.seeds)?, args.rounds, Duration::MAX);
    }
    let mut run =
        command::cargo(["run", "--release", "-p", "conclave-sim", "--bin", "conclave-sim", "--"]);
    command::run(run.args(["--seeds", &args.seeds]).args(&args.args))
}
