//! Reads a page of the history for the [`Hub`], which manages the watches. The hub requests the
//! page, and later sends the page's changes to the watches.
//!
//! ```text
//!   hub.work ──> fetch (store) ──> ask (hub) ──> complete (store) ──> deliver (hub)
//! ```
//! The steps are separate, so that the caller needs to lock the hub only briefly. The hub stays
//! unlocked while the caller reads the store. Between two steps, the hub and the store can change,
//! and a snapshot can even replace the store. Each step still works correctly after such a change.

use conclave_storage::StateError;

use super::{Hub, Needs, Work};
use crate::{Changes, HistoryError, Reader, changes::Span};

/// A page of the history on its way from the store to the [`Hub`], together with the progress of
/// the delivery.
#[derive(Debug)]
pub struct Errand {
    work: Work,
    page: Result<Changes, HistoryError>,
    needs: Needs,
}

impl Work {
    pub(super) fn span(self) -> Span {
        match self {
            Self::Newest(_) => Span::Kept,
            Self::History(_) => Span::Readable,
        }
    }
}

impl Errand {
    /// Reads the page that [`Hub::work`] requested. The page takes about `bytes_max` bytes of
    /// memory.
    #[must_use]
    pub fn fetch(work: Work, reader: &Reader, bytes_max: usize) -> Self {
        Self {
            work,
            page: reader.changes_in(work.span(), work.from(), bytes_max.into()),
            needs: Needs::default(),
        }
    }

    /// Asks `hub` which data the page still lacks for the watches. Returns false if nothing is
    /// missing.
    pub fn ask(&mut self, hub: &Hub) -> bool {
        if let Ok(page) = &self.page {
            self.needs = hub.needs(self.work, page);
        }
        !self.needs.is_empty()
    }

    /// Reads the missing data.
    pub fn complete(&mut self, reader: &Reader) {
        if let Ok(page) = &mut self.page
            && let Err(error) = reader.complete(page, &self.needs)
        {
            self.page = Err(error);
        }
    }

    /// Delivers the page to the hub, which manages the watches. If the changes of the page are
    /// compacted, reports this to the hub instead.
    ///
    /// # Errors
    /// Fails if the state engine has returned an error. After that, no watch can be served.
    pub fn deliver(self, hub: &mut Hub) -> Result<(), StateError> {
        match self.page {
            Ok(page) => hub.advance(self.work, page),
            Err(HistoryError::Compacted(oldest)) => hub.lost(self.work, oldest),
            Err(HistoryError::Engine(error)) => return Err(error),
        }
        Ok(())
    }
}
