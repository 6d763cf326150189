//! Detects whether a standby has the transactions that the main server reports as prepared or
//! committed. A *standby* is a server with a copy of the data.
//!
//! With synchronous replication, `pg_cancel_backend` and `statement_timeout` can cancel the wait
//! for the standby. The server then sends a warning. But it still reports the transaction as
//! prepared or committed, although no standby has the transaction. Warnings are not part of a
//! statement's answer: `tokio-postgres` delivers them only to the code that drives the connection.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Poll, ready},
};

use conclave_twopc::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::{AsyncMessage, Connection, Error, error::DbError};

/// The name of PostgreSQL's function that waits for a standby. If a wait is canceled, the server's
/// warning names this function as its source. This crate cannot recognize the warning by its text,
/// because some servers translate the text.
const WAITS: &str = "SyncRepWaitForLSN";

/// Counts how often the server canceled a wait for a standby on one connection.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// Whether [`drive`] runs the connection. Without `drive`, this crate does not receive the
    /// warnings of the server.
    is_heard: AtomicBool,
    canceled: AtomicU64,
}

tokio::task_local! {
    static WAITS_OF_CONNECTION: Arc<Waits>;
}

impl Waits {
    /// Whether this crate receives the warnings of the connection.
    pub(super) fn is_heard(&self) -> bool {
        self.is_heard.load(SeqCst)
    }

    /// Number of canceled waits so far.
    pub(super) fn canceled(&self) -> u64 {
        self.canceled.load(SeqCst)
    }

    /// Runs `connection`. During this time, a task-local variable holds this [`Waits`], so that
    /// [`drive`] can find it.
    pub(super) async fn listen<T>(self: Arc<Self>, connection: impl Future<Output = T>) -> T {
        WAITS_OF_CONNECTION.scope(self, connection).await
    }

    fn hear(&self, notice: &DbError) {
        if notice.routine() == Some(WAITS) {
            self.canceled.fetch_add(1, SeqCst);
        }
    }
}

/// Drives a connection until it has ended, and detects when the server cancels a wait for a
/// standby. Call `drive` in your implementation of [`Connect`](super::Connect).
///
/// You can also return the connection as a boxed future, without `drive`. This has two drawbacks:
///
/// - Each transaction needs an extra query, which waits for the standby a second time.
/// - If the server cancels that second wait, this crate does not notice.
pub fn drive<S, T>(mut connection: Connection<S, T>) -> BoxFuture<'static, Result<(), Error>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    Box::pin(poll_fn(move |cx| {
        // Look up the [`Waits`] again at each poll: while the connection is being set up, each poll
        // can run in a different task.
        let note = |note: &dyn Fn(&Waits)| WAITS_OF_CONNECTION.try_with(|waits| note(waits));
        let _ = note(&|waits| waits.is_heard.store(true, SeqCst));
        loop {
            match ready!(connection.poll_message(cx)) {
                Some(Ok(AsyncMessage::Notice(notice))) => {
                    let _ = note(&|waits| waits.hear(&notice));
                }
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(error)),
                None => return Poll::Ready(Ok(())),
            }
        }
    }))
}
