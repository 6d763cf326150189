//! Delivers changes to a [`Hub`] in steps of bounded time and memory.
//!
//! A step usually delivers one page. It ends the page early if the values are large, or if the
//! changes concern many watches. If not even one revision is left, that revision is
//! [wide](super::wide), and takes several steps.

use conclave_fair::{Account, Memory};
use conclave_storage::StateError;

use super::{Hub, Work, wide::Wide};
use crate::{Changes, HistoryError, Reader, changes::PageSize};

/// A step reads at most this many times [`page_bytes`](super::Options::page_bytes) and a change.
const PAGES_MAX: usize = 8;
/// Limits of a [short step](Courier::short_step): changes, pairs of a watch and a change, and
/// bytes before the last change.
const SHORT_CHANGES_MAX: usize = 4;
const SHORT_MATCHES_MAX: usize = 8;
const SHORT_BYTES_MAX: usize = 32 << 10;

/// The result of [`Courier::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Delivery {
    /// The step has made progress.
    Advanced,
    /// The events of the next revision do not fit into the memory budget. Try again later.
    LacksMemory,
    /// The events did not fit, and the caller could not wait. The watches with the most events have
    /// ended, as if the revision were compacted.
    EndedWatches,
}

/// Reads the changes that a [`Hub`] needs, and counts the events in an account. Each event counts
/// once, until the last stream has dropped it.
///
/// Unlike with an [`Errand`](super::Errand), an element of
/// [`Body::Events`](super::Body::Events) can contain several events.
#[derive(Debug)]
pub struct Courier {
    account: Account,
    wide: Option<Wide>,
    /// The last revision that did not fit, and the memory that it needs.
    lack: Option<(Work, usize)>,
}

impl Courier {
    /// Creates the courier for `hub`.
    pub fn new(hub: &mut Hub, account: Account) -> Self {
        hub.account = Some(account.clone());
        Self { account, wide: None, lack: None }
    }

    /// The work that needs further steps. Until the result is `None`, only [`step`](Self::step) may
    /// change the hub.
    #[must_use]
    pub fn unfinished(&self) -> Option<Work> {
        self.wide.as_ref().map(|wide| wide.work)
    }

    /// Does one step of the [unfinished](Self::unfinished) work, or else of the work that
    /// [`Hub::work`] has requested. `may_wait` says whether the caller can wait for memory.
    ///
    /// # Errors
    /// Fails if the state engine has returned an error. After that, no watch can be served.
    pub fn step(
        &mut self,
        hub: &mut Hub,
        reader: &Reader,
        work: Work,
        may_wait: bool,
    ) -> Result<Delivery, StateError> {
        let work = self.unfinished().unwrap_or(work);
        match self.try_step(hub, reader, work, may_wait) {
            Ok(delivery) => {
                // Old changes that wait for memory must not hold up the newest ones.
                hub.is_turn_of_history &= delivery != Delivery::LacksMemory;
                Ok(delivery)
            }
            Err(HistoryError::Compacted(oldest)) => {
                hub.lost(work, oldest);
                Ok(Delivery::Advanced)
            }
            Err(HistoryError::Engine(error)) => Err(error),
        }
    }

    /// Delivers the newest changes if they are few, and concern few watches. This takes about as
    /// long as it took to apply them. Returns false if the work is left to [`step`](Self::step).
    pub fn short_step(&mut self, hub: &mut Hub, reader: &Reader) -> bool {
        let (from, revision) = (hub.cursor + 1, reader.revision());
        let answers_progress = hub.asking.first().is_some_and(|(at, _)| *at <= revision);
        if self.wide.is_some() || hub.stats().behind > 0 || answers_progress {
            return false;
        }
        let Some(work) = hub.work(revision) else { return true };
        if revision - from >= SHORT_CHANGES_MAX as i64 {
            return false;
        }
        let size = PageSize { bytes: SHORT_BYTES_MAX, cut_bytes: SHORT_BYTES_MAX };
        let Some(mut page) = reader.shared.changes_in_memory(work.span(), from, size) else {
            return false;
        };
        let mut matches = 0;
        let mut is_too_many = |_| {
            matches += 1;
            matches > SHORT_MATCHES_MAX
        };
        if page.len() > SHORT_CHANGES_MAX
            || page.changes.iter().any(|change| hub.synced.any(change.key(), &mut is_too_many))
        {
            return false;
        }
        let needs = hub.needs(work, &page);
        // After an error, `step` repeats the read and reports the error.
        let is_complete =
            reader.shared.complete_page(&mut page, &needs.0, size).is_ok() && page.through >= from;
        if is_complete {
            hub.advance(work, page);
        }
        is_complete
    }

    fn try_step(
        &mut self,
        hub: &mut Hub,
        reader: &Reader,
        work: Work,
        may_wait: bool,
    ) -> Result<Delivery, HistoryError> {
        let begin = |room| Some(Wide::new(work, self.account.clone(), room));
        let no_room = || self.account.count(Memory::Watches, 0);
        if let Some(mut wide) = self.wide.take() {
            if !wide.advance(hub, &reader.shared)? {
                self.wide = Some(wide);
            } else if wide.fits() {
                wide.deliver(hub);
            } else if may_wait {
                self.lack = Some((work, wide.size_bytes));
                return Ok(Delivery::LacksMemory);
            } else {
                wide.end_largest(hub);
                return Ok(Delivery::EndedWatches);
            }
        } else if let Some((_, bytes)) = self.lack.filter(|(of, _)| *of == work) {
            self.wide = match self.account.try_reserve(Memory::Watches, bytes) {
                Ok(room) => begin(room),
                Err(_) if may_wait => return Ok(Delivery::LacksMemory),
                Err(_) => begin(no_room()),
            };
            self.lack = None;
        } else {
            let bytes = hub.options.page_bytes;
            let size = PageSize { bytes, cut_bytes: bytes.saturating_mul(PAGES_MAX) };
            let mut page = reader.changes_in(work.span(), work.from(), size)?;
            hub.limit_matches(work, &mut page);
            let needs = hub.needs(work, &page);
            reader.shared.complete_page(&mut page, &needs.0, size)?;
            if page.through < page.from && page.from <= reader.revision() {
                self.wide = begin(no_room());
            } else {
                hub.advance(work, page);
            }
        }
        Ok(Delivery::Advanced)
    }
}

impl Hub {
    /// Maximum number of pairs of a watch and a change in one step, plus the pairs of one change.
    pub(super) fn step_matches_max(&self) -> usize {
        self.options.page_bytes
    }

    /// Cuts a page whose changes concern too many watches.
    fn limit_matches(&self, work: Work, page: &mut Changes) {
        let (index, matches_max) = (self.index(work), self.step_matches_max());
        if index.len().saturating_mul(page.len()) <= matches_max {
            return;
        }
        let mut matches = 0;
        for change in &page.changes {
            if matches > matches_max {
                return page.cut(change.revision);
            }
            index.any(change.key(), |_| {
                matches += 1;
                false
            });
        }
    }
}
