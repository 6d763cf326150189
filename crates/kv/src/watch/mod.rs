//! Delivers changes to the streams that watch them. The [`Hub`] uses no clock, no lock and no I/O.
//!
//! # Vocabulary
//!
//! A client opens a *stream*. The stream has *watches*, and a queue of [`Frame`]s to send. The hub
//! delivers new changes in the order of their revisions. The hub's *cursor* is the last revision
//! that the hub has delivered or skipped. The hub skips revisions while no watch waits for new
//! changes. A watch is *synced* if it has received everything up to the cursor. A watch is *behind*
//! if it must still receive older changes from the history. A watch is *parked* if it is behind and
//! the queue of its stream is full.
//!
//! | from | to | when |
//! |---|---|---|
//! | new | behind | the watch starts in the past |
//! | new | synced | the watch starts now or later |
//! | behind | synced | the watch has caught up |
//! | behind or synced | parked | the watch has events to send, but its stream's queue is full |
//! | parked | behind | the queue has room again |
//!
//! # Invariants
//!
//! 1. Beginning at its start revision, a watch receives all changes of its keys, except the changes
//!    that its filters exclude. It receives them exactly once and in order. If this is no longer
//!    possible, the watch ends, and its client receives a message about the end.
//! 2. The changes of one revision are in one frame. If the watch allows fragments, these changes
//!    can instead be split into consecutive fragments.
//! 3. The first message of a watch confirms its creation.
//! 4. A progress message reports a revision. The client receives all changes up to this revision
//!    before the message. This revision is never above the cursor, and never 0.
//! 5. A queue that has [`Options::queue_bytes_max`] bytes or more takes no further events. If a
//!    client does not read its stream, its watches are parked. A parked watch stores only its next
//!    revision, and no other watch waits for it.
//!
//! # How to drive the watches
//!
//! 1. Streams start with [`open`](Hub::open) and end with [`close`](Hub::close). Requests on a
//!    stream are [`create`](Hub::create), [`cancel`](Hub::cancel) and
//!    [`ask_progress`](Hub::ask_progress).
//! 2. As long as [`work`](Hub::work) requests a page, read and deliver this page with an
//!    [`Errand`]. Pages of the newest changes and of older ones alternate, so constant writes
//!    cannot keep a watch behind. While the synced watches have a backlog, only a watch that was
//!    synced before causes such a turn. A server uses a [`Courier`] instead, which also limits the
//!    time and the memory for a huge revision.
//! 3. [`ready`](Hub::ready) returns the streams that have frames to [`take`](Hub::take).
//!
//! # Deviations from etcd
//!
//! * A watch of a key longer than [`KEY_BYTES_MAX`](crate::KEY_BYTES_MAX) is refused as too large.
//!   Such a key cannot exist.
//! * If a stream has watches that are not synced, a progress request waits until they are synced.
//!   etcd drops the request in this case.
//! * One response can have events of several revisions, even if the watch is synced.

mod behind;
mod courier;
mod delivery;
mod errand;
mod event;
mod index;
mod listing;
mod progress;
mod request;
mod slab;
mod stream;
#[cfg(test)]
mod tests;
mod wide;

use std::collections::BTreeSet;

use conclave_api::{errors::EtcdError, etcdserverpb::WatchCreateRequest};
use conclave_consensus::mutant;
use conclave_fair::Account;

use self::{
    behind::Cohorts,
    index::{Index, Target},
    request::Wishes,
    slab::Slab,
    stream::Stream,
};
pub use self::{
    courier::{Courier, Delivery},
    delivery::Needs,
    errand::Errand,
    listing::OpenWatch,
    request::Refusal,
    stream::{ALL_WATCHES, Body, Frame},
};

/// Maximum number of watches in a [`Hub`], which contains all watches of a store. A further watch
/// is refused with etcd's "too many requests".
pub const WATCHES_MAX: usize = 1 << 24;

/// Limits for the queues of streams, for responses, and for pages of the change history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Maximum size of a stream's queue, in bytes. A queue of this size takes no further events.
    /// Watches that have more events to send are then *parked*: they wait until the queue has room.
    /// Default 256 KiB.
    pub queue_bytes_max: usize,
    /// Maximum size, in bytes, of a response that combines several revisions. Default 256 KiB.
    pub response_bytes_max: usize,
    /// Size limit, in bytes, for the events of one revision. If these events reach the limit and
    /// the watch allows fragments, the hub splits them into several responses. Default 2 MiB, as in
    /// etcd.
    pub fragment_bytes_max: usize,
    /// Maximum size of a page of the history, in bytes. Default 256 KiB.
    pub page_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            queue_bytes_max: 256 << 10,
            response_bytes_max: 256 << 10,
            fragment_bytes_max: 2 << 20,
            page_bytes: 256 << 10,
        }
    }
}

