//! The table of all flags. Within each section, the flags have the order of the help text.

use super::flag::{Flag, Group, Kind, Served};
use Group::{Auth, Clustering, Logging, Maintenance, Member, Monitoring, Security, Unsafe};
use Kind::{Bool, Duration as Span, Number, Text};

pub(super) const DISCOVERY: &str = "cluster discovery";
const TRACING: &str = "conclave sends no traces";
const V2: &str = "the v2 API";
// The texts of `MAX_SNAPSHOTS` and `V2_DEPRECATION` are exactly those that etcd logs.
const MAX_SNAPSHOTS: &str =
    "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";
const V2_DEPRECATION: &str = "--v2-deprecation is deprecated and scheduled for removal in v3.8. \
                              The default value is enforced, ignoring user input.";
const PROXY: &str = "etcd has removed the v2 proxy";
/// The reason why `--client-cert-file` and `--client-key-file` have no effect.
const OWN_CLIENT: &str = "a member never connects to its own client port";
/// A checkpoint begins when the changes since the last checkpoint reach this size, in MiB. The size
/// is a macro because a help text passes it to `concat!`, which does not accept constants.
macro_rules! checkpoint_mib {
    () => {
        6
    };
}
/// A checkpoint begins when the changes since the last checkpoint reach this size, in bytes.
pub const CHECKPOINT_BYTES: usize = checkpoint_mib!() << 20;
/// The reason why conclave, unlike etcd, has no option to compare the members' data after each
/// compaction.
const COMPARISONS: &str = "members compare all their data at the interval --corrupt-check-time";
/// The reason why a node needs no corruption check at startup.
const CHECKSUMS: &str = "conclave always checks the data that it reads";

const fn served(
    name: &'static str,
    group: Group,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag { name, group, kind, default, served: Served::Yes, help }
}

/// Creates a flag for a feature that conclave does not support.
const fn not_yet(
    name: &'static str,
    group: Group,
    kind: Kind,
    default: &'static str,
    what: &'static str,
) -> Flag {
    Flag { name, group, kind, default, served: Served::NotYet(what), help: "" }
}

/// Creates a flag that accepts any value and has no effect. Use this for a flag that:
///
/// - tunes a component that conclave does not have,
/// - adds details to an unsupported flag, or
/// - enables something that conclave always does.
const fn ignored(name: &'static str, group: Group, kind: Kind, default: &'static str) -> Flag {
    without_effect(name, group, kind, default, "")
}

/// A flag that has no effect. If the flag is used, the node logs a warning with the reason `why`.
const fn without_effect(
    name: &'static str,
    group: Group,
    kind: Kind,
    default: &'static str,
    why: &'static str,
) -> Flag {
    Flag { name, group, kind, default, served: Served::NotYet(""), help: why }
}

