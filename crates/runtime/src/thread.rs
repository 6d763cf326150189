//! Starts threads with separate task runtimes. Tasks never move between threads, and no thread is
//! woken for another thread's work.

use std::future::Future;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use conclave_platform::task::spawn_on;
use conclave_storage::scheduling;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Interval at which an idle thread wakes up. The purpose of this wake-up timer is to avoid system
/// calls. Tokio makes a system call whenever a new timer is due before all existing timers. The
/// wake-up timer is always due before the timeout of a new request, so such a timeout never causes
/// a system call.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of CPU cores that this process can use, or 1 if the number is unknown.
pub fn cores() -> usize {
    conclave_platform::thread::cores()
}

/// A thread with its own runtime. Dropping this value ends the thread's tasks without waiting for
/// them, because the drop can happen inside another runtime.
#[derive(Debug)]
pub struct Thread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl Thread {
    /// # Errors
    /// Fails if the operating system refuses to create the thread or its event queue.
    #[allow(clippy::disallowed_methods, reason = "a platform runs the tasks on its own runtime")]
    pub fn start(name: &str) -> io::Result<Self> {
        let (running, mut ended) = oneshot::channel::<()>();
        if !conclave_platform::is_system() {
            return Ok(Self { runtime: Handle::current(), _running: running });
        }
        let mut builder = Builder::new_current_thread();
        builder.thread_name(name).enable_all();
        // Each runtime has its own threads for blocking work, so unused ones must end soon.
        builder.thread_keep_alive(WAKE_INTERVAL);
        // The runtime starts extra threads for blocking work. `reset_policy` gives them the normal
        // scheduling policy.
        builder.on_thread_unpark(scheduling::on_wakeup).on_thread_start(scheduling::reset_policy);
        // The new thread creates and also drops the runtime, because a runtime must not be dropped
        // inside another runtime.
        let (tell, told) = mpsc::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let built = builder.build();
            let is_told = tell.send(
                built
                    .as_ref()
                    .map(|runtime| runtime.handle().clone())
                    .map_err(|error| io::Error::new(error.kind(), error.to_string())),
            );
            if let (Ok(runtime), Ok(())) = (built, is_told) {
                // `ended` completes when the [`Thread`] is dropped.
                runtime
                    .block_on(async { while timeout(WAKE_INTERVAL, &mut ended).await.is_err() {} });
                runtime.shutdown_background();
            }
        })?;
        let runtime = told.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, _running: running })
    }

    /// The handle that spawns tasks on this thread.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Runs a future on this thread and waits for its result.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        spawn_on(&self.runtime, work).await.expect("the work does not panic, and no task aborts it")
    }
}
