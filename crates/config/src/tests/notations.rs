//! Tests that different notations of one value have the same meaning. Users, editors and older
//! versions of etcd use different notations.

use super::*;

fn from_file(text: impl AsRef<[u8]>) -> (Config, Vec<String>) {
    match with_file(text) {
        Ok(Invocation::Serve { config, notices }) => (*config, notices),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_text_setting_keeps_its_exact_text() {
    for text in [
        "1e3",
        "0x10",
        "010",
        "yes",
        "No",
        "1.10",
        "on",
        "True",
        "2001-01-01",
        "1_000",
        ".5",
        "+5",
        "-0",
        "0b1",
        "0o7",
        "1:30",
        ".inf",
        "MiXed",
        "é-Ü",
        "a@b%20c",
        "!!str 010",
        "12345678901234567890",
    ] {
        let name = text.trim_start_matches("!!str ");
        let members = format!("{name}=http://localhost:2380");
        let (config, _) = from_file(format!(
            "name: {text}\ninitial-cluster: '{members}'\ninitial-cluster-token: {text}\ndata-dir: \
             {text}\n"
        ));
        assert_eq!(config.name, name);
        assert_eq!(config.initial_cluster_token, name);
        assert_eq!(config.data_dir, PathBuf::from(name));
        let (flags, _) = serve(&["--name", name, "--initial-cluster", &members], &[]);
        let (variables, _) = serve(&[], &[("ETCD_NAME", name), ("ETCD_INITIAL_CLUSTER", &members)]);
        assert_eq!([&flags.name, &variables.name], [name, name]);
        assert_eq!(
            [&flags.initial_cluster, &variables.initial_cluster],
            [&config.initial_cluster; 2]
        );
    }
}

#[test]
fn an_empty_value_selects_the_default() {
    for nothing in ["", "~", "null", "Null", "''", "[]", "' '"] {
        let (config, _) = from_file(format!(
            "name: {nothing}\nlog-outputs: {nothing}\nelection-timeout: {nothing}"
        ));
        assert_eq!(config, Config::default(), "{nothing}");
    }
    let empty = [
        "--listen-peer-urls=",
        "--data-dir=",
        "--log-level=",
        "--log-format=",
        "--initial-cluster=",
    ];
    assert_eq!(serve(&empty, &[("ETCD_NAME", " \r")]).0, Config::default());
}

#[test]
fn numbers_durations_and_booleans_mean_the_same_as_in_etcd() {
    for (flag, file) in [
        ("1000", "1000"),
        ("0x3e8", "0x3e8"),
        ("01750", "01750"),
        ("1_000", "1e3"),
        ("+1000", "1000.0"),
    ] {
        let (by_flag, _) = serve(&["--election-timeout", flag], &[]);
        let (by_variable, _) = serve(&[], &[("ETCD_ELECTION_TIMEOUT", flag)]);
        let (by_file, _) = from_file(format!("election-timeout: {file}"));
        for config in [by_flag, by_variable, by_file] {
            assert_eq!(config.election_timeout, Duration::from_secs(1), "{flag} {file}");
        }
    }
    for span in ["5000000000", "5e9", "5s", "'5s'"] {
        let (config, _) = from_file(format!("grpc-keepalive-interval: {span}"));
        assert_eq!(config.grpc_keepalive_interval, Some(Duration::from_secs(5)), "{span}");
    }
    for boolean in ["yes", "On", "true", "TRUE", "'true'", "1", "y"] {
        assert!(
            from_file(format!("socket-reuse-port: {boolean}")).0.socket_reuse_port,
            "{boolean}"
        );
    }
}

#[test]
fn zero_means_the_same_as_in_etcd() {
    let default = Config::default();
    for (flags, expected) in [
        (["--watch-progress-notify-interval=0", "--snapshot-count=0"], default.clone()),
        (["--watch-progress-notify-interval=-1s", "--snapshot-catchup-entries=0"], default.clone()),
        (["--max-concurrent-streams=0", "--grpc-keepalive-min-time=-5s"], default.clone()),
        (
            ["--max-learners=0", "--max-txn-ops=0"],
            Config { max_learners: 0, max_txn_ops: 0, ..default.clone() },
        ),
    ] {
        assert_eq!(serve(&flags, &[]).0, expected, "{flags:?}");
    }
    for off in [
        "--grpc-keepalive-interval=0",
        "--grpc-keepalive-timeout=0",
        "--grpc-keepalive-timeout=-1s",
    ] {
        assert_eq!(serve(&[off], &[]).0.grpc_keepalive_interval, None, "{off}");
    }
}

#[test]
fn space_around_values_is_removed_in_flags_variables_and_files() {
    let expected = |config: &Config| {
        assert_eq!(
            (config.name.as_str(), config.initial_cluster_token.as_str()),
            ("m1", "a token")
        );
        assert_eq!(config.data_dir, PathBuf::from("/my data"));
        assert_eq!(
            url::join(&config.initial_cluster["m1"]),
            "http://localhost:1,http://localhost:2"
        );
        assert_eq!(config.log.outputs, [LogOutput::Stdout, LogOutput::File("/log/a b".into())]);
        assert_eq!(config.log.level, LogLevel::Warn);
        assert_eq!(config.election_timeout, Duration::from_secs(2));
        assert!(config.rejoin);
    };
    let settings = [
        ("name", "m1"),
        ("data-dir", "/my data"),
        ("initial-cluster-token", "a token"),
        ("initial-cluster", "m1=http://localhost:1# , m1 = http://localhost:2"),
        ("initial-advertise-peer-urls", "http://localhost:2#,#http://localhost:1"),
        ("log-outputs", "stdout#,#/log/a b"),
        ("log-level", "warn"),
        ("election-timeout", "2000"),
        ("rejoin", "true"),
    ];
    for around in ["\r", "\r\n", " ", "\t", "\u{a0}", "\u{feff}"] {
        let values = settings
            .map(|(name, value)| (name, format!("{around}{}{around}", value.replace('#', around))));
        let variables = values.clone().map(|(name, value)| (flags::variable(name, "ETCD_"), value));
        let variables = variables.each_ref().map(|(name, value)| (name.as_str(), value.as_str()));
        expected(&serve(&[], &variables).0);
        let arguments = values.clone().map(|(name, value)| format!("--{name}={value}"));
        expected(&serve(&arguments.each_ref().map(String::as_str), &[]).0);
        let lines =
            values.map(|(name, value)| format!("{}: {}\n", name, serde_json::Value::from(value)));
        expected(&from_file(lines.concat()).0);
    }
}

#[test]
fn a_file_means_the_same_in_every_encoding_and_in_json() {
    let text = "name: m1\ndata-dir: /données\nlog-outputs:\n  - stdout\n  - /log/a,b\n";
    let (expected, _) = from_file(text);
    assert_eq!(expected.log.outputs, [LogOutput::Stdout, LogOutput::File("/log/a,b".into())]);
    let windows = text.replace('\n', "\r\n");
    let wide = |unit: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{windows}").encode_utf16().flat_map(unit).collect::<Vec<_>>()
    };
    let json =
        r#"{ "name": "m1", "data-dir": "/donn\u00e9es", "log-outputs": ["stdout", "\/log\/a,b"] }"#;
    for form in [
        windows.clone().into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        format!("\u{feff}{text}").into_bytes(),
        wide(u16::to_le_bytes),
        wide(u16::to_be_bytes),
        format!("---\n{text}...\n").into_bytes(),
        text.replace("name", "Name").into_bytes(),
        json.into(),
        json.replace(' ', "\n\t").into(),
    ] {
        assert_eq!(from_file(&form).0, expected, "{}", String::from_utf8_lossy(&form));
    }
}

#[test]
fn merged_entries_are_used_and_further_documents_are_ignored() {
    let (config, notices) =
        from_file("base: &b\n  name: b\n  data-dir: /b\n<<: *b\nname: a\n---\nname: c\n");
    assert_eq!((config.name.as_str(), config.data_dir), ("a", PathBuf::from("/b")));
    assert!(notices[1].contains("only the first is used"), "{notices:?}");
}

#[test]
fn the_last_value_of_a_repeated_key_is_used() {
    let (config, notices) = from_file("name: a\nname: b\n");
    assert_eq!(config.name, "b");
    assert!(notices[1].contains("line 2"), "{notices:?}");
}

#[test]
fn the_log_levels_of_etcd_are_accepted() {
    for (name, level) in [
        ("DEBUG", LogLevel::Debug),
        ("Info", LogLevel::Info),
        ("warn", LogLevel::Warn),
        ("WARNING", LogLevel::Warn),
        ("ERROR", LogLevel::Error),
        ("dpanic", LogLevel::Error),
        ("PANIC", LogLevel::Error),
        ("fatal", LogLevel::Error),
    ] {
        assert_eq!(serve(&["--log-level", name], &[]).0.log.level, level);
    }
}

#[test]
fn a_log_file_can_be_a_url() {
    let (config, _) = serve(&["--log-outputs=file:///log/a b"], &[]);
    assert_eq!(config.log.outputs, [LogOutput::File("/log/a b".into())]);
}

#[test]
fn socket_options_are_read_from_a_file() {
    let (config, notices) =
        from_file("socket-options:\n  reuse-port: true\n  reuse-address: yes\n");
    assert!(config.socket_reuse_port && config.socket_reuse_address);
    assert_eq!(notices.len(), 1, "{notices:?}");
}

#[test]
fn only_a_file_may_omit_the_advertised_addresses() {
    let (config, _) = from_file("listen-client-urls: http://127.0.0.1:7000");
    assert_eq!(url::join(&config.advertise_client_urls), "http://localhost:2379");
    let address = "http://127.0.0.1:7000";
    assert!(matches!(
        run(&["--listen-client-urls", address], &[]),
        Err(ConfigError::NotAdvertised)
    ));
    assert!(matches!(
        run(&[], &[("ETCD_LISTEN_CLIENT_URLS", address)]),
        Err(ConfigError::NotAdvertised)
    ));
}

#[test]
fn settings_without_effect_are_accepted() {
    let flags = [
        "--max-wals=0",
        "--initial-election-tick-advance=false",
        "--quota-backend-bytes=0",
        "--backend-batch-limit=-1",
        "--backend-batch-interval=10ms",
        "--backend-bbolt-freelist-type=array",
        "--raft-read-timeout=10s",
        "--pre-vote=false",
        "--strict-reconfig-check",
        "--logger=zap",
        "--discovery-fallback=exit",
        "--discovery-dial-timeout=1s",
        "--cors=",
        "--tls-min-version=TLS1.2",
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=0h",
        "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true,CompactHashCheck=false",
        "--experimental-enable-lease-checkpoint",
        "--enable-v2=false",
        "--proxy=off",
        "--warning-apply-duration=1s",
        "--experimental-set-member-localaddr=false",
        "--experimental-wait-cluster-ready-timeout=1s",
    ];
    assert_eq!(serve(&flags, &[]), (Config::default(), Vec::new()));
    let flags = [
        "--max-snapshots=3",
        "--v2-deprecation=gone",
        "--unsafe-no-fsync",
        "--proxy-dial-timeout=1",
        "--experimental-initial-corrupt-check=true",
        "--experimental-compaction-batch-limit=100",
        "--config=a.yml",
        "--force",
    ];
    let (config, notices) =
        serve(&flags, &[("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "5s")]);
    assert_eq!(
        config,
        Config { watch_progress_notify_interval: Duration::from_secs(5), ..Config::default() }
    );
    expect![[r#"
        flag --experimental-compaction-batch-limit is deprecated: its new name is compaction-batch-limit
        flag --config is ignored, as in etcd: use --config-file for a configuration file
        flag --force is ignored, as in etcd
        flag --max-snapshots has no effect: --max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.
        flag --v2-deprecation has no effect: --v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.
        flag --unsafe-no-fsync has no effect: conclave syncs every write
        flag --proxy-dial-timeout has no effect: etcd has removed the v2 proxy
        flag --experimental-initial-corrupt-check has no effect: conclave always checks the data that it reads
        environment variable ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL is deprecated: its new name is watch-progress-notify-interval"#]]
    .assert_eq(&notices.join("\n"));
}

#[test]
fn variables_and_keys_that_etcd_ignores_do_not_prevent_a_start() {
    let (config, notices) = serve(&[], &[("ETCD_ENABLE_V2", "true"), ("ETCD_PROXY", "on")]);
    assert_eq!((config, notices.len()), (Config::default(), 2));
    assert!(notices[0].starts_with("ignored: environment variable ETCD_"), "{notices:?}");
    let (config, notices) =
        from_file("enable-v2: true\nproxy-read-timeout: soon\nv2-deprecation: not-yet");
    assert_eq!((config, notices.len()), (Config::default(), 4), "{notices:?}");
}

#[test]
fn invalid_flags_and_variables_are_ignored_with_a_configuration_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "name: default").unwrap();
    let path = file.path().to_str().unwrap();
    for (arguments, variables) in [
        (vec!["--cert-file=a.pem", "--config-file", path], vec![]),
        (
            vec!["--election-timeout=1"],
            vec![("ETCD_CONFIG_FILE", path), ("ETCD_CERT_FILE", "a.pem")],
        ),
    ] {
        assert_eq!(serve(&arguments, &variables).0, Config::default());
    }
}

#[test]
fn a_data_directory_that_an_earlier_release_named_differently_is_found() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
    let (clean, former) = (path("data"), path("data\r"));
    let data_dir = |given: &str| serve(&[], &[("ETCD_DATA_DIR", given)]);
    assert_eq!(data_dir(&former).0.data_dir, PathBuf::from(&clean), "there is no data yet");
    std::fs::create_dir(&former).unwrap();
    let (config, notices) = data_dir(&former);
    assert_eq!((config.data_dir, notices.len()), (PathBuf::from(&former), 1), "{notices:?}");
    std::fs::create_dir(&clean).unwrap();
    assert_eq!(data_dir(&former).0.data_dir, PathBuf::from(&clean));
}

#[test]
fn a_start_with_a_differently_named_data_directory_is_not_the_first_start() {
    let root = tempfile::tempdir().unwrap();
    let former = root.path().join("data\r");
    std::fs::create_dir(&former).unwrap();
    std::fs::write(former.join("IDENTITY"), "{}").unwrap();
    for members in ["other=http://127.0.0.1:2380", "malformed"] {
        let variables =
            [("ETCD_DATA_DIR", former.to_str().unwrap()), ("ETCD_INITIAL_CLUSTER", members)];
        let (config, notices) = serve(&[], &variables);
        assert_eq!((&config.data_dir, notices.len()), (&former, 1), "{notices:?}");
    }
    let data_dir = format!("--data-dir={}", root.path().join("later").display());
    let flags = [&*data_dir, "--discovery-endpoints=http://127.0.0.1:1", "--discovery-token=t"];
    assert!(matches!(run(&flags, &[]), Err(ConfigError::NotServed { .. })));
    std::fs::rename(&former, root.path().join("later")).unwrap();
    serve(&flags, &[]);
}

#[test]
fn the_old_name_of_max_learners_is_accepted_as_flag_variable_and_file_key() {
    let expected = Config { max_learners: 3, ..Config::default() };
    for (config, notices) in [
        serve(&["--experimental-max-learners=3"], &[]),
        serve(&[], &[("ETCD_EXPERIMENTAL_MAX_LEARNERS", "3")]),
        from_file("experimental-max-learners: 3"),
    ] {
        assert_eq!(config, expected);
        assert!(
            notices.iter().any(|notice| notice.ends_with("its new name is max-learners")),
            "{notices:?}"
        );
    }
}

#[cfg(unix)]
#[test]
fn a_path_that_is_not_unicode_is_refused() {
    use std::os::unix::ffi::OsStringExt;
    let argument = OsString::from_vec(b"--data-dir=/d\xff".to_vec());
    assert!(matches!(parse([argument], []), Err(ConfigError::NotUnicode(_))));
}

#[test]
fn origins_and_hosts_are_lists() {
    let flags = ["--cors=https://a.example, http://b:1", "--host-whitelist=a,::1"];
    let (config, _) = serve(&flags, &[("ETCD_ENABLE_GRPC_GATEWAY", "false")]);
    assert_eq!(config.cors, ["https://a.example", "http://b:1"]);
    assert_eq!(config.host_whitelist, ["a", "::1"]);
    assert!(!config.enable_grpc_gateway);
    let (config, _) = from_file("cors: 'https://a.example,*'\nhost-whitelist: '*'\n");
    assert_eq!(config, Config::default());
    for bad in ["a.example", "ftp://a", "https://", "https://a/b"] {
        let refused = run(&["--cors", bad], &[]);
        assert!(matches!(refused, Err(ConfigError::InvalidValue { .. })), "{bad}");
    }
}

#[test]
fn the_tokens_of_users() {
    let of = |flags: &[&str]| serve(flags, &[]).0;
    let config = of(&["--auth-token=", "--bcrypt-cost=4", "--auth-token-ttl=0"]);
    assert_eq!((config.auth_tokens, config.bcrypt_cost), (AuthTokens::None, 4));
    assert_eq!(config.auth_token_ttl, Duration::from_secs(300), "zero means the default");
    assert_eq!(of(&["--auth-token=simple,ttl=5m"]).auth_tokens, AuthTokens::Simple);
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../tokens/testdata/jwt/rsa-pkcs8.key");
    let jwt = |options: &str| format!("--auth-token=jwt,priv-key={key},{options}");
    let tokens = of(&[&jwt("sign-method=RS256,other=1")]).auth_tokens;
    assert!(matches!(&tokens, AuthTokens::Jwt(_)));
    assert_eq!(of(&[&jwt("ttl=5m,sign-method=RS256")]).auth_tokens, tokens);
    assert_ne!(of(&[&jwt("ttl=6m,sign-method=RS256")]).auth_tokens, tokens);
    let spaced = format!("jwt\r, sign-method = RS256 ,\u{feff}priv-key= {key}\t, ttl =5m,");
    assert_eq!(of(&["--auth-token", &spaced]).auth_tokens, tokens);
    let line = format!("auth-token: {}", serde_json::Value::from(spaced));
    assert_eq!(from_file(line).0.auth_tokens, tokens);
    errors(
        &[
            &["--auth-token=token"],
            &["--auth-token=jwt"],
            &["--auth-token=jwt,sign-method"],
            &["--auth-token=jwt,sign-method=RS256,sign-method=RS256"],
            &["--auth-token=jwt,sign-method=RS256,ttl=soon"],
            &["--auth-token=jwt,sign-method=RS256,priv-key=/nowhere/key"],
        ],
        expect![[r#"
            2: invalid value "token" for flag -auth-token: expected simple, or jwt with options
            2: invalid value "jwt" for flag -auth-token: sign-method must be RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384 or HS512
            2: invalid value "jwt,sign-method" for flag -auth-token: "sign-method" must be given once, as name=value
            2: invalid value "jwt,sign-method=RS256,sign-method=RS256" for flag -auth-token: "sign-method=RS256" must be given once, as name=value
            2: invalid value "jwt,sign-method=RS256,ttl=soon" for flag -auth-token: ttl must be a duration such as 5m
            2: invalid value "jwt,sign-method=RS256,priv-key=/nowhere/key" for flag -auth-token: cannot read /nowhere/key: No such file or directory (os error 2)
        "#]],
    );
}
