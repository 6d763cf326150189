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
//!
//! # Implementation
//!
//! The table cuts the key space at each key where a lock begins or ends. Each cut has two *cells*:
//! the key itself, and the gap up to the next cut. Each cell has one queue. A lock for one key
//! joins one queue, and a lock for a range joins the queue of every cell in the range. A cut is
//! removed when no lock needs it, so there are at most two cuts per lock.
//!
//! Most locks cover one key. As long as the table has no range lock, the queues of all gaps are
//! empty. So the table does not have to find the gap that contains a key.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    iter,
    ops::Bound,
};

use bytes::Bytes;

use crate::{Patience, TxnId};

/// The keys that a lock covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Span {
    /// One key.
    Key(Bytes),
    /// All keys in the half-open range `start..end`. An end of `None` means no upper limit.
    Range(Bytes, Option<Bytes>),
}

/// One lock of a transaction. Locks of the same transaction can overlap. If two locks of a
/// transaction cover the same key, the stronger lock applies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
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

/// A number that each transaction gets when it arrives. Later transactions get higher numbers.
type Ticket = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LockRequest {
    ticket: Ticket,
    exclusive: bool,
}

/// A range of keys, with a queue of transactions in order of arrival. Each of these transactions
/// holds or waits for a lock on this range. The first `ready` transactions in the queue are not
/// blocked in this cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Cell {
    queue: VecDeque<LockRequest>,
    ready: usize,
    exclusive: usize,
}

/// The two cells that begin at a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Cut {
    /// The key itself.
    key: Cell,
    /// All keys between this cut and the next cut.
    gap: Cell,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Owner {
    txn: TxnId,
    locks: Vec<Lock>,
    /// The number of locks that count towards the table's limit. A lock that the transaction
    /// requested twice counts twice.
    counted: usize,
    /// The number of [`Cell`]s in which an earlier transaction blocks this transaction. If the
    /// number is 0, this transaction holds its locks.
    blocked: usize,
}

/// The locks of one participant: see the [module's documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockTable {
    /// The cuts, by key. The cut at the empty key always exists.
    cuts: BTreeMap<Bytes, Cut>,
    /// The number of range locks that transactions hold or wait for.
    ranges: usize,
    owners: BTreeMap<Ticket, Owner>,
    tickets: BTreeMap<TxnId, Ticket>,
    last: Ticket,
    locks: usize,
    locks_max: usize,
    waiting: usize,
    waiting_max: usize,
}

impl Span {
    fn is_empty(&self) -> bool {
        matches!(self, Self::Range(first, Some(end)) if first >= end)
    }

    /// The keys at which the span needs a cut.
    fn ends(&self) -> impl Iterator<Item = &Bytes> {
        match self {
            Self::Key(key) => iter::once(key).chain(None),
            Self::Range(first, end) => iter::once(first).chain(end.as_ref()),
        }
    }
}

impl Cell {
    fn admits(&self, exclusive: bool) -> bool {
        if exclusive { self.queue.is_empty() } else { self.exclusive == 0 }
    }

    fn join(&mut self, ticket: Ticket, exclusive: bool) -> bool {
        if let Some(own) = self.queue.back_mut().filter(|place| place.ticket == ticket) {
            self.exclusive += usize::from(exclusive && !own.exclusive);
            own.exclusive |= exclusive;
            return false;
        }
        self.exclusive += usize::from(exclusive);
        self.queue.push_back(LockRequest { ticket, exclusive });
        true
    }

    fn leave(&mut self, ticket: Ticket) {
        let Ok(at) = self.queue.binary_search_by_key(&ticket, |place| place.ticket) else { return };
        if let Some(place) = self.queue.remove(at) {
            self.exclusive -= usize::from(place.exclusive);
            self.ready -= usize::from(at < self.ready);
        }
    }

    /// Marks each transaction as ready once no earlier transaction blocks it in this cell. Appends
    /// to `granted` the transactions that now hold all of their locks.
    fn advance(&mut self, owners: &mut BTreeMap<Ticket, Owner>, granted: &mut Vec<TxnId>) {
        while let Some(next) = self.queue.get(self.ready) {
            if self.ready > 0 && (next.exclusive || self.queue[0].exclusive) {
                return;
            }
            self.ready += 1;
            let Some(owner) = owners.get_mut(&next.ticket) else { continue };
            owner.blocked -= 1;
            if owner.blocked == 0 {
                granted.push(owner.txn);
            }
        }
    }

