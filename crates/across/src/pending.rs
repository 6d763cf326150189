//! Tells the recovery which stores it must watch, so that other stores cause no work.

use std::collections::BTreeSet;

use conclave_consensus::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The groups that may have an unfinished transaction across stores. A transaction is unfinished
/// while it is prepared. After its commit, it stays unfinished as long as another store may still
/// have to apply the commit.
#[derive(Debug, Default)]
pub struct InTransactions {
    groups: Mutex<BTreeSet<GroupId>>,
    begun: Notify,
}

impl InTransactions {
    /// Adds a group. Call this method when the group's state machine reports
    /// [pending transactions](conclave_kv::StoreObserver::transactions_pending), and after the start
    /// of a replica.
    pub fn add(&self, group: GroupId) {
        if self.groups.lock().insert(group) {
            self.begun.notify_one();
        }
    }

    /// Removes the groups for which `is_busy` is false, and returns the remaining groups. The lock
    /// is held during the whole call. So a concurrent `add` runs after the removal, and a group
    /// that becomes busy again is not lost.
    pub fn retain(&self, is_busy: impl Fn(GroupId) -> bool) -> Vec<GroupId> {
        let mut groups = self.groups.lock();
        groups.retain(|group| is_busy(*group));
        groups.iter().copied().collect()
    }

    /// Completes when a group was added.
    pub async fn added(&self) {
        self.begun.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_new_group_wakes_the_recovery() {
        let all = InTransactions::default();
        for group in [16, 17, 16] {
            all.add(GroupId(group));
        }
        assert!(all.added().now_or_never().is_some());
        assert_eq!(all.retain(|group| group == GroupId(17)), [GroupId(17)]);
        all.add(GroupId(17));
        assert!(all.added().now_or_never().is_none());
        all.add(GroupId(16));
        assert!(all.added().now_or_never().is_some());
    }
}
