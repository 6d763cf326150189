//! Reads the part of a page that is only in the state engine. To do so, this module either looks up
//! single keys or scans a range. A *generation* is the result of one change of one key. The *index*
//! contains the newest generation of each key.

use std::{iter::Peekable, ops::Bound};

use bytes::Bytes;
use conclave_storage::{Pair, Scan, StateError, StateStore};

use crate::{
    generations::{Generation, Generations, generation, generation_at, newest_at, peek},
    interval::Interval,
    layout::{self, GENERATIONS, INDEX},
};

/// Maximum number of generations of one key that [`Groups`] reads one by one.
const STEPS_MAX: usize = 16;
/// A lookup of one key asks the filter of each run. It takes about as long as a scan of this many
/// bytes.
const LOOKUP_COST_BYTES: usize = 16 << 10;
/// A step of a scan takes about as long as a read of this many bytes.
const STEP_COST_BYTES: usize = 256;

/// Looks up many keys in ascending order.
pub(super) struct Lookups<'a> {
    store: &'a dyn StateStore,
    index: Cursor<'a>,
    generations: Cursor<'a>,
    /// Reusable buffer for the wanted key.
    wanted: Vec<u8>,
}

impl<'a> Lookups<'a> {
    /// Without `scans`, each key is looked up on its own.
    pub(super) fn new(store: &'a dyn StateStore, scans: bool) -> Self {
        let credit_bytes = scans.then_some(4 * LOOKUP_COST_BYTES);
        let cursor = |kind| Cursor { store, kind, scan: None, credit_bytes };
        Self { store, index: cursor(INDEX), generations: cursor(GENERATIONS), wanted: Vec::new() }
    }

    /// Reads the value that was written to a key at the revision `modified`. Tries the index first,
    /// which holds the newest value of each key. The wanted value was the newest one when the
    /// reader copied the keys from memory, so it is probably still in the index.
    pub(super) fn value(&mut self, key: &[u8], modified: i64) -> Result<Option<Bytes>, StateError> {
        self.wanted.clear();
        layout::put_index_key(&mut self.wanted, key);
        let indexed = match self.index.pass(&self.wanted)? {
            Passed::Up { last, .. } => last.filter(|pair| pair.0 == self.wanted).map(|pair| pair.1),
            Passed::TooMany => self.store.get(&self.wanted)?,
        };
        if let Some(stored) = indexed
            && let (numbers, Some(value_at)) = layout::read_index(&stored)?
            && numbers.modified == modified
        {
            return Ok(Some(stored.slice(value_at..)));
        }
        // The index does not have this value: the value is too large for the index, or a checkpoint
        // has meanwhile replaced the index entry. So read the generation itself.
        Ok(generation_at(self.store, key, modified)?.map(|(_, value)| value))
    }

    /// Like [`value`](Self::value), for a value that is too large for the index.
    pub(super) fn large(&mut self, key: &[u8], modified: i64) -> Result<Option<Bytes>, StateError> {
        self.wanted.clear();
        layout::put_generation_key(&mut self.wanted, key, modified);
        let found = match self.generations.pass(&self.wanted)? {
            Passed::Up { last: Some((found, stored)), .. } if found == self.wanted => {
                generation(&stored, modified)?
            }
            _ => generation_at(self.store, key, modified)?,
        };
        Ok(found.map(|(_, value)| value))
    }

    /// The newest generation of `key` at `revision`, or `None` if it is a deletion. `modified` is
    /// the revision of this generation, if the caller knows it.
    pub(super) fn newest_at(
        &mut self,
        key: &[u8],
        revision: i64,
        modified: Option<i64>,
    ) -> Result<Option<Generation>, StateError> {
        self.wanted.clear();
        layout::put_generation_key(&mut self.wanted, key, revision);
        let (prefix, _) = layout::split_generation_key(&self.wanted)?;
        if let Passed::Up { last, next } = self.generations.pass(&self.wanted)? {
            let last = last.filter(|(key, _)| key.starts_with(prefix));
            let found = last.as_ref().map(|(key, _)| layout::split_generation_key(key));
            let found = found.transpose()?.map(|(_, found)| found);
            // The scan lacks a generation that is only in the index. Such a generation is the
            // newest one of its key, so it does not matter if the scan has one above `revision`.
            let has_later = next.is_some_and(|(next, _)| next.starts_with(prefix));
            if has_later || (found.is_some() && found == modified) {
                let Some(((_, stored), found)) = last.zip(found) else { return Ok(None) };
                return generation(&stored, found);
            }
        }
        if let Some(modified) = modified
            && let Some(generation) = generation_at(self.store, key, modified)?
        {
            return Ok(Some(generation));
        }
        newest_at(self.store, key, revision)
    }
}

