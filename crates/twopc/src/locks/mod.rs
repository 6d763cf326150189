//! Locks for one-shot transactions. A transaction names all its locks when it arrives. It gets
//! either all of them or none.
//!
//! ```
//! use conclave_twopc::{Lock, LockTable, Patience, TxnId, Epoch, locks::Acquired};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut locks = LockTable::new(100_000, 1_000);
//! let txn = |sequence| TxnId { epoch: Epoch(1), sequence };
//! let transfer = [Lock::exclusive("alice"), Lock::exclusive("bob")];
//! assert_eq!(locks.acquire(txn(1), &transfer, Patience::None)?, Acquired::Granted);
//! assert!(locks.acquire(txn(2), &[Lock::shared("bob")], Patience::None).is_err()); // a first attempt never waits
//! assert_eq!(locks.acquire(txn(3), &[Lock::shared("bob")], Patience::InTurn)?, Acquired::Waiting);
//! let mut granted = Vec::new();
//! locks.release(txn(1), &mut granted);
//! assert_eq!(granted, [txn(3)]);
//! # Ok(())
//! # }
//! ```
//!
//! # Waiting
//!
//! The first attempt of a transaction never waits for locks. The attempt is refused if another
//! transaction holds or waits for a conflicting lock. After too many refusals, the caller retries
//! with [`Patience::InTurn`]. This attempt joins the queues of all its keys in one step, and gets
//! its locks when all earlier conflicting transactions have ended.
//!
//! # Why there is no deadlock
//!
//! Each participant has its own [`LockTable`]. Within a table, a waiting transaction holds no
//! locks, and all queues order the transactions in the same way. If an attempt may wait, the
//! coordinator asks the participants one after the other, in ascending order of their ids
//! ([`Patience::InTurn`]). So while the attempt waits at one participant, it holds locks only at
//! participants with lower ids. An attempt that never waits cannot cause a deadlock.
//!
//! # Why there is no starvation
//!
//! No conflicting transaction can overtake a waiting transaction. A later attempt either queues
//! behind it or is refused. So a transaction waits only for earlier transactions, and each earlier
//! transaction ends at some point.

mod holders;
mod queues;

use std::iter;

use bytes::Bytes;

use self::{holders::Holders, queues::Queues};
use crate::{Patience, TxnId};

/// The keys that a lock covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Span {
    /// One key.
    Key(Bytes),
    /// All keys in the half-open range `start..end`. An end of `None` means no upper limit.
    Range(Bytes, Option<Bytes>),
}

/// One lock of a transaction. Locks of the same transaction can overlap. If two locks of a
/// transaction cover the same key, the stronger lock applies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Lock {
    /// The keys that this lock covers.
    pub span: Span,
    /// Whether the lock excludes every other lock. A lock that is not exclusive is shared: it
    /// allows other shared locks.
    pub exclusive: bool,
}

impl Lock {
    /// A lock for reading a key.
    pub fn shared(key: impl Into<Bytes>) -> Self {
        Self { span: Span::Key(key.into()), exclusive: false }
    }

    /// A lock for writing a key.
    pub fn exclusive(key: impl Into<Bytes>) -> Self {
        Self { span: Span::Key(key.into()), exclusive: true }
    }
}

/// The result of a request for locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Acquired {
    /// The transaction holds all requested locks.
    Granted,
    /// The transaction waits and holds no lock. [`LockTable::release`] reports the transaction as
    /// soon as it holds all requested locks.
    Waiting,
}

/// Why a transaction gets no locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum LockError {
    /// Another transaction holds or waits for a conflicting lock.
    #[error("locked by another transaction")]
    Conflict,
    /// The maximum number of locks or of waiting transactions is reached.
    #[error("the lock table is full")]
    Full,
    /// The transaction is already in the table.
    #[error("transaction {0} already holds its locks or waits for them")]
    Again(TxnId),
}

/// Counters of a lock table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockStatus {
    /// Number of transactions that hold all of their locks.
    pub holding: usize,
    /// Number of transactions that wait. These transactions hold no locks.
    pub waiting: usize,
    /// Number of locks that transactions hold or wait for.
    pub locks: usize,
}

/// The locks of one participant: see the [module's documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockTable {
    /// Some of the transactions that hold their locks and block no one.
    holders: Holders,
    /// The transactions that are not in `holders`.
    queues: Queues,
    locks: usize,
    locks_max: usize,
    waiting: usize,
    waiting_max: usize,
}

impl Span {
    fn is_empty(&self) -> bool {
        matches!(self, Self::Range(first, Some(end)) if first >= end)
    }