/// All flags. Within each section, the flags have the order of the help text.
pub static FLAGS: &[Flag] = &[
    served("name", Member, Text, "default", "Name of this member."),
    served("data-dir", Member, Text, "", "Data directory. If empty, <name>.conclave."),
    served(
        "config-file",
        Member,
        Text,
        "",
        "Configuration file in etcd's format. If set, all other flags and variables are ignored.",
    ),
    served(
        "listen-client-urls",
        Member,
        Text,
        "http://localhost:2379",
        "Comma-separated URLs to listen on for clients, with gRPC and HTTP on the same port.",
    ),
    served(
        "listen-client-http-urls",
        Member,
        Text,
        "",
        "Comma-separated URLs to listen on for HTTP only. If set, --listen-client-urls serve only \
         gRPC.",
    ),
    served(
        "listen-peer-urls",
        Member,
        Text,
        "http://localhost:2380",
        "Comma-separated URLs to listen on for other members.",
    ),
    served("heartbeat-interval", Member, Number, "100", "Time between heartbeats in milliseconds."),
    served(
        "election-timeout",
        Member,
        Number,
        "1000",
        "Time without a leader before an election starts, in milliseconds. At least five \
         heartbeat intervals, at most 50000.",
    ),
    served(
        "snapshot-count",
        Member,
        Number,
        "250000",
        concat!(
            "Number of applied entries after which the member saves its state to disk. It also \
             saves after ",
            checkpoint_mib!(),
            " MiB of changes (up to 24 MiB in a large store), and after a minute.",
        ),
    ),
    served(
        "snapshot-catchup-entries",
        Member,
        Number,
        "5000",
        "Number of saved entries that the log keeps, up to 64 MiB for a store (1 MiB for an idle \
         store). They let members that lag behind catch up without a snapshot. An idle store other \
         than `default` keeps only 128 entries if all its members are running.",
    ),
    served(
        "memory-limit",
        Member,
        Text,
        "",
        "Maximum memory of this member for all stores together, such as 4GiB or 512Mi. Near the \
         limit, the requests of the stores that use most wait or are refused. By default, 90 % of \
         the memory of the container or the machine.",
    ),
    served(
        "snapshot-serve-bytes-per-second",
        Member,
        Number,
        "104857600",
        "Maximum rate at which this member sends snapshots, in bytes per second for all receivers \
         together. At least 1048576, or 0 for no limit.",
    ),
    served(
        "max-txn-ops",
        Member,
        Number,
        "128",
        "Maximum number of operations in one branch of a transaction.",
    ),
    served(
        "max-request-bytes",
        Member,
        Number,
        "1572864",
        "Maximum size of a client request in bytes.",
    ),
    served(
        "max-concurrent-streams",
        Member,
        Number,
        "4294967295",
        "Maximum number of open streams per client connection.",
    ),
    served(
        "grpc-keepalive-interval",
        Member,
        Span,
        "2h",
        "Time after which an idle client connection gets a ping. 0 turns pings off.",
    ),
    served(
        "grpc-keepalive-timeout",
        Member,
        Span,
        "20s",
        "Time to wait for the answer to a ping before the connection is closed. 0 turns pings off.",
    ),
    served("socket-reuse-port", Member, Bool, "false", "Set SO_REUSEPORT on listening sockets."),
    served("socket-reuse-address", Member, Bool, "false", "Set SO_REUSEADDR on listening sockets."),
    served(
        "wal-dir",
        Member,
        Text,
        "",
        "Directory for the log. If empty, the log is in the data directory.",
    ),
    ignored("max-wals", Member, Number, "5"),
    without_effect("max-snapshots", Member, Number, "5", MAX_SNAPSHOTS),
    ignored("initial-election-tick-advance", Member, Bool, "true"),
    served(
        "quota-backend-bytes",
        Member,
        Number,
        "0",
        "Space that the data may use, in bytes. 0 means 2 GiB, and negative numbers mean no limit.",
    ),
    ignored("backend-bbolt-freelist-type", Member, Text, "map"),
    ignored("backend-batch-interval", Member, Span, "0"),
    ignored("backend-batch-limit", Member, Number, "0"),
    served("enable-grpc-gateway", Member, Bool, "true", "Serve etcd's JSON gateway under /v3/."),
    served(
        "console",
        Member,
        Bool,
        "true",
        "Serve the console: a page for operators under /console/, which needs the JSON gateway.",
    ),
    without_effect("pace-busy-stores", Member, Bool, "true", "conclave delays no requests"),
    ignored("grpc-keepalive-min-time", Member, Span, "5s"),
    ignored("raft-read-timeout", Member, Span, "5s"),
    ignored("raft-write-timeout", Member, Span, "5s"),
    without_effect("memory-mlock", Member, Bool, "false", "conclave locks no memory"),
    served(
        "feature-gates",
        Member,
        Text,
        "",
        "Comma-separated feature gates of etcd, as Name=true or Name=false. A gate that needs a \
         missing feature causes a warning.",
    ),
    served(
        "engine",
        Clustering,
        Text,
        "raft",
        "Consensus engine: 'raft' or 'paxos'. All members need the same engine, and it cannot \
         change later.",
    ),
    served(
        "elect-quorum",
        Clustering,
        Number,
        "0",
        "Number of members that elect a leader. 0 selects a majority. Needs --engine=paxos and \
         --commit-quorum. The sum of both sizes must be greater than the number of members. All \
         members of a new cluster need the same sizes, and these cannot change later.",
    ),
    served(
        "commit-quorum",
        Clustering,
        Number,
        "0",
        "Number of members that make a write durable before the client gets an answer. 0 selects \
         a majority. See --elect-quorum.",
    ),
    served(
        "initial-cluster",
        Clustering,
        Text,
        "",
        "Members of a new cluster, as name=url,name=url. If empty, only this member.",
    ),
    served(
        "initial-cluster-state",
        Clustering,
        Text,
        "new",
        "'new' to start a new cluster, 'existing' to join a running one.",
    ),
    served(
        "rejoin",
        Clustering,
        Bool,
        "false",
        "Bring back a member that lost its disk. Start it with its usual flags, this flag and an \
         empty data directory. The flag has no effect on a directory with data, unless the member \
         stopped because its data is wrong.",
    ),
    served(
        "initial-cluster-token",
        Clustering,
        Text,
        "etcd-cluster",
        "Token that distinguishes this cluster from others with the same addresses.",
    ),
    served(
        "initial-advertise-peer-urls",
        Clustering,
        Text,
        "http://localhost:2380",
        "Comma-separated URLs at which other members reach this one.",
    ),
    served(
        "advertise-client-urls",
        Clustering,
        Text,
        "http://localhost:2379",
        "Comma-separated URLs at which clients reach this member. Required if \
         --listen-client-urls is set.",
    ),
    served(
        "experimental-set-member-localaddr",
        Clustering,
        Bool,
        "false",
        "Connect to other members from the first IP address in --initial-advertise-peer-urls that \
         is not a loopback address. --feature-gates=SetMemberLocalAddr=true does the same.",
    ),
    ignored("pre-vote", Clustering, Bool, "true"),
    served(
        "strict-reconfig-check",
        Clustering,
        Bool,
        "true",
        "Refuse membership changes that would leave too few members started or connected.",
    ),
    served(
        "max-learners",
        Clustering,
        Number,
        "1",
        "Maximum number of learners, which are members without a vote.",
    ),
    served(
        "repair-after",
        Clustering,
        Span,
        "15m",
        "Time without an answer after which other members replace the replicas of stores on a \
         member. 0 turns this off.",
    ),
    served(
        "balance-after",
        Clustering,
        Span,
        "5m",
        "Time for which the size or the load of a store must have changed before replicas move \
         because of it. 0 turns this off.",
    ),
    served(
        "zone",
        Clustering,
        Text,
        "",
        "Zone of this member, if it has none yet. The replicas of a store get different \
         zones if there are enough. `conclave node set` changes a zone.",
    ),
    not_yet("discovery-endpoints", Clustering, Text, "", DISCOVERY),
    not_yet("discovery-token", Clustering, Text, "", DISCOVERY),
    ignored("discovery-dial-timeout", Clustering, Span, "2s"),
    ignored("discovery-request-timeout", Clustering, Span, "5s"),
    ignored("discovery-keepalive-time", Clustering, Span, "2s"),
    ignored("discovery-keepalive-timeout", Clustering, Span, "6s"),
    ignored("discovery-insecure-transport", Clustering, Bool, "true"),
    ignored("discovery-insecure-skip-tls-verify", Clustering, Bool, "false"),
    ignored("discovery-cert", Clustering, Text, ""),
    ignored("discovery-key", Clustering, Text, ""),
    ignored("discovery-cacert", Clustering, Text, ""),
    ignored("discovery-user", Clustering, Text, ""),
    ignored("discovery-password", Clustering, Text, ""),
    not_yet("discovery", Clustering, Text, "", DISCOVERY),
    ignored("discovery-proxy", Clustering, Text, ""),
    ignored("discovery-fallback", Clustering, Text, "exit"),
    served(
        "discovery-srv",
        Clustering,
        Text,
        "",
        "Domain whose DNS SRV records list the members of a new cluster. Replaces \
         --initial-cluster.",
    ),
    served(
        "discovery-srv-name",
        Clustering,
        Text,
        "",
        "Suffix of the service names in --discovery-srv: _etcd-server-ssl-<suffix> and \
         _etcd-server-<suffix>.",
    ),
    served(
        "cert-file",
        Security,
        Text,
        "",
        "PEM file with the certificate for https client URLs. All TLS files are read again when \
         they change.",
    ),
    served("key-file", Security, Text, "", "PEM file with the private key of --cert-file."),
    served(
        "client-cert-auth",
        Security,
        Bool,
        "false",
        "Require a certificate from clients. A trusted authority must have signed it.",
    ),
    served(
        "trusted-ca-file",
        Security,
        Text,
        "",
        "PEM file with the authorities that may sign client certificates. If set, clients must \
         present a certificate. If empty, the system's authorities are trusted.",
    ),
    served(
        "client-crl-file",
        Security,
        Text,
        "",
        "PEM or DER file with revoked client certificates.",
    ),
    served(
        "client-cert-allowed-hostname",
        Security,
        Text,
        "",
        "Comma-separated host names. A client's certificate must contain one of them.",
    ),
    served(
        "client-cert-allowed-cn",
        Security,
        Text,
        "",
        "Comma-separated common names. A client's certificate must have one of them.",
    ),
    served(
        "auto-tls",
        Security,
        Bool,
        "false",
        "Make a certificate for https client URLs if --cert-file is not set. It is stored in \
         <data-dir>/fixtures/client.",
    ),
    served(
        "peer-cert-file",
        Security,
        Text,
        "",
        "PEM file with the certificate for https peer URLs. This member also presents it to other \
         members.",
    ),
    served(
        "peer-key-file",
        Security,
        Text,
        "",
        "PEM file with the private key of --peer-cert-file.",
    ),
    served(
        "peer-client-cert-file",
        Security,
        Text,
        "",
        "PEM file with the certificate for connections to other members. If empty, \
         --peer-cert-file.",
    ),
    served(
        "peer-client-key-file",
        Security,
        Text,
        "",
        "PEM file with the private key of --peer-client-cert-file.",
    ),
    served(
        "peer-client-cert-auth",
        Security,
        Bool,
        "false",
        "Require a certificate from other members. A trusted authority must have signed it.",
    ),
    served(
        "peer-trusted-ca-file",
        Security,
        Text,
        "",
        "PEM file with the authorities that may sign members' certificates. If set, members must \
         present a certificate. If empty, the system's authorities are trusted.",
    ),
    served(
        "peer-crl-file",
        Security,
        Text,
        "",
        "PEM or DER file with revoked certificates of members.",
    ),
    served(
        "peer-cert-allowed-cn",
        Security,
        Text,
        "",
        "Comma-separated common names. A member's certificate must have one of them.",
    ),
    served(
        "peer-cert-allowed-hostname",
        Security,
        Text,
        "",
        "Comma-separated host names. A member's certificate must contain one of them.",
    ),
    served(
        "peer-only-own-issuer",
        Security,
        Bool,
        "false",
        "Accept only members whose certificate has the same issuer as this member's.",
    ),
    served(
        "peer-skip-client-san-verification",
        Security,
        Bool,
        "false",
        "Accept a member from an address that its certificate does not contain.",
    ),
    served(
        "peer-auto-tls",
        Security,
        Bool,
        "false",
        "Make a certificate for https peer URLs at each start if --peer-cert-file is not set. \
         Members then encrypt their connections, but do not prove their identity.",
    ),
    served(
        "self-signed-cert-validity",
        Security,
        Number,
        "1",
        "Years for which the certificates of --auto-tls and --peer-auto-tls are valid.",
    ),
    served(
        "cipher-suites",
        Security,
        Text,
        "",
        "Comma-separated cipher suites for TLS 1.2, with Go's names. If empty, all safe suites.",
    ),
    served(
        "tls-min-version",
        Security,
        Text,
        "TLS1.2",
        "Oldest TLS version to accept: TLS1.2 or TLS1.3.",
    ),
    served(
        "tls-max-version",
        Security,
        Text,
        "",
        "Newest TLS version to accept: TLS1.2 or TLS1.3. If empty, TLS1.3.",
    ),
    without_effect("client-cert-file", Security, Text, "", OWN_CLIENT),
    without_effect("client-key-file", Security, Text, "", OWN_CLIENT),
    served(
        "cors",
        Security,
        Text,
        "*",
        "Comma-separated origins, such as https://example.com, whose web pages may read HTTP \
         responses. * allows all, but only for etcd's methods.",
    ),
    served(
        "host-whitelist",
        Security,
        Text,
        "*",
        "Comma-separated host names that HTTP requests without TLS may use for this member. * \
         allows all.",
    ),
    served(
        "auth-token",
        Auth,
        Text,
        "simple",
        "Tokens of users: 'simple', or 'jwt,sign-method=…,priv-key=…,pub-key=…,ttl=…'.",
    ),
    served(
        "bcrypt-cost",
        Auth,
        Number,
        "10",
        "Cost of hashing a password, from 4 to 31; each step doubles the time.",
    ),
    served(
        "auth-token-ttl",
        Auth,
        Number,
        "300",
        "Seconds after which an unused simple token expires.",
    ),
    served(
        "log-level",
        Logging,
        Text,
        "info",
        "Least severe level to log: debug, info, warn, error, panic or fatal.",
    ),
    served("log-format", Logging, Text, "json", "Format of log lines: json or console."),
    served(
        "log-outputs",
        Logging,
        Text,
        "default",
        "Comma-separated log targets: stderr, stdout, systemd/journal, or files to append to. \
         'default' is stderr.",
    ),
    served(
        "logger",
        Logging,
        Text,
        "zap",
        "Only 'zap' is valid. etcd uses this name for structured logs.",
    ),
    served("enable-log-rotation", Logging, Bool, "false", "Rotate the files in --log-outputs."),
    served(
        "log-rotation-config-json",
        Logging,
        Text,
        r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
        "Limits for --enable-log-rotation: the size of a file in MiB, and the age in days and the \
         number of old files (0 keeps all). 'localtime' has no effect: file names use UTC.",
    ),
    ignored("disable-log-sampling", Logging, Bool, "false"),
    served(
        "listen-metrics-urls",
        Monitoring,
        Text,
        "",
        "Comma-separated URLs to listen on for /metrics and health checks only.",
    ),
    ignored("metrics", Monitoring, Text, "basic"),
    without_effect(
        "enable-pprof",
        Monitoring,
        Bool,
        "false",
        "conclave has no Go runtime to profile",
    ),
    ignored("warning-apply-duration", Monitoring, Span, "100ms"),
    served(
        "warning-unary-request-duration",
        Monitoring,
        Span,
        "300ms",
        "Log a warning about each request that takes longer than this.",
    ),
    served(
        "watch-progress-notify-interval",
        Monitoring,
        Span,
        "10m",
        "Time between progress notifications to an idle watch that requested them. At least 100ms.",
    ),
    without_effect("enable-distributed-tracing", Monitoring, Bool, "false", TRACING),
    ignored("distributed-tracing-address", Monitoring, Text, "localhost:4317"),
    ignored("distributed-tracing-service-name", Monitoring, Text, "etcd"),
    ignored("distributed-tracing-instance-id", Monitoring, Text, ""),
    ignored("distributed-tracing-sampling-rate", Monitoring, Number, "0"),
    served(
        "auto-compaction-retention",
        Maintenance,
        Text,
        "0",
        "History that automatic compaction keeps: hours, or a duration such as 30m, or a number \
         of revisions with --auto-compaction-mode=revision. 0 turns it off.",
    ),
    served(
        "auto-compaction-mode",
        Maintenance,
        Text,
        "periodic",
        "Meaning of --auto-compaction-retention: 'periodic' for a time, 'revision' for a number \
         of revisions.",
    ),
    ignored("compaction-batch-limit", Maintenance, Number, "0"),
    ignored("compaction-sleep-interval", Maintenance, Span, "0"),
    served(
        "corrupt-check-time",
        Maintenance,
        Span,
        "4h",
        "Time between two comparisons of the members' data. At least 1s. 0 turns comparisons off. \
         Only the leader uses its value.",
    ),
    ignored("compact-hash-check-time", Maintenance, Span, "1m"),
    served(
        "backup-dir",
        Maintenance,
        Text,
        "",
        "Directory in which this member regularly saves a snapshot of all data. If empty, it \
         saves none. The directory must be outside the data directory.",
    ),
    served("backup-interval", Maintenance, Span, "1h", "Time between two back-ups. At least 1s."),
    served(
        "backup-keep",
        Maintenance,
        Number,
        "24",
        "Number of back-ups to keep. Each is as large as the data.",
    ),
    served(
        "archive-url",
        Maintenance,
        Text,
        "",
        "Where the cluster archives all changes: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
         az://CONTAINER/PREFIX or file:///DIRECTORY. All members need the same archive.",
    ),
    served("archive-interval", Maintenance, Text, "1m", "Time between two uploads. At least 1s."),
    served("archive-keep", Maintenance, Text, "7d", "How far back a store can be restored."),
    served(
        "archive-recipient",
        Maintenance,
        Text,
        "",
        "Public age keys to which the archive and the back-ups are encrypted, separated by commas. \
         The cluster keeps its first keys until `conclave archive encrypt` changes them.",
    ),
    ignored("downgrade-check-time", Maintenance, Span, "5s"),
    ignored("bootstrap-defrag-threshold-megabytes", Maintenance, Number, "0"),
    served(
        "force-new-cluster",
        Unsafe,
        Bool,
        "false",
        "Continue with this member as a cluster of one, and keep its data. Only for recovery from \
         a lost quorum.",
    ),
    served(
        "rescue-from",
        Unsafe,
        Text,
        "",
        "With --force-new-cluster: copies of the data directories of the other remaining members, \
         separated by commas. This member takes the newest state of each store.",
    ),
    served(
        "give-up-stores",
        Unsafe,
        Text,
        "",
        "The stores that --force-new-cluster or --rejoin may lose, separated by commas.",
    ),
    without_effect("unsafe-no-fsync", Unsafe, Bool, "false", "conclave syncs every write"),
    not_yet("enable-v2", Maintenance, Bool, "false", V2),
    not_yet("experimental-enable-v2v3", Maintenance, Text, "", V2),
    without_effect("v2-deprecation", Maintenance, Text, "write-only", V2_DEPRECATION),
    not_yet("proxy", Maintenance, Text, "off", "the v2 proxy"),
    without_effect("proxy-failure-wait", Maintenance, Number, "5000", PROXY),
    without_effect("proxy-refresh-interval", Maintenance, Number, "30000", PROXY),
    without_effect("proxy-dial-timeout", Maintenance, Number, "1000", PROXY),
    without_effect("proxy-write-timeout", Maintenance, Number, "5000", PROXY),
    without_effect("proxy-read-timeout", Maintenance, Number, "0", PROXY),
    without_effect("debug", Maintenance, Bool, "false", "use --log-level=debug"),
    without_effect("log-package-levels", Maintenance, Text, "", "use --log-level"),
    without_effect("experimental-initial-corrupt-check", Maintenance, Bool, "false", CHECKSUMS),
    without_effect(
        "experimental-compact-hash-check-enabled",
        Maintenance,
        Bool,
        "false",
        COMPARISONS,
    ),
    ignored("experimental-enable-lease-checkpoint", Maintenance, Bool, "false"),
    ignored("experimental-enable-lease-checkpoint-persist", Maintenance, Bool, "false"),
    ignored("experimental-stop-grpc-service-on-defrag", Maintenance, Bool, "false"),
    ignored("experimental-txn-mode-write-with-shared-buffer", Maintenance, Bool, "true"),
    ignored("experimental-wait-cluster-ready-timeout", Maintenance, Span, "5s"),
];

