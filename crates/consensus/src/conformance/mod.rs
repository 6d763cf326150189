//! Tests for engines. [`conformance!`](crate::conformance!) runs the tests that every engine must
//! pass, and the optional tests.
//!
//! ```text
//! const RAFT: Engine = …;
//!
//! mod conformance {
//!     conclave_consensus::conformance! { crate::RAFT }
//!     conclave_consensus::conformance! { optional crate::RAFT }
//! }
//! ```
//!
//! The module also has public functions that are not tests. They help the author of an engine to
//! write further tests.

#![allow(missing_docs)] // The names of the tests describe them.
#![allow(clippy::unwrap_used)] // A failed unwrap shows where the test failed.

#[doc(hidden)]
pub mod few_messages;
pub mod garbage;
pub mod lease;
pub mod membership;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod partitions;
pub mod priority;
pub mod recovery;
pub mod replication;
pub mod schedules;
pub mod sleep;
pub mod snapshots;
pub mod transfer;
pub mod wounds;

use proptest::{
    strategy::Strategy,
    test_runner::{Config, TestRunner},
};

/// Runs the tests of [`conformance`](self) for an engine. The macro creates one module for each
/// source file of these tests.
///
/// With the word `optional` before the engine, the macro runs only the optional tests, in the
/// module `optional`. These tests cover the optional [inputs](crate::Input) and methods, hanging
/// disks, and sleeping groups. An engine that fails the optional tests can still be correct.
///
/// A few tests search many random schedules, and take seconds without optimisation. Attributes in
/// brackets before the other arguments apply to these tests, for example `[#[ignore]]`.
#[macro_export]
macro_rules! conformance {
    // Other engines are free to send other messages, so these tests are for Conclave's own.
    ([$(#[$search:meta])*] @own $engine:expr) => {
        $crate::conformance! { $engine;
            few_messages:
                work_in_a_sleeping_group_needs_no_heartbeat
                a_follower_that_missed_the_notice_of_a_commit_asks_for_it
                answers_to_reads_do_not_postpone_a_reminder
                a_woken_group_sleeps_again_between_regular_writes
                a_leader_repeats_a_lost_entry_after_one_heartbeat_interval
                a_leader_whose_disk_hangs_in_a_light_sleep_is_replaced
                heartbeats_of_nodes_confirm_no_read
                a_follower_without_light_sleep_gets_heartbeats_after_work
                a_follower_that_woke_alone_keeps_its_leader
                work_tells_the_leader_of_a_changed_priority
                a_late_read_round_asks_all_followers
                read_rounds_find_the_quickest_follower_again
                $(#[$search])*
                a_sleeping_group_finishes_its_work_whatever_messages_are_lost;
        }
    };
    ([$(#[$search:meta])*] optional $engine:expr) => {
        pub(crate) mod optional {
            $crate::conformance! { $engine;
                membership:
                    the_caller_can_assign_the_ids_of_new_replicas;
                priority:
                    a_leader_that_yields_hands_over_to_one_that_does_not;
                recovery:
                    a_sole_survivor_keeps_its_log_and_adds_members
                    a_learner_or_a_member_of_a_joint_configuration_can_recover_alone
                    a_survivor_recovers_whatever_messages_it_missed
                    an_interrupted_recovery_can_be_repeated;
                replication:
                    entries_that_wait_for_a_followers_disk_are_bounded;
                sleep:
                    an_idle_group_sends_nothing_and_needs_no_tick
                    a_group_sleeps_only_if_enabled_and_if_the_host_reports_nodes
                    a_proposal_wakes_the_group_which_then_sleeps_again
                    a_read_wakes_the_group_and_is_served
                    a_lease_does_not_outlive_the_beats_that_renewed_it
                    another_replica_leads_after_the_leaders_node_dies
                    another_replica_leads_after_the_leaders_replica_ended
                    a_sleeping_leader_stays_although_a_link_fails
                    a_quick_restart_of_a_node_wakes_the_group
                    a_sleeping_leader_without_a_quorum_wakes_and_steps_down
                    a_follower_that_missed_the_request_to_sleep_causes_no_election
                    a_leader_waits_until_woken_followers_sleep_again
                    a_group_whose_answers_take_long_sleeps
                    a_group_stays_awake_while_a_replica_is_behind
                    a_leader_stays_awake_for_a_replica_that_answers_from_a_silent_node
                    a_sleeping_group_accepts_transfers_and_membership_changes
                    late_reports_about_live_nodes_wake_no_replica
                    a_node_that_returns_from_silence_wakes_the_leader
                    $(#[$search])*
                    sleeping_groups_agree_under_random_schedules;
                snapshots:
                    a_log_that_takes_too_much_space_is_cut_up_to_the_checkpoint
                    a_cut_keeps_the_entries_that_a_live_follower_needs
                    a_cut_on_an_almost_full_disk_ignores_the_followers;
                wounds:
                    a_sole_voter_with_a_hanging_disk_still_serves_reads
                    a_rebooted_sole_voter_leads_without_writing_its_entries_again;
            }
        }
    };
    ([$(#[$search:meta])*] $engine:expr) => {
        $crate::conformance! { $engine;
            garbage:
                random_messages_cause_no_panic
                messages_with_flipped_bits_cause_no_panic
                a_random_record_at_boot_causes_no_panic
                unexpected_completions_are_ignored
                extreme_times_are_harmless;
            lease:
                a_leader_with_a_lease_serves_reads_without_messages
                a_lease_ends_before_the_promises_of_the_followers
                $(#[$search])*
                reads_are_never_stale_within_the_stated_clock_drift
                a_transfer_ends_the_lease_for_good
                a_lease_promise_lasts_for_the_leaders_timeout
                a_booted_replica_keeps_the_longest_promise_it_may_have_made
                a_new_sole_voter_keeps_its_promise_to_the_old_leader;
            membership:
                voters_change_through_a_joint_configuration_that_ends_by_itself
                impossible_and_concurrent_changes_are_refused
                a_learner_is_promoted_once_it_has_caught_up
                the_leader_promotes_learners_if_enabled
                a_removed_leader_completes_the_change_and_transfers_leadership
                a_removed_replica_that_missed_its_removal_disturbs_no_election
                learners_count_for_no_quorum
                a_new_replica_catches_up_by_a_snapshot_that_does_not_name_it
                a_checkpoint_with_a_wrong_membership_is_refused
                all_voters_can_be_replaced_at_once_under_load;
            partitions:
                $(#[$search])*
                the_only_replica_with_a_quorum_leads
                a_chain_of_three_keeps_its_leader_at_either_end
                a_bridge_between_two_pairs_keeps_one_leader
                a_returning_replica_does_not_depose_the_leader
                a_replica_that_receives_nothing_does_not_depose_the_leader
                a_leader_that_receives_nothing_steps_down
                $(#[$search])*
                a_possible_leader_is_elected_whichever_links_fail;
            priority:
                leadership_moves_to_the_highest_priority
                equal_priorities_do_not_move_leadership
                a_preferred_replica_leads_once_it_has_returned_and_caught_up
                failed_transfers_by_priority_are_rare
                a_learners_priority_is_ignored;
            replication:
                proposals_before_a_drain_share_one_write_and_one_message_per_follower
                messages_in_flight_to_a_silent_follower_are_bounded
                bytes_in_flight_are_bounded
                lost_messages_are_noticed_within_two_beats
                entries_lost_in_a_crash_are_resent
                a_lagging_follower_gets_old_entries_from_the_log
                proposals_beyond_the_limits_are_refused
                commit_stays_within_a_window_above_the_applied_slot
                reads_that_arrive_together_share_a_round
                a_leader_of_three_confirms_a_followers_read_without_a_round
                a_read_question_from_an_older_ballot_confirms_nothing
                reads_on_any_replica_see_acknowledged_writes
                waiting_reads_are_bounded;
            schedules:
                three_replicas_agree_under_random_schedules
                $(#[$search])*
                five_replicas_agree_under_random_schedules
                $(#[$search])*
                replicas_with_leases_and_priorities_agree_under_random_schedules
                $(#[$search])*
                a_group_that_changes_members_agrees_under_random_schedules;
            snapshots:
                a_replica_too_far_behind_continues_from_a_snapshot
                constant_reads_do_not_delay_snapshot_offers
                a_failed_fetch_is_retried
                a_second_offer_during_a_fetch_adds_a_source
                a_crash_during_an_installation_leaves_the_old_state
                a_delayed_snapshot_is_ignored
                a_replica_that_installs_a_snapshot_runs_for_no_election
                the_log_keeps_a_margin_below_a_checkpoint
                the_log_is_kept_for_live_followers_within_a_bound
                a_checkpoint_beyond_the_delivered_slots_is_refused;
            transfer:
                a_transfer_needs_no_election_timeout
                a_transfer_is_given_up_after_an_election_timeout;
            wounds:
                only_another_voter_can_be_a_transfer_target
                a_learner_receives_entries_but_has_no_vote
                a_rebooted_replica_waits_before_it_votes
                no_promise_leaves_before_it_is_durable
                a_candidate_asks_only_after_its_own_promise_is_durable
                a_new_leader_serves_no_read_before_it_knows_all_chosen_entries
                a_leader_that_was_paused_and_replaced_serves_no_read
                an_answer_from_before_a_restart_confirms_no_read
                a_leader_with_a_hanging_disk_steps_down
                nothing_is_acknowledged_before_it_is_durable
                a_sole_voter_acknowledges_nothing_before_it_is_durable
                a_completion_with_an_unknown_mark_is_ignored
                a_proposal_for_another_ballot_is_dropped
                answers_of_non_members_and_misdirected_messages_are_refused
                a_snapshot_brings_its_own_membership;
        }
    };
    (optional $engine:expr) => {
        $crate::conformance! { [] optional $engine }
    };
    ($engine:expr) => {
        $crate::conformance! { [] $engine }
    };
    ($engine:expr; $($group:ident: $($(#[$attribute:meta])* $test:ident)*;)*) => {
        $(
            pub(crate) mod $group {
                $(
                    #[test]
                    $(#[$attribute])*
                    pub(crate) fn $test() {
                        $crate::conformance::$group::$test($engine);
                    }
                )*
            }
        )*
    };
}

/// Minimum number of random cases per test. The environment variable `PROPTEST_CASES` can raise
/// this number.
const CASES_MIN: u32 = 300;

/// Runs `test` with random values, and reports the smallest values for which the test fails.
fn check<S: Strategy>(values: S, test: impl Fn(S::Value)) {
    let default = Config::default();
    let cases = default.cases.max(CASES_MIN);
    let config = Config { cases, max_shrink_iters: 300, failure_persistence: None, ..default };
    let checked = TestRunner::new(config).run(&values, |value| {
        test(value);
        Ok(())
    });
    checked.unwrap_or_else(|failed| panic!("{failed}"));
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn every_test_is_in_the_macro() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/conformance");
        let table = std::fs::read_to_string(folder.join("mod.rs")).unwrap();
        let mut tests = 0;
        for file in std::fs::read_dir(folder).unwrap() {
            for line in std::fs::read_to_string(file.unwrap().path()).unwrap().lines() {
                let test = line
                    .strip_prefix("pub fn ")
                    .and_then(|line| line.strip_suffix("(engine: Engine) {"));
                if let Some(test) = test {
                    assert!(
                        table.lines().any(|line| line.trim().trim_end_matches(';') == test),
                        "{test}"
                    );
                    tests += 1;
                }
            }
        }
        assert!(tests > 50, "{tests}");
    }
}
