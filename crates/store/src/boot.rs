//! Starts a consensus engine. Only this module depends on the crates of the engines.

use conclave_config::engine::Engine;
use conclave_consensus::{Boot, Consensus, Settings};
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
                    meta: bytes::Bytes::new(),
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
