//! Implements the response stream of one watch client. The client's connection polls this stream.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::watch_request::RequestUnion;
use conclave_api::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest};
use conclave_auth::Credentials;
use conclave_kv::auth::{Access, Permit};
use conclave_runtime::answers::trailers;
use conclave_runtime::gate::Gate;
use futures::Stream;
use hyper::body::{Body, Frame};
use tonic::{Request, Status, Streaming};

use super::pump::Order;
use super::streams::OpenStream;
use crate::{Resumed, ServiceContext};

/// Maximum number of requests that the stream reads before it sends responses.
const REQUESTS_MAX: usize = 64;
/// Maximum number of consecutive chunks that the stream sends before it reads requests again.
const CHUNKS_MAX: u32 = 64;

/// The second permission check for a new watch. It runs if the first check has failed.
type SecondCheck =
    Pin<Box<dyn Future<Output = (WatchCreateRequest, Result<Permit, EtcdError>)> + Send>>;

fn read_access(WatchCreateRequest { key, range_end, .. }: &WatchCreateRequest) -> Access<'_> {
    Access::Read { key, range_end }
}

/// The responses of a stream. Polling this stream also reads requests.
pub(super) struct Responses {
    context: Arc<ServiceContext>,
    stream: OpenStream,
    credentials: Credentials,
    /// The number of watches that are still to come, and need no check. See [`Resumed`].
    resumed: u64,
    /// The requests of the client. `None` after the client has closed its side of the stream. The
    /// client's watches continue even then.
    requests: Option<Streaming<WatchRequest>>,
    /// The pending second permission check for a new watch. The first check may have failed only
    /// because this member lags behind. So the member checks again after a read barrier. All later
    /// requests of this stream wait for the result.
    second_check: Option<SecondCheck>,
    stops: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Stands before `stops` and the requests.
    gate: Gate,
    /// Number of chunks that the stream has sent since it last looked for requests.
    chunks_since_read: u32,
    /// Whether the client has only a part of the last response. The stream should not end then.
    is_within_response: bool,
    ended: bool,
}

impl Responses {
    pub(super) fn new(
        context: Arc<ServiceContext>,
        stream: OpenStream,
        request: Request<Streaming<WatchRequest>>,
    ) -> Self {
        let of = Arc::clone(&context);
        let stops = async move { of.stopped().await };
        Self {
            context,
            stream,
            credentials: Credentials::of(&request),
            resumed: request.extensions().get().map_or(0, |it: &Resumed| it.watches),
            requests: Some(request.into_inner()),
            second_check: None,
            stops: Box::pin(stops),
            gate: Gate::default(),
            chunks_since_read: 0,
            is_within_response: false,
            ended: false,
        }
    }

    /// Reads the requests that have arrived, as long as the queue has room for their responses.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        for _ in 0..REQUESTS_MAX {
            if let Some(second_check) = &mut self.second_check {
                let Poll::Ready((create, verdict)) = second_check.as_mut().poll(cx) else {
                    return Ok(());
                };
                self.second_check = None;
                match verdict {
                    Ok(_) => self.stream.order(Order::Create(create.into())),
                    Err(error) => self.stream.order(Order::Refuse(error)),
                }
            }
            let Some(requests) = &mut self.requests else { return Ok(()) };
            if !self.stream.takes_requests(cx) {
                self.gate.keep_open();
                return Ok(());
            }
            match pin!(requests).poll_next(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(None) => self.requests = None,
                Poll::Ready(Some(request)) => self.handle(request?),
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn handle(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create),
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.stream.order(Order::Cancel(cancel.watch_id))
            }
            Some(RequestUnion::ProgressRequest(_)) => self.stream.order(Order::AskProgress),
            // The request is empty, or has a type from a later version. Ignore it, because an error
            // would end all watches of the stream.
            None => {}
        }
    }

    /// Handles a request to create a watch. As in etcd, this member checks the permission only when
    /// it creates the watch. A later change of the permission does not end the watch.
    fn create(&mut self, mut create: WatchCreateRequest) {
        if create.key.is_empty() {
            // As in etcd, an empty key stands for the smallest possible key, which is a single zero
            // byte.
            create.key = Bytes::from_static(&[0]);
        }
        if self.resumed > 0 || self.context.permit(&self.credentials, read_access(&create)).is_ok()
        {
            self.resumed = self.resumed.saturating_sub(1);
            return self.stream.order(Order::Create(create.into()));
        }
        let (context, credentials) = (Arc::clone(&self.context), self.credentials.clone());
        self.second_check = Some(Box::pin(async move {
            let verdict = context.permit_after_barrier(&credentials, read_access(&create)).await;
            (create, verdict)
        }));
    }

    /// Sends the responses that are ready, and only then looks for requests. Requests are rare, so
    /// looking first would usually be wasted work. This order matters when ten thousand streams
    /// have responses at once.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if (self.is_within_response || self.chunks_since_read < CHUNKS_MAX)
            && let Poll::Ready(chunk) = self.poll_chunk(cx)
        {
            self.chunks_since_read += 1;
            return Poll::Ready(chunk);
        }
        self.chunks_since_read = 0;
        if let Some(waker) = self.gate.enter(cx) {
            self.poll_rare(&mut Context::from_waker(&waker))?;
        }
        self.poll_chunk(cx)
    }

    /// Looks for a stop and for requests.
    fn poll_rare(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        if self.stops.as_mut().poll(cx).is_ready() {
            return Err(EtcdError::Stopped.into());
        }
        self.poll_requests(cx).map_err(|status| match status.code() {
            tonic::Code::Cancelled => EtcdError::WatchCanceled.into(),
            _ => status,
        })
    }

    fn poll_chunk(&mut self, cx: &Context<'_>) -> Poll<Result<Bytes, Status>> {
        let header = || {
            let mut header = ResponseHeader::default();
            self.context.fill(&mut header);
            header
        };
        let (chunk, is_within_response) = ready!(self.stream.poll_chunk(header, cx))?;
        self.is_within_response = is_within_response;
        Poll::Ready(Ok(chunk))
    }
}

impl Body for Responses {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(match ready!(self.poll(cx)) {
            Ok(chunk) => Ok(Frame::data(chunk)),
            Err(status) => {
                self.ended = true;
                Ok(Frame::trailers(trailers(&status)))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}
