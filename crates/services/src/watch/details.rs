//! Keeps what the console shows about a stream: its client, and the creation time of each watch.

use std::collections::VecDeque;
use std::sync::Arc;

use conclave_kv::watch::{Body, Frame, OpenWatch};
use conclave_load::Connected;
use conclave_runtime::utc::now_ms;

/// A watch that has not got all changes.
#[derive(Debug)]
pub struct Lagging {
    /// The watch.
    pub watch: OpenWatch,
    /// The user, or else the common name of the certificate. Empty if there is neither.
    pub name: String,
    /// The client's IP address and port, if this member knows them.
    pub address: String,
    /// Whether the client reads its events too slowly, or not at all.
    pub is_stalled: bool,
}

/// What the console shows about a stream.
pub(super) struct Details {
    /// The client's connection. `None` if another member has forwarded the call.
    pub(super) connected: Option<Arc<Connected>>,
    /// See [`Lagging::name`].
    pub(super) name: Box<str>,
    /// The id and the creation time of each open watch, ordered by id. Most streams have one watch,
    /// so a map would waste memory. Removal from a deque is cheap, because clients usually cancel
    /// the oldest or the newest watch.
    created: VecDeque<(i64, u64)>,
}

impl Details {
    pub(super) fn new(connected: Option<Arc<Connected>>, name: Box<str>) -> Self {
        Self { connected, name, created: VecDeque::new() }
    }

    fn find(&self, watch: i64) -> Result<usize, usize> {
        self.created.binary_search_by_key(&watch, |(id, _)| *id)
    }

    /// Records the creation or the end of a watch. Call this for each frame that the stream sends.
    pub(super) fn observe(&mut self, frame: &Frame) {
        if !matches!(frame.body, Body::Created | Body::Canceled | Body::Compacted(_)) {
            return;
        }
        match (&frame.body, self.find(frame.watch_id)) {
            (Body::Created, Ok(at)) => self.created[at].1 = now_ms(),
            (Body::Created, Err(at)) => self.created.insert(at, (frame.watch_id, now_ms())),
            (_, Ok(at)) => drop(self.created.remove(at)),
            (_, Err(_)) => {}
        }
    }

    /// The time at which the client was told that the watch exists, in milliseconds since 1970. 0
    /// if the client has not been told yet.
    pub(super) fn created_ms(&self, watch: i64) -> u64 {
        self.find(watch).map_or(0, |at| self.created[at].1)
    }
}
