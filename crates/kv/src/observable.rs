//! Iterates over the history that a reader can observe, in the order of keys and revisions. This
//! history does not depend on where its parts are stored.
//!
//! A *generation* is the result of one change of one key. For each key, the observable history has:
//! - the newest generation at or below the compaction revision, if it is not a deletion;
//! - every later generation up to the requested revision.
//!
//! Older generations are not observable, even if the engine has not removed them yet.

use std::{cmp::Ordering, iter::Peekable, sync::Arc, vec};

use bytes::{Buf, Bytes};
use conclave_storage::{StateError, StateView};

use crate::{
    generations::{Generations, Stored},
    head::HeadEntry,
    layout::{self, Numbers, REVISION_BYTES},
    state::{Shared, State},
};

/// The data of a store at one moment. Later changes do not affect it.
pub(crate) struct Moment {
    /// The recent generations (results of single changes), copied from memory. `view` might not
    /// contain them yet.
    pending: Vec<HeadEntry>,
    /// The position that the first element of `pending` has in the head.
    first_position: u64,
    view: Arc<dyn StateView>,
    pub(crate) compacted: i64,
    pub(crate) newest: i64,
    /// A clone of [`State::pages`]. While this clone exists, the state knows that `pending` may
    /// still share payloads with the head.
    ///
    /// Keep this field last: it must be dropped after `pending`, and Rust drops fields in order.
    pub(crate) pages: Arc<()>,
}

/// The result of one change of one key.
pub(crate) struct Generation {
    pub(crate) numbers: Numbers,
    /// The index of the change within its revision.
    pub(crate) index: u32,
    payload: Payload,
}

/// A key and its value, in the memory from which they were read.
enum Payload {
    Head { joint: Arc<[u8]>, key_bytes: usize },
    Engine { key: Bytes, value: Bytes },
}

impl Generation {
    fn of_head(HeadEntry { payload, key_bytes, index, numbers, .. }: HeadEntry) -> Self {
        let payload = Payload::Head { joint: payload, key_bytes: key_bytes as usize };
        Self { numbers, index, payload }
    }

    fn of_engine(stored: Stored) -> Result<Self, StateError> {
        let (prefix, (numbers, index, value_at), mut value) = match stored {
            Stored::Own((mut key, value)) => {
                let (_, modified) = layout::split_generation_key(&key)?;
                key.truncate(key.len() - REVISION_BYTES);
                (key, layout::read_generation(&value, modified)?, value)
            }
            Stored::Alone((key, value)) => (key, layout::read_generation_alone(&value)?, value),
        };
        value.advance(value_at);
        let payload = Payload::Engine { key: layout::into_user_key(prefix)?, value };
        Ok(Self { numbers, index, payload })
    }

    pub(crate) fn key(&self) -> &[u8] {
        match &self.payload {
            Payload::Head { joint, key_bytes } => &joint[..*key_bytes],
            Payload::Engine { key, .. } => key,
        }
    }

    pub(crate) fn value(&self) -> &[u8] {
        match &self.payload {
            Payload::Head { joint, key_bytes } => &joint[*key_bytes..],
            Payload::Engine { value, .. } => value,
        }
    }
}

impl Moment {
    /// Captures the current data of the store. The caller must hold the lock of `state`. Without
    /// the lock, a generation could move from memory to the engine during the call, and the result
    /// would miss it.
    pub(crate) fn of(shared: &Shared, state: &State) -> Self {
        let pending: Vec<HeadEntry> = state.head.pending().cloned().collect();
        Self {
            first_position: state.head.end() - pending.len() as u64,
            pending,
            view: shared.store.view(),
            compacted: state.compacted,
            newest: state.readable,
            pages: Arc::clone(&state.pages),
        }
    }

