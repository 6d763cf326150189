//! Builds a [`Config`] from the settings. Applies defaults and bounds, and gives zero the same
//! meaning as in etcd.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use conclave_catalog::ZONE_BYTES_MAX;
use conclave_consensus::{MEMBERS_MAX, Quorums};
use http::uri::Authority;

use super::error::{ConfigError, Source};
use super::settings::Settings;
use super::tls::{self, Tls};
use super::url::{self, Members, Url};
use super::values::parse_number;
use super::{AuthTokenError, ClusterState, Config, LogConfig, LogFormat, LogLevel};
use super::{LogOutput, flags, gates, maintenance, rotation};
use crate::{engine::Engine, layout};

/// Maximum of `max_request_bytes`. A command must fit into one frame of the log and of a peer
/// connection.
const REQUEST_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Value of `watch_progress_notify_interval` if the flag is 0.
const WATCH_PROGRESS_DEFAULT: Duration = Duration::from_secs(600);

/// Minimum `watch_progress_notify_interval`, as in etcd.
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Value of `warning_unary_request_duration` if the flag is 0.
const WARNING_DEFAULT: Duration = Duration::from_millis(300);

/// Value of `unload_after`. Loading an unloaded store takes only a few milliseconds, so this time
/// can be short.
const UNLOAD_AFTER: Duration = Duration::from_secs(60);

/// Maximum of `max_txn_ops`. A larger transaction could block the state machine for seconds.
const TXN_OPS_MAX: u64 = 1_000_000;

/// Maximum of `self_signed_cert_years`. Certificates cannot hold dates after the year 9999.
const CERTIFICATE_YEARS_MAX: u64 = 1000;

