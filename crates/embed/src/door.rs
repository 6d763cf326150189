//! Tells other nodes, on request, which group this node belongs to.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_transport::{Connector, Doorkeeper, Enquiry, enquire};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    Engine,
    digests::{Digests, Samples},
    identity::Assignment,
    machine::{decode, encode},
    roster::Roster,
};

/// Maximum time to wait for the answer of another node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node tells about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct About {
    pub(crate) engine: Engine,
    /// The list of peers with which the node was started.
    pub(crate) peers: BTreeSet<String>,
    /// `None` if the node does not belong to a group yet.
    pub(crate) group: Option<GroupInfo>,
}

/// What a member tells about its group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GroupInfo {
    /// The group and the replica of this member.
    pub(crate) assignment: Assignment,
    /// The members that the group should have.
    pub(crate) roster: Roster,
    /// The replica id and the node id of each member. They come from the last committed membership
    /// that this node has applied.
    pub(crate) replicas: Vec<(u64, u64)>,
    /// The lowest replica id that the group has never used. All higher ids are unused too.
    pub(crate) next_replica: u64,
    #[serde(default)]
    pub(crate) digests: Samples,
}

impl GroupInfo {
    /// The [`Assignment`] of a node in this group, if the node is a member.
    pub(crate) fn assignment_of(&self, node: u64) -> Option<Assignment> {
        let Assignment { group, engine, founders, .. } = self.assignment.clone();
        if founders.has_node(NodeId(node)) {
            return Some(Assignment::of_founder(group, engine, founders, node));
        }
        let (replica, _) = *self.replicas.iter().find(|(_, at)| *at == node)?;
        Some(Assignment { group, engine, replica, founders, members: self.roster.clone() })
    }

    /// Whether the group has removed this replica.
    pub(crate) fn has_removed(&self, replica: u64) -> bool {
        replica < self.next_replica && self.replicas.iter().all(|(listed, _)| *listed != replica)
    }
}

/// The answer of another node.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) node: NodeId,
    pub(crate) about: About,
}

/// Asks the node at an address about itself.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn ask(connector: &dyn Connector, address: &str) -> Result<Answer, String> {
    let answer = enquire(connector, address, &Enquiry::default(), ANSWER_TIMEOUT).await;
    let answer = answer.map_err(|why| why.to_string())?;
    let about = decode(&answer.about).map_err(|_| "it does not run conclave-embed".to_owned())?;
    Ok(Answer { node: answer.node, about })
}

/// The current state of a running member. The member answers enquiries from other nodes with this
/// data.
#[derive(Debug)]
pub(crate) struct Live {
    pub(crate) assignment: Assignment,
    pub(crate) roster: watch::Receiver<Roster>,
    pub(crate) membership: watch::Receiver<Membership>,
    pub(crate) digests: Arc<Digests>,
}

#[derive(Debug)]
pub(crate) struct Door {
    pub(crate) engine: Engine,
    pub(crate) peers: BTreeSet<String>,
    /// Empty until the node runs its replica.
    pub(crate) live: OnceLock<Live>,
}

impl Doorkeeper for Door {
    /// Accepts every node, even a node that has lost its data. This is safe, because a node with a
    /// new data directory also has a new id. This id is not in the membership, so the group does
    /// not count the node's votes.
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> Bytes {
        let group = self.live.get().map(|live| {
            let membership = live.membership.borrow();
            let replicas = membership.nodes.iter().map(|(ReplicaId(id), NodeId(at))| (*id, *at));
            GroupInfo {
                assignment: live.assignment.clone(),
                roster: live.roster.borrow().clone(),
                replicas: replicas.collect(),
                next_replica: membership.next_replica.0,
                digests: live.digests.samples().clone(),
            }
        });
        let about = About { engine: self.engine, peers: self.peers.clone(), group };
        // The encoding cannot fail: it only writes numbers and texts to memory.
        encode(&about).unwrap_or_default().into()
    }
}