    /// The history that a reader can observe up to a revision. `revision` must not be below the
    /// compaction revision.
    pub(crate) fn history(self, revision: i64) -> Result<History, StateError> {
        let compacted = self.compacted;
        let engine = Generations::all(&*self.view)?;
        Ok(History { merged: self.merge(engine, &[], revision).peekable(), compacted, revision })
    }

    /// The generations of the keys that follow `after`, with a [check](Generations::checked) of the
    /// index. They include compacted generations, and may include some above `revision`.
    pub(crate) fn checked(self, after: &[u8], revision: i64) -> Merged {
        let engine = Generations::checked(&*self.view, after);
        self.merge(engine, after, revision)
    }

    fn merge(self, engine: Generations, after: &[u8], revision: i64) -> Merged {
        let Self { pending, first_position, view, pages, .. } = self;
        let order = order_of(&pending, first_position, after, revision);
        let mut pending = Vec::from_iter(pending.into_iter().map(Some));
        let sorted = Vec::from_iter(order.into_iter().filter_map(|at| pending[at].take()));
        Merged { pending: sorted.into_iter(), engine, stored: None, _view: view, _pages: pages }
    }
}

/// The indexes of the entries after the key `after` and up to `revision`, ordered by key and
/// revision. If one revision changed a key several times, only the last of these changes counts.
///
/// A comparison of two keys reads two scattered allocations. So the function compares only the
/// first entry of each key. The later entries get its rank through their links.
fn order_of(pending: &[HeadEntry], first_position: u64, after: &[u8], revision: i64) -> Vec<usize> {
    let mut first_of: Vec<usize> = Vec::with_capacity(pending.len());
    let mut firsts = Vec::new();
    for (at, entry) in pending.iter().enumerate() {
        let previous = entry.previous.checked_sub(first_position);
        let first = previous.and_then(|previous| first_of.get(usize::try_from(previous).ok()?));
        if first.is_none() && entry.key() > after {
            firsts.push((entry.key(), at));
        }
        first_of.push(first.copied().unwrap_or(at));
    }
    firsts.sort_unstable();
    let mut ranks = vec![None; pending.len()];
    for (rank, same_key) in (0_u32..).zip(firsts.chunk_by(|a, b| a.0 == b.0)) {
        same_key.iter().for_each(|(_, at)| ranks[*at] = Some(rank));
    }
    let ranked = pending.iter().enumerate().filter(|(_, entry)| entry.numbers.modified <= revision);
    let mut order: Vec<(u32, i64, usize)> = ranked
        .filter_map(|(at, entry)| Some((ranks[first_of[at]]?, entry.numbers.modified, at)))
        .collect();
    order.sort_unstable();
    let of_revisions = order.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1));
    of_revisions.filter_map(|changes| changes.last().map(|(.., at)| *at)).collect()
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
            let numbers = &generation.numbers;
            let is_compacted = numbers.modified <= self.compacted
                && (numbers.is_deletion()
                    || matches!(
                        self.merged.peek(),
                        Some(Ok(next))
                            if next.numbers.modified <= self.compacted
                                && next.key() == generation.key()
                    ));
            if numbers.modified <= self.revision && !is_compacted {
                return Some(Ok(generation));
            }
        }
    }
}

/// Merges the generations (results of single changes) from two sources: memory and the engine.
pub(crate) struct Merged {
    pending: vec::IntoIter<HeadEntry>,
    pub(crate) engine: Generations,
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
            && let Some(stored) = self.engine.next()
        {
            match stored.and_then(Generation::of_engine) {
                Ok(generation) => self.stored = Some(generation),
                Err(error) => return Some(Err(error)),
            }
        }
        let order = match (self.pending.as_slice().first(), &self.stored) {
            (None, _) => Ordering::Greater,
            (Some(_), None) => Ordering::Less,
            (Some(entry), Some(stored)) => {
                (entry.key(), entry.numbers.modified).cmp(&(stored.key(), stored.numbers.modified))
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
        self.pending.next().map(|entry| Ok(Generation::of_head(entry)))
    }
}
