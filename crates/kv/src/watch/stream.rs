//! Manages one stream: its watches, and its queue of frames to send. The `Hub` owns all streams of
//! a store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::request::Refusal;

/// Estimated size of a response without its events, in bytes.
const FRAME_BYTES: usize = 96;

/// One response of a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The id of the watch, or [`ALL_WATCHES`] for a message about the whole stream or about a
    /// refused watch.
    pub watch_id: i64,
    /// The revision of the response's header.
    pub revision: i64,
    /// The content of the response.
    pub body: Body,
}

/// A special watch id for two kinds of responses: the answer to a progress request, and the refusal
/// of a watch. The hub never assigns this id to a watch.
pub const ALL_WATCHES: i64 = -1;

/// The content of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The watch was created.
    Created,
    /// The watch was not created, for this reason.
    Refused(Refusal),
    /// The client has canceled the watch.
    Canceled,
    /// The watch has ended, because its next revision is compacted. The value is the oldest
    /// revision that can be watched.
    Compacted(i64),
    /// The client has received all events up to the revision in the header.
    Progress,
    /// The response contains events.
    Events {
        /// The events, in order. Each element is one encoded event: field 11 of the response, with
        /// its tag and length.
        events: Vec<Bytes>,
        /// Whether more events of the same revision follow.
        fragment: bool,
    },
}

impl Frame {
    /// The estimated size of the response in bytes, both in memory and on the network.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match &self.body {
            Body::Events { events, .. } => {
                FRAME_BYTES + events.iter().map(Bytes::len).sum::<usize>()
            }
            _ => FRAME_BYTES,
        }
    }

    pub(super) fn events(&self) -> usize {
        match &self.body {
            Body::Events { events, .. } => events.len(),
            _ => 0,
        }
    }
}

/// The hub's data about a stream.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// Maps the id of each watch to its number in the hub.
    pub(super) watches: BTreeMap<i64, u32>,
    /// The parked watches, which wait for room in the queue.
    pub(super) parked: BTreeSet<u32>,
    /// The number of watches that do not get the newest changes yet: they still read the history,
    /// or wait for room in the queue.
    pub(super) behind: usize,
    /// The next id to try for a new watch.
    next_id: i64,
    frames: VecDeque<Frame>,
    frames_bytes: usize,
    /// The revision that the stream must reach before its progress request is answered. `None` if
    /// no request is pending.
    pub(super) asked: Option<i64>,
    /// The progress request cannot be answered before the hub's cursor reaches this revision.
    pub(super) due_at: i64,
    /// Whether the stream is in the hub's list of streams that have received new frames.
    pub(super) is_ready: bool,
}

impl Stream {
    /// Chooses an unused watch id of the stream, in the same way as etcd.
    pub(super) fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id = self.next_id.wrapping_add(1);
        }
        let id = self.next_id;
        self.next_id = id.wrapping_add(1);
        id
    }

    pub(super) fn push(&mut self, frame: Frame) {
        self.frames_bytes += frame.size_bytes();
        self.frames.push_back(frame);
    }

    pub(super) fn pop(&mut self) -> Option<Frame> {
        let frame = self.frames.pop_front()?;
        self.frames_bytes -= frame.size_bytes();
        if self.frames.is_empty() {
            // Free the queue's memory while the stream is idle.
            self.frames = VecDeque::new();
        }
        Some(frame)
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.frames_bytes
    }

    pub(super) fn queued_events(&self) -> usize {
        self.frames.iter().map(Frame::events).sum()
    }
}