    fn blocked(&self) -> impl Iterator<Item = Ticket> + '_ {
        self.queue.range(self.ready..).map(|place| place.ticket)
    }
}

impl LockTable {
    /// Creates an empty table with these limits for locks and waiting transactions.
    #[must_use]
    pub fn new(locks_max: usize, waiting_max: usize) -> Self {
        Self {
            cuts: BTreeMap::from([(Bytes::new(), Cut::default())]),
            ranges: 0,
            owners: BTreeMap::new(),
            tickets: BTreeMap::new(),
            last: 0,
            locks: 0,
            locks_max,
            waiting: 0,
            waiting_max,
        }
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
        if self.tickets.contains_key(&txn) {
            return Err(LockError::Again(txn));
        }
        if self.locks + locks.len() > self.locks_max {
            return Err(LockError::Full);
        }
        let mut wanted: Vec<Lock> =
            locks.iter().filter(|lock| !lock.span.is_empty()).cloned().collect();
        let counted = wanted.len();
        // Many transactions compare a key and then write it. One lock is enough for both.
        wanted.dedup_by(|lock, earlier| {
            let is_same = lock.span == earlier.span;
            earlier.exclusive |= is_same && lock.exclusive;
            is_same
        });
        let free = wanted.iter().all(|lock| self.is_free(lock));
        if !free {
            match patience {
                Patience::None => return Err(LockError::Conflict),
                Patience::InTurn if self.waiting >= self.waiting_max => {
                    return Err(LockError::Full);
                }
                Patience::InTurn => {}
            }
        }
        self.last += 1;
        let ticket = self.last;
        let mut blocked = 0;
        // Make all cuts before this transaction joins a queue. When `cut` splits a gap, it updates
        // the `blocked` counts in `owners`. It cannot update the count of this transaction, which
        // is not in `owners` yet.
        self.ranges += ranges_in(&wanted);
        if self.ranges > 0 {
            wanted.iter().flat_map(|lock| lock.span.ends()).for_each(|key| self.cut(key));
        }
        for lock in &wanted {
            let mut join = |cell: &mut Cell| {
                let is_new = cell.join(ticket, lock.exclusive);
                if free {
                    // Nothing blocks any transaction in this cell.
                    cell.ready = cell.queue.len();
                } else {
                    blocked += usize::from(is_new);
                }
            };
            match &lock.span {
                Span::Key(key) => join(&mut self.cuts.entry(key.clone()).or_default().key),
                range => change_cells(&mut self.cuts, range, join),
            }
        }
        self.locks += counted;
        self.tickets.insert(txn, ticket);
        if free {
            self.owners.insert(ticket, Owner { txn, locks: wanted, counted, blocked: 0 });
            return Ok(Acquired::Granted);
        }
        self.owners.insert(ticket, Owner { txn, locks: wanted.clone(), counted, blocked });
        // So far, `blocked` counts all cells of the transaction. Mark the transaction as ready in
        // the cells where nothing blocks it.
        for lock in &wanted {
            change_cells(&mut self.cuts, &lock.span, |cell| {
                cell.advance(&mut self.owners, &mut Vec::new());
            });
        }
        self.waiting += 1;
        Ok(Acquired::Waiting)
    }

    /// Releases the locks of a transaction, or removes a waiting transaction from the queues.
    /// Appends to `granted` the transactions that now hold all of their locks, in no particular
    /// order.
    pub fn release(&mut self, txn: TxnId, granted: &mut Vec<TxnId>) {
        let Some(ticket) = self.tickets.remove(&txn) else { return };
        let Some(Owner { locks, counted, blocked, .. }) = self.owners.remove(&ticket) else {
            return;
        };
        self.waiting -= usize::from(blocked > 0);
        let before = granted.len();
        let mut leave = |cell: &mut Cell| {
            cell.leave(ticket);
            cell.advance(&mut self.owners, granted);
        };
        if self.ranges == 0 {
            for key in locks.iter().flat_map(|lock| lock.span.ends()) {
                let Entry::Occupied(mut cut) = self.cuts.entry(key.clone()) else { continue };
                leave(&mut cut.get_mut().key);
                if cut.get().key.queue.is_empty() && !key.is_empty() {
                    cut.remove();
                }
            }
        } else {
            locks.iter().for_each(|lock| change_cells(&mut self.cuts, &lock.span, &mut leave));
            for key in locks.iter().flat_map(|lock| lock.span.ends()) {
                self.remove_unused_cut(key);
            }
            self.ranges -= ranges_in(&locks);
        }
        self.waiting -= granted.len() - before;
        self.locks -= counted;
    }

