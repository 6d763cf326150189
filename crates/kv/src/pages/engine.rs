//! Reads the part of a page that is only in the state engine. To do so, this module either looks up
//! single keys or scans a range. A *generation* is the result of one change of one key. The *index*
//! contains the newest generation of each key.

use std::ops::Bound;

use bytes::Bytes;
use conclave_storage::{Pair, Scan, StateError, StateStore};

use crate::{
    generations::{Generation, Generations, generation, generation_at, newest_at},
    interval::Interval,
    layout::{self, INDEX},
};

/// Maximum number of pairs that a lookup skips one by one. If the wanted key is farther away, the
/// lookup starts a new scan at this key.
const STEPS_MAX: usize = 16;

/// Looks up many keys in ascending order. If the next key is near, the lookup continues the current
/// scan of the index. If the next key is far away, the lookup starts a new scan at this key.
pub(super) struct Lookups<'a> {
    store: &'a dyn StateStore,
    scans: bool,
    scan: Option<Scan<'static>>,
    next: Option<Pair>,
    /// Reusable buffer for the wanted index key.
    wanted: Vec<u8>,
}

impl<'a> Lookups<'a> {
    pub(super) fn new(store: &'a dyn StateStore, scans: bool) -> Self {
        Self { store, scans, scan: None, next: None, wanted: Vec::new() }
    }

    /// Reads the value that was written to a key at the revision `modified`. Tries the index first,
    /// which holds the newest value of each key. The wanted value was the newest one when the
    /// reader copied the keys from memory, so it is probably still in the index.
    pub(super) fn value(&mut self, key: &[u8], modified: i64) -> Result<Option<Bytes>, StateError> {
        self.wanted.clear();
        layout::put_index_key(&mut self.wanted, key);
        let indexed = if self.scans {
            self.seek()?;
            self.next.take_if(|(key, _)| *key == self.wanted).map(|(_, stored)| stored)
        } else {
            self.store.get(&self.wanted)?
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

    /// The newest generation of `key` at `revision`, or `None` if it is a deletion.
    pub(super) fn newest_at(
        &mut self,
        key: &[u8],
        revision: i64,
    ) -> Result<Option<Generation>, StateError> {
        newest_at(self.store, key, revision)
    }

    /// Moves to the first pair at or after the wanted key.
    fn seek(&mut self) -> Result<(), StateError> {
        if let Some(scan) = &mut self.scan {
            for _ in 0..STEPS_MAX {
                if self.next.as_ref().is_some_and(|(key, _)| *key >= self.wanted) {
                    return Ok(());
                }
                self.next = scan.next().transpose()?;
                if self.next.is_none() {
                    return Ok(());
                }
            }
        }
        let from = Bound::Included(self.wanted.as_slice());
        let mut scan = self.store.scan(from, Bound::Excluded(&[INDEX + 1]), false);
        self.next = scan.next().transpose()?;
        self.scan = Some(scan);
        Ok(())
    }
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
            None => self.scan.as_mut().and_then(Iterator::next).transpose(),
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