/// Identifies an open stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u32);

impl StreamId {
    /// The number of the stream. Numbers are small, because the number of a closed stream is
    /// reused.
    #[must_use]
    pub fn number(self) -> usize {
        self.0 as usize
    }
}

/// The store's revisions at the time of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// The newest readable revision.
    pub revision: i64,
    /// The oldest revision that can be watched.
    pub oldest: i64,
}

/// The part of the history that the [`Hub`] needs next. The caller reads it from the store as a
/// page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// The changes that synced watches need, starting at this revision. A watch is *synced* if it
    /// has received all changes before this revision.
    Newest(i64),
    /// Older changes, starting at this revision. They are for watches that are behind.
    History(i64),
}

impl Work {
    /// The first revision of the page.
    #[must_use]
    pub fn from(self) -> i64 {
        let (Self::Newest(from) | Self::History(from)) = self;
        from
    }
}

/// Counters of a hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of open streams.
    pub streams: usize,
    /// Number of watches.
    pub watches: usize,
    /// Number of watches that must still receive older changes. This includes the watches that wait
    /// until their stream has room.
    pub behind: usize,
    /// Number of events in the queues.
    pub pending_events: usize,
    /// Number of events that were delivered to streams.
    pub events: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchState {
    Synced,
    Behind,
    Parked,
}

#[derive(Debug)]
struct Watch {
    id: i64,
    /// The first revision that the watch can still need. A watch in the state `Behind` or `Parked`
    /// continues at this revision. A watch in the state `Synced` continues after the hub's
    /// `cursor`.
    next: i64,
    target: Target,
    stream: u32,
    wishes: Wishes,
    place: WatchState,
    /// Whether the watch received no events since the last call of
    /// [`tell_progress`](Hub::tell_progress) for its stream.
    is_quiet: bool,
    was_synced: bool,
}

/// All streams and watches of a store.
#[derive(Debug)]
pub struct Hub {
    options: Options,
    cursor: i64,
    streams: Slab<Stream>,
    watches: Slab<Watch>,
    synced: Index,
    behind: Index,
    cohorts: Cohorts,
    is_turn_of_history: bool,
    /// The store's revision at the last call of [`work`](Self::work).
    revision: i64,
    /// Streams that received frames since the last call of [`ready`](Self::ready).
    ready: Vec<StreamId>,
    /// Streams with an unanswered progress request, each after its `due_at`. A stream is absent
    /// while it waits for room or for watches that are behind.
    asking: BTreeSet<(i64, u32)>,
    pending_events: usize,
    events: u64,
    watch_bytes: usize,
    /// The account in which the encoded events count.
    account: Option<Account>,
}

impl Hub {
    /// Creates a hub without watches, for a store whose newest revision is `revision`.
    #[must_use]
    pub fn new(options: Options, revision: i64) -> Self {
        Self {
            options,
            cursor: revision,
            streams: Slab::default(),
            watches: Slab::default(),
            synced: Index::default(),
            behind: Index::default(),
            cohorts: Cohorts::default(),
            is_turn_of_history: false,
            revision,
            ready: Vec::new(),
            asking: BTreeSet::new(),
            pending_events: 0,
            events: 0,
            watch_bytes: 0,
            account: None,
        }
    }

