//! Lets a stream outlive the replica that serves it.
//!
//! A stream belongs to the member that has the client's connection. The replica that serves it now
//! is its *source*. The member follows the requests and the answers in a *ledger*. When the source
//! moves away, stops or falls sick, the ledger gives the next source the requests that continue the
//! stream. The client notices nothing.
//!
//! A stream still ends if its store is deleted or rewound, if its client loses access, if this
//! member stops, or if the source is lost within a message that was too large to hold back.

mod inbox;
mod ledger;
mod watches;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use conclave_api::errors::EtcdError;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_fair::{Account, Memory, Reservation};
use conclave_runtime::answers::{self, Kind, Relayed, UNCOUNTED_BYTES, trailers};
use conclave_runtime::body_limits::{CallMemory, PREFIX_BYTES, length_of};
use conclave_runtime::gate::Gate;
use conclave_services::TAKES_MARKS;
use conclave_services::methods::{METHODS, Server};
use futures::future::{BoxFuture, FutureExt as _};
use http::{HeaderMap, HeaderValue, Response};
use hyper::body::Frame;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::{Code, Status};

pub(super) use self::inbox::Inbox;
use self::ledger::{Leaders, Ledger, Relay, Renewals};
use self::watches::Watches;
use super::arrival::CHECK_PAUSE;
use super::connection::stopped;
use super::forwarding::LOST;
use super::retries::had_no_effect;
use super::servers::CallBody;
use super::trip::{Place, Trip, has_lost_member};

/// The client gets another member's message up to this size only when it is complete. After half a
/// message, no other source could continue the stream. The store's share must have room for it.
const HELD_BYTES_MAX: usize = 4 << 20;
/// A ledger sees at least this many bytes of a message.
const START_BYTES: usize = 128;
/// A stream ends after this many sources in a row that have ended at once.
const FAILURES_MAX: u32 = 50;

/// The answers of a stream, from all its sources.
pub(super) struct Session {
    trip: Arc<Trip>,
    inbox: Inbox,
    store_id: u64,
    state: State,
    cutter: Cutter,
    /// Whether the response counts the memory for data that another member sends.
    counts_window: bool,
    failures: u32,
}

enum State {
    Open(Source),
    Searching(BoxFuture<'static, Result<Source, Status>>),
    /// Contains the trailers until they are sent.
    Ended(Option<Box<HeaderMap>>),
}

struct Source {
    body: Body,
    is_forwarded: bool,
    since: Instant,
    /// Completes when the stream must leave this source. An error ends the stream.
    left: BoxFuture<'static, Option<Status>>,
    /// Stands before `left`.
    gate: Gate,
}

impl Source {
    fn new(trip: &Arc<Trip>, body: Body, place: Place) -> Self {
        let is_forwarded = place.holder.member().is_some();
        let trip = Arc::clone(trip);
        let left = async move {
            let mut stopping = trip.all.stopping.clone();
            let stops = async {
                stopped(&mut stopping).await;
                // A call of the gateway usually has one renewal, which should get its answer.
                while trip.inbox.as_ref().is_some_and(Inbox::is_about_to_end) {
                    sleep(CHECK_PAUSE).await;
                }
            };
            tokio::select! {
                error = trip.until_left(&place) => error,
                // The other member knows nothing of this member's stop.
                () = stops, if is_forwarded => Some(EtcdError::Stopped.into()),
            }
        };
        Self {
            body,
            is_forwarded,
            since: Instant::now(),
            left: left.boxed(),
            gate: Gate::default(),
        }
    }
}

impl Session {
    /// Opens the stream at its first source.
    pub(super) async fn open(mut trip: Trip, requests: CallBody) -> Result<Response<Body>, Status> {
        let ledger: Box<dyn Ledger> = match METHODS[trip.method].server {
            Server::Watch => {
                trip.head.headers.insert(TAKES_MARKS, HeaderValue::from_static("true"));
                Box::<Watches>::default()
            }
            Server::Lease => Box::<Renewals>::default(),
            _ => Box::<Leaders>::default(),
        };
        let inbox = Inbox::new(requests, ledger, trip.all.config.message_bytes_max());
        let id = if trip.store == DEFAULT_NAME {
            Some(DEFAULT.0)
        } else {
            trip.all.stores.id(&trip.store)
        };
        inbox.count_in(&trip.all.tenants.account(id));
        trip.inbox = Some(inbox.clone());
        let trip = Arc::new(trip);
        // If this future is dropped, the session must end the requests to a source.
        let mut session = Self {
            trip: Arc::clone(&trip),
            inbox,
            store_id: 0,
            state: State::Ended(None),
            cutter: Cutter::default(),
            counts_window: false,
            failures: 0,
        };
        let (answer, place) = trip.send(None).await?;
        // An answer without a body has its status in the headers.
        let Some(place) = place.filter(|_| Status::from_header_map(answer.headers()).is_none())
        else {
            return Ok(answer);
        };
        session.store_id = place.store_id;
        session.counts_window = answer.extensions().get::<Relayed>().is_some();
        session.cutter.account = trip.all.default.budget.account(place.store_id);
        session.inbox.count_in(&session.cutter.account);
        Ok(answer.map(|body| {
            session.state = State::Open(Source::new(&trip, body, place));
            Body::new(session)
        }))
    }

