//! The threads, the connections and the files of a running node.

use std::{io, sync::Arc, time::Duration};

use conclave_platform::task::spawn_blocking;
use conclave_replica::{Handle, Shell};
use conclave_storage::DirectoryLock;
use conclave_transport::TcpTransport;
use tokio::{runtime::Runtime, task::JoinSet};

use crate::disk::Files;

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

/// The parts of a running node. Dropping this value stops all parts, but does not wait for them to
/// end.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) shell: Shell,
    pub(crate) transport: Arc<TcpTransport>,
    pub(crate) tasks: JoinSet<()>,
    pub(crate) files: Files,
    pub(crate) lock: DirectoryLock,
    /// The runtime of the tasks. `None` only while the node starts.
    pub(crate) network: Option<Network>,
}

impl Running {
    pub(crate) fn handle(&self) -> Handle {
        self.shell.handle()
    }

    /// Stops everything, and waits until the directory and the port are free.
    pub(crate) async fn stop(self) {
        let Self { shell, transport, mut tasks, files, lock, network } = self;
        // This wait ensures that the tasks have dropped their handles of the shell.
        tasks.shutdown().await;
        // Use a blocking task, because `shell.stop` waits for threads that may be syncing the log.
        let stopping = spawn_blocking(move || shell.stop());
        if tokio::time::timeout(STOP_LIMIT, stopping).await.is_err() {
            tracing::error!("a thread still waits for the disk; its writes were not acknowledged");
        }
        transport.shutdown().await;
        drop(transport);
        if tokio::time::timeout(STOP_LIMIT, files.wait_until_closed()).await.is_err() {
            tracing::error!("a request still uses the data directory");
        }
        drop((lock, network));
    }
}
