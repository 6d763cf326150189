//! Reads the history in revision order, one page at a time. Watches get their events from these
//! pages.
//!
//! A page with the newest changes comes from the [`head`](crate::head) in memory. A page with older
//! changes comes from the engine's [`history`]. A page contains whole revisions. At first, a page
//! can lack two things: values that only the engine has, and the previous state of keys.
//! [`Reader::complete`] fetches the missing data, but only for changes that a watch needs.
//!
//! Compaction affects two kinds of watches differently:
//!
//! - A watch that has seen every change so far must not be interrupted. So it can read even
//!   compacted changes, as long as they are still stored ([`Span::Kept`]).
//! - A watch that starts at a past revision never reads compacted changes ([`Span::Readable`]). So
//!   its events do not depend on when a checkpoint removes these changes.

mod completion;
mod slices;

use std::{
    fmt,
    iter::successors,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use conclave_api::mvccpb::KeyValue;
use conclave_storage::StateError;
use parking_lot::{RwLock, RwLockReadGuard};

pub(crate) use self::slices::Slices;
use crate::{
    head::{Head, HeadEntry},
    history,
    layout::Numbers,
    pages::key_value,
    reader::Reader,
    state::{Shared, State},
    watch::{Needs, Now},
};

/// Number of changes that a reader copies before it releases the lock of the state, so that other
/// threads can take this lock.
const SLICE_CHANGES: usize = 1024;
/// Estimated memory overhead of each change. The key and the value are counted separately.
const CHANGE_COST_BYTES: usize = 128;
/// The names of changes fill only this part of a page, as a divisor. The rest is for their values.
const NAMES_SHARE: usize = 8;

/// Receives a notification when readers can see a new revision. The apply thread calls the
/// observer without the lock of the state. The next command waits, so the call must be short.
pub trait RevisionObserver: Send + Sync + fmt::Debug {
    /// Called after new revisions have become visible to readers, and after a compaction.
    fn advanced(&self);
}

/// The list is shared, so that a new observer never waits for a notification.
#[derive(Debug, Default)]
pub(crate) struct Observers(RwLock<Arc<Vec<Weak<dyn RevisionObserver>>>>);

impl Observers {
    pub(crate) fn notify(&self) {
        let observers = Arc::clone(&self.0.read());
        observers.iter().filter_map(Weak::upgrade).for_each(|observer| observer.advanced());
    }
}

/// The reason why the history cannot be read from a given revision.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HistoryError {
    /// The requested revision is compacted. The value is the oldest available revision.
    #[error("the revision is compacted; the oldest available one is {0}")]
    Compacted(i64),
    /// An error of the state engine.
    #[error(transparent)]
    Engine(#[from] StateError),
}

/// The state of a key before a change.
#[derive(Clone, Debug)]
pub(crate) enum Before {
    /// The state of the key is only in the state engine, and was not read yet. The number is
    /// [`HeadEntry::replaced`].
    Unread(i64),
    /// The key did not exist, or its previous state is compacted.
    Nothing,
    Memory(HeadEntry),
    Read(KeyValue),
}

impl Before {
    /// The previous key-value pair, or `None` if it does not exist or was not read yet.
    pub(crate) fn kv(&self) -> Option<KeyValue> {
        match self {
            Self::Unread(_) | Self::Nothing => None,
            Self::Memory(entry) => Some(whole(entry)),
            Self::Read(kv) => Some(kv.clone()),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) revision: i64,
    pub(crate) is_deletion: bool,
    payload: Payload,
    pub(crate) before: Before,
    /// The encoded event in two forms: without and with the previous state of the key. Each form is
    /// encoded when the first watch needs it.
    pub(crate) encoded: [Option<Bytes>; 2],
}

#[derive(Clone, Debug)]
enum Payload {
    Memory(HeadEntry),
    /// Only the key is known. The value is in the state engine.
    Named(Bytes),
    Read(KeyValue),
}

impl Change {
    fn new(revision: i64, is_deletion: bool, payload: Payload, before: Before) -> Self {
        Self { revision, is_deletion, payload, before, encoded: [None, None] }
    }

    pub(crate) fn key(&self) -> &[u8] {
        match &self.payload {
            Payload::Memory(entry) => entry.key(),
            Payload::Named(key) => key,
            Payload::Read(kv) => &kv.key,
        }
    }

    /// Whether the value of the change was read. Also true for a deletion, which has no value.
    pub(crate) fn is_read(&self) -> bool {
        self.is_deletion || !matches!(self.payload, Payload::Named(_))
    }

    pub(crate) fn lacks_before(&self) -> bool {
        matches!(self.before, Before::Unread(_))
    }

    /// The key-value pair of the event. For a deletion, the pair has only the key and the revision.
    pub(crate) fn kv(&self) -> KeyValue {
        match &self.payload {
            Payload::Read(kv) => kv.clone(),
            Payload::Memory(entry) if !self.is_deletion => whole(entry),
            Payload::Memory(_) | Payload::Named(_) => KeyValue {
                key: Bytes::copy_from_slice(self.key()),
                mod_revision: self.revision,
                ..KeyValue::default()
            },
        }
    }

    fn size_bytes(&self) -> usize {
        let before = match &self.before {
            Before::Memory(entry) => entry.value().len(),
            Before::Read(kv) => kv.value.len(),
            Before::Unread(_) | Before::Nothing => 0,
        };
        let payload = match &self.payload {
            Payload::Memory(entry) => entry.payload.len(),
            Payload::Named(key) => key.len(),
            Payload::Read(kv) => kv.key.len() + kv.value.len(),
        };
        payload + before + CHANGE_COST_BYTES
    }
}

/// Which changes of the history a page can contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// All changes that are still stored. Used for watches that have seen every change so far.
    Kept,
    /// Only changes that are not compacted. Used for watches that start at a past revision.
    Readable,
}

/// A part of the history: all changes in a range of revisions, in order.
#[derive(Clone, Debug)]
pub struct Changes {
    pub(crate) from: i64,
    pub(crate) through: i64,
    pub(crate) changes: Vec<Change>,
    span: Span,
    pub(crate) is_from_engine: bool,
    /// A clone of [`State::pages`]. While this clone exists, the state knows that this page may
    /// still use some of the state's payloads. `None` if the page uses none of these payloads.
    ///
    /// Keep this field last: it must be dropped after the payloads, and Rust drops fields in order.
    _pages: Option<Arc<()>>,
}

/// A change whose data is incomplete. `at` is the index of the change in the page. `before` is true
/// if the previous state of the key is missing and a watch needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    pub(crate) at: usize,
    pub(crate) before: bool,
}

