//! The golden transcripts in `testdata`. Each transcript contains a script and the engine's output.
//! If the output changes, find the cause before you accept it with `cargo xtask bless`.
//!
//! A Raft transcript with the same name must have the same script, so that readers can compare the
//! engines. `cargo xtask tidy` checks this.

conclave_consensus::stories! {
    crate::PAXOS;

    // Elections.
    election_of_three
    leader_without_answers_steps_down
    leader_with_a_hanging_disk_steps_down
    transfer_of_leadership
    transfer_times_out
    leadership_moves_to_the_preferred_replica

    // Replication.
    proposals_batched
    crash_loses_unsynced_entries
    snapshot_for_a_lagging_replica
    deposed_leader_returns

    // Reads.
    read_confirmed_by_a_round
    reads_on_a_follower
    read_under_a_lease

    // Membership.
    membership_through_a_joint_configuration
    leader_removed_from_its_group

    // Sleep.
    idle_group_goes_to_sleep
}
