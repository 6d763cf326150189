//! Checks whether the data of a deleted store can be removed, and removes it when an operator asks
//! for this. Without such a request, the catalog's leader removes the data
//! [later](super::deletions).

use std::{sync::Arc, time::Duration};

use conclave_catalog::{
    self as catalog, Command, Reader, Refusal, State, Store, safety::Redundancy,
};
use conclave_consensus::{GroupId, mutant};
use tokio::time::timeout;

use crate::{Error, Node, seal};

/// Maximum time to wait for a deleted store to say whether it still takes part in a transaction.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// The state of a deleted store's transactions across stores. A transaction is unfinished while the
/// store waits for the decision to commit or abort. It is also unfinished while another store needs
/// the decision from this store's log. Only the store itself knows these transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transactions {
    /// The store has no unfinished transaction, and begins no new one.
    Finished,
    /// Like `Finished`, but the archive lacks the last steps and changes.
    NotArchived,
    Unfinished,
    /// The store does not answer now.
    Unknown,
    /// The store can never answer again. If it has unfinished transactions, other stores keep keys
    /// locked until its data is removed. They then abort their parts, even of committed
    /// transactions.
    Lost,
}

/// Whether every voter of a store was in a data directory that is now lost. This happens after
/// `--force-new-cluster`, or after the removal of stopped members.
#[must_use]
pub fn is_lost(store: &Store, nodes: &[catalog::Node]) -> bool {
    Redundancy::listed(store, nodes).is_lost()
}

/// Seals a deleted store, and asks it for the state of its transactions.
pub(crate) async fn transactions_of(
    node: &dyn Node,
    catalog: &Reader,
    store: &Store,
) -> Transactions {
    // A store that still waits for its snapshot has never taken part in a transaction.
    if store.awaits_snapshot {
        return Transactions::Finished;
    }
    let nodes = catalog.nodes();
    if is_lost(store, &nodes) {
        return Transactions::Lost;
    }
    // Ask the remaining replicas first. During a move, the catalog can lag behind the
    // membership of the group. So the store may answer although the catalog shows no quorum.
    match timeout(ANSWER_MAX, seal(node, store)).await {
        Ok(Ok(false)) => match node.archive_end(GroupId(store.group)).await {
            true => Transactions::Finished,
            false => Transactions::NotArchived,
        },
        Ok(Ok(true)) if mutant!(PurgeDoesNotWait) => Transactions::Finished,
        Ok(Ok(true)) => Transactions::Unfinished,
        _ if Redundancy::listed(store, &nodes).is_dead() => Transactions::Lost,
        _ => Transactions::Unknown,
    }
}

/// Removes a deleted store from the catalog. Each member then destroys its replica.
///
/// The catalog refuses the removal if the entry has changed since the caller has read it. The
/// store may have been restored in the meantime, and may have begun new transactions.
pub(crate) async fn remove_data(
    node: &dyn Node,
    store: &Store,
    transactions: Transactions,
) -> Result<(), Error> {
    node.change(Command::Purge { group: store.group, version: store.version }).await?;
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

/// Removes the data of a deleted store now, and returns the store's last entry. With `force`, also
/// removes a store that has lost its quorum, or whose last changes are not in the archive.
///
/// # Errors
/// If a transaction may still need the data, or if the store is no longer deleted.
pub async fn purge(
    node: &dyn Node,
    catalog: &Reader,
    mut store: Arc<Store>,
    force: bool,
) -> Result<Store, Error> {
    loop {
        let transactions = transactions_of(node, catalog, &store).await;
        match transactions {
            Transactions::Unfinished => return Err(Error::InTransactions),
            Transactions::Unknown => return Err(Error::Silent),
            Transactions::Lost if !force => return Err(Error::QuorumLost),
            Transactions::NotArchived if !force => return Err(Error::NotArchived),
            Transactions::Finished | Transactions::Lost | Transactions::NotArchived => {}
        }
        match remove_data(node, &store, transactions).await {
            // The entry has changed. For example, a replica has moved, or the store is active.
            Err(Error::Refused(Refusal::Outdated | Refusal::NotFound)) => {}
            outcome => return outcome.map(|()| Store::clone(&store)),
        }
        let entry = catalog.store(GroupId(store.group));
        store = match entry {
            // If an incomplete store has become active and was then deleted, the operator did
            // not mean its data.
            Some(entry)
                if entry.state() == State::Deleted
                    && entry.awaits_snapshot == store.awaits_snapshot =>
            {
                entry
            }
            Some(_) => return Err(Error::NotDeleted),
            None => return Err(Error::NotFound),
        };
    }
}
