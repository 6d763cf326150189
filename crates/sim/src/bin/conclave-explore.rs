//! Runs a small group of replicas with every possible order of events, within given limits, and
//! prints the result.

#![forbid(unsafe_code)]

use std::{process::ExitCode, time::Instant};

use conclave_sim::{
    command_line,
    engine::Engine,
    explore::{Bounds, Bug, Move, explore},
};

const USAGE: &str = "\
Explores every schedule of a small group of cores within bounds, and checks every state.

Usage: conclave-explore [--engine NAME] [--replicas N] [--terms N] [--searches N] [--proposals N] \
                     [--in-flight N] [--writes N] [--crashes N]
                        [--repetitions N] [--changes N] [--spare 1] [--led 1] [--states-max N] \
                     [--bug NAME] [--mutant NAME]

  --engine NAME  raft (the default) or paxos
  --searches N   maximum searches for a leader by a replica between two restarts, in Multi-Paxos
  --changes N    maximum membership changes
  --spare 1      the last replica is not a member at first
  --led 1        start with the first replica as leader
  --bug NAME     add a bug around the cores: acknowledges-early, stale-record, forgets-changes
  --mutant NAME  put a known bug back into the cores, in a build with the feature `mutants`
Exit code 1 if a check failed.";

fn parse(
    mut arguments: impl Iterator<Item = String>,
) -> Result<(Engine, Bounds, Option<Bug>), String> {
    let (mut engine, mut bounds, mut bug) = (Engine::Raft, Bounds::small(), None);
    while let Some(argument) = arguments.next() {
        let value = arguments.next().ok_or_else(|| format!("{argument} needs a value"))?;
        let number = || {
            value.parse::<usize>().map_err(|_| format!("{argument} needs a number, not {value}"))
        };
        let small = || {
            value
                .parse::<u8>()
                .map_err(|_| format!("{argument} needs a number up to 255, not {value}"))
        };
        match argument.as_str() {
            "--engine" => {
                engine = Engine::named(&value).ok_or_else(|| format!("no engine {value}"))?
            }
            "--replicas" => bounds.replicas = number()?,
            "--terms" => bounds.terms = number()? as u64,
            "--searches" => bounds.searches = number()? as u64,
            "--proposals" => bounds.proposals = small()?,
            "--in-flight" => bounds.in_flight = number()?,
            "--writes" => bounds.writes = number()?,
            "--crashes" => bounds.crashes = small()?,
            "--repetitions" => bounds.repetitions = small()?,
            "--changes" => bounds.changes = small()?,
            "--spare" => bounds.spare = number()? > 0,
            "--led" => bounds.opening = if number()? > 0 { &[Move::Elect(1)] } else { &[] },
            "--states-max" => bounds.states_max = number()?,
            "--bug" => {
                let named = Bug::NAMED.iter().find(|(name, _)| *name == value);
                bug = Some(named.ok_or_else(|| format!("no bug {value}"))?.1);
            }
            #[cfg(feature = "mutants")]
            "--mutant" => {
                let named = conclave_consensus::Mutant::named(&value);
                conclave_consensus::Mutant::choose_here(Some(
                    named.ok_or_else(|| format!("no mutant {value}"))?,
                ));
            }
            other => return Err(format!("unknown argument {other}")),
        }
    }
    Ok((engine, bounds, bug))
}

fn main() -> ExitCode {
    let (engine, bounds, bug) = match command_line::read(USAGE, parse) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let started = Instant::now();
    println!("{engine:?} {bounds:?}");
    let report = explore(engine, bounds, bug);
    println!("{report}\n{:.1} s", started.elapsed().as_secs_f64());
    ExitCode::from(u8::from(report.violation.is_some()))
}
