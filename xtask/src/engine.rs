//! The consensus engines, with the names that the node's flag `--engine` uses.

/// The values of the node's flag `--engine`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    /// Raft.
    #[default]
    Raft,
    /// Multi-Paxos.
    Paxos,
}

impl Engine {
    /// The environment variable that selects the engine of a test's cluster.
    pub const VARIABLE: &str = "CONCLAVE_TEST_ENGINE";
    /// All engines.
    pub const ALL: [Engine; 2] = [Engine::Raft, Engine::Paxos];

    /// The engine's name in the flag.
    pub fn name(self) -> &'static str {
        match self {
            Engine::Raft => "raft",
            Engine::Paxos => "paxos",
        }
    }

    /// The engine with this name.
    pub fn named(name: &str) -> Option<Engine> {
        Engine::ALL.into_iter().find(|engine| engine.name() == name)
    }

    /// The flag that selects this engine.
    pub fn flag(self) -> String {
        format!("--engine={}", self.name())
    }
}
