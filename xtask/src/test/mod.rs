//! `cargo xtask test` runs the tests of one [tier](tiers), and `cargo xtask tiers` lists the tier
//! of each test. Both need only cargo.

pub(crate) mod programs;
pub(crate) mod proofs;
mod runner;
mod tiers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use xtask::{command, skipped, workspace};

use self::runner::Queue;
use self::tiers::Tier;
use crate::metadata::Metadata;

/// The programs whose tests wait longest. They are built first, so that they wait while the other
/// programs compile.
const FIRST: &str = "--test stores --test server --test node --test commands --test client";
/// Selects the programs that `cargo test` runs.
const USUAL: &str = "--workspace --tests";
/// Runs the examples in the documentation.
const DOCTESTS: &str = "test --workspace --doc --no-fail-fast --quiet";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The tier to run. The default is `test`; with names of tests, it is `test`, `gate` and
    /// `slow`.
    #[arg(long, value_enum)]
    tier: Option<Wanted>,
    /// Run only the tests whose names contain one of these texts. If an argument begins with `-`,
    /// run `cargo test --workspace` with these arguments instead.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Wanted {
    /// The tests that `cargo test` runs too.
    Test,
    /// The tests that need other programs, or whole clusters.
    Gate,
    /// The tests that need too much CPU time for the gate.
    Slow,
    /// The searches and the sweeps of seeds, with optimisation.
    Search,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let (started, words) = (Instant::now(), &args.args);
    skipped::forget();
    if words.iter().any(|word| word.starts_with('-')) {
        ensure!(args.tier.is_none(), "with --tier, give only names of tests");
        let outcome = command::run(command::cargo(["test", "--workspace"]).args(words));
        skipped::report();
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    let tiers: &[Tier] = match args.tier {
        None if !words.is_empty() => &[Tier::Test, Tier::Gate, Tier::Slow],
        None | Some(Wanted::Test) => &[Tier::Test],
        Some(Wanted::Gate) => &[Tier::Gate],
        Some(Wanted::Slow) => &[Tier::Slow],
        Some(Wanted::Search) => &[Tier::Search],
    };
    let metadata = Metadata::read()?;
    // Most tests of the later tiers start a cluster and keep it busy.
    let waiting_per_core = if tiers == [Tier::Test] { 4 } else { 2 };
    let report = runner::run(waiting_per_core, |queue| {
        let added = tiers.iter().map(|tier| fill(queue, tier, words, &metadata));
        let added = added.sum::<Result<usize>>()?;
        ensure!(added > 0, "no such test in this tier; `cargo xtask tiers` lists all tests");
        Ok(())
    })?;

    let times = workspace::target().join(format!("seconds-of-{}.txt", tiers[0]));
    fs::write(&times, report.times)?;
    report.failures.iter().for_each(|failure| println!("\n{failure}"));
    println!();
    skipped::report();
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    println!("{minutes:.1} minutes; the time of each test is in {}", times.display());
    println!("{}: {}", tiers[0], report.totals);
    Ok(if report.totals.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds the programs of a tier, adds their tests to the queue, and returns the number of these
/// tests. With `words`, adds only the tests whose names contain one of them.
fn fill(queue: &Queue<'_>, tier: &Tier, words: &[String], metadata: &Metadata) -> Result<usize> {
    let builds = match tier {
        Tier::Search => vec![proofs::searches()],
        Tier::Gate | Tier::Slow => {
            workspace::build("--bins --examples")?;
            all_programs(metadata)
        }
        _ => {
            workspace::development_node()?;
            vec![format!("--workspace {FIRST}"), USUAL.to_owned()]
        }
    };
    let is_wanted = |name: &str| words.is_empty() || words.iter().any(|word| name.contains(word));
    let (mut seen, mut added) = (BTreeSet::new(), 0);
    for build in builds {
        programs::build(&build, |program| {
            if seen.insert(program.executable.clone()) {
                let mut tests = tiers::select(&program, metadata, tier)?;
                tests.retain(|test| is_wanted(&format!("{} {test}", program.name())));
                queue.add(&program, tier, &tests);
                added += tests.len();
            }
            Ok(())
        })?;
    }
    if *tier == Tier::Gate && is_wanted("doctests") {
        queue.add_cargo("doctests", DOCTESTS);
        added += 1;
    }
    Ok(added)
}

/// The two builds of all test programs: those that `cargo test` leaves out, and the others. In one
/// command, `--tests` would override `--test`.
fn all_programs(metadata: &Metadata) -> Vec<String> {
    let left_out = metadata.members().flat_map(|package| package.left_out.keys());
    let left_out = left_out.fold("--workspace".to_owned(), |all, name| all + " --test " + name);
    vec![left_out, USUAL.to_owned()]
}

#[derive(clap::Args)]
pub(crate) struct ListArgs {
    /// Print only the number of tests in each tier.
    #[arg(long)]
    count: bool,
}

/// Prints each test with its tier. Fails if a test has no tier.
pub(crate) fn list(args: &ListArgs) -> Result<()> {
    let (metadata, mut programs) = (Metadata::read()?, Vec::new());
    for build in all_programs(&metadata) {
        programs::build(&build, |program| {
            programs.push(program);
            Ok(())
        })?;
    }
    let (mut counts, mut lost) = (BTreeMap::<Tier, usize>::new(), String::new());
    for (tier, program, name) in tiers::all(&programs, &metadata)? {
        let Some(tier) = tier else {
            lost += &format!("\n  {program} {name}");
            continue;
        };
        if !args.count {
            println!("{tier}\t{program}\t{name}");
        }
        *counts.entry(tier).or_default() += 1;
    }
    if !args.count {
        println!("{}\tdoctests\tall examples in the documentation", Tier::Gate);
    }
    let counts: Vec<_> = counts.iter().map(|(tier, count)| format!("{tier} {count}")).collect();
    eprintln!("tests in each tier: {}", counts.join(", "));
    if !lost.is_empty() {
        bail!("no command runs these tests; give each a tier, as docs/testing.md says:{lost}");
    }
    Ok(())
}
