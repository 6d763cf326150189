//! Writes errors in the format that etcd's gateway uses.
//!
//! The JSON text of an error has different field names in etcd 3.5 and in etcd 3.6. This module
//! writes the fields of both versions, so that the clients of both versions understand the error.

use bytes::Bytes;
use conclave_runtime::limits::TRAILER;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use super::json_response;

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // The code that nginx uses for a request that the client has cancelled.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The error response for a unary call (a call that returns only one message).
pub(super) fn response(status: &Status) -> Response<Body> {
    let (code, message) = (status.code() as i32, status.message());
    respond(status, json!({"code": code, "message": message, "error": message}).to_string())
}

/// The error response for a streaming call that fails before its first message.
pub(super) fn stream_response(status: &Status) -> Response<Body> {
    respond(status, line(status))
}

/// The last line of a stream that fails.
pub(super) fn line(status: &Status) -> Bytes {
    format!("{}\n", stream_error(status)).into()
}

fn stream_error(status: &Status) -> Value {
    let (code, http) = (status.code() as i32, http_status(status.code()));
    json!({"error": {
        "code": code,
        "message": status.message(),
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    }})
}

fn respond(status: &Status, body: impl Into<Bytes>) -> Response<Body> {
    let body = Body::new(Full::new(body.into()));
    let mut response = json_response(http_status(status.code()), body);
    if let Some(limit) = status.metadata().as_ref().get(TRAILER) {
        response.headers_mut().insert("grpc-metadata-conclave-limit", limit.clone());
    }
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}
