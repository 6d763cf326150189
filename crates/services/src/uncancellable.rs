//! Completes work even if the caller stops waiting for it.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use conclave_platform::task::spawn_on;
use tokio::runtime::Handle;

/// A future that runs its inner work in the caller's task. If this future is dropped before the
/// work is complete, the work continues in a separate task. So only a cancelled call needs an
/// additional task.
pub(super) struct Uncancellable<T: Send + 'static>(Option<Pin<Box<dyn Future<Output = T> + Send>>>);

impl<T: Send + 'static> Uncancellable<T> {
    pub(super) fn new(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Some(Box::pin(work)))
    }
}

impl<T: Send + 'static> Future for Uncancellable<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let work = self.0.as_mut().expect("a future is not polled after its end");
        let ended = ready!(work.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(ended)
    }
}

impl<T: Send + 'static> Drop for Uncancellable<T> {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            spawn_on(&runtime, work);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::{Notify, oneshot};

    use super::*;

    #[tokio::test]
    async fn abandoned_work_is_still_completed() {
        let goes_on = std::sync::Arc::new(Notify::new());
        let (done, is_done) = oneshot::channel();
        let waits = goes_on.clone();
        let mut work = Uncancellable::new(async move {
            waits.notified().await;
            done.send(7)
        });
        assert!((&mut work).now_or_never().is_none());
        drop(work);
        goes_on.notify_one();
        assert_eq!(is_done.await, Ok(7));
        assert_eq!(Uncancellable::new(async { 8 }).await, 8);
    }
}
