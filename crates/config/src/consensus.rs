//! Derives the settings of the consensus engine from the configuration.

use conclave_consensus::{Settings, Timing};

use super::Config;

/// Maximum number of bytes that a replicated command adds to the client's request.
const ENVELOPE_BYTES: usize = 512 << 10;

impl Config {
    /// The settings of every consensus group. They are the same for Raft and Multi-Paxos.
    pub fn consensus_settings(&self) -> Settings {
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