/// The limits of a page, in bytes of memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize {
    /// A page of this size takes no further revision.
    pub(crate) bytes: usize,
    /// A page above this size drops its incomplete last revision, even if it has no other.
    pub(crate) cut_bytes: usize,
}

impl From<usize> for PageSize {
    fn from(bytes: usize) -> Self {
        Self { bytes, cut_bytes: usize::MAX }
    }
}

impl Changes {
    /// Ends the page before `revision`.
    pub(crate) fn cut(&mut self, revision: i64) {
        self.changes.truncate(self.changes.partition_point(|change| change.revision < revision));
        self.through = revision - 1;
    }

    fn with_names(self, names: Vec<history::Name>) -> Self {
        let changes = names.into_iter().map(|name| {
            let before = Before::Unread(name.replaced);
            Change::new(name.revision, name.is_deletion, Payload::Named(name.key), before)
        });
        Self { changes: changes.collect(), is_from_engine: true, ..self }
    }

    pub(crate) fn nothing(span: Span, from: i64, through: i64) -> Self {
        Self { from, through, changes: Vec::new(), span, is_from_engine: false, _pages: None }
    }

    /// The first revision that the page covers.
    #[must_use]
    pub fn from(&self) -> i64 {
        self.from
    }

    /// The last revision that the page covers completely.
    #[must_use]
    pub fn through(&self) -> i64 {
        self.through
    }

    /// The number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether the page has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// The result of copying some changes into a page. The changes come from the [`head`](crate::head),
/// which is in memory.
enum Slice {
    /// There may be more changes in memory, from this position on.
    More(u64),
    Done,
    /// The next change is no longer in memory.
    Gone,
}

impl Reader {
    /// Registers an observer of the newest revision. The store notifies the observer until the
    /// observer is dropped.
    pub fn observe(&self, observer: &Arc<dyn RevisionObserver>) {
        let mut observers = self.shared.observers.0.write();
        let observers = Arc::make_mut(&mut observers);
        observers.retain(|known| known.strong_count() > 0);
        observers.push(Arc::downgrade(observer));
    }

