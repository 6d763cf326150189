//! Names the consensus engines.

use std::fmt;

/// A consensus engine. A cluster always keeps the engine with which it was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// Raft.
    Raft,
    /// Multi-Paxos.
    Paxos,
}

impl Engine {
    /// All engines that a cluster can use.
    pub const ALL: [Self; 2] = [Self::Raft, Self::Paxos];

    /// Returns the engine's name, as the flag `--engine` expects it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Paxos => "paxos",
        }
    }

    /// Returns the engine with this name, or `None` if there is no such engine.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|engine| engine.name() == name)
    }
}

impl From<conclave_catalog::Engine> for Engine {
    fn from(engine: conclave_catalog::Engine) -> Self {
        match engine {
            conclave_catalog::Engine::Raft => Self::Raft,
            conclave_catalog::Engine::Paxos => Self::Paxos,
        }
    }
}

impl From<Engine> for conclave_catalog::Engine {
    fn from(engine: Engine) -> Self {
        match engine {
            Engine::Raft => Self::Raft,
            Engine::Paxos => Self::Paxos,
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
