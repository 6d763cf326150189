//! Notices an empty `conclave.env`, for example after a failed copy. systemd and `start.sh` read
//! this file for the node, which would then found a cluster of its own, without TLS.

use std::fs;

use conclave_platform::text::{self, Alphabet};

use super::error::{ConfigError, Source};
use super::settings::Settings;

/// The data directory in the systemd unit.
const DATA_OF_SERVICE: &str = "/var/lib/conclave/data";

pub(super) fn check(settings: &Settings) -> Result<(), ConfigError> {
    if settings.describes_node() {
        return Ok(());
    }
    // The unit and the script set only this variable themselves.
    let file = match settings.value("data-dir") {
        (DATA_OF_SERVICE, Source::Variable(_)) => "/etc/conclave/conclave.env",
        (_, Source::Variable(_)) => "./conclave.env",
        _ => return Ok(()),
    };
    let is_setting = |line: &str| line.contains('=') && !line.trim().starts_with(['#', ';']);
    let Ok(bytes) = fs::read(file) else { return Ok(()) };
    let text = text::decode(&bytes, Alphabet::Ascii).unwrap_or_default();
    // systemd and the shell cannot read UTF-16, whose ASCII has zeros.
    if bytes.contains(&0) || !text.lines().any(is_setting) {
        return Err(ConfigError::NoSettings(file));
    }
    Ok(())
}
