//! Tests the JSON gateway over plain HTTP/1.1, on the port that also serves gRPC.

mod access;
mod apisix;
mod etcd;
mod limits;
mod patroni;
mod streams;

use std::net::SocketAddr;
use std::time::Duration;

use conclave_platform::net::TcpStream;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::time::timeout;

/// Encodes text in base64, which the JSON API uses for bytes.
pub(crate) fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let group = |bytes: &[u8]| {
        let bits = (0..3).fold(0, |bits, at| {
            bits << 8 | usize::from(bytes.get(at).copied().unwrap_or_default())
        });
        let digits = [18, 12, 6, 0].map(|shift| char::from(DIGITS[bits >> shift & 63]));
        let used: String = digits[..=bytes.len()].iter().collect();
        format!("{used:=<4}")
    };
    text.as_bytes().chunks(3).map(group).collect()
}

/// An HTTP/1.1 connection that sends and receives text unchanged.
pub(crate) struct Http(BufStream<TcpStream>);

#[derive(Debug)]
pub(crate) struct Head {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
}

impl Head {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }
}

impl Http {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        Self(BufStream::new(TcpStream::connect(address).await.unwrap()))
    }

    pub(crate) async fn send(&mut self, text: impl AsRef<[u8]>) {
        self.0.write_all(text.as_ref()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    /// Sends a request. In `headers`, each header must end with `\r\n`.
    pub(crate) async fn request(&mut self, method: &str, path: &str, headers: &str, body: &str) {
        let length = body.len();
        self.send(format!(
            "{method} {path} HTTP/1.1\r\nhost: h:1\r\ncontent-length: \
             {length}\r\n{headers}\r\n{body}"
        ))
        .await;
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        let reading = self.0.read_line(&mut line);
        timeout(Duration::from_secs(10), reading).await.expect("an answer").unwrap();
        line.trim_end_matches("\r\n").to_owned()
    }

    pub(crate) async fn head(&mut self) -> Head {
        let first = self.line().await;
        let status = first.split(' ').nth(1).unwrap_or_else(|| panic!("{first:?}"));
        let (status, mut headers) = (status.parse().unwrap(), Vec::new());
        loop {
            let line = self.line().await;
            let Some((name, value)) = line.split_once(": ") else { break };
            headers.push((name.to_owned(), value.to_owned()));
        }
        Head { status, headers }
    }

    async fn bytes(&mut self, length: usize) -> String {
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).await.unwrap();
        String::from_utf8(bytes).unwrap()
    }

    /// The next chunk of a body, or `None` after the last one.
    pub(crate) async fn chunk(&mut self) -> Option<String> {
        let length = usize::from_str_radix(&self.line().await, 16).unwrap();
        let chunk = self.bytes(length).await;
        assert_eq!(self.line().await, "");
        (length > 0).then_some(chunk)
    }

    pub(crate) async fn body(&mut self, head: &Head) -> String {
        if let Some(length) = head.header("content-length") {
            return self.bytes(length.parse().unwrap()).await;
        }
        let mut body = String::new();
        while let Some(chunk) = self.chunk().await {
            body += &chunk;
        }
        body
    }

    /// Sends a request to the gateway, and returns the status and the body of the answer.
    pub(crate) async fn post(&mut self, path: &str, body: &str) -> (u16, Value) {
        self.request("POST", path, "", body).await;
        let head = self.head().await;
        assert_eq!(head.header("content-type"), Some("application/json"));
        let body = self.body(&head).await;
        (head.status, serde_json::from_str(&body).unwrap_or_else(|error| panic!("{error}: {body}")))
    }

    /// Whether the server closes the connection.
    pub(crate) async fn is_closed(&mut self) -> bool {
        let mut rest = Vec::new();
        timeout(Duration::from_secs(5), self.0.read_to_end(&mut rest)).await.is_ok()
    }
}
