//! Runs tasks on a thread of their own, so that they and the caller do not delay each other.

use anyhow::Result;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// Dropping this value ends the tasks.
pub(super) struct Aside(Option<Runtime>);

impl Aside {
    pub(super) fn new() -> Result<Self> {
        Ok(Self(Some(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)))
    }

    /// The thread also serves the connections that the task opens.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.as_ref().expect("only `drop` takes the runtime").spawn(task)
    }
}

impl Drop for Aside {
    fn drop(&mut self) {
        // A plain drop would block, which tokio forbids inside another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
