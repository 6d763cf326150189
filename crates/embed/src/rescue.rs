//! Reads the state of a stopped node, after its group has lost the quorum.

use std::io;

use conclave_consensus::{Kind, NodeId, ReplicaId};
use conclave_replica::{boot_group, boot_time};
use serde::de::IgnoredAny;

use crate::{
    Builder, Machine, StartError, Term,
    disk::{Disk, unusable},
    first_state,
    identity::Identity,
    launch::lock,
    machine::{Decoded, decode_entry},
    saved::load,
    upkeep::GROUP,
};

/// The result of [`Builder::rescue`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rescued<M> {
    /// The state after all commands that the node has stored.
    pub state: M,
    /// The newest term in the node's log, and the number of its last entry. If several nodes have
    /// survived, continue with the state whose position is highest.
    pub position: (Term, u64),
}

impl Builder {
    /// Reads the state in the directory of a stopped node, without contacting other nodes. Pass the
    /// same `machine` as to [`start`](Self::start). The directory stays usable.
    ///
    /// The state includes commands whose outcome was unknown. It lacks the commands that only other
    /// nodes have stored, even if they were acknowledged. See [Operations](crate::operations).
    ///
    /// # Errors
    /// If the directory is in use, has no data of this node, or cannot be read by this program.
    pub async fn rescue<M: Machine>(self, machine: M) -> Result<Rescued<M>, StartError> {
        let directory = &self.directory;
        let no_data = || unusable(directory, io::Error::other("it has no state of a group"));
        if !Identity::exists(directory) {
            return Err(no_data());
        }
        let _lock = lock(directory)?;
        let identity = Identity::open(directory, &self.address)?;
        let assignment = identity.assignment.as_ref().ok_or_else(no_data)?;
        let disk = Disk::open(directory, &identity, assignment, false).await?;
        let mut state = match load(&*disk.state.view())? {
            Some(saved) => saved.restore_at_start()?,
            // The node has joined, but has not received its snapshot.
            None if assignment.founded_from.is_some() => return Err(no_data()),
            None => first_state::choose(directory, machine)?,
        };
        let saved = disk.state.checkpoint().map(|last| last.meta);
        let members = assignment.first_membership(NodeId(identity.node));
        let replica = ReplicaId(assignment.replica);
        let boot = boot_group(&*disk.log, GROUP, replica, saved, &members, boot_time(), 0)?;
        let mut ballot = boot.state.ballot;
        let mut last = boot.state.slot;
        for entry in boot.entries {
            // A log of Multi-Paxos can have a gap. The later commands may depend on the lost ones.
            if entry.slot != last.next() {
                break;
            }
            last = entry.slot;
            ballot = ballot.max(entry.ballot);
            if entry.kind != Kind::Command {
                continue;
            }
            let decoded = decode_entry::<_, IgnoredAny>(&entry.payload).map_err(|why| {
                StartError::Incompatible(format!("the command in slot {last} is unknown: {why}"))
            })?;
            if let Decoded::Command(command) = decoded {
                state.apply(command);
            }
        }
        Ok(Rescued { state, position: (Term(ballot), last.0) })
    }
}
