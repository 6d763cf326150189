//! Simulates the stores of a cluster under faults.

#![forbid(unsafe_code)]

use std::{
    num::NonZeroUsize,
    ops::Range,
    process::ExitCode,
    time::{Duration, Instant},
};

use conclave_sim::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    command_line,
    engine::Engine,
    stores::{ArchiveCounters, Counters, Outcome, Run, run, run_archived, run_twice},
};

const USAGE: &str = "\
Runs a simulated cluster whose stores are created, moved and deleted under faults, and checks that \
                     no data is lost.

Usage: conclave-stores --seeds A..B [--engine NAME] [--seconds N] [--hours N] [--threads N] \
                     [--once] [--calm] [--bad-disks] [--archive]
                       [--transactions N [--committed N]] [--mutant NAME] [--brief | --verbose]
       conclave-stores [--transactions N] --mutants

  --seeds A..B    the seeds from A up to, not including, B; or a single seed
  --engine NAME   the engine of the catalog: raft or paxos (default: the seed decides); each store \
                     has a random engine
  --seconds N     simulated seconds with faults for each seed (default 30)
  --hours N       stop after N simulated hours, even if seeds are left
  --threads N     number of seeds that run at a time (default 1)
  --once          run each seed once instead of twice
  --calm          no faults, and no store is deleted
  --bad-disks     the disks of the logs also become full, fail to sync, flip bits and lose writes
  --archive       the nodes upload to a bucket with faults, and restores from it are checked
  --transactions N  N teams of about 15 clients run transactions over several stores; each team \
                     has its own keys
  --committed N   stop after N transactions over several stores, even if seeds are left
  --mutant NAME   put a known bug back (in a build with the feature `mutants`), and stop at the \
                     first seed with a violation
  --mutants       list the known bugs
  --brief         print only violations and totals
  --verbose       print the seed's options and every event
Exit code 1 if a check failed.";

/// Maximum number of teams. A *team* is a set of clients that run transactions on the same keys.
/// With more teams, the key names of different teams would collide.
const TEAMS_MAX: u32 = 400;

struct Arguments {
    seeds: Range<u64>,
    engine: Option<Engine>,
    /// Maximum simulated time, summed over all seeds.
    limit: SimTime,
    /// The run stops when the total number of committed cross-store transactions reaches this
    /// value. The total includes all seeds.
    committed: u64,
    threads: NonZeroUsize,
    once: bool,
    archives: bool,
    brief: bool,
    lists_mutants: bool,
    run: Run,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut parsed = Arguments {
        seeds: 0..0,
        engine: None,
        limit: SimTime::MAX,
        committed: u64::MAX,
        threads: NonZeroUsize::MIN,
        once: false,
        archives: false,
        brief: false,
        lists_mutants: false,
        run: Run::of(0),
    };
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        let number = |value: String| {
            value.parse::<u64>().map_err(|_| format!("{argument} needs a number, not {value}"))
        };
        match argument.as_str() {
            "--seeds" => parsed.seeds = command_line::seeds(&value()?)?,
            "--engine" => {
                let value = value()?;
                let engine = Engine::named(&value);
                parsed.engine = Some(engine.ok_or_else(|| format!("no engine {value}"))?);
            }
            "--seconds" => parsed.run.duration = number(value()?)? * SECOND,
            "--hours" => parsed.limit = number(value()?)?.saturating_mul(3600 * SECOND),
            "--threads" => {
                parsed.threads =
                    value()?.parse().map_err(|_| "--threads needs a number above 0")?;
            }
            "--once" => parsed.once = true,
            "--archive" => parsed.archives = true,
            "--calm" => parsed.run.calm = true,
            "--bad-disks" => parsed.run.bad_disks = true,
            "--transactions" => {
                let teams = value()?.parse().ok().filter(|teams| (1..=TEAMS_MAX).contains(teams));
                parsed.run.teams = teams.ok_or_else(|| {
                    format!("--transactions needs a number of teams from 1 to {TEAMS_MAX}")
                })?;
            }
            "--committed" => parsed.committed = number(value()?)?,
            "--brief" => parsed.brief = true,
            "--verbose" => parsed.run.print = true,
            "--mutants" => parsed.lists_mutants = true,
            #[cfg(feature = "mutants")]
            "--mutant" => {
                let value = value()?;
                let named = conclave_consensus::Mutant::named(&value);
                parsed.run.mutant = Some(named.ok_or_else(|| format!("no mutant {value}"))?);
                parsed.once = true;
            }
            other => return Err(format!("unknown argument {other}")),
        }
    }
    if parsed.seeds.is_empty() && !parsed.lists_mutants {
        return Err("--seeds is missing or contains no seed".to_owned());
    }
    Ok(parsed)
}

fn main() -> ExitCode {
    match command_line::read(USAGE, parse) {
        Ok(arguments) if arguments.lists_mutants => {
            list_mutants(arguments.run.teams > 0);
            ExitCode::SUCCESS
        }
        Ok(arguments) => ExitCode::from(u8::from(!run_all(&arguments))),
        Err(code) => code,
    }
}

fn list_mutants(has_transactions: bool) {
    #[cfg(not(feature = "mutants"))]
    let _ = has_transactions;
    #[cfg(feature = "mutants")]
    for mutant in conclave_consensus::Mutant::ALL {
        if if has_transactions { mutant.is_of_transactions() } else { mutant.is_of_stores() } {
            println!("{}", mutant.name());
        }
    }
}

