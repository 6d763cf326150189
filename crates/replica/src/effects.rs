//! The inputs and the effects of `Host`. The *driver* is the code that passes the inputs to the
//! host and carries out its effects.

use conclave_consensus::{
    Ballot, Entries, GroupId, LogOp, LogReadId, LogSlice, Mark, Membership, MembershipChange,
    NodeId, Proposal, ProposalId, ReadError, ReadId, Slot, SlotRange, SnapshotMeta,
};
use conclave_transport::{Packet, SnapshotPrefix};

use crate::{ArrivedPiece, PieceRequest, ReconfigureError};

/// An input for the host of the groups.
#[derive(Debug)]
pub enum HostInput {
    /// A deadline has passed.
    Tick,
    /// Packets that arrived together from one node.
    Packets {
        /// The sender.
        from: NodeId,
        /// The packets, in order.
        packets: Vec<Packet>,
    },
    /// Commands whose clients wait for an answer from this node.
    Propose {
        /// The id of the group.
        group: GroupId,
        /// The commands, in order.
        batch: Vec<Proposal>,
    },
    /// A command that may be chosen only in the given ballot. If this node does not lead in that
    /// ballot, the command fails. The host never forwards such a command, and never keeps it for a
    /// later leader.
    ProposeIn {
        /// The id of the group.
        group: GroupId,
        /// The ballot.
        ballot: Ballot,
        /// The command.
        proposal: Proposal,
    },
    /// A linearizable read.
    ReadBarrier {
        /// The id of the group.
        group: GroupId,
        /// The id of the read. No other read since the start of the node has the same id.
        id: ReadId,
    },
    /// A request to transfer a group's leadership to the replica on another node.
    Transfer {
        /// The id of the group.
        group: GroupId,
        /// The id of the request. When the transfer has ended, the host returns
        /// [`HostEffect::Failed`] with this id, even after a success. A transfer adds no log entry,
        /// so only `Failed` can report its end.
        id: ProposalId,
        /// The node of the new leader.
        to: NodeId,
    },
    /// A request to change a group's membership. Either all changes are made or none. On success,
    /// the host delivers the log entry with the changes. This entry has the id of the request. On
    /// failure, the host returns [`HostEffect::ChangeRefused`] or [`HostEffect::Failed`] with the
    /// same id. The request is never forwarded.
    Reconfigure {
        /// The id of the group.
        group: GroupId,
        /// The id of the request.
        id: ProposalId,
        /// The changes, in order.
        changes: Vec<MembershipChange>,
    },
    /// The group's log is synced up to and including the [`HostEffect::Log`] that had this mark.
    Logged {
        /// The id of the group.
        group: GroupId,
        /// The mark of [`HostEffect::Log`].
        mark: Mark,
    },
    /// The log was read for [`HostEffect::ReadLog`].
    LogRead {
        /// The id of the group.
        group: GroupId,
        /// The id of [`HostEffect::ReadLog`].
        id: LogReadId,
        /// The result.
        result: LogSlice,
    },
    /// Entries were applied.
    Applied {
        /// The id of the group.
        group: GroupId,
        /// The last applied slot.
        slot: Slot,
    },
    /// A checkpoint is now durable.
    Checkpointed {
        /// The id of the group.
        group: GroupId,
        /// The log position of the checkpoint.
        meta: SnapshotMeta,
    },
    /// A piece of a snapshot was stored.
    PieceStored {
        /// The id of the group.
        group: GroupId,
        /// The id of the fetch.
        fetch: u64,
        /// Describes the part of the snapshot that is stored so far.
        have: SnapshotPrefix,
    },
    /// A piece of a snapshot was dropped, because it was not the next piece after the pieces that
    /// were already stored.
    PieceStrange {
        /// The id of the group.
        group: GroupId,
        /// The id of the fetch.
        fetch: u64,
        /// The index of the piece in the snapshot.
        piece: u64,
    },
    /// The last piece of a snapshot was stored, so the new state is complete.
    SnapshotStored {
        /// The id of the group.
        group: GroupId,
        /// The id of the fetch.
        fetch: u64,
        /// The log position of the new state, and the number of the directory that holds it.
        meta: SnapshotMeta,
    },
    /// A piece of a snapshot was invalid, or could not be stored. All stored pieces of the fetch
    /// were dropped.
    SnapshotBroken {
        /// The id of the group.
        group: GroupId,
        /// The id of the fetch.
        fetch: u64,
    },
    /// The state machine now uses the snapshot of [`HostEffect::Install`].
    Installed {
        /// The id of the group.
        group: GroupId,
        /// The mark of [`HostEffect::Install`].
        mark: Mark,
    },
}

