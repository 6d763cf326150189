//! The consensus engines under test. [`Engine`] tells the rest of the simulator how the engines
//! differ.

use std::fmt::Display;

use conclave_consensus::{Boot, Consensus, Message, Settings, Timing};
use conclave_paxos::Paxos;
use conclave_raft::Raft;

use crate::{explore::Core, options::Options};

fn broken(error: impl Display) -> String {
    error.to_string()
}

/// A consensus engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// Raft.
    Raft,
    /// Multi-Paxos.
    Paxos,
}

impl Engine {
    /// All engines.
    pub const ALL: [Self; 2] = [Self::Raft, Self::Paxos];

    /// The engine's name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Paxos => "paxos",
        }
    }

    /// The engine with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|engine| engine.name() == name)
    }

    /// The mutants (deliberate bugs) that a run with this engine can contain. The mutants of the
    /// other engine and of [`stores`](crate::stores) are not included.
    #[cfg(feature = "mutants")]
    pub fn mutants(self) -> impl Iterator<Item = conclave_consensus::Mutant> {
        let has = move |mutant: &conclave_consensus::Mutant| match self {
            Self::Raft => !mutant.is_of_paxos(),
            Self::Paxos => !mutant.is_of_raft(),
        };
        let all = conclave_consensus::Mutant::ALL.iter().copied();
        let is_elsewhere = |of: &conclave_consensus::Mutant| {
            of.is_of_stores() || of.is_of_transactions() || of.has_own_test()
        };
        all.filter(has).filter(move |mutant| !is_elsewhere(mutant))
    }

    /// Whether two logs with the same entry at a slot also have the same entries at all earlier
    /// slots. Only Raft guarantees this (*Log Matching*).
    pub(crate) fn matches_logs(self) -> bool {
        self == Self::Raft
    }

    /// Whether a configuration in the log already applies to its own slot. If false, the
    /// configuration applies only to later slots.
    pub(crate) fn governs_itself(self) -> bool {
        self == Self::Raft
    }

    /// Whether a group may still need its removed replicas after the new configuration is chosen.
    /// If so, the group needs these replicas until the change is settled. A host reports a settled
    /// change with `HostEffect::Membership { committed: true, .. }`.
    pub(crate) fn replaces_config_on_commit(self) -> bool {
        self == Self::Paxos
    }

    /// Creates a core that continues from the durable state in `boot`.
    pub(crate) fn boot(self, boot: Boot, options: &Options) -> Result<Box<dyn Consensus>, String> {
        let node = &options.node;
        // Messages must be much shorter than half a log segment. A follower writes the entries of a
        // message to its log, and the segments grow if a write is longer than half a segment.
        let (message_bytes_max, inflight_bytes_max) =
            (node.segment_bytes as usize / 16, node.segment_bytes as usize / 8);
        let cache_kept_bytes = node.cache_kept_bytes.min(node.cache_bytes_max);
        let settings = Settings {
            timing: options.timing,
            message_bytes_max,
            inflight_bytes_max,
            batch_bytes_max: inflight_bytes_max,
            inflight_messages_max: node.inflight_messages_max,
            apply_window_entries: node.apply_window_entries,
            cache_kept_bytes,
            cache_bytes_max: node.cache_bytes_max,
            compaction_margin_entries: node.trailing,
            compaction_lag_entries_max: node.trailing_for_live,
            lease_drift_ppm: options.lease_drift_ppm,
            priority: 1,
            quiesce: options.sleep.is_some(),
            ..Settings::default()
        };
        Ok(match self {
            Self::Raft => Box::new(Raft::new(boot, settings).map_err(broken)?),
            Self::Paxos => Box::new(Paxos::new(boot, settings).map_err(broken)?),
        })
    }

    /// Creates a core that has the default settings and that the [explorer](crate::explore) can
    /// clone. The explorer tries all orders of events in a small group.
    pub(crate) fn explored(self, boot: Boot, timing: Timing) -> Result<Box<dyn Core>, String> {
        let settings = Settings { timing, ..Settings::default() };
        Ok(match self {
            Self::Raft => Box::new(Raft::new(boot, settings).map_err(broken)?),
            Self::Paxos => Box::new(Paxos::new(boot, settings).map_err(broken)?),
        })
    }

    /// Describes a message as readable text.
    pub(crate) fn describe(self, message: &Message) -> String {
        match self {
            Self::Raft => conclave_raft::describe(message),
            Self::Paxos => conclave_paxos::describe(message),
        }
    }
}
