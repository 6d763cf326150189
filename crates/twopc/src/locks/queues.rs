//! The queues of a lock table, in which transactions wait for each other.
//!
//! The queues cut the key space at each key where a lock begins or ends. Each cut has two *cells*:
//! the key itself, and the gap up to the next cut. Each cell has one queue. A lock for one key
//! joins one queue, and a lock for a range joins the queue of every cell in the range. A cut is
//! removed when no lock needs it, so there are at most two cuts per lock.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;

use super::{Lock, Span};
use crate::TxnId;

/// A number that each transaction gets when it joins the queues. The number is higher than the
/// numbers of all transactions that are already in the queues.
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
    /// The number of locks that the transaction has requested, including duplicates.
    requested: usize,
    /// The number of [`Cell`]s in which an earlier transaction blocks this transaction. If the
    /// number is 0, this transaction holds its locks.
    blocked: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Queues {
    /// The cuts, by key. The cut at the empty key always exists.
    cuts: BTreeMap<Bytes, Cut>,
    owners: BTreeMap<Ticket, Owner>,
    tickets: BTreeMap<TxnId, Ticket>,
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

impl Queues {
    pub(super) fn new() -> Self {
        let cuts = BTreeMap::from([(Bytes::new(), Cut::default())]);
        Self { cuts, owners: BTreeMap::new(), tickets: BTreeMap::new() }
    }

    /// The number of transactions that hold locks or wait for them.
    pub(super) fn len(&self) -> usize {
        self.owners.len()
    }

    pub(super) fn contains(&self, txn: TxnId) -> bool {
        self.tickets.contains_key(&txn)
    }

    /// Adds a transaction to the ends of the queues of all its locks. `are_free` says whether all
    /// these locks are [free](Self::is_free).
    pub(super) fn join(&mut self, txn: TxnId, mut locks: Vec<Lock>, are_free: bool) {
        let requested = locks.len();
        // Many transactions compare a key and then write it. One lock is enough for both.
        locks.dedup_by(|lock, earlier| {
            let is_same = lock.span == earlier.span;
            earlier.exclusive |= is_same && lock.exclusive;
            is_same
        });
        let ticket = self.owners.last_key_value().map_or(0, |(last, _)| last + 1);
        // Make all cuts before this transaction joins a queue. When `cut` splits a gap, it updates
        // the `blocked` counts in `owners`. It cannot update the count of this transaction, which
        // is not in `owners` yet.
        locks.iter().flat_map(|lock| lock.span.ends()).for_each(|key| self.cut(key));
        let mut blocked = 0;
        for lock in &locks {
            change_cells(&mut self.cuts, &lock.span, |cell| {
                let is_new = cell.join(ticket, lock.exclusive);
                if are_free {
                    // Nothing blocks any transaction in this cell.
                    cell.ready = cell.queue.len();
                } else {
                    blocked += usize::from(is_new);
                }
            });
        }
        let unsettled = if are_free { Vec::new() } else { locks.clone() };
        self.tickets.insert(txn, ticket);
        self.owners.insert(ticket, Owner { txn, locks, requested, blocked });
        // So far, `blocked` counts all cells of a waiting transaction. Mark the transaction as
        // ready in the cells where nothing blocks it.
        for lock in &unsettled {
            change_cells(&mut self.cuts, &lock.span, |cell| {
                cell.advance(&mut self.owners, &mut Vec::new());
            });
        }
    }

    /// Removes a transaction from all queues. Appends to `granted` the transactions that now hold
    /// all of their locks. Returns the number of the transaction's locks, and whether it was still
    /// waiting for them.
    pub(super) fn leave(&mut self, txn: TxnId, granted: &mut Vec<TxnId>) -> Option<(usize, bool)> {
        let ticket = self.tickets.remove(&txn)?;
        let Owner { locks, requested, blocked, .. } = self.owners.remove(&ticket)?;
        for lock in &locks {
            change_cells(&mut self.cuts, &lock.span, |cell| {
                cell.leave(ticket);
                cell.advance(&mut self.owners, granted);
            });
        }
        locks.iter().flat_map(|lock| lock.span.ends()).for_each(|key| self.remove_unused_cut(key));
        Some((requested, blocked > 0))
    }

    /// Whether no transaction holds a lock that conflicts with `lock`, or waits for such a lock.
    pub(super) fn is_free(&self, lock: &Lock) -> bool {
        !self.any_cell(&lock.span, |cell| !cell.admits(lock.exclusive))
    }

    /// Whether no transaction holds or waits for any lock on this key.
    pub(super) fn is_unused(&self, key: &[u8]) -> bool {
        self.owners.is_empty() || self.cell_of(key).is_none_or(|cell| cell.queue.is_empty())
    }

    /// Whether a transaction holds a lock that conflicts with `lock`.
    pub(super) fn is_held(&self, lock: &Lock) -> bool {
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
            _ if self.owners.is_empty() => false,
            Span::Key(key) => self.cell_of(key).is_some_and(test),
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

    /// The cell that contains a key.
    fn cell_of(&self, key: &[u8]) -> Option<&Cell> {
        let (at, cut) =
            self.cuts.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        Some(if at == key { &cut.key } else { &cut.gap })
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