/// Pairs of a flag's older name and its current name.
pub(super) static RENAMED: &[(&str, &str)] = &[
    ("log-output", "log-outputs"),
    ("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
    ("experimental-bootstrap-defrag-threshold-megabytes", "bootstrap-defrag-threshold-megabytes"),
    ("experimental-compact-hash-check-time", "compact-hash-check-time"),
    ("experimental-compaction-batch-limit", "compaction-batch-limit"),
    ("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    ("experimental-corrupt-check-time", "corrupt-check-time"),
    ("experimental-distributed-tracing-address", "distributed-tracing-address"),
    ("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    ("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    ("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    ("experimental-downgrade-check-time", "downgrade-check-time"),
    ("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    ("experimental-max-learners", "max-learners"),
    ("experimental-memory-mlock", "memory-mlock"),
    ("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    ("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    // In configuration files of etcd, this flag is spelled with `catch-up`.
    ("experimental-snapshot-catch-up-entries", "snapshot-catchup-entries"),
    ("experimental-warning-apply-duration", "warning-apply-duration"),
    ("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    ("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
];

/// Whether etcd 3.7 has removed a flag or ignores its value. If so, the node starts even if an
/// environment variable or the configuration file has an invalid value for this flag.
pub(super) fn is_removed(name: &str) -> bool {
    let others = [
        "debug",
        "discovery",
        "discovery-proxy",
        "enable-v2",
        "log-output",
        "log-package-levels",
        "v2-deprecation",
    ];
    name.starts_with("experimental-") || name.starts_with("proxy") || others.contains(&name)
}

/// Flags of etcd 0.4 and of etcd's tests. As in etcd, these flags are ignored, with or without
/// `=value`.
pub(super) static IGNORED: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "retry-interval",
    "snapshot",
    "test.coverprofile",
    "test.outputdir",
    "v",
    "vv",
];
