//! The nodes of a cluster, as the catalog knows them.

use crate::Place;

/// Maximum length of a zone's name, in bytes.
pub const ZONE_BYTES_MAX: usize = 255;
/// Maximum weight of a node, in thousandths of the usual share.
pub const WEIGHT_MAX: u32 = 1_000_000;

/// A node that can have replicas of stores.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Node {
    /// The node's id.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The random id of the node's data directory. This id changes if the node loses its disk.
    #[prost(fixed64, tag = "2")]
    pub incarnation: u64,
    /// The zone, for example a data centre. Empty if the node has none.
    #[prost(string, tag = "3")]
    pub zone: String,
    /// The share of replicas that the node gets, in thousandths of the usual share. 0 means 1000.
    #[prost(uint32, tag = "4")]
    pub weight: u32,
    /// Whether all replicas must move from this node to other nodes.
    #[prost(bool, tag = "5")]
    pub draining: bool,
    /// The [version](crate::Reader::version) of the catalog after the last change of this entry. 0
    /// for a new node.
    #[prost(uint64, tag = "6")]
    pub version: u64,
    /// Whether the node is about to leave the cluster. If this is true, the node's replica of the
    /// catalog is removed too.
    #[prost(bool, tag = "7")]
    pub leaving: bool,
    /// Whether `draining` was set by an operator.
    ///
    /// - `true`: only an operator can clear `draining`.
    /// - `false`: Conclave manages `draining`. It sets `draining` when it starts to remove the node
    ///   from the cluster, and clears `draining` if the removal fails.
    #[prost(bool, tag = "8")]
    pub drained: bool,
    /// Whether the node counts as lost, because it has not answered for too long. The replicas of a
    /// lost node are rebuilt on other nodes. The catalog's leader sets this flag, and clears it
    /// when the node answers again.
    #[prost(bool, tag = "9")]
    pub lost: bool,
}

impl Node {
    /// The node and its data directory.
    #[must_use]
    pub fn place(&self) -> Place {
        Place { node: self.id, incarnation: self.incarnation }
    }

    /// Whether the node can get replicas.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        !self.draining && !self.lost
    }

    /// Whether a removal takes the node out of the cluster. Only then may a store shrink for it.
    #[must_use]
    pub fn is_departing(&self) -> bool {
        self.leaving || self.draining && !self.drained
    }

    /// Whether the node can have a replica that has no other place. A drained node can.
    #[must_use]
    pub fn can_hold(&self) -> bool {
        !self.lost && !self.is_departing()
    }

    /// The node's effective weight, which determines its share of the replicas. Never 0.
    #[must_use]
    pub fn share(&self) -> u32 {
        if self.weight == 0 { 1000 } else { self.weight }
    }
}
