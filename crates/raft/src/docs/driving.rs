//! How to drive the engine.
//!
//! # Driving it
//!
//! The [first example](crate) shows the loop of a driver. In addition:
//!
//! * The core sends entries only in `drain`. So first pass all available inputs to `step`, and then
//!   drain once. Each follower then gets all new proposals in one `Append`, if they fit into one
//!   message. The same message reports the commit slot.
//! * A `Persist` without operations only delays messages: send the messages in its field `then`
//!   after all earlier writes are durable.
//! * The core treats all entries in `Boot::entries` as durable. If the process crashed but the
//!   machine did not, some of them may exist only in the page cache. So sync the log before you
//!   boot a core.
//! * For an `InstallSnapshot`, the driver writes a `LogOp::Reset` to the log. This write must come
//!   after every `Persist` that was drained earlier. If `drain` returns no `InstallSnapshot` after
//!   the input `SnapshotReady`, the engine has refused the snapshot. The driver can then delete the
//!   snapshot.
//! * If a membership change adds a replica, the new replica boots with `Membership::default()`. It
//!   follows any leader that sends messages to it. It learns the voters from its first entry or
//!   from a snapshot, and until then it starts no election. Meanwhile its driver must be able to
//!   send messages to the leader, although the core's configuration does not contain the leader
//!   yet.
//! * The host may destroy a replica once a committed membership
//!   [`has_removed`](conclave_consensus::Membership::has_removed) it. A `Membership` effect with
//!   `committed: true` reports such a membership. The leader continues to send entries to a removed
//!   replica only for a limited time. If the replica is unreachable for longer, it never learns of
//!   its removal, and its host must ask other nodes whether the replica is still a member.
//! * Every accepted `Transfer` ends with the effect `Lost`, which contains the id of the transfer
//!   and an outcome. `Dropped` means that the transfer failed and this replica continues to lead.
//!   `Unknown` means that this replica no longer leads. A successful transfer also ends with
//!   `Unknown`, because the old leader cannot know yet which replica wins the election. The effect
//!   `Role` reports the new leader.
//!
//! # Caveats
//!
//! * A snapshot fetch ends with `SnapshotReady` or `SnapshotFailed`. During the fetch, another
//!   replica may offer a snapshot. A further `FetchSnapshot` then names that replica as an
//!   additional source.
//! * If only one replica can reach a majority, but its log lacks chosen entries, no replica can
//!   become the leader. The group then waits until the partition ends.
//! * A sleeping group relies on the heartbeats that the hosts send for their nodes. A host that can
//!   no longer call `step` for its groups must stop these heartbeats.
