//! Reads the settings for the rotation of log files.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::assemble::invalid;
use super::error::ConfigError;
use super::settings::Settings;
use super::values::parse_bool;

const FLAG: &str = "log-rotation-config-json";

/// When the node starts a new log file, and which old files it keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogRotation {
    /// Maximum size of a file. Default: 100 MiB.
    pub size_bytes_max: u64,
    /// Time after which an old file is deleted. Default: no limit.
    pub age_max: Option<Duration>,
    /// Maximum number of old files. Default: no limit.
    pub old_files_max: Option<usize>,
    /// Whether old files are compressed with gzip. Default: false.
    pub compress: bool,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self { size_bytes_max: 100 << 20, age_max: None, old_files_max: None, compress: false }
    }
}

/// etcd's fields. Zero selects the default. Other fields are ignored.
#[derive(Deserialize)]
struct Fields {
    maxsize: Option<u32>,
    maxage: Option<i32>,
    maxbackups: Option<i32>,
    compress: Option<bool>,
}

pub(super) fn read(settings: &Settings) -> Result<Option<LogRotation>, ConfigError> {
    if parse_bool(settings.value("enable-log-rotation").0) != Some(true) {
        return Ok(None);
    }
    // As in Go, the case of the names does not matter.
    let object = serde_json::from_str::<Map<_, _>>(&settings.value(FLAG).0.to_lowercase());
    let fields = object.and_then(|object| Fields::deserialize(Value::Object(object)));
    let fields = fields.map_err(|error| {
        let example = r#"{"maxsize": 100, "maxage": 7, "maxbackups": 3, "compress": true}"#;
        invalid(settings, FLAG, &format!("{error}: write JSON such as {example}"))
    })?;
    let limit = |number: Option<i32>| number.filter(|number| *number > 0).map(i32::unsigned_abs);
    Ok(Some(LogRotation {
        size_bytes_max: match fields.maxsize {
            None | Some(0) => LogRotation::default().size_bytes_max,
            Some(mib) => u64::from(mib) << 20,
        },
        age_max: limit(fields.maxage).map(|days| Duration::from_secs(86_400) * days),
        old_files_max: limit(fields.maxbackups).map(|files| files as usize),
        compress: fields.compress.unwrap_or_default(),
    }))
}
