//! Checks that a session never goes back to an older state: each read shows at least the newest
//! revision that the session has already seen at any node. So a session also sees its own writes.

use std::collections::BTreeMap;

use super::Violation;

/// Records the highest revision that each session has seen.
#[derive(Debug, Default)]
pub struct SessionReads {
    seen: BTreeMap<u32, i64>,
}

impl SessionReads {
    /// Records a revision that a session received with the answer to any operation.
    pub fn told(&mut self, session: u32, revision: i64) {
        let seen = self.seen.entry(session).or_default();
        *seen = (*seen).max(revision);
    }

    /// The lowest allowed revision in the answer to a read that this session begins now.
    #[must_use]
    pub fn floor(&self, session: u32) -> i64 {
        self.seen.get(&session).copied().unwrap_or_default()
    }

    /// Checks an answer that shows the state at `revision`. `floor` was the lowest allowed revision
    /// when the read began.
    ///
    /// # Errors
    /// If `revision` is lower than `floor`.
    pub fn answered(&self, node: u64, floor: i64, revision: i64) -> Result<(), Violation> {
        if revision >= floor {
            return Ok(());
        }
        let what = format!(
            "node {node} answered with revision {revision}, but the session had already seen \
             {floor}"
        );
        Err(Violation::new("session reads", what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_a_session_that_goes_back_but_not_on_another_session() {
        let mut check = SessionReads::default();
        check.told(1, 7);
        check.told(1, 5);
        assert!(check.answered(2, check.floor(1), 7).is_ok());
        assert!(check.answered(2, check.floor(1), 6).is_err());
        assert!(check.answered(2, check.floor(2), 6).is_ok());
    }
}
