//! Counts each gRPC call when it ends, with its status code and duration.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use conclave_fair::Account;
use conclave_load::Load;
use conclave_runtime::body_limits::MessageEnds;
use conclave_services::methods::{Calls, METHODS};
use http::Response;
use hyper::body::{Frame, SizeHint};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use super::at_work::Use;
use super::slow::SlowCalls;

/// Records finished calls in the metrics, and also logs the slow ones.
pub(super) struct Records {
    pub(super) calls: Arc<Calls>,
    pub(super) slow: SlowCalls,
    /// Counts the load that the console shows. `None` if the console is turned off.
    pub(super) load: Option<Arc<Load>>,
}

/// A call that has not ended. If this value is dropped, the call counts as cancelled: either the
/// client no longer waits for the response, or the connection is lost.
pub(super) struct Call {
    method: usize,
    records: Arc<Records>,
    code: Code,
    began: Instant,
    /// The client's address. Unix sockets have none.
    from: Option<SocketAddr>,
    /// Names the store in the log.
    account: Option<Account>,
    /// Keeps the client at work until the call ends.
    pub(super) used: Option<Arc<Use>>,
}

impl Call {
    pub(super) fn start(
        method: usize,
        records: Arc<Records>,
        from: Option<SocketAddr>,
        account: Option<Account>,
    ) -> Self {
        records.calls.started(method);
        Self {
            method,
            records,
            code: Code::Cancelled,
            began: Instant::now(),
            from,
            account,
            used: None,
        }
    }

    /// Counts the call's only request, or returns the counter for its stream of requests.
    pub(super) fn count_requests(&self) -> Option<Box<Requests>> {
        let (calls, method) = (&self.records.calls, self.method);
        if METHODS[method].takes_one_message() {
            calls.received(method, 1);
            return None;
        }
        Some(Box::new(Requests { calls: Arc::clone(calls), method, ends: MessageEnds::default() }))
    }

    pub(super) fn end(mut self, code: Code) {
        self.code = code;
    }

    /// Records that the call succeeded. If the response is a stream, the call ends only with the
    /// last frame of the stream.
    pub(super) fn succeed(self, response: Response<Body>) -> Response<Body> {
        if METHODS[self.method].is_stream() {
            let ends = MessageEnds::default();
            return response.map(|body| Body::new(Stream { body, ends, call: Some(self) }));
        }
        self.records.calls.sent(self.method, 1);
        self.end(Code::Ok);
        response
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let (method, duration) = (&METHODS[self.method], self.began.elapsed());
        self.records.calls.handled(self.method, self.code as usize, duration);
        if let Some(load) = &self.records.load
            && let Some(kind) = method.kind()
        {
            load.ended(kind, duration, ![Code::Ok, Code::Cancelled].contains(&self.code));
        }
        if let Some(used) = &self.used {
            used.end_call();
        }
        if !method.is_stream() {
            self.records.slow.check(method.path, duration, self.from, self.account.as_ref());
        }
    }
}

/// Counts the messages in a stream of requests.
pub(super) struct Requests {
    calls: Arc<Calls>,
    method: usize,
    ends: MessageEnds,
}

impl Requests {
    pub(super) fn count(&mut self, frame: &Frame<Bytes>) {
        self.calls.received(self.method, frame.data_ref().map_or(0, |data| self.ends.count(data)));
    }
}

/// The body of a response that is a stream.
struct Stream {
    body: Body,
    ends: MessageEnds,
    /// The call that the stream answers. `None` after the stream has ended.
    call: Option<Call>,
}

impl hyper::body::Body for Stream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let (Some(data), Self { ends, call: Some(call), .. }) =
                (frame.data_ref(), &mut *self)
        {
            call.records.calls.sent(call.method, ends.count(data));
        }
        let code = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.trailers_ref().map(|trailers| {
                Status::from_header_map(trailers).map_or(Code::Ok, |end| end.code())
            }),
            Poll::Ready(Some(Err(status))) => Some(status.code()),
            Poll::Ready(None) | Poll::Pending => None,
        };
        if let Some(code) = code
            && let Some(call) = self.call.take()
        {
            call.end(code);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
