//! Simulates two-phase commit under faults: runs seeds, explores schedules, and tests mutants.

#![forbid(unsafe_code)]

use std::{num::NonZeroUsize, ops::Range, process::ExitCode, time::Instant};

use conclave_sim::{
    command_line,
    commit::{Bounds, Outcome, Run, cases, explore, run, run_twice},
};

const USAGE: &str = "\
Runs transactions over simulated participants under faults, or explores every schedule of a few \
                     transactions.

Usage: conclave-transactions --seeds A..B [--transactions N] [--threads N] [--once] [--calm] \
                     [--mutant NAME]
       conclave-transactions --explore CASE [--crashes N] [--repetitions N] [--timeouts N] \
                     [--sweeps N]
                             [--usurpers N] [--rest-every N] [--states-max N] [--mutant NAME]
       conclave-transactions --mutants [--seeds A..B]

  --seeds A..B       the seeds A up to, not including, B; or a single one
  --transactions N   transactions for each seed (default 5000)
  --threads N        number of seeds that run at a time (default 1)
  --once             run each seed once instead of twice
  --calm             no faults
  --explore CASE     `all`, or a part of the case's name
  --rest-every N     let one of so many states come to rest (default 1)
  --mutant NAME      put a known bug back in (in a build with the feature `mutants`)
  --mutants          put each known bug back in, and print which checker reported it
Exit code 1 if a check failed, or if no checker reported a known bug.";

struct Arguments {
    seeds: Range<u64>,
    threads: NonZeroUsize,
    once: bool,
    run: Run,
    explore: Option<String>,
    bounds: Bounds,
    mutants: bool,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut parsed = Arguments {
        seeds: 0..1_000,
        threads: NonZeroUsize::MIN,
        once: false,
        run: Run::of(0),
        explore: None,
        bounds: Bounds::default(),
        mutants: false,
    };
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let number = |value: String| {
            value.parse::<u64>().map_err(|_| format!("{argument} needs a number, not {value}"))
        };
        let small = |value: String| {
            value
                .parse::<u8>()
                .map_err(|_| format!("{argument} needs a number up to 255, not {value}"))
        };
        match argument.as_str() {
            "--seeds" => parsed.seeds = command_line::seeds(&value()?)?,
            "--transactions" => parsed.run.transactions = number(value()?)?,
            "--threads" => {
                parsed.threads =
                    value()?.parse().map_err(|_| "--threads needs a number above 0")?;
            }
            "--once" => parsed.once = true,
            "--calm" => parsed.run.calm = true,
            "--explore" => parsed.explore = Some(value()?),
            "--crashes" => parsed.bounds.crashes = small(value()?)?,
            "--repetitions" => parsed.bounds.repetitions = small(value()?)?,
            "--timeouts" => parsed.bounds.timeouts = small(value()?)?,
            "--sweeps" => parsed.bounds.sweeps = small(value()?)?,
            "--usurpers" => parsed.bounds.usurpers = small(value()?)?,
            "--rest-every" => parsed.bounds.rest_every = number(value()?)?.max(1),
            "--states-max" => parsed.bounds.states_max = number(value()?)? as usize,
            #[cfg(feature = "mutants")]
            "--mutant" => {
                let value = value()?;
                let named = conclave_twopc::Mutant::named(&value);
                parsed.run.mutant = Some(named.ok_or_else(|| format!("no mutant {value}"))?);
            }
            #[cfg(feature = "mutants")]
            "--mutants" => parsed.mutants = true,
            other => return Err(format!("unknown argument {other}")),
        }
    }
    Ok(parsed)
}

fn main() -> ExitCode {
    let arguments = match command_line::read(USAGE, parse) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    let well = match &arguments.explore {
        _ if arguments.mutants => hunt_all(&arguments),
        Some(case) => explore_all(case, &arguments),
        None => simulate(&arguments),
    };
    ExitCode::from(u8::from(!well))
}

fn simulate(arguments: &Arguments) -> bool {
    let began = Instant::now();
    let (mut seeds, mut violated, mut all) = (0, 0, Outcome::default());
    let run_seed = |seed| {
        let plan = Run { seed, ..arguments.run };
        (if arguments.once { run(&plan) } else { run_twice(&plan) }, plan)
    };
    command_line::run_seeds(
        &arguments.seeds,
        arguments.threads,
        run_seed,
        |(outcome, Run { seed, .. })| {
            if let Some(violation) = &outcome.violation {
                println!(
                    "seed {seed}: VIOLATION after {} ms\n  {violation}",
                    outcome.time / 1_000_000
                );
            }
            seeds += 1;
            violated += u64::from(outcome.violation.is_some());
            all.begun += outcome.begun;
            all.committed += outcome.committed;
            all.crashes += outcome.crashes;
            all.disturbed += outcome.disturbed;
            all.time += outcome.time;
            true
        },
    );
    println!(
        "total: {seeds} seeds, {} transactions, {} of them committed, {} crashes, {} packets \
         lost, doubled or late, {:.1} simulated hours, {:.1} s, {violated} violated",
        all.begun,
        all.committed,
        all.crashes,
        all.disturbed,
        all.time as f64 / 3.6e12,
        began.elapsed().as_secs_f64()
    );
    violated == 0
}

fn explore_all(case: &str, arguments: &Arguments) -> bool {
    let mut well = true;
    #[cfg(feature = "mutants")]
    conclave_twopc::Mutant::choose(arguments.run.mutant);
    for (name, shards, plans) in cases() {
        if case != "all" && !name.contains(case) {
            continue;
        }
        let began = Instant::now();
        let report = explore(shards, &plans, arguments.bounds);
        println!("{name}: {report}, {:.1} s", began.elapsed().as_secs_f64());
        well &= report.violation.is_none();
    }
    well
}

/// Runs seeds with each mutant (a deliberate bug) until a checker reports a violation. Returns true
/// if the checkers detected every mutant.
#[cfg(feature = "mutants")]
fn hunt_all(arguments: &Arguments) -> bool {
    use conclave_twopc::Mutant;

    let (mut caught, mut survived) = (0, 0);
    for mutant in Mutant::ALL.iter().copied() {
        let began = Instant::now();
        let seen = arguments.seeds.clone().find_map(|seed| {
            let outcome = run(&Run { seed, mutant: Some(mutant), ..arguments.run });
            Some((seed, outcome.violation?))
        });
        match seen {
            Some((seed, violation)) => {
                caught += 1;
                let (seeds, seconds) =
                    (seed + 1 - arguments.seeds.start, began.elapsed().as_secs_f64());
                println!(
                    "{:<26} caught by {} after {seeds} seeds, {seconds:.1} s",
                    mutant.name(),
                    violation.invariant
                );
                println!("{:<26} {}", "", violation.what.chars().take(150).collect::<String>());
            }
            None => {
                survived += 1;
                println!("{:<26} SURVIVED", mutant.name());
            }
        }
    }
    println!("mutants: {caught} caught, {survived} survived");
    survived == 0
}

#[cfg(not(feature = "mutants"))]
fn hunt_all(_: &Arguments) -> bool {
    false
}
