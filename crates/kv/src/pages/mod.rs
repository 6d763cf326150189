//! Reads ranges of keys at one revision, one page at a time.
//!
//! For each page, the reader takes the lock of the store's state only once. Under this lock, it
//! copies the page's data that is in memory. Then the reader releases the lock and reads the
//! missing data from the engine. At the end, the reader checks that the page's revision is still
//! readable. If the revision is no longer readable, a compaction may have removed a *generation* (a
//! version of a key) that the page needs.

mod copied;
mod count;
mod engine;

use bytes::Bytes;
use conclave_api::{errors::EtcdError, mvccpb::KeyValue};

use crate::{
    command::KvError,
    interval::{Interval, successor},
    layout::{self, Numbers},
    state::{Seen, Shared, State},
};
use copied::{Copied, CopiedKey, KeyState};
pub(crate) use count::Counts;
use engine::{Groups, Lookups};

/// Maximum number of keys that a reader examines in the map before it releases the lock.
pub(crate) const PAGE_KEYS_MAX: usize = 2048;
/// Maximum number of bytes that a reader copies before it releases the lock. A single value that is
/// larger than this is still copied as a whole.
pub(crate) const PAGE_BYTES_MAX: usize = 1 << 20;
/// A page ends when it has this many bytes of values. The map does not know the sizes of the values
/// that are only in the engine, so [`PAGE_BYTES_MAX`] cannot limit them. This limit is higher,
/// because the next page must copy the remaining keys again.
const COMPLETED_BYTES_MAX: usize = 8 << 20;
/// Minimum number of keys for which the reader scans the engine. If a page needs fewer keys from
/// the engine, the reader looks them up one by one.
const SCAN_KEYS_MIN: usize = 4;

/// In the answer to a range request, values up to this size can be slices of a larger buffer. A
/// longer value keeps only its own memory alive, so a caller can hold it without a copy.
pub const PACKED_BYTES_MAX: usize = layout::INDEXED_BYTES_MAX;

/// The revision of a read. See [`Reader::view`](crate::Reader::view).
#[derive(Clone, Copy, Debug)]
pub struct View {
    pub(crate) revision: i64,
    /// The number of snapshots that the store had installed when the read chose its revision. If
    /// this number changes, the read must start again.
    pub(crate) incarnation: u64,
}

/// The revision filters of a read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Filter {
    pub(crate) modified_min: i64,
    pub(crate) modified_max: i64,
    pub(crate) created_min: i64,
    pub(crate) created_max: i64,
}

impl Filter {
    fn passes(&self, numbers: &Numbers) -> bool {
        // Zero means no bound. A negative lower bound excludes nothing.
        (self.modified_max == 0 || numbers.modified <= self.modified_max)
            && (self.modified_min == 0 || numbers.modified >= self.modified_min)
            && (self.created_max == 0 || numbers.created <= self.created_max)
            && (self.created_min == 0 || numbers.created >= self.created_min)
    }
}

/// Says at which revision to read, which keys to return, and whether to read their values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query {
    pub(crate) view: View,
    pub(crate) filter: Filter,
    /// Whether to read the values too.
    pub(crate) values: bool,
}

impl Query {
    /// Asks for every key, without its value.
    pub(crate) fn keys(view: View) -> Self {
        Self { view, filter: Filter::default(), values: false }
    }

    /// Asks for every key and its value.
    pub(crate) fn pairs(view: View) -> Self {
        Self { values: true, ..Self::keys(view) }
    }

    /// Builds the `KeyValue` that the query returns for one version of a key. Returns `None` if the
    /// filter excludes this version.
    fn answer(&self, key: Bytes, numbers: &Numbers, value: Bytes) -> Option<KeyValue> {
        let value = if self.values { unpacked(value) } else { Bytes::new() };
        self.filter.passes(numbers).then(|| key_value(key, numbers, value))
    }
}

/// The answer to a [`Query`] for the first part of a range.
#[derive(Default)]
pub(crate) struct Page {
    pub(crate) kvs: Vec<KeyValue>,
    /// The number of keys that exist in this part, including those that the filter excluded.
    pub(crate) seen: i64,
    /// The key at which the next page starts, if there may be more keys.
    pub(crate) resume: Option<Bytes>,
}

impl Shared {
    /// The newest readable revision.
    pub(crate) fn view(&self) -> View {
        let state = self.state.peek();
        View { revision: state.readable, incarnation: state.incarnation }
    }

