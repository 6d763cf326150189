//! Reads the durable data with which a node and its groups start.

use conclave_consensus::{
    Boot, Consensus, Effect, Epoch, GroupId, LogOp, LogSlice, Membership, NodeId, ReplicaId, Slot,
    SlotRange, SnapshotMeta, StepError, Time,
};
use conclave_storage::{HOST_GROUP, LogError, LogStore, is_destroyed};
use prost::Message as _;

use crate::known_logs::KnownLogs;

/// The durable record of the node itself. The log stores this record as the `Meta` of
/// [`HOST_GROUP`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HostRecord {
    /// The id of the node's cluster.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The id of the node.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// The number of times that the node has started.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
}

/// The reason why a node cannot start from its disk.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log belongs to another cluster or node.
    #[error(
        "the log belongs to node {found_node:x} of cluster {found_cluster:x}, this is node \
         {node:x} of cluster {cluster:x}; start with the data directory and the log of this node"
    )]
    OtherNode {
        /// The cluster id in the log.
        found_cluster: u64,
        /// The node id in the log.
        found_node: u64,
        /// The configured cluster id.
        cluster: u64,
        /// The configured node id.
        node: u64,
    },
    /// The node's [`HostRecord`] cannot be decoded.
    #[error("the node's record in the log is malformed: {0}")]
    Record(prost::DecodeError),
    /// The log ends before the last slot of the state. So the log was lost, or an older copy has
    /// replaced it.
    #[error(
        "the state of group {group} ends at slot {state}, but its log ends at slot {last}: the \
         log was lost or replaced by an older copy, so this member may have forgotten its \
         promises; restore both from one copy, or rejoin as a new member"
    )]
    LogBehind {
        /// The id of the group.
        group: GroupId,
        /// The last slot of the state.
        state: Slot,
        /// The last slot of the log.
        last: Slot,
    },
    /// Entries are missing between the end of the state and the start of the log. This happens if
    /// state and log are restored from copies of different ages.
    #[error(
        "the state of group {group} ends at slot {state}, but its log begins at slot {first}: the \
         entries between them are lost; restore both from one copy, or rejoin as a new member"
    )]
    Gap {
        /// The id of the group.
        group: GroupId,
        /// The last slot of the state.
        state: Slot,
        /// The first slot of the log.
        first: Slot,
    },
    /// The group's log is [destroyed](conclave_storage::destruction).
    #[error("the log of group {0} is destroyed, so this replica can never start again")]
    Destroyed(GroupId),
    /// The consensus engine refused to make this replica the only member of its group.
    #[error("cannot recover from the lost quorum: {0}")]
    SoleMember(StepError),
}

impl From<prost::DecodeError> for BootError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Record(error)
    }
}

/// Counts this start in the node's durable record, and returns the number of starts.
///
/// # Errors
/// If the log belongs to another node or cannot be written.
pub fn begin_epoch(log: &dyn LogStore, cluster: u64, node: NodeId) -> Result<Epoch, BootError> {
    let mut record = HostRecord::decode(log.state(HOST_GROUP).meta)?;
    if record.epoch == 0 {
        (record.cluster, record.node) = (cluster, node.0);
    }
    if (record.cluster, record.node) != (cluster, node.0) {
        return Err(BootError::OtherNode {
            found_cluster: record.cluster,
            found_node: record.node,
            cluster,
            node: node.0,
        });
    }
    record.epoch += 1;
    let known = KnownLogs::decode(log.state(HOST_GROUP).meta)?;
    log.append(&[(HOST_GROUP, known.write_with(&record))])?;
    log.sync()?;
    Ok(Epoch(record.epoch))
}

/// Reads the data that is needed to create a group's consensus engine. `state` is the log position
/// of the last checkpoint. The log provides the entries after this position. If there is no
/// checkpoint, the group starts with the membership `initial`.
///
/// # Errors
/// If the log is destroyed, if entries are missing between the state and the log, or if the log
/// ends before the state.
pub fn boot_group(
    log: &dyn LogStore,
    group: GroupId,
    replica: ReplicaId,
    state: Option<SnapshotMeta>,
    initial: &Membership,
    now: Time,
    seed: u64,
) -> Result<Boot, BootError> {
    let found = log.state(group);
    if is_destroyed(&found) {
        return Err(BootError::Destroyed(group));
    }
    let state = state
        .unwrap_or_else(|| SnapshotMeta { config: initial.clone(), ..SnapshotMeta::default() });
    let first = found.first.max(Slot(1));
    if first.0 > state.slot.0 + 1 {
        return Err(BootError::Gap { group, state: state.slot, first });
    }
    // An intact log never ends before the last slot of the state, for two reasons. First, entries
    // are durable in the log before a checkpoint contains them. Second, before the replica installs
    // a snapshot, it resets the log to the slot of the snapshot.
    if found.last < state.slot {
        return Err(BootError::LogBehind { group, state: state.slot, last: found.last });
    }
    let mut entries = Vec::new();
    let mut next = log.next_held(group, state.slot.next());
    while let Some(from) = next {
        const BYTES_MAX: usize = 8 << 20;
        match log.read(group, SlotRange { from, to: found.last.next() }, BYTES_MAX)? {
            LogSlice::Entries(run) => {
                next = run.last().and_then(|entry| log.next_held(group, entry.slot.next()));
                entries.extend(run);
            }
            LogSlice::Compacted => return Err(BootError::Gap { group, state: state.slot, first }),
        }
    }
    Ok(Boot { replica, meta: found.meta, state, entries, first, now, seed })
}

/// Makes this node's replica the only member of its group, and syncs this change to the log. Use
/// this function only after a permanent loss of the quorum. `core` must have just been booted from
/// `log`. After this call, do not use `core` again, but create another core from the changed log.
///
/// # Errors
/// If the engine does not support this change, or the log cannot be written.
pub fn force_sole_member(
    log: &dyn LogStore,
    group: GroupId,
    core: &mut dyn Consensus,
    node: NodeId,
) -> Result<(), BootError> {
    // Write all operations as one batch. After a crash, the log has all of them or none.
    log.append(&[(group, sole_member_ops(core, node)?)])?;
    Ok(log.sync()?)
}

/// The operations that [`force_sole_member`] writes.
#[doc(hidden)]
pub fn sole_member_ops(core: &mut dyn Consensus, node: NodeId) -> Result<Vec<LogOp>, BootError> {
    core.force_sole_member(node).map_err(BootError::SoleMember)?;
    let mut effects = Vec::new();
    core.drain(&mut effects);
    let ops = effects.into_iter().flat_map(|effect| match effect {
        Effect::Write { ops } | Effect::Persist { ops, .. } => ops,
        _ => Vec::new(),
    });
    Ok(ops.collect())
}
