//! Notices an empty `conclave.env`, for example after a failed copy. systemd and `start.sh` read
//! this file for the node, which would then found a cluster of its own, without TLS.

use std::fs;

use super::error::{ConfigError, Source};
use super::settings::Settings;
use super::values::clean;

/// The data directory in the systemd unit.
const DATA_OF_SERVICE: &str = "/var/lib/conclave/data";

pub(super) fn check(settings: &Settings) -> Result<(), ConfigError> {
    if ["name", "listen-client-urls"].iter().any(|flag| settings.is_set(flag)) {
        return Ok(());
    }
    // The unit and the script set only this variable themselves.
    let file = match settings.value("data-dir") {
        (DATA_OF_SERVICE, Source::Variable(_)) => "/etc/conclave/conclave.env",
        (_, Source::Variable(_)) => "./conclave.env",
        _ => return Ok(()),
    };
    let is_setting = |line: &str| line.contains('=') && !clean(line).starts_with(['#', ';']);
    if fs::read_to_string(file).is_ok_and(|text| !text.lines().any(is_setting)) {
        return Err(ConfigError::NoSettings(file));
    }
    Ok(())
}
