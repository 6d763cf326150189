//! Reads the data from a client, and removes malformed `:authority` fields before the HTTP/2
//! library sees them.
//!
//! The library resets a request whose `:authority` does not follow RFC 3986. etcd accepts any
//! authority, and its clients rely on that: the Go client 3.5.0 sends
//! `#initially=[http://127.0.0.1:2379]`, and some versions of jetcd send an empty authority. This
//! reader removes a malformed field, because HTTP/2 allows requests without `:authority`. All other
//! bytes pass unchanged. Bytes are copied only if a frame is incomplete or must change.
//!
//! An incomplete header block occupies memory, so the connection ends if the rest of the block does
//! not arrive in time.

use std::borrow::Cow;
use std::io;
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::HEAD_TIMEOUT;
use super::authorities::{Authorities, MalformedBlock};
use super::heads::HeadTimer;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_LEN: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Maximum payload of a frame in bytes. This is the default of HTTP/2, and the HTTP/2 library uses
/// it.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum number of frames in one header block. This is enough for the largest block that the
/// HTTP/2 library accepts.
const BLOCK_FRAMES_MAX: usize = 100;
/// An invalid header block: it refers to entry 0, which does not exist. The HTTP/2 library closes
/// the connection when it receives this block.
const INVALID_BLOCK: &[u8] = &[0x80];

/// The protocol of the connection, as far as it is known.
enum Stage {
    /// The client has sent this many bytes so far, and they match the start of HTTP/2's preface.
    Preface(usize),
    /// The client sent the complete preface.
    Http2,
    /// Another protocol. All data passes unchanged.
    Other,
}

/// A connection that removes malformed `:authority` fields from the data it reads.
pub(super) struct Frames<S> {
    stream: S,
    heads: HeadTimer,
    stage: Stage,
    authorities: Authorities,
    /// Number of bytes of the current frame that have not arrived yet. These bytes need no check.
    passing: usize,
    /// Received bytes that cannot be checked yet, because a frame or a header block is incomplete.
    waiting: Vec<u8>,
    /// Completes when the header block in `waiting` has been incomplete for too long.
    block_limit: Option<Pin<Box<Sleep>>>,
    /// Data that is ready for the HTTP/2 library.
    ready: BytesMut,
}

/// The next step for the received bytes.
enum Step {
    /// Pass this many bytes unchanged. Some of these bytes may not have arrived yet.
    Pass(usize),
    /// Replace this many bytes.
    Replace(usize, Vec<u8>),
    /// Wait for more data.
    Wait,
}

/// The header of a frame.
struct Head<'a> {
    len: usize,
    kind: u8,
    flags: u8,
    stream: &'a [u8],
}

impl<'a> Head<'a> {
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let head = bytes.get(..HEAD_LEN)?;
        let len = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        Some(Self { len, kind: head[3], flags: head[4], stream: &head[5..] })
    }

    /// The part of the frame's payload that belongs to the header block.
    fn fragment<'b>(&self, mut payload: &'b [u8]) -> Result<&'b [u8], MalformedBlock> {
        if self.kind == HEADERS && self.flags & PADDED != 0 {
            let (&padding, padded) = payload.split_first().ok_or(MalformedBlock)?;
            payload = &padded[..padded.len().checked_sub(padding.into()).ok_or(MalformedBlock)?];
        }
        let priority_len = if self.kind == HEADERS && self.flags & PRIORITY != 0 { 5 } else { 0 };
        payload.get(priority_len..).ok_or(MalformedBlock)
    }

    /// Encodes the header block `block` as frames that replace this frame.
    fn with(&self, block: &[u8]) -> Vec<u8> {
        let mut frames = Vec::with_capacity(HEAD_LEN + block.len());
        let (mut kind, mut flags, mut rest) = (HEADERS, self.flags & END_STREAM, block);
        loop {
            let (fragment, more) = rest.split_at(rest.len().min(FRAME_BYTES_MAX));
            if more.is_empty() {
                flags |= END_HEADERS;
            }
            frames.extend_from_slice(&(fragment.len() as u32).to_be_bytes()[1..]);
            frames.extend_from_slice(&[kind, flags]);
            frames.extend_from_slice(self.stream);
            frames.extend_from_slice(fragment);
            if more.is_empty() {
                return frames;
            }
            (kind, flags, rest) = (CONTINUATION, 0, more);
        }
    }
}

