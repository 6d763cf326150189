//! The file `NODE` of a data directory. It says to which node and to which group the directory
//! belongs.
//!
//! A node stores its votes in its data directory. A node that lost this directory could vote a
//! second time in the same election. The group could then lose acknowledged commands.
//!
//! To prevent this, a node's id belongs to its directory, not to its address: every new directory
//! gets a random id. A node that returns with an empty directory counts as a new node. The group
//! does not accept the votes of this node until the node is [added](crate::Node::add) again.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use conclave_consensus::{Membership, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};

use crate::{
    Engine, StartError,
    machine::{decode, encode},
    roster::Roster,
    state::Form,
};

const NODE: &str = "NODE";
const NODE_NEW: &str = "NODE.new";
const FORMAT: u32 = 2;

/// The format number of the file. All formats have this field.
#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

// Unknown fields are an error. If they were ignored, a typo in the name `assignment` would set this
// field to `None`. The node would then treat itself as new, and delete its log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    format: u32,
    pub(crate) node: u64,
    pub(crate) address: String,
    /// `None` until the node belongs to a group.
    pub(crate) assignment: Option<Assignment>,
}

/// The group to which a node belongs, the node's replica in this group, and the members of the
/// group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) group: u64,
    pub(crate) engine: Engine,
    #[serde(default, skip_serializing_if = "Form::is_machine")]
    pub(crate) form: Form,
    pub(crate) replica: u64,
    /// The first members of the group. Every node starts with this list, and then applies all
    /// changes in the log.
    pub(crate) founders: Roster,
    /// The members at the time when this node became a member.
    pub(crate) members: Roster,
    /// The fingerprint of the first state, if the group has begun with the data of one node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) founded_from: Option<u64>,
}

impl Assignment {
    /// The assignment of a *founder*: one of the nodes that together create a new group. All
    /// founders compute the same first membership from their assignments.
    pub(crate) fn of_founder(
        group: u64,
        engine: Engine,
        form: Form,
        founders: Roster,
        node: u64,
    ) -> Self {
        let assignment =
            founders.listed.values().position(|listed| *listed == node).unwrap_or_default();
        let members = founders.clone();
        Self {
            group,
            engine,
            form,
            replica: assignment as u64 + 1,
            founders,
            members,
            founded_from: None,
        }
    }

    /// The membership with which the replica on `node` starts. A replica that joins later gets the
    /// membership from the leader.
    pub(crate) fn first_membership(&self, node: NodeId) -> Membership {
        if !self.founders.has_node(node) {
            return Membership::default();
        }
        let nodes = self.founders.listed.values().map(|node| NodeId(*node));
        Membership::of_voters((1..).map(ReplicaId).zip(nodes))
    }
}

impl Identity {
    pub(crate) fn exists(directory: &Path) -> bool {
        directory.join(NODE).exists()
    }

    /// Reads the identity of a directory. An empty directory gets a new identity.
    pub(crate) fn open(directory: &Path, address: &str) -> Result<Self, StartError> {
        let failed = |why| StartError::Directory { directory: directory.to_owned(), why };
        let text = match fs::read(directory.join(NODE)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if has_other_files(directory).map_err(failed)? {
                    return Err(StartError::Foreign(directory.to_owned()));
                }
                let node = random_id();
                let new =
                    Self { format: FORMAT, node, address: address.to_owned(), assignment: None };
                new.write(directory).map_err(failed)?;
                return Ok(new);
            }
            Err(error) => return Err(failed(error)),
        };
        let Versioned { format } = decode(&text).map_err(|why| failed(io::Error::other(why)))?;
        if format != FORMAT {
            let why = "another version of conclave-embed has written it; use that version";
            return Err(failed(io::Error::other(why)));
        }
        let identity: Self = decode(&text).map_err(|why| failed(io::Error::other(why)))?;
        if identity.assignment.is_none() && identity.address != address {
            // It is still safe to change the address: the node has not joined a group yet, so no
            // other node knows the old address.
            let moved = Self { address: address.to_owned(), ..identity };
            moved.write(directory).map_err(failed)?;
            return Ok(moved);
        }
        Ok(identity)
    }

    /// Replaces the file. The new file is durable when this method returns.
    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let text = encode(self).map_err(io::Error::other)?;
        let mut file = File::create(directory.join(NODE_NEW))?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(directory.join(NODE_NEW), directory.join(NODE))?;
        File::open(directory)?.sync_all()
    }

    /// Checks that the directory belongs to the node that the caller wants to start.
    pub(crate) fn check(
        &self,
        directory: &Path,
        address: &str,
        engine: Engine,
    ) -> Result<(), StartError> {
        let directory = || -> PathBuf { directory.to_owned() };
        if self.address != address {
            let (found, address) = (self.address.clone(), address.to_owned());
            return Err(StartError::OtherNode { directory: directory(), found, address });
        }
        let Some(assignment) = &self.assignment else { return Ok(()) };
        if assignment.engine != engine {
            return Err(StartError::OtherEngine { found: assignment.engine, engine });
        }
        Ok(())
    }
}

/// Whether a directory without an identity has files of another program.
fn has_other_files(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if ![NODE_NEW, "LOCK", "lost+found"].iter().any(|known| name == *known) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A random number that is never zero.
pub(crate) fn random_id() -> u64 {
    conclave_platform::random_bits().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_another_format_is_never_read_as_a_new_node() {
        #[derive(Serialize)]
        struct Other {
            format: u32,
            node: u64,
            address: &'static str,
            group: u64,
        }
        for (format, told) in [(FORMAT - 1, "another version"), (FORMAT, "unknown field")] {
            let directory = tempfile::tempdir().unwrap();
            let text = encode(&Other { format, node: 1, address: "a:1", group: 7 }).unwrap();
            fs::write(directory.path().join(NODE), text).unwrap();
            let refused = Identity::open(directory.path(), "a:1").unwrap_err().to_string();
            assert!(refused.contains(told), "{refused}");
        }
    }
}
