//! Defines the errors that prevent a node from starting or make it halt.

use std::path::PathBuf;

use conclave_config::ConfigError;
use conclave_datadir::{DataDirError, identity::IdentityError};
use conclave_membership::JoinError;
use conclave_peers::{discovery::DiscoveryError, peering::PeeringError};
use conclave_server::ListenError;
use conclave_store::{boot::EngineError, storage::OpenError};
use conclave_transport::Refusal;
use thiserror::Error;

/// Why a node did not start or had to halt.
///
/// Errors without a variant of their own are returned as a [`ConfigError`] or a [`DataDirError`].
#[derive(Debug, Error)]
pub enum NodeError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The ids of the members cannot be derived from the configuration.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node cannot listen on a client address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The node cannot listen on a peer address.
    #[error(transparent)]
    Bind(#[from] conclave_transport::BindError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log's directory cannot be used.
    #[error("cannot use the log directory {}: {source}", .path.display())]
    LogDir {
        /// The path of the log's directory.
        path: PathBuf,
        /// The error of the operating system.
        r#source: std::io::Error,
    },
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] conclave_storage::LogError),
    /// The member has run before, but its write-ahead log is missing.
    #[error(
        "the data directory {} was used before, but the log was lost, and with it the votes and \
         entries of this member; restore log and state from one copy, or, only if other \
         members run, empty the directory and start with --rejoin",
        .0.display()
    )]
    LogMissing(PathBuf),
    /// The database with the applied data cannot be opened.
    #[error(transparent)]
    State(#[from] conclave_storage::StateError),
    /// The key-value store cannot be loaded from the state.
    #[error(transparent)]
    Store(#[from] conclave_kv::OpenError),
    /// The log and the state do not match, or belong to another node.
    #[error(transparent)]
    Boot(#[from] conclave_replica::BootError),
    /// The quorum sizes in the data directory do not fit the cluster's initial number of members.
    #[error("the identity file is damaged: {0}")]
    Quorums(conclave_consensus::QuorumsError),
    /// The consensus engine cannot start from the log and the state.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The member cannot join the running cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The other members report that this member no longer belongs to the cluster.
    #[error("the other members refuse this one: {0}; {hint}", hint = advice(.0))]
    Dismissed(Refusal),
    /// The file `PEERS` cannot be read. This file records the ids of the other members' data
    /// directories.
    #[error("cannot read {}: {source}", .path.display())]
    Peers {
        /// The data directory that contains the file.
        path: PathBuf,
        /// The error of the operating system, or a description of what is wrong with the file.
        r#source: std::io::Error,
    },
    /// The operating system refused to start a thread.
    #[error("cannot start a thread: {0}")]
    Threads(std::io::Error),
    /// The node halted because it could not continue safely.
    #[error(transparent)]
    Halted(#[from] conclave_replica::Fatal),
}

impl From<conclave_consensus::QuorumsError> for NodeError {
    fn from(error: conclave_consensus::QuorumsError) -> Self {
        Self::Quorums(error)
    }
}

impl From<OpenError> for NodeError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::LogDir(path, source) => Self::LogDir { path, source },
            OpenError::LogMissing(path) => Self::LogMissing(path),
            OpenError::Log(error) => Self::Log(error),
            OpenError::State(error) => Self::State(error),
            OpenError::Store(error) => Self::Store(error),
            OpenError::Boot(error) => Self::Boot(error),
            OpenError::Quorums(error) => Self::Quorums(error),
            OpenError::Engine(error) => Self::Engine(error),
        }
    }
}

impl From<PeeringError> for NodeError {
    fn from(error: PeeringError) -> Self {
        match error {
            PeeringError::Tls(error) => Self::Config(ConfigError::Tls(error)),
            PeeringError::Bind(error) => Self::Bind(error),
            PeeringError::Threads(error) => Self::Threads(error),
        }
    }
}

impl From<DiscoveryError> for NodeError {
    fn from(error: DiscoveryError) -> Self {
        Self::Config(match error {
            DiscoveryError::Config(error) => error,
            other => ConfigError::Discovery(other.to_string()),
        })
    }
}

/// Returns advice for the operator if the other members refuse this member.
fn advice(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::Replaced(_) => {
            "start it with --rejoin on an empty data directory, so that it joins as a new replica"
        }
        _ => {
            "if another member was started with --force-new-cluster by mistake, keep this data, \
             stop that member and start this one again; otherwise start this one on an empty data \
             directory: with --rejoin if a new replica took its place, or after `etcdctl member \
             add`"
        }
    }
}