    /// Reads the first part of a range: at most `keys_max` keys that pass the filter.
    pub(crate) fn page(
        &self,
        interval: &Interval,
        query: &Query,
        keys_max: usize,
    ) -> Result<Page, KvError> {
        let copied = self.copy(interval, query, keys_max)?;
        let reads_engine = !copied.complete || copied.in_engine > 0;
        let page = if copied.complete {
            self.complete(copied, query)?
        } else {
            self.merge(copied, interval, query, keys_max)?
        };
        if reads_engine {
            check(&self.state.read(), query.view)?;
        }
        Ok(page)
    }

    /// Builds the page from the copied keys, and reads missing data from the engine key by key.
    fn complete(&self, copied: Copied, query: &Query) -> Result<Page, KvError> {
        let Copied { arena, keys, excluded, resume, in_engine, live_keys, .. } = copied;
        let (mut engine_reads, mut missed) = (0, Vec::new());
        let mut engine = Lookups::new(&*self.store, in_engine >= SCAN_KEYS_MIN);
        let mut page = Page { kvs: Vec::with_capacity(keys.len()), seen: excluded, resume };
        let mut size_bytes = 0;
        for CopiedKey { key_at, value_at, end, state, excluded_before } in keys {
            let key = arena.slice(key_at..value_at);
            if size_bytes >= COMPLETED_BYTES_MAX {
                page.seen -= excluded - excluded_before;
                page.resume = Some(key);
                break;
            }
            let at = page.kvs.len();
            engine_reads += usize::from(matches!(
                state,
                KeyState::ValueInEngine { .. } | KeyState::InEngine(_)
            ));
            match state {
                KeyState::Here(numbers) => {
                    page.seen += 1;
                    page.kvs.push(key_value(key, &numbers, arena.slice(value_at..end)));
                }
                KeyState::Large(numbers, value) => {
                    page.seen += 1;
                    page.kvs.push(key_value(key, &numbers, value));
                }
                KeyState::ValueInEngine { numbers, is_large } => {
                    let value = if is_large {
                        engine.large(&key, numbers.modified)?.map(unpacked)
                    } else {
                        engine.value(&key, numbers.modified)?
                    };
                    missed.push(at);
                    check_found(value.is_some(), self, query.view)?;
                    page.seen += 1;
                    page.kvs.push(key_value(key, &numbers, value.unwrap_or_default()));
                }
                KeyState::InEngine(modified) => {
                    let found = engine.newest_at(&key, query.view.revision, modified)?;
                    if let Some((numbers, value)) = found {
                        page.seen += 1;
                        page.kvs.extend(query.answer(key, &numbers, value));
                    }
                }
                KeyState::Absent => {}
            }
            size_bytes += page.kvs.get(at).map_or(0, |kv| kv.value.len());
        }
        self.count_engine_reads(engine_reads);
        self.note_misses(&page.kvs, &missed, query.view, live_keys);
        Ok(page)
    }

    /// Merges the keys copied from memory with the engine's keys in the same range. The merge adds
    /// keys that existed at the page's revision but were deleted later. The map in memory no longer
    /// has these keys.
    fn merge(
        &self,
        copied: Copied,
        interval: &Interval,
        query: &Query,
        keys_max: usize,
    ) -> Result<Page, KvError> {
        let Copied { arena, keys, resume, .. } = copied;
        let part =
            resume.as_ref().map_or_else(|| interval.clone(), |resume| interval.until(resume));
        let mut groups = Groups::new(&*self.store, &part, query.view.revision)?;
        let mut from_engine = groups.next()?;
        let mut in_map = keys.into_iter().peekable();
        let mut page = Page { resume, ..Page::default() };
        let mut looked_at = 0;
        let mut size_bytes = 0;
        loop {
            let next_in_map = in_map.peek().map(|next| arena.slice(next.key_at..next.value_at));
            let key = match (&next_in_map, &from_engine) {
                (None, None) => break,
                (Some(key), None) => key.clone(),
                (None, Some(group)) => group.key.clone(),
                (Some(key), Some(group)) => key.min(&group.key).clone(),
            };
            if page.kvs.len() == keys_max
                || looked_at == PAGE_KEYS_MAX
                || size_bytes >= PAGE_BYTES_MAX
            {
                page.resume = Some(key);
                break;
            }
            looked_at += 1;
            let copied_key = next_in_map.filter(|next| *next == key).and_then(|_| in_map.next());
            let group = match &from_engine {
                Some(group) if group.key == key => {
                    std::mem::replace(&mut from_engine, groups.next()?)
                }
                _ => None,
            };
            let stored = group.and_then(|group| group.generation);
            let generation = match copied_key {
                Some(CopiedKey { state: KeyState::Absent, .. }) => None,
                Some(CopiedKey { state: KeyState::Here(numbers), value_at, end, .. }) => {
                    Some((numbers, arena.slice(value_at..end)))
                }
                Some(CopiedKey { state: KeyState::Large(numbers, value), .. }) => {
                    Some((numbers, value))
                }
                Some(CopiedKey { state: KeyState::ValueInEngine { numbers, .. }, .. }) => {
                    let value = stored.filter(|(at, _)| at.modified == numbers.modified);
                    check_found(value.is_some(), self, query.view)?;
                    value
                }
                Some(CopiedKey { state: KeyState::InEngine(_), .. }) | None => stored,
            };
            if let Some((numbers, value)) = generation {
                page.seen += 1;
                let bytes = key.len() + value.len();
                if let Some(answer) = query.answer(key, &numbers, value) {
                    size_bytes += bytes;
                    page.kvs.push(answer);
                }
            }
        }
        self.count_engine_reads(looked_at);
        Ok(page)
    }

