#![doc = include_str!("../README.md")]
//!
//! [`parse`] turns a process's arguments and environment into an [`Invocation`]. Programs that
//! embed a node fill a [`Config`] themselves and call [`Config::validate`].

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod addresses;
mod archive;
mod assemble;
mod consensus;
pub mod engine;
mod env_file;
mod error;
mod file;
mod flag;
pub mod flags;
mod gates;
mod help;
pub mod home;
pub mod layout;
mod maintenance;
mod rotation;
pub mod secrets;
mod settings;
pub mod sizes;
mod sources;
mod table;
mod tls;
mod tokens;
mod unknown;
pub mod url;
mod values;
pub mod yaml;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use conclave_consensus::Quorums;
use conclave_tls::Protocol;

use crate::engine::Engine;
pub use archive::{Archive, PERIOD_EXPECTED, format_period, parse_period};
pub use error::{ConfigError, Source};
pub use help::{API_VERSION, CLUSTER_VERSION, CONCLAVE_VERSION, help, version};
pub use maintenance::{AutoCompaction, Backup, Quota};
pub use rotation::LogRotation;
use settings::Settings;
use sources::Line;
pub use table::CHECKPOINT_BYTES;
pub use tls::Tls;
pub use tokens::{AuthTokenError, AuthTokens};
pub use unknown::check_variable;
use url::{Members, Url, UrlError};

/// Maximum election timeout, as in etcd.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);

/// Maximum number of bytes by which a message on the wire can exceed `max_request_bytes`, as in
/// etcd.
const REQUEST_OVERHEAD_BYTES: u32 = 512 * 1024;

/// Minimum `snapshot_serve_bytes_per_second`: one piece of a snapshot per second. At a much lower
/// rate, the receiver would assume that the sender has failed.
pub const SNAPSHOT_SERVE_MIN: u64 = 1024 * 1024;

/// Minimum `memory_limit`. The program and its fixed buffers would fill a lower limit.
pub const MEMORY_LIMIT_MIN: u64 = 128 << 20;

/// A smaller quota leaves room for almost nothing, so its number probably lacks a unit.
pub const QUOTA_BYTES_MIN: u64 = 64 << 10;

/// What the command line asks the process to do.
#[derive(Debug)]
pub enum Invocation {
    /// Run a node.
    Serve {
        /// The node's configuration.
        config: Box<Config>,
        /// Warnings about the configuration. The node logs each of them as one line.
        notices: Vec<String>,
    },
    /// Print this text to standard output, and exit with code 0.
    Print(String),
}

/// Whether a member starts a new cluster or joins an existing one. This setting matters only at the
/// first start of the member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// All listed members start together as a new cluster.
    New,
    /// The cluster is already running.
    Existing,
}

/// The node logs messages of this level and of all more severe levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// All messages.
    Debug,
    /// Normal events that matter to an operator.
    Info,
    /// Events that may need attention.
    Warn,
    /// Errors. etcd's levels `panic` and `fatal` select this level too.
    Error,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Lines with columns, for people.
    Console,
}

/// The target of log lines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    /// Standard error. As in etcd, the flag value `default` also selects this target.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, to which the node appends. As in etcd, the path `systemd/journal` stands for
    /// systemd's journal.
    File(PathBuf),
}

/// The level, format and targets of logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The node logs messages of this level and of all more severe levels. Default: info.
    pub level: LogLevel,
    /// Form of a line. Default: JSON.
    pub format: LogFormat,
    /// Where the node writes its log lines. Each line goes to all these targets. Default: standard
    /// error.
    pub outputs: Vec<LogOutput>,
}

