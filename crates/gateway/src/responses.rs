//! Reads the responses of a gRPC call, and writes them as JSON.

use std::convert::Infallible;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use conclave_fair::{Memory, Reservation};
use conclave_runtime::answers::{PIECE_BYTES, Pieces, counted};
use conclave_runtime::body_limits::{PREFIX_BYTES, length_of};
use conclave_runtime::limits::{refuse_answer, reserve};
use futures::{Stream, StreamExt, stream};
use http::Response;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tokio::sync::OwnedSemaphorePermit;
use tonic::body::Body;
use tonic::{Code, Status};

use super::converter::Converter;
use super::failure;
use super::json::MessageType;

/// The memory for each byte of a response during its conversion: the response, its JSON text, and
/// the copy of the text that is sent.
const FACTOR: usize = 4;
/// The further memory for each message within a response, such as a key.
const MESSAGE_BYTES: usize = 1 << 10;
/// The memory of a call includes the conversion of a response of this size.
const UNCOUNTED_BYTES: usize = 2 << 10;

/// The responses of a call. The gateway does not accept compressed responses.
pub(super) struct Responses {
    body: Body,
    /// Received bytes that `next` has not returned yet.
    received: BytesMut,
    /// The call's error if it failed before the first message.
    refusal: Option<Status>,
    kind: MessageType,
    converter: Converter,
    /// Maximum time that a response waits for memory.
    patience: Duration,
    only_reads: bool,
    /// The memory for the response that is arriving.
    room: Option<Reservation>,
}

fn refusal(status: Option<Status>) -> Option<Status> {
    status.filter(|status| status.code() != Code::Ok)
}

impl Responses {
    pub(super) fn new(
        answer: Response<Body>,
        kind: MessageType,
        converter: Converter,
        patience: Duration,
        only_reads: bool,
    ) -> Self {
        let refusal = refusal(Status::from_header_map(answer.headers()));
        Self {
            body: answer.into_body(),
            received: BytesMut::new(),
            refusal,
            kind,
            converter,
            patience,
            only_reads,
            room: None,
        }
    }

    /// Converts the only response of a call.
    pub(super) async fn into_body(mut self) -> Result<Body, Status> {
        let message = self.next().await?.unwrap_or_default();
        // Wait for the end of the call, because an error can follow the message.
        self.next().await?;
        let body = |json: Vec<u8>, room| {
            if json.len() <= PIECE_BYTES {
                return Body::new(Full::new(Bytes::from(json)));
            }
            let mut pieces = Pieces::new(room);
            pieces.push(&json);
            pieces.finish(None)
        };
        self.convert(message, body).await
    }

    /// Converts the last result of `next`, and passes the text and its memory to `finish`.
    async fn convert<T: Send + 'static>(
        &mut self,
        message: Bytes,
        finish: fn(Vec<u8>, Reservation) -> T,
    ) -> Result<T, Status> {
        let (kind, account) = (self.kind.clone(), self.converter.account().clone());
        let mut room = self.room.take().unwrap_or_else(|| account.count(Memory::Requests, 0));
        let (bytes, only_reads) = (message.len(), self.only_reads);
        let conversion = move || {
            if bytes > PIECE_BYTES {
                let grown = room.try_grow(MESSAGE_BYTES * kind.count_messages(&message));
                grown.map_err(|limit| refuse_answer(&account, limit, only_reads))?;
            }
            let json =
                kind.to_json(message).map_err(|error| Status::internal(error.to_string()))?;
            Ok(finish(json, room))
        };
        self.converter.convert(bytes, conversion).await
    }

    /// The next response, or `None` after the last one.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(refusal) = self.refusal.take() {
            return Err(refusal);
        }
        loop {
            if let (Some(length @ UNCOUNTED_BYTES..), None) = (self.length(), &self.room) {
                // The gRPC answer counts as an answer, and must not wait for its own memory.
                let account = self.converter.account();
                let room = reserve(account, Memory::Requests, FACTOR * length, self.patience).await;
                self.room = Some(room.map_err(|it| refuse_answer(account, it, self.only_reads))?);
                self.received.reserve((PREFIX_BYTES + length).saturating_sub(self.received.len()));
            }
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

    /// The length of the response that is arriving.
    fn length(&self) -> Option<usize> {
        Some(length_of(&self.received)? - PREFIX_BYTES)
    }

    fn take(&mut self) -> Option<Bytes> {
        let length = self.length()?;
        if self.received.len() < PREFIX_BYTES + length {
            return None;
        }
        self.received.advance(PREFIX_BYTES);
        let message = self.received.split_to(length).freeze();
        if length > PIECE_BYTES {
            // The rest must not keep the large buffer.
            self.received = BytesMut::from(&self.received[..]);
        }
        Some(message)
    }
}

/// The responses of a streaming call, as lines of JSON.
pub(super) struct Lines {
    pub(super) responses: Responses,
    pub(super) _place: OwnedSemaphorePermit,
}

impl Lines {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.responses.next().await? else { return Ok(None) };
        let line = |json: Vec<u8>, mut room: Reservation| {
            let line = [b"{\"result\":", &json[..], b"}\n"].concat();
            room.resize(line.len());
            counted(line.into(), room)
        };
        self.responses.convert(message, line).await.map(Some)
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
