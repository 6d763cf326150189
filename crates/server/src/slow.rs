//! Logs calls that take too long.

use std::net::SocketAddr;
use std::time::Duration;

use conclave_fair::Account;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of log lines per second. If the whole node is slow, the log must not make it
/// slower.
const LINES_MAX: u32 = 10;

/// Calls that wait until another client releases a lock or resigns from an election. A long wait is
/// normal for these calls.
const WAITING: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// Finds the calls that took too long.
#[derive(Debug)]
pub(super) struct SlowCalls {
    /// Calls that take longer than this time are logged.
    limit: Duration,
    lines: Mutex<Lines>,
}

/// Counts the lines that were logged in the current second.
#[derive(Debug)]
struct Lines {
    since: Instant,
    count: u32,
    /// Number of lines that were left out since the last logged line.
    left_out: u64,
}

impl Lines {
    /// Decides whether another line can be logged in the current second. Returns `None` if the
    /// limit is reached. Otherwise, returns the number of lines that were left out since the last
    /// logged line.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if now.saturating_duration_since(self.since) >= Duration::from_secs(1) {
            (self.since, self.count) = (now, 0);
        }
        if self.count == LINES_MAX {
            self.left_out += 1;
            return None;
        }
        self.count += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

impl SlowCalls {
    /// Creates a log of the calls that take longer than `limit`.
    pub(super) fn new(limit: Duration) -> Self {
        let lines = Lines { since: Instant::now(), count: 0, left_out: 0 };
        Self { limit, lines: Mutex::new(lines) }
    }

    /// Logs a call if it took too long.
    pub(super) fn check(
        &self,
        path: &str,
        duration: Duration,
        from: Option<SocketAddr>,
        account: Option<&Account>,
    ) {
        if duration <= self.limit || WAITING.contains(&path) {
            return;
        }
        let Some(left_out) = self.lines.lock().admit(Instant::now()) else { return };
        let from = from.map_or("a member or a unix socket".to_owned(), |from| from.to_string());
        // The message and the names of the fields are the same as in etcd. The line leaves out the
        // contents of the request, because they do not belong in a log.
        tracing::warn!(
            "time spent" = ?duration,
            remote = from,
            "response type" = path,
            store = account.map(Account::name).filter(|name| !name.is_empty()),
            left_out,
            "request stats"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_has_a_limited_number_of_lines() {
        let now = Instant::now();
        let mut lines = Lines { since: now, count: 0, left_out: 0 };
        let admitted = (0..100).filter(|_| lines.admit(now).is_some()).count();
        assert_eq!(admitted, LINES_MAX as usize);
        assert_eq!(lines.admit(now + Duration::from_secs(1)), Some(100 - u64::from(LINES_MAX)));
        assert_eq!(lines.admit(now + Duration::from_secs(1)), Some(0));
    }
}