impl Config {
    pub(super) fn from_settings(settings: &Settings) -> Result<Self, ConfigError> {
        let text = |name| settings.value(name).0;
        let number = |name| whole_number(settings, name);
        let millis = |name| number(name).map(Duration::from_millis);
        // Some settings always need a value. For these, an empty text or a zero selects the
        // default, as in etcd.
        let or_default = |name| match text(name) {
            "" => flags::find(name).map_or("", |flag| flag.default),
            given => given,
        };
        let number_or_default = |name| match number(name)? {
            0 => whole_number(&Settings::default(), name),
            given => Ok(given),
        };
        let urls = |flag| {
            Url::parse_list(or_default(flag)).map_err(|source| ConfigError::Url { flag, source })
        };
        let some_urls = |flag| if text(flag).is_empty() { Ok(Vec::new()) } else { urls(flag) };
        let boolean = |name| flags::parse_bool(text(name)).unwrap_or_default();
        let span = |name| flags::parse_duration(text(name)).unwrap_or_default();

        let name = text("name").to_owned();
        let data_dir = existing_data_dir(settings);
        if !layout::is_in_use(&data_dir) {
            settings.check_first_start()?;
        }
        let [listens, advertises] =
            ["listen-client-urls", "advertise-client-urls"].map(|name| settings.value(name).1);
        // As in etcd, the advertised addresses are required if the listen addresses come from the
        // command line or the environment. If the listen addresses come from a file, the advertised
        // addresses are optional.
        if matches!(
            (&listens, &advertises),
            (Source::Flag(_) | Source::Variable(_), Source::Default(_))
        ) {
            return Err(ConfigError::NotAdvertised);
        }
        let initial_advertise_peer_urls = urls("initial-advertise-peer-urls")?;
        let only_this = || Members::from([(name.clone(), initial_advertise_peer_urls.clone())]);
        let some_text = |name| Some(text(name)).filter(|text| !text.is_empty()).map(str::to_owned);
        let discovery_srv = some_text("discovery-srv");
        if discovery_srv.is_some() && !text("initial-cluster").is_empty() {
            return Err(ConfigError::TwoSourcesOfMembers);
        }
        let initial_cluster = match text("initial-cluster") {
            "" => only_this(),
            list => match url::parse_members(list) {
                // `--initial-cluster` matters only at the first start, so a later start accepts a
                // malformed list.
                Err(_) if layout::is_in_use(&data_dir) => only_this(),
                members => members?,
            },
        };
        let initial_cluster_state = match text("initial-cluster-state") {
            "new" => ClusterState::New,
            "existing" => ClusterState::Existing,
            other => return Err(ConfigError::ClusterState(other.to_owned())),
        };
        let engine = Engine::named(text("engine"))
            .ok_or_else(|| invalid(settings, "engine", "expected raft or paxos"))?;
        if text("zone").len() > ZONE_BYTES_MAX || text("zone").contains(char::is_control) {
            let expected = format!("expected at most {ZONE_BYTES_MAX} bytes of printable text");
            return Err(invalid(settings, "zone", &expected));
        }
        if text("logger") != "zap" {
            return Err(invalid(settings, "logger", "expected zap"));
        }
        Ok(Self {
            data_dir,
            wal_dir: Some(text("wal-dir")).filter(|path| !path.is_empty()).map(PathBuf::from),
            listen_client_urls: urls("listen-client-urls")?,
            listen_client_http_urls: some_urls("listen-client-http-urls")?,
            listen_metrics_urls: some_urls("listen-metrics-urls")?,
            listen_peer_urls: urls("listen-peer-urls")?,
            advertise_client_urls: urls("advertise-client-urls")?,
            initial_advertise_peer_urls,
            engine,
            quorums: quorums(settings)?,
            discovery_srv,
            discovery_srv_name: some_text("discovery-srv-name"),
            initial_cluster,
            initial_cluster_state,
            rejoin: boolean("rejoin"),
            force_new_cluster: boolean("force-new-cluster"),
            rescue_from: settings.items("rescue-from").into_iter().map(PathBuf::from).collect(),
            give_up_stores: settings
                .items("give-up-stores")
                .into_iter()
                .map(str::to_owned)
                .collect(),
            initial_cluster_token: text("initial-cluster-token").to_owned(),
            strict_reconfig_check: boolean("strict-reconfig-check"),
            // A cluster cannot have more than `MEMBERS_MAX` members, so a higher limit has no
            // effect.
            max_learners: number("max-learners")?.min(MEMBERS_MAX as u64) as u32,
            repair_after: Some(span("repair-after")).filter(|time| !time.is_zero()),
            balance_after: Some(span("balance-after")).filter(|time| !time.is_zero()),
            zone: some_text("zone"),
            heartbeat_interval: millis("heartbeat-interval")?,
            election_timeout: millis("election-timeout")?,
            snapshot_count: number_or_default("snapshot-count")?,
            snapshot_catchup_entries: number_or_default("snapshot-catchup-entries")?,
            snapshot_serve_bytes_per_second: Some(number("snapshot-serve-bytes-per-second")?)
                .filter(|bytes| *bytes > 0),
            memory_limit: crate::sizes::parse_size(settings.value("memory-limit").0)
                .filter(|bytes| *bytes > 0),
            max_txn_ops: bounded(settings, "max-txn-ops", 0, TXN_OPS_MAX)?,
            max_request_bytes: bounded(settings, "max-request-bytes", 1, REQUEST_BYTES_MAX)?,
            // Zero means unlimited.
            max_concurrent_streams: match bounded(
                settings,
                "max-concurrent-streams",
                0,
                u32::MAX.into(),
            )? {
                0 => u32::MAX,
                streams => streams,
            },
            watch_progress_notify_interval: match span("watch-progress-notify-interval") {
                Duration::ZERO => WATCH_PROGRESS_DEFAULT,
                interval => interval.max(WATCH_PROGRESS_INTERVAL_MIN),
            },
            // If the interval or the timeout is zero, the server sends no pings.
            grpc_keepalive_interval: Some(span("grpc-keepalive-interval")).filter(|interval| {
                !interval.is_zero() && !span("grpc-keepalive-timeout").is_zero()
            }),
            grpc_keepalive_timeout: span("grpc-keepalive-timeout"),
            enable_grpc_gateway: boolean("enable-grpc-gateway"),
            console: boolean("console"),
            pace_busy_stores: boolean("pace-busy-stores"),
            cors: origins(settings)?,
            host_whitelist: names_unless_all_allowed(settings.items("host-whitelist")),
            set_member_local_addr: boolean("experimental-set-member-localaddr")
                || gates::enables_local_address(text("feature-gates")),
            client_tls: Tls::of_clients(settings)?,
            peer_tls: Tls::of_peers(settings)?,
            tls_protocol: tls::protocol(settings)?,
            // As in a configuration file of etcd, zero means one year.
            self_signed_cert_years: bounded(
                settings,
                "self-signed-cert-validity",
                0,
                CERTIFICATE_YEARS_MAX,
            )?
            .max(1),
            auth_tokens: text("auth-token").parse().map_err(|error: AuthTokenError| {
                invalid(settings, "auth-token", &error.to_string())
            })?,
            auth_token_ttl: Duration::from_secs(number_or_default("auth-token-ttl")?),
            // `Passwords` replaces an unsupported cost, such as `u32::MAX`, with the default.
            bcrypt_cost: u32::try_from(number("bcrypt-cost")?).unwrap_or(u32::MAX),
            socket_reuse_port: boolean("socket-reuse-port"),
            socket_reuse_address: boolean("socket-reuse-address"),
            quota: maintenance::quota(settings)?,
            auto_compaction: maintenance::auto_compaction(settings)?,
            corrupt_check_time: maintenance::corrupt_check_time(settings),
            backup: maintenance::backup(settings)?,
            archive_recipients: crate::archive::recipients(settings.value("archive-recipient").0)?,
            archive: super::archive::read(settings)?,
            unload_after: UNLOAD_AFTER,
            // As in etcd, zero selects the default.
            warning_unary_request_duration: match span("warning-unary-request-duration") {
                Duration::ZERO => WARNING_DEFAULT,
                limit => limit,
            },
            log: LogConfig {
                level: log_level(settings)?,
                format: log_format(settings)?,
                outputs: log_outputs(&settings.items("log-outputs")),
            },
            log_rotation: rotation::read(settings)?,
            name,
        })
    }
}

