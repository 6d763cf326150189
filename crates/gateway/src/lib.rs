#![doc = include_str!("../README.md")]
//!
//! The gateway translates between JSON and protobuf. It turns each call into a gRPC request, and
//! passes the request to the same server that answers normal gRPC clients. So limits, metrics,
//! permissions and the check for a leader also apply to these calls, without separate code in the
//! gateway.
//!
//! ```text
//!  HTTP request ── requests, metadata ──> gRPC request ──> server::dispatch ──> service
//!  HTTP response <── responses, failure ── gRPC response <────────────────────────┘
//! ```
//!
//! The user of a call comes only from its header `Authorization`, never from the certificate of the
//! connection. `grpc_request` ensures this.
//!
//! Limits:
//! - The maximum size of a request is `JSON_SHARE` times the maximum size of a gRPC message.
//! - Objects and arrays are nested at most 127 levels deep.
//! - As in etcd, all gateway calls of a store together count as one connection for
//!   `max_concurrent_streams`. Further calls wait, but no longer than the timeout of a request.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod converter;
mod failure;
pub mod json;
mod metadata;
pub mod objects;
mod requests;
mod responses;
mod routes;

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_config::Config;
use conclave_fair::{Account, Limit};
use conclave_runtime::answers::{Kind, send};
use conclave_runtime::body_limits::{CallMemory, LimitedBody};
use conclave_runtime::limits::refuse_with;
use http::header::{CONTENT_TYPE, EXPECT, HeaderValue};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body_util::{Full, StreamBody};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use self::converter::Converter;
use self::requests::{Requests, framed, only_request};
use self::responses::{Lines, Responses};
pub use self::routes::method_at;

/// Maximum size of a JSON request, as a multiple of the maximum size of a gRPC message. Base64
/// makes values a third longer, and JSON escapes can add more bytes.
const JSON_SHARE: usize = 2;

/// At this number of stores, the gateway forgets those without calls.
const IDLE_STORES_MAX: usize = 1_024;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// All paths of the gateway without the prefix `/v3/`, each with the path of its gRPC method.
pub fn routes() -> impl Iterator<Item = (&'static str, &'static str)> {
    routes::ROUTES.into_iter()
}

/// Whether a path belongs to the gateway.
pub fn serves(path: &str) -> bool {
    routes::strip_gateway_prefix(path).is_some()
}