/// Interval at which `--brief` prints a line of totals.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// The results of all seeds so far.
struct Total {
    began: Instant,
    /// The time at which the next line of totals is due. Only `--brief` prints these lines.
    report_at: Instant,
    seeds: u64,
    failed: u64,
    simulated: SimTime,
    counters: Counters,
    archive: Option<ArchiveCounters>,
}

/// Runs the seeds on several threads. Returns true if all checks passed.
fn run_all(arguments: &Arguments) -> bool {
    let mut total = Total::new();
    let run_seed = |seed| {
        let engine = arguments.engine.unwrap_or(Run::of(seed).engine);
        let plan = Run { seed, engine, ..arguments.run };
        if !arguments.archives {
            return (if arguments.once { run(&plan) } else { run_twice(&plan) }, plan, None);
        }
        let (mut outcome, archive) = run_archived(&plan);
        if !arguments.once
            && run_archived(&Run { print: false, ..plan }) != (outcome.clone(), archive)
        {
            outcome.violation = Some(Violation {
                invariant: "determinism",
                what: "two runs of the seed differ".to_owned(),
            });
        }
        (outcome, plan, Some(archive))
    };
    command_line::run_seeds(&arguments.seeds, arguments.threads, run_seed, |result| {
        let (outcome, plan, archive) = result;
        if let Some(counters) = archive {
            total.archive.get_or_insert_default().add(&counters);
        }
        total.take(&plan, &outcome, arguments.brief);
        (total.failed == 0 || !has_mutant(&plan))
            && total.simulated < arguments.limit
            && total.counters.transactions < arguments.committed
    });
    total.print("total");
    total.failed == 0
}

#[cfg(feature = "mutants")]
fn has_mutant(run: &Run) -> bool {
    run.mutant.is_some()
}

#[cfg(not(feature = "mutants"))]
fn has_mutant(_: &Run) -> bool {
    false
}

impl Total {
    fn new() -> Self {
        let (began, counters) = (Instant::now(), Counters::default());
        let report_at = began + REPORT_EVERY;
        Self { began, report_at, seeds: 0, failed: 0, simulated: 0, counters, archive: None }
    }

    fn print(&self, title: &str) {
        let Self { began, seeds, failed, simulated, counters, .. } = self;
        let hours = *simulated as f64 / SECOND as f64 / 3600.0;
        let took = began.elapsed().as_secs_f64();
        println!(
            "{title}: {seeds} seeds, {hours:.2} simulated hours, {took:.1} s, {failed} violated"
        );
        println!("       {}", line(counters));
        if counters.transactions > 0 {
            println!("       {}", transactions(counters));
        }
        if let Some(c) = self.archive {
            println!(
                "       {} failed requests to the bucket, {} gaps, {} restores ({} held back, {} \
                 parts settled), {} refused for other stores, {} sums checked",
                c.failures, c.gaps, c.restores, c.held_back, c.settled, c.conflicts, c.sums
            );
        }
    }

    fn take(&mut self, run: &Run, outcome: &Outcome, brief: bool) {
        let (seed, engine) = (run.seed, run.engine.name());
        self.seeds += 1;
        self.simulated += outcome.simulated;
        self.counters.add(&outcome.counters);
        if !brief {
            let Outcome { counters, trace, .. } = outcome;
            let committed = counters.transactions;
            println!(
                "seed {seed}: {}, {committed} transactions, trace {trace:016x}",
                line(counters)
            );
        } else if Instant::now() >= self.report_at {
            self.report_at = Instant::now() + REPORT_EVERY;
            self.print("so far");
        }
        if let Some(violation) = &outcome.violation {
            self.failed += 1;
            let after = outcome.simulated / (SECOND / 1000);
            println!("seed {seed}: VIOLATION after {after} ms\n  {violation}");
            println!(
                "  repeat with: cargo run --release -p conclave-sim --bin conclave-stores -- \
                 --seeds {seed} --engine {engine} --seconds {}{}{}{}{}",
                run.duration / SECOND,
                if self.archive.is_some() { " --archive" } else { "" },
                if run.calm { " --calm" } else { "" },
                if run.bad_disks { " --bad-disks" } else { "" },
                match run.teams {
                    0 => String::new(),
                    teams => format!(" --transactions {teams}"),
                }
            );
        }
    }
}

fn transactions(c: &Counters) -> String {
    format!(
        "{} transactions over several stores, {} attempts and {} requests repeated, {} reads \
         waited, {} requests for the alarm of a full store, {} parts and {} commits finished for \
         lost coordinators, keys locked for up to {} ms after the restart of all nodes, and for up \
         to {} ms after {} power cuts of one node",
        c.transactions,
        c.attempts,
        c.repeated,
        c.blocked_reads,
        c.alarms,
        c.resolved,
        c.delivered,
        c.longest_lock / MS,
        c.longest_outage_lock / MS,
        c.outages
    )
}

fn line(c: &Counters) -> String {
    format!(
        "{} stores created, {} moved ({} new leaders of the catalog meanwhile), {} removed, \
         {} writes ({} refused, {} unknown), {} crashes, {} lost disks ({} with flipped bits, \
         {} with lost writes), {} failed syncs, {} full disks, {} pauses, {} partitions, \
         {} transfers, {} checkpoints, {} snapshots, {} unloads",
        c.stores,
        c.moves,
        c.elections_in_moves,
        c.purges,
        c.answered,
        c.refused,
        c.unknown,
        c.crashes,
        c.lost,
        c.damaged,
        c.lies,
        c.failed_syncs,
        c.full,
        c.pauses,
        c.partitions,
        c.transfers,
        c.checkpoints,
        c.snapshots,
        c.unloads
    )
}
