//! Encodes the events of a *wide* revision, such as the deletion of a million keys.
//!
//! A watch must get all events of a revision together. So the events are collected, but only in
//! their encoded form, and only once. Each step appends events to a shared buffer. A watch keeps
//! *runs*: slices of these buffers with consecutive events.
//!
//! If the budget refuses a buffer, all runs are dropped, and the remaining steps only measure
//! the size. So no revision holds memory while it waits for more.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use conclave_fair::{Account, Memory, Reservation};

use super::{Body, Hub, StreamId, Work, delivery::concerns, event};
use crate::{
    Changes, HistoryError,
    budget::counted,
    changes::{Change, Slices, Span},
    state::Shared,
};

/// Maximum size of a response without fragments. gRPC clients accept less than 2 GiB.
const RESPONSE_BYTES_MAX: usize = (2 << 30) - 1024;

/// A wide revision whose events are being encoded.
#[derive(Debug)]
pub(super) struct Wide {
    pub(super) work: Work,
    /// The memory of the buffers and runs so far, including dropped ones.
    pub(super) size_bytes: usize,
    account: Account,
    /// Memory that is granted but not used yet. `None` after a refusal.
    room: Option<Reservation>,
    slices: Slices,
    /// The changes that are read but not encoded yet, last first.
    slice: Changes,
    shares: BTreeMap<u32, Share>,
}

/// The events for one watch. A watch whose stream is full has a share without events.
#[derive(Debug, Default)]
struct Share {
    runs: Vec<Bytes>,
    events: usize,
    size_bytes: usize,
    /// The index of the watch's last run in [`Buffer::runs`].
    last_run: Option<usize>,
}

/// The events of one step in one form: with or without the previous state of the key.
#[derive(Default)]
struct Buffer {
    events: Vec<u8>,
    /// Each run has the number of its watch.
    runs: Vec<(u32, Range<usize>)>,
}

impl Wide {
    pub(super) fn new(work: Work, account: Account, room: Reservation) -> Self {
        let slice = Changes::nothing(work.span(), work.from(), work.from());
        let (slices, shares) = Default::default();
        Self { work, size_bytes: 0, account, room: Some(room), slices, slice, shares }
    }

    pub(super) fn fits(&self) -> bool {
        self.room.is_some()
    }

    /// Encodes about a page of events. Returns whether the revision is complete.
    pub(super) fn advance(&mut self, hub: &Hub, shared: &Shared) -> Result<bool, HistoryError> {
        let (span, revision, bytes_max) =
            (self.work.span(), self.work.from(), hub.options.page_bytes);
        if self.slice.is_empty() {
            let Some(slice) = self.slices.next(shared, (span, revision), bytes_max)? else {
                let room = self.account.count(Memory::Watches, 0);
                *self = Self::new(self.work, self.account.clone(), room);
                return Ok(false);
            };
            self.slice = slice;
            self.slice.changes.reverse();
        }
        let (mut buffers, mut matches) = (<[Buffer; 2]>::default(), 0);
        let mut numbers = Vec::new();
        while matches <= hub.step_matches_max()
            && buffers.iter().all(|buffer| buffer.events.len() <= bytes_max)
            && let Some(change) = self.slice.changes.pop()
        {
            numbers.clear();
            hub.index(self.work).any(change.key(), |number| {
                numbers.push(number);
                false
            });
            matches += numbers.len();
            self.add(hub, shared, change, &numbers, &mut buffers)?;
        }
        if self.slice.is_from_engine || span == Span::Readable {
            shared.still_there(span, revision)?;
        }
        buffers.into_iter().for_each(|buffer| self.share(buffer));
        Ok(self.slice.is_empty() && self.slices.is_at_end())
    }

    /// Adds a change to the runs of those watches in `numbers` that want it.
    fn add(
        &mut self,
        hub: &Hub,
        shared: &Shared,
        mut change: Change,
        numbers: &[u32],
        buffers: &mut [Buffer; 2],
    ) -> Result<(), HistoryError> {
        let starts = buffers.each_ref().map(|buffer| buffer.events.len());
        for &number in numbers {
            let Some(watch) = hub.watches.get(number) else { continue };
            if !concerns(watch.next, self.work, &change) || !watch.wishes.wants(change.is_deletion)
            {
                continue;
            }
            let share = self.shares.entry(number).or_default();
            if !hub.has_room(StreamId(watch.stream)) {
                continue;
            }
            let form = usize::from(watch.wishes.before);
            let (Buffer { events, runs }, start) = (&mut buffers[form], starts[form]);
            if events.len() == start {
                shared.complete_change(self.work.span(), &mut change, watch.wishes.before)?;
                event::append(&change, watch.wishes.before, events);
            }
            let end = events.len();
            match share.last_run.map(|at| &mut runs[at].1) {
                // A fragment consists of whole runs, so a run must be much shorter.
                Some(run)
                    if run.end == start && end - run.start < hub.options.fragment_bytes_max / 8 =>
                {
                    run.end = end
                }
                _ => {
                    share.last_run = Some(runs.len());
                    runs.push((number, start..end));
                }
            }
            share.events += 1;
            share.size_bytes += end - start;
            if share.size_bytes > RESPONSE_BYTES_MAX && !watch.wishes.fragments {
                self.refuse();
            }
        }
        Ok(())
    }

    fn refuse(&mut self) {
        if self.room.take().is_some() {
            self.shares.values_mut().for_each(|share| share.runs = Vec::new());
        }
    }

    /// Reserves the memory of a buffer, and gives the watches their runs.
    fn share(&mut self, Buffer { events, runs }: Buffer) {
        let bytes = events.len() + runs.len() * size_of::<Bytes>();
        self.size_bytes += bytes;
        if let Some(room) = &mut self.room {
            if bytes <= room.bytes() || room.try_grow(bytes - room.bytes()).is_ok() {
                room.resize(room.bytes() - bytes);
            } else {
                self.refuse();
            }
        }
        let memory = self.fits().then(|| self.account.count(Memory::Watches, bytes));
        let events = memory.map(|memory| counted(events.into_boxed_slice(), memory));
        for (number, run) in runs {
            let share = self.shares.entry(number).or_default();
            share.last_run = None;
            share.runs.extend(events.as_ref().map(|events| events.slice(run)));
        }
    }

    /// Puts the events into the queues. All watches of a stream that had room get their events,
    /// because these take no further memory.
    pub(super) fn deliver(self, hub: &mut Hub) {
        let revision = self.work.from();
        for (number, share) in self.shares {
            if share.events == 0 {
                hub.park(number, revision);
            } else {
                // The hub itself counts each run as one event.
                hub.events += (share.events - share.runs.len()) as u64;
                hub.send_revision(number, revision, share.runs);
            }
        }
        hub.advance(self.work, Changes::nothing(self.work.span(), revision, revision));
    }

    /// Ends the watches that need at least half as many bytes as the largest one.
    pub(super) fn end_largest(self, hub: &mut Hub) {
        let largest = self.shares.values().map(|share| share.size_bytes).max().unwrap_or(0);
        for (number, share) in self.shares {
            if share.size_bytes > largest / 2 {
                hub.end(number, hub.cursor, Body::Compacted(self.work.from() + 1));
            }
        }
        hub.answer_progress();
    }
}
