//! Collects the reasons why tests were skipped. A skipped test passes, and cargo hides its output.
//! So `cargo xtask test` and `cargo xtask ci` print the reasons at the end.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use crate::workspace;

/// The start of a line with which a test says that it is skipped.
pub const MARK: &str = "skipped: ";

fn file() -> PathBuf {
    workspace::target().join("skipped-tests.txt")
}

/// Prints and saves the reason why a test is skipped.
pub fn record(reason: &str) {
    println!("{MARK}{reason}");
    save(reason);
}

/// Saves a reason for [`report`].
pub fn save(reason: &str) {
    // Write each line with a single call, because several tests can write to this file at the same
    // time.
    if let Ok(mut file) = File::options().create(true).append(true).open(file()) {
        let _ = file.write_all(format!("{reason}\n").as_bytes());
    }
}

/// The variable that a command sets for its stages, so that it can name the skipped checks of all
/// stages at its end.
pub const KEEP: &str = "XTASK_KEEP_SKIPPED";

/// Removes all stored reasons for skipped tests, unless the variable [`KEEP`] is set. Call this
/// before the tests run.
pub fn forget() {
    if std::env::var_os(KEEP).is_none() {
        let _ = fs::remove_file(file());
    }
}

/// Prints each stored reason once.
pub fn report() {
    let reasons = fs::read_to_string(file()).unwrap_or_default();
    for reason in BTreeSet::from_iter(reasons.lines()) {
        println!("{MARK}{reason}");
    }
}
