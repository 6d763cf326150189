//! Collects the groups that need the attention of this node, and wakes the tasks that wait for
//! changes.

use std::{collections::BTreeSet, mem, sync::Arc};

use conclave_across::InTransactions;
use conclave_catalog::CatalogObserver;
use conclave_consensus::GroupId;
use conclave_kv::StoreObserver;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The changes since the last call of [`next`](Changes::next).
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// The groups that have changed.
    pub(super) groups: BTreeSet<GroupId>,
    /// Whether the node must look at all groups, because it does not know which groups have
    /// changed.
    pub(super) is_all: bool,
}

/// Collects all changes that can cause work for this node. Most of them come from the thread that
/// applies log entries.
#[derive(Debug, Default)]
pub struct Changes {
    pending: Mutex<Pending>,
    wake_up: Notify,
    /// The number of changes since the start of the node. Each new value wakes the waiting tasks.
    count: watch::Sender<u64>,
    pub(super) in_transactions: Arc<InTransactions>,
}

impl Changes {
    pub(super) fn new(in_transactions: Arc<InTransactions>) -> Self {
        Self { in_transactions, ..Self::default() }
    }

    /// Reports a change of these groups.
    pub(super) fn add(&self, groups: &[GroupId]) {
        self.pending.lock().groups.extend(groups);
        self.wake_up.notify_one();
        self.count.send_modify(|count| *count += 1);
    }

    pub(super) fn add_all(&self) {
        self.pending.lock().is_all = true;
        self.add(&[]);
    }

    /// Waits for the next changes. Only one task is allowed to call this.
    pub(super) async fn next(&self) -> Pending {
        self.wake_up.notified().await;
        mem::take(&mut *self.pending.lock())
    }

    /// Calls `find` after each change until it returns a value.
    pub async fn wait_for<T>(&self, mut find: impl FnMut() -> Option<T>) -> T {
        let mut changes = self.count.subscribe();
        loop {
            if let Some(found) = find() {
                return found;
            }
            // `changed` cannot fail, because `self` contains the sender.
            let _ = changes.changed().await;
        }
    }
}

impl CatalogObserver for Changes {
    fn changed(&self, stores: &[GroupId]) {
        self.add(stores);
    }

    fn replaced(&self) {
        self.add_all();
    }

    fn checkpointed(&self) {
        // The catalog may have removed stores, and this checkpoint makes the removals durable.
        // Until now, the node had to keep a record for each of these stores whose log it had
        // destroyed. Now the node can drop these records.
        self.add_all();
    }
}

/// Reports when a store is sealed, is restored, or joins a transaction across stores. A sealed
/// store is marked as deleted in its own log.
#[derive(Debug)]
pub(super) struct SealObserver {
    pub(super) group: GroupId,
    pub(super) changes: Arc<Changes>,
}

impl StoreObserver for SealObserver {
    fn nodes_changed(&self) {}

    fn stores_changed(&self) {
        self.changes.add(&[self.group]);
    }

    fn transactions_pending(&self) {
        self.changes.in_transactions.add(self.group);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn no_change_is_lost_between_two_calls() {
        let changes = Changes::default();
        let mut waiting =
            std::pin::pin!(changes.wait_for(|| { changes.pending.lock().is_all.then_some(7) }));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        changes.add(&[GroupId(16)]);
        changes.add(&[GroupId(17)]);
        let pending = changes.next().await;
        assert_eq!(pending.groups.into_iter().collect::<Vec<_>>(), [GroupId(16), GroupId(17)]);
        assert!(changes.next().now_or_never().is_none());
        changes.replaced();
        assert_eq!(waiting.await, 7);
        assert!(changes.next().await.is_all);
    }
}
