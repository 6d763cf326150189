//! Checks whether the data of a deleted store can be removed, and removes it when an operator asks
//! for this. Without such a request, the catalog's leader removes the data
//! [later](super::deletions).

use std::time::Duration;

use conclave_backend::StoreError;
use conclave_catalog::{Command, Node, Refusal, State, Store};
use conclave_consensus::GroupId;
use tokio::time::timeout;

use super::{
    NodeStores,
    members::{is_gone, is_lost},
    requests::Purpose,
};

/// Maximum time to wait for a deleted store to say whether it still takes part in a transaction.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The state of a deleted store's transactions across stores. A transaction is unfinished while the
/// store waits for the decision to commit or abort. It is also unfinished while another store needs
/// the decision from this store's log. Only the store itself knows these transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transactions {
    /// The store has no unfinished transaction, and begins no new one.
    Finished,
    Unfinished,
    /// The store does not answer now.
    Unknown,
    /// The store can never answer again. If it has unfinished transactions, other stores keep keys
    /// locked until its data is removed. They then abort their parts, even of committed
    /// transactions.
    Lost,
}

/// Whether a store has lost so many replicas that it can never elect a leader again.
fn can_never_answer(store: &Store, nodes: &[Node]) -> bool {
    let gone = store.voting().filter(|replica| is_gone(replica, nodes));
    2 * gone.count() >= store.voting().count()
}

impl NodeStores {
    /// Seals a deleted store, and asks it for the state of its transactions.
    pub(super) async fn transactions_of(&self, store: &Store) -> Transactions {
        // A store that still waits for its snapshot has never taken part in a transaction.
        if store.awaits_snapshot {
            return Transactions::Finished;
        }
        let nodes = self.catalog().await.reader.nodes();
        if is_lost(store, &nodes) {
            return Transactions::Lost;
        }
        // Ask the remaining replicas first. During a move, the catalog can lag behind the
        // membership of the group. So the store may answer although the catalog shows no quorum.
        match timeout(ANSWER_MAX, self.seal(store)).await {
            Ok(Ok(false)) => Transactions::Finished,
            Ok(Ok(true)) => Transactions::Unfinished,
            _ if can_never_answer(store, &nodes) => Transactions::Lost,
            _ => Transactions::Unknown,
        }
    }

    /// Removes a deleted store from the catalog. Each member then destroys its replica.
    ///
    /// The catalog refuses the removal if the entry has changed since the caller has read it. The
    /// store may have been restored in the meantime, and may have begun new transactions.
    pub(super) async fn remove_data(
        &self,
        store: &Store,
        transactions: Transactions,
    ) -> Result<(), StoreError> {
        self.change(Command::Purge { group: store.group, version: store.version }).await?;
        tracing::info!(store = store.name, "the data of a deleted store is removed");
        if transactions == Transactions::Lost {
            tracing::warn!(
                store = store.name,
                "a deleted store has lost its quorum: other stores abort the transactions that \
                 still wait for its decision, so check their data"
            );
        }
        Ok(())
    }

    /// See [`Stores::purge`](conclave_backend::Stores::purge).
    pub(super) async fn purge_store(
        &self,
        name_or_id: &str,
        force: bool,
    ) -> Result<Store, StoreError> {
        let mut store = self.deleted_entry(name_or_id, Purpose::Purge).await?;
        loop {
            let (name, transactions) = (store.name.clone(), self.transactions_of(&store).await);
            match transactions {
                Transactions::Unfinished => return Err(StoreError::InTransactions(name)),
                Transactions::Unknown => return Err(StoreError::Silent(name)),
                Transactions::Lost if !force => return Err(StoreError::QuorumLost(name)),
                Transactions::Finished | Transactions::Lost => {}
            }
            match self.remove_data(&store, transactions).await {
                // The entry has changed. For example, a replica has moved, or the store is active.
                Err(StoreError::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
                outcome => return outcome.map(|()| Store::clone(&store)),
            }
            let entry = self.catalog().await.reader.store(GroupId(store.group));
            store = match entry {
                // If an incomplete store has become active and was then deleted, the operator did
                // not mean its data.
                Some(entry)
                    if entry.state() == State::Deleted
                        && entry.awaits_snapshot == store.awaits_snapshot =>
                {
                    entry
                }
                Some(_) => return Err(StoreError::NotDeleted(name)),
                None => return Err(StoreError::NotFound(name)),
            };
        }
    }
}
