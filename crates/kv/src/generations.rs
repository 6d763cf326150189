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

use crate::{
    interval::Bounds,
    layout::{self, FORMAT_WITH_ALONE, GENERATIONS, INDEX, Numbers},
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
    if !may_be_alone(store.checkpoint().as_ref())? {
        return Ok(None);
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

/// Iterates over the generations (versions) of the keys in a range, in ascending order. The
/// iterator returns each generation in the format of a separate pair, even if it is only in the
/// index.
pub(crate) struct Generations {
    index: Peekable<Indexed>,
    own: Peekable<Scan<'static>>,
}

/// An iterator over the index. Each item has one of two forms:
///
/// - For a generation that is stored only in the index: the generation, encoded as a separate pair.
/// - For any other entry: the entry's key, with `None` as the value.
type Indexed = Box<dyn Iterator<Item = Result<(Bytes, Option<Bytes>), StateError>> + Send>;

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
        Ok(Self { index: indexed(index).peekable(), own: own.peekable() })
    }

    /// All generations of a view.
    pub(crate) fn all(view: &dyn StateView) -> Result<Self, StateError> {
        Self::after(view, &[])
    }

    /// All generations of the keys that follow `key`.
    pub(crate) fn after(view: &dyn StateView, key: &[u8]) -> Result<Self, StateError> {
        let index: Scan<'static> = if may_be_alone(view.checkpoint().as_ref())? {
            index_after(view, key)
        } else {
            Box::new(std::iter::empty())
        };
        let own = scan_after(view, GENERATIONS, &layout::generation_key(key, i64::MAX));
        Ok(Self { index: indexed(index).peekable(), own: own.peekable() })
    }
}

/// The index entries of the keys that follow `key`.
pub(crate) fn index_after(view: &dyn StateView, key: &[u8]) -> Scan<'static> {
    let mut last = Vec::with_capacity(key.len() + 3);
    layout::put_index_key(&mut last, key);
    scan_after(view, INDEX, &last)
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

fn indexed(index: Scan<'static>) -> Indexed {
    Box::new(index.map(|pair| {
        pair.and_then(|(key, stored)| {
            let alone = layout::pair_of_alone(&key, &stored)?;
            Ok(alone.map_or((key, None), |(key, stored)| (key, Some(stored))))
        })
    }))
}

impl Iterator for Generations {
    type Item = Result<Pair, StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        // Merge two scans: `index` reads the index, and `own` reads the generations that are
        // separate pairs. Advance `index` only up to the next key of `own`. Without this limit, one
        // call could read the whole index, because generations that are only in the index may be
        // rare.
        loop {
            let order = match (self.index.peek(), self.own.peek()) {
                // Skip the first byte, which only says whether a pair belongs to the index. Without
                // that byte, a key's index entry sorts before the key's generations in `own`.
                (Some(Ok((entry, _))), Some(Ok((own, _)))) => entry[1..].cmp(&own[1..]),
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                _ => return self.own.next(),
            };
            if order.is_gt() {
                return self.own.next();
            }
            match self.index.next()? {
                Ok((key, Some(stored))) if order.is_lt() => return Some(Ok((key, stored))),
                // Skip this index entry, because `own` returns the same generation. Usually the
                // entry is `(key, None)`. It has a value only if a checkpoint moved the generation
                // out of the index during this scan.
                Ok(_) => {}
                Err(error) => return Some(Err(error)),
            }
        }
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
    Box::new(generations.chain(rest))
}
