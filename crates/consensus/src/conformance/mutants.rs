//! Checks that the tests find known bugs (*mutants*), which are switched on one at a time.
//!
//! Each bug must make a test fail, or cause a violation in one of [`SEEDS`] random schedules. The
//! same test or schedule must pass without the bug. A schedule is a list of steps, such as
//! proposals, crashes and lost messages.

use std::panic::{AssertUnwindSafe, catch_unwind};

use proptest::{
    collection,
    strategy::{Strategy, ValueTree},
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

use super::{
    few_messages, lease, partitions, priority,
    schedules::{act_or_change, play, settings},
    wounds,
};
use crate::{
    Mutant, NodeMutant, Settings,
    cluster::{Cluster, Engine},
};

const SEEDS: u64 = 3_000;

type Test = fn(Engine);

/// Whether the test fails when the bug is switched on.
fn fails<M>(choose: fn(Option<M>), mutant: M, test: impl Fn()) -> bool {
    std::panic::set_hook(Box::new(|_| {}));
    choose(Some(mutant));
    let failed = catch_unwind(AssertUnwindSafe(test)).is_err();
    choose(None);
    let _ = std::panic::take_hook();
    failed
}

/// Runs the random schedule of a seed.
fn run(engine: Engine, seed: u64) {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let acts =
        collection::vec(act_or_change(engine), 20..150).new_tree(&mut runner).unwrap().current();
    let lease_drift_ppm = seed.is_multiple_of(4).then_some(0);
    let settings = Settings { lease_drift_ppm, ..settings(seed.is_multiple_of(2)) };
    let voters = [3, 5, 3, 4][usize::try_from(seed / 4 % 4).unwrap()];
    play(Cluster::with(engine, voters, 0, seed, settings), seed, &acts);
}

/// Checks that random schedules find each bug in `mutants`.
pub fn are_caught_by_chance(engine: Engine, mutants: &[Mutant]) {
    let mut survived = Vec::new();
    for mutant in mutants {
        let Some(seed) =
            (0..SEEDS).find(|seed| fails(Mutant::choose_here, *mutant, || run(engine, *seed)))
        else {
            survived.push(mutant.name());
            continue;
        };
        println!("{} caught by seed {seed}", mutant.name());
        run(engine, seed);
    }
    assert!(survived.is_empty(), "survived {SEEDS} schedules: {survived:?}");
}

/// Checks that each mutant makes a specific test fail. The pairs of mutant and test that apply to
/// every engine are built into this function. `own` adds the pairs that are specific to this
/// engine.
pub fn are_caught_by_tests(engine: Engine, own: &[(Mutant, fn())]) {
    let common: &[(Mutant, Test)] = &[
        (Mutant::AcknowledgedBeforeDurable, wounds::nothing_is_acknowledged_before_it_is_durable),
        (Mutant::CommittedBeforeOwnDurable, wounds::nothing_is_acknowledged_before_it_is_durable),
        (Mutant::AppliedBeyondLog, wounds::nothing_is_acknowledged_before_it_is_durable),
        (Mutant::VoteBeforeDurable, wounds::no_promise_leaves_before_it_is_durable),
        (Mutant::SnapshotStaleMembership, wounds::a_snapshot_brings_its_own_membership),
        (
            Mutant::ReadBeforeCommitInTerm,
            wounds::a_new_leader_serves_no_read_before_it_knows_all_chosen_entries,
        ),
        (Mutant::ReadIdReused, wounds::an_answer_from_before_a_restart_confirms_no_read),
        (Mutant::BootedReplicaVotes, wounds::a_rebooted_replica_waits_before_it_votes),
        (Mutant::HangingDiskKeepsLeadership, wounds::a_leader_with_a_hanging_disk_steps_down),
        (Mutant::TransferToNonVoter, wounds::only_another_voter_can_be_a_transfer_target),
        (Mutant::NonVotersCounted, wounds::a_learner_receives_entries_but_has_no_vote),
        (Mutant::LeaseKeptInTransfer, lease::a_transfer_ends_the_lease_for_good),
        (Mutant::TransferBlockedByPreVote, priority::leadership_moves_to_the_highest_priority),
        (Mutant::PreVoteWithoutCheckQuorum, partitions::a_leader_that_receives_nothing_steps_down),
    ];
    let mut survived = Vec::new();
    let mut check = |mutant: Mutant, test: &dyn Fn()| {
        test();
        if !fails(Mutant::choose_here, mutant, test) {
            survived.push(mutant.name());
        }
    };
    common.iter().for_each(|(mutant, test)| check(*mutant, &|| test(engine)));
    own.iter().for_each(|(mutant, test)| check(*mutant, test));
    assert!(survived.is_empty(), "survived: {survived:?}");
}

/// Like [`are_caught_by_tests`], for the bugs in the rules that save messages.
#[doc(hidden)]
pub fn of_few_messages_are_caught(engine: &Engine) {
    use few_messages::*;
    let pairs: [(NodeMutant, Test); 6] = [
        (NodeMutant::SleepsUndecided, a_follower_that_missed_the_notice_of_a_commit_asks_for_it),
        (NodeMutant::SleepsUnfinished, a_leader_repeats_a_lost_entry_after_one_heartbeat_interval),
        (NodeMutant::SleepsUnfinished, a_leader_whose_disk_hangs_in_a_light_sleep_is_replaced),
        (NodeMutant::LightSleepAssumed, a_follower_without_light_sleep_gets_heartbeats_after_work),
        (NodeMutant::SleepConfirmsReads, heartbeats_of_nodes_confirm_no_read),
        (NodeMutant::LateRoundWaits, a_late_read_round_asks_all_followers),
    ];
    for (mutant, test) in pairs {
        test(*engine);
        assert!(fails(NodeMutant::choose_here, mutant, || test(*engine)), "{mutant:?} survived");
    }
}
