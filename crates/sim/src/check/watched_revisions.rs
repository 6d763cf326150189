//! Checks watches that cover all keys of a store. Each watch gets every revision exactly once and
//! in order, even if it moves to another node. All watches get the same changes.

use std::collections::BTreeMap;

use conclave_consensus::GroupId;

use super::Violation;

/// For each revision that any watch has received, a hash of its changes.
#[derive(Clone, Debug, Default)]
pub struct WatchedRevisions {
    seen: BTreeMap<(GroupId, i64), u64>,
}

impl WatchedRevisions {
    /// Checks the changes of one revision that a watch of `store` has received. `expected` is the
    /// revision that this watch must receive next: its previous revision plus one.
    ///
    /// # Errors
    /// If the watch has missed or repeated a revision, or if another watch got different changes
    /// for the same revision.
    pub fn received(
        &mut self,
        store: GroupId,
        expected: i64,
        revision: i64,
        hash: u64,
    ) -> Result<(), Violation> {
        if revision != expected {
            let what = format!("store {store}: revision {revision} follows {}", expected - 1);
            return Err(Violation::new("watch reliability", what));
        }
        if *self.seen.entry((store, revision)).or_insert(hash) != hash {
            let what = format!("store {store}: two watches got different changes of {revision}");
            return Err(Violation::new("watch agreement", what));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_missing_repeated_and_different_revisions() {
        let (mut seen, store) = (WatchedRevisions::default(), GroupId(16));
        assert!(seen.received(store, 2, 2, 7).is_ok() && seen.received(store, 3, 3, 8).is_ok());
        assert!(seen.received(store, 4, 5, 9).is_err(), "revision 4 is missing");
        assert!(seen.received(store, 4, 3, 8).is_err(), "revision 3 is repeated");
        assert!(seen.received(store, 2, 2, 7).is_ok(), "another watch");
        assert!(seen.received(store, 3, 3, 7).is_err(), "the first watch got 8");
        assert!(seen.received(GroupId(17), 3, 3, 7).is_ok(), "another store");
    }
}
