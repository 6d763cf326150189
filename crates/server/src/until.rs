//! Ends a stream with an error at an event, such as the stop of this member.
//!
//! The stream ends only between two messages. After half a message, a client would report a broken
//! stream instead of the error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_runtime::answers::trailers;
use conclave_runtime::body_limits::MessageEnds;
use futures::future::{BoxFuture, FutureExt as _};
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

/// A stream of requests or answers that ends with `error` when `event` completes.
pub(super) struct Until {
    body: Body,
    /// `None` after the end.
    event: Option<BoxFuture<'static, ()>>,
    error: EtcdError,
    ends: MessageEnds,
}

impl Until {
    pub(super) fn wrap(body: Body, event: BoxFuture<'static, ()>, error: EtcdError) -> Body {
        Body::new(Self { body, event: Some(event), error, ends: MessageEnds::default() })
    }
}

impl hyper::body::Body for Until {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, event, error, ends } = &mut *self;
        if ends.is_at_end() && event.take_if(|event| event.poll_unpin(cx).is_ready()).is_some() {
            // This frees the stream's resources, such as its watches, at once.
            *body = Body::empty();
            return Poll::Ready(Some(Ok(Frame::trailers(trailers(&Status::from(*error))))));
        }
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            Some(data) => ends.pass(data),
            None => *event = None,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::{self, StreamExt as _};
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    #[tokio::test]
    async fn the_event_lets_the_current_message_end() {
        let parts = [&[0, 0, 0, 0, 2, 7][..], &[7], &[0, 0, 0, 0, 0]];
        let frames = parts.map(|part| Ok::<_, Status>(Frame::data(Bytes::from_static(part))));
        let body = Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())));
        let (stop, stopping) = tokio::sync::oneshot::channel();
        let mut body = Until::wrap(body, stopping.map(drop).boxed(), EtcdError::Stopped);
        body.frame().await.unwrap().unwrap();
        stop.send(()).unwrap();
        let rest = body.collect().await.unwrap();
        let status = Status::from_header_map(rest.trailers().unwrap()).unwrap();
        assert_eq!(status.message(), EtcdError::Stopped.text());
        assert_eq!(rest.to_bytes(), parts[1]);
    }
}
