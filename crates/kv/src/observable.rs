//! Iterates over the history that a reader can observe, in the order of keys and revisions. This
//! history does not depend on where its parts are stored.
//!
//! A *generation* is the result of one change of one key. For each key, the observable history has:
//! - the newest generation at or below the compaction revision, if it is not a deletion;
//! - every later generation up to the requested revision.
//!
//! Older generations are not observable, even if the engine has not removed them yet.

use std::{cmp::Ordering, iter::Peekable, sync::Arc, vec};

use bytes::Bytes;
use conclave_storage::{Pair, StateError, StateView};

use crate::{
    generations::Generations,
    head::HeadEntry,
    layout::{self, Numbers},
    state::{Shared, State},
};

/// The data of a store at one moment. Later changes do not affect it.
pub(crate) struct Moment {
    /// The recent generations (results of single changes), copied from memory. `view` might not
    /// contain them yet.
    pending: Vec<HeadEntry>,
    view: Arc<dyn StateView>,
    pub(crate) compacted: i64,
    pub(crate) newest: i64,
    /// A clone of [`State::pages`]. While this clone exists, the state knows that `pending` may
    /// still share payloads with the head.
    ///
    /// Keep this field last: it must be dropped after `pending`, and Rust drops fields in order.
    pages: Arc<()>,
}

/// The result of one change of one key.
pub(crate) struct Generation {
    pub(crate) key: Bytes,
    pub(crate) numbers: Numbers,
    /// The index of the change within its revision.
    pub(crate) index: u32,
    pub(crate) value: Bytes,
}

impl Moment {
    /// Captures the current data of the store. The caller must hold the lock of `state`. Without
    /// the lock, a generation could move from memory to the engine during the call, and the result
    /// would miss it.
    pub(crate) fn of(shared: &Shared, state: &State) -> Self {
        Self {
            pending: state.head.pending().cloned().collect(),
            view: shared.store.view(),
            compacted: state.compacted,
            newest: state.readable,
            pages: Arc::clone(&state.pages),
        }
    }

    /// The history that a reader can observe up to a revision. `revision` must not be below the
    /// compaction revision.
    pub(crate) fn history(mut self, revision: i64) -> Result<History, StateError> {
        sort(&mut self.pending);
        let engine = Generations::all(&*self.view)?;
        let Self { pending, view, compacted, pages, .. } = self;
        let merged = Merged {
            pending: pending.into_iter(),
            engine,
            stored: None,
            _view: view,
            _pages: pages,
        };
        Ok(History { merged: merged.peekable(), compacted, revision })
    }
}

/// Sorts generations (results of single changes) by key and revision. If one revision changed a key
/// several times, keeps only the last of these generations.
pub(crate) fn sort(pending: &mut Vec<HeadEntry>) {
    // The sort is stable, so generations of one revision keep the order in which they were applied.
    pending.sort_by(|a, b| (a.key(), a.numbers.modified).cmp(&(b.key(), b.numbers.modified)));
    pending.reverse();
    pending.dedup_by(|a, b| a.numbers.modified == b.numbers.modified && a.key() == b.key());
    pending.reverse();
}

/// Iterates over the history that a reader can observe. See the [module's documentation](self).
pub(crate) struct History {
    merged: Peekable<Merged>,
    compacted: i64,
    revision: i64,
}

impl Iterator for History {
    type Item = Result<Generation, StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let generation = match self.merged.next()? {
                Ok(generation) => generation,
                Err(error) => return Some(Err(error)),
            };
            let Generation { key, numbers, .. } = &generation;
            let is_compacted = numbers.modified <= self.compacted
                && (numbers.is_deletion()
                    || matches!(
                        self.merged.peek(),
                        Some(Ok(next))
                            if next.key == *key && next.numbers.modified <= self.compacted
                    ));
            if numbers.modified <= self.revision && !is_compacted {
                return Some(Ok(generation));
            }
        }
    }
}

/// Merges the generations (results of single changes) from two sources: memory and the engine.
struct Merged {
    pending: vec::IntoIter<HeadEntry>,
    engine: Generations,
    /// The next generation (the result of one change) that was read from the engine.
    stored: Option<Generation>,
    _view: Arc<dyn StateView>,
    /// A clone of [`State::pages`]. Keep this field last: like [`Moment::pages`], it must be
    /// dropped after the payloads in `pending`.
    _pages: Arc<()>,
}

impl Iterator for Merged {
    type Item = Result<Generation, StateError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.stored.is_none()
            && let Some(pair) = self.engine.next()
        {
            match pair.and_then(read) {
                Ok(generation) => self.stored = Some(generation),
                Err(error) => return Some(Err(error)),
            }
        }
        let order = match (self.pending.as_slice().first(), &self.stored) {
            (None, _) => Ordering::Greater,
            (Some(_), None) => Ordering::Less,
            (Some(entry), Some(stored)) => {
                (entry.key(), entry.numbers.modified).cmp(&(&stored.key, stored.numbers.modified))
            }
        };
        if order.is_gt() {
            return self.stored.take().map(Ok);
        }
        // A generation can be both in memory and in the engine. Return it only once. The overlap
        // begins when a checkpoint writes the generation, and ends when the generation is removed
        // from memory.
        if order.is_eq() {
            self.stored = None;
        }
        let entry = self.pending.next()?;
        Some(Ok(Generation {
            key: Bytes::copy_from_slice(entry.key()),
            numbers: entry.numbers,
            index: entry.index,
            value: Bytes::copy_from_slice(entry.value()),
        }))
    }
}

/// Decodes a generation (the result of one change) that the engine has stored.
pub(crate) fn read((key, value): Pair) -> Result<Generation, StateError> {
    let (prefix, modified) = layout::split_generation_key(&key)?;
    let (numbers, index, at) = layout::read_generation(&value, modified)?;
    let key = layout::user_key(prefix)?.into();
    Ok(Generation { key, numbers, index, value: value.slice(at..) })
}
