//! Ends a forwarded stream when this member stops, like a stream that the member serves itself. The
//! serving member knows nothing of the stop.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_runtime::body_limits::MessageEnds;
use futures::future::{BoxFuture, FutureExt as _};
use hyper::body::Frame;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use super::connection::stopped;

/// A stream of requests or answers that ends at the stop, between two messages.
pub(super) struct UntilStop {
    body: Body,
    /// `None` after the end.
    stop: Option<BoxFuture<'static, ()>>,
    ends: MessageEnds,
}

impl UntilStop {
    pub(super) fn new(body: Body, mut stopping: watch::Receiver<bool>) -> Self {
        let stop = async move { stopped(&mut stopping).await };
        Self { body, stop: Some(stop.boxed()), ends: MessageEnds::default() }
    }
}

impl hyper::body::Body for UntilStop {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, stop, ends } = &mut *self;
        if ends.is_at_end() && stop.take_if(|stop| stop.poll_unpin(cx).is_ready()).is_some() {
            *body = Body::empty();
            let mut trailers = http::HeaderMap::new();
            Status::from(EtcdError::Stopped).add_header(&mut trailers)?;
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = ready!(Pin::new(body).poll_frame(cx));
        match frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            Some(data) => ends.pass(data),
            None => *stop = None,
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
    async fn the_stop_lets_the_current_message_end() {
        let parts = [&[0, 0, 0, 0, 2, 7][..], &[7], &[0, 0, 0, 0, 0]];
        let frames = parts.map(|part| Ok::<_, Status>(Frame::data(Bytes::from_static(part))));
        let body = Body::new(StreamBody::new(stream::iter(frames).chain(stream::pending())));
        let (stop, stopping) = watch::channel(false);
        let mut body = UntilStop::new(body, stopping);
        body.frame().await.unwrap().unwrap();
        stop.send_replace(true);
        let rest = body.collect().await.unwrap();
        let status = Status::from_header_map(rest.trailers().unwrap()).unwrap();
        assert_eq!(status.message(), EtcdError::Stopped.text());
        assert_eq!(rest.to_bytes(), parts[1]);
    }
}