    fn search(&mut self, has_failed: bool) {
        self.inbox.detach();
        self.cutter.take_held();
        let (trip, id, counts_window) = (Arc::clone(&self.trip), self.store_id, self.counts_window);
        self.state = State::Searching(Box::pin(async move {
            if has_failed {
                sleep(CHECK_PAUSE).await;
            }
            let (mut answer, place) = trip.send(Some(id)).await?;
            if let Some(refusal) = Status::from_header_map(answer.headers()) {
                return Err(refusal);
            }
            let place = place.ok_or(EtcdError::Stopped)?;
            if !counts_window && answer.extensions().get::<Relayed>().is_some() {
                let account = trip.all.default.budget.account(id);
                let memory = CallMemory::admit(&account, Memory::Requests, 0)?;
                answer = answers::send(answer, memory, Kind::Stream);
            }
            Ok(Source::new(&trip, answer.into_body(), place))
        }));
    }

    fn end(&mut self, trailers: HeaderMap) {
        self.inbox.detach();
        if self.cutter.is_between_messages() {
            self.cutter.ready.extend(self.inbox.with_ledger(|ledger| ledger.farewell()));
        }
        self.state = State::Ended(Some(Box::new(trailers)));
    }

    /// Continues at another source, unless the source has ended the stream for a reason that lasts.
    fn lose_source(&mut self, trailers: HeaderMap, since: Instant) {
        let has_failed = since.elapsed() < CHECK_PAUSE;
        self.failures = if has_failed { self.failures + 1 } else { 0 };
        let can_continue = Status::from_header_map(&trailers).is_some_and(|status| {
            has_lost_member(&status)
                || had_no_effect(&status)
                // As in etcd, the stop of a member ends an observer without an error.
                || status.code() == Code::Ok && METHODS[self.trip.method].server == Server::Election
        });
        if let Some(failure) = self.inbox.failure().filter(|_| can_continue) {
            self.end(answers::trailers(&failure));
        } else if can_continue
            && self.cutter.is_between_messages()
            && self.failures < FAILURES_MAX
            && !self.trip.all.is_stopping()
        {
            self.search(has_failed);
        } else {
            self.end(trailers);
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.inbox.detach();
    }
}

impl hyper::body::Body for Session {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let Some(data) = this.cutter.ready.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            let source = match &mut this.state {
                State::Open(source) => source,
                State::Ended(trailers) => {
                    return Poll::Ready(trailers.take().map(|all| Ok(Frame::trailers(*all))));
                }
                State::Searching(search) => {
                    match ready!(search.poll_unpin(cx)) {
                        Ok(source) => this.state = State::Open(source),
                        Err(error) if error.code() == Code::Unavailable => {
                            this.end(trailers(&error))
                        }
                        // The client opens the stream again, and then hears the reason.
                        Err(_) => this.end(trailers(&EtcdError::Stopped.into())),
                    }
                    continue;
                }
            };
            if this.cutter.is_between_messages()
                && let Some(waker) = source.gate.enter(cx)
                && let Poll::Ready(error) = source.left.poll_unpin(&mut Context::from_waker(&waker))
            {
                match error {
                    Some(error) => this.end(trailers(&error)),
                    None => this.search(false),
                }
                continue;
            }
            let (since, is_forwarded) = (source.since, source.is_forwarded);
            match ready!(Pin::new(&mut source.body).poll_frame(cx))
                .map(|it| it.map(Frame::into_data))
            {
                Some(Ok(Ok(data))) => {
                    let cutter = &mut this.cutter;
                    let goes_on = this.inbox.with_ledger(|it| cutter.push(data, it, is_forwarded));
                    if !goes_on {
                        this.end(trailers(&EtcdError::Stopped.into()));
                    }
                }
                Some(Ok(Err(last))) => {
                    this.lose_source(last.into_trailers().unwrap_or_default(), since);
                }
                Some(Err(error)) => this.lose_source(trailers(&error), since),
                None => this.lose_source(trailers(&Status::unavailable(LOST)), since),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.state, State::Ended(None)) && self.cutter.ready.is_empty()
    }
}

/// Cuts the bytes of a source into messages, and shows each of them to the ledger.
#[derive(Default)]
struct Cutter {
    account: Account,
    /// The memory of `held`.
    room: Option<Reservation>,
    /// The start of a message that the ledger has not seen.
    held: BytesMut,
    /// The length of `held` at which the ledger can see it.
    wanted_bytes: usize,
    /// The missing bytes of a message whose start the client gets already.
    open_bytes: usize,
    ready: VecDeque<Bytes>,
}

impl Cutter {
    fn is_between_messages(&self) -> bool {
        self.open_bytes == 0
    }