/// The configuration of a node. Later versions may add fields, so end each struct literal with
/// `..Config::default()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Name of this member. Default: `default`.
    pub name: String,
    /// Data directory. The node creates a missing directory. Default: `<name>.conclave`.
    pub data_dir: PathBuf,
    /// Directory for the write-ahead log. Default: `None`, which means a directory inside the data
    /// directory.
    pub wal_dir: Option<PathBuf>,
    /// Addresses on which the node listens for clients, with gRPC and HTTP. Default:
    /// `http://localhost:2379`.
    pub listen_client_urls: Vec<Url>,
    /// HTTP-only addresses on which the node listens for clients. If this list is not empty, the
    /// node serves only gRPC on `listen_client_urls`. Default: none.
    pub listen_client_http_urls: Vec<Url>,
    /// Addresses on which the node serves only metrics and health checks. Default: none.
    pub listen_metrics_urls: Vec<Url>,
    /// Addresses on which the node listens for other members. Default: `http://localhost:2380`.
    pub listen_peer_urls: Vec<Url>,
    /// Addresses at which clients can reach this member. The cluster's member list contains these
    /// addresses. Default: `http://localhost:2379`.
    pub advertise_client_urls: Vec<Url>,
    /// Addresses at which other members can reach this member. Default: `http://localhost:2380`.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Consensus engine. The engine must be the same on all members and cannot change later.
    /// Default: Raft.
    pub engine: Engine,
    /// Quorum sizes of a new cluster. All members that create the cluster must have the same sizes.
    /// The sizes cannot change later. Only Multi-Paxos supports quorums that are not majorities.
    /// Default: majorities.
    pub quorums: Option<Quorums>,
    /// The domain whose DNS service records (SRV) list the members of a new cluster. Use it instead
    /// of `initial_cluster`. Default: none.
    pub discovery_srv: Option<String>,
    /// A suffix for the service names that the node looks up in the domain `discovery_srv`. For
    /// example, if the suffix is `a`, the node looks up `_etcd-server-a`. Default: none.
    pub discovery_srv_name: Option<String>,
    /// The members of a new cluster. Default: only this member.
    pub initial_cluster: Members,
    /// Whether the member starts a new cluster or joins an existing one. Default: new.
    pub initial_cluster_state: ClusterState,
    /// Whether a member that has lost its data returns to its cluster. If true, the member gets a
    /// new replica in place of its lost one. If false, a member without data starts a new cluster
    /// or joins one as a new member. Default: false.
    pub rejoin: bool,
    /// Whether this member leaves a cluster that has lost its quorum, and continues alone with its
    /// data. Default: false.
    pub force_new_cluster: bool,
    /// Copies of the data directories of other members, from which `force_new_cluster` takes the
    /// stores that this member lacks or has in an older state. Default: none.
    pub rescue_from: Vec<PathBuf>,
    /// The stores that `force_new_cluster` or `rejoin` may lose. Default: none.
    pub give_up_stores: Vec<String>,
    /// Distinguishes clusters that start with the same addresses. Default: `etcd-cluster`.
    pub initial_cluster_token: String,
    /// Whether to refuse a membership change that could leave too few running and connected members
    /// for a quorum. Default: true.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners. Default: 1.
    pub max_learners: u32,
    /// Time that a member can stay silent before the cluster replaces the store replicas on that
    /// member. With `None`, the cluster never replaces replicas. Only the leader of the catalog
    /// uses this setting. Default: 15 min.
    pub repair_after: Option<Duration>,
    /// Time for which the size or the load of a store must have changed before the change counts
    /// for the balance. With `None`, no change counts. Only the leader of the catalog uses this
    /// setting. Default: 5 min.
    pub balance_after: Option<Duration>,
    /// The zone that this member takes if it has none yet. Default: none.
    pub zone: Option<String>,
    /// Time between two heartbeats of a leader. Default: 100 ms.
    pub heartbeat_interval: Duration,
    /// Time without a leader before a member starts an election. At least five heartbeats, at most
    /// 50 s. Default: 1 s.
    pub election_timeout: Duration,
    /// Number of applied entries between two checkpoints. Default: 250,000, which keeps the cost
    /// per entry low; etcd's default is 10,000.
    pub snapshot_count: u64,
    /// Number of entries that the log keeps for lagging members, counted back from the last
    /// checkpoint. Default: 5,000.
    pub snapshot_catchup_entries: u64,
    /// Maximum rate at which this member sends snapshots, in bytes per second for all receivers
    /// together. The minimum is [`SNAPSHOT_SERVE_MIN`]. `None` means that there is no maximum rate.
    /// Default: 100 MiB.
    pub snapshot_serve_bytes_per_second: Option<u64>,
    /// Maximum memory of the process in bytes, at least [`MEMORY_LIMIT_MIN`]. Default: `None`,
    /// which means 90 % of the memory of the container or the machine.
    pub memory_limit: Option<u64>,
    /// Maximum number of operations in one branch of a transaction. Default: 128.
    pub max_txn_ops: u32,
    /// Maximum size of one request in bytes. Default: 1.5 MiB.
    pub max_request_bytes: u32,
    /// Interval of progress notifications on an idle watch that requested them. At least 100 ms.
    /// Default: 10 min.
    pub watch_progress_notify_interval: Duration,
    /// Maximum number of open streams per client connection. Default: unlimited.
    pub max_concurrent_streams: u32,
    /// Interval of pings on an idle client connection; `None` turns them off. Default: 2 h.
    pub grpc_keepalive_interval: Option<Duration>,
    /// Maximum time to wait for the answer to a ping. After that, the server closes the connection.
    /// Default: 20 s.
    pub grpc_keepalive_timeout: Duration,
    /// Whether to serve the JSON gateway. Default: true.
    pub enable_grpc_gateway: bool,
    /// Whether to serve the console (a web page for operators) and the console's API. Default:
    /// true.
    pub console: bool,
    /// Has no effect. The node never delays the requests of a busy store.
    pub pace_busy_stores: bool,
    /// Origins of the web pages that are allowed to read responses of the HTTP endpoints. An empty
    /// list allows all. Default: all.
    pub cors: Vec<String>,
    /// The allowed host names in HTTP requests without TLS. An empty list allows all. Default: all.
    pub host_whitelist: Vec<String>,
    /// Whether connections to other members use a fixed local address. That address is the first
    /// non-loopback IP address in `initial_advertise_peer_urls`. Default: false.
    pub set_member_local_addr: bool,
    /// TLS for clients, on the `https` and `unixs` addresses. Default: none.
    pub client_tls: Tls,
    /// TLS for other members, on the `https` addresses. Default: none.
    pub peer_tls: Tls,
    /// The allowed versions and cipher suites of TLS. Default: TLS 1.2 and 1.3 with all suites.
    pub tls_protocol: Protocol,
    /// Validity, in years, of the certificates that the member makes itself. Default: 1.
    pub self_signed_cert_years: u32,
    /// The kind of tokens that users get when they authenticate with a password. Default: simple.
    pub auth_tokens: AuthTokens,
    /// Time after which an unused simple token expires. Default: 5 min.
    pub auth_token_ttl: Duration,
    /// Cost of hashing a password with bcrypt, from 4 to 31. Default: 10. Each increase by 1
    /// doubles the time to compute a hash.
    pub bcrypt_cost: u32,
    /// Whether listeners use SO_REUSEPORT. Default: false.
    pub socket_reuse_port: bool,
    /// Whether listeners use SO_REUSEADDR, on platforms where a program can choose this. Default:
    /// false.
    pub socket_reuse_address: bool,
    /// Maximum size of the data. Default: [`Quota::Default`], which is 2 GiB.
    pub quota: Quota,
    /// The history that automatic compaction keeps. Default: no automatic compaction.
    pub auto_compaction: Option<AutoCompaction>,
    /// Time between two comparisons of the members' data. `None` turns the comparisons off. Only
    /// the leader uses this setting. Default: 4 h.
    pub corrupt_check_time: Option<Duration>,
    /// Back-ups that the member makes by itself. Default: none.
    pub backup: Option<Backup>,
    /// The archive of all stores. Default: none.
    pub archive: Option<Archive>,
    /// The public keys for the archive and the back-ups, sorted and separated by commas. They apply
    /// until the cluster has recipients of its own. Default: none.
    pub archive_recipients: String,
    /// Time after which the node can unload an unused store from memory. Only tests change this
    /// time. Default: 1 min.
    pub unload_after: Duration,
    /// If a request takes longer than this time, the node logs a warning. Default: 300 ms.
    pub warning_unary_request_duration: Duration,
    /// Level, format and targets of logs.
    pub log: LogConfig,
    /// Limits for the files among the targets of logs. Default: `None`, so the files only grow.
    pub log_rotation: Option<LogRotation>,
}

