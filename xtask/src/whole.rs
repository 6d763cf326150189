//! `cargo xtask sim --whole`: runs the random operator of `tests/tests/long/whole`. Each seed
//! gets a process of its own, because only the first run of a process repeats exactly.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use xtask::command;

use crate::test::programs;

/// For more seeds, an optimised build saves time.
const UNOPTIMISED_SEEDS_MAX: u64 = 20;

/// Lets glibc keep freed memory. The simulated nodes and commands would otherwise ask the kernel
/// for the same pages again and again.
const KEEP_MEMORY: &str = "glibc.malloc.trim_threshold=4000000000:\
                           glibc.malloc.mmap_threshold=33000000:glibc.malloc.tcache_count=4000";

/// Parses `A..B`, or a single seed.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>> {
    let number = |text: &str| text.parse::<u64>().context("--seeds needs a number, or A..B");
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };
    ensure!(!seeds.is_empty(), "--seeds {text} has no seed");
    Ok(seeds)
}

/// Runs seeds on all cores, until one fails. No seed begins after the time `limit`.
pub(crate) fn run(seeds: Range<u64>, rounds: Option<u32>, limit: Duration) -> Result<()> {
    let mut built = None;
    let profile = if seeds.end - seeds.start > UNOPTIMISED_SEEDS_MAX { "whole" } else { "dev" };
    programs::build(&format!("--profile={profile} --workspace --test long"), |program| {
        built = Some(program);
        Ok(())
    })?;
    let program = built.context("cargo has built no test program")?;
    let (began, has_failed) = (Instant::now(), AtomicBool::new(false));
    let [begun, passed, simulated_seconds, real_ms] = [0; 4].map(AtomicU64::new);
    let work = || -> Result<()> {
        while !has_failed.load(Relaxed) && began.elapsed() < limit {
            ensure!(!command::interrupted(), "interrupted");
            let Some(seed) = seeds.clone().nth(begun.fetch_add(1, Relaxed).try_into()?) else {
                break;
            };
            let (mut test, since) = (program.command(), Instant::now());
            test.args(["--ignored", "--nocapture", "--exact", "whole::one_seed"])
                .env("GLIBC_TUNABLES", KEEP_MEMORY)
                .env("CONCLAVE_SEED", seed.to_string());
            let output =
                test.envs(rounds.map(|count| ("CONCLAVE_ROUNDS", count.to_string()))).output()?;
            eprint!("{}", String::from_utf8_lossy(&output.stderr));
            if !output.status.success() {
                has_failed.store(true, Relaxed);
                bail!("the seed {seed} has failed");
            }
            let said = String::from_utf8_lossy(&output.stdout);
            let field = |name| said.lines().find_map(|line| line.strip_prefix(name)).context(name);
            let seconds = field("seconds: ")?.parse()?;
            println!("seed {seed}: {seconds} simulated seconds, trace {}", field("trace: ")?);
            passed.fetch_add(1, Relaxed);
            simulated_seconds.fetch_add(seconds, Relaxed);
            real_ms.fetch_add(since.elapsed().as_millis().try_into()?, Relaxed);
        }
        Ok(())
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    let (passed, seconds) = (passed.into_inner(), simulated_seconds.into_inner());
    println!(
        "{passed} seeds passed: {} simulated minutes, {} for each minute of one core",
        seconds / 60,
        seconds * 1_000 / real_ms.into_inner().max(1)
    );
    Ok(())
}
