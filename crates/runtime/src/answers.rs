//! Counts the memory of an answer until its last byte has left, and drops answers that no client
//! reads.
//!
//! The HTTP library takes a frame of any size, and cannot give it back. So a large answer consists
//! of [`Pieces`], of which the library holds only a few.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use conclave_fair::{Account, Limit, Memory, Reservation};
use conclave_platform::task::spawn;
use hyper::body::{Body as _, Frame, SizeHint};
use hyper::{HeaderMap, Response};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::{Status, body::Body};

use crate::body_limits::CallMemory;
use crate::limits::refuse_answer;

/// Maximum size of a piece.
pub const PIECE_BYTES: usize = 64 << 10;
/// The memory of a call includes an answer of this size.
pub const UNCOUNTED_BYTES: usize = 4 << 10;
/// An answer gets its deadline after this many bytes. Most answers end earlier, and need no timer.
const UNWATCHED_BYTES: usize = 32 << 10;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// An answer is dropped after this many checks without progress.
const STALLED_CHECKS_MAX: u32 = 15;
/// While other stores wait for its memory, an answer must make this much progress in each interval.
const HURRIED_BYTES_MIN: usize = 1 << 20;

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// Marks a response that is made from arriving data, such as the answer of another member. Contains
/// the number of bytes that can arrive while the client does not read.
#[derive(Clone, Copy, Debug)]
pub struct Relayed(pub usize);

/// An extension of a response. [`send`] replaces the response's body with this one.
#[derive(Clone, Debug)]
pub struct Encoded(Arc<Mutex<Body>>);

impl Encoded {
    /// Wraps a body.
    #[must_use]
    pub fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }
}

/// A complete answer, which frees its memory while it is sent.
#[derive(Debug)]
pub struct Pieces {
    /// Parts of any size, which are joined or split into pieces when they are sent.
    parts: VecDeque<Bytes>,
    /// The part that is being written.
    open: Vec<u8>,
    /// If false, each part is a piece.
    has_shared: bool,
    /// The sent bytes of the first part, which still take memory.
    taken_bytes: usize,
    left_bytes: usize,
    reservation: Reservation,
    trailers: Option<HeaderMap>,
}

impl Pieces {
    /// Creates an empty answer.
    #[must_use]
    pub fn new(reservation: Reservation) -> Self {
        Self {
            parts: VecDeque::new(),
            open: Vec::new(),
            has_shared: false,
            taken_bytes: 0,
            left_bytes: 0,
            reservation,
            trailers: None,
        }
    }

    /// Appends a copy of `bytes`.
    pub fn push(&mut self, mut bytes: &[u8]) {
        self.left_bytes += bytes.len();
        while !bytes.is_empty() {
            if self.open.len() == PIECE_BYTES {
                self.parts.push_back(std::mem::take(&mut self.open).into());
            }
            let room = PIECE_BYTES - self.open.len();
            let (head, rest) = bytes.split_at(bytes.len().min(room));
            self.open.reserve_exact(room);
            self.open.extend_from_slice(head);
            bytes = rest;
        }
    }

    /// Appends what `write` appends to a vector, which must be exactly `bytes` long.
    pub fn push_with(&mut self, bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if self.open.len() + bytes <= self.open.capacity().min(PIECE_BYTES) {
            self.left_bytes += bytes;
            return write(&mut self.open);
        }
        let mut whole = Vec::with_capacity(bytes);
        write(&mut whole);
        self.push(&whole);
    }

    /// Appends bytes without a copy. They should not keep a larger buffer alive.
    pub fn push_shared(&mut self, bytes: Bytes) {
        self.close_part();
        self.left_bytes += bytes.len();
        self.parts.push_back(bytes);
        self.has_shared = true;
    }

    fn close_part(&mut self) {
        if !self.open.is_empty() {
            self.parts.push_back(Bytes::copy_from_slice(&self.open));
            self.open.clear();
        }
    }

    /// A piece is never a slice, which would keep a long part alive after the answer is dropped.
    fn next_piece(&mut self) -> Option<Bytes> {
        let bytes = self.left_bytes.min(PIECE_BYTES);
        if !self.has_shared {
            return self.parts.pop_front();
        }
        let mut piece = Vec::with_capacity(bytes);
        while piece.len() < bytes {
            let part = &self.parts.front()?[self.taken_bytes..];
            let length = part.len().min(bytes - piece.len());
            piece.extend_from_slice(&part[..length]);
            self.taken_bytes += length;
            if length == part.len() {
                self.taken_bytes = 0;
                self.parts.pop_front();
            }
        }
        (bytes > 0).then(|| piece.into())
    }

