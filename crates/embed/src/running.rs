//! The threads, the connections and the files of a running node.

use std::{
    io,
    path::PathBuf,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use conclave_platform::task::spawn_blocking;
use conclave_replica::{Handle, Shell};
use conclave_storage::Wal;
use conclave_transport::TcpTransport;
use tokio::{runtime::Runtime, task::JoinSet};

use crate::{
    claim::Owner,
    disk::{is_closed, poll_until},
};

/// Maximum time that a shutdown waits for the disk.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// The tokio runtime that serves the connections between the nodes. It is separate from the
/// program's runtime, so that a busy program does not delay heartbeats. A simulated
/// platform has only one runtime, so the value is empty there.
#[derive(Debug)]
pub(crate) struct Network(Option<Runtime>);

impl Network {
    #[expect(clippy::disallowed_methods, reason = "only without a platform")]
    pub(crate) fn new() -> io::Result<Self> {
        if !conclave_platform::is_system() {
            return Ok(Self(None));
        }
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("conclave-net").enable_all();
        builder.build().map(|runtime| Self(Some(runtime)))
    }

    pub(crate) fn handle(&self) -> tokio::runtime::Handle {
        self.0.as_ref().map_or_else(tokio::runtime::Handle::current, |own| own.handle().clone())
    }
}

impl Drop for Network {
    /// Ends all tasks without waiting. By default, dropping a runtime blocks until its tasks have
    /// ended, but async code must not block.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Ends the tasks of a transport when it is dropped. They hold the shell, and the shell holds the
/// transport, so they would never end by themselves.
#[derive(Debug)]
pub(crate) struct Connections(pub(crate) Arc<TcpTransport>);

impl Drop for Connections {
    fn drop(&mut self) {
        // The first poll tells all tasks to end. Further polls would only wait for them.
        let _ = pin!(self.0.shutdown()).poll(&mut Context::from_waker(Waker::noop()));
    }
}

/// The parts of a running node. Dropping this value stops all parts, but does not wait for them to
/// end.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) shell: Shell,
    pub(crate) transport: Connections,
    pub(crate) tasks: JoinSet<()>,
    pub(crate) log: Arc<Wal>,
    pub(crate) directory: PathBuf,
    /// The runtime of the tasks, and the sign that the program has the node. `None` only while the
    /// node starts, because the caller of `start` has both.
    pub(crate) lent: Option<(Network, Owner)>,
}

impl Running {
    pub(crate) fn handle(&self) -> Handle {
        self.shell.handle()
    }

    /// Stops everything, and waits until the directory and the port are free. `close_state`
    /// drops the callers' handle of the state.
    pub(crate) async fn stop(self, close_state: impl FnOnce() + Send + 'static) {
        let Self { shell, transport, mut tasks, log, directory, lent } = self;
        // This wait ensures that the tasks have dropped their handles of the shell.
        tasks.shutdown().await;
        // Use a blocking task, because `shell.stop` waits for threads that may be syncing the log.
        let stopping = spawn_blocking(move || shell.stop());
        if tokio::time::timeout(STOP_LIMIT, stopping).await.is_err() {
            tracing::error!("a thread still waits for the disk; its writes were not acknowledged");
        }
        transport.0.shutdown().await;
        // The last user of a file closes it, which can wait for the disk too.
        let closing = spawn_blocking(move || {
            close_state();
            drop((transport, log));
        });
        let is_free =
            || lent.as_ref().is_none_or(|(_, owner)| owner.is_released()) && is_closed(&directory);
        let freeing = async {
            let _ = closing.await;
            poll_until(is_free).await;
        };
        if tokio::time::timeout(STOP_LIMIT, freeing).await.is_err() {
            tracing::error!("a request still uses the data directory");
        }
    }
}
