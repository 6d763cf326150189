//! Derives the settings of the consensus engine from the configuration.

use conclave_consensus::{Settings, Timing};

use super::Config;

/// Maximum number of bytes that a replicated command adds to the client's request.
const ENVELOPE_BYTES: usize = 512 << 10;

impl Config {
    /// The settings of every consensus group. They are the same for Raft and Multi-Paxos.
    pub(crate) fn consensus_settings(&self) -> Settings {
        let defaults = Settings::default();
        Settings {
            timing: Timing { heartbeat: self.heartbeat_interval, election: self.election_timeout },
            entry_bytes_max: self.max_request_bytes as usize + ENVELOPE_BYTES,
            compaction_margin_entries: self.snapshot_catchup_entries,
            compaction_lag_entries_max: defaults
                .compaction_lag_entries_max
                .max(self.snapshot_catchup_entries),
            // The normal priority. A member whose disk is almost full gets priority 0, so that a
            // member with enough space leads instead.
            priority: 1,
            ..defaults
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Boot, Membership, NodeId, ReplicaId, Slot, SnapshotMeta, Time};

    use super::*;
    use crate::engine::Engine;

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
                let booted = engine.boot(boot, config.consensus_settings());
                assert!(booted.is_ok(), "{engine} with {entries}");
            }
        }
    }
}
