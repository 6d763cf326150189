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
/// A [`Cursor`] skips pairs of at most this size one by one. A new scan costs about as much,
/// because it reads a block of each run.
const SKIPPED_BYTES_MAX: usize = 32 << 10;
/// A step of a scan takes about as long as a read of this many bytes.
const STEP_COST_BYTES: usize = 256;

/// Looks up many keys in ascending order.
pub(super) struct Lookups<'a> {
    store: &'a dyn StateStore,
    /// Without the cursors, each key is looked up on its own.
    index: Option<Cursor>,
    generations: Option<Cursor>,
    /// Reusable buffer for the wanted key.
    wanted: Vec<u8>,
}

impl<'a> Lookups<'a> {
    pub(super) fn new(store: &'a dyn StateStore, scans: bool) -> Self {
        let cursor = |kind| scans.then_some(Cursor { kind, scan: None });
        Self { store, index: cursor(INDEX), generations: cursor(GENERATIONS), wanted: Vec::new() }
    }

    /// Reads the value that was written to a key at the revision `modified`. Tries the index first,
    /// which holds the newest value of each key. The wanted value was the newest one when the
    /// reader copied the keys from memory, so it is probably still in the index.
    pub(super) fn value(&mut self, key: &[u8], modified: i64) -> Result<Option<Bytes>, StateError> {
        self.wanted.clear();
        layout::put_index_key(&mut self.wanted, key);
        let indexed = match &mut self.index {
            Some(index) => {
                let scan = index.seek(self.store, &self.wanted)?;
                next_if(scan, |key| key == self.wanted)?.map(|(_, stored)| stored)
            }
            None => self.store.get(&self.wanted)?,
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

    /// The newest generation of `key` at `revision`, or `None` if it is a deletion. `modified` is
    /// the revision of this generation, if the caller knows it.
    pub(super) fn newest_at(
        &mut self,
        key: &[u8],
        revision: i64,
        modified: Option<i64>,
    ) -> Result<Option<Generation>, StateError> {
        if let Some(modified) = modified
            && let Some(generation) = generation_at(self.store, key, modified)?
        {
            return Ok(Some(generation));
        }
        let Some(generations) = &mut self.generations else {
            return newest_at(self.store, key, revision);
        };
        self.wanted.clear();
        layout::put_generation_key(&mut self.wanted, key, revision);
        let (prefix, _) = layout::split_generation_key(&self.wanted)?;
        let scan = generations.seek(self.store, prefix)?;
        let (mut newest, mut read_bytes) = (None, 0);
        while let Some(pair) = next_if(scan, |key| *key <= *self.wanted)? {
            read_bytes += cost_bytes(&pair);
            if read_bytes > SKIPPED_BYTES_MAX {
                // The neighbours of a key with a long history probably have one too.
                self.generations = None;
                return newest_at(self.store, key, revision);
            }
            newest = Some(pair);
        }
        // The scan lacks a generation that is only in the index. Such a generation is the newest
        // one of its key, so it does not matter if the scan has one above `revision`.
        if !peek(scan)?.is_some_and(|(next, _)| next.starts_with(prefix)) {
            return newest_at(self.store, key, revision);
        }
        let Some((key, stored)) = newest else { return Ok(None) };
        generation(&stored, layout::split_generation_key(&key)?.1)
    }
}

/// Moves forward through the pairs of one kind.
struct Cursor {
    /// The first byte of the keys.
    kind: u8,
    scan: Option<Peekable<Scan<'static>>>,
}

impl Cursor {
    /// Returns a scan whose next pair is the first one at or after `wanted`. Continues the last
    /// scan if this pair is near, and otherwise starts a new one.
    fn seek(
        &mut self,
        store: &dyn StateStore,
        wanted: &[u8],
    ) -> Result<&mut Peekable<Scan<'static>>, StateError> {
        let mut skipped_bytes = 0;
        while let Some(scan) = &mut self.scan
            && let Some(skipped) = next_if(scan, |key| key < wanted)?
        {
            skipped_bytes += cost_bytes(&skipped);
            if skipped_bytes > SKIPPED_BYTES_MAX {
                self.scan = None;
            }
        }
        let end = [self.kind + 1];
        let start = || store.scan(Bound::Included(wanted), Bound::Excluded(&end), false).peekable();
        Ok(self.scan.get_or_insert_with(start))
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