/// An action that the host requests from its driver.
#[derive(Debug)]
pub enum HostEffect {
    /// Send a packet immediately.
    Send {
        /// The receiver.
        to: NodeId,
        /// The packet.
        packet: Packet,
    },
    /// Append the operations to the log. If `mark` is set, continue in this order: sync the log,
    /// send the packets in the field `then`, and pass `Logged` to the host.
    /// [`LogBatch`](crate::LogBatch) does this for many effects together.
    Log {
        /// The id of the group.
        group: GroupId,
        /// The operations, in order. After a crash, the log must have all of them or none.
        ops: Vec<LogOp>,
        /// Identifies this write: after the sync, pass this mark to the host in `Logged`. `None` if
        /// no sync is needed.
        mark: Option<Mark>,
        /// Packets to send after the sync, never before.
        then: Vec<(NodeId, Packet)>,
    },
    /// Read the log, and then pass `LogRead` to the host.
    ReadLog {
        /// The id of the group.
        group: GroupId,
        /// Identifies this read: pass this id to the host in `LogRead`.
        id: LogReadId,
        /// The slots to read.
        range: SlotRange,
        /// Maximum number of bytes to read. The first entry is read even if it is larger than this
        /// maximum.
        bytes_max: u32,
    },
    /// Apply these entries in order, and then pass `Applied` to the host.
    Apply {
        /// The id of the group.
        group: GroupId,
        /// The entries, without gaps.
        entries: Entries,
    },
    /// First write `Reset(meta)` to the log and make it durable. Then let the state machine switch
    /// to the snapshot, and pass `Installed` to the host.
    Install {
        /// The id of the group.
        group: GroupId,
        /// Identifies this installation: pass this mark to the host in `Installed`.
        mark: Mark,
        /// The log position of the snapshot.
        meta: SnapshotMeta,
    },
    /// A request has ended without an applied log entry. There are three cases:
    ///
    /// - A client's proposal has failed.
    /// - An accepted membership change has failed.
    /// - A leadership transfer has ended, successfully or not.
    Failed {
        /// The id of the request.
        id: ProposalId,
        /// The reason for the failure. For a transfer of leadership, [`ProposeError::Unknown`] is
        /// not a failure: it means that this node no longer leads.
        why: ProposeError,
    },
    /// The core has refused a membership change.
    ChangeRefused {
        /// The id of the request.
        id: ProposalId,
        /// The reason.
        why: ReconfigureError,
    },
    /// A linearizable read can be served as soon as this node has applied slot `at`.
    ReadReady {
        /// The id of the group.
        group: GroupId,
        /// The id of the read.
        id: ReadId,
        /// The slot to wait for.
        at: Slot,
    },
    /// A linearizable read cannot be served.
    ReadFailed {
        /// The id of the group.
        group: GroupId,
        /// The id of the read.
        id: ReadId,
        /// The reason.
        why: ReadError,
    },
    /// Store the next piece of an arriving snapshot. Then pass the result to the host:
    /// `PieceStored`, `PieceStrange`, `SnapshotBroken`, or, after the last piece, `SnapshotStored`.
    /// [`SnapshotTransfers`](crate::SnapshotTransfers) stores the pieces and returns these inputs.
    StorePiece {
        /// The id of the group.
        group: GroupId,
        /// The piece.
        piece: ArrivedPiece,
    },
    /// Drop the stored pieces of a snapshot, because the fetch will not continue.
    ForgetFetch {
        /// The id of the group.
        group: GroupId,
        /// The id of the fetch.
        fetch: u64,
    },
    /// Send a piece of the group's last checkpoint to a node that has requested this piece.
    /// [`SnapshotTransfers`](crate::SnapshotTransfers) provides the piece.
    ServePiece {
        /// The receiver.
        to: NodeId,
        /// The id of the group.
        group: GroupId,
        /// The request.
        request: PieceRequest,
    },
    /// This node has learned that the leadership of a group changed.
    Role {
        /// The id of the group.
        group: GroupId,
        /// The ballot.
        ballot: Ballot,
        /// The leader's node, if known.
        leader: Option<NodeId>,
        /// Whether this node leads and can serve requests.
        serving: bool,
    },
    /// A group's membership changed.
    Membership {
        /// The id of the group.
        group: GroupId,
        /// The new membership.
        config: Membership,
        /// Whether the change is committed. Keep the data of removed replicas until the change is
        /// committed.
        committed: bool,
    },
    /// A core violated its contract or an invariant. Stop the process, and do not carry out any
    /// later effect.
    Halt {
        /// The id of the group.
        group: GroupId,
        /// The violated invariant.
        why: &'static str,
    },
}

/// The reason why a proposal failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Too many requests are pending. The request had no effect.
    #[error("too many requests are waiting: try again later")]
    Busy,
    /// No leader was found in time. The request had no effect.
    #[error("the group had no leader in time: try again later")]
    NoLeader,
    /// The leader changed. The request had no effect.
    #[error("the leader changed before it accepted the command: try again")]
    LeaderChanged,
    /// The command exceeds the maximum size of an entry.
    #[error("the command is larger than an entry can be")]
    TooLarge,
    /// The outcome is unknown. The request may already have taken effect, may take effect later, or
    /// may never take effect.
    #[error("it is not known whether the command is applied: read the data before you try again")]
    Unknown,
    /// This node does not run the group.
    #[error("this node does not have the group")]
    NoGroup,
    /// The node is shutting down. The request may have taken effect.
    #[error("the node is shutting down")]
    Stopped,
}
