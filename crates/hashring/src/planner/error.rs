//! Why the planner refuses a cluster.

use std::fmt;

use super::Cluster;
use crate::{
    key::Slot,
    node::{NODES_MAX, NodeId},
    table::TableError,
};

/// Why there is no plan. The text of an error contains no node ids. An id is usually the hash of a
/// name, so it would not help the reader. [`Cluster::explain`] describes an error with the names of
/// the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanError {
    /// Every node is draining, or there is no node.
    NoNodes,
    /// The members and the table together contain too many nodes.
    TooManyNodes(usize),
    /// Two members have the same id.
    IdTwice(NodeId),
    /// Two members have the same name.
    NameTwice(String),
    /// There are more replicas than available nodes.
    TooFewNodes {
        /// The number of replicas of each slot.
        replicas: u8,
        /// The number of nodes that are not draining.
        nodes: usize,
    },
    /// There are more replicas than zones, and replicas must not share a zone.
    TooFewZones {
        /// The number of replicas of each slot.
        replicas: u8,
        /// The number of zones with a node that is not draining.
        zones: usize,
    },
    /// A pin is impossible. A pin demands that a slot has a replica on a certain node. Here, the
    /// slot or the node does not exist, or the node is draining.
    Pin {
        /// The pinned slot.
        slot: Slot,
        /// The node to which the slot is pinned.
        node: NodeId,
    },
    /// A slot is pinned to more nodes than it has replicas, or to too many nodes in one zone.
    PinsCollide(Slot),
    /// The list of slot sizes does not have one entry per slot.
    Sizes {
        /// The number of entries in the list.
        sizes: usize,
        /// The number of slots.
        slots: u32,
    },
    /// Pins and zone limits leave no node for one of the slot's replicas.
    Unplaceable(Slot),
    /// The table's version has reached its maximum.
    Table(TableError),
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNodes => f.write_str("there is no node to place slots on"),
            Self::TooManyNodes(nodes) => {
                write!(f, "{nodes} nodes: at most {NODES_MAX} are possible")
            }
            Self::IdTwice(_) => {
                f.write_str("two nodes have the same id; `Cluster::explain` names them")
            }
            Self::NameTwice(name) => write!(f, "two nodes have the name {name:?}"),
            Self::TooFewNodes { replicas, nodes } => {
                write!(f, "{replicas} replicas need more than {nodes} nodes")
            }
            Self::TooFewZones { replicas, zones } => write!(
                f,
                "{replicas} replicas need more than {zones} zones, because they must not share one"
            ),
            Self::Pin { slot, .. } => write!(
                f,
                "slot {slot} cannot be pinned: the slot or the node does not exist, or the node \
                 is draining; `Cluster::explain` says which"
            ),
            Self::PinsCollide(slot) => write!(
                f,
                "slot {slot} is pinned to more nodes than it has replicas, or to too many in one \
                 zone"
            ),
            Self::Sizes { sizes, slots } => write!(f, "{sizes} sizes for {slots} slots"),
            Self::Unplaceable(slot) => {
                write!(f, "no node can take a place of slot {slot} because of pins and zones")
            }
            Self::Table(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for PlanError {}

impl From<TableError> for PlanError {
    fn from(error: TableError) -> Self {
        Self::Table(error)
    }
}

impl Cluster {
    /// Describes an error from planning this cluster. Unlike the error's `Display` text, the result
    /// includes the names of the nodes.
    #[must_use]
    pub fn explain(&self, error: &PlanError) -> String {
        let members = |id: NodeId| self.members.iter().filter(move |member| member.id == id);
        match error {
            PlanError::IdTwice(id) => {
                let mut names: Vec<&str> =
                    members(*id).map(|member| member.name.as_str()).collect();
                names.dedup();
                match names[..] {
                    [name] => format!("two nodes have the name {name:?}"),
                    _ => format!("the nodes {} have the same id", names.join(" and ")),
                }
            }
            PlanError::Pin { slot, node } => match members(*node).next() {
                None => format!("slot {slot} cannot be pinned to a node that is not a member"),
                Some(member) if member.draining => {
                    format!("slot {slot} cannot be pinned to {0}, because {0} drains", member.name)
                }
                Some(member) => {
                    format!("slot {slot} does not exist, so it is not pinned to {}", member.name)
                }
            },
            PlanError::Table(TableError::Twice { slot, node }) => match members(*node).next() {
                None => error.to_string(),
                Some(member) => format!("slot {slot} has {} twice", member.name),
            },
            _ => error.to_string(),
        }
    }
}
