//! Reads the requests of a call from the body of an HTTP request.

use std::time::Duration;

use bytes::Bytes;
use conclave_runtime::body_limits::LimitedBody;
use conclave_runtime::body_limits::prefix_of;
use futures::{Stream, stream};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use tokio::time::timeout;
use tonic::Status;

use super::converter::Converter;
use super::json::{JsonError, MessageType};
use super::objects::{NotAnObject, Objects};

/// Maximum number of bytes that the gateway reads and ignores if a body is too large. The gateway
/// continues to read because many clients see the error only after they have sent the whole body.
const IGNORED_BYTES_MAX: usize = 64 << 20;
/// Maximum time to read the ignored bytes of an oversized body.
const IGNORING_LIMIT: Duration = Duration::from_secs(10);

/// Adds gRPC's prefix to a message.
pub(super) fn framed(message: &[u8]) -> Bytes {
    [&prefix_of(message.len()), message].concat().into()
}

pub(super) fn invalid(error: JsonError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn not_an_object(error: NotAnObject) -> Status {
    Status::invalid_argument(error.to_string())
}

fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("the JSON request is larger than max ({bytes_max} bytes)"))
}

/// Reads the JSON text of a call that has only one request. As in etcd, an empty body stands for
/// `{}`, and anything after the first object is ignored.
///
/// `expects` is true if the client waits for `100 Continue` before it sends the body. If the body
/// is too large, this client gets the error before it sends anything.
pub(super) async fn only_request(
    body: &mut LimitedBody<Incoming>,
    expects: bool,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    let mut objects = Objects::default();
    let mut received_bytes = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if received_bytes <= bytes_max {
        received_bytes = 0;
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame.map_err(Status::from_error)?.into_data() else { continue };
            received_bytes += data.len();
            if received_bytes > bytes_max {
                break;
            }
            objects.push(&data);
        }
    } else if expects {
        return Err(too_large(bytes_max));
    }
    if received_bytes > bytes_max {
        drop(objects);
        ignore(body).await;
        return Err(too_large(bytes_max));
    }
    match objects.take().map_err(not_an_object)? {
        Some(object) => Ok(object),
        None if objects.rest().is_empty() => Ok(Bytes::from_static(b"{}")),
        // The object is incomplete. Return it anyway: the JSON parser then reports the position of
        // the error.
        None => Ok(Bytes::copy_from_slice(objects.rest())),
    }
}

async fn ignore(body: &mut LimitedBody<Incoming>) {
    body.stop_counting();
    let mut left_bytes = IGNORED_BYTES_MAX;
    let reading = async {
        while let Some(Ok(frame)) = body.frame().await {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            let Some(left) = left_bytes.checked_sub(bytes) else { return };
            left_bytes = left;
        }
    };
    // Ignore a timeout, because the client gets the error for an oversized body in any case.
    let _ = timeout(IGNORING_LIMIT, reading).await;
}

/// The requests of a streaming call. They arrive as a sequence of JSON objects. The gateway passes
/// on each object as soon as it is complete.
pub(super) struct Requests {
    body: LimitedBody<Incoming>,
    kind: MessageType,
    objects: Objects,
    bytes_max: usize,
    is_first: bool,
    converter: Converter,
}

impl Requests {
    pub(super) fn new(
        body: LimitedBody<Incoming>,
        kind: MessageType,
        bytes_max: usize,
        converter: Converter,
    ) -> Self {
        Self { body, kind, objects: Objects::default(), bytes_max, is_first: true, converter }
    }

    /// Returns the requests as gRPC frames. The stream ends with the first error.
    pub(super) fn into_frames(self) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
        stream::unfold(Some(self), |requests| async {
            let mut requests = requests?;
            match requests.next().await {
                Ok(message) => Some((Ok(Frame::data(framed(&message?))), Some(requests))),
                Err(status) => Some((Err(status), None)),
            }
        })
    }

    async fn converted(&mut self, object: Bytes) -> Result<Vec<u8>, Status> {
        let (kind, bytes) = (self.kind.clone(), object.len());
        let conversion = move || kind.from_json(&object).map_err(invalid);
        self.converter.convert(bytes, conversion).await
    }

    async fn next(&mut self) -> Result<Option<Vec<u8>>, Status> {
        loop {
            if let Some(object) = self.objects.take().map_err(not_an_object)? {
                self.is_first = false;
                return self.converted(object).await.map(Some);
            }
            if self.objects.rest().len() > self.bytes_max {
                return Err(too_large(self.bytes_max));
            }
            self.body.keep(self.objects.rest().len());
            match self.body.frame().await {
                Some(frame) => {
                    if let Ok(data) = frame.map_err(Status::from_error)?.into_data() {
                        self.objects.push(&data);
                    }
                }
                None if !self.objects.rest().is_empty() => {
                    let rest = Bytes::copy_from_slice(self.objects.rest());
                    return self.converted(rest).await.map(Some);
                }
                None if self.is_first => return Err(not_an_object(NotAnObject)),
                None => return Ok(None),
            }
        }
    }
}
