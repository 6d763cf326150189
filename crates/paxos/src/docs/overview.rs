//! What the engine does, and how it works.
//!
//! # What the engine does
//!
//! - **Each leader runs phase 1 of Paxos only once, for all slots.** If a replica's answer in phase
//!   1 is long, the replica sends it in several messages. After phase 1, the replicas can accept,
//!   store and choose entries in any order. The engine delivers chosen entries in the order of
//!   their slots.
//! - **Any replica that reaches a quorum can become the leader**, even if its log lacks entries. If
//!   several replicas can reach a quorum, the replica with the highest priority becomes the leader.
//!   A replica that has lost contact with the leader does not increase its ballot (Raft's *term*)
//!   while it searches for a leader. So this replica cannot force a working leader to step down.
//!   After a hint that the leader is gone (`Consensus::suspect`), the search needs no timeout.
//! - **Flexible quorums** (Flexible Paxos). You choose the sizes of the quorums for elections and
//!   for commits. Every election quorum must overlap every commit quorum. The sizes are stored with
//!   the group's membership. At each membership change, the engine checks that the sizes still fit
//!   the new number of voters.
//! - **Membership changes.** One request can contain any number of changes: for example, it can add
//!   two replicas and remove a third one. A special log entry, the *stop entry*, marks the end of
//!   the old membership. A learner becomes a voter when the caller requests this change. With the
//!   setting `promote_within_entries`, the leader also promotes each learner automatically when the
//!   learner has nearly caught up. A leader can remove itself from the group. After a replica has
//!   been removed, it must continue to run until the other replicas no longer need its data. The
//!   leader then tells the removed replica that it can stop.
//! - **Linearizable reads** on any replica. Before the leader answers reads, a quorum confirms that
//!   this leader still leads. One confirmation is enough for many reads. If you set a maximum clock
//!   drift, the leader can skip the confirmation while it holds a leader lease.
//! - **Leadership transfer.** On request, the leader hands leadership over to another voter.
//! - **Catch-up.** A replica that lacks entries gets them from the log of any peer. A replica that
//!   is too far behind fetches a snapshot. When the engine removes old log entries, it keeps the
//!   entries that other replicas still need, up to a limit.
//! - **Messages wait for the writes on which they depend.** If a message depends on a disk write,
//!   the engine returns the message inside the effect that requests this write. The caller sends
//!   the message only after the write is durable.
//! - **An answer to each proposal.** The engine commits the proposal, or reports it as `Dropped` or
//!   `Unknown`. After `Unknown`, the engine can still commit the proposal.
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
//! # Tests
//!
//! The tests cover the network partitions from the Omni-Paxos paper. They also check that the
//! engine does not have certain bugs that caused data loss in other systems. The tests also run
//! random orders of events, with lost, duplicated and reordered messages, crashes, hanging disks
//! and membership changes. Other tests switch on known bugs in the engine, and must detect each of
//! these bugs.

#[cfg(doc)]
use crate::synod;
