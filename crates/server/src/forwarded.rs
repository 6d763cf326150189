//! Serves the calls that other members forward to this member.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use conclave_platform::task::spawn_in_on;
use conclave_transport::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::connection::{Connections, Threads};
use super::dispatch::Dispatch;

/// Serves the calls that other members forward to this member. Clones are cheap.
#[derive(Clone)]
pub struct Forwarded {
    pub(super) connections: Connections,
    pub(super) dispatch: Dispatch,
    pub(super) threads: Arc<Threads>,
    pub(super) stopping: watch::Receiver<bool>,
}

impl fmt::Debug for Forwarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarded").finish_non_exhaustive()
    }
}

impl Forwarded {
    /// Serves the calls on a stream from another member, until the stream ends or this member
    /// stops. Dropping the future ends all calls.
    pub async fn serve(&self, stream: Box<dyn Stream>) {
        let Self { connections, dispatch, threads, stopping } = self.clone();
        let (thread, token) = threads.least_loaded();
        let serving = connections.serve_member(Tunnel(stream), dispatch, stopping, token);
        let mut task = JoinSet::new();
        spawn_in_on(&mut task, thread, serving);
        task.join_next().await;
    }
}

/// Wraps a stream from another member. Without this type, the compiler cannot prove that a
/// connection over the stream can move to another thread.
pub(super) struct Tunnel(Box<dyn Stream>);

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
