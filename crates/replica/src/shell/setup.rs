//! The data that a program provides for each group. The shell validates this data at startup,
//! because inconsistent data would make a background thread panic later.

use std::{collections::BTreeSet, io};

use conclave_consensus::{Consensus, GroupId, Membership, NodeId, ReplicaId, Slot, SnapshotMeta};
use conclave_storage::{StateError, StateMachine};

/// A group that the shell runs.
#[derive(Debug)]
pub struct GroupSetup {
    /// The id of the group.
    pub group: GroupId,
    /// The consensus engine, booted from the log and the state.
    pub core: Box<dyn Consensus>,
    /// The state machine. Its last applied slot must be the slot of `state`.
    pub machine: Box<dyn StateMachine>,
    /// The last completed checkpoint, or the initial membership at slot 0. The core must be booted
    /// from this state.
    pub state: SnapshotMeta,
}

impl GroupSetup {
    /// Whether the replica is a new member that must
    /// [begin with a snapshot](crate::Host::begin_with_snapshot).
    pub(super) fn needs_first_state(&self) -> bool {
        let status = self.core.status();
        let is_new_member = status.last == Slot(0)
            && self.state.slot == Slot(0)
            && !self.state.config.nodes.contains_key(&status.replica);
        if !is_new_member || self.machine.begins_equal() {
            return false;
        }
        // Dropping the sink deletes its data. After any other error, such as a full disk, the fetch
        // tries again.
        let sink = self.machine.receive(self.state.generation + 1);
        let has_snapshots = !matches!(sink, Err(StateError::NoGeneration(_)));
        if !has_snapshots {
            tracing::warn!(
                group = %self.group,
                "the state machine cannot receive a snapshot, so this new member replays the log; \
                 it must begin with the same state as the group's first replica"
            );
        }
        has_snapshots
    }
}

/// The reason why a shell does not start with the given groups.
/// [`Prepared::start`](super::Prepared::start) returns this error inside an [`io::Error`] of the
/// kind `InvalidInput`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetupError {
    /// Two setups have the same group.
    #[error("group {0} is set up twice; give each group its own id")]
    Twice(GroupId),
    /// The core was not booted from [`GroupSetup::state`].
    #[error(
        "the core of group {group} begins after slot {core}, but its state ends at slot {state}; \
         boot the core from that state"
    )]
    Core {
        /// The id of the group.
        group: GroupId,
        /// The last slot that the core considers applied.
        core: Slot,
        /// The last slot of [`GroupSetup::state`].
        state: Slot,
    },
    /// The core was not booted with the membership of [`GroupSetup::state`].
    #[error(
        "the core of group {group} begins with the members {core:?}, but its state has {state:?}; \
         boot the core from that state"
    )]
    Membership {
        /// The id of the group.
        group: GroupId,
        /// The core's members.
        core: Vec<(ReplicaId, NodeId)>,
        /// The members of [`GroupSetup::state`].
        state: Vec<(ReplicaId, NodeId)>,
    },
    /// The state machine was opened on a state other than [`GroupSetup::state`], for example on an
    /// older state or on the state of another group.
    #[error(
        "the state machine of group {group} ends at slot {machine}, but its state at slot \
         {state}; open the machine on the store of that state"
    )]
    Machine {
        /// The id of the group.
        group: GroupId,
        /// The last slot that the state machine has applied.
        machine: Slot,
        /// The last slot of [`GroupSetup::state`].
        state: Slot,
    },
    /// According to the membership, the replica is on another node. The other replicas would
    /// therefore ignore messages from this node.
    #[error(
        "according to the membership, replica {replica} of group {group} is on node {named}, but \
         this is node {node}"
    )]
    Node {
        /// The id of the group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// The replica's node according to the membership.
        named: NodeId,
        /// The node of [`HostConfig`](crate::HostConfig).
        node: NodeId,
    },
}

impl From<SetupError> for io::Error {
    fn from(error: SetupError) -> Self {
        Self::new(io::ErrorKind::InvalidInput, error)
    }
}

pub(super) fn check(node: NodeId, groups: &[GroupSetup]) -> Result<(), SetupError> {
    let mut seen = BTreeSet::new();
    for setup in groups {
        if !seen.insert(setup.group) {
            return Err(SetupError::Twice(setup.group));
        }
        check_group(node, setup)?;
    }
    Ok(())
}

pub(super) fn check_group(
    node: NodeId,
    GroupSetup { group, core, machine, state }: &GroupSetup,
) -> Result<(), SetupError> {
    let (group, status) = (*group, core.status());
    if status.applied != state.slot {
        return Err(SetupError::Core { group, core: status.applied, state: state.slot });
    }
    // Log entries after the state's last slot may have changed the membership. So compare the
    // members only if there are no such entries.
    if status.last == state.slot && status.config.nodes != state.config.nodes {
        let (core, state) = (members(&status.config), members(&state.config));
        return Err(SetupError::Membership { group, core, state });
    }
    if let Some(machine) = machine.last_applied().filter(|machine| *machine != state.slot) {
        return Err(SetupError::Machine { group, machine, state: state.slot });
    }
    match status.config.nodes.get(&status.replica) {
        Some(named) if *named != node => {
            Err(SetupError::Node { group, replica: status.replica, named: *named, node })
        }
        _ => Ok(()),
    }
}

fn members(membership: &Membership) -> Vec<(ReplicaId, NodeId)> {
    membership.nodes.iter().map(|(replica, node)| (*replica, *node)).collect()
}