impl Default for Config {
    fn default() -> Self {
        Self::from_settings(&Settings::default())
            .expect("the table's defaults are valid, as a test shows")
    }
}

/// Parses a process's arguments (without the program's name) and environment.
///
/// # Errors
/// The first error, as one line; see [`ConfigError::exit_code`].
pub fn parse(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, ConfigError> {
    read(arguments, environment, &mut Settings::default())
}

/// Like [`parse`]. Before it fails, it passes each notice to `explain`, because an ignored setting
/// is often the cause of the error.
pub fn parse_explained(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    explain: impl FnMut(String),
) -> Result<Invocation, ConfigError> {
    let mut settings = Settings::default();
    let outcome = read(arguments, environment, &mut settings);
    outcome.inspect_err(|_| settings.notices.into_iter().for_each(explain))
}

fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    settings: &mut Settings,
) -> Result<Invocation, ConfigError> {
    match sources::collect(arguments, environment, settings)? {
        Line::Help => Ok(Invocation::Print(help())),
        Line::Version => Ok(Invocation::Print(version())),
        Line::Serve => {
            env_file::check(settings)?;
            let config = Config::from_settings(settings)?;
            config.validate()?;
            let data_dir = settings.data_dir();
            if config.data_dir != data_dir {
                settings.notices.push(format!(
                    "the data directory is still {:?}, as named by an earlier release: stop the \
                     node and rename the directory to {data_dir:?}",
                    config.data_dir
                ));
            }
            // etcd accepts such a quota, so the node only warns.
            if let Quota::Bytes(bytes @ ..QUOTA_BYTES_MIN) = config.quota {
                settings.notices.push(format!(
                    "--quota-backend-bytes is only {bytes} bytes, so the stores can hold almost \
                     nothing: add a unit, as in {bytes}MiB or {bytes}GiB"
                ));
            }
            if config.name == "default" && config.initial_cluster.len() > 1 {
                settings.notices.push(
                    "this member is named 'default': set --name, because each member needs its \
                     own name"
                        .to_owned(),
                );
            }
            Ok(Invocation::Serve { config: Box::new(config), notices: settings.notices.clone() })
        }
    }
}

