//! Opens many gRPC streams and counts their messages without decoding them.
//!
//! Ten thousand watchers run on the same machine as the measured servers, so the watchers must use
//! almost no CPU time. This module therefore implements only a small part of HTTP/2 (RFC 9113). It
//! reads the header of each frame and the length of each message. The flow-control windows are so
//! large that they need an update only once per gigabyte.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use crate::connection::{Call, Framed};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of an HTTP/2 frame header in bytes: 3 for the length, 1 for the type, 1 for the flags and 4
/// for the stream id.
const HEAD_LEN: usize = 9;
/// The maximum size of an HTTP/2 flow-control window, in bytes. `WINDOW_FIRST` is the initial size
/// of a connection's window.
const WINDOW_MAX: u32 = (1 << 31) - 1;
const WINDOW_FIRST: u32 = 65_535;
/// Number of received bytes after which the client enlarges the connection's window again.
const RENEWAL_BYTES: u32 = 1 << 30;
const READ_BYTES: usize = 64 << 10;
/// Maximum total size of the unanswered requests on one connection.
///
/// The requests must fit into the server's flow-control window, which has at least 64 KiB. This
/// limit leaves a margin, because some servers delay the window update until a quarter of the
/// window is used.
const UNANSWERED_BYTES_MAX: usize = 32 << 10;
/// Maximum time to wait for the expected messages.
const PATIENCE: Duration = Duration::from_secs(30);

/// The numbers of the HTTP/2 frame types that this client uses.
mod kind {
    pub(super) const DATA: u8 = 0;
    pub(super) const HEADERS: u8 = 1;
    pub(super) const RST_STREAM: u8 = 3;
    pub(super) const SETTINGS: u8 = 4;
    pub(super) const PING: u8 = 6;
    pub(super) const GOAWAY: u8 = 7;
    pub(super) const WINDOW_UPDATE: u8 = 8;
}
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// Counts the messages and the bytes that all streams have received.
#[derive(Debug, Default)]
struct Heard {
    messages: AtomicU64,
    /// Total size of the received messages in bytes.
    bytes: AtomicU64,
    awaited: AtomicU64,
    reached: Notify,
    ended: OnceLock<String>,
}

/// Streams that all call the same gRPC method, distributed evenly over several connections.
/// Dropping this value ends the streams.
#[derive(Debug)]
pub struct Audience {
    connections: Vec<Arc<Mutex<OwnedWriteHalf>>>,
    streams: usize,
    heard: Arc<Heard>,
    listeners: Vec<tokio::task::JoinHandle<()>>,
}

