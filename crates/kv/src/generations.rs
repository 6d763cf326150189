//! Reads *generations* (versions of keys) from the engine, ordered by key and revision. The caller
//! does not have to know where a generation is stored.
//!
//! Usually each generation is a separate key-value pair in the engine. In addition, the *index*
//! contains the newest generation of each key. If the value is small, the index entry includes it,
//! so the value is written twice. In return, a range read does not have to skip older generations.
//!
//! A large store writes the first generation of a key *only* to the index, if the value is small.
//! This avoids the second copy for most keys, because most keys of a large store are never written
//! again. If a later checkpoint replaces the index entry, it writes the old generation as a
//! separate pair.
//!
//! A lookup that reads both the index and the separate pair must read the separate pair last.
//! Checkpoints move generations from the index to separate pairs, never back. So the lookup finds a
//! generation even if a checkpoint moves it between the two reads.

use std::{cmp::Ordering, iter::Peekable, ops::Bound};

use bytes::Bytes;
use conclave_storage::{Checkpoint, Pair, Scan, StateError, StateStore, StateView};
use crc32fast::Hasher;

use crate::{
    interval::Bounds,
    layout::{self, FORMAT_WITH_ALONE, GENERATIONS, INDEX, INDEXED_BYTES_MAX, Numbers},
    state::read_record,
};

/// A generation (version of a key) that is not a deletion: its [`Numbers`] and its value.
pub(crate) type Generation = (Numbers, Bytes);

/// Decodes the stored value of a generation (version of a key). Returns `None` for a deletion.
pub(crate) fn generation(stored: &Bytes, modified: i64) -> Result<Option<Generation>, StateError> {
    let (numbers, _, value_at) = layout::read_generation(stored, modified)?;
    Ok((!numbers.is_deletion()).then(|| (numbers, stored.slice(value_at..))))
}

/// Whether the engine's format allows a generation to be *alone*. A generation is a version of a
/// key. It is alone if it is stored only in the index, without a key-value pair of its own.
pub(crate) fn may_be_alone(checkpoint: Option<&Checkpoint>) -> Result<bool, StateError> {
    let record = checkpoint.map(|checkpoint| read_record(&checkpoint.record)).transpose()?;
    Ok(record.is_some_and(|record| record.format >= FORMAT_WITH_ALONE))
}

/// If a generation of this key is stored only in the index, returns this generation in the format
/// of a separate pair. Returns `None` if there is no such generation.
pub(crate) fn alone(store: &dyn StateStore, key: &[u8]) -> Result<Option<Pair>, StateError> {
    let mut index_key = Vec::with_capacity(key.len() + 3);
    layout::put_index_key(&mut index_key, key);
    match store.get(&index_key)? {
        Some(stored) => layout::pair_of_alone(&index_key, &stored),
        None => Ok(None),
    }
}

/// The generation (version) of a key that was written at exactly this revision. `None` if the
/// generation is missing or is a deletion.
pub(crate) fn generation_at(
    store: &dyn StateStore,
    key: &[u8],
    modified: i64,
) -> Result<Option<Generation>, StateError> {
    let wanted = layout::generation_key(key, modified);
    if let Some(stored) = store.get(&wanted)? {
        return generation(&stored, modified);
    }
    let stored = match alone(store, key)? {
        Some((found, stored)) if found == wanted => Some(stored),
        // Since the first lookup, a checkpoint may have moved the generation from the index to a
        // separate pair. So look for the separate pair again.
        _ => store.get(&wanted)?,
    };
    stored.map_or(Ok(None), |stored| generation(&stored, modified))
}

/// The state of a key at a revision. `None` if the key did not exist at that revision. The engine
/// must have all changes of the key up to that revision.
pub(crate) fn newest_at(
    store: &dyn StateStore,
    key: &[u8],
    revision: i64,
) -> Result<Option<Generation>, StateError> {
    // Try the index first. A lookup reads one run of the engine, while a scan reads all runs.
    let mut index_key = Vec::with_capacity(key.len() + 3);
    layout::put_index_key(&mut index_key, key);
    if let Some(stored) = store.get(&index_key)?
        && let (numbers, value_at) = layout::read_index(&stored)?
        && numbers.modified <= revision
    {
        return match value_at {
            Some(at) => Ok(Some((numbers, stored.slice(at..)))),
            None => generation_at(store, key, numbers.modified),
        };
    }
    let (first, last) = (layout::generation_key(key, 0), layout::generation_key(key, revision));
    let mut scan = store.scan(Bound::Included(&first), Bound::Included(&last), true);
    match scan.next().transpose()? {
        Some((stored_key, stored)) => {
            generation(&stored, layout::split_generation_key(&stored_key)?.1)
        }
        None => Ok(None),
    }
}

