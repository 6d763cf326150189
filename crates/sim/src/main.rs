//! Simulates one run for each seed, and prints the results.

#![forbid(unsafe_code)]

use std::{num::NonZeroUsize, ops::Range, process::ExitCode, time::Instant};

use conclave_sim::{
    clock::{SECOND, SimTime},
    command_line,
    engine::Engine,
    run::{Load, Plan, Report, run, run_twice},
    world::Counters,
};

const USAGE: &str = "\
Runs a simulated cluster under faults for each seed, and checks everything that it did.

Usage: conclave-sim --seeds A..B [--engine NAME] [--load NAME] [--locks N] [--hours N] \
                     [--handovers N] [--seconds N] [--once] [--threads N] [--mutant NAME] [--calm]
                    [--lease-bound-ppm N] [--brief | --verbose]

  --seeds A..B    the seeds from A up to, not including, B; or a single seed
  --engine NAME   the consensus engine: raft (the default) or paxos
  --load NAME     the clients: keys or sessions (default: both, each in a separate cluster)
  --locks N       number of locks for the sessions, at most 100 (default: the seed decides)
  --hours N       stop after N simulated hours, even if seeds are left
  --handovers N   stop after N lock handovers; fail if there were fewer, or if no late write \
                     without a fencing token took effect
  --seconds N     simulated seconds with faults for each seed (default 60), and a quarter of that \
                     with sessions
  --calm          no faults; check only the answers to clients, which are correct even with a \
                     mutant
  --lease-bound-ppm N
                  leaders rely on leases and on clocks that drift by at most N parts in a million; \
                     the clocks drift by 100,000
  --once          run each seed once instead of twice
  --threads N     number of seeds that run at a time (default 1)
  --mutant NAME   put a known bug back (in a build with the feature `mutants`), and stop at the \
                     first seed with a violation
  --mutants       list the known bugs in the engine and around it
  --brief         print only violations, and from time to time the totals
  --verbose       print the seed's options and every event
Exit code 1 if a check failed.";

/// Number of seeds between two lines of totals in the output of `--brief`.
const SEEDS_A_WORD: u64 = 2_000;

struct Arguments {
    seeds: Range<u64>,
    /// The program stops when the simulated times of all seeds add up to this limit.
    limit: SimTime,
    /// Number of lock handovers after which the program stops. In a handover, a lock goes from one
    /// owner to the next. `None` if the command line sets no number.
    handovers: Option<u64>,
    once: bool,
    brief: bool,
    /// Whether to list the mutants (deliberate bugs) and do nothing else.
    lists_mutants: bool,
    threads: NonZeroUsize,
    plan: Plan,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut parsed = Arguments {
        seeds: 0..0,
        limit: SimTime::MAX,
        handovers: None,
        once: false,
        brief: false,
        lists_mutants: false,
        threads: NonZeroUsize::MIN,
        plan: Plan::of(0),
    };
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
        match argument.as_str() {
            "--seeds" => parsed.seeds = command_line::seeds(&value()?)?,
            "--seconds" => {
                let seconds: u64 = value()?.parse().map_err(|_| "--seconds needs a number")?;
                parsed.plan.duration = seconds * SECOND;
            }
            "--engine" => {
                let value = value()?;
                parsed.plan.engine = Engine::named(&value)
                    .ok_or_else(|| format!("--engine needs raft or paxos, not {value}"))?;
            }
            "--load" => {
                let value = value()?;
                let load = Load::ALL.into_iter().find(|load| load.name() == value);
                parsed.plan.load = Some(
                    load.ok_or_else(|| format!("--load needs keys or sessions, not {value}"))?,
                );
            }
            "--locks" => {
                parsed.plan.locks = Some(value()?.parse().map_err(|_| "--locks needs a number")?);
            }
            "--hours" => {
                let hours: u64 = value()?.parse().map_err(|_| "--hours needs a number")?;
                parsed.limit = hours.saturating_mul(3600 * SECOND);
            }
            "--handovers" => {
                parsed.handovers =
                    Some(value()?.parse().map_err(|_| "--handovers needs a number")?);
            }
            "--threads" => {
                parsed.threads = value()?.parse().map_err(|_| "--threads needs a number, not 0")?;
            }
            "--mutant" => put_in(&mut parsed, &value()?)?,
            "--calm" => parsed.plan.calm = true,
            "--lease-bound-ppm" => {
                let bound = value()?.parse().map_err(|_| "--lease-bound-ppm needs a number")?;
                parsed.plan.lease_bound_ppm = Some(bound);
            }
            "--once" => parsed.once = true,
            "--brief" => parsed.brief = true,
            "--mutants" => parsed.lists_mutants = true,
            "--verbose" => parsed.plan.print = true,
            other => return Err(format!("unknown argument {other}")),
        }
    }
    if parsed.seeds.is_empty() && !parsed.lists_mutants {
        return Err("--seeds is missing or contains no seed".to_owned());
    }
    Ok(parsed)
}

#[cfg(feature = "mutants")]
fn put_in(arguments: &mut Arguments, name: &str) -> Result<(), String> {
    let mutant =
        conclave_consensus::Mutant::named(name).ok_or_else(|| format!("no mutant {name}"))?;
    (arguments.plan.mutant, arguments.once) = (Some(mutant), true);
    Ok(())
}

#[cfg(not(feature = "mutants"))]
fn put_in(_: &mut Arguments, _: &str) -> Result<(), String> {
    Err("this build has no mutants: build it with the feature `mutants`".to_owned())
}

