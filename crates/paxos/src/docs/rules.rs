//! The rules of the protocol, with their reasons and their tests.
//!
//! The [overview](super::overview) explains the terms, and names the papers.
//!
//! # The rules
//!
//! In each rule, the sentence after *Else* says what would break without the rule. The names in
//! brackets are the tests of the rule, in the form `file::test`. They are in `tests/suite`, or
//! among the tests that every engine passes (`conclave_consensus::conformance`).
//!
//! 1. **A promise covers** all slots, is durable before the replica reports it, and survives a
//!    restart (PMS 2.2). *Else* two leaders can get different values chosen at one slot
//!    (`wounds::a_promise_outlives_a_restart`, `wounds::no_promise_leaves_before_it_is_durable`,
//!    `schedules`).
//! 2. **The value with the highest ballot wins.** At each slot, a new leader proposes the reported
//!    value with the highest ballot. It proposes a no-op only where no value was reported (PMS 2.2
//!    and 3). *Else* chosen values are replaced
//!    (`recovery::a_new_leader_proposes_the_value_of_the_highest_ballot_and_fills_gaps`,
//!    `recovery::a_chosen_value_in_a_gap_is_not_replaced_by_a_no_op`).
//! 3. **A new leader first learns everything.** An elect quorum reports its accepted entries in
//!    bounded pages. The candidate also fetches every entry that the replicas of this quorum know
//!    to be chosen. These entries come from logs or from a snapshot. The new leader proposes
//!    entries and serves reads only after that (PMMC 4). *Else* it proposes at decided slots, or
//!    its reads are stale (`recovery::accepted_entries_are_reported_in_bounded_pages`,
//!    `recovery::a_candidate_fetches_missing_chosen_entries_before_it_leads`,
//!    `wounds::a_new_leader_serves_no_read_before_it_knows_all_chosen_entries`).
//! 4. **An acknowledgement waits for the disk.** It travels in the field `then` of the `Persist`
//!    effect that writes the entries. A leader counts its own acceptance only after its own disk
//!    holds the entry. *Else* a crash loses acknowledged entries
//!    (`wounds::nothing_is_acknowledged_before_it_is_durable`).
//! 5. **Slots are independent**: they are accepted, made durable and chosen in any order, and
//!    delivered in slot order (*Paxos vs Raft*, section 4). An entry that replaces another entry is
//!    durable only after its own write. *Else* one lost message delays all later slots, or the new
//!    entry seems durable when only the old entry's write has completed
//!    (`recovery::slots_are_chosen_in_any_order_and_delivered_in_log_order`,
//!    `wounds::an_overwritten_slot_is_durable_only_with_its_own_write`).
//! 6. **Election by quorum connection** (*Omni-Paxos* 5). A replica without a leader first asks the
//!    other replicas whether they have a leader. This question changes no state. The replica
//!    becomes a candidate only under two conditions: the replicas that answer form a commit quorum,
//!    and those without a leader form an elect quorum. After a promise, a replica waits briefly
//!    before it promises another ballot, so that the first candidate can win. *Else* the only
//!    replica that could lead is not elected, or the leader changes again and again (`partitions`,
//!    `partitions::the_candidate_promised_first_stays_leader`). The tests in `partitions` cover the
//!    paper's scenarios *quorum loss*, *constrained election* and *chains*. They also cover any
//!    lasting loss of links.
//! 7. **A leader that gets no answers steps down**, and so does a leader whose disk hangs. For one
//!    election timeout after a message from the leader, a replica promises no ballot to other
//!    replicas, unless the leader itself asked for the election. *Else* a group waits for a leader
//!    that can do nothing, or a replica that returns after a partition deposes a working leader
//!    (`partitions::a_leader_that_receives_nothing_steps_down`,
//!    `wounds::a_leader_with_a_hanging_disk_steps_down`,
//!    `partitions::a_returning_replica_does_not_depose_the_leader`).
//! 8. **Quorums intersect.** An elect quorum and a commit quorum can have any sizes, as long as the
//!    sum of the two sizes is greater than the number of voters (*Flexible Paxos*). The sizes are
//!    part of the configuration and are checked with each change. A read barrier and a lease need
//!    answers from at least one replica of every elect quorum. *Else* two values are chosen, or
//!    reads are stale (`membership::with_small_commit_quorums_two_choose_and_four_elect`,
//!    `membership::quorum_sizes_that_do_not_intersect_are_refused`).
//! 9. **Nothing is proposed beyond a stop.** A new leader ignores entries that it finds beyond a
//!    stop. *Else* an old configuration decides slots of the new configuration
//!    (`recovery::nothing_is_recovered_beyond_a_stop`,
//!    `membership::nothing_is_proposed_beyond_a_stop`).
//! 10. **A new configuration is in force as soon as the stop that contains it is chosen.** Its
//!     ballots are higher than all ballots of the previous configuration. Replicas that know the
//!     new configuration refuse the old ballots. *Else* the old configuration continues to decide
//!     slots (`membership::an_old_configuration_is_not_revived`).
//! 11. **Removed replicas stay until the change is settled.** The change is settled when a commit
//!     quorum of the new configuration holds all entries of earlier configurations. This quorum
//!     must also have recorded that the new configuration is in force. *Else* the only copy of an
//!     entry can be lost with a removed replica, or the group waits for replicas that no longer
//!     exist (`membership::old_voters_stay_until_new_voters_hold_every_decision`,
//!     `membership::a_removed_replica_stays_until_the_others_have_recorded_its_removal`).
//! 12. **A read** waits for a round of heartbeats that begins after the read arrived. When the
//!     round begins, the leader remembers its last chosen slot. The read is served at this slot, as
//!     soon as at least one replica of every elect quorum has answered. If the operator has stated
//!     a bound on clock drift, the leader can serve the read immediately under a *lease* (PML 5.2).
//!     *Else* reads are stale (`wounds`, `lease`).
//! 13. **A snapshot replaces only chosen entries.** Entries that the replica accepted at later
//!     slots stay in memory and on the disk. *Else* an acceptor loses entries that it has
//!     acknowledged (`snapshots::entries_accepted_above_a_snapshot_stay_on_disk`).
//! 14. **Each proposal has at most one slot, and exactly one outcome.** Either the effect `Commit`
//!     delivers the proposal, or the effect `Lost` reports it as `Dropped` or `Unknown`. `Dropped`
//!     means that another entry was chosen at the proposal's slot, or that the proposal never had a
//!     slot. *Else* a client's retry is applied twice
//!     (`recovery::the_first_proposal_at_a_slot_is_lost_when_another_is_chosen_there`,
//!     `schedules`).
//! 15. **A replica that lost its disk must not return.** The host must replace it with a replica
//!     that has a new id (`membership::all_voters_can_be_replaced_at_once_under_load`). No other
//!     replica knows which ballots this replica had promised, so no catch-up can restore its
//!     promise. *Else* the returned replica breaks its promise, and two values can be chosen for
//!     one slot.
//! 16. **An idle group sleeps** (opt-in): its replicas send no messages. Instead of heartbeats,
//!     they rely on the host's reports that the other nodes are alive. Such a report never counts
//!     as a promise, an acknowledgement or a lease. *Else* a group stays asleep after its leader
//!     has died, or reads are stale (`golden::idle_group_goes_to_sleep`,
//!     `sleep::another_replica_leads_after_the_leaders_node_dies`,
//!     `sleep::a_lease_does_not_outlive_the_beats_that_renewed_it`).
//! 17. **Unfinished work wakes the group.** Other work only interrupts a
//!     [light sleep](conclave_consensus::parts::Sleep#light-sleep). *Else* a lost message is never
//!     repeated, or a leader with a hanging disk stays
//!     (`few_messages::a_sleeping_group_finishes_its_work_whatever_messages_are_lost`,
//!     `few_messages::a_leader_whose_disk_hangs_in_a_light_sleep_is_replaced`).
