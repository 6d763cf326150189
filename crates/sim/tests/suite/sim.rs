//! Tests of the simulator itself: correct code passes with every seed, a seed always gives the same
//! run, and deliberate bugs are detected.

use conclave_sim::{
    clock::SECOND,
    engine::Engine,
    run::{Load, Plan, run, run_twice},
    stores,
};

#[test]
fn new_seeds_pass_and_are_repeatable() {
    for engine in Engine::ALL {
        for seed in 1000..1006 {
            let plan = Plan { engine, duration: 20 * SECOND, ..Plan::of(seed) };
            let report = run_twice(&plan);
            if let Some(violation) = report.violation {
                panic!("seed {seed}: {violation}\nrepeat with: {}", plan.command());
            }
            assert!(report.counters.answered > 0, "seed {seed} answered no request");
        }
    }
}

/// Reads under a leader lease are safe only if the clocks drift no more than the leaders assume.
/// With more drift, some reads are stale.
#[test]
fn lease_reads_are_fresh_within_the_stated_bound_and_stale_beyond_it() {
    let drift_ppm = 100_000;
    for engine in Engine::ALL {
        let mut stale = 0;
        for seed in 3015..3021 {
            let plan = |bound| Plan {
                engine,
                lease_bound_ppm: Some(bound),
                duration: 5 * SECOND,
                ..Plan::of(seed)
            };
            assert_eq!(run(&plan(drift_ppm)).violation, None, "{}", plan(drift_ppm).command());
            if let Some(violation) = run(&plan(0)).violation {
                assert_eq!(violation.invariant, "read freshness", "{violation}");
                stale += 1;
            }
        }
        assert!(stale > 0, "no read was stale on {engine:?}");
    }
}

/// Operators create, delete and restore stores, and drain nodes. Nodes lose their disks.
#[test]
fn stores_survive_moves_and_lost_disks() {
    let mut total = stores::Counters::default();
    for seed in 5000..5008 {
        let outcome = stores::run_twice(&stores::Run::of(seed));
        assert_eq!(outcome.violation, None, "seed {seed}");
        total.add(&outcome.counters);
    }
    assert!(total.stores > 20 && total.moves > 40 && total.purges > 10, "{total:?}");
    assert!(total.lost > 2 && total.answered > 2_000, "{total:?}");
    assert!(total.elections_in_moves > 5, "{total:?}");
}

#[test]
fn damaged_replicas_are_rebuilt_among_all_other_faults() {
    let mut total = stores::Counters::default();
    for seed in 5124..5128 {
        let outcome = stores::run_twice(&stores::Run::of(seed));
        assert_eq!(outcome.violation, None, "seed {seed}");
        total.add(&outcome.counters);
    }
    assert!(total.repairs > 3, "{total:?}");
}

/// The log that all stores of a node share runs out of space, fails to sync, and is damaged. Half
/// of the runs have transactions over several stores.
#[test]
fn stores_survive_bad_disks() {
    let mut total = stores::Counters::default();
    for seed in 5100..5108 {
        let teams = u32::from(seed % 4 > 1);
        let run = stores::Run { bad_disks: true, teams, ..stores::Run::of(seed) };
        let outcome = stores::run(&run);
        assert_eq!(outcome.violation, None, "seed {seed}");
        total.add(&outcome.counters);
    }
    assert!(total.full > 5 && total.failed_syncs > 5 && total.damaged > 0, "{total:?}");
    assert!(total.lies > 0 && total.moves > 20 && total.transactions > 200, "{total:?}");
}

/// On both engines, clients mix cross-store transactions with requests to single stores. Nodes
/// crash and lose their disks, even while they coordinate a transaction.
#[test]
fn transactions_over_several_stores_are_strictly_serializable_and_leave_no_locks() {
    let mut total = stores::Counters::default();
    // The last two seeds have temporary stores, which operators purge.
    for seed in (8000..8006).chain(8010..8012) {
        let run = stores::Run { teams: 1, ..stores::Run::of(seed) };
        let outcome = stores::run_twice(&run);
        assert_eq!(outcome.violation, None, "seed {seed}");
        total.add(&outcome.counters);
    }
    assert!(total.transactions > 2_000 && total.blocked_reads > 50, "{total:?}");
    assert!(total.outages > 3 && total.longest_outage_lock > 0, "{total:?}");
    assert!(total.alarms > 20 && total.purges > 20, "{total:?}");
    assert!(total.resolved > 20 && total.repeated > 50 && total.crashes > 10, "{total:?}");
}