fn list_mutants(engine: Engine) {
    #[cfg(feature = "mutants")]
    engine.mutants().for_each(|mutant| println!("{}", mutant.name()));
    #[cfg(not(feature = "mutants"))]
    let _ = engine;
}

fn main() -> ExitCode {
    match command_line::read(USAGE, parse) {
        Ok(arguments) if arguments.lists_mutants => {
            list_mutants(arguments.plan.engine);
            ExitCode::SUCCESS
        }
        Ok(arguments) => ExitCode::from(u8::from(run_all(&arguments).failed > 0)),
        Err(code) => code,
    }
}

/// The totals of all seeds.
#[derive(Default)]
struct Total {
    counters: Counters,
    /// The simulated time of all seeds. If a seed ran twice, only one of the two runs counts.
    simulated: SimTime,
    seeds: u64,
    failed: u64,
}

/// Runs the seeds on several threads, and prints the results in the order of the seeds. The output
/// does not depend on the number of threads.
fn run_all(arguments: &Arguments) -> Total {
    let began = Instant::now();
    let times = if arguments.once { 1 } else { 2 };
    let mut total = Total::default();
    let run_seed = |seed| {
        let plan = Plan { seed, ..arguments.plan.clone() };
        (if arguments.once { run(&plan) } else { run_twice(&plan) }, plan)
    };
    command_line::run_seeds(&arguments.seeds, arguments.threads, run_seed, |(report, plan)| {
        total.take(&plan, &report, arguments.brief);
        if arguments.brief && total.seeds % SEEDS_A_WORD == 0 {
            total.say(began.elapsed().as_secs_f64(), times);
        }
        (total.failed == 0 || !stops_at_the_first(&plan))
            && total.simulated < arguments.limit
            && arguments.handovers.is_none_or(|wanted| total.counters.handovers < wanted)
    });
    total.say(began.elapsed().as_secs_f64(), times);
    if let Some(wanted) = arguments.handovers {
        let Counters { handovers, stands, stale_effects, .. } = total.counters;
        println!(
            "locks: {handovers} handovers, {stands} paused owners; late writes that took effect: \
             none with fencing tokens, {stale_effects} without"
        );
        if handovers < wanted || stale_effects == 0 {
            println!("too few handovers, or no late write without a fencing token");
            total.failed += 1;
        }
    }
    total
}

/// Whether the program stops at the first violation. It does so only if the plan has a mutant (a
/// deliberate bug).
fn stops_at_the_first(plan: &Plan) -> bool {
    #[cfg(feature = "mutants")]
    return plan.mutant.is_some();
    #[cfg(not(feature = "mutants"))]
    {
        let _ = plan;
        false
    }
}

impl Total {
    fn take(&mut self, plan: &Plan, report: &Report, brief: bool) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.counters.add(&report.counters);
        if !brief || report.violation.is_some() {
            println!("seed {}: {}, trace {:016x}", plan.seed, line(&report.counters), report.trace);
        }
        if let Some(violation) = &report.violation {
            self.failed += 1;
            let after = report.simulated / (SECOND / 1000);
            println!("seed {}: VIOLATION after {after} ms\n  {violation}", plan.seed);
            println!("  repeat with: {}", plan.command());
        }
    }

    fn say(&self, took: f64, times: u64) {
        let Self { seeds, failed, .. } = self;
        let hours = self.simulated as f64 / SECOND as f64 / 3600.0;
        let speed = (self.simulated * times) as f64 / SECOND as f64 / took;
        println!(
            "total: {seeds} seeds, {hours:.2} simulated hours, at {speed:.0} x real time, \
             {failed} violated"
        );
        println!("       {}", line(&self.counters));
        let density = self.counters.density();
        let rates: Vec<String> = density
            .iter()
            .map(|(what, count, _)| format!("{:.0} {what}", *count as f64 / hours))
            .collect();
        let thin: Vec<&str> = density
            .iter()
            .filter(|(_, count, least)| (*count as f64) < *least as f64 * hours)
            .map(|(what, ..)| *what)
            .collect();
        let verdict = if thin.is_empty() {
            "busy".to_owned()
        } else {
            format!("too few {}", thin.join(", "))
        };
        println!("an hour: {}: {verdict}", rates.join(", "));
    }
}

fn line(c: &Counters) -> String {
    format!(
        "{} operations ({} answered, {} refused, {} unknown), {} puts refused by an alarm, {} \
         entries, {} faults ({} crashes, {} of them inside a disk operation, {} blackouts, {} \
         kills, {} partitions, {} pauses, {} jumps, {} transfers, {} disk faults), {} times \
         little room, {} damaged logs found, {} nodes lost, {} elections, {} checkpoints ({} \
         delays and {} waits for them), {} snapshots ({} transfers resumed, {} restarted), {} \
         membership changes requested, {} configurations chosen, {} nodes wiped, {} groups that \
         slept, {} lock handovers, {} paused owners, {} late writes without fencing tokens",
        c.operations(),
        c.answered,
        c.refused,
        c.unknown,
        c.alarmed,
        c.entries,
        c.faults(),
        c.crashes,
        c.disk_crashes,
        c.blackouts,
        c.kills,
        c.partitions,
        c.pauses,
        c.jumps,
        c.transfers,
        c.disk_faults,
        c.full,
        c.damages_found,
        c.lost,
        c.elections,
        c.checkpoints,
        c.delays,
        c.waits,
        c.snapshots,
        c.resumed,
        c.begun_anew,
        c.changes,
        c.memberships,
        c.retired,
        c.naps,
        c.handovers,
        c.stands,
        c.stale_effects
    )
}
