//! Ends a forwarded stream when its client loses access to the store. The forwarding member closes
//! the client's connection too, but only when its own catalog has the change.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use conclave_backend::Stores;
use conclave_runtime::answers::trailers;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::identity::Identity;

/// The body of an answer that checks its client before each frame.
pub(super) struct Revocable {
    pub(super) body: Body,
    pub(super) stores: Arc<dyn Stores>,
    pub(super) store: String,
    pub(super) identity: Identity,
    /// Whether the stream began in `default` while that store was open to everybody.
    pub(super) needs_open_default: bool,
}

impl Revocable {
    fn is_revoked(&self) -> bool {
        self.needs_open_default && self.stores.catalog().is_default_closed()
            || !self.identity.is_admitted(&*self.stores, &self.store)
    }
}

impl hyper::body::Body for Revocable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) if frame.is_data() && self.is_revoked() => {
                self.body = Body::empty();
                let refusal = self.identity.refusal(&self.store);
                Poll::Ready(Some(Ok(Frame::trailers(trailers(&refusal)))))
            }
            polled => polled,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