/// Nodes unload stores from memory between transactions, while watches and leases continue.
#[test]
fn unloading_changes_no_answer() {
    let mut total = stores::Counters::default();
    // A run has no transactions if its operators do not create all stores.
    for seed in 8022..8030 {
        let outcome = stores::run_twice(&stores::Run { teams: 1, ..stores::Run::of(seed) });
        assert_eq!(outcome.violation, None, "seed {seed}");
        total.add(&outcome.counters);
    }
    assert!(total.unloads > 100 && total.transactions > 2_000, "{total:?}");
}

#[cfg(feature = "mutants")]
mod mutants {
    use conclave_consensus::Mutant;
    use conclave_sim::{
        engine::Engine,
        run::{Load, Plan, run},
        stores,
    };

    /// Each rule that protects stores is necessary: without the rule, some of the tested seeds
    /// violate an invariant.
    #[test]
    fn each_rule_for_stores_is_necessary() {
        for mutant in Mutant::ALL.iter().copied().filter(|mutant| mutant.is_of_stores()) {
            let with = |seed| stores::Run { mutant: Some(mutant), ..stores::Run::of(seed) };
            let found =
                (6000..6040).find_map(|seed| Some((seed, stores::run(&with(seed)).violation?)));
            let (seed, violation) = found.unwrap_or_else(|| panic!("{mutant:?} survived"));
            println!("{}: caught in seed {seed}: {violation}", mutant.name());
        }
    }

    /// A bug in cross-store transactions that only very few seeds detect.
    const RARE: Mutant = Mutant::ExpiryWaits;

    /// The seed at which the search for a bug begins. These seeds only save time: if a change
    /// moves a bug to a later seed, the test still finds the bug.
    fn first_seed(mutant: Mutant) -> u64 {
        match mutant {
            Mutant::QuotaCheckedAtFinish => 8002,
            Mutant::WaitingCommandAppliedTwice => 8004,
            Mutant::PutLeavesLeaseFree => 8005,
            Mutant::ReadPassesLocks | Mutant::SealEndsParts => 8007,
            Mutant::ExpiryPassesLocks => 8011,
            Mutant::WaitsForSilentMember | Mutant::PurgeDoesNotWait => 8028,
            _ => 8000,
        }
    }

    /// Checks that each mutant is caught by one of `count` seeds. The runs have many clients, which
    /// gives each seed many chances to show a bug.
    fn caught_across(mutants: impl Iterator<Item = Mutant>, count: usize) {
        let violation = |seed, mutant| {
            let run = stores::Run { mutant, teams: 4, ..stores::Run::of(seed) };
            // Ignore violations of the invariant `repair`, because this invariant is about the
            // moves of replicas, and not about transactions.
            stores::run(&run).violation.filter(|violation| violation.invariant != "repair")
        };
        let mut used = std::collections::BTreeSet::new();
        for mutant in mutants {
            // Only the seeds with bit 3 purge stores.
            let can_show = |seed: &u64| mutant != Mutant::PurgeDoesNotWait || seed & 8 != 0;
            let mut seeds = (first_seed(mutant)..).filter(can_show).take(count);
            let found = seeds.find_map(|seed| Some((seed, violation(seed, Some(mutant))?)));
            let (seed, violation) = found.unwrap_or_else(|| panic!("{mutant:?} survived"));
            println!("{}: caught in seed {seed}: {violation}", mutant.name());
            used.insert(seed);
        }
        // The same seeds must pass without a mutant. This proves that the mutants caused the
        // violations.
        used.into_iter().for_each(|seed| assert_eq!(violation(seed, None), None, "seed {seed}"));
    }

    #[test]
    #[ignore = "prove transactions-across: takes minutes"]
    fn the_main_rules_for_transactions_are_necessary() {
        let all = Mutant::ALL.iter().copied().filter(|mutant| mutant.is_of_transactions());
        caught_across(all.filter(|mutant| *mutant != RARE), 40);
    }

