//! Shows which keys of a store are locked by transactions, and which transactions are not finished.

use bytes::Bytes;
use conclave_api::conclave::kv::v1::TransactionId;
use conclave_consensus::{NodeId, mutant};
use conclave_twopc::{Epoch, TxnId, Unfinished};

use super::{locks, owners::Role, wire};
use crate::{interval::Interval, pages::View, reader::Reader, state::State};

/// A part of a transaction that the store has prepared. The store does not know the outcome yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreparedPart {
    /// The id of the transaction. The upper 32 bits of its epoch identify the log that decides the
    /// transaction.
    pub txn: TxnId,
    /// The number of locks that the part holds.
    pub locks: usize,
    /// The first key that the part has locked. Empty if it has locked no key.
    pub first_key: Bytes,
}

impl State {
    /// The commands that the end of a transaction can run: its own part, and the waiting commands.
    pub(crate) fn commands_at_end(&self, txn: TransactionId) -> impl Iterator<Item = &Bytes> {
        let txn = wire::to_txn(Some(txn)).ok();
        let owners = self.across.iter().flat_map(|across| across.owners());
        owners.filter(move |of| Some(of.txn) == txn || of.vote.is_none()).map(|of| &of.command)
    }

    /// Whether a prepared part of a transaction can still write to a range of keys.
    fn is_locked(&self, interval: &Interval) -> bool {
        let Some(across) = self.across.as_ref().filter(|across| across.has_locks()) else {
            return false;
        };
        locks::for_reading(interval).is_some_and(|lock| across.is_held(&lock))
    }
}

impl Reader {
    /// The newest revision, for a linearizable read of `ranges`. Each range is a key with its
    /// `range_end`.
    ///
    /// Returns `None` if a prepared transaction may write to one of the ranges. The read must then
    /// wait, because another store may already show the transaction's changes. When the store's
    /// part of a transaction has ended, the store notifies the [revision
    /// observers](crate::RevisionObserver), so the read can try again.
    #[must_use]
    pub fn unlocked_view(&self, ranges: &[(Bytes, Bytes)]) -> Option<View> {
        // Check the locks of transactions and choose the revision without unlocking `state` in
        // between. Otherwise a transaction could begin and end between the two steps, and the read
        // could miss it.
        let state = self.shared.state.peek();
        let is_locked =
            ranges.iter().any(|(key, range_end)| state.is_locked(&Interval::new(key, range_end)));
        let is_locked = is_locked && !mutant!(ReadPassesLocks);
        (!is_locked).then(|| View { revision: state.readable, incarnation: state.incarnation })
    }

    /// Whether a prepared part of a transaction can still write to a range of keys.
    #[must_use]
    pub fn is_locked(&self, key: &Bytes, range_end: &Bytes) -> bool {
        self.shared.state.peek().is_locked(&Interval::new(key, range_end))
    }

    /// The prepared parts of transactions, in the order in which they asked for their locks.
    #[must_use]
    pub fn prepared(&self) -> Vec<PreparedPart> {
        let state = self.shared.state.peek();
        let owners = state.across.iter().flat_map(|across| across.owners());
        let prepared = owners.filter(|owner| owner.role == Role::Part && owner.vote.is_some());
        prepared
            .map(|owner| {
                let locks = owner.part().map(|part| locks::of_txn(&part)).unwrap_or_default();
                let first_key = locks.iter().filter_map(locks::first_key).min();
                let first_key = first_key.unwrap_or_default();
                PreparedPart { txn: owner.txn, locks: locks.len(), first_key }
            })
            .collect()
    }

    /// The parts of transactions that are prepared in this store or are waiting for their locks.
    /// Each part comes with the id of its coordinator's node, or 0 if that node is unknown.
    #[must_use]
    pub fn parts(&self) -> Vec<(TxnId, NodeId)> {
        let state = self.shared.state.peek();
        let owners = state.across.iter().flat_map(|across| across.owners());
        let parts = owners.filter(|owner| owner.role == Role::Part);
        parts.map(|owner| (owner.txn, owner.coordinator)).collect()
    }

    /// Lists commits that some participants might not have carried out yet. The list begins after
    /// the transaction `after`, and has at most `limit` commits.
    ///
    /// `own` is the epoch of the calling coordinator. The list has only the commits that this
    /// coordinator must finish: the commits from its own epoch and from epochs that have ended.
    #[must_use]
    pub fn unfinished(&self, own: Epoch, after: TxnId, limit: usize) -> Vec<Unfinished> {
        let state = self.shared.state.peek();
        let decisions = state.across.as_ref().and_then(|across| across.decisions.as_ref());
        decisions.map(|decisions| decisions.unfinished(own, after, limit)).unwrap_or_default()
    }

    /// Like [`unfinished`](Self::unfinished), but with the commits of all epochs.
    #[must_use]
    pub fn commits(&self, after: TxnId, limit: usize) -> Vec<Unfinished> {
        let state = self.shared.state.peek();
        let decisions = state.across.as_ref().and_then(|across| across.decisions.as_ref());
        decisions.map(|decisions| decisions.commits(after, limit)).unwrap_or_default()
    }

    /// Whether the store has a prepared part, or a commit that another store may not have applied
    /// yet.
    #[must_use]
    pub fn is_in_transactions(&self) -> bool {
        let state = self.shared.state.peek();
        // In the middle of a batch, one part can have ended before the next one votes. The
        // observers get no new notification after such a gap, so readers must not see it.
        if state.across.as_ref().is_some_and(|across| across.was_pending) {
            return true;
        }
        let owners = state.across.as_ref().map(|across| across.owners()).unwrap_or_default();
        let has_part = owners.iter().any(|owner| owner.role == Role::Part && owner.vote.is_some());
        drop(state);
        has_part || !self.commits(TxnId::default(), 1).is_empty()
    }
}
