//! Stores the keys that a role may read or write, and looks up keys in all roles of a user.

use std::{
    cell::{Cell, OnceCell},
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use bytes::Bytes;

use crate::interval::{Interval, successor};

/// The first key after a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    Before(Bytes),
    Never,
}

impl End {
    fn reaches(&self, key: &[u8]) -> bool {
        !matches!(self, Self::Before(end) if **end < *key)
    }

    pub(super) fn is_after(&self, key: &[u8]) -> bool {
        !matches!(self, Self::Before(end) if **end <= *key)
    }
}

/// A set of keys, as ranges by their first key. Ranges that overlap or touch are merged.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(BTreeMap<Bytes, End>);

impl Ranges {
    pub(super) fn add(&mut self, key: &Bytes, range_end: &Bytes) {
        let end = match Interval::new(key, range_end).bounds() {
            None => return,
            Some((_, Included(last))) => End::Before(successor(last)),
            Some((_, Excluded(_))) => End::Before(range_end.clone()),
            Some((_, Unbounded)) => End::Never,
        };
        self.merge(key, end);
    }

    fn merge(&mut self, first: &Bytes, mut end: End) {
        let earlier =
            self.0.range::<Bytes, _>(..=first).next_back().filter(|(_, end)| end.reaches(first));
        let first = earlier.map_or(first, |(earlier, _)| earlier).clone();
        while let Some((next, next_end)) = self.0.range::<Bytes, _>(&first..).next()
            && end.reaches(next)
        {
            end = end.max(next_end.clone());
            self.0.remove(&next.clone());
        }
        self.0.insert(first, end);
    }

    /// The range that contains a key.
    pub(super) fn around(&self, key: &[u8]) -> Option<(&Bytes, &End)> {
        let last = self.0.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.filter(|(_, end)| end.is_after(key))
    }

    /// Removes and returns the range that contains a key.
    pub(super) fn remove_around(&mut self, key: &[u8]) -> Option<(Bytes, End)> {
        self.0.remove_entry(&self.around(key)?.0.clone())
    }
}

/// The keys that any of several sets contains, for the checks of one request.
///
/// A lookup asks each set. If the lookups of a request have cost as much as a merge of the sets,
/// the union merges them. So the time of a request never grows with the product of its operations
/// and the user's roles.
pub(crate) struct Union<'a> {
    sets: Vec<&'a Ranges>,
    lookups_left: Cell<usize>,
    merged: OnceCell<Ranges>,
}

impl<'a> Union<'a> {
    pub(super) fn of(sets: Vec<&'a Ranges>) -> Self {
        let lookups = match sets.len() {
            ..=1 => usize::MAX,
            count => 16 + sets.iter().map(|set| set.0.len()).sum::<usize>() / count,
        };
        Self { sets, lookups_left: lookups.into(), merged: OnceCell::new() }
    }

    /// The end of a range that contains this key.
    pub(crate) fn reach(&self, key: &[u8]) -> Option<&End> {
        if let Some(left) = self.lookups_left.get().checked_sub(1) {
            self.lookups_left.set(left);
            return Some(self.sets.iter().find_map(|set| set.around(key))?.1);
        }
        let merged = self.merged.get_or_init(|| {
            let mut merged = Ranges::default();
            for (first, end) in self.sets.iter().flat_map(|set| &set.0) {
                merged.merge(first, end.clone());
            }
            merged
        });
        Some(merged.around(key)?.1)
    }

    /// Whether the sets contain all keys of an interval. An empty interval is treated like its
    /// first key.
    pub(super) fn contain(&self, interval: &Interval) -> bool {
        let mut next = interval.first();
        while let Some(reached) = self.reach(next) {
            let End::Before(reached) = reached else { return true };
            match interval.bounds() {
                None | Some((_, Included(_))) => return true,
                Some((_, Excluded(end))) if *end <= **reached => return true,
                Some(_) => next = reached,
            }
        }
        false
    }
}