    /// Reads one page of the history, starting at the revision `from`. The page contains whole
    /// revisions and takes about `bytes_max` bytes of memory. If the first revision alone needs
    /// more memory, the page contains only this revision. The method can read from the engine.
    ///
    /// # Errors
    /// `Compacted` if part of the requested history was removed, and errors of the state engine.
    pub fn changes(&self, from: i64, bytes_max: usize) -> Result<Changes, HistoryError> {
        self.changes_in(Span::Kept, from, bytes_max.into())
    }

    pub(crate) fn changes_in(
        &self,
        span: Span,
        from: i64,
        size: PageSize,
    ) -> Result<Changes, HistoryError> {
        let from = from.max(0);
        loop {
            let (readable, in_engine);
            {
                let state = self.shared.state.read();
                let is_in_gap = from < state.stores.follower.gap_end();
                if is_in_gap || span == Span::Readable && from < oldest(&state) {
                    return Err(HistoryError::Compacted(oldest(&state)));
                }
                readable = state.readable;
                in_engine = state.head.first_pending().unwrap_or(i64::MAX).min(readable + 1);
            }
            if from > readable {
                return Ok(Changes::nothing(span, from, from - 1));
            }
            if from < in_engine {
                return self.shared.changes_in_engine(span, from, in_engine, size);
            }
            if let Some(changes) = self.shared.changes_in_memory(span, from, size) {
                return Ok(changes);
            }
            // During the read, a checkpoint has moved the changes to the state engine, or a
            // snapshot has replaced the state. So try again.
        }
    }

    /// The newest readable revision, and the oldest revision that can be watched.
    #[must_use]
    pub fn now(&self) -> Now {
        let state = self.shared.state.peek();
        Now { revision: state.readable, oldest: oldest(&state) }
    }

    /// Reads missing data of a page from the engine.
    ///
    /// # Errors
    /// `Compacted` if part of the data was removed, and errors of the state engine.
    pub fn complete(&self, page: &mut Changes, Needs(needs): &Needs) -> Result<(), HistoryError> {
        self.shared.complete_page(page, needs, usize::MAX.into())
    }
}

impl Shared {
    /// Copies a page of the history from memory. Returns `None` if some of the changes are not in
    /// memory.
    pub(crate) fn changes_in_memory(
        &self,
        span: Span,
        from: i64,
        size: PageSize,
    ) -> Option<Changes> {
        self.changes_in_slices(span, from, size, |state| RwLockReadGuard::bump(state))
    }

