//! Starts tasks that inherit the platform of their creator.

use std::{
    io,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::{FutureExt as _, future::BoxFuture};
use tokio::{
    runtime::{Builder, Handle},
    task::{AbortHandle, JoinHandle, JoinSet},
};

use crate::{Platform, current, enter, thread};

/// Like `tokio::spawn`.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    spawn_on(&Handle::current(), future)
}

/// Wraps a task, so that its panic calls `report`. Tokio would only end the task.
pub fn on_panic(task: impl Future<Output = ()>, report: impl FnOnce()) -> impl Future<Output = ()> {
    AssertUnwindSafe(task).catch_unwind().map(|outcome| outcome.unwrap_or_else(|_| report()))
}

/// Like `Handle::spawn`.
pub fn spawn_on<F>(runtime: &Handle, future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let task = runtime.spawn(Inheriting { platform: current(), future: Some(future) });
    if let Some(platform) = current() {
        platform.adopt(task.abort_handle());
    }
    task
}

/// Like `JoinSet::spawn`.
pub fn spawn_in<F>(set: &mut JoinSet<F::Output>, future: F) -> AbortHandle
where
    F: Future<Output: Send> + Send + 'static,
{
    spawn_in_on(set, &Handle::current(), future)
}

/// Like `JoinSet::spawn_on`.
pub fn spawn_in_on<F>(set: &mut JoinSet<F::Output>, runtime: &Handle, future: F) -> AbortHandle
where
    F: Future<Output: Send> + Send + 'static,
{
    let task = set.spawn_on(Inheriting { platform: current(), future: Some(future) }, runtime);
    if let Some(platform) = current() {
        platform.adopt(task.clone());
    }
    task
}

/// Like `tokio::task::spawn_blocking`.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // With a box, tokio's code for tasks is compiled once for each `T`, not for each closure.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    match current() {
        None => tokio::task::spawn_blocking(work),
        Some(platform) => spawn(on_thread(platform, work)),
    }
}

fn on_thread<T: Send + 'static>(
    platform: Arc<dyn Platform>,
    work: Box<dyn FnOnce() -> T + Send>,
) -> BoxFuture<'static, T> {
    async move {
        let mut result = None;
        platform.thread(Box::new(|| result = Some(work()))).await;
        result.expect("the thread has ended")
    }
    .boxed()
}

pin_project_lite::pin_project! {
    struct Inheriting<F> {
        platform: Option<Arc<dyn Platform>>,
        #[pin]
        future: Option<F>,
    }

    // Destructors can start tasks too, for example to revoke a lease.
    impl<F> PinnedDrop for Inheriting<F> {
        fn drop(this: Pin<&mut Self>) {
            let mut this = this.project();
            let _entered = this.platform.take().map(enter);
            this.future.set(None);
        }
    }
}

impl<F: Future> Future for Inheriting<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        if let Some(platform) = this.platform {
            ready!(platform.poll_turn(cx));
        }
        let _entered = this.platform.clone().map(enter);
        this.future.as_pin_mut().expect("only the destructor takes the future").poll(cx)
    }
}

/// The runtime of a program's main function.
///
/// Dropping it does not wait for its threads. A name server or a disk that does not answer must not
/// delay the end of the process.
#[derive(Debug)]
pub struct Runtime(Option<tokio::runtime::Runtime>);

impl Runtime {
    /// Creates a runtime. With 0 threads, tasks run only during [`block_on`](Self::block_on).
    pub fn with_threads(threads: usize) -> io::Result<Self> {
        if current().is_some() {
            return Ok(Self(None));
        }
        let mut builder =
            if threads == 0 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
        builder.worker_threads(threads.max(1)).thread_name("conclave").enable_all();
        Ok(Self(Some(builder.build()?)))
    }

    /// Runs a future on the calling thread.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        thread::complete(future, &|future| match &self.0 {
            Some(runtime) => runtime.block_on(future),
            None => thread::block_on(future),
        })
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
