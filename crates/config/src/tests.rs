//! Tests the configurations and error messages that result from whole command lines, environments
//! and files.

use std::ffi::OsString;
use std::io::Write;

use expect_test::{Expect, expect};

use super::*;

mod maintenance;
mod notations;

fn run(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Invocation, ConfigError> {
    parse(
        arguments.iter().map(OsString::from),
        environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))),
    )
}

fn serve(arguments: &[&str], environment: &[(&str, &str)]) -> (Config, Vec<String>) {
    match run(arguments, environment) {
        Ok(Invocation::Serve { config, notices }) => (*config, notices),
        other => panic!("{other:?}"),
    }
}

/// Formats each error as `exit code: message`, one per line.
fn errors(lines: &[&[&str]], expected: Expect) {
    let shown: Vec<_> = lines
        .iter()
        .map(|line| {
            let error = run(line, &[]).expect_err(&line.join(" "));
            format!("{}: {error}\n", error.exit_code())
        })
        .collect();
    expected.assert_eq(&shown.concat());
}

#[test]
fn without_arguments_a_single_member_serves_on_the_default_ports() {
    let (config, notices) = serve(&[], &[]);
    assert_eq!(config, Config::default());
    assert_eq!(config.data_dir, PathBuf::from("default.conclave"));
    assert_eq!(url::join(&config.listen_client_urls), "http://localhost:2379");
    assert_eq!(url::join(&config.initial_cluster["default"]), "http://localhost:2380");
    assert_eq!(config.request_timeout(), Duration::from_secs(7));
    assert_eq!(config.max_request_bytes, 1_572_864);
    assert!(notices.is_empty());
}

#[test]
fn the_snapshot_rate_is_limited_unless_the_flag_is_zero() {
    let rate = |arguments: &[&str]| serve(arguments, &[]).0.snapshot_serve_bytes_per_second;
    assert_eq!(rate(&[]), Some(100 << 20));
    assert_eq!(rate(&["--snapshot-serve-bytes-per-second=1048576"]), Some(1 << 20));
    assert_eq!(rate(&["--snapshot-serve-bytes-per-second=0"]), None);
}

#[test]
fn the_memory_limit_is_a_size() {
    let limit = |argument| serve(&[argument], &[]).0.memory_limit;
    let flags = ["--memory-limit=", "--memory-limit=0", "--memory-limit=2Gi"];
    assert_eq!(flags.map(limit), [None, None, Some(2 << 30)]);
    let error = |value| flags::find("memory-limit").unwrap().check(value).unwrap_err();
    assert_eq!(error("512"), "expected at least 128 MiB");
    assert_eq!(error("much"), sizes::SIZE_EXPECTED);
}

/// In etcd, `extensive` adds histograms. Conclave always has these histograms.
#[test]
fn both_levels_of_metrics_are_accepted() {
    for level in ["--metrics=basic", "--metrics=extensive"] {
        assert_eq!(serve(&[level], &[]), (Config::default(), Vec::new()));
    }
}

#[test]
fn a_flag_can_have_one_dash_or_two_and_its_last_value_is_used() {
    let (config, _) = serve(
        &[
            "--name=a",
            "-data-dir",
            "/d",
            "--heartbeat-interval",
            "50",
            "-socket-reuse-port",
            "--name",
            "b",
        ],
        &[],
    );
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("b", Some("/d")));
    assert_eq!(config.heartbeat_interval, Duration::from_millis(50));
    assert!(config.socket_reuse_port);
    assert_eq!(config.initial_cluster.keys().collect::<Vec<_>>(), ["b"]);
}