    fn take_held(&mut self) -> Bytes {
        self.room = None;
        std::mem::take(&mut self.held).freeze()
    }

    /// Whether a message of this length can be held back.
    fn reserve(&mut self, length: usize) -> bool {
        if length > UNCOUNTED_BYTES {
            self.room = self.account.try_reserve(Memory::Watches, length).ok();
        }
        length <= UNCOUNTED_BYTES || self.room.is_some()
    }

    /// Returns false if the stream cannot go on.
    fn push(&mut self, mut data: Bytes, ledger: &mut dyn Ledger, can_break: bool) -> bool {
        if !self.held.is_empty() {
            self.held.extend_from_slice(&data);
            if self.held.len() < self.wanted_bytes {
                return true;
            }
            data = self.take_held();
        }
        // The client gets the first `passed` bytes of `data` without a copy.
        let mut passed = self.open_bytes.min(data.len());
        self.open_bytes -= passed;
        ledger.passes(&data[..passed]);
        let mut goes_on = true;
        while passed < data.len() {
            let rest = &data[passed..];
            let length = length_of(rest).unwrap_or(usize::MAX);
            let seen = length.min(rest.len());
            self.wanted_bytes = match length {
                usize::MAX => PREFIX_BYTES,
                _ if seen == length || seen < START_BYTES => length.min(START_BYTES),
                _ if ledger.needs_whole(rest) => {
                    goes_on = self.reserve(length);
                    length
                }
                ..=HELD_BYTES_MAX if can_break && self.reserve(length) => length,
                _ => START_BYTES,
            };
            if seen < self.wanted_bytes {
                if goes_on {
                    self.held = BytesMut::with_capacity(self.wanted_bytes);
                    self.held.extend_from_slice(rest);
                }
                break;
            }
            let replacement = match ledger.answers(&rest[..seen]) {
                Relay::Pass => {
                    passed += seen;
                    self.open_bytes = length - seen;
                    continue;
                }
                Relay::Replace(replacement) => replacement,
                Relay::End => {
                    goes_on = false;
                    break;
                }
            };
            let parts = [data.split_to(std::mem::take(&mut passed)), replacement];
            self.ready.extend(parts.into_iter().filter(|part| !part.is_empty()));
            data = data.split_off(seen);
        }
        if passed > 0 {
            data.truncate(passed);
            self.ready.push_back(data);
        }
        goes_on
    }
}
