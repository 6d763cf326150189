//! A map with a value for each transaction in progress.

use std::{
    fmt,
    hash::{Hash, Hasher},
};

use rustc_hash::FxHashMap;

use crate::TxnId;

/// A map that becomes empty keeps its memory only if it has room for at most this many values.
const KEPT_MAX: usize = 256;

/// A hash map, because the state machines add and remove a value for every transaction. Each method
/// that reads all values sorts them first, so no result depends on the order of the hashes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ByTxn<T>(FxHashMap<TxnId, T>);

impl<T> ByTxn<T> {
    pub(crate) fn new() -> Self {
        Self(FxHashMap::default())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains_key(&self, txn: &TxnId) -> bool {
        self.0.contains_key(txn)
    }

    pub(crate) fn get(&self, txn: &TxnId) -> Option<&T> {
        self.0.get(txn)
    }

    pub(crate) fn get_mut(&mut self, txn: &TxnId) -> Option<&mut T> {
        self.0.get_mut(txn)
    }

    pub(crate) fn insert(&mut self, txn: TxnId, value: T) {
        self.0.insert(txn, value);
    }

    pub(crate) fn remove(&mut self, txn: &TxnId) -> Option<T> {
        let value = self.0.remove(txn)?;
        if self.0.is_empty() && self.0.capacity() > KEPT_MAX {
            self.0.shrink_to_fit();
        }
        Some(value)
    }

    /// All transactions with their values, ordered by id.
    pub(crate) fn sorted(&self) -> Vec<(TxnId, &T)> {
        let mut all: Vec<_> = self.0.iter().map(|(txn, value)| (*txn, value)).collect();
        all.sort_unstable_by_key(|(txn, _)| *txn);
        all
    }
}

impl<T: Hash> Hash for ByTxn<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sorted().hash(state);
    }
}

impl<T: fmt::Debug> fmt::Debug for ByTxn<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.sorted()).finish()
    }
}
