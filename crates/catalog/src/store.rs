//! The stores of a cluster and their replicas.
//!
//! # A replica's life
//!
//! ```text
//!   replicas ───Move───▶ leaving ──ReportMembers──▶ removed ──ReportDestroyed──▶ (not listed)
//!            ◀──Move────         (by the group's leader)    (by the replica's node)
//! ```
//! At any time, a store's entry in the catalog lists at most one replica in each data directory. So
//! if a node has a log of the store, the node knows to which replica this log belongs.

use conclave_consensus::{Membership, NodeId, ReplicaId};

use crate::REPLICAS_DEFAULT;

/// A store. The id of a store is the id of its group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Store {
    /// The store's group. Never used again for another store.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The name, which is unique among the stores that are not deleted.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The consensus engine.
    #[prost(enumeration = "Engine", tag = "3")]
    pub engine: i32,
    /// The state of the store, which says whether the store serves requests.
    #[prost(enumeration = "State", tag = "4")]
    pub state: i32,
    /// The replicas with which the store was created. Empty until `replicas` changes for the first
    /// time. Use [`first_replicas`](Self::first_replicas) to get these replicas at any time.
    #[prost(message, repeated, tag = "5")]
    pub founders: Vec<Replica>,
    /// The replicas that the store should have. The first replica in this list should lead the
    /// group. For the replicas that the group has now, see the group's own membership.
    #[prost(message, repeated, tag = "6")]
    pub replicas: Vec<Replica>,
    /// The id that the next new replica of the group gets. The group never uses an id twice.
    #[prost(fixed64, tag = "7")]
    pub next_replica: u64,
    /// Maximum size of the store in bytes. 0 means that the maximum comes from the nodes'
    /// command-line flags.
    #[prost(uint64, tag = "8")]
    pub quota_bytes: u64,
    /// Time after which the data of a deleted store can be removed, in seconds since 1970. It does
    /// not apply while the store [awaits a restore](crate::Reader::awaits_restore). It can include
    /// the mark [`UNASKED`](Self::UNASKED), so read it with [`purge_time`](Self::purge_time).
    #[prost(uint64, tag = "9")]
    pub purge_at: u64,
    /// The [version](crate::Reader::version) of the catalog after the last change of this entry.
    #[prost(uint64, tag = "10")]
    pub version: u64,
    /// Replicas that the store should no longer have, but that the group may still need.
    #[prost(message, repeated, tag = "11")]
    pub leaving: Vec<Replica>,
    /// Replicas that the group has removed, but whose nodes may still have the data.
    #[prost(message, repeated, tag = "12")]
    pub removed: Vec<Replica>,
    /// The number of replicas that the store got when it was created or last moved. The list
    /// `replicas` is shorter than this number if the group has lost replicas since then.
    #[prost(uint32, tag = "13")]
    pub place_count: u32,
    /// The ids of new replicas that do not vote yet, because they are still catching up.
    #[prost(fixed64, repeated, tag = "14")]
    pub arriving: Vec<u64>,
    /// If this list is not empty, only clients with one of these names in their certificate can use
    /// the store. See [`Reader::admits`](crate::Reader::admits).
    #[prost(string, repeated, tag = "15")]
    pub client_names: Vec<String>,
    /// Whether the store still waits for its initial snapshot, because the upload is not complete.
    /// While this flag is set, the store counts as deleted. [`Undelete`](crate::Command::Undelete)
    /// clears the flag.
    #[prost(bool, tag = "16")]
    pub awaits_snapshot: bool,
    /// The number of replicas that the operator has chosen, or 0 for the default number. Use
    /// [`wanted_replicas`](Self::wanted_replicas) to read this field.
    #[prost(uint32, tag = "17")]
    pub replica_count: u32,
}

/// A consensus engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Engine {
    /// Raft.
    Raft = 0,
    /// Multi-Paxos.
    Paxos = 1,
}

/// The state of a store. There is no state for a purged store, because the catalog removes its
/// entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum State {
    /// The store serves requests.
    Active = 0,
    /// The store is deleted, but can be restored until its data is removed.
    Deleted = 1,
}

