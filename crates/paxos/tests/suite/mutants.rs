//! Checks that the tests find known bugs: each bug is switched on and must be caught.

use conclave_consensus::{
    Mutant,
    conformance::mutants::{are_caught_by_chance, are_caught_by_tests},
};

use crate::{PAXOS, lease, partitions, recovery, wounds};

#[test]
#[ignore = "long: a hunt for mutants"]
fn every_mutant_is_caught_by_random_schedules() {
    are_caught_by_chance(
        PAXOS,
        &[
            Mutant::GapOverwritten,
            Mutant::PromiseLostOnRestart,
            Mutant::CommitQuorumTooSmall,
            Mutant::AcknowledgedBeforeDurable,
            Mutant::CommittedBeforeOwnDurable,
            Mutant::VoteBeforeDurable,
            Mutant::AppliedBeyondLog,
            Mutant::TruncatedReportedDropped,
            Mutant::JointNeverLeft,
            Mutant::SnapshotStaleMembership,
        ],
    );
}

#[test]
fn every_mutant_is_caught_by_its_test() {
    are_caught_by_tests(
        PAXOS,
        &[
            (Mutant::RecoveredBeyondStop, recovery::nothing_is_recovered_beyond_a_stop),
            (
                Mutant::LateDurableOfOldTerm,
                wounds::an_overwritten_slot_is_durable_only_with_its_own_write,
            ),
            (Mutant::LateHeirBreaksLease, lease::a_late_transfer_target_breaks_no_newer_lease),
            (
                Mutant::StaleTermNotTold,
                partitions::a_higher_promise_of_a_returning_replica_costs_one_election,
            ),
        ],
    );
}

#[test]
fn every_mutant_of_the_rules_that_save_messages_is_caught() {
    conclave_consensus::conformance::mutants::of_few_messages_are_caught(&PAXOS);
}