    /// The current counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            streams: self.streams.len(),
            watches: self.watches.len(),
            behind: self.watches.len() - self.synced.len(),
            pending_events: self.pending_events,
            events: self.events,
        }
    }

    /// The estimated memory of all watches, without their events.
    #[must_use]
    pub fn watch_bytes(&self) -> usize {
        self.watch_bytes
    }

    /// The revision up to which synced watches have received everything.
    #[must_use]
    pub fn cursor(&self) -> i64 {
        self.cursor
    }

    /// Opens a stream.
    pub fn open(&mut self) -> StreamId {
        StreamId(self.streams.insert(Stream::default()))
    }

    /// Closes a stream and its watches.
    pub fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.get(stream.0) else { return };
        let watches: Vec<u32> = closed.watches.values().copied().collect();
        self.pending_events -= closed.queued_events();
        for watch in watches {
            self.remove(watch);
        }
        if let Some(closed) = self.streams.remove(stream.0) {
            self.asking.remove(&(closed.due_at, stream.0));
        }
        self.ready.retain(|ready| *ready != stream);
    }

    /// Whether the stream's queue has room. If the queue is full, do not process further requests
    /// of the client until the client has read some responses.
    #[must_use]
    pub fn has_room(&self, stream: StreamId) -> bool {
        self.streams
            .get(stream.0)
            .is_some_and(|stream| stream.queued_bytes() < self.options.queue_bytes_max)
    }

    /// Creates a watch, or tells the client why this is not possible.
    pub fn create(&mut self, stream: StreamId, request: &WatchCreateRequest, now: Now) {
        if self.synced.is_empty() {
            // Skip the changes up to now, because no synced watch needs them.
            self.cursor = self.cursor.max(now.revision);
        }
        match self.admit(stream, request, now) {
            Ok((id, None)) => self.push(
                stream.0,
                Frame { watch_id: id, revision: now.revision, body: Body::Created },
            ),
            Ok((id, Some(watch))) => {
                self.push(
                    stream.0,
                    Frame { watch_id: id, revision: now.revision, body: Body::Created },
                );
                self.end(watch, now.revision, Body::Compacted(now.oldest));
            }
            Err(refusal) => self.refuse(stream, refusal, now),
        }
    }

    /// Tells the client why a watch is not created.
    pub fn refuse(&mut self, stream: StreamId, refusal: Refusal, now: Now) {
        let body = Body::Refused(refusal);
        self.push(stream.0, Frame { watch_id: ALL_WATCHES, revision: now.revision, body });
    }

    /// Adds a watch and returns the id that the client sees. If the watch starts at a compacted
    /// revision, also returns the hub's own number for the watch. In that case, the caller must end
    /// the watch.
    fn admit(
        &mut self,
        stream: StreamId,
        request: &WatchCreateRequest,
        now: Now,
    ) -> Result<(i64, Option<u32>), Refusal> {
        let (target, wishes) = request::read(request)?;
        if self.watches.len() >= WATCHES_MAX {
            return Err(Refusal::Etcd(EtcdError::TooManyRequests));
        }
        let Some(of) = self.streams.get_mut(stream.0) else {
            return Err(Refusal::Etcd(EtcdError::WatchCanceled));
        };
        let id = match request.watch_id {
            0 => of.free_id(),
            id if of.watches.contains_key(&id) => return Err(Refusal::DuplicateId),
            id => id,
        };
        let start = request.start_revision;
        let next =
            if start == 0 || start > now.revision { start.max(now.revision + 1) } else { start };
        let next = if mutant!(FutureWatchSeesOld) { next.min(now.revision + 1) } else { next };
        let watch = Watch {
            id,
            next,
            target,
            stream: stream.0,
            wishes,
            place: WatchState::Synced,
            is_quiet: true,
            was_synced: false,
        };
        self.watch_bytes += watch.target.watch_bytes();
        let number = self.watches.insert(watch);
        of.watches.insert(id, number);
        // A watch that starts at the oldest available revision must first read the history. The
        // events of that revision must omit the key's previous value, because a compaction has
        // removed this value. Only pages of `Work::History` omit the previous value. Pages of
        // `Work::Newest` would include it.
        let place = if next <= now.revision.min(now.oldest) {
            WatchState::Behind
        } else {
            self.place_of(next)
        };
        self.put_at(number, next, None, place);
        Ok((id, (next < now.oldest).then_some(number)))
    }

    /// Ends a watch at the client's request. As in etcd, an unknown id has no effect.
    pub fn cancel(&mut self, stream: StreamId, id: i64, now: Now) {
        let watch = self.streams.get(stream.0).and_then(|stream| stream.watches.get(&id)).copied();
        if let Some(watch) = watch {
            self.end(watch, now.revision, Body::Canceled);
        }
    }

    /// Says which page the caller must read next. `revision` is the store's newest revision. Pass
    /// the page to [`advance`](Self::advance). Until then, this method can request the same page
    /// again.
    pub fn work(&mut self, revision: i64) -> Option<Work> {
        self.revision = revision;
        if self.cursor < revision && self.synced.is_empty() {
            self.cursor = revision;
            self.answer_progress();
        }
        let newest = (self.cursor < revision).then_some(Work::Newest(self.cursor + 1));
        let history = self.cohorts.turn().map(Work::History);
        if self.is_turn_of_history { history.or(newest) } else { newest.or(history) }
    }

    /// Appends to `ready` each stream that has received frames since the last call.
    pub fn ready(&mut self, ready: &mut Vec<StreamId>) {
        for stream in &self.ready {
            if let Some(stream) = self.streams.get_mut(stream.0) {
                stream.is_ready = false;
            }
        }
        ready.append(&mut self.ready);
    }

    /// Removes the next frame from the queue of a stream, and returns it.
    pub fn take(&mut self, stream: StreamId) -> Option<Frame> {
        let of = self.streams.get_mut(stream.0)?;
        let frame = of.pop()?;
        self.pending_events -= frame.events();
        of.ask_again(stream.0, &mut self.asking);
        // Let the parked watches continue only when at least half of the queue is free. Without
        // this margin, the hub would read a new page for every frame that a slow client takes.
        if of.queued_bytes() <= self.options.queue_bytes_max / 2 {
            for watch in std::mem::take(&mut of.parked) {
                self.unpark(watch);
            }
            if !self.asking.is_empty() {
                self.answer_progress();
            }
        }
        Some(frame)
    }

    /// Whether any watch needs a page of the history. Even if the result is true,
    /// [`work`](Self::work) may first request a page with the newest changes.
    pub fn has_history_to_read(&mut self) -> bool {
        self.cohorts.turn().is_some()
    }

    fn unpark(&mut self, number: u32) {
        if let Some(watch) = self.watches.get_mut(number) {
            watch.place = WatchState::Behind;
            self.behind.insert(&watch.target, number);
            self.cohorts.insert(watch.next, number);
        }
    }

    /// Sets the next revision of a watch, and marks the watch as synced or behind. `from` is the
    /// previous state of the watch, or `None` for a new watch.
    fn reposition(&mut self, number: u32, next: i64, from: Option<WatchState>) {
        self.put_at(number, next, from, self.place_of(next));
    }

    fn place_of(&self, next: i64) -> WatchState {
        if next > self.cursor { WatchState::Synced } else { WatchState::Behind }
    }

    /// Changes a watch's state to `place`. `from` is the previous state of the watch, or `None` for
    /// a new watch.
    fn put_at(&mut self, number: u32, next: i64, from: Option<WatchState>, place: WatchState) {
        let Some(watch) = self.watches.get_mut(number) else { return };
        watch.next = next;
        if from != Some(place) {
            let (indexed, was_indexed) = match place {
                WatchState::Synced => (&mut self.synced, &mut self.behind),
                WatchState::Behind | WatchState::Parked => (&mut self.behind, &mut self.synced),
            };
            if from.is_some() {
                was_indexed.remove(&watch.target, number);
            }
            indexed.insert(&watch.target, number);
            let was_slow = from == Some(WatchState::Behind);
            if was_slow != (place == WatchState::Behind)
                && let Some(stream) = self.streams.get_mut(watch.stream)
            {
                stream.behind = if was_slow { stream.behind - 1 } else { stream.behind + 1 };
                stream.ask_again(watch.stream, &mut self.asking);
            }
        }
        watch.place = place;
        watch.was_synced |= place == WatchState::Synced;
        if place == WatchState::Behind {
            self.cohorts.insert(next, number);
        }
    }

    /// Makes a watch wait until the queue of its stream has room.
    fn park(&mut self, number: u32, next: i64) {
        let next = if mutant!(StarvedWatchLoses) { self.cursor + 1 } else { next };
        let Some(watch) = self.watches.get_mut(number) else { return };
        let Some(stream) = self.streams.get_mut(watch.stream) else { return };
        match watch.place {
            WatchState::Synced => {
                self.synced.remove(&watch.target, number);
                stream.behind += 1;
            }
            WatchState::Behind => {
                self.behind.remove(&watch.target, number);
                self.cohorts.remove(watch.next, number);
            }
            WatchState::Parked => {}
        }
        stream.parked.insert(number);
        (watch.next, watch.place) = (next, WatchState::Parked);
    }

    /// Removes a watch, and sends `body` to its client.
    fn end(&mut self, number: u32, revision: i64, body: Body) {
        if let Some((watch_id, stream)) = self.remove(number) {
            self.push(stream, Frame { watch_id, revision, body });
        }
    }

    fn remove(&mut self, number: u32) -> Option<(i64, u32)> {
        let watch = self.watches.remove(number)?;
        self.watch_bytes -= watch.target.watch_bytes();
        match watch.place {
            WatchState::Synced => self.synced.remove(&watch.target, number),
            WatchState::Behind => {
                self.behind.remove(&watch.target, number);
                self.cohorts.remove(watch.next, number);
            }
            WatchState::Parked => {}
        }
        if let Some(stream) = self.streams.get_mut(watch.stream) {
            stream.watches.remove(&watch.id);
            stream.parked.remove(&number);
            if watch.place != WatchState::Synced {
                stream.behind -= 1;
            }
            if watch.next > stream.due_at {
                self.asking.remove(&(std::mem::take(&mut stream.due_at), watch.stream));
            }
            stream.ask_again(watch.stream, &mut self.asking);
        }
        Some((watch.id, watch.stream))
    }

    fn push(&mut self, stream: u32, frame: Frame) {
        let Some(of) = self.streams.get_mut(stream) else { return };
        self.pending_events += frame.events();
        of.push(frame);
        if !std::mem::replace(&mut of.is_ready, true) {
            self.ready.push(StreamId(stream));
        }
    }
}
