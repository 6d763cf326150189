//! `etcdserverpb.Watch`: sends changes when this member applies them.
//!
//! The hub in `conclave_kv::watch` contains the logic. This module adds gRPC, threads and timers.
//!
//! ```text
//!   client ──requests──> Responses ──orders──> pump of the store <──signals── apply
//!          <───chunks─── outbox <───frames──── (owns the hub)    ───reads───> store
//! ```
//! A stream has no separate task: its connection polls it. The connection reads the stream's next
//! request only if the stream's queue has room. The pumps of all stores take turns on one pool of
//! threads. Within a store, watches that are up to date alternate with those that read the history.
//! If the pump is idle, the apply thread itself delivers a few events.
//!
//! If the pump cannot keep up, it slows the store's writers. A client that reads slowly does not.
//!
//! Watches and unsent events count in the store's account. If the account has no room, the store's
//! events wait in the history, and the streams of clients that do not read end.
//!
//! A stream ends with `Stopped` when the member stops, and with an internal error if the store
//! cannot be read. The server ends a stream if the client requires a leader and the leader
//! is lost. In each case, the client can connect to another member and continue from the last
//! revision that it saw. The same is true after a restart of the member. Streams stay open when a
//! member installs a snapshot. The pump then reads the missed changes from the snapshot. If a
//! compaction has removed the next change of a watch, the watch gets an error.

mod codec;
mod details;
mod outbox;
mod pace;
mod pool;
mod pump;
mod responses;
mod streams;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::WatchRequest;
use conclave_load::Connected;
use futures::stream::{Empty, empty};
use http::{HeaderName, Request};
use tonic::body::Body;
use tonic::server::{Grpc, StreamingService};
use tonic::{Response, Status, Streaming};

use self::codec::WatchCodec;
use self::responses::Responses;
use super::ServiceContext;

pub use self::details::Lagging;
pub use self::streams::Watches;

/// The watch id of a *mark*: a progress response about the whole stream, which follows each
/// compaction. Without it, an idle watch could not continue at another replica, because its last
/// known revision would be compacted. Marks are for the member that has the client's connection.
pub const MARK: i64 = i64::MIN;
/// The metadata with which that member asks for marks.
pub const TAKES_MARKS: HeaderName = HeaderName::from_static("conclave-marks");

/// Serves `etcdserverpb.Watch` for one store.
#[derive(Clone)]
pub struct WatchService {
    context: Arc<ServiceContext>,
    message_bytes_max: usize,
}

type Answer = Pin<Box<dyn Future<Output = Result<http::Response<Body>, Infallible>> + Send>>;

impl WatchService {
    /// Creates the service, with a limit for the size of a message.
    pub fn new(context: Arc<ServiceContext>, message_bytes_max: usize) -> Self {
        Self { context, message_bytes_max }
    }

    /// Opens a stream for a request. The function does not use the generated gRPC server, because
    /// that server would encode every event again for each watch.
    pub fn call<B>(&self, request: Request<B>) -> Answer
    where
        B: hyper::body::Body<Error: Into<Box<dyn Error + Send + Sync>> + Send> + Send + 'static,
    {
        let service = self.clone();
        Box::pin(async move {
            let mut grpc = Grpc::new(WatchCodec)
                .apply_max_message_size_config(Some(service.message_bytes_max), None);
            let mut opening = Opening { context: service.context, responses: None };
            let response = grpc.streaming(&mut opening, request).await;
            Ok(response.map(|refusal| opening.responses.map_or(refusal, Body::new)))
        })
    }
}

/// Lets the gRPC library check a call and decode its requests. `responses` then replaces the empty
/// body of the library's answer.
struct Opening {
    context: Arc<ServiceContext>,
    responses: Option<Responses>,
}

impl StreamingService<WatchRequest> for &mut Opening {
    type Response = Infallible;
    type ResponseStream = Empty<Result<Infallible, Status>>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<WatchRequest>>) -> Self::Future {
        let opened = self.context.admit(request.metadata(), false).and_then(|()| {
            let connected = request.extensions().get::<Arc<Connected>>().cloned();
            let takes_marks = request.metadata().as_ref().contains_key(TAKES_MARKS);
            let name = self.context.client_name(&request).into();
            let stream = self
                .context
                .watches
                .open(connected, name, takes_marks)
                .ok_or(EtcdError::Stopped)?;
            let context = Arc::clone(&self.context);
            self.responses = Some(Responses::new(context, stream, request));
            Ok(Response::new(empty()))
        });
        std::future::ready(opened)
    }
}