    #[test]
    #[ignore = "prove transactions-across: can take many minutes"]
    fn the_other_rules_for_transactions_are_necessary() {
        caught_across([RARE].into_iter(), 800);
    }

    fn caught(mutant: Mutant, seeds: std::ops::Range<u64>) {
        caught_under(None, mutant, seeds);
    }

    fn caught_under(load: Option<Load>, mutant: Mutant, seeds: std::ops::Range<u64>) {
        for engine in Engine::ALL {
            let seen = seeds.clone().find_map(|seed| {
                let plan = Plan { engine, load, mutant: Some(mutant), ..Plan::of(seed) };
                Some((seed, run(&plan).violation?))
            });
            let (seed, violation) = seen
                .unwrap_or_else(|| panic!("{mutant:?} on {engine:?} survived the seeds {seeds:?}"));
            println!("{engine:?}: caught in seed {seed}: {violation}");
        }
    }

    #[test]
    fn a_sync_that_does_nothing_is_caught() {
        caught(Mutant::LogSyncDoesNothing, 0..10);
    }

    #[test]
    fn a_lease_that_ignores_the_drift_of_clocks_is_caught() {
        caught_under(Some(Load::Keys), Mutant::LeaseIgnoresDrift, 36..80);
    }

    #[test]
    fn an_acknowledgement_before_it_is_durable_is_caught() {
        caught(Mutant::AcknowledgedBeforeDurable, 0..10);
    }

    /// This bug is visible only if clients write faster than a checkpoint can store the data.
    /// Clients without sessions rarely write so fast, so the test uses clients with sessions.
    #[test]
    fn entries_that_do_not_wait_for_the_running_checkpoint_are_caught() {
        caught_under(Some(Load::Sessions), Mutant::AppliedWithoutLimit, 99..140);
    }

    #[test]
    fn snapshots_beyond_their_limit_are_caught() {
        caught(Mutant::ServedWithoutLimit, 0..30);
    }

    #[test]
    fn a_node_that_gets_two_pieces_of_a_snapshot_while_another_waits_is_caught() {
        caught(Mutant::ServedOutOfTurn, 0..30);
    }
}

/// Lock owners pause for longer than their leases last, and then continue as if nothing had
/// happened.
#[test]
fn only_fencing_tokens_stop_late_lock_owners() {
    for engine in Engine::ALL {
        let mut total = conclave_sim::world::Counters::default();
        for seed in 4000..4010 {
            let plan = Plan { engine, load: Some(Load::Sessions), ..Plan::of(seed) };
            let report = run(&plan);
            assert_eq!(report.violation, None, "{}", plan.command());
            total.add(&report.counters);
        }
        assert!(total.handovers > 500 && total.stands > 10 && total.stale_effects > 0, "{total:?}");
    }
}

#[test]
fn runs_contain_enough_operations_and_faults() {
    let mut total = conclave_sim::world::Counters::default();
    for (seed, engine) in (2000..2006).zip(Engine::ALL.into_iter().cycle()) {
        total.add(&run(&Plan { engine, ..Plan::of(seed) }).counters);
    }
    // One hour of simulation must have at least 100,000 operations, 200 faults, 20 crashes, 20
    // elections and 10 snapshots. This test simulates only a little more than six minutes, so it
    // requires a tenth of these numbers.
    assert!(total.operations() > 10_000, "{total:?}");
    assert!(
        total.faults() > 20 && total.crashes > 2 && total.elections > 2 && total.checkpoints > 10,
        "{total:?}"
    );
}

/// Shows that the checkers can tell the consistency levels apart. At each level below linearizable,
/// some reads must be too old for the next stronger level.
#[test]
fn each_consistency_level_promises_more_than_the_next_one() {
    for engine in Engine::ALL {
        let mut total = conclave_sim::world::Counters::default();
        for seed in 7000..7020 {
            let plan = Plan { engine, load: Some(Load::Keys), ..Plan::of(seed) };
            let report = run(&plan);
            assert_eq!(report.violation, None, "{}", plan.command());
            total.add(&report.counters);
        }
        let behind =
            [total.session_reads_behind, total.bounded_reads_behind, total.stale_reads_behind];
        assert!(behind.iter().all(|reads| *reads > 0), "{behind:?} on {engine:?}");
    }
}
