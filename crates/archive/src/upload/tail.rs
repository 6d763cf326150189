//! Keeps the applied entries of a replica until they are in the bucket.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
};

use conclave_consensus::{Entry, GroupId, Kind, Slot};
use conclave_fair::{Account, Memory, Reservation};
use conclave_storage::{SnapshotSource, StateStore, StateView};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::schedule::Duty;
use crate::{About, Mark, Time};

/// A span of this size gets no more entries.
const SPAN_BYTES: usize = 256 << 10;
/// Maximum size of the payload of [`Tail::last`]. The last entries of a deleted store are small.
const LAST_BYTES_MAX: usize = 1024;

/// Makes the snapshot of a state's last checkpoint.
type SnapshotOf = fn(Arc<dyn StateView>) -> Option<Box<dyn SnapshotSource>>;

/// A replica whose entries are archived. Code that needs both locks takes `duty` first.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) group: GroupId,
    pub(super) account: Account,
    /// The reference is weak, so that a slow bucket cannot delay the removal of the replica.
    pub(super) state: Weak<dyn StateStore>,
    pub(super) snapshot_of: SnapshotOf,
    /// The feature level at the start of the replica.
    pub(super) first_level: u32,
    pub(super) refused_floors: AtomicU32,
    pub(super) duty: Mutex<Duty>,
    pub(super) tail: Mutex<Tail>,
}

impl Replica {
    /// Records that the replica has stopped. Its jobs can run on while a new replica of the group
    /// serves on this node. They must not take the role of the new replica for their own.
    pub(super) fn end(&self) {
        let (mut duty, mut tail) = (self.duty.lock(), self.tail.lock());
        (duty.leads, duty.listing, tail.has_ended) = (false, None, true);
    }
}

/// The entries between two marks. They were applied in the same millisecond.
#[derive(Debug)]
struct Span {
    entries: Vec<Entry>,
    mark: Mark,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Tail {
    /// The slot before the first entry, and a time by which it was applied.
    pub(super) start: (Slot, Time),
    /// The entry in the slot of `start`, if it is known and small.
    pub(super) last: Option<Entry>,
    /// The last completed checkpoint, and a time by which its slot was applied.
    pub(super) checkpoint: (Slot, Time),
    /// The same for the running checkpoint.
    pub(super) frozen: Option<(Slot, Time)>,
    /// The version of new recipients, and the last slot that the former ones can have got.
    pub(super) new_keys: Option<(u64, Slot)>,
    /// The slot of the last change of access.
    pub(super) urgent: Option<Slot>,
    /// The last chosen slot at the last look of the schedule, and the time of this look.
    pub(super) chosen: (Slot, Instant),
    /// The slot of the look before. If such an entry is applied only now, its time is unknown.
    pub(super) overdue: Slot,
    pub(super) about: About,
    /// Whether the store has no archive.
    pub(super) is_off: bool,
    /// Whether the replica has stopped.
    pub(super) has_ended: bool,
    spans: VecDeque<Span>,
    /// Whether the next entry needs a new mark, because an object may end at the last one.
    is_closed: bool,
    memory: Reservation,
    total_bytes: Arc<AtomicUsize>,
}

pub(super) fn size_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| size_of::<Entry>() + entry.payload.len()).sum()
}

pub(super) fn has_commands(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.kind == Kind::Command)
}