/// A generation (version of a key) in the form in which the engine has it.
pub(crate) enum Stored {
    /// A separate pair.
    Own(Pair),
    /// The entry of the index, which is the only copy.
    Alone(Pair),
}

impl Stored {
    /// The generation in the format of a separate pair.
    pub(crate) fn into_pair(self) -> Result<Pair, StateError> {
        match self {
            Self::Own(pair) => Ok(pair),
            Self::Alone((key, stored)) => layout::pair_of_alone(&key, &stored)?
                .ok_or_else(|| layout::damaged("an index entry has an unknown type")),
        }
    }
}

/// Iterates over the generations (versions) of the keys in a range, in ascending order. The
/// iterator merges the separate pairs with the index.
pub(crate) struct Generations {
    index: Peekable<Scan<'static>>,
    own: Peekable<Scan<'static>>,
    /// The checksum of all places so far at which the index contradicts the separate pairs. It has
    /// no input in a sound store. `None` unless the iterator is [checked](Self::checked).
    pub(crate) contradictions: Option<Hasher>,
}

impl Generations {
    /// The generations of the keys between two bounds.
    pub(crate) fn between(
        store: &dyn StateStore,
        (from, to): Bounds<'_>,
    ) -> Result<Self, StateError> {
        let prefixed = |put: fn(&mut Vec<u8>, &[u8]), key: &[u8]| {
            let mut out = Vec::with_capacity(key.len() + 3);
            put(&mut out, key);
            out
        };
        let index: Scan<'static> = if may_be_alone(store.checkpoint().as_ref())? {
            let of = |key: &[u8]| prefixed(layout::put_index_key, key);
            let from = bound(from, of, of).unwrap_or(Bound::Included(vec![INDEX]));
            let to = bound(to, of, of).unwrap_or(Bound::Excluded(vec![INDEX + 1]));
            store.scan(from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice), false)
        } else {
            Box::new(std::iter::empty())
        };
        let first = |key: &[u8]| prefixed(layout::put_generation_prefix, key);
        let last = |key: &[u8]| layout::generation_key(key, i64::MAX);
        let from = bound(from, first, last).unwrap_or(Bound::Included(vec![GENERATIONS]));
        let to = bound(to, last, first).unwrap_or(Bound::Excluded(vec![GENERATIONS + 1]));
        let own =
            store.scan(from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice), false);
        Ok(Self { index: index.peekable(), own: own.peekable(), contradictions: None })
    }

    /// All generations of a view.
    pub(crate) fn all(view: &dyn StateView) -> Result<Self, StateError> {
        let index: Scan<'static> = if may_be_alone(view.checkpoint().as_ref())? {
            scan_after(view, INDEX, &[INDEX])
        } else {
            Box::new(std::iter::empty())
        };
        let own = scan_after(view, GENERATIONS, &[GENERATIONS]);
        Ok(Self { index: index.peekable(), own: own.peekable(), contradictions: None })
    }

    /// All generations of the keys that follow `key`. The iterator also compares the newest
    /// generation of each key with the index.
    pub(crate) fn checked(view: &dyn StateView, key: &[u8]) -> Self {
        let mut last = Vec::with_capacity(key.len() + 3);
        layout::put_index_key(&mut last, key);
        let index = scan_after(view, INDEX, &last);
        let own = scan_after(view, GENERATIONS, &layout::generation_key(key, i64::MAX));
        Self { index: index.peekable(), own: own.peekable(), contradictions: Some(Hasher::new()) }
    }

    fn step(&mut self) -> Result<Option<Stored>, StateError> {
        // The index advances only up to the next separate pair. Otherwise one call could read the
        // whole index, because generations that are only in the index may be rare.
        loop {
            let order = match (peek(&mut self.index)?, peek(&mut self.own)?) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                // The first byte only says whether a pair belongs to the index.
                (Some((entry, _)), Some((own, _))) => {
                    entry[1..].cmp(&layout::split_generation_key(own)?.0[1..])
                }
            };
            if order.is_ge() {
                let Some(own) = self.own.next().transpose()? else { continue };
                if order.is_eq() || self.contradictions.is_some() {
                    self.pass_entry(&own, order.is_eq())?;
                }
                return Ok(Some(Stored::Own(own)));
            }
            let Some(entry) = self.index.next().transpose()? else { continue };
            if layout::is_alone(&entry.1) {
                return Ok(Some(Stored::Alone(entry)));
            }
            self.contradict(&entry.0, &entry.1);
        }
    }

    /// Skips the index entry of a key after the key's last separate pair, unless the entry is a
    /// still newer generation. `has_entry` says whether the index stands at this key.
    fn pass_entry(&mut self, (key, stored): &Pair, has_entry: bool) -> Result<(), StateError> {
        let (prefix, modified) = layout::split_generation_key(key)?;
        if peek(&mut self.own)?.is_some_and(|(next, _)| next.starts_with(prefix)) {
            return Ok(());
        }
        let (numbers, _, value_at) = layout::read_generation(stored, modified)?;
        let entry = if has_entry { peek(&mut self.index)? } else { None };
        let Some((_, entry)) = entry else {
            if !numbers.is_deletion() {
                self.contradict(key, &[]);
            }
            return Ok(());
        };
        let (indexed, indexed_at) = layout::read_index(entry)?;
        if layout::is_alone(entry) && indexed.modified > modified {
            return Ok(());
        }
        let value = &stored[value_at..];
        let has_value = match indexed_at {
            Some(at) => entry[at..] == *value,
            None => value.len() > INDEXED_BYTES_MAX,
        };
        if let Some((key, entry)) = self.index.next().transpose()?
            && (indexed != numbers || !has_value)
        {
            self.contradict(&key, &entry);
        }
        Ok(())
    }

    fn contradict(&mut self, key: &[u8], stored: &[u8]) {
        if let Some(contradictions) = &mut self.contradictions {
            contradictions.update(key);
            contradictions.update(stored);
        }
    }
}