    /// Ends the answer. A gRPC answer has a `status`.
    #[must_use]
    pub fn finish(mut self, status: Option<&Status>) -> Body {
        self.close_part();
        self.open = Vec::new();
        self.reservation.resize(self.left_bytes);
        self.trailers = status.map(trailers);
        Body::new(self)
    }
}

/// The trailers that end a stream with `status`.
#[must_use]
pub fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // This cannot fail, because tonic escapes the text.
    let _ = status.add_header(&mut trailers);
    trailers
}

impl hyper::body::Body for Pieces {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let Some(piece) = this.next_piece() else {
            return Poll::Ready(this.trailers.take().map(Frame::trailers).map(Ok));
        };
        this.left_bytes -= piece.len();
        this.reservation.resize(this.left_bytes + this.taken_bytes);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn size_hint(&self) -> SizeHint {
        match self.trailers {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact(self.left_bytes as u64),
        }
    }
}

/// Returns the same bytes. They keep the reservation until their last clone is dropped.
#[must_use]
pub fn counted(bytes: Bytes, reservation: Reservation) -> Bytes {
    struct Counted {
        bytes: Bytes,
        _reservation: Reservation,
    }
    impl AsRef<[u8]> for Counted {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Counted { bytes, _reservation: reservation })
}

/// The kind of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// The gRPC answer of a call that has no effect.
    Read,
    /// The gRPC answer of a call that can have an effect.
    Write,
    /// A stream. It has no deadline here, because its messages are made only as the client reads.
    Stream,
    /// A JSON document. If it is dropped, the transfer breaks off.
    Json,
}

/// Applies the rules of this module to a response.
#[must_use]
pub fn send(mut response: Response<Body>, call: CallMemory, kind: Kind) -> Response<Body> {
    if let Some(Encoded(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut body.lock());
    }
    let window_bytes = response.extensions().get::<Relayed>().map_or(0, |relayed| relayed.0);
    response.map(|body| {
        let rest = Rest { body, ..Rest::default() };
        Body::new(Sending { rest: Place::Here(rest), call, kind, window_bytes })
    })
}

struct Sending {
    rest: Place,
    call: CallMemory,
    kind: Kind,
    window_bytes: usize,
}

enum Place {
    Here(Rest),
    /// The HTTP library does not poll a body whose client does not read. So a task checks it.
    Watched(Arc<Mutex<Rest>>),
}

/// The part of an answer that the HTTP library has not taken yet.
#[derive(Default)]
struct Rest {
    body: Body,
    /// The memory for data that another member sends while the client does not read.
    window: Option<Reservation>,
    /// The limit because of which the last frame got no `window`.
    lacks_window: Option<Limit>,
    sent_bytes: usize,
    /// Whether the client waits for this member.
    is_awaited: bool,
    failure: Option<Status>,
}

impl Rest {
    fn fail(&mut self, account: &Account, limit: Limit, kind: Kind) {
        let failure = Some(refuse_answer(account, limit, kind == Kind::Read));
        *self = Self { failure, ..Self::default() };
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        account: &Account,
        kind: Kind,
        window: usize,
    ) -> Polled {
        match self.failure.take() {
            Some(status) if kind == Kind::Json => return Poll::Ready(Some(Err(status))),
            Some(status) => return Poll::Ready(Some(Ok(Frame::trailers(trailers(&status))))),
            None => {}
        }
        let reserved = self.window.take();
        (self.is_awaited, self.lacks_window) = (true, None);
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
            return Poll::Ready(None);
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
        };
        self.is_awaited = false;
        self.sent_bytes = self.sent_bytes.saturating_add(data.len());
        let memory = if kind == Kind::Stream { Memory::Watches } else { Memory::Answers };
        if window > 0 && (kind == Kind::Stream || self.sent_bytes > UNCOUNTED_BYTES) {
            match reserved.map_or_else(|| account.try_reserve(memory, window), Ok) {
                Ok(reserved) => self.window = Some(reserved),
                // Most clients read, and then the window stays empty.
                Err(limit)
                    if data.len() <= UNCOUNTED_BYTES || account.bytes_of(memory) < window =>
                {
                    self.lacks_window = Some(limit);
                }
                Err(limit) => {
                    self.fail(account, limit, kind);
                    return self.poll(cx, account, kind, window);
                }
            }
        }
        let data = match data.len() {
            ..=UNCOUNTED_BYTES => data,
            bytes => counted(data, account.count(memory, bytes)),
        };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}