impl<S> Frames<S> {
    pub(super) fn new(stream: S, heads: HeadTimer) -> Self {
        Self {
            stream,
            heads,
            stage: Stage::Preface(0),
            authorities: Authorities::default(),
            passing: 0,
            waiting: Vec::new(),
            block_limit: None,
            ready: BytesMut::new(),
        }
    }

    /// Processes received data. Returns how many bytes at the start of `new` the HTTP/2 library can
    /// read unchanged. The rest goes to `ready`, or to `waiting` if a frame is incomplete.
    fn take(&mut self, new: &[u8]) -> usize {
        if self.waiting.is_empty() {
            let (passed, taken) = self.process(new, true);
            self.waiting.extend_from_slice(&new[taken..]);
            return passed;
        }
        let mut waiting = mem::take(&mut self.waiting);
        waiting.extend_from_slice(new);
        let (_, taken) = self.process(&waiting, false);
        if taken > 0 {
            self.block_limit = None;
        }
        if taken < waiting.len() {
            waiting.drain(..taken);
            self.waiting = waiting;
        }
        0
    }

    /// Processes as many bytes as possible, and returns the positions `(passed, taken)`:
    ///
    /// - `bytes[..passed]` goes to the HTTP/2 library unchanged.
    /// - `bytes[passed..taken]` is replaced by the data in `ready`.
    /// - `bytes[taken..]` must wait for more data.
    fn process(&mut self, bytes: &[u8], mut is_first: bool) -> (usize, usize) {
        let (mut passed, mut taken) = (0, 0);
        while taken < bytes.len() {
            let rest = &bytes[taken..];
            match self.step(rest) {
                Step::Pass(len) => {
                    let here = len.min(rest.len());
                    self.passing = len - here;
                    taken += here;
                    if is_first {
                        passed = taken;
                    } else {
                        self.ready.extend_from_slice(&rest[..here]);
                    }
                }
                Step::Replace(len, by) => {
                    is_first = false;
                    taken += len;
                    self.ready.extend_from_slice(&by);
                }
                Step::Wait => break,
            }
        }
        (passed, taken)
    }

    fn step(&mut self, bytes: &[u8]) -> Step {
        if self.passing > 0 {
            return Step::Pass(self.passing);
        }
        match self.stage {
            Stage::Other => Step::Pass(bytes.len()),
            Stage::Preface(seen) => {
                let expected = &PREFACE[seen..];
                let len = expected.len().min(bytes.len());
                self.stage = match bytes[..len] == expected[..len] {
                    true if len == expected.len() => Stage::Http2,
                    true => Stage::Preface(seen + len),
                    false => Stage::Other,
                };
                Step::Pass(len)
            }
            Stage::Http2 => match Head::of(bytes) {
                None => Step::Wait,
                Some(head) if head.kind != HEADERS => Step::Pass(HEAD_LEN + head.len),
                Some(head) => self.block(&head, bytes).unwrap_or_else(|MalformedBlock| {
                    Step::Replace(bytes.len(), head.with(INVALID_BLOCK))
                }),
            },
        }
    }

    /// Checks the header block that begins with the frame `first`. The block can continue in
    /// further frames.
    fn block(&mut self, first: &Head<'_>, bytes: &[u8]) -> Result<Step, MalformedBlock> {
        let (mut len, mut fragments) = (0, Vec::new());
        loop {
            let Some(head) = Head::of(&bytes[len..]) else { return Ok(Step::Wait) };
            let is_next = len == 0 || head.kind == CONTINUATION && head.stream == first.stream;
            if !is_next || head.len > FRAME_BYTES_MAX || fragments.len() == BLOCK_FRAMES_MAX {
                return Err(MalformedBlock);
            }
            let from = len + HEAD_LEN;
            len = from + head.len;
            let Some(payload) = bytes.get(from..len) else { return Ok(Step::Wait) };
            fragments.push(head.fragment(payload)?);
            if head.flags & END_HEADERS != 0 {
                break;
            }
        }
        let block = match fragments[..] {
            [only] => Cow::Borrowed(only),
            _ => Cow::Owned(fragments.concat()),
        };
        Ok(match self.authorities.remove_malformed(&block)? {
            None => Step::Pass(len),
            Some(block) => Step::Replace(len, first.with(&block)),
        })
    }

