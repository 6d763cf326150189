//! Serves the calls that other members forward to this member.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use conclave_platform::task::spawn_in_on;
use conclave_transport::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::RwLock;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DRAIN_LIMIT;
use super::connection::{Connections, Threads};
use super::dispatch::Dispatch;

/// Serves the calls that other members forward to this member. Clones are cheap.
#[derive(Clone)]
pub struct Forwarded {
    pub(super) connections: Connections,
    pub(super) dispatch: Dispatch,
    pub(super) threads: Arc<Threads>,
    pub(super) stopping: watch::Receiver<bool>,
    /// Each open stream holds this lock for reading.
    pub(super) open: Arc<RwLock<()>>,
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
        let Self { connections, dispatch, threads, stopping, open } = self.clone();
        let Some(_open) = open.try_read().ok().filter(|_| !*stopping.borrow()) else { return };
        let (thread, token) = threads.least_loaded();
        let serving = connections.serve_member(Tunnel(stream), dispatch, stopping, token);
        let mut task = JoinSet::new();
        spawn_in_on(&mut task, thread, serving);
        task.join_next().await;
    }

    /// Waits at most [`DRAIN_LIMIT`] for the calls in progress. The member must be stopping.
    pub(super) async fn drain(&self) {
        if timeout(DRAIN_LIMIT, self.open.write()).await.is_err() {
            tracing::warn!("closing connections of members that may have requests in progress");
        }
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
