//! Defines the configuration errors that were added after the first released version of Conclave.

use std::{io, path::PathBuf, time::Duration};

use conclave_tls::TlsError;
use thiserror::Error;

use super::error::ConfigError;

/// Why the node cannot use a combination of settings, or cannot use a setting on this machine. If
/// etcd has the same error, the text begins with etcd's words.
#[derive(Debug, Error)]
pub enum Conflict {
    /// The configuration contains both a list of members and a discovery domain.
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
         \"discovery\", \"discovery-endpoints\" or \"discovery-srv\""
    )]
    TwoSourcesOfMembers,
    /// The node cannot find the first members of the cluster in the discovery domain.
    #[error("{0}")]
    Discovery(String),
    /// An address needs TLS, but there is no certificate.
    #[error("{0}")]
    NoCertificate(String),
    /// A setting is given without another setting that it needs, for example a certificate without
    /// its private key.
    #[error("--{given} needs --{missing}: give both or neither")]
    HalfKeyPair {
        /// The flag that is set.
        given: &'static str,
        /// The flag that is missing.
        missing: &'static str,
    },
    /// `--peer-auto-tls` is combined with a flag that checks the certificates of members. The check
    /// is impossible, because with `--peer-auto-tls` each member signs its own certificate.
    #[error(
        "--{0} cannot check the certificates of --peer-auto-tls, because no authority signed \
         them: remove --{0}, or replace --peer-auto-tls with --peer-cert-file and --peer-key-file"
    )]
    UncheckedMembers(&'static str),
    /// One flag restricts the common names in certificates, and another flag restricts the host
    /// names. Only one of these flags may be set.
    #[error("--{0} and --{1} are mutually exclusive: remove one of them")]
    TwoKindsOfNames(&'static str, &'static str),
    /// The versions or cipher suites of TLS are invalid, or a file for TLS cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The interval between back-ups is too short.
    #[error("--backup-interval must be at least 1s (set to {0:?})")]
    BackupInterval(Duration),
    /// The directory for back-ups is inside the data directory. So the back-ups could be lost
    /// together with the data.
    #[error(
        "--backup-dir {} is inside the data directory: choose a directory outside it, if possible \
         on another disk",
        .0.display()
    )]
    BackupInDataDir(PathBuf),
    /// The settings of the archive break this rule.
    #[error("{0}")]
    Archive(String),
    /// A host name does not resolve, so the node cannot compare this member's addresses in
    /// `--initial-cluster` with those in `--initial-advertise-peer-urls`.
    #[error(
        "cannot resolve {host:?}, so the addresses in --initial-cluster and \
         --initial-advertise-peer-urls cannot be compared: {source}; correct the name, or give \
         the address in the same form in both flags"
    )]
    Unresolved {
        /// The name of the host.
        host: String,
        /// The error of the operating system.
        r#source: io::Error,
    },
}

impl From<Conflict> for ConfigError {
    fn from(conflict: Conflict) -> Self {
        Self::FileForm { path: PathBuf::new(), reason: conflict.to_string() }
    }
}
