//! Logs refused connections. If a client retries constantly, the log gets one line a minute for
//! each reason, not thousands.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two log lines with the same address and reason.
const QUIET: Duration = Duration::from_secs(60);
/// Maximum number of log lines within [`QUIET`]. This number also limits the size of the map
/// `logged`.
const LINES_MAX: usize = 256;

/// Remembers when each reason was last logged.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<Lines>);

#[derive(Debug, Default)]
struct Lines {
    /// The time of the last log line for each address and reason.
    logged: BTreeMap<(Option<IpAddr>, String), Instant>,
    /// Number of refusals that were not logged since the last log line.
    left_out: u64,
}

impl Refusals {
    /// Decides about a line that the caller writes. Returns `None` if the line must be left out,
    /// and otherwise the number of lines that were left out before it.
    pub fn admit(&self, from: Option<SocketAddr>, reason: &str) -> Option<u64> {
        // Only the IP address identifies the other side, because the port changes with each
        // attempt.
        self.0.lock().admit(from.map(|from| from.ip()), reason, Instant::now())
    }

    /// Logs a refused connection, with the same text as etcd. `whose` is "client" or "peer". A
    /// connection to a Unix socket has no address.
    pub fn log(&self, whose: &str, from: Option<SocketAddr>, error: &str) {
        if let Some(left_out) = self.admit(from, error) {
            let from = from.map_or("a unix socket".to_owned(), |from| from.to_string());
            tracing::warn!(
                "remote-addr" = from,
                error,
                left_out,
                "rejected connection on {whose} endpoint"
            );
        }
    }
}

impl Lines {
    /// Returns `None` if the line must be left out. If the line can be logged, returns how many
    /// lines were left out before it.
    fn admit(&mut self, from: Option<IpAddr>, reason: &str, now: Instant) -> Option<u64> {
        let line = (from, reason.to_owned());
        if self.logged.len() >= LINES_MAX {
            self.logged.retain(|_, at| now - *at < QUIET);
        }
        let is_quiet = match self.logged.get(&line) {
            Some(at) => now - *at < QUIET,
            None => self.logged.len() >= LINES_MAX,
        };
        if is_quiet {
            self.left_out += 1;
            return None;
        }
        self.logged.insert(line, now);
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_a_line_for_each_reason_and_minute() {
        let (mut lines, now) = (Lines::default(), Instant::now());
        let [one, other] = [1, 2].map(|last| Some(IpAddr::from([10, 0, 0, last])));
        assert_eq!(lines.admit(one, "expired", now), Some(0));
        assert_eq!(lines.admit(one, "expired", now), None);
        assert_eq!(lines.admit(other, "expired", now), Some(1));
        assert_eq!(lines.admit(one, "revoked", now), Some(0));
        assert_eq!(lines.admit(one, "expired", now + QUIET), Some(0));
    }

    #[test]
    fn a_flood_of_reasons_fills_neither_the_log_nor_the_memory() {
        let (mut lines, now) = (Lines::default(), Instant::now());
        let admitted = (0..10 * LINES_MAX)
            .filter(|reason| lines.admit(None, &reason.to_string(), now).is_some())
            .count();
        assert_eq!((admitted, lines.logged.len()), (LINES_MAX, LINES_MAX));
        assert_eq!(lines.admit(None, "new", now + QUIET), Some(9 * LINES_MAX as u64));
    }
}