/// Moves forward through the pairs of one kind, as long as this is cheaper than lookups.
struct Cursor<'a> {
    store: &'a dyn StateStore,
    /// The first byte of the keys.
    kind: u8,
    scan: Option<Peekable<Scan<'static>>>,
    /// The cost of the saved lookups, less that of the skipped pairs. `None` after the cursor has
    /// given up, for example because its keys have long histories.
    credit_bytes: Option<usize>,
}

/// How far a [`Cursor`] has got.
enum Passed<'a> {
    /// The pairs on both sides of the cursor. `last` is `None` if the cursor has not moved.
    Up {
        last: Option<Pair>,
        next: Option<&'a Pair>,
    },
    TooMany,
}

impl Cursor<'_> {
    /// Passes all pairs up to and including `wanted`, which ends with a revision or is a whole key
    /// of the index. The scan begins at the first pair of the first wanted key.
    fn pass(&mut self, wanted: &[u8]) -> Result<Passed<'_>, StateError> {
        let Some(credit_bytes) = self.credit_bytes.take() else { return Ok(Passed::TooMany) };
        let first = match self.kind {
            GENERATIONS => layout::split_generation_key(wanted)?.0,
            _ => wanted,
        };
        let (store, end) = (self.store, [self.kind + 1]);
        let start = || store.scan(Bound::Included(first), Bound::Excluded(&end), false).peekable();
        let scan = self.scan.get_or_insert_with(start);
        let (mut last, mut credit_bytes) = (None, credit_bytes + LOOKUP_COST_BYTES);
        while let Some(pair) = next_if(scan, |key| key <= wanted)? {
            let skipped_bytes = last.replace(pair).as_ref().map_or(0, cost_bytes);
            let Some(left_bytes) = credit_bytes.checked_sub(skipped_bytes) else {
                return Ok(Passed::TooMany);
            };
            credit_bytes = left_bytes;
        }
        self.credit_bytes = Some(credit_bytes);
        Ok(Passed::Up { last, next: peek(scan)? })
    }
}

/// Takes the next pair of a scan if its key passes the test.
fn next_if(
    scan: &mut Peekable<Scan<'static>>,
    test: impl FnOnce(&[u8]) -> bool,
) -> Result<Option<Pair>, StateError> {
    scan.next_if(|pair| pair.as_ref().map_or(true, |(key, _)| test(key))).transpose()
}

fn cost_bytes((key, value): &Pair) -> usize {
    STEP_COST_BYTES + key.len() + value.len()
}

/// A key in the state engine, with its newest generation at a revision. The generation is `None` if
/// the key does not exist at that revision.
pub(super) struct Group {
    pub(super) key: Bytes,
    pub(super) generation: Option<Generation>,
}

/// Iterates over the keys of a range in the state engine.
pub(super) struct Groups<'a> {
    store: &'a dyn StateStore,
    revision: i64,
    interval: &'a Interval,
    scan: Option<Generations>,
    next: Option<Pair>,
}

impl<'a> Groups<'a> {
    pub(super) fn new(
        store: &'a dyn StateStore,
        interval: &'a Interval,
        revision: i64,
    ) -> Result<Self, StateError> {
        let scan =
            interval.bounds().map(|bounds| Generations::between(store, bounds)).transpose()?;
        Ok(Self { store, revision, interval, scan, next: None })
    }

    fn step(&mut self) -> Result<Option<Pair>, StateError> {
        match self.next.take() {
            Some(pair) => Ok(Some(pair)),
            None => {
                let stored = self.scan.as_mut().and_then(Iterator::next);
                stored.map(|stored| stored?.into_pair()).transpose()
            }
        }
    }

    pub(super) fn next(&mut self) -> Result<Option<Group>, StateError> {
        let Some((first_key, mut stored)) = self.step()? else { return Ok(None) };
        let (prefix, mut modified) = layout::split_generation_key(&first_key)?;
        let key = Bytes::from(layout::user_key(prefix)?);
        let mut best = (modified <= self.revision).then(|| (modified, stored.clone()));
        for steps in 0.. {
            let Some((next_key, next_stored)) = self.step()? else { break };
            let (next_prefix, next_modified) = layout::split_generation_key(&next_key)?;
            if next_prefix != prefix {
                self.next = Some((next_key, next_stored));
                break;
            }
            (modified, stored) = (next_modified, next_stored);
            if modified <= self.revision {
                best = Some((modified, stored));
            }
            if steps == STEPS_MAX {
                // The key has many generations. Look up the wanted generation directly, and
                // continue after the key.
                let generation = newest_at(self.store, &key, self.revision)?;
                if let Some((_, to)) = self.interval.bounds() {
                    self.scan =
                        Some(Generations::between(self.store, (Bound::Excluded(&key), to))?);
                }
                return Ok(Some(Group { key, generation }));
            }
        }
        let generation = match best {
            Some((modified, stored)) => generation(&stored, modified)?,
            None => None,
        };
        Ok(Some(Group { key, generation }))
    }
}
