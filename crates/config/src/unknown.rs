//! Refuses the unknown settings that may be misspelled. A node that ignored one of them could run
//! without TLS, without back-ups, or without encryption.
//!
//! Only Conclave reads the variables `CONCLAVE_…`, so it refuses all unknown ones. etcd ignores
//! unknown variables and keys, and its images and scripts rely on that. So these are refused only
//! if they resemble a setting that protects the data.

use super::error::ConfigError;
use super::flags::{self, FLAGS, Group};
use super::values::clean;

const OWN: &str = "CONCLAVE_";
const ETCD: &str = "ETCD_";
const RECIPIENT: &str = "archive-recipient";

/// The variables of the tests and of `cargo xtask`, which the nodes inherit. A name that ends with
/// a hyphen stands for all names that begin with it.
const OF_TOOLS: [&str; 12] = [
    "bin",
    "keep",
    "log",
    "mutant",
    "power-cut-rounds",
    "real-time",
    "rounds",
    "seed",
    "soak-",
    "test-",
    "transfers-",
    "version",
];

/// Checks the name of a node's environment variable.
///
/// # Errors
/// If the node would ignore the variable, although it is probably meant as a setting.
pub fn check_variable(name: &str, value: &str) -> Result<(), ConfigError> {
    let as_flag = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let refuse = |meant: Option<&str>, prefix| {
        let meant = meant.map(|flag| flags::variable(flag, prefix));
        Err(refusal(&format!("environment variable {name}"), meant.as_deref()))
    };
    if clean(value).is_empty() {
        return Ok(());
    }
    let Some(prefix) = [OWN, ETCD].into_iter().find(|prefix| name.starts_with(prefix)) else {
        let whole = as_flag(name);
        let is_meant = |flag: &&str| is_near(&whole, &format!("conclave-{flag}"));
        return protections().find(is_meant).map_or(Ok(()), |flag| refuse(Some(flag), OWN));
    };
    let flag = as_flag(&name[prefix.len()..]);
    if flags::find_any(&flag).is_some() && flags::variable(&flag, prefix) == name
        || is_of_service(&flag)
    {
        return Ok(());
    }
    match protection_meant(&flag, value) {
        Some(meant) => refuse(Some(meant), prefix),
        None if prefix == ETCD || is_of_tools(&flag) => Ok(()),
        None => refuse(flags::nearest_of(&flag, FLAGS.iter().map(|flag| flag.name)), prefix),
    }
}

/// The protecting flag that an unknown setting probably means.
pub(super) fn protection_meant(name: &str, value: &str) -> Option<&'static str> {
    if name.contains("recipient") || clean(value).starts_with("age1") {
        return Some(RECIPIENT);
    }
    flags::nearest_of(name, protections().filter(|flag| is_near(name, flag)))
}

/// Like [`protection_meant`], for a key of the configuration file. Other programs keep no keys of
/// their own there.
pub(super) fn key_meant(key: &str, value: &str) -> Option<&'static str> {
    protection_meant(&key.replace('_', "-"), value)
        .or(key.starts_with("archive").then_some(RECIPIENT))
        .or(key.starts_with("backup").then_some("backup-dir"))
}

/// Whether two names differ by at most one typing error, or by two if they are long.
pub(super) fn is_near(name: &str, known: &str) -> bool {
    let distance_max = (known.len() / 8).clamp(1, 2);
    name.len().abs_diff(known.len()) <= distance_max
        && strsim::osa_distance(name, known) <= distance_max
}

/// Whether a flag configures the archive or the back-ups, which etcd does not have.
pub(super) fn is_of_copies(flag: &str) -> bool {
    flag.starts_with("archive-") || flag.starts_with("backup-")
}

pub(super) fn refusal(setting: &str, meant: Option<&str>) -> ConfigError {
    ConfigError::UnknownSetting { setting: setting.to_owned(), meant: meant.map(str::to_owned) }
}

fn protections() -> impl Iterator<Item = &'static str> {
    let all = FLAGS.iter();
    all.filter(|flag| {
        matches!(flag.group, Group::Security | Group::Auth) || is_of_copies(flag.name)
    })
    .map(|flag| flag.name)
}

/// Kubernetes sets such variables for each Service of the namespace.
fn is_of_service(name: &str) -> bool {
    let name = format!("-{name}-");
    name.ends_with("-service-host-") || name.contains("-port-")
}

fn is_of_tools(name: &str) -> bool {
    let covers = |known: &&str| name == *known || known.ends_with('-') && name.starts_with(known);
    name.ends_with("released-bin") || OF_TOOLS.iter().any(covers)
}