    /// Copies the changes in small slices. Calls the function `between` before each slice except
    /// the first, so that other threads can take the lock of the state.
    fn changes_in_slices(
        &self,
        span: Span,
        from: i64,
        size: PageSize,
        mut between: impl FnMut(&mut RwLockReadGuard<'_, State>),
    ) -> Option<Changes> {
        let mut size_bytes = 0;
        let mut state = self.state.read();
        let mut page = Changes {
            _pages: Some(Arc::clone(&state.pages)),
            ..Changes::nothing(span, from, from - 1)
        };
        let incarnation = state.incarnation;
        if state.head.first_pending().is_none_or(|first| first > from) {
            return None;
        }
        let mut position = state.head.position_of(from);
        loop {
            match copy(&state, position, size, &mut size_bytes, &mut page) {
                Slice::More(next) => position = next,
                Slice::Done => return Some(page),
                Slice::Gone => return None,
            }
            between(&mut state);
            if state.incarnation != incarnation {
                return None;
            }
        }
    }

    fn changes_in_engine(
        &self,
        span: Span,
        from: i64,
        to: i64,
        size: PageSize,
    ) -> Result<Changes, HistoryError> {
        self.still_there(span, from)?;
        let size = PageSize { bytes: size.bytes / NAMES_SHARE, ..size };
        let (names, through) = history::names(&*self.store, from, to, size)?;
        self.still_there(span, from)?;
        Ok(Changes::nothing(span, from, through).with_names(names))
    }

    /// Whether compaction has made the data from before `revision` unavailable. For
    /// [`Span::Readable`], compacted data is unavailable at once. For [`Span::Kept`], it stays
    /// available until a checkpoint removes it.
    fn is_superseded(&self, span: Span, revision: i64) -> bool {
        let state = self.state.read();
        let is_compacted = state.compacted >= revision;
        let is_in_gap = state.stores.follower.gap_end() >= revision;
        drop(state);
        is_compacted && (is_in_gap || span == Span::Readable || self.garbage.may_lack(revision))
    }

    /// Returns an error if the changes of the revision `from` are no longer available.
    pub(crate) fn still_there(&self, span: Span, from: i64) -> Result<(), HistoryError> {
        if self.is_superseded(span, from + 1) {
            return Err(HistoryError::Compacted(oldest(&self.state.read())));
        }
        Ok(())
    }
}

/// The oldest readable revision, or zero if the store was never compacted.
fn oldest(state: &State) -> i64 {
    state.compacted.max(0)
}

/// Copies changes from the head into a page. The *head* holds the newest changes in memory. The
/// copy starts at the position `from` in the head.
fn copy(
    state: &State,
    from: u64,
    size: PageSize,
    size_bytes: &mut usize,
    page: &mut Changes,
) -> Slice {
    // A batch can have closed a gap since the caller's check. Its changes are not the source's.
    if page.from < state.stores.follower.gap_end() {
        return Slice::Gone;
    }
    let end = state.head.end();
    let mut at = from;
    while at < end {
        let Some(entry) = state.head.get(at) else { return Slice::Gone };
        let revision = entry.numbers.modified;
        if revision > state.readable {
            break;
        }
        if revision > page.through {
            // The page now has all changes before this revision.
            page.through = revision - 1;
            let is_next = page.changes.last().is_some_and(|last| last.revision < revision);
            if is_next && *size_bytes >= size.bytes {
                return Slice::Done;
            }
        }
        if *size_bytes > size.cut_bytes {
            page.cut(revision);
            return Slice::Done;
        }
        if at - from >= SLICE_CHANGES as u64 {
            return Slice::More(at);
        }
        let mut change = of_entry(&state.head, entry);
        if page.span == Span::Readable {
            as_in_engine(state, entry, &mut change, page);
        }
        *size_bytes += change.size_bytes();
        page.changes.push(change);
        at += 1;
    }
    page.through = state.readable;
    Slice::Done
}

/// Adjusts a change from memory to what the state engine would return, so that the answer does not
/// depend on where changes are stored:
///
/// - Drops the key's previous state if it is compacted.
/// - If the key changed earlier in the same revision, removes that earlier change from the page.
fn as_in_engine(state: &State, entry: &HeadEntry, change: &mut Change, page: &mut Changes) {
    if change.revision <= state.compacted {
        change.before = Before::Nothing;
    }
    if state
        .head
        .get(entry.previous)
        .is_some_and(|previous| previous.numbers.modified == change.revision)
    {
        let is_earlier = |of: &Change| of.revision == change.revision && of.key() == change.key();
        if let Some(at) = page.changes.iter().rposition(is_earlier) {
            page.changes.remove(at);
        }
    }
}

fn of_entry(head: &Head, entry: &HeadEntry) -> Change {
    let Numbers { created, modified, .. } = entry.numbers;
    let before = if created == modified { Before::Nothing } else { before_in_memory(head, entry) };
    Change::new(modified, entry.numbers.is_deletion(), Payload::Memory(entry.clone()), before)
}

fn before_in_memory(head: &Head, entry: &HeadEntry) -> Before {
    let mut older = successors(head.get(entry.previous), |older| head.get(older.previous));
    // The key's previous state must come from an earlier revision. So skip other changes of the key
    // within the same revision.
    match older.find(|older| older.numbers.modified < entry.numbers.modified) {
        None => Before::Unread(entry.replaced),
        Some(before) if before.numbers.is_deletion() => Before::Nothing,
        Some(before) => Before::Memory(before.clone()),
    }
}

/// The key-value pair of an entry in memory. The pair shares the entry's bytes.
fn whole(entry: &HeadEntry) -> KeyValue {
    let joint = Bytes::from_owner(Arc::clone(&entry.payload));
    let value_at = entry.key_bytes as usize;
    key_value(joint.slice(..value_at), &entry.numbers, joint.slice(value_at..))
}

#[cfg(test)]
mod tests {
    use conclave_api::etcdserverpb::PutRequest;
    use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId, Slot, SnapshotMeta};
    use conclave_storage::{MemoryEngine, StateEngine, StateMachine};

