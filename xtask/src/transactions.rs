//! `cargo xtask transactions`: tests two-phase commit under faults. `cargo xtask prove
//! transactions` runs a longer test.

use std::num::NonZeroUsize;

use anyhow::Result;
use xtask::command;

use crate::prove::Seeds;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Arguments for the simulator. `-- --help` lists the arguments, and `-- --mutants` switches
    /// on each known bug.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

/// Number of seeds in the long run. Each runs 5,000 transactions, which makes ten million in total.
const SEEDS: u64 = 2_000;

/// Bounds for the explorer, which tries every order of events. Each line is a separate run. With
/// `--rest-every N`, the explorer selects about one in N states. From each selected state, the
/// explorer runs all transactions to their end without further faults, and checks the result.
const BOUNDS: &[&str] = &[
    "--explore all --crashes 1 --repetitions 1 --timeouts 1 --rest-every 50 --states-max 3000000",
    "--explore participant --crashes 2 --repetitions 1 --timeouts 2 --sweeps 1 --rest-every 200 \
     --states-max 10000000",
    "--explore agent --crashes 0 --repetitions 1 --timeouts 1 --usurpers 1 --rest-every 50 \
     --states-max 3000000",
];

pub(crate) fn run(args: &Args) -> Result<()> {
    simulator(args.args.iter().map(String::as_str))
}

pub(crate) fn prove(seeds: Seeds) -> Result<()> {
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).to_string();
    simulator(["--seeds", &seeds.take(SEEDS), "--once", "--threads", &threads])?;
    BOUNDS.iter().try_for_each(|bounds| simulator(bounds.split_whitespace()))?;
    simulator(["--mutants"])
}

fn simulator<'a>(args: impl IntoIterator<Item = &'a str>) -> Result<()> {
    let args: Vec<&str> = args.into_iter().collect();
    let mut run = command::cargo(["run", "--release", "--locked", "-p", "conclave-sim"]);
    if args.iter().any(|arg| arg.starts_with("--mutant")) {
        run.args(["--features", "mutants"]);
    }
    command::run(run.args(["--bin", "conclave-transactions", "--"]).args(args))
}
