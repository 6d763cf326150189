//! Runs long work on separate threads, which are allowed to block. Limits how much of this work
//! runs at the same time.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

/// Limits how much work of one kind runs at the same time.
#[derive(Clone, Debug)]
pub struct Limiter {
    count: usize,
    all: Arc<Semaphore>,
    /// Several users, for example stores, can share one limit. This is the queue of one such user,
    /// or `None` if the limit has only one user. See [`of_user`](Limiter::of_user).
    own: Option<Arc<Semaphore>>,
}

/// The permission to run one piece of work. Dropping this value lets the next piece of work begin.
#[derive(Debug)]
pub struct WorkPermit {
    _permit: OwnedSemaphorePermit,
    _own: Option<OwnedSemaphorePermit>,
}

impl Limiter {
    /// Allows `count` pieces of work at the same time.
    pub fn new(count: usize) -> Self {
        Self { count, all: Arc::new(Semaphore::new(count)), own: None }
    }

    /// Creates a handle for one user of this limit, for example for one store. Each user has its
    /// own queue, so that a busy user cannot block the others.
    pub fn of_user(&self) -> Self {
        Self { own: Some(Arc::new(Semaphore::new(self.count))), ..self.clone() }
    }

    /// Waits until another piece of work can begin.
    pub async fn next(&self) -> WorkPermit {
        let own = match &self.own {
            Some(own) => Some(permit(own).await),
            None => None,
        };
        WorkPermit { _permit: permit(&self.all).await, _own: own }
    }
}

async fn permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    let permit = Arc::clone(semaphore).acquire_owned().await;
    permit.expect("the semaphore is never closed")
}

impl WorkPermit {
    /// Runs the work. Until the work ends, it counts towards the limit, even if the client that
    /// requested the work has disconnected.
    ///
    /// # Errors
    /// `Stopped` if the node stops before the work begins, or if the work panics.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EtcdError> {
        let running = spawn_blocking(move || {
            let _turn = self;
            work()
        });
        running.await.map_err(|_| EtcdError::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_user_with_much_work_does_not_keep_others_waiting() {
        let limiter = Limiter::new(1);
        let (busy, quiet) = (limiter.of_user(), limiter.of_user());
        let running = busy.next().await;
        let mut waiting: Vec<_> = (0..9).map(|_| Box::pin(busy.next())).collect();
        assert!(waiting.iter_mut().all(|next| next.now_or_never().is_none()));
        let mut next = std::pin::pin!(quiet.next());
        assert!(next.as_mut().now_or_never().is_none());
        drop(running);
        assert!(next.now_or_never().is_some());
        assert!(waiting[0].as_mut().now_or_never().is_some());
    }
}
