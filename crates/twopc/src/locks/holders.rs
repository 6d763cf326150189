//! A short list of transactions that hold their locks, and for which no other transaction waits.
//!
//! Most transactions lock a few keys, get their locks at once, and block no one. These transactions
//! need no [queues](super::queues), and a short list is much cheaper to change.

use std::{collections::VecDeque, hash::BuildHasher};

use rustc_hash::FxBuildHasher;

use super::{Lock, Span};
use crate::TxnId;

/// Maximum number of transactions in the list, and maximum total number of their locks. The limit
/// is low, because each search reads the whole list.
const LEN_MAX: usize = 512;
/// Maximum number of locks of one transaction in the list. More keys would set too many bits in the
/// transaction's [filter](Holder::filter).
const LOCKS_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Holder {
    txn: TxnId,
    /// A Bloom filter of the locked keys. It lets a search skip most holders without reading their
    /// keys.
    filter: u64,
    locks: Vec<Lock>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Holders {
    /// The oldest holder comes first, because it usually ends first.
    list: VecDeque<Holder>,
    /// The total number of locks in `list`.
    locks: usize,
}

impl Holders {
    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn contains(&self, txn: TxnId) -> bool {
        self.list.iter().any(|holder| holder.txn == txn)
    }

    /// Adds a transaction. Returns its locks as the error if the list is full, or if the
    /// transaction locks a range or many keys.
    pub(super) fn add(&mut self, txn: TxnId, locks: Vec<Lock>) -> Result<(), Vec<Lock>> {
        let has_room = self.list.len() < LEN_MAX && self.locks + locks.len() <= LEN_MAX;
        if !has_room || locks.len() > LOCKS_MAX {
            return Err(locks);
        }
        let filter = locks.iter().try_fold(0, |all, lock| Some(all | bits(&lock.span)?));
        let Some(filter) = filter else { return Err(locks) };
        self.locks += locks.len();
        self.list.push_back(Holder { txn, filter, locks });
        Ok(())
    }

    /// Removes a transaction, and returns the number of its locks.
    pub(super) fn remove(&mut self, txn: TxnId) -> Option<usize> {
        let at = self.list.iter().position(|holder| holder.txn == txn)?;
        let count = self.list.remove(at)?.locks.len();
        self.locks -= count;
        Some(count)
    }

    /// Removes and returns all transactions with their locks.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = (TxnId, Vec<Lock>)> + '_ {
        self.locks = 0;
        self.list.drain(..).map(|holder| (holder.txn, holder.locks))
    }

    /// Whether a transaction in the list holds a lock that conflicts with `lock`.
    pub(super) fn is_held(&self, lock: &Lock) -> bool {
        self.candidates(bits(&lock.span).unwrap_or(0)).any(|held| {
            (held.exclusive || lock.exclusive)
                && matches!(&held.span, Span::Key(key) if lock.span.contains(key))
        })
    }

    /// Whether a transaction in the list holds any lock on this key.
    pub(super) fn uses(&self, key: &[u8]) -> bool {
        self.candidates(bits_of_key(key))
            .any(|held| matches!(&held.span, Span::Key(own) if own == key))
    }

    /// The locks of all holders whose filter has the `wanted` bits.
    fn candidates(&self, wanted: u64) -> impl Iterator<Item = &Lock> {
        let holders = self.list.iter().filter(move |holder| holder.filter & wanted == wanted);
        holders.flat_map(|holder| &holder.locks)
    }
}

/// The bits that stand for a key in a [filter](Holder::filter). `None` for a range.
fn bits(span: &Span) -> Option<u64> {
    let Span::Key(key) = span else { return None };
    Some(bits_of_key(key))
}

fn bits_of_key(key: &[u8]) -> u64 {
    let hash = FxBuildHasher.hash_one(key);
    (1 << (hash % 64)) | (1 << (hash / 64 % 64))
}
