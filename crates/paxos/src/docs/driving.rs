//! How to drive the engine.
//!
//! # Driving it
//!
//! The [first example](crate) shows the loop of a driver. In addition:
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
