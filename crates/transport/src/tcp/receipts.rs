//! Finds connections that are open but deliver nothing.
//!
//! If a firewall forgets a connection, TCP notices late. If a proxy stalls, TCP never notices. The
//! reader of a lane therefore sends a *receipt*, one byte, in each interval in which bytes have
//! arrived. The writer replaces the connection if its bytes get no receipt. The heartbeats between
//! nodes keep this check running. A slow link passes it, because any byte gets a receipt.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Buf;
use conclave_consensus::node_mutant;
use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf},
    time::{Instant, Sleep, sleep},
};

use crate::{Stream, wire::RECEIPT};

/// Maximum number of buffers in one write.
const SLICES_MAX: usize = 64;

/// The interval of receipts for a writer that waits at most `limit`.
pub(super) fn interval_ms(limit: Duration) -> u32 {
    u32::try_from(limit.as_millis() / 4).unwrap_or(u32::MAX).max(1)
}

/// A timer that runs from its first start. Further starts cost nothing.
struct Countdown {
    span: Duration,
    timer: Pin<Box<Sleep>>,
    is_running: bool,
}

impl Countdown {
    fn new(span: Duration) -> Self {
        Self { span, timer: Box::pin(sleep(span)), is_running: false }
    }

    fn start(&mut self) {
        if !self.is_running
            && let Some(end) = Instant::now().checked_add(self.span)
        {
            self.timer.as_mut().reset(end);
            self.is_running = true;
        }
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_running { self.timer.as_mut().poll(cx) } else { Poll::Pending }
    }
}

/// The receipts that a reader owes.
pub(super) struct Receipts(Countdown);

impl Receipts {
    /// With an interval of zero, no receipt is ever due.
    pub(super) fn every(interval_ms: u32) -> Self {
        Self(Countdown::new(Duration::from_millis(interval_ms.into())))
    }

    pub(super) fn bytes_arrived(&mut self) {
        if !self.0.span.is_zero() {
            self.0.start();
        }
    }

    pub(super) async fn due(&mut self) {
        poll_fn(|cx| self.0.poll_end(cx)).await;
    }

    pub(super) async fn send(&mut self, stream: &mut dyn Stream) -> io::Result<()> {
        self.0.is_running = false;
        stream.write_all(&[RECEIPT]).await?;
        stream.flush().await
    }
}

/// The writing end of a lane. An error is the reason why the connection has ended.
pub(super) struct Writer {
    stream: Box<dyn Stream>,
    silence: Countdown,
}

fn lost(error: io::Error) -> String {
    format!("connection lost: {error}")
}

impl Writer {
    pub(super) fn new(stream: Box<dyn Stream>, limit: Duration) -> Self {
        Self { stream, silence: Countdown::new(limit) }
    }

    /// Writes and flushes all bytes.
    pub(super) async fn write(&mut self, bytes: &mut impl Buf) -> Result<(), String> {
        // No receipt would answer an empty write.
        if !bytes.has_remaining() {
            return Ok(());
        }
        poll_fn(|cx| {
            if let Poll::Ready(why) = self.poll_failure(cx) {
                return Poll::Ready(Err(why));
            }
            let written = self.poll_write(cx, bytes).map_err(lost);
            if !node_mutant!(SilentConnectionKept) {
                self.silence.start();
            }
            if written.is_ready() { written } else { self.poll_silence(cx).map(Err) }
        })
        .await
    }

    /// Waits until the connection fails. Call this while there is nothing to write.
    pub(super) async fn failure(&mut self) -> String {
        poll_fn(|cx| self.poll_failure(cx)).await
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &mut impl Buf) -> Poll<io::Result<()>> {
        while bytes.has_remaining() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = bytes.chunks_vectored(&mut slices);
            match ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => bytes.advance(written),
            }
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<String> {
        let mut bytes = [0; 16];
        loop {
            let mut read = ReadBuf::new(&mut bytes);
            match Pin::new(&mut self.stream).poll_read(cx, &mut read) {
                Poll::Pending => return self.poll_silence(cx),
                Poll::Ready(Err(error)) => return Poll::Ready(lost(error)),
                Poll::Ready(Ok(())) => {}
            }
            if read.filled().is_empty() {
                return Poll::Ready("the peer closed the connection".to_owned());
            }
            if read.filled().iter().any(|byte| *byte != RECEIPT) {
                return Poll::Ready(
                    "the peer sent data on a connection that it may only read".to_owned(),
                );
            }
            self.silence.is_running = false;
        }
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<String> {
        ready!(self.silence.poll_end(cx));
        Poll::Ready(format!("the peer read nothing for {:?}", self.silence.span))
    }
}