    /// Completes with an error if a header block is incomplete for too long.
    fn poll_block_limit(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        // The time limit applies only to header blocks. If `waiting` has fewer than `HEAD_LEN`
        // bytes, it is not known yet whether the frame begins a header block.
        if self.waiting.len() < HEAD_LEN {
            return Poll::Pending;
        }
        let limit = self.block_limit.get_or_insert_with(|| Box::pin(sleep(HEAD_TIMEOUT)));
        ready!(limit.as_mut().poll(cx));
        let why = "the headers of a request did not arrive in time";
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Frames<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let from = buf.filled().len();
        loop {
            if !self.ready.is_empty() {
                let len = self.ready.len().min(buf.remaining());
                buf.put_slice(&self.ready.split_to(len));
                if self.ready.is_empty() {
                    // This assignment releases the memory, so that an idle connection does not hold
                    // it.
                    self.ready = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if Pin::new(&mut self.stream).poll_read(cx, buf)?.is_pending() {
                return self.poll_block_limit(cx).map(Err);
            }
            if buf.filled().len() == from {
                return Poll::Ready(Ok(()));
            }
            self.heads.received();
            let passed = self.take(&buf.filled()[from..]);
            buf.set_filled(from + passed);
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Frames<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: u8 = 0;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let len = payload.len() as u32;
        [&len.to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the data that the HTTP/2 library gets if `bytes` arrive in parts of `part_bytes`.
    fn got(bytes: &[u8], part_bytes: usize) -> Vec<u8> {
        let (mut frames, mut got) = (Frames::new((), HeadTimer::default()), Vec::new());
        for part in bytes.chunks(part_bytes) {
            let passed = frames.take(part);
            got.extend_from_slice(&part[..passed]);
            got.extend_from_slice(&frames.ready.split());
        }
        got
    }

    #[test]
    fn malformed_authorities_are_removed_however_the_bytes_are_split() {
        let good = [0x83, 0x41, 1, b'a'];
        let bad = [0x83, 0x41, 1, b'/', 0x84];
        let padded = [&[2, 0, 0, 0, 0, 7][..], &bad, &[0, 0]].concat();
        let long = [&[0x00, 1, b'x', 127, 0xa1, 0x9b, 1][..], &[b'y'; 20_000]].concat();
        let (begin, end) = long.split_at(10_000);
        let sent = [
            PREFACE.to_vec(),
            frame(4, 0, &[]),
            frame(HEADERS, END_HEADERS, &good),
            frame(DATA, END_STREAM, &[HEADERS; 300]),
            frame(HEADERS, END_HEADERS | END_STREAM | PADDED | PRIORITY, &padded),
            frame(HEADERS, END_STREAM, &bad),
            frame(CONTINUATION, 0, begin),
            frame(CONTINUATION, END_HEADERS, end),
            frame(DATA, END_STREAM, b"more"),
        ];
        let block = [&[0x83, 0x84][..], &long].concat();
        let (begin, end) = block.split_at(FRAME_BYTES_MAX);
        let expected = [
            sent[..4].concat(),
            frame(HEADERS, END_HEADERS | END_STREAM, &[0x83, 0x84]),
            frame(HEADERS, END_STREAM, begin),
            frame(CONTINUATION, END_HEADERS, end),
            sent[8].clone(),
        ];
        for part_bytes in [1, 2, 3, 7, 10, 100, 4_096, usize::MAX] {
            assert!(
                got(&sent.concat(), part_bytes) == expected.concat(),
                "in parts of {part_bytes}"
            );
        }
    }

    #[test]
    fn other_protocols_pass_unchanged() {
        let request =
            b"PUT /v3/kv HTTP/1.1\r\n\r\n\x00\x00\x04\x01\x04\x00\x00\x00\x01\x83\x41\x01/";
        for part_bytes in [1, 2, usize::MAX] {
            assert_eq!(got(request, part_bytes), request);
        }
    }

    #[test]
    fn a_malformed_block_stays_malformed() {
        let blocks = [
            frame(HEADERS, END_HEADERS, &[0x41, 9, b'a']),
            frame(HEADERS, END_HEADERS | PADDED, &[9, 0x83]),
            [frame(HEADERS, 0, &[0x83]), frame(DATA, 0, &[])].concat(),
            [frame(HEADERS, 0, &[0x83]), frame(CONTINUATION, 0, &[]).repeat(BLOCK_FRAMES_MAX)]
                .concat(),
        ];
        for block in blocks {
            let got = got(&[PREFACE, &block].concat(), usize::MAX);
            assert_eq!(got[PREFACE.len()..], frame(HEADERS, END_HEADERS, INVALID_BLOCK));
        }
    }
}
