//! Starts a consensus engine. Only this module depends on the crates of the engines.

use bytes::Bytes;
use conclave_config::engine::Engine;
use conclave_consensus::{
    Ballot, Boot, Consensus, Entry, Kind, LogOp, LogState, ProposalId, Settings, SnapshotMeta,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use thiserror::Error;

/// The reasons why an engine cannot start from the data on disk.
#[derive(Debug, Error)]
pub enum EngineError {
    /// Raft cannot start.
    #[error(transparent)]
    Raft(#[from] conclave_raft::BootError),
    /// Multi-Paxos cannot start.
    #[error(transparent)]
    Paxos(#[from] conclave_paxos::BootError),
}

/// Creates the consensus core of a replica from the data on disk.
pub fn boot_engine(
    engine: Engine,
    boot: Boot,
    settings: Settings,
) -> Result<Box<dyn Consensus>, EngineError> {
    Ok(match engine {
        Engine::Raft => Box::new(Raft::new(boot, settings)?),
        Engine::Paxos => Box::new(Paxos::new(boot, settings)?),
    })
}

/// The operations that let the log of a stopped replica continue a snapshot. They keep all votes,
/// and all later entries that can still be chosen. `ballot` belongs to the log's entry at the slot
/// of the snapshot.
pub(crate) fn continue_snapshot(
    engine: Engine,
    log: &LogState,
    ballot: Option<Ballot>,
    mut snapshot: SnapshotMeta,
) -> Vec<LogOp> {
    let mut ops = Vec::new();
    match engine {
        Engine::Raft => {
            ops.extend(Raft::record_in_term(&log.meta, snapshot.ballot.round).map(LogOp::Meta))
        }
        // Replicas can accept the same entry in different ballots, but a reset keeps later entries
        // only if the ballots match. See `snapshot.rs` in `conclave-paxos`.
        Engine::Paxos => {
            snapshot.ballot = ballot.unwrap_or_default();
            if ballot.is_none() && log.last > snapshot.slot {
                let (slot, ballot) = (snapshot.slot, snapshot.ballot);
                let filler = Entry {
                    slot,
                    ballot,
                    kind: Kind::Noop,
                    id: ProposalId::NONE,
                    payload: Bytes::new(),
                };
                ops.push(LogOp::Accept { ballot, entries: filler.into() });
            }
        }
    }
    ops.push(LogOp::Reset(Box::new(snapshot)));
    ops
}

#[cfg(test)]
mod tests {
    use conclave_config::Config;
    use conclave_consensus::{Membership, NodeId, ReplicaId, Slot, SnapshotMeta, Time};

    use super::*;

    #[test]
    fn engines_accept_any_number_of_catch_up_entries() {
        for engine in Engine::ALL {
            for entries in [0, 1, 5_000, 100_000, 100_001, u64::MAX] {
                let config = Config { snapshot_catchup_entries: entries, ..Config::default() };
                let membership = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
                let boot = Boot {
                    replica: ReplicaId(1),
                    meta: Bytes::new(),
                    state: SnapshotMeta { config: membership, ..SnapshotMeta::default() },
                    entries: Vec::new(),
                    first: Slot(1),
                    now: Time(0),
                    seed: 1,
                };
                let booted = boot_engine(engine, boot, config.consensus_settings());
                assert!(booted.is_ok(), "{engine} with {entries}");
            }
        }
    }
}