#[test]
fn a_flag_overrides_conclave_variables_and_these_override_etcd_variables() {
    let environment = [
        ("ETCD_NAME", "e"),
        ("CONCLAVE_NAME", "c"),
        ("ETCD_ELECTION_TIMEOUT", "700"),
        ("ETCDCTL_API", "3"),
    ];
    let (config, notices) = serve(&[], &environment);
    assert_eq!((config.name.as_str(), config.election_timeout.as_millis()), ("c", 700));
    expect![[r#"
        [
            "both CONCLAVE_NAME and ETCD_NAME are set: the node uses CONCLAVE_NAME",
        ]
    "#]]
    .assert_debug_eq(&notices);
    let (config, notices) = serve(&["--name", "f"], &[("ETCD_NAME", "e"), ("ETCD_NONSENSE", "1")]);
    assert_eq!(config.name, "f");
    expect![[r#"
        [
            "ETCD_NAME is ignored: the flag --name overrides it",
            "unrecognized environment variable ETCD_NONSENSE",
        ]
    "#]]
    .assert_debug_eq(&notices);
}

#[test]
fn malformed_command_lines_are_refused_with_a_remedy() {
    errors(
        &[
            &["--data-dri=x"],
            &["--zzzzzz"],
            &["serve"],
            &["gateway"],
            &["---name"],
            &["--"],
            &["--name"],
            &["--heartbeat-interval=fast"],
            &["--heartbeat-interval=-1"],
            &["--socket-reuse-port=maybe"],
            &["--grpc-keepalive-interval=5"],
            &["--engine=zab"],
            &["--log-level=loud"],
            &["--log-format=xml"],
            &["--logger=capnslog"],
            &["--max-wals=many"],
            &["--auto-compaction-mode=daily"],
            &["--feature-gates=Nonsense=true"],
            &["--v2-deprecation=not-yet"],
        ],
        expect![[r#"
            2: unknown flag --data-dri (did you mean --data-dir?); see conclave --help
            2: unknown flag --zzzzzz; see conclave --help
            2: "serve" is not a valid flag; see conclave --help
            1: conclave does not support etcd's command "gateway" yet; see conclave --help
            2: "---name" is not a valid flag; see conclave --help
            2: "--" is not a valid flag; see conclave --help
            2: flag needs an argument: --name
            2: invalid value "fast" for flag -heartbeat-interval: expected a whole number that is not negative
            2: invalid value "-1" for flag -heartbeat-interval: expected a whole number that is not negative
            2: invalid value "maybe" for flag -socket-reuse-port: expected true or false
            2: invalid value "5" for flag -grpc-keepalive-interval: expected a duration such as 5s, 100ms or 1h30m
            2: invalid value "zab" for flag -engine: expected raft or paxos
            2: invalid value "loud" for flag -log-level: expected debug, info, warn, error, panic or fatal
            2: invalid value "xml" for flag -log-format: expected json or console
            2: invalid value "capnslog" for flag -logger: expected zap
            2: invalid value "many" for flag -max-wals: expected a whole number that is not negative
            2: invalid value "daily" for flag -auto-compaction-mode: expected periodic or revision
            2: invalid value "Nonsense=true" for flag -feature-gates: unrecognized feature gate: Nonsense
            2: invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet": expected write-only, write-only-skip-check, write-only-drop-data, gone
        "#]],
    );
}

#[test]
fn unsupported_and_contradictory_settings_are_refused_with_a_remedy() {
    errors(
        &[
            &["--cert-file=server.pem"],
            &["--discovery-endpoints=example.com:2379"],
            &["--discovery-srv=example.com", "--initial-cluster=default=http://localhost:2380"],
            &["--enable-v2=true"],
            &["--proxy=on"],
            &["--tls-min-version=TLS1.3", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
            &["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"],
            &["--peer-auto-tls", "--peer-client-cert-auth"],
            &["--peer-auto-tls", "--peer-trusted-ca-file=ca.pem"],
            &["--listen-metrics-urls=https://127.0.0.1:1"],
            &["--listen-peer-urls=https://127.0.0.1:1"],
            &[
                "--listen-client-urls=https://127.0.0.1:2379",
                "--advertise-client-urls=https://127.0.0.1:2379",
            ],
            &[
                "--listen-client-urls=http://example.com:2379",
                "--advertise-client-urls=http://example.com:2379",
            ],
            &["--listen-client-urls=http://127.0.0.1:1"],
            &["--listen-peer-urls=,"],
            &["--listen-peer-urls=http://localhost:2379"],
            &["--heartbeat-interval=0"],
            &["--election-timeout=0"],
            &["--heartbeat-interval=300"],
            &["--election-timeout=60000"],
            &["--initial-cluster-state=old"],
            &["--name=a=b"],
            &["--initial-cluster=http://localhost:2380"],
            &["--initial-cluster=other=http://localhost:2380"],
            &["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"],
            &["--initial-cluster=default=http://localhost:9"],
            &["--max-request-bytes=0"],
            &["--max-txn-ops=9999999999"],
            &["--snapshot-serve-bytes-per-second=1048575"],
            &["--elect-quorum=1", "--commit-quorum=1"],
            &["--engine=paxos", "--commit-quorum=1"],
            &["--engine=paxos", "--elect-quorum=1"],
            &["--engine=paxos", "--elect-quorum=2", "--commit-quorum=1"],
            &[
                "--engine=paxos",
                "--initial-cluster=default=http://localhost:2380,b=http://h:1,c=http://h:2,d=http://h:3,e=http://h:4",
                "--elect-quorum=3",
                "--commit-quorum=2",
            ],
            &["--engine=paxos", "--elect-quorum=65", "--commit-quorum=1"],
            &[
                "--engine=paxos",
                "--initial-cluster-state=existing",
                "--elect-quorum=1",
                "--commit-quorum=1",
            ],
            &["--config-file=/nonexistent/conclave.yml"],
        ],
        expect![[r#"
            1: --cert-file needs --key-file: give both or neither
            1: flag --discovery-endpoints needs cluster discovery, which conclave does not support yet: remove it, and list all members in --initial-cluster
            1: multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery", "discovery-endpoints" or "discovery-srv"
            1: flag --enable-v2 needs the v2 API, which conclave does not support yet: remove it
            1: flag --proxy needs the v2 proxy, which conclave does not support yet: remove it
            1: cipher suites cannot be configured when only TLS1.3 is enabled
            1: --peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive: remove one of them
            1: --peer-client-cert-auth cannot check the certificates of --peer-auto-tls, because no authority signed them: remove --peer-client-cert-auth, or replace --peer-auto-tls with --peer-cert-file and --peer-key-file
            1: --peer-trusted-ca-file cannot check the certificates of --peer-auto-tls, because no authority signed them: remove --peer-trusted-ca-file, or replace --peer-auto-tls with --peer-cert-file and --peer-key-file
            1: client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url
            1: cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)
            1: TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:2379 with HTTPS scheme
            1: invalid --listen-client-urls: expected IP in URL for binding (http://example.com:2379)
            1: --advertise-client-urls is required when --listen-client-urls is set explicitly
            1: invalid --listen-peer-urls: no valid URLs given
            1: --listen-peer-urls and --listen-client-urls both contain http://localhost:2379: use different addresses
            1: --heartbeat-interval must be >0 (set to 0ms)
            1: --election-timeout must be >0 (set to 0ms)
            1: --election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]
            1: --election-timeout[60000ms] is too long, and should be set less than 50000ms
            1: unexpected clusterState "old": --initial-cluster-state must be new or existing
            1: invalid --name "a=b": it must not be empty or contain ',', '=', '/' or control characters
            1: invalid --initial-cluster: "http://localhost:2380" is not of the form name=http://host:port
            1: couldn't find local name "default" in the initial cluster configuration: correct --name, or add the name to --initial-cluster
            1: initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate url: use each url only once
            1: --initial-cluster has default=http://localhost:9 but --initial-advertise-peer-urls is http://localhost:2380: use the same urls in both
            1: --max-request-bytes must be between 1 and 16777216 (set to 0)
            1: --max-txn-ops must be between 0 and 1000000 (set to 9999999999)
            1: --snapshot-serve-bytes-per-second must be at least 1048576 (set to 1048575)
            1: --elect-quorum and --commit-quorum need --engine=paxos: raft always uses majorities
            1: --commit-quorum needs --elect-quorum: give both or neither
            1: --elect-quorum needs --commit-quorum: give both or neither
            1: --elect-quorum and --commit-quorum do not fit the members of --initial-cluster: the size of a quorum must be from 1 to 1, not 2
            1: --elect-quorum and --commit-quorum do not fit the members of --initial-cluster: elect quorums of 3 and commit quorums of 2 do not always share a voter: their sum must be more than 5
            1: --elect-quorum must be between 0 and 64 (set to 65)
            1: --elect-quorum and --commit-quorum are only for new clusters: remove them to join a running one
            1: cannot read the configuration file /nonexistent/conclave.yml: No such file or directory (os error 2)
        "#]],
    );
}

#[test]
fn variables_are_checked_like_flags() {
    let shown = |name, value| run(&[], &[(name, value)]).expect_err(name).to_string();
    expect![
        "environment variable ETCD_DISCOVERY_TOKEN needs cluster discovery, which conclave does \
         not support yet: remove it, and list all members in --initial-cluster"
    ]
    .assert_eq(&shown("ETCD_DISCOVERY_TOKEN", "a"));
    expect![[r#"invalid value "x" for environment variable CONCLAVE_MAX_TXN_OPS: expected a whole number that is not negative"#]]
        .assert_eq(&shown("CONCLAVE_MAX_TXN_OPS", "x"));
}

fn with_file(text: impl AsRef<[u8]>) -> Result<Invocation, String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_ref()).unwrap();
    let path = file.path().to_str().unwrap().to_owned();
    run(&["--config-file", &path, "--name=ignored"], &[("ETCD_CERT_FILE", "ignored.pem")])
        .map_err(|error| error.to_string().replace(&path, "FILE"))
}

#[test]
fn a_configuration_file_of_etcd_is_accepted() {
    let text = "
# the sample of etcd, shortened
name: 'm1'
data-dir: /var/lib/m1
snapshot-count: 5000
heartbeat-interval: \
                50
quota-backend-bytes: 0
listen-peer-urls: http://127.0.0.1:7001
listen-client-urls: \
                http://127.0.0.1:7000
initial-advertise-peer-urls: http://127.0.0.1:7001
advertise-client-urls: \
                http://127.0.0.1:7000
initial-cluster:
initial-cluster-state: 'new'
grpc-keepalive-interval: 3000000000
enable-pprof: false
nonsense: 1
proxy: 'off'
client-transport-security:
  cert-file:
  client-cert-auth: false
log-outputs: [stderr, stdout]
";
    let Ok(Invocation::Serve { config, notices }) = with_file(text) else { panic!() };
    assert_eq!((config.name.as_str(), config.snapshot_count), ("m1", 5000));
    assert_eq!(config.grpc_keepalive_interval, Some(Duration::from_secs(3)));
    assert_eq!(config.log.outputs, [LogOutput::Stderr, LogOutput::Stdout]);
    assert_eq!(notices.len(), 2, "{notices:?}");
    assert_eq!(notices[1], "unrecognized configuration file key nonsense");
}

#[test]
fn malformed_configuration_files_are_refused_with_a_reason() {
    let shown = |text| with_file(text).expect_err(text);
    let all = [
        "name: [",
        "- name",
        "name: {a: b}",
        "client-transport-security: 3",
        "peer-transport-security: {cert-file: x.pem}",
        "heartbeat-interval: quick",
        "name: a\ndata-dir:\u{a0}/b",
    ]
    .map(shown)
    .join("\n");
    expect![[r#"
        the configuration file FILE is malformed: while parsing a node, did not find expected node content at byte 7 line 2 column 1
        the configuration file FILE is malformed: it must contain settings in the form 'name: value'
        the configuration file FILE is malformed: name must be a value or a list of values
        the configuration file FILE is malformed: client-transport-security must contain settings in the form 'name: value'
        --peer-cert-file needs --peer-key-file: give both or neither
        invalid value "quick" for configuration file key heartbeat-interval: expected a whole number that is not negative
        the configuration file FILE is malformed: simple key expected at byte 20 line 3 column 1; line 2 has a no-break space: use a normal one"#]].assert_eq(&all);
}

/// The configuration for these arguments and environment variables, before the node validates it.
fn settings(arguments: &[&str], environment: &[(&str, &str)]) -> Config {
    let arguments = arguments.iter().map(OsString::from);
    let environment =
        environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    let mut settings = Settings::default();
    match sources::collect(arguments, environment, &mut settings) {
        Ok(Line::Serve) => Config::from_settings(&settings).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn log_directory_and_forced_cluster_are_read_from_flag_variable_and_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "wal-dir: /log\nforce-new-cluster: true\n").unwrap();
    let file = format!("--config-file={}", file.path().display());
    for config in [
        settings(&["--wal-dir=/log", "--force-new-cluster"], &[]),
        settings(&[], &[("ETCD_WAL_DIR", "/log"), ("CONCLAVE_FORCE_NEW_CLUSTER", "true")]),
        settings(&[&file], &[]),
    ] {
        assert_eq!((config.wal_dir, config.force_new_cluster), (Some(PathBuf::from("/log")), true));
    }
    let config = settings(&[], &[]);
    assert_eq!((config.wal_dir, config.force_new_cluster), (None, false));
}

#[test]
fn help_lists_every_flag_and_version_names_the_etcd_release() {
    let Ok(Invocation::Print(help)) = run(&["-h"], &[]) else { panic!() };
    let older = table::RENAMED.iter().map(|(older, _)| older).chain(table::IGNORED);
    for name in flags::FLAGS.iter().map(|flag| &flag.name).chain(older) {
        assert!(help.split_whitespace().any(|word| word == format!("--{name}")), "{name}");
    }
    assert!(help.lines().all(|line| line.chars().count() <= 140));
    let Ok(Invocation::Print(version)) = run(&["--version"], &[]) else { panic!() };
    assert_eq!(version, format!("conclave {CONCLAVE_VERSION}\netcd Version: 3.7.1\n"));
}

#[test]
fn a_missing_feature_that_no_client_needs_causes_only_a_warning() {
    for flag in [
        "--memory-mlock",
        "--enable-distributed-tracing",
        "--experimental-enable-distributed-tracing",
        "--feature-gates=PriorityRequest=true",
        "--feature-gates=AllAlpha=true",
    ] {
        assert!(serve(&[flag], &[]).1.concat().contains("has no effect"), "{flag}");
    }
}

#[test]
fn the_limits_for_log_files_have_the_notation_of_etcd() {
    let (on, variable) = (["--enable-log-rotation"], "ETCD_LOG_ROTATION_CONFIG_JSON");
    assert_eq!(serve(&on, &[]).0.log_rotation, Some(LogRotation::default()));
    let json = r#"{"MaxSize": 2, "maxage": 1, "maxbackups": 3, "compress": true, "other": 0}"#;
    let expected = LogRotation {
        size_bytes_max: 2 << 20,
        age_max: Some(Duration::from_secs(86_400)),
        old_files_max: Some(3),
        compress: true,
    };
    assert_eq!(serve(&on, &[(variable, json)]).0.log_rotation, Some(expected));
    for bad in ["{", "[1,1,1,true]", r#"{"maxsize": "1"}"#, r#"{"maxsize": -1}"#] {
        let error = run(&on, &[(variable, bad)]).unwrap_err().to_string();
        let (_, example) = error.split_once("such as ").unwrap();
        assert!(serve(&on, &[(variable, example)]).0.log_rotation.is_some());
        assert_eq!(serve(&[], &[(variable, bad)]).0.log_rotation, None);
    }
}

#[test]
fn the_flags_that_kubeadm_gives_to_etcd_are_accepted() {
    let flags = [
        "--advertise-client-urls=https://10.0.0.1:2379",
        "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
        "--client-cert-auth=true",
        "--data-dir=/var/lib/etcd",
        "--feature-gates=InitialCorruptCheck=true",
        "--initial-advertise-peer-urls=https://10.0.0.1:2380",
        "--initial-cluster=node=https://10.0.0.1:2380",
        "--key-file=/etc/kubernetes/pki/etcd/server.key",
        "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        "--listen-peer-urls=https://10.0.0.1:2380",
        "--name=node",
        "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
        "--peer-client-cert-auth=true",
        "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
        "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--snapshot-count=10000",
        "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--watch-progress-notify-interval=5s",
    ];
    let Ok(Invocation::Serve { config, notices }) = run(&flags, &[]) else { panic!() };
    assert_eq!(notices, [""; 0]);
    assert!(config.client_tls.asks_for_certificates() && config.peer_tls.asks_for_certificates());
}

/// For each TLS setting: the flag, the key in etcd's configuration file, and a value.
const TLS_SETTINGS: [(&str, &str, &str); 25] = [
    ("cert-file", "client-transport-security.cert-file", "c.pem"),
    ("key-file", "client-transport-security.key-file", "c.key"),
    ("client-cert-auth", "client-transport-security.client-cert-auth", "true"),
    ("trusted-ca-file", "client-transport-security.trusted-ca-file", "ca.pem"),
    ("auto-tls", "client-transport-security.auto-tls", "true"),
    ("client-cert-allowed-hostname", "client-transport-security.allowed-hostname", "a,b"),
    ("client-crl-file", "client-crl-file", "c.crl"),
    ("peer-cert-file", "peer-transport-security.cert-file", "p.pem"),
    ("peer-key-file", "peer-transport-security.key-file", "p.key"),
    ("peer-client-cert-file", "peer-transport-security.client-cert-file", "pc.pem"),
    ("peer-client-key-file", "peer-transport-security.client-key-file", "pc.key"),
    ("peer-client-cert-auth", "peer-transport-security.client-cert-auth", "true"),
    ("peer-trusted-ca-file", "peer-transport-security.trusted-ca-file", "pca.pem"),
    ("peer-auto-tls", "peer-transport-security.auto-tls", "true"),
    ("peer-cert-allowed-cn", "peer-transport-security.allowed-cn", "n1,n2"),
    (
        "peer-skip-client-san-verification",
        "peer-transport-security.skip-client-san-verification",
        "true",
    ),
    ("peer-crl-file", "peer-crl-file", "p.crl"),
    ("self-signed-cert-validity", "self-signed-cert-validity", "3"),
    ("cipher-suites", "cipher-suites", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
    ("tls-min-version", "tls-min-version", "TLS1.2"),
    ("tls-max-version", "tls-max-version", "TLS1.2"),
    ("listen-client-urls", "listen-client-urls", "https://127.0.0.1:1"),
    ("advertise-client-urls", "advertise-client-urls", "https://127.0.0.1:1"),
    ("listen-peer-urls", "listen-peer-urls", "https://127.0.0.1:2"),
    ("initial-advertise-peer-urls", "initial-advertise-peer-urls", "https://127.0.0.1:2"),
];

#[test]
fn tls_settings_mean_the_same_as_flags_variables_and_file_keys() {
    let flags = TLS_SETTINGS.map(|(flag, _, value)| format!("--{flag}={value}"));
    let by_flags = settings(&flags.each_ref().map(String::as_str), &[]);
    let variables = TLS_SETTINGS.map(|(flag, ..)| flags::variable(flag, "ETCD_"));
    let mut environment: Vec<(&str, &str)> = Vec::new();
    for (variable, (.., value)) in variables.iter().zip(TLS_SETTINGS) {
        environment.push((variable, value));
    }
    let mut text = String::new();
    for section in ["client-transport-security.", "peer-transport-security.", ""] {
        text += &section.replace('.', ":\n");
        for (_, key, value) in TLS_SETTINGS {
            match key.strip_prefix(section) {
                Some(key) if section.is_empty() && key.contains('.') => {}
                Some(key) if section.is_empty() => text += &format!("{key}: {value}\n"),
                // In etcd's configuration file, the allowed names are a list.
                Some(key) if key.starts_with("allowed") => text += &format!("  {key}: [{value}]\n"),
                Some(key) => text += &format!("  {key}: {value}\n"),
                None => {}
            }
        }
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), text).unwrap();
    let file = format!("--config-file={}", file.path().display());
    assert_eq!(settings(&[], &environment), by_flags);
    assert_eq!(settings(&[&file], &[]), by_flags);
    let names = conclave_tls::Names::Common(vec!["n1".to_owned(), "n2".to_owned()]);
    assert_eq!(by_flags.peer_tls.allowed_names, names);
    assert_eq!(by_flags.client_tls.cert_file, Some(PathBuf::from("c.pem")));
    assert!(by_flags.peer_tls.auto && by_flags.client_tls.auto);
    assert_eq!(by_flags.self_signed_cert_years, 3);
}