impl Config {
    /// Checks that the settings are consistent with each other.
    ///
    /// # Errors
    /// The first conflict.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.name.is_empty()
            || self.name.contains([',', '=', '/'])
            || self.name.contains(char::is_control)
        {
            return Err(ConfigError::Name(self.name.clone()));
        }
        self.validate_listeners()?;
        tls::validate(self)?;
        maintenance::validate(self)?;
        archive::validate(self)?;
        self.validate_timing()?;
        if self.snapshot_count == 0 {
            let (least, most) = (1, u64::MAX);
            return Err(ConfigError::OutOfBounds { flag: "snapshot-count", least, most, value: 0 });
        }
        if let Some(value) =
            self.snapshot_serve_bytes_per_second.filter(|bytes| *bytes < SNAPSHOT_SERVE_MIN)
        {
            let (flag, least, most) =
                ("snapshot-serve-bytes-per-second", SNAPSHOT_SERVE_MIN, u64::MAX);
            return Err(ConfigError::OutOfBounds { flag, least, most, value });
        }
        if let Some(value) = self.memory_limit.filter(|bytes| *bytes < MEMORY_LIMIT_MIN) {
            let (flag, least, most) = ("memory-limit", MEMORY_LIMIT_MIN, u64::MAX);
            return Err(ConfigError::OutOfBounds { flag, least, most, value });
        }
        // As in etcd, the members and the quorum sizes of a new cluster matter only at the first
        // start of this member.
        if layout::is_in_use(&self.data_dir) || self.discovery_srv.is_some() {
            return Ok(());
        }
        self.validate_founders()
    }

    /// Checks the members of a new cluster.
    pub fn validate_founders(&self) -> Result<(), ConfigError> {
        self.validate_members()?;
        self.validate_quorums()
    }

    fn validate_listeners(&self) -> Result<(), ConfigError> {
        let lists = [
            ("listen-peer-urls", &self.listen_peer_urls, true),
            ("listen-client-urls", &self.listen_client_urls, true),
            ("listen-client-http-urls", &self.listen_client_http_urls, false),
            ("listen-metrics-urls", &self.listen_metrics_urls, false),
            ("initial-advertise-peer-urls", &self.initial_advertise_peer_urls, true),
            ("advertise-client-urls", &self.advertise_client_urls, true),
        ];
        for (flag, urls, required) in lists {
            if required && urls.is_empty() {
                return Err(ConfigError::Url { flag, source: UrlError::Empty });
            }
        }
        let listeners = &lists[..4];
        for (i, &(flag, urls, _)) in listeners.iter().enumerate() {
            for url in urls {
                if url.socket().is_none() {
                    url.bind_address().map_err(|source| ConfigError::Url { flag, source })?;
                }
                let is_free = url.port() == 0 && url.socket().is_none();
                let earlier = listeners[..i].iter().find(|(_, others, _)| {
                    !is_free && others.iter().any(|other| other.is_same_place(url))
                });
                if let Some(&(first, ..)) = earlier {
                    return Err(ConfigError::ListenTwice {
                        url: url.to_string(),
                        first,
                        second: flag,
                    });
                }
            }
        }
        Ok(())
    }

    fn validate_timing(&self) -> Result<(), ConfigError> {
        let (heartbeat, election) = (self.heartbeat_interval, self.election_timeout);
        for (flag, span) in [("heartbeat-interval", heartbeat), ("election-timeout", election)] {
            if span.is_zero() {
                return Err(ConfigError::Zero { flag, value: span.as_millis() });
            }
        }
        let election_ms = election.as_millis();
        if heartbeat.saturating_mul(5) > election {
            return Err(ConfigError::ElectionTooShort {
                election_ms,
                heartbeat_ms: heartbeat.as_millis(),
            });
        }
        if election > ELECTION_TIMEOUT_MAX {
            return Err(ConfigError::ElectionTooLong {
                election_ms,
                bound_ms: ELECTION_TIMEOUT_MAX.as_millis(),
            });
        }
        Ok(())
    }

    fn validate_members(&self) -> Result<(), ConfigError> {
        let listed = self
            .initial_cluster
            .get(&self.name)
            .ok_or_else(|| ConfigError::NotAMember(self.name.clone()))?;
        let mut seen = BTreeSet::new();
        if !self.initial_cluster.values().flatten().all(|url| seen.insert(url)) {
            let shown = self
                .initial_cluster
                .iter()
                .map(|(name, urls)| format!("{name}={}", url::join(urls)));
            return Err(ConfigError::DuplicateUrl(shown.collect::<Vec<_>>().join(",")));
        }
        // `certainly_differ` does not use DNS, so it can miss a difference. If the result depends
        // on DNS, the node compares the addresses again during startup.
        if addresses::certainly_differ(listed, &self.initial_advertise_peer_urls) {
            return Err(ConfigError::AdvertiseMismatch {
                name: self.name.clone(),
                listed: url::join(listed),
                advertised: url::join(&self.initial_advertise_peer_urls),
            });
        }
        Ok(())
    }

    fn validate_quorums(&self) -> Result<(), ConfigError> {
        let Some(sizes) = self.quorums else { return Ok(()) };
        if self.engine == Engine::Raft {
            return Err(ConfigError::QuorumsOfRaft);
        }
        if self.initial_cluster_state == ClusterState::Existing {
            return Err(ConfigError::QuorumsOfExisting);
        }
        sizes.check(self.initial_cluster.len()).map_err(ConfigError::Quorums)
    }

    /// Maximum time that a request waits for consensus. As in etcd, this is five seconds for the
    /// queue and the disk, plus two election timeouts because the leader may fail.
    #[must_use]
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Maximum size of a message on the wire, in bytes.
    #[must_use]
    pub fn message_bytes_max(&self) -> usize {
        (self.max_request_bytes + REQUEST_OVERHEAD_BYTES) as usize
    }
}
