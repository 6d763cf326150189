//! Builds the requests that many tests send.

use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, RangeRequest};

/// Writes a key.
pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// Reads the keys from `key` up to, but without, `end`.
pub fn range(key: impl Into<Bytes>, end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
}

/// Reads all keys.
pub fn everything() -> RangeRequest {
    range("\0", "\0")
}
