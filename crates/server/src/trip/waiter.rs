//! Lets a wait for a lock or an election keep its place when it moves to another replica.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_services::NOT_QUEUED;
use futures::future::{BoxFuture, FutureExt as _};
use http::{HeaderValue, Response};
use ring::rand::{SystemRandom, generate};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::forwarding::LOST;
use crate::retries::{WAIT_MAX, had_no_effect};

/// What the earlier attempts of a wait have left behind. Other calls leave it empty.
#[derive(Default)]
pub(super) struct Waiter<'a> {
    /// The attempts that run on, because their end would take the key out of the queue.
    earlier: Vec<BoxFuture<'a, Response<Body>>>,
    /// Whether an earlier attempt may have put the key, or may still do so.
    pub(super) has_key: bool,
}

impl<'a> Waiter<'a> {
    /// Records an attempt at a replica that has become unfit.
    pub(super) fn leave(&mut self, attempt: BoxFuture<'a, Response<Body>>) {
        self.earlier.push(attempt);
        self.has_key = true;
    }

    /// Records an attempt that has failed after it has `lasted`. Returns whether its key may be in
    /// the queue.
    pub(super) fn fail(&mut self, status: &Status, lasted: Duration) -> bool {
        // A member that stops may have refused the call before it has put the key.
        self.has_key |= status.message() != EtcdError::Stopped.text() && !had_no_effect(status);
        has_lost_member(status) || lasted > WAIT_MAX
    }

    /// Runs the earlier attempts. Only their success counts.
    pub(super) async fn success(&mut self) -> Response<Body> {
        poll_fn(|cx| {
            let mut success = Poll::Pending;
            self.earlier.retain_mut(|attempt| {
                let Poll::Ready(answer) = attempt.poll_unpin(cx) else { return true };
                if Status::from_header_map(answer.headers()).is_none() {
                    success = Poll::Ready(answer);
                }
                false
            });
            success
        })
        .await
    }
}

/// Whether a wait whose key may be in the queue goes on after this error. Otherwise, nobody would
/// take the key out, and it would block the lock while its lease lives.
pub(super) fn goes_on(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() != NOT_QUEUED
        || status.message() == EtcdError::TooManyRequests.text()
}

/// Whether the replica of a call has stopped, or its connection has broken.
pub(crate) fn has_lost_member(status: &Status) -> bool {
    [LOST, EtcdError::Stopped.text()].contains(&status.message())
}

/// If the server grants the lease for a wait, all attempts share that lease through this id.
pub(super) fn new_request_id() -> Option<HeaderValue> {
    let client = u128::from_be_bytes(generate(&SystemRandom::new()).ok()?.expose());
    format!("{client:032x}-1").parse().ok()
}