impl Drop for Audience {
    fn drop(&mut self) {
        self.listeners.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl Audience {
    /// Opens streams, and distributes them evenly over all connections. `connections` is the number
    /// of connections to each endpoint.
    ///
    /// # Errors
    /// A server cannot be reached.
    pub async fn open(
        endpoints: &[String],
        connections: usize,
        call: Call,
        streams: usize,
    ) -> Result<Self> {
        let mut audience =
            Self { connections: Vec::new(), streams, heard: Arc::default(), listeners: Vec::new() };
        for _ in 0..connections {
            for endpoint in endpoints {
                let authority =
                    endpoint.strip_prefix("http://").context("an endpoint starts with http://")?;
                let stream = TcpStream::connect(authority).await.context(authority.to_owned())?;
                stream.set_nodelay(true)?;
                let (from, mut to) = stream.into_split();
                to.write_all(&greeting()).await?;
                let to = Arc::new(Mutex::new(to));
                audience.connections.push(Arc::clone(&to));
                audience.listeners.push(tokio::spawn(listen(
                    from,
                    to,
                    Arc::clone(&audience.heard),
                )));
            }
        }
        let mut requests = vec![BytesMut::new(); audience.connections.len()];
        for stream in 0..streams {
            let (connection, id) = audience.place(stream);
            let endpoint = &endpoints[connection % endpoints.len()];
            put_request(
                &mut requests[connection],
                id,
                call,
                endpoint.trim_start_matches("http://"),
            );
        }
        for (connection, requests) in audience.connections.iter().zip(requests) {
            connection.lock().await.write_all(&requests).await?;
        }
        Ok(audience)
    }

    /// The index of a stream's connection, and the stream's id on that connection. In HTTP/2, the
    /// streams that a client opens have odd ids.
    fn place(&self, stream: usize) -> (usize, u32) {
        let connections = self.connections.len();
        (stream % connections, (stream / connections * 2 + 1) as u32)
    }

    /// Sends the requests, distributed evenly over the streams, and waits for one message per
    /// request.
    ///
    /// # Errors
    /// A stream ends, or an answer does not arrive in time.
    pub async fn ask(&self, requests: impl Iterator<Item = Framed>) -> Result<()> {
        let mut out = vec![BytesMut::new(); self.connections.len()];
        let mut asked = 0;
        for (turn, request) in requests.enumerate() {
            let (connection, id) = self.place(turn % self.streams);
            let message = request.bytes();
            if out[connection].len() + HEAD_LEN + message.len() > UNANSWERED_BYTES_MAX {
                self.send(&mut out, std::mem::take(&mut asked)).await?;
            }
            put_head(&mut out[connection], message.len(), kind::DATA, 0, id);
            out[connection].put_slice(message);
            asked += 1;
        }
        self.send(&mut out, asked).await
    }

    async fn send(&self, out: &mut [BytesMut], asked: u64) -> Result<()> {
        let before = self.messages();
        for (connection, out) in self.connections.iter().zip(out) {
            connection.lock().await.write_all(out).await?;
            out.clear();
        }
        self.hear(before + asked).await
    }

    /// Number of received messages.
    pub fn messages(&self) -> u64 {
        self.heard.messages.load(SeqCst)
    }

    /// Size of all received messages in bytes.
    pub fn bytes(&self) -> u64 {
        self.heard.bytes.load(SeqCst)
    }

    /// Waits until the total number of received messages reaches `messages`. The total includes all
    /// messages since the streams were opened.
    ///
    /// # Errors
    /// A stream ends, or the messages do not arrive within 30 seconds.
    pub async fn hear(&self, messages: u64) -> Result<()> {
        self.heard.awaited.store(messages, SeqCst);
        let all = async {
            while self.messages() < messages {
                if let Some(why) = self.heard.ended.get() {
                    bail!("a stream ended: {why}");
                }
                self.heard.reached.notified().await;
            }
            Ok(())
        };
        timeout(PATIENCE, all)
            .await
            .with_context(|| format!("{} of {messages} messages", self.messages()))?
    }
}

/// The first bytes that a client sends on a connection.
fn greeting() -> BytesMut {
    const INITIAL_WINDOW_SIZE: u16 = 4;
    let mut out = BytesMut::from(PREFACE);
    put_head(&mut out, 6, kind::SETTINGS, 0, 0);
    out.put_u16(INITIAL_WINDOW_SIZE);
    out.put_u32(WINDOW_MAX);
    put_window_update(&mut out, WINDOW_MAX - WINDOW_FIRST);
    out
}

fn put_head(out: &mut BytesMut, len: usize, kind: u8, flags: u8, stream: u32) {
    out.put_uint(len as u64, 3);
    out.put_u8(kind);
    out.put_u8(flags);
    out.put_u32(stream);
}

fn put_window_update(out: &mut BytesMut, bytes: u32) {
    put_head(out, 4, kind::WINDOW_UPDATE, 0, 0);
    out.put_u32(bytes);
}

/// Writes the header of a gRPC request in the simplest form of HPACK (RFC 7541), without HPACK's
/// dynamic table and without Huffman codes.
fn put_request(out: &mut BytesMut, stream: u32, call: Call, authority: &str) {
    let mut fields = BytesMut::new();
    let put_text = |fields: &mut BytesMut, text: &str| {
        fields.put_u8(
            u8::try_from(text.len())
                .expect("shorter than 127 bytes, so that the length has one byte"),
        );
        fields.put_slice(text.as_bytes());
    };
    // `0x83` is `:method: POST`, and `0x86` is `:scheme: http`. `0x04` is the name `:path`, and
    // `0x01` below is the name `:authority`.
    fields.put_slice(&[0x83, 0x86, 0x04]);
    put_text(&mut fields, call.path());
    fields.put_u8(0x01);
    put_text(&mut fields, authority);
    for (name, value) in [("content-type", "application/grpc"), ("te", "trailers")] {
        fields.put_u8(0);
        put_text(&mut fields, name);
        put_text(&mut fields, value);
    }
    put_head(out, fields.len(), kind::HEADERS, END_HEADERS, stream);
    out.put_slice(&fields);
}

async fn listen(from: OwnedReadHalf, to: Arc<Mutex<OwnedWriteHalf>>, heard: Arc<Heard>) {
    if let Err(error) = count(from, &to, &heard).await {
        let _ = heard.ended.set(format!("{error:#}"));
        heard.reached.notify_one();
    }
}

async fn count(mut from: OwnedReadHalf, to: &Mutex<OwnedWriteHalf>, heard: &Heard) -> Result<()> {
    let mut input = BytesMut::with_capacity(READ_BYTES);
    let (mut replies, mut used) = (BytesMut::new(), 0);
    let mut streams: Vec<Messages> = Vec::new();
    loop {
        input.reserve(READ_BYTES / 2);
        ensure!(from.read_buf(&mut input).await? > 0, "the server closed the connection");
        let mut messages = 0;
        while input.len() >= HEAD_LEN {
            let len = (&input[..3]).get_uint(3) as usize;
            let (kind, flags) = (input[3], input[4]);
            let stream = (&input[5..HEAD_LEN]).get_u32();
            if input.len() < HEAD_LEN + len {
                break;
            }
            let body = &input[HEAD_LEN..HEAD_LEN + len];
            match kind {
                kind::DATA => {
                    let at = stream as usize / 2;
                    if streams.len() <= at {
                        streams.resize_with(at + 1, Messages::default);
                    }
                    messages += streams[at].count(body);
                    used += len as u32;
                    heard.bytes.fetch_add(len as u64, SeqCst);
                }
                kind::SETTINGS if flags & ACK == 0 => {
                    put_head(&mut replies, 0, kind::SETTINGS, ACK, 0)
                }
                kind::PING if flags & ACK == 0 => {
                    put_head(&mut replies, len, kind::PING, ACK, 0);
                    replies.put_slice(body);
                }
                kind::RST_STREAM | kind::GOAWAY => bail!("reset by the server"),
                kind::HEADERS if flags & END_STREAM != 0 => {
                    bail!("{}", String::from_utf8_lossy(body))
                }
                _ => {}
            }
            input.advance(HEAD_LEN + len);
        }
        if used >= RENEWAL_BYTES {
            put_window_update(&mut replies, std::mem::take(&mut used));
        }
        if !replies.is_empty() {
            to.lock().await.write_all(&replies).await?;
            replies.clear();
        }
        if messages > 0
            && heard.messages.fetch_add(messages, SeqCst) + messages >= heard.awaited.load(SeqCst)
        {
            heard.reached.notify_one();
        }
    }
}

/// Finds the end of each message in the data of a stream.
#[derive(Clone, Copy, Debug, Default)]
struct Messages {
    /// Number of prefix bytes that have arrived for the current message. When the prefix is
    /// complete, `len` is the number of message bytes that are still missing.
    prefix_len: u8,
    len: u32,
}

impl Messages {
    /// Counts the messages that end within these bytes.
    fn count(&mut self, mut bytes: &[u8]) -> u64 {
        let mut ended = 0;
        while !bytes.is_empty() {
            if self.prefix_len < 5 {
                // The prefix has five bytes: a compression flag, then the length in four bytes. All
                // five are shifted into `len`, which is a `u32`. The fifth byte shifts the flag
                // out, so only the length remains.
                self.len = self.len << 8 | u32::from(bytes[0]);
                self.prefix_len += 1;
                bytes = &bytes[1..];
            } else {
                let part = bytes.len().min(self.len as usize);
                self.len -= part as u32;
                bytes = &bytes[part..];
            }
            if self.prefix_len == 5 && self.len == 0 {
                *self = Self::default();
                ended += 1;
            }
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_in_pieces_of_any_size() {
        let mut bytes = Vec::new();
        for len in [0, 3, 200, 1] {
            bytes.extend([0, 0, 0, 0, len]);
            bytes.extend(vec![7; usize::from(len)]);
        }
        for piece in 1..bytes.len() {
            let mut messages = Messages::default();
            let ended: u64 = bytes.chunks(piece).map(|piece| messages.count(piece)).sum();
            assert_eq!(ended, 4, "in pieces of {piece}");
        }
    }
}
