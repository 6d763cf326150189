//! Tests two-phase commit in three ways:
//!
//! * with every schedule of a few transactions, within small bounds,
//! * with random runs from a few seeds,
//! * with mutants (deliberate bugs) that the checks must detect.

use conclave_sim::commit::{Bounds, Run, cases, explore, run_twice};

/// This test explores only those `cases` that have a single transaction. It injects a crash or a
/// duplicated message at every possible moment. If a case has fewer than three participants, the
/// test also combines a crash with a duplicated message or with a timeout.
#[test]
fn transactions_are_atomic_in_every_schedule_within_small_bounds() {
    let none =
        Bounds { crashes: 0, repetitions: 0, timeouts: 0, rest_every: 8, ..Bounds::default() };
    let one = [Bounds { crashes: 1, ..none }, Bounds { repetitions: 1, ..none }];
    let two =
        [Bounds { crashes: 1, repetitions: 1, ..none }, Bounds { crashes: 1, timeouts: 1, ..none }];
    let mut states = 0;
    for (name, shards, plans) in cases().into_iter().filter(|(_, _, plans)| plans.len() == 1) {
        for bounds in one.into_iter().chain(two.into_iter().filter(|_| shards < 3)) {
            let report = explore(shards, &plans, bounds);
            assert!(report.violation.is_none() && report.complete, "{name}: {report}");
            states += report.states;
        }
    }
    println!("{states} distinct states");
    assert!(states > 10_000);
}

#[test]
fn transactions_under_faults_are_serializable_and_leave_no_locks() {
    for seed in 0..8 {
        let outcome = run_twice(&Run { transactions: 1_500, ..Run::of(seed) });
        assert_eq!(outcome.violation, None, "seed {seed}: {outcome:?}");
        assert!(outcome.committed > 200, "seed {seed}: {outcome:?}");
    }
}

#[cfg(feature = "mutants")]
#[test]
fn the_explorer_detects_bugs_in_a_few_steps() {
    use conclave_twopc::Mutant;

    let bounds =
        Bounds { crashes: 1, repetitions: 0, timeouts: 2, rest_every: 1, ..Bounds::default() };
    let two = cases().into_iter().find(|(name, ..)| *name == "two participants").expect("a case");
    for mutant in [Mutant::VoteBeforeDurable, Mutant::HeuristicAbort, Mutant::NeverAsks] {
        Mutant::choose(Some(mutant));
        let report = explore(two.1, &two.2, bounds);
        Mutant::choose(None);
        assert!(report.violation.is_some(), "{} survived {} states", mutant.name(), report.states);
    }
}
