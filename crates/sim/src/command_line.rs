//! Parses the command line, and runs its seeds. All programs of this crate use this module.

use std::{
    collections::BTreeMap,
    env,
    fmt::Display,
    iter::Skip,
    num::NonZeroUsize,
    ops::Range,
    process::ExitCode,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
};

/// Parses the arguments of the process. If the user asks for help, prints the usage. If `parse`
/// refuses the arguments, prints the reason and the usage.
///
/// # Errors
/// Returns the exit code: 0 after a request for help, or 2 if `parse` refuses the arguments.
pub fn read<T, E: Display>(
    usage: &str,
    parse: impl FnOnce(Skip<env::Args>) -> Result<T, E>,
) -> Result<T, ExitCode> {
    if env::args().any(|argument| argument == "--help" || argument == "-h") {
        println!("{usage}");
        return Err(ExitCode::SUCCESS);
    }
    parse(env::args().skip(1)).map_err(|why| {
        eprintln!("{why}\n\n{usage}");
        ExitCode::from(2)
    })
}

/// Parses the value of `--seeds`: a range `A..B`, or a single seed.
///
/// # Errors
/// If the text is neither.
pub fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").unwrap_or((text, ""));
    let range = from.parse().ok().and_then(|from: u64| {
        Some(from..if to.is_empty() { from.checked_add(1)? } else { to.parse().ok()? })
    });
    range.ok_or_else(|| format!("--seeds needs A..B or A, not {text}"))
}

/// Runs the seeds on several threads, until `take` returns false. `take` gets the results in the
/// order of the seeds, so the output does not depend on the number of threads.
pub fn run_seeds<T: Send>(
    seeds: &Range<u64>,
    threads: NonZeroUsize,
    run: impl Fn(u64) -> T + Sync,
    mut take: impl FnMut(T) -> bool,
) {
    let (next, (done, results)) = (AtomicU64::new(seeds.start), mpsc::channel());
    std::thread::scope(|scope| {
        for done in std::iter::repeat_n(done, threads.get()) {
            let (next, run) = (&next, &run);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || done.send((seed, run(seed))).is_err() {
                        return;
                    }
                }
            });
        }
        let (mut early, mut due) = (BTreeMap::new(), seeds.start);
        for (seed, result) in results {
            early.insert(seed, result);
            while let Some(result) = early.remove(&due) {
                due += 1;
                if !take(result) {
                    return;
                }
            }
        }
    });
}
