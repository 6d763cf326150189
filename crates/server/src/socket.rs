//! Wraps a client's socket, to count bytes and to combine writes.

mod combined;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use conclave_fair::{Memory, Reservation};
use conclave_services::ServiceContext;
use conclave_transport::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::combined::{Combined, FRAME_BYTES};
use super::clients::Client;

/// Number of bytes that a client must send before its protocol is known. This is the length of
/// HTTP/2's preface.
const PROTOCOL_BYTES: usize = 24;

pub(super) struct Socket {
    stream: Box<dyn Stream>,
    context: Arc<ServiceContext>,
    /// The memory of a batch that waits until the client reads.
    stalled: Option<Reservation>,
    client: Arc<Client>,
    /// Number of received bytes, counted up to [`PROTOCOL_BYTES`].
    read_bytes: usize,
}

impl Socket {
    pub(super) fn new(
        stream: Box<dyn Stream>,
        context: Arc<ServiceContext>,
        client: Arc<Client>,
    ) -> Combined<Self> {
        Combined::new(Self { stream, context, stalled: None, client, read_bytes: 0 })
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
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        let batch = parts.first().filter(|held| polled.is_pending() && held.len() > FRAME_BYTES);
        self.stalled =
            batch.and_then(|held| Some(self.client.account()?.count(Memory::Answers, held.len())));
        let sent = ready!(polled)?;
        self.context.metrics.client_sent_bytes.add(sent as u64);
        self.client.record_write();
        Poll::Ready(Ok(sent))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
