//! The rules of the protocol, with their reasons and their tests.
//!
//! The [overview](super::overview) explains the terms, and names the thesis and the paper.
//!
//! # The rules
//!
//! In each rule, the sentence after *Else* says what would break without the rule. The names at the
//! end are the tests of the rule. `file::test` is a test in `tests/suite`, or one of the tests that
//! every engine passes (`conclave_consensus::conformance`). Each test in `golden` has a readable
//! transcript, `testdata/<test>.txt`.
//!
//! ## Leadership
//!
//! 1. **One vote per term.** The vote is durable before the replica reports it. A replica votes
//!    only for a candidate whose log is at least as complete as its own. This means that the
//!    candidate's last entry has a higher term, or has the same term and at least the same slot
//!    (paper 5.2, 5.4.1). A candidate first makes its own vote durable. After that, it counts this
//!    vote and asks the other voters for their votes. *Else* two replicas lead in one term, or a
//!    leader lacks chosen entries. `golden::election_of_three`, `golden::election_refused_by_log`,
//!    `wounds::no_promise_leaves_before_it_is_durable`.
//! 2. **Pre-vote** (thesis 9.6): before a replica raises its term, it asks the voters whether it
//!    would win an election. The question changes no replica's term. A replica that grants a
//!    pre-vote does not restart its election timeout. *Else* a replica that returns after a
//!    partition deposes the leader. `golden::pre_vote_after_an_absence`,
//!    `wounds::a_granted_pre_vote_does_not_refresh_last_contact`.
//! 3. **Check-quorum** (thesis 6.2): a leader steps down if it has not heard from a quorum for an
//!    election timeout. For one election timeout after a message from a leader, a replica ignores
//!    candidates, unless the leader itself asked for the election (rule 5). After a reboot, a
//!    replica also ignores candidates for an election timeout, because it could have answered a
//!    leader just before the crash. Pre-vote and check-quorum need each other, so both are always
//!    on. *Else* leadership moves again and again, or it stays with a leader that cannot get
//!    entries chosen. `golden::leader_without_answers_steps_down`,
//!    `partitions::a_bridge_between_two_pairs_keeps_one_leader`,
//!    `wounds::a_rebooted_replica_waits_before_it_votes`. A
//!    [hint](conclave_consensus::Consensus::suspect) that the leader is gone ends the wait, and
//!    [orders the candidates](conclave_consensus::parts::Suspicion).
//! 4. **A leader with a hanging disk steps down** if no write completes for an election timeout,
//!    and another voter is much faster. *Else* the group waits for as long as the disk hangs.
//!    `golden::leader_with_a_hanging_disk_steps_down`.
//! 5. **Leadership transfer** (thesis 3.10): the leader stops accepting proposals, sends the target
//!    all missing entries, and then tells the target to start an election. The other replicas vote
//!    in this election although they still hear from the leader. After an election timeout the
//!    leader gives up the transfer. Only a voter can be the target. *Else* a planned stop leaves
//!    the group without a leader for an election timeout, or a replica without a vote becomes the
//!    leader. `golden::transfer_of_leadership`, `golden::transfer_times_out`,
//!    `wounds::only_another_voter_can_be_a_transfer_target`.
//! 6. **Priorities** affect only leadership transfers: a leader transfers leadership to a voter of
//!    higher priority, at most once in four election timeouts. Priorities never change how a
//!    replica votes or when it starts an election. *Else* a preferred replica that is unreachable,
//!    or cannot lead, causes one election after another.
//!    `golden::leadership_moves_to_the_preferred_replica`,
//!    `priority::failed_transfers_by_priority_are_rare`.
//!
//! ## Replication
//!
//! 7. **Followers copy the leader's log** (paper 5.3). A follower accepts entries only if the entry
//!    before them is the same in its log and in the leader's log. It truncates its own conflicting
//!    entries, but never a committed entry. *Else* logs differ forever.
//!    `golden::log_conflict_repaired`, `paper::section_5_3_figure_7_every_log_becomes_the_leaders`.
//! 8. **An acknowledgement depends on the disk.** The follower puts the acknowledgement into the
//!    field `then` of the `Persist` effect that writes the entries. So the driver sends the
//!    acknowledgement only after the entries are durable. A completed write counts only for the
//!    entries that it contained. If a slot was truncated and written again during that write, the
//!    new entry is not durable yet. *Else* a crash loses acknowledged entries.
//!    `golden::crash_loses_unsynced_entries`,
//!    `wounds::a_completed_write_does_not_count_for_truncated_entries`.
//! 9. **A quorum commits only entries of the leader's own term** (paper 5.4.2). The leader counts
//!    itself as part of the quorum only after its own disk holds the entry. Entries of earlier
//!    terms are committed together with the first entry of the leader's term. So a new leader
//!    immediately appends a no-op (thesis 6.4), or the group's first configuration if the log is
//!    empty. *Else* committed entries can be replaced, as in the paper's Figure 8.
//!    `golden::commit_of_own_term_only`,
//!    `paper::section_5_4_2_figure_8_an_entry_of_an_earlier_term_is_not_committed_by_counting`.
//! 10. **Delivered entries are committed, and durable on this replica.** *Else*, after a crash, the
//!     state machine contains entries that the log lacks.
//!     `wounds::nothing_is_acknowledged_before_it_is_durable`.
//! 11. **Each proposal has one outcome.** Either the effect `Commit` delivers the proposal, or the
//!     effect `Lost` reports it as `Dropped` or `Unknown`. `Dropped` means that the proposal can
//!     never be chosen. If the entry of a proposal is truncated, another replica can still hold
//!     this entry. So the engine does not report `Dropped` immediately. *Else* a client repeats a
//!     command that is chosen later, and the command is applied twice.
//!     `golden::deposed_leader_returns`, `golden::outcome_unknown_after_a_snapshot`,
//!     `wounds::a_truncated_entry_that_is_chosen_later_is_never_reported_dropped`.
//! 12. **Everything is bounded**: messages and bytes in flight to a follower, uncommitted entries,
//!     delivered but unapplied entries, waiting reads, and entries in memory. Work beyond a limit
//!     waits or is refused as `Busy`. Entries that are no longer in memory are read back from the
//!     log. *Else* one slow follower or one fast client uses up the memory.
//!     `replication::messages_in_flight_to_a_silent_follower_are_bounded`,
//!     `replication::a_lagging_follower_gets_old_entries_from_the_log`.
//! 13. **A snapshot** is refused if the replica has already delivered the snapshot's last slot. A
//!     snapshot contains the membership at that slot. Entries after that slot stay in the log only
//!     if the log's entry at that slot matches the snapshot. Until the snapshot is installed and
//!     durable, the replica starts no election and does not acknowledge the snapshot. A leader
//!     keeps the entries that live followers still lack, up to a maximum number. *Else* a delayed
//!     snapshot removes acknowledged entries, or a lagging follower needs one snapshot after
//!     another. `golden::snapshot_for_a_lagging_replica`,
//!     `snapshots::a_delayed_snapshot_is_ignored`,
//!     `snapshots::the_log_is_kept_for_live_followers_within_a_bound`.
//!
//! ## Reads
//!
//! 14. **A read waits for a round** (thesis 6.4). When a serving leader begins a round, it
//!     remembers its last committed slot. After a quorum has answered, the reads that arrived
//!     before the round can be served at this slot. To serve reads, a follower requests such a slot
//!     from the leader. The follower uses each answer only for the matching request. It ignores
//!     answers to requests from before its last restart. *Else* reads are stale.
//!     `golden::read_confirmed_by_a_round`, `golden::read_waits_for_the_leader_to_serve`,
//!     `golden::reads_on_a_follower`, `wounds::an_answer_from_before_a_restart_confirms_no_read`.
//! 15. **Under a lease** (thesis 6.4.1) a read is served immediately. A replica that answers a
//!     heartbeat makes a durable promise: until the leader's election timeout has passed, it votes
//!     for no other replica. The lease is shorter than these promises, because clocks drift. The
//!     operator configures the maximum drift. Before the leader tells a transfer target to start an
//!     election, it gives up the lease for the rest of its leadership. *Else* reads are stale. They
//!     can also be stale if the drift of a clock exceeds the configured maximum.
//!     `golden::read_under_a_lease`, `lease::reads_are_never_stale_within_the_stated_clock_drift`,
//!     `lease::a_transfer_ends_the_lease_for_good`.
//!
//! ## Membership
//!
//! 16. **A configuration is in force as soon as its entry is appended** (thesis 4.1), even before
//!     the entry is committed. If the entry is truncated, the previous configuration is in force
//!     again. *Else* the leader and its followers use different configurations to count quorums,
//!     and two majorities that do not intersect can both decide.
//!     `wounds::a_membership_change_is_in_force_on_append_and_reverted_by_truncation`,
//!     `golden::membership_truncated`.
//! 17. **The voters change through a joint configuration** (thesis 4.3). Elections, commits and
//!     reads then need a majority of the old voters and also a majority of the new voters. Only one
//!     change runs at a time. A serving leader begins the change, and this leader or a later leader
//!     completes it. *Else* two majorities can both decide, or the group never leaves the joint
//!     configuration. `golden::membership_through_a_joint_configuration`,
//!     `membership::thesis_4_1_no_change_before_an_entry_of_the_term_is_committed`,
//!     `membership::the_next_leader_leaves_a_joint_configuration`.
//! 18. **If a sender is outside the receiver's configuration, the receiver accepts requests but not
//!     answers** (thesis 4.1). The sender of a request uses its own configuration to decide whose
//!     answers count. *Else* a group that added a voter might be unable to elect a leader, or a
//!     non-member's vote counts.
//!     `membership::thesis_4_1_a_replica_votes_for_a_candidate_outside_its_configuration`,
//!     `wounds::answers_of_non_members_and_misdirected_messages_are_refused`.
//! 19. **Learners** receive every entry but belong to no quorum. A learner can become a voter as
//!     soon as it holds nine tenths of the leader's log. If `promote_within_entries` is `Some(n)`,
//!     the leader automatically promotes a learner to a voter as soon as the learner lacks at most
//!     `n` entries (thesis 4.2.1). *Else* the group can lose its majority because a new voter has
//!     an empty log. `golden::learner_promoted`, `membership::learners_count_for_no_quorum`.
//! 20. **A removed leader** continues to lead until its removal is committed, but does not count
//!     itself for quorums. Once the removal is committed, this leader tells another replica to
//!     start an election. The removed leader may also start elections itself, until it knows that
//!     its removal is committed (thesis 4.2.2). A learner can start an election if a candidate with
//!     a shorter log has asked for its vote. A removed replica that does not know of its removal
//!     disturbs no election (rules 2 and 3). *Else* the group has no leader if a removed leader or
//!     a learner has the only complete log. `golden::leader_removed_from_its_group`,
//!     `membership::thesis_4_2_2_a_replica_may_run_for_election_until_its_removal_is_committed`,
//!     `membership::thesis_4_2_2_a_learner_may_run_for_election_if_a_candidate_needs_its_vote`,
//!     `membership::a_removed_replica_that_missed_its_removal_disturbs_no_election`.
//! 21. **Each replica id is assigned only once**, even if the entry that assigns it is truncated.
//!     Each id contains the term of the leader that assigns it, so two leaders never assign the
//!     same id. *Else* two replicas can have the same id, and the vote of one replica counts as the
//!     vote of the other. `membership::a_change_that_is_truncated_is_lost_and_no_longer_in_force`.
//!
//! ## Sleep
//!
//! 22. **An idle group sleeps** (opt-in): its replicas send no messages. Instead of heartbeats,
//!     they rely on the host's reports that the other nodes are alive. Each report contains the
//!     time until which it is valid. Such a report never counts as a vote, an acknowledgement or a
//!     lease. *Else* a group stays asleep after its leader has died.
//!     `golden::idle_group_goes_to_sleep`,
//!     `sleep::another_replica_leads_after_the_leaders_node_dies`,
//!     `sleep::a_lease_does_not_outlive_the_beats_that_renewed_it`.
//! 23. **Unfinished work wakes the group.** Other work only interrupts a
//!     [light sleep](conclave_consensus::parts::Sleep#light-sleep). *Else* a lost message is never
//!     repeated, or a leader with a hanging disk stays.
//!     `few_messages::a_sleeping_group_finishes_its_work_whatever_messages_are_lost`,
//!     `few_messages::a_leader_whose_disk_hangs_in_a_light_sleep_is_replaced`.
