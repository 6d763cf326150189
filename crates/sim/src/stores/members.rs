//! Simulates the list of the cluster's members. In a real cluster, the group of the store `default`
//! determines the members. In the simulator, this module keeps all versions of the list. Each node
//! knows one version, which can be an old one.

use std::collections::BTreeMap;

use conclave_consensus::{Membership, NodeId, ReplicaId};

use crate::cluster::MACHINES_MAX;

/// A member and its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) node: u64,
    /// The id of the member's replica of the store `default`.
    pub(super) replica: u64,
    /// The id of the data directory.
    pub(super) incarnation: u64,
    pub(super) votes: bool,
}

/// All versions of the list of members.
#[derive(Debug)]
pub(super) struct Members {
    /// The members in each version of the member list. The key is the id of a member's node.
    versions: Vec<BTreeMap<u64, Member>>,
    next_replica: u64,
}

impl Members {
    /// A new cluster with one member on each of the machines `1..=machines`.
    pub(super) fn found(machines: u64) -> Self {
        let members = (1..=machines).map(|node| {
            (node, Member { node, replica: node, incarnation: 100 + node, votes: true })
        });
        Self { versions: vec![members.collect()], next_replica: machines + 1 }
    }

    pub(super) fn newest(&self) -> usize {
        self.versions.len() - 1
    }

    pub(super) fn at(&self, version: usize) -> &BTreeMap<u64, Member> {
        &self.versions[version]
    }

    /// The membership of the store `default` in the given version of the member list.
    pub(super) fn membership(&self, version: usize) -> Membership {
        let members = self.at(version).values();
        let all = members.clone().map(|member| (ReplicaId(member.replica), NodeId(member.node)));
        let mut membership = Membership::of_voters(all);
        for learner in members.filter(|member| !member.votes) {
            membership.voters.remove(&ReplicaId(learner.replica));
            membership.learners.insert(ReplicaId(learner.replica));
        }
        membership
    }

    /// Replaces a member that has lost its disk. The new member does not vote yet.
    pub(super) fn replace(&mut self, former: u64) -> Member {
        let replica = self.next_replica;
        self.next_replica += 1;
        let new = Member {
            node: former + MACHINES_MAX,
            replica,
            incarnation: 100 + replica,
            votes: false,
        };
        let mut members = self.at(self.newest()).clone();
        members.remove(&former);
        members.insert(new.node, new);
        self.versions.push(members);
        new
    }

    /// Lets a member vote.
    pub(super) fn promote(&mut self, node: u64) {
        let mut members = self.at(self.newest()).clone();
        if let Some(member) = members.get_mut(&node) {
            member.votes = true;
            self.versions.push(members);
        }
    }
}