    /// The current counters.
    #[must_use]
    pub fn status(&self) -> LockStatus {
        let (waiting, locks) = (self.waiting, self.locks);
        LockStatus { holding: self.owners.len() - waiting, waiting, locks }
    }

    /// Whether no transaction holds or waits for a lock.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Whether this lock is free: no transaction holds a conflicting lock or waits for one.
    #[must_use]
    pub fn is_free(&self, lock: &Lock) -> bool {
        !self.any_cell(&lock.span, |cell| !cell.admits(lock.exclusive))
    }

    /// Whether a transaction holds a lock that conflicts with `lock`. Transactions that wait hold
    /// no lock.
    #[must_use]
    pub fn is_held(&self, lock: &Lock) -> bool {
        self.any_cell(&lock.span, |cell| {
            cell.queue.range(..cell.ready).any(|place| {
                // A transaction holds its locks only if it waits in no other cell.
                (place.exclusive || lock.exclusive)
                    && self.owners.get(&place.ticket).is_some_and(|owner| owner.blocked == 0)
            })
        })
    }

    /// Whether `test` is true for a cell that overlaps the span. This also works if the table has
    /// no cuts at the ends of the span. `test` must be false for an empty cell.
    fn any_cell(&self, span: &Span, test: impl Fn(&Cell) -> bool) -> bool {
        match span {
            Span::Key(key) if self.ranges == 0 => {
                self.cuts.get(key).is_some_and(|cut| test(&cut.key))
            }
            Span::Key(key) => {
                let below = self.cuts.range::<Bytes, _>(..=key).next_back();
                below.is_some_and(|(at, cut)| test(if at == key { &cut.key } else { &cut.gap }))
            }
            Span::Range(..) if span.is_empty() => false,
            Span::Range(first, end) => {
                let end = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
                for (at, cut) in self.cuts.range::<Bytes, _>((Bound::Unbounded, end)).rev() {
                    if test(&cut.gap) || (at >= first && test(&cut.key)) {
                        return true;
                    }
                    if at <= first {
                        break;
                    }
                }
                false
            }
        }
    }

    /// Makes a cut at `key`, which splits the gap that contains this key. Both new cells get the
    /// queue of the gap. Does nothing if the cut already exists.
    fn cut(&mut self, key: &Bytes) {
        let below = self.cuts.range::<Bytes, _>(..=key).next_back();
        let Some((_, Cut { gap, .. })) = below.filter(|(at, _)| *at != key) else { return };
        for ticket in gap.blocked() {
            if let Some(owner) = self.owners.get_mut(&ticket) {
                owner.blocked += 2;
            }
        }
        let cut = Cut { key: gap.clone(), gap: gap.clone() };
        self.cuts.insert(key.clone(), cut);
    }

    /// Removes the cut at `key` if both of its cells have the same queue as the gap before it.
    fn remove_unused_cut(&mut self, key: &Bytes) {
        let mut down = self.cuts.range::<Bytes, _>(..=key).rev();
        let (Some((at, cut)), Some((_, below))) = (down.next(), down.next()) else { return };
        if at != key || cut.key != below.gap || cut.gap != below.gap {
            return;
        }
        for ticket in below.gap.blocked() {
            if let Some(owner) = self.owners.get_mut(&ticket) {
                owner.blocked -= 2;
            }
        }
        self.cuts.remove(key);
    }
}

fn ranges_in(locks: &[Lock]) -> usize {
    locks.iter().filter(|lock| matches!(lock.span, Span::Range(..))).count()
}

/// Calls `change` for each cell of a span, in ascending order. The table must already have cuts at
/// the ends of the span.
fn change_cells(cuts: &mut BTreeMap<Bytes, Cut>, span: &Span, mut change: impl FnMut(&mut Cell)) {
    match span {
        Span::Key(key) => cuts.get_mut(key).into_iter().for_each(|cut| change(&mut cut.key)),
        Span::Range(first, end) => {
            let end = end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            for (_, cut) in cuts.range_mut::<Bytes, _>((Bound::Included(first), end)) {
                change(&mut cut.key);
                change(&mut cut.gap);
            }
        }
    }
}
