//! Provides an HTTP/2 connection on which a test writes the frames itself. So the test can send
//! data that HTTP/2 libraries never send.

use std::collections::{HashMap, VecDeque};

use bytes::{BufMut, Bytes};
use conclave_platform::net::TcpStream;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::backend::Running;
use crate::bodies::framed;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// Maximum payload of an HTTP/2 frame in bytes.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// Returns the headers of a gRPC request.
pub(crate) fn request<'a>(path: &'a str, authority: &'a [u8]) -> Vec<(&'a str, &'a [u8])> {
    vec![
        (":method", b"POST"),
        (":scheme", b"http"),
        (":path", path.as_bytes()),
        (":authority", authority),
        ("content-type", b"application/grpc"),
    ]
}

/// Encodes headers with HPACK, in the same way as common libraries. If a header is still in the
/// connection's HPACK table, the encoder writes only its index.
#[derive(Default)]
struct Encoder(VecDeque<(String, Vec<u8>)>);

impl Encoder {
    fn encode(&mut self, name: &str, value: &[u8], block: &mut Vec<u8>) {
        if let Some(number) = self.0.iter().position(|(known, text)| known == name && text == value)
        {
            put_integer(0x80, 127, 62 + number, block);
            return;
        }
        block.push(0x40);
        for text in [name.as_bytes(), value] {
            put_integer(0, 127, text.len(), block);
            block.extend(text);
        }
        self.0.push_front((name.to_owned(), value.to_owned()));
        while self.0.iter().map(|(name, value)| name.len() + value.len() + 32).sum::<usize>() > 4096
        {
            self.0.pop_back();
        }
    }
}

fn put_integer(kind: u8, most: usize, number: usize, block: &mut Vec<u8>) {
    block.push(kind | number.min(most) as u8);
    let mut more = number.checked_sub(most);
    while let Some(left) = more {
        more = (left > 127).then_some(left >> 7);
        block.push(left as u8 & 127 | if more.is_some() { 128 } else { 0 });
    }
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

pub(crate) struct Wire {
    stream: TcpStream,
    encoder: Encoder,
    unsent: Vec<u8>,
    /// The data received on each stream so far.
    answers: HashMap<u32, Vec<u8>>,
}

impl Wire {
    /// Connects and exchanges settings. After that, the test can send as much data as the server's
    /// settings allow, without waiting for the server.
    pub(crate) async fn connect(running: &Running) -> Self {
        let stream = TcpStream::connect(running.server.client_addr()).await.unwrap();
        let unsent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut wire =
            Self { stream, encoder: Encoder::default(), unsent, answers: HashMap::new() };
        wire.frame(SETTINGS, 0, 0, &[]);
        wire.send().await;
        while wire.next().await.unwrap().kind != SETTINGS {}
        wire.frame(SETTINGS, ACK, 0, &[]);
        wire
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.unsent.put_uint(payload.len() as u64, 3);
        self.unsent.extend([kind, flags]);
        self.unsent.put_u32(stream);
        self.unsent.extend(payload);
    }

    /// Buffers the headers that open a stream. Long headers are split into several frames.
    pub(crate) fn headers(&mut self, stream: u32, fields: &[(&str, &[u8])]) {
        let mut block = Vec::new();
        for (name, value) in fields {
            self.encoder.encode(name, value, &mut block);
        }
        let mut fragments = block.chunks(FRAME_BYTES_MAX).peekable();
        let mut kind = HEADERS;
        while let Some(fragment) = fragments.next() {
            let flags = if fragments.peek().is_none() { END_HEADERS } else { 0 };
            self.frame(kind, flags, stream, fragment);
            kind = CONTINUATION;
        }
    }

    /// Buffers a gRPC message as a separate frame.
    pub(crate) fn message(&mut self, stream: u32, message: &impl Message, is_last: bool) {
        self.frame(DATA, if is_last { END_STREAM } else { 0 }, stream, &framed(message));
    }

    /// Buffers a frame that cancels a request.
    pub(crate) fn cancel(&mut self, stream: u32) {
        self.frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes());
    }

    /// Buffers frames that increase the server's send window by `bytes`.
    pub(crate) fn take_more(&mut self, stream: u32, bytes: u32) {
        for stream in [0, stream] {
            self.frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes());
        }
    }

    /// Sends all buffered frames.
    pub(crate) async fn send(&mut self) {
        assert!(self.is_sent().await, "the server has closed the connection");
    }

    /// Sends all buffered frames. Returns false if the server has closed the connection.
    pub(crate) async fn is_sent(&mut self) -> bool {
        self.stream.write_all(&std::mem::take(&mut self.unsent)).await.is_ok()
    }

    async fn next(&mut self) -> Result<Frame, String> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head).await.map_err(|error| error.to_string())?;
        let [_, a, b, kind, flags, ref stream @ ..] = head;
        let mut payload = vec![0; usize::from(a) << 8 | usize::from(b)];
        self.stream.read_exact(&mut payload).await.map_err(|error| error.to_string())?;
        Ok(Frame { kind, flags, stream: u32::from_be_bytes(*stream), payload })
    }

    /// Waits for the end of a stream. Returns the body of the response, or an error text.
    pub(crate) async fn body(&mut self, stream: u32) -> Result<Bytes, String> {
        self.send().await;
        loop {
            let Frame { kind, flags, stream: of, payload } = self.next().await?;
            match kind {
                DATA => self.answers.entry(of).or_default().extend(payload),
                RST_STREAM if of == stream => {
                    return Err(format!("reset with code {}", payload[3]));
                }
                GOAWAY => {
                    return Err(format!(
                        "the connection ends: {}",
                        String::from_utf8_lossy(&payload[8..])
                    ));
                }
                _ => {}
            }
            if of == stream && matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                return self
                    .answers
                    .remove(&stream)
                    .map(Bytes::from)
                    .ok_or_else(|| "an error".to_owned());
            }
        }
    }

    /// Like [`body`](Self::body), but decodes the only message of the response.
    pub(crate) async fn answer<M: Message + Default>(&mut self, stream: u32) -> Result<M, String> {
        M::decode(self.body(stream).await?.slice(5..)).map_err(|error| error.to_string())
    }
}
