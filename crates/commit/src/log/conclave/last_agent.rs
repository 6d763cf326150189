//! Lets the decision log take part in a transaction as its *last agent*. The log's own part is a
//! set of changes in stores of its cluster. One multi-store transaction makes these changes and
//! records the decision.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use conclave_client::{Client, Compare, Error, MultiTxn, MultiTxnError, Op, Txn};
use conclave_twopc::{Listener, LogError, LogRefusal, Outcome, Refusal, TxnId};
use parking_lot::Mutex;

use super::ConclaveLog;

/// When this many finished commits have accumulated, the log deletes their records without being
/// asked. This is needed for commits that no participant has to carry out. The coordinator never
/// asks the log to forget such a commit.
const FINISHED_MAX: usize = 100;

/// A set of changes to the stores of a Conclave cluster. [`ConclaveLog::own_part`] makes them part
/// of a transaction.
///
/// For each store, pass a handle from [`Client::in_store`]. All handles must belong to the client
/// that the log uses.
#[derive(Clone, Debug, Default)]
#[must_use = "the changes happen only as a part of a transaction"]
pub struct StoreChanges {
    changes: Vec<(Client, Txn)>,
}

impl StoreChanges {
    /// No conditions and no changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition. If it does not hold, the whole transaction is aborted.
    pub fn when(mut self, store: &Client, condition: Compare) -> Self {
        self.changes.push((store.clone(), Txn::new().when(condition)));
        self
    }

    /// Adds an operation, which runs if the whole transaction commits.
    pub fn then(mut self, store: &Client, op: impl Into<Op>) -> Self {
        self.changes.push((store.clone(), Txn::new().then(op)));
        self
    }

    pub(super) fn add_to(self, txn: MultiTxn) -> MultiTxn {
        self.changes.into_iter().fold(txn, |txn, (store, change)| txn.part(&store, change))
    }
}

/// The log's own parts (`StoreChanges`) of all undecided transactions.
#[derive(Debug, Default)]
pub(super) struct OwnParts {
    next: AtomicU64,
    changes: Mutex<HashMap<Bytes, StoreChanges>>,
}

impl OwnParts {
    pub(super) fn add(self: &Arc<Self>, changes: StoreChanges) -> OwnPart {
        let number = Bytes::copy_from_slice(&self.next.fetch_add(1, Relaxed).to_be_bytes());
        self.changes.lock().insert(number.clone(), changes);
        OwnPart { number, parts: Arc::clone(self) }
    }

    pub(super) fn of(&self, number: &Bytes) -> Option<StoreChanges> {
        self.changes.lock().get(number).cloned()
    }
}

/// The decision log's own part of a transaction. Keep this value until the transaction manager has
/// returned the outcome. If you drop the value earlier, the log refuses the part.
pub struct OwnPart {
    number: Bytes,
    parts: Arc<OwnParts>,
}

impl fmt::Debug for OwnPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OwnPart").field(&self.number).finish()
    }
}

impl OwnPart {
    /// Returns the id under which the decision log knows these changes. Put this value into
    /// [`Transaction::own`](conclave_twopc::Transaction::own).
    #[must_use]
    pub fn part(&self) -> Bytes {
        self.number.clone()
    }
}

impl Drop for OwnPart {
    fn drop(&mut self) {
        self.parts.changes.lock().remove(&self.number);
    }
}

impl ConclaveLog {
    /// Turns `changes` into the log's own part of a transaction. The changes affect stores of the
    /// log's cluster. If the transaction commits, all these changes happen at the same moment as
    /// the decision. If the transaction is aborted, none of them happens. The stores lock nothing
    /// while the participants prepare.
    ///
    /// Such a transaction cannot use a custom [`Rule`](conclave_twopc::Rule). It commits if all
    /// participants have prepared and all conditions in `changes` hold. If a condition does not
    /// hold, the transaction is aborted with the cause [`LogRefusal::OwnPart`].
    ///
    /// ```no_run
    /// use conclave_client::{Client, Compare, Is, Put, Revision};
    /// use conclave_commit::{CommitError, ConclaveLog, StoreChanges, TransactionManager};
    /// use conclave_commit::twopc::{ParticipantId, Transaction};
    ///
    /// # async fn example(
    /// #     eu: Client, us: Client, log: &ConclaveLog, manager: &TransactionManager,
    /// #     database: ParticipantId, branch: bytes::Bytes,
    /// # ) -> Result<(), CommitError> {
    /// let changes = StoreChanges::new()
    ///     .when(&eu, Compare::mod_revision("ann", Is::Equal, Revision(7)))
    ///     .then(&eu, Put::new("ann", "70"))
    ///     .then(&us, Put::new("bob", "30"));
    /// let own = log.own_part(changes);
    /// let (parts, own_part) = (vec![(database, branch)], Some(own.part()));
    /// manager.commit(Transaction { parts, own: own_part, ..Transaction::default() }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn own_part(&self, changes: StoreChanges) -> OwnPart {
        self.own_parts.add(changes)
    }

    /// Carries out the decision log's own part of a transaction, and records the commit.
    pub(super) async fn commit_own_part(
        &self,
        txn: TxnId,
        floor: TxnId,
        part: &Bytes,
        listeners: Vec<Listener>,
    ) -> Result<Outcome, LogError> {
        let changes = self.own_parts.of(part).ok_or(LogRefusal::OwnPart(Refusal::Late))?;
        let is_finished = listeners.is_empty();
        let outcome = self.commit(txn, Bytes::new(), listeners, Some(changes)).await?;
        let is_full = self.own.lock().get_mut(&txn.epoch).is_some_and(|own| {
            is_finished && own.finished.insert(txn.sequence) && own.finished.len() >= FINISHED_MAX
        });
        if is_full && let Err(error) = self.clean_up(Vec::new(), floor).await {
            tracing::debug!(%error, "finished commits stay in the decision log for now");
        }
        Ok(outcome)
    }
}

/// Whether the stores refused the transaction, so that this attempt certainly had no effect.
pub(super) fn is_refusal(error: &MultiTxnError) -> bool {
    match error {
        MultiTxnError::Refused { .. } | MultiTxnError::DifferentClients => true,
        MultiTxnError::Request(error) => {
            matches!(error, Error::Refused(_) | Error::Answered { .. })
        }
        _ => false,
    }
}

pub(super) fn rejected(why: String) -> LogError {
    LogRefusal::OwnPart(Refusal::Rejected(why.into())).into()
}