async fn drop_if_unread(rest: Weak<Mutex<Rest>>, account: Account, kind: Kind) {
    let (mut seen_bytes, mut stalled) = (0, 0);
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(rest) = rest.upgrade() else { return };
        let mut rest = rest.lock();
        if rest.failure.is_some() {
            return;
        }
        let progress = rest.sent_bytes.saturating_sub(seen_bytes);
        seen_bytes = rest.sent_bytes;
        if let Some(limit) = rest.lacks_window.filter(|_| progress == 0) {
            return rest.fail(&account, limit, kind);
        }
        if kind == Kind::Stream {
            continue;
        }
        stalled = if progress > 0 || rest.is_awaited { 0 } else { stalled + 1 };
        let is_slow = progress < HURRIED_BYTES_MIN && !rest.is_awaited;
        if stalled >= STALLED_CHECKS_MAX || (is_slow && account.delays_others()) {
            return rest.fail(&account, Limit::Answers, kind);
        }
    }
}

impl hyper::body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let Self { rest: place, call, kind, window_bytes } = self.get_mut();
        let rest = match place {
            Place::Here(rest) => rest,
            Place::Watched(rest) => {
                return rest.lock().poll(cx, call.account(), *kind, *window_bytes);
            }
        };
        let polled = rest.poll(cx, call.account(), *kind, *window_bytes);
        let is_large = rest.sent_bytes > UNWATCHED_BYTES || rest.window.is_some();
        if (*kind != Kind::Stream && is_large) || rest.lacks_window.is_some() {
            let rest = Arc::new(Mutex::new(std::mem::take(rest)));
            spawn(drop_if_unread(Arc::downgrade(&rest), call.account().clone(), *kind));
            *place = Place::Watched(rest);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.rest, Place::Here(rest) if rest.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.rest {
            Place::Here(rest) => rest.body.size_hint(),
            Place::Watched(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_fair::Budget;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;
    use crate::limits::{TRAILER, reserve};

    const BYTES: usize = 4 << 20;

    fn answer(account: &Account, kind: Kind) -> Body {
        let mut pieces = Pieces::new(account.count(Memory::Answers, 0));
        pieces.push(&vec![7; BYTES]);
        let call = CallMemory::admit(account, Memory::Requests, 0).unwrap();
        send(Response::new(pieces.finish(Some(&Status::ok("")))), call, kind).into_body()
    }

    async fn end(body: Body) -> Status {
        Status::from_header_map(body.collect().await.unwrap().trailers().unwrap()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_its_answer_which_counts_until_it_has_left() {
        let account = Account::default();
        let (mut body, mut unsent) = (answer(&account, Kind::Read), Vec::new());
        for _ in 0..BYTES / PIECE_BYTES {
            unsent.push(body.frame().await);
            sleep(Duration::from_secs(25)).await;
        }
        assert_eq!((end(body).await.code(), account.bytes()), (Code::Ok, BYTES));
        drop(unsent);
        assert_eq!(account.bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_answer_is_dropped_and_a_write_is_not_called_refused() {
        for (kind, code) in
            [(Kind::Read, Code::ResourceExhausted), (Kind::Write, Code::Unavailable)]
        {
            let account = Account::default();
            let mut body = answer(&account, kind);
            body.frame().await;
            sleep(Duration::from_secs(33)).await;
            assert_eq!(account.bytes_of(Memory::Answers), 0);
            let status = end(body).await;
            assert_eq!(status.code(), code);
            assert_eq!(status.metadata().get(TRAILER).unwrap(), "unsent-answers");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_answer_makes_room_for_another_store() {
        let budget = Budget::new(2 * BYTES);
        let mut body = answer(&budget.account(1), Kind::Read);
        body.frame().await;
        let list = async |id| {
            reserve(&budget.account(id), Memory::Answers, BYTES, Duration::from_secs(5)).await
        };
        list(1).await.unwrap_err();
        list(2).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn relayed_streams_that_no_client_reads_stay_within_the_budget() {
        let (budget, mut open) = (Budget::new(64 << 20), Vec::new());
        let account = budget.account(1);
        for _ in 0..100 {
            let mut response = Response::new(Body::new("event".to_owned()));
            response.extensions_mut().insert(Relayed(1 << 20));
            let call = CallMemory::admit(&account, Memory::Watches, 0).unwrap();
            let mut body = send(response, call, Kind::Stream).into_body();
            assert!(body.frame().await.unwrap().unwrap().is_data());
            open.push(body);
        }
        sleep(3 * CHECK_INTERVAL).await;
        assert!((68..84).contains(&account.refusals(Limit::Memory)));
        assert!(open[0].frame().await.is_none());
        assert_eq!(end(open.pop().unwrap()).await.code(), Code::Unavailable);
    }
}