/// A replica of a store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct Replica {
    /// The id within the store's group. The catalog assigns the ids, starting at
    /// [`ReplicaId::ASSIGNED_MIN`]. So a replica knows its id before it joins the group.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The id of the node on which the replica runs.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// The id of the node's data directory. This replica must not start in any other directory.
    #[prost(fixed64, tag = "3")]
    pub incarnation: u64,
}

/// The place of a replica: a node, and the node's data directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct Place {
    /// The id of the node.
    #[prost(fixed64, tag = "1")]
    pub node: u64,
    /// The id of the node's data directory.
    #[prost(fixed64, tag = "2")]
    pub incarnation: u64,
}

/// The current stage of a replica's [life](self).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The store should have the replica.
    Wanted,
    /// The store should no longer have the replica, but the group may still need it.
    Leaving,
    /// The group has removed the replica.
    Removed,
}

impl Replica {
    /// The node and data directory.
    #[must_use]
    pub fn place(&self) -> Place {
        Place { node: self.node, incarnation: self.incarnation }
    }
}

impl Store {
    /// The cluster adds this mark to [`purge_at`](Self::purge_at) if it deletes a store that no
    /// operator has given up: a lost store, or one whose name is about to go to a restored store.
    /// The mark needs no new format. Version 0.2.0 reads it as a time after the year 3000, so it
    /// keeps the store too.
    pub const UNASKED: u64 = 1 << 35;

    /// [`purge_at`](Self::purge_at) without its mark.
    #[must_use]
    pub fn purge_time(&self) -> u64 {
        self.purge_at.checked_sub(Self::UNASKED).unwrap_or(self.purge_at)
    }

    /// The number of replicas that the store gets if there are enough nodes.
    #[must_use]
    pub fn wanted_replicas(&self) -> usize {
        if self.replica_count == 0 { REPLICAS_DEFAULT } else { self.replica_count as usize }
    }

    /// The replicas with which the store was created. Only these replicas may start as voters with
    /// an empty log.
    #[must_use]
    pub fn first_replicas(&self) -> &[Replica] {
        if self.founders.is_empty() { &self.replicas } else { &self.founders }
    }

    /// The membership with which the first replicas start.
    #[must_use]
    pub fn first_membership(&self) -> Membership {
        let voter = |replica: &Replica| (ReplicaId(replica.id), NodeId(replica.node));
        Membership::of_voters(self.first_replicas().iter().map(voter))
    }

    /// The replicas in this entry that are voters, including those in `leaving`.
    pub fn voting(&self) -> impl Iterator<Item = &Replica> {
        let listed = self.replicas.iter().chain(&self.leaving);
        listed.filter(|replica| !self.arriving.contains(&replica.id))
    }

    /// The nodes that serve the store, except the node `asker`. A new replica is included only
    /// after it has received the data. Leaving replicas serve until their removal, and come last.
    ///
    /// Each asker gets the list in another rotation, so that not all nodes ask the same replica
    /// first.
    #[must_use]
    pub fn served_elsewhere(&self, asker: u64) -> Vec<u64> {
        let mut nodes = Vec::new();
        for replicas in [&self.replicas, &self.leaving] {
            let start = nodes.len();
            for replica in replicas.iter().filter(|replica| !self.arriving.contains(&replica.id)) {
                if replica.node != asker && !nodes.contains(&replica.node) {
                    nodes.push(replica.node);
                }
            }
            let added = &mut nodes[start..];
            added.rotate_left(asker as usize % added.len().max(1));
        }
        nodes
    }

    /// Whether replicas must still join the group or leave it.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        !self.leaving.is_empty() || !self.arriving.is_empty()
    }

    /// The store's replica in this data directory, and its stage. `None` if the entry lists no such
    /// replica.
    #[must_use]
    pub fn replica_at(&self, place: Place) -> Option<(Replica, Stage)> {
        let find = |replicas: &[Replica], stage| {
            let found = replicas.iter().find(|replica| replica.place() == place)?;
            Some((*found, stage))
        };
        find(&self.replicas, Stage::Wanted)
            .or_else(|| find(&self.leaving, Stage::Leaving))
            .or_else(|| find(&self.removed, Stage::Removed))
    }
}