    pub(crate) fn get(&self, key: &Bytes, query: &Query) -> Result<Option<KeyValue>, KvError> {
        if let Some(answer) = self.get_from_memory(key, query)? {
            return Ok(answer);
        }
        let interval = Interval::new(key, &Bytes::new());
        Ok(self.page(&interval, query, 1)?.kvs.pop())
    }

    /// Like [`get`](Self::get), but returns `None` if the answer needs the engine.
    fn get_from_memory(
        &self,
        key: &Bytes,
        query: &Query,
    ) -> Result<Option<Option<KeyValue>>, KvError> {
        let state = self.state.read();
        check(&state, query.view)?;
        if query.view.revision < state.forgotten {
            return Ok(None);
        }
        let Some(newest) = state.newest(key) else { return Ok(Some(None)) };
        let (numbers, value) = match state.see(key, newest, query.view.revision) {
            Seen::Absent => return Ok(Some(None)),
            Seen::InEngine => return Ok(None),
            Seen::Generation(numbers, _) if !query.values => (numbers, Bytes::new()),
            Seen::Generation(_, None) => return Ok(None),
            Seen::Generation(numbers, Some(value)) => (numbers, Bytes::copy_from_slice(value)),
        };
        Ok(Some(query.filter.passes(numbers).then(|| key_value(key.clone(), numbers, value))))
    }

    /// Reads the missing values of key-value pairs. The keys can be in any order.
    pub(crate) fn fill(&self, kvs: &mut [KeyValue], view: View) -> Result<(), KvError> {
        for kvs in kvs.chunks_mut(PAGE_KEYS_MAX) {
            let mut missing = Vec::new();
            {
                let state = self.state.read();
                check(&state, view)?;
                for (at, kv) in kvs.iter_mut().enumerate() {
                    match state
                        .newest(&kv.key)
                        .map(|newest| state.see(&kv.key, newest, view.revision))
                    {
                        Some(Seen::Generation(_, Some(value))) => {
                            kv.value = Bytes::copy_from_slice(value)
                        }
                        _ => missing.push(at),
                    }
                }
            }
            if missing.is_empty() {
                continue;
            }
            self.count_engine_reads(missing.len());
            let mut engine = Lookups::new(&*self.store, false);
            for at in missing {
                let value = engine.value(&kvs[at].key, kvs[at].mod_revision)?;
                check_found(value.is_some(), self, view)?;
                kvs[at].value = value.unwrap_or_default();
            }
            check(&self.state.read(), view)?;
        }
        Ok(())
    }
}

/// Copies a long value out of its block of the engine. See [`PACKED_BYTES_MAX`].
fn unpacked(value: Bytes) -> Bytes {
    if value.len() > PACKED_BYTES_MAX { Bytes::copy_from_slice(&value) } else { value }
}

/// Checks that a revision can still be read.
pub(crate) fn check(state: &State, view: View) -> Result<(), KvError> {
    if state.compacted > view.revision || state.incarnation != view.incarnation {
        return Err(EtcdError::Compacted.into());
    }
    Ok(())
}

/// Returns an error if a *generation* (one version of a key) was not found. Either a compaction has
/// removed the generation in the meantime, or the engine is damaged.
fn check_found(found: bool, shared: &Shared, view: View) -> Result<(), KvError> {
    if found {
        return Ok(());
    }
    check(&shared.state.read(), view)?;
    Err(layout::damaged("a generation is missing although the index names it").into())
}

pub(crate) fn key_value(key: Bytes, numbers: &Numbers, value: Bytes) -> KeyValue {
    KeyValue {
        key,
        create_revision: numbers.created,
        mod_revision: numbers.modified,
        version: numbers.version,
        value,
        lease: numbers.lease,
    }
}

/// The part of a range after a key.
pub(crate) fn after(interval: &Interval, key: &[u8]) -> Interval {
    interval.rest(successor(key))
}