/// Answers one JSON request outside of a node. `call` gets the path of the gRPC method and the
/// request in protobuf form. The method must not have streams.
pub async fn translate<A: Future<Output = Result<bytes::Bytes, Status>>>(
    path: &str,
    text: &[u8],
    call: impl FnOnce(&'static str, bytes::Bytes) -> A,
) -> Result<Response<Body>, Status> {
    let path = method_at(path).ok_or_else(|| Status::not_found("Not Found"))?;
    let method = json::Method::at(path);
    let request = method.request().from_json(text).map_err(requests::invalid)?;
    let json = method.response().to_json(call(path, request.into()).await?);
    let json = json.map_err(|error| Status::internal(error.to_string()))?;
    Ok(json_response(StatusCode::OK, Body::new(Full::<bytes::Bytes>::from(json))))
}

/// The gateway's response for an error.
pub fn refusal(status: &Status) -> Response<Body> {
    failure::response(status)
}

/// Answers requests to the gateway.
pub struct Gateway {
    request_timeout: Duration,
    places: usize,
    /// The places and the converter of each store, by its id.
    stores: Mutex<HashMap<u64, (Arc<Semaphore>, Converter)>>,
    converter: Converter,
    json_bytes_max: usize,
}

impl Gateway {
    /// Creates a gateway with the limits of `config`.
    pub fn new(config: &Config) -> Self {
        let places = (config.max_concurrent_streams as usize).min(Semaphore::MAX_PERMITS);
        Self {
            request_timeout: config.request_timeout(),
            places,
            stores: Mutex::default(),
            converter: Converter::new(),
            json_bytes_max: JSON_SHARE * config.message_bytes_max(),
        }
    }

    /// Answers a JSON request. The gateway converts the request to a gRPC request, and the closure
    /// `call` answers this gRPC request. `memory` is the outcome of the admission of the call.
    pub async fn answer<A>(
        &self,
        request: Request<Incoming>,
        memory: Result<CallMemory, Status>,
        call: impl Fn(Request<Body>) -> A,
    ) -> Response<Body>
    where
        A: Future<Output = Result<Response<Body>, Infallible>>,
    {
        let answer = self.serve(request, memory, call).await;
        answer.unwrap_or_else(|status| failure::response(&status))
    }

    async fn serve<A>(
        &self,
        request: Request<Incoming>,
        memory: Result<CallMemory, Status>,
        call: impl Fn(Request<Body>) -> A,
    ) -> Result<Response<Body>, Status>
    where
        A: Future<Output = Result<Response<Body>, Infallible>>,
    {
        // These errors have the same texts and codes as in etcd.
        let path = method_at(request.uri().path()).ok_or_else(|| Status::not_found("Not Found"))?;
        if request.method() != Method::POST {
            return Err(Status::unimplemented("Method Not Allowed"));
        }
        let method = json::Method::at(path);
        let memory = memory?;
        let (places, converter) = self.of_store(memory.account());
        let (head, body) = request.into_parts();
        let body = if method.takes_stream() {
            let arriving = LimitedBody::of_json(body, false).counted_in(&memory);
            let requests =
                Requests::new(arriving, method.request(), self.json_bytes_max, converter.clone());
            Body::new(StreamBody::new(requests.into_frames()))
        } else {
            let mut arriving = LimitedBody::of_json(body, true).counted_in(&memory);
            let expects = head.headers.contains_key(EXPECT);
            let text = only_request(&mut arriving, expects, self.json_bytes_max).await?;
            let (kind, bytes) = (method.request(), text.len());
            let conversion = move || kind.from_json(&text).map_err(requests::invalid);
            let message = converter.convert(bytes, conversion).await?;
            // From here on, the gRPC call counts the request.
            arriving.stop_counting();
            Body::new(Full::new(framed(&message)))
        };
        let only_reads = path.ends_with("/Range") || method.returns_stream();
        let place = self.place(places, memory.account()).await?;
        let Ok(answer) = call(grpc_request(path, &head.headers, body)).await;
        let metadata = answer.headers().clone();
        let responses =
            Responses::new(answer, method.response(), converter, self.request_timeout, only_reads);
        let mut response = if method.returns_stream() {
            match (Lines { responses, _place: place }).into_body().await {
                Ok(body) => json_response(StatusCode::OK, body),
                Err(status) => return Ok(failure::stream_response(&status)),
            }
        } else {
            send(json_response(StatusCode::OK, responses.into_body().await?), memory, Kind::Json)
        };
        response.headers_mut().extend(metadata::to_headers(&metadata));
        Ok(response)
    }

    fn of_store(&self, account: &Account) -> (Arc<Semaphore>, Converter) {
        let mut stores = self.stores.lock();
        if stores.len() >= IDLE_STORES_MAX && !stores.contains_key(&account.id()) {
            stores.retain(|_, (places, _)| Arc::strong_count(places) > 1);
        }
        let new = || (Arc::new(Semaphore::new(self.places)), self.converter.of_store(account));
        stores.entry(account.id()).or_insert_with(new).clone()
    }

    async fn place(
        &self,
        places: Arc<Semaphore>,
        account: &Account,
    ) -> Result<OwnedSemaphorePermit, Status> {
        let place = places.acquire_owned();
        match timeout(self.request_timeout, place).await {
            Ok(Ok(place)) => Ok(place),
            _ => Err(refuse_with(account, Limit::Connections, EtcdError::TooManyRequests.into())),
        }
    }
}

/// Creates the gRPC request for an HTTP request. Copies only metadata from the HTTP request, not
/// the certificate of the connection. So this certificate never identifies the user of the gRPC
/// request.
fn grpc_request(path: &'static str, headers: &HeaderMap, body: Body) -> Request<Body> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    *request.version_mut() = Version::HTTP_2;
    *request.headers_mut() = metadata::of_request(headers);
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request
}

fn json_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_call_does_not_use_the_certificate_of_its_connection() {
        let headers = HeaderMap::from_iter([(EXPECT, HeaderValue::from_static("100-continue"))]);
        let request = grpc_request("/etcdserverpb.KV/Put", &headers, Body::empty());
        assert!(request.extensions().is_empty());
        assert_eq!(request.headers().len(), 1, "only the type of the content");
    }
}
