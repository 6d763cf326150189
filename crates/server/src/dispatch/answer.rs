//! Finishes the response to a call: counts it, and adapts its errors to the client.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use conclave_runtime::answers::{self, Kind};
use conclave_runtime::body_limits::CallMemory;
use conclave_services::methods::METHODS;
use http::Response;
use tonic::{Code, Status, body::Body};

use crate::{audit::Attempt, call::Call, leaderless::ResponseFuture, retries};

/// A response in progress. If a message of the client is too large, this future replaces tonic's
/// error with the error of Go's server.
pub(crate) struct Answer {
    pub(super) future: ResponseFuture,
    /// The gRPC call, and the maximum size of its messages in bytes.
    pub(super) of: Option<(Call, usize)>,
    pub(super) admitted: Option<(CallMemory, Kind)>,
    /// The index of the method in [`METHODS`], if the call comes from etcd's Go client.
    pub(super) go_method: Option<usize>,
    pub(super) attempt: Option<Attempt>,
}

impl Answer {
    pub(super) fn ready(status: Status) -> Self {
        Self::other(std::future::ready(Ok(status.into_http())))
    }

    /// The response to a request that does not count as a gRPC call.
    pub(super) fn other(
        future: impl Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    ) -> Self {
        Self { future: Box::pin(future), of: None, admitted: None, go_method: None, attempt: None }
    }
}

impl Future for Answer {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(mut response) = ready!(self.future.as_mut().poll(cx));
        if let Some((attempt, status)) = self.attempt.take().zip(response.extensions().get()) {
            attempt.fail(status);
        }
        if let Some((memory, kind)) = self.admitted.take() {
            response = answers::send(response, memory, kind);
        }
        if let Some(method) = self.go_method {
            response = retries::for_go_client(&METHODS[method], response);
        }
        let Some((call, message_bytes_max)) = self.of.take() else {
            return Poll::Ready(Ok(response));
        };
        let response = match response.extensions_mut().remove::<Status>() {
            None => call.succeed(response),
            Some(status) if is_oversized(&status) => {
                call.end(Code::ResourceExhausted);
                Status::resource_exhausted(format!(
                    "grpc: received message larger than max ({message_bytes_max} bytes)"
                ))
                .into_http()
            }
            Some(status) => {
                call.end(status.code());
                response
            }
        };
        Poll::Ready(Ok(response))
    }
}

/// Whether tonic refused a message because of its size. Tonic reports this as `OutOfRange`. Clients
/// would misunderstand that code, because etcd uses it for errors about revisions.
fn is_oversized(status: &Status) -> bool {
    status.code() == Code::OutOfRange
        && status.message().starts_with("Error, decoded message length too large")
}