impl Iterator for Generations {
    type Item = Result<Stored, StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

/// The next pair of a scan, which stays in the scan.
pub(crate) fn peek<'a>(
    scan: &'a mut Peekable<Scan<'static>>,
) -> Result<Option<&'a Pair>, StateError> {
    scan.peek().map(|pair| pair.as_ref().map_err(Clone::clone)).transpose()
}

/// The pairs whose keys begin with `prefix` and follow the key `last`.
fn scan_after(view: &dyn StateView, prefix: u8, last: &[u8]) -> Scan<'static> {
    let pairs = view.scan(Bound::Excluded(last));
    Box::new(pairs.take_while(move |pair| {
        pair.as_ref().map_or(true, |(key, _)| key.first() == Some(&prefix))
    }))
}

/// Converts a bound on user keys into a bound on stored keys. `None` means unbounded.
fn bound(
    key: Bound<&[u8]>,
    included: impl Fn(&[u8]) -> Vec<u8>,
    excluded: impl Fn(&[u8]) -> Vec<u8>,
) -> Option<Bound<Vec<u8>>> {
    match key {
        Bound::Included(key) => Some(Bound::Included(included(key))),
        Bound::Excluded(key) => Some(Bound::Excluded(excluded(key))),
        Bound::Unbounded => None,
    }
}

/// All pairs of a view, in the layout that was used before [`FORMAT_WITH_ALONE`]. Snapshots use
/// this layout, because replicas of every version can read it.
pub(crate) fn exported(view: &dyn StateView) -> Scan<'static> {
    let generations = match Generations::all(view) {
        Ok(generations) => generations,
        Err(error) => return Box::new(std::iter::once(Err(error))),
    };
    let rest = view.scan(Bound::Included(&[GENERATIONS + 1])).map(|pair| {
        pair.and_then(|(key, stored)| match key.first() {
            Some(&INDEX) => Ok((key, layout::index_beside_generation(stored)?)),
            _ => Ok((key, stored)),
        })
    });
    Box::new(generations.map(|stored| stored?.into_pair()).chain(rest))
}
