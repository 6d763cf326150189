//! What the engine does, and how it works.
//!
//! # What the engine does
//!
//! - **Elections.** The engine always uses two extensions of Raft: pre-vote and check-quorum. The
//!   leader hands leadership over to another replica on request, or if another replica has a higher
//!   priority. If only the leader's disk hangs, the leader steps down. After a hint that the leader
//!   is gone (`Consensus::suspect`), an election needs no timeout.
//! - **Sleeping groups.** With the setting `quiesce`, an idle group *sleeps*: it sends no
//!   heartbeats of its own. Instead, each pair of nodes exchanges a single heartbeat, which covers
//!   all groups that have replicas on both nodes. A write or a read that ends within a heartbeat
//!   interval does not wake the group.
//! - **Membership changes.** One request can contain any number of changes: for example, it can add
//!   two replicas and remove a third one. Joint consensus makes these changes safe. A learner
//!   becomes a voter when the caller requests this change. With the setting
//!   `promote_within_entries`, the leader also promotes each learner automatically when the learner
//!   has nearly caught up. A leader can remove itself from the group.
//! - **Replication.** The leader sends entries in batches, and does not wait for the answer to one
//!   batch before it sends the next. The messages in flight are limited in number and size. The
//!   engine keeps only the newest entries in memory, and reads older entries from the log.
//! - **Linearizable reads** on any replica with ReadIndex: a quorum confirms that the leader still
//!   leads, and one confirmation is enough for many reads. If you set a maximum clock drift, the
//!   leader can skip the confirmation while it holds a leader lease.
//! - **Snapshots.** If a follower lags too far behind, it fetches a snapshot. When the engine
//!   removes old log entries, it keeps the entries that other replicas still need, up to a limit.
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
//! chosen forever. New entries must become chosen as long as a majority of replicas is alive and
//! can communicate.
//!
//! Raft uses a leader. The replicas elect a leader for a *term*. The leader gives each entry its
//! slot. An entry of the leader's own term is chosen as soon as a quorum durably holds it
//! ([rule 9](super::rules#replication)).
//!
//! This crate implements the [`Consensus`](conclave_consensus::Consensus) trait. The caller (the
//! *driver*) passes inputs to a [`Raft`] value with `step`, takes the resulting effects out with
//! `drain`, and carries them out. The engine follows Diego Ongaro's thesis, *Consensus: Bridging
//! Theory and Practice* (2014), cited below as "thesis". "Paper" means Ongaro and Ousterhout, *In
//! Search of an Understandable Consensus Algorithm* (extended version, 2014).
//!
//! # Vocabulary
//!
//! * *Term*: a period with at most one leader. Terms are numbered. The shared types call a term a
//!   ballot (`Ballot::term(t)`).
//! * *Slot*: a position in the log (the paper's index).
//! * *Persisted*: durable in this replica's log. *Committed*: known to be chosen. *Delivered*:
//!   passed to the driver in `Commit`. *Applied*: the driver has reported that the state machine
//!   has executed the entry. Except during the installation of a snapshot, applied ≤ delivered ≤
//!   min(committed, persisted).
//! * *Serving*: a leader serves as soon as an entry of its own term is committed.
//! * *Quorum*: a majority of the voters. In a joint configuration, a majority of each of its two
//!   sets of voters.
//! * *Batch*: the writes between two calls of `drain`, up to a maximum size. Each batch becomes one
//!   `Persist`.
//! * *Learner*: a member that receives entries but belongs to no quorum. *Joint configuration*: the
//!   configuration that is in force while the voters change. It contains the old and the new set of
//!   voters.
//! * *Beat*: a heartbeat message of the leader. *Round*: a numbered exchange in which the leader
//!   sends a heartbeat to every follower. The answers of a quorum confirm that this leader still
//!   leads.
//!
//! # Deviations from the thesis
//!
//! * A leader sends entries while its own disk still writes them (thesis 10.2.1), and it sends
//!   several messages before the first acknowledgement.
//! * When a follower rejects entries, it sends a hint (end of paper 5.3). The hint contains the
//!   last slot at which the two logs can match, and the follower's term at this slot. With this
//!   hint, the leader skips all conflicting entries of a term in one round trip.
//! * A leader does not send snapshots. It names a slot that the snapshot must contain, and the
//!   follower's host fetches a snapshot from any replica.
//! * If a replica gets a message from a leader of a lower term, it answers with its own term. The
//!   answer makes the leader step down. Without the answer, pre-vote and check-quorum could exclude
//!   the replica from the group forever.
//! * A replica that gets too few pre-votes asks again after one to three heartbeats. It does not
//!   need to wait for a full election timeout, because pre-votes change no state.
//! * A truncated proposal is `Dropped` as soon as an entry of a higher term is chosen at the
//!   proposal's slot *or at a lower slot*. Terms never decrease along a log, so no log can hold
//!   both the chosen entry and the truncated entry.
//! * Every change of the voters goes through a joint configuration. There are no single-server
//!   changes (thesis 4.1). A learner can become a voter as soon as it lacks only a few entries. The
//!   thesis counts replication rounds instead (4.2.1).
//! * For a lease, each follower makes a durable promise. The promise lasts for the election timeout
//!   of the leader, not of the follower, so the two timeouts can differ.
//!
//! # Tests
//!
//! Some tests check the rules of the Raft paper, section by section. For small cases, the
//! transcripts in `testdata/` show step by step what the replicas do. Other tests check that the
//! engine does not have certain bugs that caused data loss in other systems. The tests also run
//! random orders of events, with lost, duplicated and reordered messages, crashes and hanging
//! disks.

#[cfg(doc)]
use crate::Raft;
