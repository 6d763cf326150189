//! Reads the values that a page of the history lacks.

use bytes::Bytes;
use conclave_api::mvccpb::KeyValue;
use conclave_storage::StateStore;

use super::{Before, Change, Changes, HistoryError, Need, PageSize, Payload, Span};
use crate::{
    generations::{generation_at, newest_at},
    layout::damaged,
    pages::key_value,
    state::Shared,
};

impl Shared {
    /// Reads the missing data of a page. [Cuts](Changes::cut) the page where this data has `size`.
    pub(crate) fn complete_page(
        &self,
        page: &mut Changes,
        needs: &[Need],
        size: PageSize,
    ) -> Result<(), HistoryError> {
        let (mut size_bytes, mut last) = (0, i64::MAX);
        for need in needs {
            let Some(change) = page.changes.get_mut(need.at) else { continue };
            let revision = change.revision;
            if size_bytes > if last < revision { size.bytes } else { size.cut_bytes } {
                page.cut(revision);
                break;
            }
            last = revision;
            self.complete_change(page.span, change, need.before)?;
            size_bytes += change.size_bytes();
        }
        if page.is_from_engine {
            self.still_there(page.span, page.from)?;
        }
        Ok(())
    }

    /// Reads the value of a change. Also reads the key's previous state, if `before` is true.
    pub(crate) fn complete_change(
        &self,
        span: Span,
        change: &mut Change,
        before: bool,
    ) -> Result<(), HistoryError> {
        if !change.is_read() {
            self.count_engine_reads(1);
            change.payload = Payload::Read(self.generation(&*self.store, span, change)?);
        }
        if before && let Before::Unread(replaced) = change.before {
            self.count_engine_reads(1);
            change.before = self.before(&*self.store, span, change, replaced)?;
        }
        Ok(())
    }

    /// Reads the key-value pair that a put has written. The pair comes from the state engine.
    fn generation(
        &self,
        store: &dyn StateStore,
        span: Span,
        change: &Change,
    ) -> Result<KeyValue, HistoryError> {
        let key = change.key();
        if let Some((numbers, value)) = generation_at(store, key, change.revision)? {
            return Ok(key_value(Bytes::copy_from_slice(key), &numbers, value));
        }
        self.still_there(span, change.revision)?;
        Err(damaged("a generation is missing although the history names it").into())
    }

    /// Reads the previous state of a changed key from the state engine. Returns `Nothing` if the
    /// previous state is compacted.
    fn before(
        &self,
        store: &dyn StateStore,
        span: Span,
        change: &Change,
        replaced: i64,
    ) -> Result<Before, HistoryError> {
        let is_creation =
            matches!(&change.payload, Payload::Read(kv) if kv.create_revision == kv.mod_revision);
        if is_creation || self.is_superseded(span, change.revision) {
            return Ok(Before::Nothing);
        }
        let key = change.key();
        // A lookup asks the filters of the engine's runs, but a search reads each run.
        let known = match &change.payload {
            _ if (1..change.revision).contains(&replaced) => Some(replaced),
            Payload::Read(kv) if kv.version == 2 => Some(kv.create_revision),
            _ => None,
        };
        let mut previous =
            known.map_or(Ok(None), |revision| generation_at(store, key, revision))?;
        if previous.is_none() {
            previous = newest_at(store, key, change.revision - 1)?;
        }
        match previous {
            Some((numbers, value)) => {
                Ok(Before::Read(key_value(Bytes::copy_from_slice(key), &numbers, value)))
            }
            // One revision can create and delete the same key. In this case, the key had no
            // previous state.
            None if change.is_deletion || self.is_superseded(span, change.revision) => {
                Ok(Before::Nothing)
            }
            None => Err(damaged("the previous generation of a changed key is missing").into()),
        }
    }
}
