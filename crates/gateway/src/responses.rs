//! Reads the responses of a gRPC call, and writes them as JSON.

use std::convert::Infallible;

use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use http::Response;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::sync::OwnedSemaphorePermit;
use tonic::body::Body;
use tonic::{Code, Status};

use super::converter::Converter;
use super::failure;
use super::json::MessageType;

/// The length of gRPC's message prefix. The prefix has two fields: a compression flag, and the
/// length of the message.
const PREFIX_BYTES: usize = 5;

/// The responses of a call. The gateway does not accept compressed responses.
pub(super) struct Responses {
    body: Body,
    /// Received bytes that `next` has not returned yet.
    received: BytesMut,
    /// The call's error if it failed before the first message.
    refusal: Option<Status>,
}

fn refusal(status: Option<Status>) -> Option<Status> {
    status.filter(|status| status.code() != Code::Ok)
}

impl Responses {
    pub(super) fn new(answer: Response<Body>) -> Self {
        let refusal = refusal(Status::from_header_map(answer.headers()));
        Self { body: answer.into_body(), received: BytesMut::new(), refusal }
    }

    /// The next response, or `None` after the last one.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
        loop {
            if let Some(message) = self.take() {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            match frame?.into_data() {
                Ok(data) if self.received.is_empty() => self.received = data.into(),
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    if let Some(refusal) = refusal(status) {
                        return Err(refusal);
                    }
                }
            }
        }
    }

    fn take(&mut self) -> Option<Bytes> {
        let length = self.received.get(1..PREFIX_BYTES)?.try_into().map(u32::from_be_bytes).ok()?;
        let length = length as usize;
        if self.received.len() < PREFIX_BYTES + length {
            return None;
        }
        self.received.advance(PREFIX_BYTES);
        Some(self.received.split_to(length).freeze())
    }
}

/// The responses of a streaming call, as lines of JSON.
pub(super) struct Lines {
    pub(super) responses: Responses,
    pub(super) kind: MessageType,
    pub(super) converter: Converter,
    pub(super) _place: OwnedSemaphorePermit,
}

impl Lines {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.responses.next().await? else { return Ok(None) };
        let json = response_to_json(&self.converter, &self.kind, message).await?;
        Ok(Some([b"{\"result\":", &json[..], b"}\n"].concat().into()))
    }

    /// Waits for the first response, because it determines the HTTP status.
    ///
    /// Each response is one chunk of the body, because some clients parse every chunk separately.
    pub(super) async fn into_body(mut self) -> Result<Body, Status> {
        let Some(first) = self.next().await? else { return Ok(Body::empty()) };
        let lines = stream::once(async { first }).chain(self.into_stream());
        let frames = lines.map(|line| Ok::<_, Infallible>(Frame::data(line)));
        Ok(Body::new(StreamBody::new(frames)))
    }

    fn into_stream(self) -> impl Stream<Item = Bytes> + Send {
        stream::unfold(Some(self), |lines| async {
            let mut lines = lines?;
            match lines.next().await {
                Ok(line) => Some((line?, Some(lines))),
                Err(status) => Some((failure::line(&status), None)),
            }
        })
    }
}

pub(super) async fn response_to_json(
    converter: &Converter,
    kind: &MessageType,
    message: Bytes,
) -> Result<Vec<u8>, Status> {
    let (kind, bytes) = (kind.clone(), message.len());
    let conversion =
        move || kind.to_json(message).map_err(|error| Status::internal(error.to_string()));
    converter.convert(bytes, conversion).await
}
