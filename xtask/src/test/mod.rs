//! `cargo xtask test` runs the tests of one [tier](tiers), and `cargo xtask tiers` lists the tier
//! of each test. Both need only cargo.

pub(crate) mod parts;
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

use self::parts::Part;
use self::programs::Program;
use self::runner::Queue;
pub(crate) use self::runner::{PROPTEST_SEED, SCENARIOS, Variables};
pub(crate) use self::tiers::Tier;
use crate::metadata::Metadata;

/// The programs whose tests wait longest. They are built first, so that they wait while the other
/// programs compile.
const FIRST: &str = "--workspace --test quick --test server";
/// Selects the programs that `cargo test` runs.
const USUAL: &str = "--workspace --tests";
/// The name of the long test that runs the examples in the documentation.
const DOCTESTS: &str = "doctests";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The tier to run. The default is `quick`; with names of tests, it is both.
    #[arg(long, value_enum)]
    tier: Option<Wanted>,
    /// Run only the long tests of this part of the gate: 1 to 4.
    #[arg(long, conflicts_with = "tier")]
    part: Option<Part>,
    /// Run only the tests whose names contain one of these texts. If an argument begins with `-`,
    /// run `cargo test --workspace` with these arguments instead.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Wanted {
    /// The tests that `cargo test` runs too.
    Quick,
    /// The tests that need much time, or other programs.
    Long,
}

/// Which tests to run.
pub(crate) struct Selection<'a> {
    pub(crate) tiers: &'a [Tier],
    pub(crate) part: Option<Part>,
    /// The only program that has wanted tests, such as `long`. `None` builds all programs.
    pub(crate) target: Option<&'a str>,
    /// Judges a test by its full name, such as `conclave-kv/lib keymap::tests::…`.
    pub(crate) is_wanted: &'a (dyn Fn(&str) -> bool + Sync),
}