impl Tail {
    pub(super) fn new(
        start: (Slot, Time),
        about: About,
        account: &Account,
        total_bytes: Arc<AtomicUsize>,
    ) -> Self {
        Self {
            start,
            last: None,
            checkpoint: start,
            frozen: None,
            new_keys: None,
            urgent: None,
            chosen: (Slot(0), Instant::now()),
            overdue: Slot(0),
            about,
            is_off: false,
            has_ended: false,
            spans: VecDeque::new(),
            is_closed: false,
            memory: account.count(Memory::Archive, 0),
            total_bytes,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// The last applied slot, and its time.
    pub(super) fn end(&self) -> (Slot, Time) {
        self.spans.back().map_or(self.start, |span| (span.mark.slot, span.mark.time))
    }

    /// All times that a later upload can use.
    pub(super) fn times(&mut self) -> impl Iterator<Item = &mut Time> {
        let positions = [&mut self.start, &mut self.checkpoint].into_iter().chain(&mut self.frozen);
        let marks = self.spans.iter_mut().map(|span| &mut span.mark.time);
        positions.map(|(_, time)| time).chain(marks)
    }

    pub(super) fn has_commands(&self) -> bool {
        self.spans.iter().any(|span| has_commands(&span.entries))
    }

    /// Whether the tail begins after this slot, and has no entries from an earlier run.
    pub(super) fn has_times_after(&self, slot: Slot) -> bool {
        self.start.0 == slot && self.spans.iter().all(|span| !span.mark.is_late)
    }

    /// Whether the base for new recipients waits for a checkpoint that can begin now.
    pub(super) fn needs_checkpoint(&self) -> bool {
        let saved = self.frozen.unwrap_or(self.checkpoint).0;
        self.new_keys.is_some_and(|(_, after)| (saved..self.end().0).contains(&after))
    }

    /// Makes the last mark final, and returns its position.
    pub(super) fn close(&mut self) -> (Slot, Time) {
        self.is_closed = true;
        self.end()
    }

    pub(super) fn push(&mut self, entries: Vec<Entry>, mut mark: Mark) {
        let mut bytes = size_bytes(&entries);
        let is_closed = std::mem::take(&mut self.is_closed);
        match self.spans.back_mut() {
            Some(span)
                if !is_closed
                    && span.bytes < SPAN_BYTES
                    && span.mark.time == mark.time
                    && span.mark.is_late == mark.is_late =>
            {
                match (&mut mark.check, &span.mark.check) {
                    (Some(check), Some(earlier)) => {
                        check.hash = check.hash.wrapping_add(earlier.hash)
                    }
                    _ => mark.check = None,
                }
                span.entries.extend(entries);
                (span.mark, span.bytes) = (mark, span.bytes + bytes);
            }
            _ => {
                bytes += size_of::<Span>();
                self.spans.push_back(Span { entries, mark, bytes });
            }
        }
        self.memory.resize(self.bytes() + bytes);
        self.total_bytes.fetch_add(bytes, Relaxed);
    }

    /// Drops the entries up to the first mark.
    pub(super) fn drop_oldest(&mut self) {
        let Some(mut span) = self.spans.pop_front() else { return };
        self.start = (span.mark.slot, span.mark.time);
        self.last = span.entries.pop().filter(|entry| entry.payload.len() <= LAST_BYTES_MAX);
        self.release(span.bytes);
    }

    /// Drops the entries up to and including `slot`.
    pub(super) fn trim(&mut self, slot: Slot) {
        while self.spans.front().is_some_and(|span| span.mark.slot <= slot) {
            self.drop_oldest();
        }
        self.spans.shrink_to(2 * self.spans.len());
        let Some(span) = self.spans.front_mut().filter(|_| self.start.0 < slot) else { return };
        // The marks of another replica are at other slots. The hash of the rest is unknown.
        let count = (slot.0 - self.start.0.0) as usize;
        let bytes = size_bytes(span.entries.drain(..count).as_slice());
        span.bytes -= bytes;
        span.mark.check = None;
        span.mark.is_late &= has_commands(&span.entries);
        (self.start, self.last) = ((slot, span.mark.time), None);
        self.release(bytes);
    }

    /// Drops all entries, and continues after `start`.
    pub(super) fn restart(&mut self, start: (Slot, Time)) {
        (self.spans, self.start, self.last) = (VecDeque::new(), start, None);
        self.release(self.bytes());
    }

    /// The oldest entries, up to the first mark beyond `bytes_max`.
    pub(super) fn oldest(&mut self, bytes_max: usize) -> (Vec<Entry>, Vec<Mark>) {
        self.close();
        let (mut entries, mut marks, mut bytes) = (Vec::new(), Vec::new(), 0);
        for span in &self.spans {
            entries.extend_from_slice(&span.entries);
            marks.push(span.mark);
            bytes += span.bytes;
            if bytes > bytes_max {
                break;
            }
        }
        (entries, marks)
    }

    fn release(&mut self, bytes: usize) {
        self.memory.resize(self.bytes() - bytes);
        self.total_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        self.release(self.bytes());
    }
}
