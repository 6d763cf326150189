//! Checks that the tests find known bugs: each bug is switched on and must be caught.

use conclave_consensus::{Mutant, conformance::mutants::are_caught_by_tests};

use crate::{RAFT, membership, wounds};

#[test]
fn every_mutant_is_caught_by_its_test() {
    are_caught_by_tests(
        RAFT,
        &[
            (
                Mutant::ConfigActiveOnApply,
                wounds::a_membership_change_is_in_force_on_append_and_reverted_by_truncation,
            ),
            (
                Mutant::ChangeBeforeOwnTerm,
                membership::thesis_4_1_no_change_before_an_entry_of_the_term_is_committed,
            ),
            (
                Mutant::LateDurableOfOldTerm,
                wounds::a_completed_write_does_not_count_for_truncated_entries,
            ),
            (
                Mutant::TruncatedReportedDropped,
                wounds::a_truncated_entry_that_is_chosen_later_is_never_reported_dropped,
            ),
            (Mutant::JointNeverLeft, membership::the_next_leader_leaves_a_joint_configuration),
            (
                Mutant::PreVoteRefreshesContact,
                wounds::a_granted_pre_vote_does_not_refresh_last_contact,
            ),
            (
                Mutant::StaleTermNotTold,
                wounds::pre_vote_and_check_quorum_do_not_deadlock_over_a_higher_term,
            ),
        ],
    );
}

#[test]
fn every_mutant_of_the_rules_that_save_messages_is_caught() {
    conclave_consensus::conformance::mutants::of_few_messages_are_caught(&RAFT);
}
