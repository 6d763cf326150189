//! Repeats the renewal of a lease if its replica stops, for example because it moves away.
//!
//! A gRPC client opens its stream of renewals again by itself. For a client of the gateway, such as
//! Patroni, each renewal is a request of its own, which a move must not fail.

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::{Body as _, Frame, Incoming};
use tonic::{Status, body::Body};

use crate::requests::Requests;

/// Maximum size of a body that the gateway keeps. A longer body is sent once, as it arrives.
const BODY_BYTES_MAX: u64 = 1 << 10;
/// After this number of repetitions, the client gets the error.
const REPEATS_MAX: u8 = 2;

/// All requests of one call.
pub(super) struct Renewals {
    frames: Vec<Result<Bytes, Status>>,
    repeats_left: u8,
}

impl Renewals {
    /// Whether a call renews leases, and has announced a short body.
    pub(super) fn fit(path: &str, body: &Incoming) -> bool {
        path.ends_with("/LeaseKeepAlive")
            && body.size_hint().exact().is_some_and(|bytes| bytes <= BODY_BYTES_MAX)
    }

    pub(super) async fn read(requests: Requests) -> Self {
        let frames = requests.into_frames().map_ok(|frame| frame.into_data().unwrap_or_default());
        Self { frames: frames.collect().await, repeats_left: REPEATS_MAX }
    }

    pub(super) fn body(&self) -> Body {
        Body::new(StreamBody::new(stream::iter(self.frames.clone()).map_ok(Frame::data)))
    }

    /// The body for another attempt, if one can help after this error.
    pub(super) fn again(&mut self, error: &Status) -> Option<Body> {
        self.repeats_left = self.repeats_left.checked_sub(1)?;
        (error.message() == EtcdError::Stopped.text()).then(|| self.body())
    }
}