/// Returns the data directory. An earlier release may have derived a different path from the same
/// settings. That release did not trim whitespace, and it converted the text `010` in a
/// configuration file to `10`. If only the older directory exists, this function returns it, so
/// that the node keeps its data.
fn existing_data_dir(settings: &Settings) -> PathBuf {
    let data_dir = settings.data_dir();
    match settings.former_data_dir() {
        Some(former) if former.exists() && !data_dir.exists() => former,
        _ => data_dir,
    }
}

fn whole_number(settings: &Settings, name: &'static str) -> Result<u64, ConfigError> {
    let number = parse_number(settings.value(name).0);
    number
        .and_then(|number| u64::try_from(number).ok())
        .ok_or_else(|| invalid(settings, name, "the number is out of range"))
}

/// Reads the two quorum sizes. Both flags must be set, or neither. Zero means that a flag is not
/// set. Without the flags, a quorum is a majority.
fn quorums(settings: &Settings) -> Result<Option<Quorums>, ConfigError> {
    let size = |flag| -> Result<u8, ConfigError> {
        let size = bounded(settings, flag, 0, MEMBERS_MAX as u64)?;
        Ok(u8::try_from(size).unwrap_or(u8::MAX))
    };
    let (elect_flag, commit_flag) = ("elect-quorum", "commit-quorum");
    match (size(elect_flag)?, size(commit_flag)?) {
        (0, 0) => Ok(None),
        (_, 0) => Err(ConfigError::Unpaired { given: elect_flag, missing: commit_flag }),
        (0, _) => Err(ConfigError::Unpaired { given: commit_flag, missing: elect_flag }),
        (elect, commit) => Ok(Some(Quorums { elect, commit })),
    }
}

pub(super) fn bounded(
    settings: &Settings,
    flag: &'static str,
    least: u64,
    most: u64,
) -> Result<u32, ConfigError> {
    let value = whole_number(settings, flag)?;
    let out_of_bounds = ConfigError::OutOfBounds { flag, least, most, value };
    if value < least || value > most {
        Err(out_of_bounds)
    } else {
        u32::try_from(value).map_err(|_| out_of_bounds)
    }
}

fn origins(settings: &Settings) -> Result<Vec<String>, ConfigError> {
    let origins = settings.items("cors");
    let is_origin = |text: &&str| {
        let authority = ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme));
        *text == "*" || authority.is_some_and(|text| text.parse::<Authority>().is_ok())
    };
    if !origins.iter().all(is_origin) {
        return Err(invalid(settings, "cors", "expected * or origins such as https://example.com"));
    }
    Ok(names_unless_all_allowed(origins))
}

/// The allowed names. The list is empty if all names are allowed.
fn names_unless_all_allowed(names: Vec<&str>) -> Vec<String> {
    if names.contains(&"*") { Vec::new() } else { names.into_iter().map(str::to_owned).collect() }
}

pub(super) fn invalid(settings: &Settings, name: &'static str, expected: &str) -> ConfigError {
    let (value, origin) = settings.value(name);
    ConfigError::InvalidValue { origin, value: value.to_owned(), expected: expected.to_owned() }
}

/// Accepts the levels in upper or lower case, as etcd's logger zap does.
fn log_level(settings: &Settings) -> Result<LogLevel, ConfigError> {
    match settings.value("log-level").0.to_ascii_lowercase().as_str() {
        "debug" => Ok(LogLevel::Debug),
        "info" | "" => Ok(LogLevel::Info),
        "warn" | "warning" => Ok(LogLevel::Warn),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LogLevel::Error),
        _ => {
            Err(invalid(settings, "log-level", "expected debug, info, warn, error, panic or fatal"))
        }
    }
}

fn log_format(settings: &Settings) -> Result<LogFormat, ConfigError> {
    match settings.value("log-format").0 {
        "json" | "" => Ok(LogFormat::Json),
        "console" => Ok(LogFormat::Console),
        _ => Err(invalid(settings, "log-format", "expected json or console")),
    }
}

fn log_outputs(targets: &[&str]) -> Vec<LogOutput> {
    let outputs: BTreeSet<_> = targets
        .iter()
        .map(|target| match *target {
            "default" | "stderr" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            // As in etcd, a file can also be given as a URL.
            path => LogOutput::File(path.strip_prefix("file://").unwrap_or(path).into()),
        })
        .collect();
    if outputs.is_empty() { vec![LogOutput::Stderr] } else { outputs.into_iter().collect() }
}
