//! Defines the configuration errors. Each error has a one-line message and an exit code.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_consensus::QuorumsError;
use conclave_tls::TlsError;
use thiserror::Error;

use super::url::{MembersError, UrlError};

/// The source of a value. Error messages and warnings mention this source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The command line.
    Flag(&'static str),
    /// An environment variable.
    Variable(String),
    /// A key of the configuration file.
    File(String),
    /// The default, because the flag is not set.
    Default(&'static str),
}

impl Source {
    /// Names a flag with one dash, as Go's flag package does. etcd's tests expect such messages.
    fn in_go_style(&self) -> String {
        self.to_string().replacen("flag --", "flag -", 1)
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(name) => write!(f, "flag --{name}"),
            Self::Variable(name) => write!(f, "environment variable {name}"),
            Self::File(key) => write!(f, "configuration file key {key}"),
            Self::Default(name) => write!(f, "default of --{name}"),
        }
    }
}

/// Why a node cannot start from its configuration. If etcd has the same error, the text begins with
/// etcd's words.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// A flag that neither etcd nor conclave knows.
    #[error(
        "unknown flag --{name}{}; see conclave --help",
        .nearest.map(|known| format!(" (did you mean --{known}?)")).unwrap_or_default()
    )]
    UnknownFlag {
        /// The given name, without dashes.
        name: String,
        /// A known flag with a similar name.
        nearest: Option<&'static str>,
    },
    /// An argument that is not a flag.
    #[error("{0:?} is not a valid flag; see conclave --help")]
    NotAFlag(String),
    /// A subcommand of etcd that conclave does not have.
    #[error("conclave does not support etcd's command {0:?} yet; see conclave --help")]
    Command(String),
    /// The last flag on the command line has no value.
    #[error("flag needs an argument: --{0}")]
    MissingValue(&'static str),
    /// Another flag stands where the value of this flag belongs.
    #[error(
        "flag needs an argument: --{0} is followed by another flag; give its value, and write \
         --{0}=VALUE if the value looks like a flag"
    )]
    FlagAsValue(&'static str),
    /// A value does not have the type that its flag needs.
    #[error("invalid value {value:?} for {}: {expected}", origin.in_go_style())]
    InvalidValue {
        /// The source of the value.
        origin: Source,
        /// The value that the setting has.
        value: String,
        /// Says which values are valid.
        expected: String,
    },
    /// An etcd flag for a feature that conclave lacks.
    #[error("{origin} needs {needs}, which conclave does not support yet: {}", remedy(.needs))]
    NotServed {
        /// The source of the value.
        origin: Source,
        /// The feature that conclave lacks.
        needs: &'static str,
    },
    /// An environment variable whose value is not UTF-8.
    #[error("the value of {0} is not valid UTF-8")]
    NotUnicode(String),
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: {source}", .path.display())]
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: std::io::Error,
    },
    /// The configuration file is not a YAML mapping of settings.
    #[error("the configuration file {} is malformed: {reason}", .path.display())]
    FileForm {
        /// The path of the file.
        path: PathBuf,
        /// The problem, with its position if the parser knows it.
        reason: String,
    },
    /// The configuration file is empty, or has only comments.
    #[error(
        "the configuration file {} has no settings: copy it again; for a single node without TLS, \
         write 'name: default' into it",
        .0.display()
    )]
    EmptyFile(PathBuf),
    /// `--config-file` has an empty value, and no other setting describes a node.
    #[error(
        "--config-file is empty: name the file; for a single node without TLS, remove the flag"
    )]
    EmptyPath,
    /// A list of addresses cannot be parsed, or the node cannot use an address for listening.
    #[error("invalid --{flag}: {source}")]
    Url {
        /// The name of the flag that contains the list.
        flag: &'static str,
        /// Why the list of addresses cannot be used.
        r#source: UrlError,
    },
    /// The list of members cannot be parsed.
    #[error("invalid --initial-cluster: {0}")]
    Members(MembersError),
    /// `--listen-client-urls` is set, but `--advertise-client-urls` is not.
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    NotAdvertised,
    /// A duration is zero, but must be greater than zero.
    #[error("--{flag} must be >0 (set to {value}ms)")]
    Zero {
        /// The name of the flag that contains the duration.
        flag: &'static str,
        /// The given value in milliseconds.
        value: u128,
    },
    /// The election timeout is shorter than five heartbeats.
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTooShort {
        /// The configured election timeout in milliseconds.
        election_ms: u128,
        /// The configured heartbeat interval in milliseconds.
        heartbeat_ms: u128,
    },
    /// The election timeout is too long. If a leader failed, the cluster would have no leader for
    /// this whole time.
    #[error(
        "--election-timeout[{election_ms}ms] is too long, and should be set less than {bound_ms}ms"
    )]
    ElectionTooLong {
        /// The configured election timeout in milliseconds.
        election_ms: u128,
        /// The maximum election timeout in milliseconds.
        bound_ms: u128,
    },
    /// The cluster state is neither `new` nor `existing`.
    #[error("unexpected clusterState {0:?}: --initial-cluster-state must be new or existing")]
    ClusterState(String),
    /// The member's name is empty, or contains a character that is not allowed in a `name=url` list
    /// or a directory name.
    #[error(
        "invalid --name {0:?}: it must not be empty or contain ',', '=', '/' or control characters"
    )]
    Name(String),
    /// The list of members does not contain this member.
    #[error(
        "couldn't find local name {0:?} in the initial cluster configuration: correct --name, or \
         add the name to --initial-cluster"
    )]
    NotAMember(String),
    /// The list of members contains an address twice. Either one member repeats the address, or two
    /// members share it.
    #[error("initial cluster {0} has duplicate url: use each url only once")]
    DuplicateUrl(String),
    /// This member's addresses in the list of members differ from the addresses that it advertises.
    #[error(
        "--initial-cluster has {name}={listed} but --initial-advertise-peer-urls is {advertised}: \
         use the same urls in both"
    )]
    AdvertiseMismatch {
        /// The name of this member.
        name: String,
        /// This member's addresses in `--initial-cluster`.
        listed: String,
        /// This member's addresses in `--initial-advertise-peer-urls`.
        advertised: String,
    },
    /// Two of the listen flags contain the same address.
    #[error("--{first} and --{second} both contain {url}: use different addresses")]
    ListenTwice {
        /// The address that both flags contain.
        url: String,
        /// The name of the first flag.
        first: &'static str,
        /// The name of the second flag.
        second: &'static str,
    },
    /// Quorum sizes are set for Raft, which supports only majorities.
    #[error("--elect-quorum and --commit-quorum need --engine=paxos: raft always uses majorities")]
    QuorumsOfRaft,
    /// The quorum sizes are invalid: the two quorums might not overlap, or one is larger than the
    /// cluster.
    #[error("--elect-quorum and --commit-quorum do not fit the members of --initial-cluster: {0}")]
    Quorums(QuorumsError),
    /// Quorum sizes are set for a member that joins a running cluster.
    #[error(
        "--elect-quorum and --commit-quorum are only for new clusters: remove them to join a \
         running one"
    )]
    QuorumsOfExisting,
    /// A number is below the minimum or above the maximum of its flag.
    #[error("--{flag} must be {} (set to {value})", bounds(*.least, *.most))]
    OutOfBounds {
        /// The name of the flag that contains the number.
        flag: &'static str,
        /// The minimum that the flag accepts.
        least: u64,
        /// The maximum that the flag accepts.
        most: u64,
        /// The configured number.
        value: u64,
    },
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
    Unpaired {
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
        r#source: std::io::Error,
    },
    /// A variable or a key of the configuration file looks like a mistyped setting.
    #[error(
        "unknown {setting}{}: correct or remove it; see conclave --help",
        .meant.as_ref().map(|meant| format!(" (did you mean {meant}?)")).unwrap_or_default()
    )]
    UnknownSetting {
        /// The kind and the name of the setting.
        setting: String,
        /// A known setting with a similar name.
        meant: Option<String>,
    },
    /// The configuration file would cancel this flag of the archive or the back-ups.
    #[error(
        "--config-file replaces all flags and variables: write {0} into the file, or remove its \
         flag or variable"
    )]
    CancelledByFile(&'static str),
    /// systemd or the shell finds no settings in this file of variables.
    #[error(
        "{0} has no settings: copy it again, in UTF-8; for a single node without TLS, write \
         CONCLAVE_NAME=default into it"
    )]
    NoSettings(&'static str),
}

impl From<MembersError> for ConfigError {
    fn from(error: MembersError) -> Self {
        Self::Members(error)
    }
}

fn bounds(least: u64, most: u64) -> String {
    if most == u64::MAX {
        format!("at least {least}")
    } else {
        format!("between {least} and {most}")
    }
}

/// What to do with a setting that needs a missing feature.
fn remedy(needs: &str) -> &'static str {
    match needs {
        // Without a list of members, each node would start a cluster of its own.
        super::table::DISCOVERY => "remove it, and list all members in --initial-cluster",
        _ => "remove it",
    }
}

impl ConfigError {
    /// The exit code of the process: 2 if the command line cannot be parsed, as in Go's flag
    /// package, and 1 for all other errors.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::UnknownFlag { .. }
            | Self::NotAFlag(_)
            | Self::MissingValue(_)
            | Self::FlagAsValue(_)
            | Self::EmptyPath
            | Self::InvalidValue { origin: Source::Flag(_), .. } => 2,
            _ => 1,
        }
    }
}
