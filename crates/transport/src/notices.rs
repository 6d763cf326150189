//! Limits the rate of log messages, so that a faulty peer cannot fill the log. Each kind of message
//! appears at most once per interval. Each logged message says how many messages were omitted
//! before it.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum time between two log messages of the same kind.
const QUIET: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Notices {
    told: Mutex<BTreeMap<&'static str, (Instant, u64)>>,
}

impl Notices {
    /// Returns `None` if a message of this kind must not be logged now. If it can be logged,
    /// returns how many messages of this kind were omitted since the last logged message.
    pub(crate) fn admit(&self, kind: &'static str) -> Option<u64> {
        let now = Instant::now();
        let mut told = self.told.lock();
        match told.get_mut(kind) {
            Some((last, left_out)) if now.duration_since(*last) < QUIET => {
                *left_out += 1;
                None
            }
            Some((last, left_out)) => {
                *last = now;
                Some(std::mem::take(left_out))
            }
            None => {
                told.insert(kind, (now, 0));
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_message_appears_once_per_interval() {
        let notices = Notices::default();
        assert_eq!(notices.admit("a"), Some(0));
        assert_eq!(notices.admit("a"), None);
        assert_eq!(notices.admit("b"), Some(0));
    }
}
