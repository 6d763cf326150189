//! Holds the next responses of one stream. The pump adds frames, and the connection takes bytes.
//!
//! The connection copies only a small chunk at a time. So the streams share even a huge response,
//! and the pump can free it although the client never reads.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use conclave_api::etcdserverpb::ResponseHeader;
use conclave_fair::{Account, Limit, Memory, Reservation};
use conclave_kv::watch::{Body, Frame, StreamId};
use tokio::time::Instant;
use tonic::Status;

use super::codec;

/// Size at which a chunk is complete.
const CHUNK_BYTES: usize = 32 << 10;
/// An outbox of this size takes no further frame.
const FULL_BYTES: usize = 64 << 10;
/// A stream reads no further request while requests of this size wait for the pump.
const ASKED_BYTES_MAX: usize = 32 << 10;
/// The account counts the lists of events in units of this size. So a stream that keeps up never
/// writes to the counters that all threads share.
const COUNTED_BYTES: usize = 4 << 10;
/// A client is *stalled* if it is this far behind a client that reads one byte per [`BYTE_TIME`].
const LAG_MAX: Duration = Duration::from_secs(5);
const BYTE_TIME: Duration = Duration::from_micros(1);

/// The state that a stream shares with the pump.
pub(super) struct Outbox {
    /// The stream in the hub. `None` before it is opened there, and after it has ended.
    pub(super) id: Option<StreamId>,
    pub(super) waker: Option<Waker>,
    /// The size of the stream's requests that the pump has not handled yet.
    pub(super) asked_bytes: usize,
    /// Whether the hub may have further frames, for which the outbox had no room.
    pub(super) has_backlog: bool,
    /// Whether the stream's queue in the hub is full too.
    pub(super) is_hub_full: bool,
    /// The last limit at which the pump has refused a watch of this stream.
    pub(super) limit: Option<Limit>,
    frames: VecDeque<Frame>,
    /// The unsent events of the response that is being sent.
    rest: VecDeque<Bytes>,
    size_bytes: usize,
    /// The number of elements in the lists of events.
    events: usize,
    memory: Reservation,
    /// When the client is stalled. `None` while its time does not run.
    stalled_at: Option<Instant>,
    ended: Option<Status>,
}

impl Outbox {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            id: None,
            waker: None,
            asked_bytes: 0,
            has_backlog: false,
            is_hub_full: false,
            limit: None,
            frames: VecDeque::new(),
            rest: VecDeque::new(),
            size_bytes: 0,
            events: 0,
            memory: account.count(Memory::Watches, 0),
            stalled_at: None,
            ended: None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.size_bytes >= FULL_BYTES
    }

    /// Whether the stream may read another request.
    pub(super) fn takes_requests(&self) -> bool {
        self.asked_bytes < ASKED_BYTES_MAX && !self.is_hub_full
    }

    /// Whether the client is stalled. Its time runs at the latest from the first call at which it
    /// has unsent responses.
    pub(super) fn check_stalled(&mut self, now: Instant) -> bool {
        self.size_bytes > 0 && *self.stalled_at.get_or_insert(now + LAG_MAX) <= now
    }

    /// Like [`check_stalled`](Self::check_stalled), but never starts the client's time.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.stalled_at.is_some_and(|at| at <= now)
    }

    /// Whether only a part of the last response was taken.
    pub(super) fn is_within_response(&self) -> bool {
        !self.rest.is_empty()
    }

    pub(super) fn push(&mut self, frame: Frame) {
        self.size_bytes += frame.size_bytes();
        if let Body::Events { events, .. } = &frame.body {
            self.events += events.len();
            self.count();
        }
        self.frames.push_back(frame);
        if self.is_full() {
            self.stalled_at.get_or_insert_with(|| Instant::now() + LAG_MAX);
        }
    }

    fn count(&mut self) {
        self.memory.resize(self.events * size_of::<Bytes>() / COUNTED_BYTES * COUNTED_BYTES);
    }

    /// Drops all responses. The client gets `status` instead.
    pub(super) fn end(&mut self, status: Status) {
        (self.id, self.frames, self.rest, self.size_bytes, self.events) = Default::default();
        self.ended = Some(status);
        self.count();
    }

    /// Takes the next bytes to send. A chunk that completes an earlier response ends with that
    /// response, so that a busy stream still has points at which it can end.
    pub(super) fn poll_chunk(
        &mut self,
        header: impl Fn() -> ResponseHeader,
        cx: &Context<'_>,
    ) -> Poll<Result<Bytes, Status>> {
        if let Some(status) = &self.ended {
            return Poll::Ready(Err(status.clone()));
        }
        if self.size_bytes == 0 {
            self.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let mut chunk = Vec::with_capacity(self.size_bytes.min(CHUNK_BYTES + codec::HEAD_BYTES));
        let continues = self.is_within_response();
        while chunk.len() < CHUNK_BYTES {
            if let Some(events) = self.rest.front_mut() {
                let length = events.len().min(CHUNK_BYTES - chunk.len());
                chunk.extend_from_slice(&events[..length]);
                events.advance(length);
                self.size_bytes -= length;
                if events.is_empty() {
                    self.rest.pop_front();
                    self.events -= 1;
                }
            } else if !continues && let Some(frame) = self.frames.pop_front() {
                let events_bytes = codec::begin(header(), &frame, self.limit, &mut chunk);
                self.size_bytes -= frame.size_bytes() - events_bytes;
                if let Body::Events { events, .. } = frame.body {
                    self.rest = events.into();
                }
            } else {
                break;
            }
        }
        self.count();
        if self.size_bytes == 0 {
            // An idle stream keeps no buffers.
            (self.frames, self.rest, self.stalled_at) = Default::default();
        } else if let Some(at) = &mut self.stalled_at {
            *at = (*at + BYTE_TIME * chunk.len() as u32).min(Instant::now() + LAG_MAX);
        }
        Poll::Ready(Ok(chunk.into()))
    }
}
