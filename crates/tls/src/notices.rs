//! Keeps repeated lines out of the log. A server and a client often use the same certificate files,
//! so both would log the same problems.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two equal lines in the log.
const QUIET: Duration = Duration::from_secs(60);
/// Maximum number of logged lines to remember. At this limit, all lines are forgotten, so a line
/// can be repeated before [`QUIET`] has passed.
const LINES_MAX: usize = 256;

static LOGGED: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Returns true if the caller must log this line, and false if the line was already logged within
/// the last minute.
pub(crate) fn is_new(line: &str) -> bool {
    let mut logged = LOGGED.lock();
    if logged.get(line).is_some_and(|at| at.elapsed() < QUIET) {
        return false;
    }
    if logged.len() >= LINES_MAX {
        logged.clear();
    }
    logged.insert(line.to_owned(), Instant::now());
    true
}
