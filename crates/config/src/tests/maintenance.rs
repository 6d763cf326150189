//! Tests the settings for quota, compaction and back-ups, and for the comparison of the members'
//! data.

use super::*;

/// Returns the configuration with one flag. Also checks that the same value in a configuration file
/// has the same meaning.
fn with(flag: &str, value: &str) -> Config {
    let (config, notices) = serve(&[&format!("--{flag}={value}")], &[]);
    assert_eq!(notices, [""; 0]);
    match with_file(format!("{flag}: {value}")) {
        Ok(Invocation::Serve { config: by_file, .. }) => assert_eq!(*by_file, config, "{value}"),
        other => panic!("{other:?}"),
    }
    config
}

#[test]
fn a_quota_of_zero_is_the_default_and_a_negative_one_is_no_quota() {
    for (value, quota) in [
        ("0", Quota::Default),
        ("-1", Quota::Unlimited),
        ("8589934592", Quota::Bytes(8 << 30)),
        ("0x100000", Quota::Bytes(1 << 20)),
    ] {
        assert_eq!(with("quota-backend-bytes", value).quota, quota, "{value}");
    }
    let [short, long] = ["1GiB", "1073741824"].map(|size| with("quota-backend-bytes", size).quota);
    assert_eq!(short, long);
    assert_eq!(Config::default().quota, Quota::Default);
}

#[test]
fn automatic_compaction_keeps_hours_or_a_duration_or_revisions() {
    let hour = Duration::from_secs(3600);
    for (retention, kept) in [
        ("0", None),
        ("0h", None),
        ("1", Some(hour)),
        ("010", Some(10 * hour)),
        ("72h", Some(72 * hour)),
        ("1h30m", Some(hour * 3 / 2)),
        ("500ms", Some(hour / 7200)),
    ] {
        let expected = kept.map(AutoCompaction::Periodic);
        assert_eq!(with("auto-compaction-retention", retention).auto_compaction, expected);
    }
    for (retention, kept) in [("0", None), ("1000", Some(AutoCompaction::Revisions(1000)))] {
        let retention = format!("--auto-compaction-retention={retention}");
        let (config, _) = serve(&["--auto-compaction-mode=revision", &retention], &[]);
        assert_eq!(config.auto_compaction, kept);
    }
    assert_eq!(serve(&["--auto-compaction-mode=revision"], &[]).0, Config::default());
}

#[test]
fn members_compare_their_data_unless_the_interval_is_zero() {
    assert_eq!(Config::default().corrupt_check_time, Some(Duration::from_secs(4 * 3600)));
    for (value, seconds) in [("0", None), ("0s", None), ("90m", Some(5400)), ("1ns", Some(1))] {
        let interval = with("corrupt-check-time", value).corrupt_check_time;
        assert_eq!(interval, seconds.map(Duration::from_secs), "{value}");
    }
}

#[test]
fn a_directory_turns_back_ups_on() {
    let backup = |arguments: &[&str]| serve(arguments, &[]).0.backup;
    let every_hour = Backup { dir: "/b".into(), interval: Duration::from_secs(3600), keep: 24 };
    assert_eq!(backup(&[]), None);
    assert_eq!(backup(&["--backup-dir=/b"]), Some(every_hour));
    assert_eq!(
        backup(&["--backup-dir=/b", "--backup-interval=12h", "--backup-keep=5"]),
        Some(Backup { dir: "/b".into(), interval: Duration::from_secs(43_200), keep: 5 })
    );
}

#[test]
fn slow_requests_are_logged_after_300_ms_or_another_time() {
    let limit = |value| with("warning-unary-request-duration", value);
    assert_eq!(limit("0"), Config::default());
    assert_eq!(limit("0").warning_unary_request_duration, Duration::from_millis(300));
    assert_eq!(limit("1us").warning_unary_request_duration, Duration::from_micros(1));
}

#[test]
fn settings_that_would_keep_nothing_or_too_much_are_refused() {
    errors(
        &[
            &["--quota-backend-bytes=9223372036854775808"],
            &["--quota-backend-bytes=2X"],
            &["--auto-compaction-retention=1w"],
            &["--auto-compaction-retention=-1h"],
            &["--auto-compaction-retention=9999999"],
            &["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"],
            &["--backup-interval=1h"],
            &["--backup-dir=/b", "--backup-interval=0"],
            &["--backup-dir=/b", "--backup-keep=0"],
            &["--data-dir=/d", "--backup-dir=/d/backup"],
            &["--backup-dir=default.conclave"],
            &["--archive-keep=1d"],
            &["--archive-url=s3://b", "--archive-interval=500ms"],
            &["--archive-url=s3://key:secret@b"],
            &["--archive-url=file://relative"],
            &["--data-dir=/d", "--archive-url=file:///d/a"],
        ],
        expect![[r#"
            2: invalid value "9223372036854775808" for flag -quota-backend-bytes: the number is out of range
            2: invalid value "2X" for flag -quota-backend-bytes: expected a whole number
            2: invalid value "1w" for flag -auto-compaction-retention: expected a number of hours, or a duration such as 30m
            2: invalid value "-1h" for flag -auto-compaction-retention: expected a number of hours, or a duration such as 30m
            2: invalid value "9999999" for flag -auto-compaction-retention: the time is too long
            2: invalid value "1h" for flag -auto-compaction-retention: expected a number of revisions, because --auto-compaction-mode is revision
            1: --backup-interval needs --backup-dir: give both or neither
            1: --backup-interval must be at least 1s (set to 0ns)
            1: --backup-keep must be between 1 and 4294967295 (set to 0)
            1: --backup-dir /d/backup is inside the data directory: choose a directory outside it, if possible on another disk
            1: --backup-dir default.conclave is inside the data directory: choose a directory outside it, if possible on another disk
            1: --archive-keep needs --archive-url: give both or neither
            2: invalid value "500ms" for flag -archive-interval: expected a time from 1s to 36500d, such as 90s, 12h or 7d
            1: --archive-url cannot contain credentials or options: set the cloud's environment variables, such as AWS_ACCESS_KEY_ID
            1: --archive-url must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY
            1: --archive-url is inside the data directory: choose a bucket, or a directory that all members share
        "#]],
    );
}

#[test]
fn a_url_turns_the_archive_on() {
    let archive = |arguments: &[&str]| serve(arguments, &[]).0.archive;
    assert_eq!(archive(&[]), None);
    assert_eq!(archive(&["--archive-url=s3://b/p"]), Some(Archive::new("s3://b/p")));
    let own = ["--archive-url=file:///a", "--archive-interval=1s", "--archive-keep=1d12h"];
    let own = archive(&own).unwrap();
    assert_eq!((own.interval.as_secs(), own.keep.as_secs()), (1, 129_600));
    for text in ["90s", "5m", "36h", "7d"] {
        assert_eq!(format_period(parse_period(text).unwrap().as_secs()), text);
    }
    for text in ["", "7", "0", "0d", "999ms", "-1d", "1d-1h", "d", "36501d", "4294967295d"] {
        assert_eq!(parse_period(text), None, "{text}");
    }
}
