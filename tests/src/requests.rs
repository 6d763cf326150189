//! Builds and sends the requests that many tests need.

use anyhow::Result;
use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use conclave_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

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

/// Sends a request over HTTP, and returns all that arrives until the connection ends.
pub async fn exchange(
    mut to: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> Result<String> {
    to.write_all(request.as_bytes()).await?;
    to.flush().await?;
    let mut answer = String::new();
    to.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// A page of a node without TLS, with its head.
pub async fn page(address: impl ToString, path: &str) -> Result<String> {
    let stream = TcpStream::connect(address.to_string()).await?;
    exchange(stream, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
}
