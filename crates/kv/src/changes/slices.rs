//! Reads a revision that is too large for one page, in slices.

use std::{iter::successors, sync::Arc};

use bytes::Bytes;

use super::{Before, Changes, HistoryError, SLICE_CHANGES, Span, of_entry};
use crate::{
    head::NOWHERE,
    history,
    state::{Shared, State},
};

/// Where the next slice of a revision begins.
#[derive(Debug, Default)]
pub(crate) struct Slices {
    place: Place,
    incarnation: u64,
}

#[derive(Debug, Default)]
enum Place {
    #[default]
    Start,
    /// At this position of the head.
    Memory(u64),
    /// At the block of the history with this key.
    Engine(Bytes),
    End,
}

impl Slices {
    pub(crate) fn is_at_end(&self) -> bool {
        matches!(self.place, Place::End)
    }

    /// Reads about `bytes_max` bytes of changes of `revision`. Returns `None` if a checkpoint or
    /// a snapshot has moved the changes. The caller must then start again.
    pub(crate) fn next(
        &mut self,
        shared: &Shared,
        (span, revision): (Span, i64),
        bytes_max: usize,
    ) -> Result<Option<Changes>, HistoryError> {
        let state = shared.state.read_long();
        if matches!(self.place, Place::Start) {
            self.incarnation = state.incarnation;
            if state.head.first_pending().is_some_and(|first| first <= revision) {
                self.place = Place::Memory(state.head.position_of(revision));
            }
        }
        let nothing = Changes::nothing(span, revision, revision - 1);
        let block = match std::mem::replace(&mut self.place, Place::End) {
            _ if self.incarnation != state.incarnation => return Ok(None),
            Place::End => return Ok(Some(nothing)),
            Place::Memory(position) => return Ok(self.copy(&state, position, bytes_max, nothing)),
            Place::Start => None,
            Place::Engine(block) => Some(block),
        };
        drop(state);
        let (names, rest) = history::names_of(&*shared.store, revision, block, bytes_max)?;
        shared.still_there(span, revision)?;
        self.place = rest.map_or(Place::End, Place::Engine);
        Ok(Some(nothing.with_names(names)))
    }

    fn copy(
        &mut self,
        state: &State,
        from: u64,
        bytes_max: usize,
        mut slice: Changes,
    ) -> Option<Changes> {
        slice._pages = Some(Arc::clone(&state.pages));
        let mut size_bytes = 0;
        for position in from..state.head.end() {
            let entry = state.head.get(position)?;
            if entry.numbers.modified > slice.from {
                break;
            }
            if size_bytes > bytes_max || slice.len() == SLICE_CHANGES {
                self.place = Place::Memory(position);
                break;
            }
            let mut change = of_entry(&state.head, entry);
            // Return the same changes as the engine would, like `as_in_engine`.
            if slice.span == Span::Readable {
                let newest = state.newest(entry.key()).map_or(NOWHERE, |newest| newest.position);
                let mut older =
                    successors(state.head.get(newest), |of| state.head.get(of.previous));
                let last = older.find(|of| of.numbers.modified <= slice.from);
                if last.is_some_and(|last| last.index != entry.index) {
                    continue;
                }
                if slice.from <= state.compacted {
                    change.before = Before::Nothing;
                }
            }
            size_bytes += change.size_bytes();
            slice.changes.push(change);
        }
        Some(slice)
    }
}
