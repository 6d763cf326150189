//! Reads the settings that keep a member's data healthy: quota, automatic compaction and back-ups.

use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::flags::parse_duration;
use super::settings::Settings;
use super::values::parse_number;
use super::{Config, assemble};

/// Minimum time between back-ups.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Minimum time between two comparisons of the members' data.
const HASH_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum period for which automatic compaction keeps the history. The value equals the maximum of
/// Go's `time.Duration`.
const RETENTION_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// The maximum size of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    /// The default limit of 2 GiB, used if the operator has set no limit. It does not apply if the
    /// data already exceeded 2 GiB when the member started.
    Default,
    /// A maximum in bytes, greater than zero.
    Bytes(u64),
    /// No maximum other than the size of the disk.
    Unlimited,
}

/// The default quota, as in etcd.
const DEFAULT_BYTES: u64 = 2 << 30;

impl Quota {
    /// The limit in bytes, or `None` if the store has no limit.
    pub fn bytes(self) -> Option<u64> {
        match self {
            Self::Default => Some(default_bytes()),
            Self::Bytes(bytes) => Some(bytes),
            Self::Unlimited => None,
        }
    }

    /// The limit in bytes. As in etcd, −1 means that the store has no limit.
    pub fn shown_bytes(self) -> i64 {
        self.bytes().map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
    }
}

/// The default quota. With the feature `testing`, the environment variable
/// `CONCLAVE_TEST_QUOTA_BYTES` replaces it, so that a test can exceed it with little data.
fn default_bytes() -> u64 {
    #[cfg(feature = "testing")]
    if let Some(bytes) =
        std::env::var("CONCLAVE_TEST_QUOTA_BYTES").ok().and_then(|text| text.parse().ok())
    {
        return bytes;
    }
    DEFAULT_BYTES
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// All revisions that are at most this old. The duration is greater than zero.
    Periodic(Duration),
    /// A fixed number of the newest revisions. The number is greater than zero.
    Revisions(i64),
}

/// Back-ups that the member makes by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The directory for the files. This directory is outside the data directory.
    pub dir: PathBuf,
    /// Time between two back-ups. At least 1 s.
    pub interval: Duration,
    /// Number of files to keep, at least 1. If there are more files, the member deletes the oldest
    /// one.
    pub keep: u32,
}

impl Backup {
    /// The time that the kept files of a busy store cover.
    #[must_use]
    pub fn retention(&self) -> Duration {
        self.interval.saturating_mul(self.keep)
    }
}

/// Reads the quota. As in etcd, zero means the default, and negative numbers mean no quota.
pub(super) fn quota(settings: &Settings) -> Result<Quota, ConfigError> {
    let flag = "quota-backend-bytes";
    let bytes = parse_number(settings.value(flag).0).and_then(|bytes| i64::try_from(bytes).ok());
    match bytes {
        None => Err(assemble::invalid(settings, flag, "the number is out of range")),
        Some(0) => Ok(Quota::Default),
        Some(bytes) => Ok(u64::try_from(bytes).map_or(Quota::Unlimited, Quota::Bytes)),
    }
}

/// Reads how much history automatic compaction keeps. As in etcd, zero turns compaction off. In the
/// mode `periodic`, a number without a unit means hours.
///
/// Unlike etcd, conclave refuses a duration such as `1h` in the mode `revision`. etcd uses the
/// duration's nanoseconds as the number of revisions, which is not useful.
pub(super) fn auto_compaction(settings: &Settings) -> Result<Option<AutoCompaction>, ConfigError> {
    let flag = "auto-compaction-retention";
    let invalid = |expected| assemble::invalid(settings, flag, expected);
    let text = match settings.value(flag).0 {
        "" => "0",
        text => text,
    };
    // etcd reads this number with Go's `Atoi`, which always reads decimal numbers. So `010` means
    // 10.
    let plain = text.parse().ok().filter(|number: &i64| *number >= 0);
    let duration = parse_duration(text).filter(|_| !text.starts_with('-'));
    if plain == Some(0) || duration == Some(Duration::ZERO) {
        return Ok(None);
    }
    if settings.value("auto-compaction-mode").0 == "revision" {
        let expected = "expected a number of revisions, because --auto-compaction-mode is revision";
        return match plain {
            Some(revisions) => Ok(Some(AutoCompaction::Revisions(revisions))),
            None => Err(invalid(expected)),
        };
    }
    let hours = plain.map(|hours| Duration::from_secs(hours.unsigned_abs().saturating_mul(3600)));
    match hours.or(duration) {
        Some(period) if period <= RETENTION_MAX => Ok(Some(AutoCompaction::Periodic(period))),
        Some(_) => Err(invalid("the time is too long")),
        None => Err(invalid("expected a number of hours, or a duration such as 30m")),
    }
}

/// Reads the time between two comparisons of the members' data. As in etcd, zero turns the
/// comparisons off.
pub(super) fn corrupt_check_time(settings: &Settings) -> Option<Duration> {
    let interval = parse_duration(settings.value("corrupt-check-time").0).unwrap_or_default();
    (!interval.is_zero()).then_some(interval.max(HASH_CHECK_INTERVAL_MIN))
}

/// Reads the settings of back-ups. Without a directory, the member makes no back-ups.
pub(super) fn backup(settings: &Settings) -> Result<Option<Backup>, ConfigError> {
    let dir = settings.value("backup-dir").0;
    if dir.is_empty() {
        let alone =
            ["backup-interval", "backup-keep"].into_iter().find(|name| settings.is_set(name));
        return match alone {
            Some(given) => Err(ConfigError::Unpaired { given, missing: "backup-dir" }),
            None => Ok(None),
        };
    }
    Ok(Some(Backup {
        dir: PathBuf::from(dir),
        interval: parse_duration(settings.value("backup-interval").0).unwrap_or_default(),
        keep: assemble::bounded(settings, "backup-keep", 1, u32::MAX.into())?,
    }))
}

pub(super) fn validate(config: &Config) -> Result<(), ConfigError> {
    let Some(backup) = &config.backup else { return Ok(()) };
    if backup.interval < INTERVAL_MIN {
        return Err(ConfigError::BackupInterval(backup.interval));
    }
    if backup.keep == 0 {
        let (least, most) = (1, u32::MAX.into());
        return Err(ConfigError::OutOfBounds { flag: "backup-keep", least, most, value: 0 });
    }
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
    if absolute(&backup.dir).starts_with(absolute(&config.data_dir)) {
        return Err(ConfigError::BackupInDataDir(backup.dir.clone()));
    }
    Ok(())
}