    fn contains(&self, key: &Bytes) -> bool {
        match self {
            Self::Key(own) => own == key,
            Self::Range(first, end) => first <= key && end.as_ref().is_none_or(|end| key < end),
        }
    }

    /// The keys at which the span begins or ends.
    fn ends(&self) -> impl Iterator<Item = &Bytes> {
        match self {
            Self::Key(key) => iter::once(key).chain(None),
            Self::Range(first, end) => iter::once(first).chain(end.as_ref()),
        }
    }
}

impl LockTable {
    /// Creates an empty table with these limits for locks and waiting transactions.
    #[must_use]
    pub fn new(locks_max: usize, waiting_max: usize) -> Self {
        let (holders, queues) = (Holders::default(), Queues::new());
        Self { holders, queues, locks: 0, locks_max, waiting: 0, waiting_max }
    }

    /// Takes all locks for a transaction if all of them are free. If some are not free, `patience`
    /// decides: the transaction joins the queues of all its locks, or is refused.
    ///
    /// # Errors
    /// See [`LockError`]. After an error, the table is unchanged.
    pub fn acquire(
        &mut self,
        txn: TxnId,
        locks: &[Lock],
        patience: Patience,
    ) -> Result<Acquired, LockError> {
        self.acquire_owned(txn, locks.to_vec(), patience)
    }

    /// Like [`acquire`](Self::acquire), but takes over the list of locks instead of copying it.
    ///
    /// # Errors
    /// See [`LockError`]. After an error, the table is unchanged.
    pub fn acquire_owned(
        &mut self,
        txn: TxnId,
        mut locks: Vec<Lock>,
        patience: Patience,
    ) -> Result<Acquired, LockError> {
        if self.holders.contains(txn) || self.queues.contains(txn) {
            return Err(LockError::Again(txn));
        }
        if self.locks + locks.len() > self.locks_max {
            return Err(LockError::Full);
        }
        locks.retain(|lock| !lock.span.is_empty());
        let are_free = locks.iter().all(|lock| self.is_free(lock));
        match patience {
            _ if are_free => {}
            Patience::None => return Err(LockError::Conflict),
            Patience::InTurn if self.waiting >= self.waiting_max => return Err(LockError::Full),
            Patience::InTurn => {}
        }
        self.locks += locks.len();
        if are_free {
            if let Err(locks) = self.holders.add(txn, locks) {
                self.queues.join(txn, locks, true);
            }
            return Ok(Acquired::Granted);
        }
        // A transaction can wait only for transactions that are in the queues.
        self.holders.take_all().for_each(|(txn, locks)| self.queues.join(txn, locks, true));
        self.queues.join(txn, locks, false);
        self.waiting += 1;
        Ok(Acquired::Waiting)
    }

    /// Releases the locks of a transaction, or removes a waiting transaction from the queues.
    /// Appends to `granted` the transactions that now hold all of their locks, in no particular
    /// order.
    pub fn release(&mut self, txn: TxnId, granted: &mut Vec<TxnId>) {
        let before = granted.len();
        let held = self.holders.remove(txn).map(|locks| (locks, false));
        if let Some((locks, was_waiting)) = held.or_else(|| self.queues.leave(txn, granted)) {
            self.locks -= locks;
            self.waiting -= usize::from(was_waiting) + granted.len() - before;
        }
    }

    /// The current counters.
    #[must_use]
    pub fn status(&self) -> LockStatus {
        let (waiting, locks) = (self.waiting, self.locks);
        LockStatus { holding: self.holders.len() + self.queues.len() - waiting, waiting, locks }
    }

    /// Whether no transaction holds or waits for a lock.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.holders.len() + self.queues.len() == 0
    }

    /// Whether this lock is free: no transaction holds a conflicting lock or waits for one.
    #[must_use]
    pub fn is_free(&self, lock: &Lock) -> bool {
        !self.holders.is_held(lock) && self.queues.is_free(lock)
    }

    /// Whether no transaction holds or waits for any lock on this key. This is the same as
    /// [`is_free`](Self::is_free) for an exclusive lock, but the caller needs no [`Lock`].
    #[must_use]
    pub fn is_unused(&self, key: &[u8]) -> bool {
        !self.holders.uses(key) && self.queues.is_unused(key)
    }

    /// Whether a transaction holds a lock that conflicts with `lock`. Transactions that wait hold
    /// no lock.
    #[must_use]
    pub fn is_held(&self, lock: &Lock) -> bool {
        self.holders.is_held(lock) || self.queues.is_held(lock)
    }
}
