//! Passes the requests of a stream to its present source. A request is read only when the source
//! asks for it, so a slow source slows the client down.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Bytes, BytesMut};
use conclave_fair::{Account, Memory, Reservation};
use conclave_runtime::body_limits::{PREFIX_BYTES, STREAM_WINDOW_BYTES, length_of};
use hyper::body::{Body as _, Frame};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use super::ledger::Ledger;
use crate::servers::CallBody;

/// The account counts a ledger in units of this size, so most messages do not change it.
const COUNTED_BYTES: usize = 4 << 10;

/// The requests of a stream, and its ledger. Clones share them.
#[derive(Clone)]
pub(crate) struct Inbox(Arc<Mutex<Shared>>);

struct Shared {
    /// `None` after the last request.
    body: Option<CallBody>,
    /// Received bytes that are no whole request yet. If they never become one, the source gets
    /// them at the end, and reports the error.
    rest: BytesMut,
    failure: Option<Status>,
    bytes_max: usize,
    ledger: Box<dyn Ledger>,
    memory: Option<Reservation>,
    /// The number of the [`Feed`] that belongs to the present source.
    feed: u32,
    waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn new(body: CallBody, ledger: Box<dyn Ledger>, bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Shared {
            body: Some(body),
            rest: BytesMut::new(),
            failure: None,
            bytes_max,
            ledger,
            memory: None,
            feed: 0,
            waker: None,
        })))
    }

    pub(super) fn count_in(&self, account: &Account) {
        let mut shared = self.0.lock();
        shared.memory = Some(account.count(Memory::Requests, 0));
        shared.count();
    }

    /// The requests for a new source, and the number of watches that they continue. The requests
    /// of the last source end.
    pub(crate) fn feed(&self) -> (Body, usize) {
        self.detach();
        let mut shared = self.0.lock();
        let (first, watches) = shared.ledger.resume();
        let feed = Feed { inbox: self.clone(), number: shared.feed, first, is_done: false };
        (Body::new(feed), watches)
    }

    /// Ends the requests of the present source. Otherwise, a task of the HTTP library would keep a
    /// forwarded stream open.
    pub(super) fn detach(&self) {
        let mut shared = self.0.lock();
        shared.feed = shared.feed.wrapping_add(1);
        shared.waker.take().inspect(|waker| waker.wake_by_ref());
    }

    pub(super) fn with_ledger<T>(&self, change: impl FnOnce(&mut dyn Ledger) -> T) -> T {
        let mut shared = self.0.lock();
        let was_full = shared.is_full();
        let outcome = change(&mut *shared.ledger);
        shared.count();
        if was_full && !shared.is_full() {
            shared.waker.take().inspect(|waker| waker.wake_by_ref());
        }
        outcome
    }

    /// The oldest request that the client waits for.
    pub(crate) fn awaited(&self) -> Option<Bytes> {
        self.0.lock().ledger.awaited()
    }

    /// Reads requests while the stream has no source, until the client waits for an answer.
    pub(crate) async fn until_asked(&self) {
        while poll_fn(|cx| self.0.lock().poll_request(cx)).await.is_some() {
            if self.awaited().is_some() {
                return;
            }
        }
        pending().await
    }

    /// Whether the client has sent its last renewal, and waits for the answer.
    pub(super) fn is_about_to_end(&self) -> bool {
        let shared = self.0.lock();
        shared.body.is_none() && shared.ledger.asked_bytes() > 0 && shared.ledger.kept_bytes() == 0
    }

    /// The error with which the client's requests have ended.
    pub(super) fn failure(&self) -> Option<Status> {
        self.0.lock().failure.clone()
    }
}

impl Shared {
    /// A client that does not read its answers must not pile up requests here.
    fn is_full(&self) -> bool {
        self.ledger.asked_bytes() >= STREAM_WINDOW_BYTES as usize
    }

    fn count(&mut self) {
        let bytes = self.ledger.asked_bytes() + self.ledger.kept_bytes();
        if let Some(memory) = &mut self.memory {
            memory.resize(bytes / COUNTED_BYTES * COUNTED_BYTES);
        }
    }

    /// The next whole request.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        while !self.is_full() {
            match length_of(&self.rest) {
                Some(length) if length > PREFIX_BYTES + self.bytes_max => self.body = None,
                Some(length) if length <= self.rest.len() => {
                    let request = self.rest.split_to(length).freeze();
                    if self.rest.is_empty() {
                        // An idle stream keeps no buffer.
                        self.rest = BytesMut::new();
                    }
                    let request = self.ledger.asks(request);
                    self.count();
                    return Poll::Ready(Some(request));
                }
                _ => {}
            }
            let Some(body) = &mut self.body else { return Poll::Ready(None) };
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    self.rest.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                }
                Some(Err(error)) => {
                    (self.body, self.failure) = (None, Some(Status::from_error(error)))
                }
                None => self.body = None,
            }
        }
        Poll::Pending
    }
}

/// The requests of a stream for one source.
struct Feed {
    inbox: Inbox,
    number: u32,
    first: VecDeque<Bytes>,
    is_done: bool,
}

impl hyper::body::Body for Feed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inbox, number, first, is_done } = self.get_mut();
        let mut shared = inbox.0.lock();
        if shared.feed != *number {
            return Poll::Ready(Some(Err(Status::cancelled("the stream has another source"))));
        }
        if let Some(request) = first.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(request))));
        }
        *first = VecDeque::new();
        let Poll::Ready(request) = shared.poll_request(cx) else {
            if shared.waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
                shared.waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        };
        Poll::Ready(match (request, &shared.failure) {
            (Some(request), _) => Some(Ok(Frame::data(request))),
            _ if std::mem::replace(is_done, true) => None,
            (None, Some(failure)) => Some(Err(failure.clone())),
            (None, None) if shared.rest.is_empty() => None,
            (None, None) => Some(Ok(Frame::data(Bytes::copy_from_slice(&shared.rest)))),
        })
    }
}
