//! Reads the settings of the archive.

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_encryption::Recipients;

use super::error::ConfigError;
use super::settings::Settings;
use super::values::parse_duration;
use super::{Config, assemble};

const DAY_SECONDS: u64 = 24 * 60 * 60;

/// What [`parse_period`] accepts, for error messages.
pub const PERIOD_EXPECTED: &str = "expected a time from 1s to 36500d, such as 90s, 12h or 7d";

/// The archive, from which each store can be restored to a chosen moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Archive {
    /// The bucket or directory. All members must name the same one.
    pub url: String,
    /// Time between two uploads of a store's changes. At least 1 s. Default: 1 min.
    pub interval: Duration,
    /// How far back a store can be restored. At least 1 s. Default: 7 days.
    pub keep: Duration,
}

impl Archive {
    /// An archive with the default interval and retention.
    pub fn new(url: impl Into<String>) -> Self {
        let [interval, keep] = [60, 7 * DAY_SECONDS].map(Duration::from_secs);
        Self { url: url.into(), interval, keep }
    }
}

/// Reads a duration in Go's notation that can begin with days, such as `1d12h`. Returns `None`
/// unless the duration is between a second and 36,500 days.
pub fn parse_period(text: &str) -> Option<Duration> {
    parse_duration(text).filter(is_period)
}

/// Writes seconds in the largest unit that represents them exactly.
pub fn format_period(seconds: u64) -> String {
    let units = [(DAY_SECONDS, 'd'), (3_600, 'h'), (60, 'm')];
    let exact = units.into_iter().find(|(size, _)| seconds > 0 && seconds.is_multiple_of(*size));
    let (size, unit) = exact.unwrap_or((1, 's'));
    format!("{}{unit}", seconds / size)
}

fn is_period(period: &Duration) -> bool {
    (1..=36_500 * DAY_SECONDS).contains(&period.as_secs())
}

pub(super) fn read(settings: &Settings) -> Result<Option<Archive>, ConfigError> {
    let (url, periods) = (settings.value("archive-url").0, ["archive-interval", "archive-keep"]);
    if url.is_empty() {
        return match periods.into_iter().find(|name| settings.is_set(name)) {
            Some(given) => Err(ConfigError::Unpaired { given, missing: "archive-url" }),
            None => Ok(None),
        };
    }
    let [interval, keep] = periods.map(|flag| {
        parse_period(settings.value(flag).0)
            .ok_or_else(|| assemble::invalid(settings, flag, PERIOD_EXPECTED))
    });
    Ok(Some(Archive { url: url.to_owned(), interval: interval?, keep: keep? }))
}

/// The error does not repeat the text, which can be a private key.
pub(super) fn recipients(text: &str) -> Result<String, ConfigError> {
    if text.is_empty() {
        return Ok(String::new());
    }
    let invalid =
        |why| ConfigError::Archive(format!("invalid value for --archive-recipient: {why}"));
    Recipients::normalize(text).map_err(invalid)
}

/// The errors never repeat the URL of a bucket, because a wrong URL can contain a secret.
pub(super) fn validate(config: &Config) -> Result<(), ConfigError> {
    if !recipients(&config.archive_recipients)?.is_empty()
        && config.archive.is_none()
        && config.backup.is_none()
    {
        let why = "--archive-recipient needs --archive-url or --backup-dir";
        return Err(ConfigError::Archive(why.to_owned()));
    }
    let Some(archive) = &config.archive else { return Ok(()) };
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| PathBuf::from(path));
    let reason = match archive.url.split_once("://") {
        _ if ![archive.interval, archive.keep].iter().all(is_period) => {
            "--archive-interval and --archive-keep must be between 1s and 36500d"
        }
        Some(("file", path)) if Path::new(path).starts_with(absolute(&config.data_dir)) => {
            "--archive-url is inside the data directory: choose a bucket, or a directory that all \
             members share"
        }
        Some(("file", path)) if path.starts_with('/') => return Ok(()),
        Some(("s3" | "gs" | "az", rest)) if rest.contains(['@', '?']) => {
            "--archive-url cannot contain credentials or options: set the cloud's environment \
             variables, such as AWS_ACCESS_KEY_ID"
        }
        Some(("s3" | "gs" | "az", rest)) if rest.starts_with(char::is_alphanumeric) => {
            return Ok(());
        }
        _ => {
            "--archive-url must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX \
             or file:///DIRECTORY"
        }
    };
    Err(ConfigError::Archive(reason.to_owned()))
}
