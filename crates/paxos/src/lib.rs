#![doc = include_str!("../README.md")]
//!
//! # The problem
//!
//! A few replicas must agree on one sequence of entries. Messages can be lost, repeated and
//! reordered, and processes can crash and restart from their disk. A *chosen* entry must stay
//! chosen forever. New entries must become chosen as long as some replica can reach a quorum of
//! live replicas.
//!
//! This crate implements the [`Consensus`](conclave_consensus::Consensus) trait. The caller passes
//! inputs to `step` and takes the resulting effects out with `drain`. The engine is based on these
//! papers:
//!
//! * PMS: Lamport, *Paxos Made Simple* (2001);
//! * PMMC: van Renesse and Altinbuken, *Paxos Made Moderately Complex* (2015);
//! * PML: Chandra, Griesemer and Redstone, *Paxos Made Live* (2007);
//! * Howard, Malkhi and Spiegelman, *Flexible Paxos* (2016);
//! * Howard and Mortier, *Paxos vs Raft* (2020);
//! * Ng, Haridi and Carbone, *Omni-Paxos* (2023).
//!
//! # From one value to a log
//!
//! **One value.** Begin with the module [`synod`]. An acceptor that has promised a ballot takes
//! part in no lower ballot. With its promise, an acceptor reports the value that it has accepted,
//! if any. If there are such reports, the proposer must propose the reported value with the highest
//! ballot. Together, these rules ensure that only one value is ever chosen. `examples/synod.rs`
//! shows the protocol in about a hundred lines.
//!
//! **Many values.** A log runs this protocol, the *Synod*, once per slot. Running phase 1
//! (promises) and phase 2 (acceptance) for every slot would cost two round trips per entry. But
//! phase 1 names no value, so one promise can cover all slots, including future slots (PMS section
//! 3). An acceptor keeps *one* [`synod::Promise`], and the last accepted entry of each slot. A
//! proposer with the promises of a quorum is the *leader*. From then on each entry costs one round
//! trip.
//!
//! **A new leader** asks the acceptors which values they have accepted, beginning at the first slot
//! that it does not know to be chosen. At each slot it must propose the reported value with the
//! highest ballot ([`synod::Reports`]). The reports can have a gap: a slot without a value, below a
//! slot with a value. The leader proposes a no-op in such a gap. Without the no-op, the later slots
//! could never be delivered.
//!
//! **Chosen.** The leader is the first to know that a slot is chosen, because it counts the
//! acknowledgements of each slot. Its next message tells the followers the last chosen slot. A
//! follower then marks a slot as chosen only if it accepted the slot's entry *in that leader's
//! ballot*. An entry from an earlier ballot can hold another value.
//!
//! **The choice of a leader** affects liveness, not safety. Any replica can lead, because phase 1
//! supplies the entries that it lacks. A leader only needs to reach a quorum.
//!
//! **The membership** is decided in the log as well. An entry called the *stop* ends one
//! configuration and contains the next configuration.
//!
//! # Vocabulary
//!
//! * *Ballot*: `(configuration, round, replica)`, compared in this order. A ballot names one
//!   replica, and only this replica proposes in the ballot.
//! * *Slot*: a position in the log. *Accepted*: a replica has stored a value for a slot in a
//!   ballot. *Persisted*: durable in this replica's log.
//! * *Chosen*: accepted by a commit quorum in one ballot. *Delivered*: passed to the driver in
//!   `Commit`. *Applied*: carried out by the state machine. The last slots in these states are
//!   always in this order: applied ≤ delivered ≤ min(chosen, persisted).
//! * *Elect quorum*: replicas whose promises elect a leader. *Commit quorum*: replicas whose
//!   acceptance chooses an entry. Each elect quorum intersects each commit quorum.
//! * *Stop*: an entry that holds the next configuration. *Settled*: the group no longer needs the
//!   previous configuration, so the removed replicas can be destroyed.
//! * *Beat*: a heartbeat message. *Round* of heartbeats: heartbeats with the same number. Each
//!   answer repeats this number. *Learner*: a member that receives entries but belongs to no
//!   quorum.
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
//!
//! # Driving it
//!
//! The example above shows the loop of a driver. In addition:
//!
//! * `drain` builds the `Accept` messages. So pass all waiting inputs to `step`, and then call
//!   `drain` once. Each follower then usually gets one `Accept` for all new proposals. This message
//!   also reports which slots are chosen.
//! * A `Persist` without operations only delays messages: the messages in its field `then` wait
//!   until all earlier writes are durable.
//! * The engine treats the contents of `Boot::entries` as durable. But after a process crash, some
//!   entries may exist only in the operating system's cache. So sync the log before you boot the
//!   replica. There can be gaps between the entries. The log must also be able to overwrite a slot,
//!   and to write a slot that follows a gap.
//! * Entries in `Commit` have the ballot `Ballot::default()`. A `SnapshotMeta` made from such an
//!   entry has the same ballot. But `InstallSnapshot` contains the ballot that this replica's log
//!   has at the snapshot's slot. The log keeps its later entries only if it receives this ballot.
//!   So pass the `meta` of `InstallSnapshot` to the log unchanged.
//! * Carry out `InstallSnapshot` in order with the writes: its `LogOp::Reset` must reach the log
//!   after every `Persist` that was drained earlier. If a drain after `SnapshotReady` gives no
//!   `InstallSnapshot`, the engine refused the snapshot, and the driver can delete it.
//! * If a membership change adds a replica, boot the new replica with `Membership::default()`.
//!   Until it learns the group's members, it answers any candidate and any leader, and starts no
//!   election. Its driver must be able to send messages to the leader, although the leader is not
//!   yet in the replica's configuration.
//! * The host can destroy a replica as soon as a `Membership` effect is marked `committed` and the
//!   configuration in this effect [has removed](conclave_consensus::Membership::has_removed) the
//!   replica. The leader tries to inform a removed replica, but only for a limited time. If the
//!   replica was unreachable for longer, it learns of its removal at its next search for a leader.
//! * If a `Transfer` fails, the engine reports `Lost` with the id of the transfer. `Dropped` means
//!   that this replica continues to lead. `Unknown` means that this replica no longer leads, and
//!   the effect `Role` names the leader. After a successful transfer, the engine also reports
//!   `Role`, and `Lost` with the outcome `Unknown`. The reason is that the old leader cannot know
//!   which replica wins the election.
//!
//! # Deviations from the papers
//!
//! * Replicas do not gossip ballots, and a search for a leader raises no ballot. The heartbeats of
//!   the search also serve as pre-votes. In *Omni-Paxos* a server raises its own ballot to be
//!   elected.
//! * In PMMC, different processes play the different roles. Here each replica accepts values,
//!   learns the chosen values, and is a possible leader. Its log stores what it has accepted.
//! * No separate kind of message carries chosen entries from the leader to a lagging follower. The
//!   leader sends them as proposals in its own ballot.
//! * A follower that accepts an entry in a ballot also promises that ballot. A replica that learns
//!   a chosen entry with a higher ballot promises that ballot too.
//! * The voters change through a joint configuration, although a direct change with one stop would
//!   be safe ([`MembershipChange`](conclave_consensus::MembershipChange)). In the joint
//!   configuration, the old voters can still supply earlier entries that the new voters lack.
//!
//! # Caveats
//!
//! * A change of the voters needs two stops. At each stop, the leader accepts no proposals for two
//!   round trips.
//! * If a candidate lacks entries that the other replicas have already removed from their logs, it
//!   first fetches a snapshot. During the fetch, the group has no leader.
//! * A value can be chosen long after it was proposed. For example, a partition cuts off all
//!   replicas that hold the value, and the value is chosen after they return. By then the value's
//!   proposer has already received the outcome `Unknown`.
//! * A sleeping group relies on the heartbeats that the hosts send for their nodes. A host that can
//!   no longer call `step` for its groups must stop these heartbeats.

#![forbid(unsafe_code)]

mod catchup;
mod core;
mod delivery;
mod describe;
mod election;
mod failover;
mod inbox;
mod lease;
mod log;
mod members;
mod meta;
mod progress;
mod proposal;
mod quiescence;
mod read;
mod reconfigure;
mod recovery;
mod replication;
mod snapshot;
pub mod synod;
mod transfer;
mod wire;

pub use core::{BootError, Paxos};
pub use describe::describe;
