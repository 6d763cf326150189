//! Creates logs for tests. As in the paper's figures, a test describes a log by the terms of its
//! entries, from slot 1 on.

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Entry, Kind, ProposalId, ReplicaId, Settings, Slot, cluster::Cluster,
};

use crate::RAFT;

/// Fills the disk of a stopped replica. `terms` lists the term of each log entry. The replica's
/// current term is set to `term`.
pub(crate) fn write_disk(cluster: &mut Cluster, id: ReplicaId, term: u8, terms: &[u64]) {
    let node = cluster.node(id);
    assert!(node.core.is_none() && term < 128);
    // The record of term and vote: version 1, the term, no vote.
    node.disk.meta = Bytes::from(vec![0x08, 1, 0x10, term]);
    for (slot, term) in (1..).map(Slot).zip(terms) {
        let (ballot, kind) = (Ballot::term(*term), Kind::Noop);
        let entry = Entry { slot, ballot, kind, id: ProposalId::NONE, payload: Bytes::new() };
        node.disk.entries.insert(slot, entry);
    }
    node.view = node.disk.clone();
}

/// A cluster whose replicas start with these logs, all in the same `term`.
pub(crate) fn cluster_of(term: u8, logs: &[&[u64]], settings: Settings) -> Cluster {
    let mut cluster = Cluster::with(RAFT, logs.len() as u64, 0, 1, settings);
    for (id, terms) in (1..).map(ReplicaId).zip(logs) {
        cluster.crash(id);
        write_disk(&mut cluster, id, term, terms);
        cluster.restart(id);
    }
    cluster
}

/// The terms in a replica's log.
pub(crate) fn terms(cluster: &Cluster, id: ReplicaId) -> Vec<u64> {
    cluster.nodes[&id].view.entries.values().map(|entry| entry.ballot.round).collect()
}
