//! Wraps a client's socket, to count bytes and to combine short writes.
//!
//! The socket saves system calls in two ways:
//!
//! - It reports no support for vectored writes. So the HTTP/2 codec combines frames of up to a
//!   kilobyte in one buffer. With vectored writes, each frame of 256 bytes or more would need its
//!   own system call.
//! - It delays a short write, and sends it together with the next write. This helps with frames
//!   above a kilobyte, because the codec writes the header of such a frame separately from its
//!   payload.
//!
//! A flush also sends the delayed write. The codec flushes whenever it has written all its data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use conclave_services::ServiceContext;
use conclave_transport::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::clients::Client;

/// Maximum size of a delayed write in bytes. The buffer of the HTTP/2 codec has the same size.
const HELD_BYTES_MAX: usize = 16 << 10;
/// Number of bytes that a client must send before its protocol is known. This is the length of
/// HTTP/2's preface.
const PROTOCOL_BYTES: usize = 24;
/// Maximum size in bytes of the buffer that an idle connection keeps for its next write.
const KEPT_BYTES_MAX: usize = 2 << 10;

pub(super) struct Socket {
    stream: Box<dyn Stream>,
    context: Arc<ServiceContext>,
    held: Vec<u8>,
    client: Arc<Client>,
    /// Number of received bytes, counted up to [`PROTOCOL_BYTES`].
    read_bytes: usize,
}

impl Socket {
    pub(super) fn new(
        stream: Box<dyn Stream>,
        context: Arc<ServiceContext>,
        client: Arc<Client>,
    ) -> Self {
        Self { stream, context, held: Vec::new(), client, read_bytes: 0 }
    }

    fn record_read(&mut self, bytes: usize) {
        self.context.metrics.client_received_bytes.add(bytes as u64);
        if self.read_bytes < PROTOCOL_BYTES {
            self.read_bytes += bytes;
            if self.read_bytes >= PROTOCOL_BYTES {
                self.client.record_protocol();
            }
        }
    }

    /// Writes the delayed data together with `more`. Returns how many bytes of `more` the system
    /// accepted.
    fn poll_write_held(&mut self, cx: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let both = [IoSlice::new(&self.held), IoSlice::new(more)];
            let parts = if more.is_empty() { &both[..1] } else { &both[..] };
            let sent = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.context.metrics.client_sent_bytes.add(sent as u64);
            self.client.record_write();
            let of_held = sent.min(self.held.len());
            self.held.drain(..of_held);
            if self.held.is_empty() && (more.is_empty() || sent > of_held) {
                self.held.shrink_to(KEPT_BYTES_MAX);
                return Poll::Ready(Ok(sent - of_held));
            }
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.record_read(buf.filled().len() - before);
        polled
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.held.is_empty() && buf.len() <= HELD_BYTES_MAX {
            self.held.extend_from_slice(buf);
            return Poll::Ready(Ok(buf.len()));
        }
        self.poll_write_held(cx, buf)
    }

    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.held.is_empty() {
            ready!(self.poll_write_held(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