impl Selection<'_> {
    fn has(&self, tier: &Tier, program: &str, test: &str) -> bool {
        self.tiers.contains(tier)
            && self.part.is_none_or(|part| part == Part::of(program, test))
            && (self.is_wanted)(&format!("{program} {test}"))
    }

    /// The selected tests of a program in one tier.
    fn of(&self, program: &Program, metadata: &Metadata, tier: &Tier) -> Result<Vec<String>> {
        let mut tests = tiers::select(program, metadata, tier)?;
        tests.retain(|test| self.has(tier, &program.name(), test));
        Ok(tests)
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let words = &args.args;
    skipped::forget();
    if words.iter().any(|word| word.starts_with('-')) {
        let has_own_flag = args.tier.is_some() || args.part.is_some();
        ensure!(!has_own_flag, "with --tier or --part, give only names of tests");
        let outcome = command::run(command::cargo(["test", "--workspace"]).args(words));
        skipped::report();
        return outcome.map(|()| ExitCode::SUCCESS);
    }
    let (tiers, label): (&[Tier], _) = match (args.tier, args.part) {
        (_, Some(part)) => (&[Tier::Long], format!("part-{part}")),
        (Some(Wanted::Long), _) => (&[Tier::Long], "long".to_owned()),
        (None, _) if !words.is_empty() => (&[Tier::Quick, Tier::Long], "named".to_owned()),
        (None | Some(Wanted::Quick), _) => (&[Tier::Quick], "quick".to_owned()),
    };
    let is_wanted = |name: &str| words.is_empty() || words.iter().any(|word| name.contains(word));
    let selection = Selection { tiers, part: args.part, target: None, is_wanted: &is_wanted };
    let has_passed = run_selected(&label, &selection, &Variables::new())?;
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs tests with these environment variables, and prints the results under `label`. Returns
/// whether no test has failed.
pub(crate) fn run_selected(
    label: &str,
    selection: &Selection<'_>,
    variables: &Variables,
) -> Result<bool> {
    let started = Instant::now();
    let metadata = Metadata::read()?;
    let is_quick = selection.tiers == [Tier::Quick];
    // Most long tests that wait start a cluster and keep it busy.
    let waiting_per_core = if is_quick { 4 } else { 1 };
    let report = runner::run(waiting_per_core, variables, |queue| {
        workspace::development_node()?;
        let fill = if is_quick { fill_quick } else { fill_any };
        fill(queue, selection, &metadata)?;
        ensure!(!queue.is_unused(), "no such test; `cargo xtask tiers` lists all tests");
        Ok(())
    })?;

    let times = workspace::target().join(format!("seconds-of-{label}.txt"));
    fs::write(&times, report.times)?;
    report.failures.iter().for_each(|failure| println!("\n{failure}"));
    println!();
    report.skips.iter().for_each(|reason| skipped::save(reason));
    skipped::report();
    let minutes = started.elapsed().as_secs_f64() / 60.0;
    println!("{minutes:.1} minutes; the time of each test is in {}", times.display());
    println!("{label}: {}", report.totals);
    Ok(report.totals.failed == 0)
}

/// Adds the quick tests of each program as soon as the program is built.
fn fill_quick(queue: &Queue<'_>, selection: &Selection<'_>, metadata: &Metadata) -> Result<()> {
    let mut seen = BTreeSet::new();
    for build in [FIRST, USUAL] {
        programs::build(build, |program| {
            if seen.insert(program.executable.clone()) {
                queue.add(&program, &Tier::Quick, &selection.of(&program, metadata, &Tier::Quick)?);
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Builds the programs, and then adds the selected tests. Some long tests build an example, and
/// their cargo would have to wait for a build that still runs.
fn fill_any(queue: &Queue<'_>, selection: &Selection<'_>, metadata: &Metadata) -> Result<()> {
    let programs = match selection.target {
        Some(target) => programs_named(target)?,
        None => all_programs(metadata)?,
    };
    if selection.has(&Tier::Long, DOCTESTS, "") {
        queue.add_cargo(DOCTESTS, "test --workspace --doc --no-fail-fast --quiet");
    }
    let mut has_searches = false;
    for program in &programs {
        for tier in selection.tiers {
            let tests = selection.of(program, metadata, tier)?;
            if *tier == Tier::Long && parts::is_search(&program.name()) {
                has_searches |= !tests.is_empty();
            } else {
                queue.add(program, tier, &tests);
            }
        }
    }
    if has_searches {
        programs::build(&parts::build_of_searches(), |program| {
            queue.add(&program, &Tier::Long, &selection.of(&program, metadata, &Tier::Long)?);
            Ok(())
        })?;
    }
    Ok(())
}

/// Builds all test programs: those that `cargo test` leaves out, and the others. This takes two
/// commands, because `--tests` would override `--test`.
fn all_programs(metadata: &Metadata) -> Result<Vec<Program>> {
    let left_out = metadata.members().flat_map(|package| &package.left_out);
    let left_out = left_out.fold("--workspace".to_owned(), |all, name| all + " --test " + name);
    // A name such as `suite` selects a program of both kinds.
    let mut programs = BTreeMap::new();
    for build in [&left_out, USUAL] {
        programs::build(build, |program| {
            programs.insert(program.executable.clone(), program);
            Ok(())
        })?;
    }
    Ok(programs.into_values().collect())
}

/// Builds only the test programs with this name, such as `long`.
fn programs_named(target: &str) -> Result<Vec<Program>> {
    let mut found = Vec::new();
    programs::build(&format!("--workspace --test {target}"), |program| {
        found.push(program);
        Ok(())
    })?;
    Ok(found)
}

/// The tests of the program `target` whose full names begin with `start`, without this start.
pub(crate) fn names(target: &str, start: &str, tiers: &[Tier]) -> Result<Vec<String>> {
    let metadata = Metadata::read()?;
    let mut names = Vec::new();
    for program in programs_named(target)? {
        for (test, tier) in tiers::of(&program, &metadata)? {
            if tier.is_some_and(|tier| tiers.contains(&tier)) {
                let name = format!("{} {test}", program.name());
                names.extend(name.strip_prefix(start).map(str::to_owned));
            }
        }
    }
    Ok(names)
}

#[derive(clap::Args)]
pub(crate) struct ListArgs {
    /// Print only the number of tests in each tier.
    #[arg(long)]
    count: bool,
}

/// Prints each test with its tier, and a long test also with its part. Fails if a test has no tier.
pub(crate) fn list(args: &ListArgs) -> Result<()> {
    let metadata = Metadata::read()?;
    let mut all = tiers::all(&all_programs(&metadata)?, &metadata)?;
    all.insert((Some(Tier::Long), DOCTESTS.to_owned(), String::new()));
    let mut counts = BTreeMap::<String, usize>::new();
    let mut lost = String::new();
    for (tier, program, name) in all {
        let tier = match tier {
            Some(Tier::Long) if program == tiers::ETCD_CLIENT => "long (clients)".to_owned(),
            Some(Tier::Long) => format!("long (part {})", Part::of(&program, &name)),
            Some(tier) => tier.to_string(),
            None => {
                lost += &format!("\n  {program} {name}");
                continue;
            }
        };
        if !args.count {
            println!("{tier}\t{program}\t{name}");
        }
        *counts.entry(tier).or_default() += 1;
    }
    let counts: Vec<_> = counts.iter().map(|(tier, count)| format!("{tier} {count}")).collect();
    eprintln!("tests in each tier: {}", counts.join(", "));
    if !lost.is_empty() {
        bail!("no command runs these tests; give each a tier, as docs/testing.md says:{lost}");
    }
    Ok(())
}