    use super::{RwLockReadGuard, SLICE_CHANGES, Span};
    use crate::{
        command::{self, Revision},
        machine::{Machine, Options},
    };

    fn put(machine: &mut Machine, key: &'static str) {
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        let entry = Entry {
            slot: machine.applied().next(),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::default(),
            payload: command::put(Revision::Next, &put),
        };
        machine.apply(&[entry], &|_| true, &mut Vec::new());
    }

    #[test]
    fn changes_that_a_checkpoint_moved_to_the_engine_are_not_skipped() {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (mut machine, reader) = Machine::open(store, Options::default()).unwrap();
        put(&mut machine, "a");
        put(&mut machine, "b");
        let in_memory = |from| {
            let changes = reader.shared.changes_in_memory(Span::Kept, from, 1000.into())?;
            Some((changes.len(), changes.through()))
        };
        assert_eq!((in_memory(2), in_memory(3)), (Some((2, 3)), Some((1, 3))));
        let meta = SnapshotMeta { slot: Slot(2), ..SnapshotMeta::default() };
        machine.checkpoint(meta).unwrap().run().unwrap();
        assert_eq!(
            in_memory(2),
            Some((2, 3)),
            "the head keeps the changes until the checkpoint is reported as complete"
        );
        machine.checkpointed();
        put(&mut machine, "c");
        assert_eq!((in_memory(2), in_memory(4)), (None, Some((1, 4))));
        let whole = reader.changes(2, 1000).unwrap();
        assert_eq!((whole.len(), whole.through()), (2, 3));
    }

    /// If a snapshot replaces the state while a page is being read, the reader must start again.
    /// Otherwise the page would mix changes from two histories.
    #[test]
    fn a_page_interrupted_by_a_snapshot_is_read_again() {
        let store = || MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (mut machine, reader) = Machine::open(store(), Options::default()).unwrap();
        let (mut other, _) = Machine::open(store(), Options::default()).unwrap();
        for _ in 0..SLICE_CHANGES + 10 {
            put(&mut machine, "ours");
            put(&mut other, "theirs");
        }
        put(&mut other, "one more");
        let meta = SnapshotMeta { slot: other.applied(), ..SnapshotMeta::default() };
        other.checkpoint(meta).unwrap().run().unwrap();
        other.checkpointed();
        let (mut source, mut sink) = (other.snapshot().unwrap(), machine.receive(1).unwrap());
        while let Some(piece) = source.next(1 << 20).unwrap() {
            sink.piece(piece).unwrap();
        }
        let meta = sink.finish().unwrap();
        let mut cuts = 0;
        let page = reader.shared.changes_in_slices(Span::Kept, 2, usize::MAX.into(), |state| {
            cuts += 1;
            RwLockReadGuard::unlocked(state, || machine.install(&meta).unwrap());
        });
        assert_eq!((page.map(|page| page.len()), cuts), (None, 1));
        let page = reader.changes(2, usize::MAX).unwrap();
        assert_eq!((page.len(), page.through()), (SLICE_CHANGES + 11, reader.revision()));
        assert!(page.changes.iter().all(|change| change.key() != b"ours"));
    }

    #[test]
    fn values_shared_with_a_page_do_not_count_as_cached() {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (mut machine, reader) = Machine::open(store, Options::default()).unwrap();
        let mut counted = Vec::new();
        for _ in 0..3 {
            put(&mut machine, "a");
            put(&mut machine, "a");
            let page = reader.changes(reader.revision() - 1, 1000).unwrap();
            assert_eq!(page.len(), 2);
            let meta = SnapshotMeta { slot: machine.applied(), ..SnapshotMeta::default() };
            machine.checkpoint(meta).unwrap().run().unwrap();
            machine.checkpointed();
            drop(page);
            counted.push(reader.stats().cached_value_bytes);
        }
        assert_eq!(counted, [25; 3], "only the key's newest value and its overhead count");
    }
}
