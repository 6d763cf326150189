//! Sends one request over HTTP/1.1.

use std::net::SocketAddr;

use conclave_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Sends a request. Returns the status code and the body of the response.
pub(crate) async fn ask(address: SocketAddr, method: &str, path: &str) -> String {
    ask_on(TcpStream::connect(address).await.unwrap(), method, path).await
}

/// Like [`ask`], but on an open connection.
pub(crate) async fn ask_on(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
) -> String {
    let request = format!("{method} {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap();
    format!("{status} {}", body.trim_end())
}
