//! The handle of a running node.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_replica::{BarrierError, Handle, ProposeError};
use conclave_storage::Wal;
use conclave_transport::TcpTransport;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    Failure, RequestError, State, Term,
    commands::Codec,
    entry::command_header,
    gate::Pass,
    metrics::Count,
    progress::Reports,
    replicated::Shared,
    running::Running,
    state::{Form, Reader},
    upkeep::GROUP,
};

/// Pause before the node retries a request that had no effect.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// A running node of a group. Clones of this handle use the same node. Dropping the last clone
/// stops the node without waiting, as if the process had ended. No acknowledged command is lost.
pub struct Node<S: State> {
    pub(crate) inner: Arc<Inner<S>>,
}

pub(crate) struct Inner<S: State> {
    pub(crate) shared: Arc<Shared>,
    pub(crate) form: Form,
    pub(crate) codec: Arc<dyn Codec<S::Command, S::Reply>>,
    pub(crate) reader: Arc<dyn Reader<S::View>>,
    pub(crate) address: String,
    /// The id of the group.
    pub(crate) group: u64,
    pub(crate) limits: Limits,
    pub(crate) reports: Reports,
    pub(crate) log_syncs: Arc<Count>,
    pub(crate) failure: watch::Sender<Option<Failure>>,
    /// `None` after the shutdown.
    pub(crate) running: Mutex<Option<Running>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) request_timeout: Duration,
    pub(crate) command_bytes_max: usize,
    /// How long a shutdown tries to hand over the leadership.
    pub(crate) hand_over_timeout: Duration,
}

impl Limits {
    /// Maximum time that a proposal waits for a leader in one attempt. An attempt that reaches this
    /// limit fails and has no effect.
    ///
    /// The node starts another attempt only if this much time is left before the request times out.
    /// A timeout during an attempt would leave the outcome unknown. With this rule, the caller gets
    /// a definite failure if the group has no leader.
    pub(crate) fn leaderless(&self) -> Duration {
        self.request_timeout / 4
    }
}

impl<S: State> Node<S> {
    pub(crate) fn new(inner: Inner<S>) -> Self {
        Self { inner: Arc::new(inner) }
    }

    /// Replicates a command, and returns the reply of the state machine. Any node accepts commands.
    /// When the method returns, more than half of the voters have stored the command durably, and
    /// this node has applied it.
    ///
    /// If an attempt certainly had no effect, for example because the leader has failed, the node
    /// retries until the [time limit](crate::Builder::request_timeout).
    ///
    /// # Errors
    /// After [`RequestError::Unknown`], the command may have taken effect, or may take effect
    /// later. After every other error, the command has no effect, now or later.
    /// [`propose_once`](Self::propose_once) resolves an unknown outcome by itself.
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply, RequestError> {
        self.submit(command, None).await
    }

    /// Like [`propose`](Self::propose), but only if this node leads in `term`. The command of a
    /// replaced leader fails, even if that leader does not know yet that it was replaced.
    ///
    /// The time limit applies only after the term has ended. Otherwise a slow leader would get
    /// `Unknown`, would not find the command in its state yet, and would do the same work again.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`], and the errors of `propose`.
    pub async fn propose_as_leader(
        &self,
        term: Term,
        command: S::Command,
    ) -> Result<S::Reply, RequestError> {
        self.submit(command, Some(term)).await
    }

    async fn submit(
        &self,
        command: S::Command,
        term: Option<Term>,
    ) -> Result<S::Reply, RequestError> {
        let codec = &self.inner.codec;
        let outcome = match codec.encode(command_header(None), command) {
            Ok(payload) => self.replicate(payload, term).await,
            Err(why) => Err(why.into()),
        };
        // This node may have installed a snapshot that includes the command, instead of applying
        // the command itself. Then there is no reply.
        let outcome = outcome.and_then(|reply| codec.take(reply).ok_or(RequestError::Unknown));
        self.inner.shared.counts.count_command(&outcome);
        outcome
    }

    pub(crate) async fn replicate(
        &self,
        payload: Bytes,
        term: Option<Term>,
    ) -> Result<Bytes, RequestError> {
        let limits = self.inner.limits;
        let (bytes, bytes_max) = (payload.len(), limits.command_bytes_max);
        if bytes > bytes_max {
            return Err(RequestError::TooLarge { bytes, bytes_max });
        }
        let until = Instant::now() + limits.request_timeout;
        loop {
            let handle = self.handle()?;
            let payload = payload.clone();
            let outcome = match term {
                Some(term) => tokio::select! {
                    biased;
                    outcome = handle.propose_in(GROUP, term.0, payload) => Some(outcome),
                    () = self.outlast(&handle, term, until) => None,
                },
                None => timeout_at(until, handle.propose(GROUP, payload)).await.ok(),
            };
            match outcome {
                Some(Err(ProposeError::NoLeader | ProposeError::LeaderChanged))
                    if term.is_some() =>
                {
                    return Err(RequestError::NotLeader);
                }
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(ProposeError::TooLarge)) => {
                    return Err(RequestError::TooLarge { bytes, bytes_max });
                }
                Some(Err(
                    ProposeError::Busy
                    | ProposeError::NoLeader
                    | ProposeError::LeaderChanged
                    | ProposeError::NoGroup,
                )) => {}
                Some(Err(ProposeError::Stopped)) => {
                    // The node learns of its end a moment after its threads. Without this wait, a
                    // caller that repeats after `Unknown` would spin until then.
                    drop(handle);
                    let _ = timeout_at(until, self.failed()).await;
                    return Err(RequestError::Unknown);
                }
                Some(Err(ProposeError::Unknown)) | None => return Err(RequestError::Unknown),
            }
            drop(handle);
            if Instant::now() + limits.leaderless() + PAUSE > until {
                return Err(RequestError::Unavailable);
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits for a time, and then until this node has stopped leading in `term`.
    async fn outlast(&self, handle: &Handle, term: Term, until: Instant) {
        sleep_until(until).await;
        let Some(mut role) = handle.role(GROUP) else { return };
        tokio::select! {
            _ = role.wait_for(|role| role.ballot != term.0 || !role.serving) => {}
            _ = self.failed() => {}
        }
    }

    /// Reads the state. The state contains the effect of every command that any node has
    /// acknowledged before this call. Any node can serve reads.
    ///
    /// While the node applies commands or syncs its file, the call waits without blocking its
    /// thread. The closure `read` then runs on the caller's thread. It must return quickly, because
    /// this node applies no command meanwhile.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if no leader answers within the time limit, or if the state
    /// stays busy that long. [`RequestError::Stopped`] if the node has stopped.
    pub async fn read<T>(&self, read: impl FnOnce(&S::View) -> T) -> Result<T, RequestError> {
        let outcome = self.enter_after_barrier().await.and_then(|_pass| self.visit(read));
        let counts = &self.inner.shared.counts;
        let count = if outcome.is_ok() { &counts.reads_succeeded } else { &counts.reads_failed };
        count.add();
        outcome
    }

    async fn enter_after_barrier(&self) -> Result<Pass<'_>, RequestError> {
        let until = Instant::now() + self.inner.limits.request_timeout;
        self.barrier().await?;
        timeout_at(until, self.enter()).await.unwrap_or(Err(RequestError::Unavailable))
    }

    /// Waits until [`visit`](Self::visit) would not block.
    async fn enter(&self) -> Result<Pass<'_>, RequestError> {
        tokio::select! {
            biased;
            pass = self.inner.shared.gate.enter() => Ok(pass),
            why = self.failed() => Err(RequestError::Stopped(why)),
        }
    }

    /// Waits until this node has applied every command that was acknowledged before the call.
    pub(crate) async fn barrier(&self) -> Result<(), RequestError> {
        let until = Instant::now() + self.inner.limits.request_timeout;
        loop {
            let handle = self.handle()?;
            match timeout_at(until, handle.read_barrier(GROUP)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(BarrierError::Busy)) if Instant::now() + PAUSE < until => {}
                Ok(Err(BarrierError::Busy)) | Err(_) => return Err(RequestError::Unavailable),
                Ok(Err(BarrierError::Stopped | BarrierError::NoGroup)) => {
                    return Err(RequestError::Stopped(self.failed().await));
                }
            }
            drop(handle);
            sleep(PAUSE).await;
        }
    }

    /// Reads the state of this node without asking the group, so the state can be stale. The method
    /// works even while the group has no leader.
    ///
    /// The call blocks its thread while the node applies a command or syncs its file. If that can
    /// be slow, let async code call `wait_until(|state| Some(…))` instead.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the state machine has panicked, or cannot read a command. A
    /// state on disk gives this error after the shutdown too.
    pub fn read_local<T>(&self, read: impl FnOnce(&S::View) -> T) -> Result<T, RequestError> {
        let _pass = self.inner.shared.gate.enter_blocking();
        self.visit(read)
    }

    fn visit<T>(&self, read: impl FnOnce(&S::View) -> T) -> Result<T, RequestError> {
        self.inner.reader.read(read).ok_or_else(|| {
            let verdict = &self.inner.shared.verdict;
            let stopped = self.inner.failure.borrow().clone();
            RequestError::Stopped(match stopped {
                Some(why) if verdict.reason().is_none() => why,
                _ => verdict.failure(),
            })
        })
    }

    /// Waits until `check` returns a value. The node calls `check` at once, and again after its
    /// state has changed. Several commands can pass between two calls. As with
    /// [`read_local`](Self::read_local), the state can be stale. There is no time limit.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the node stops.
    pub async fn wait_until<T>(
        &self,
        mut check: impl FnMut(&S::View) -> Option<T>,
    ) -> Result<T, RequestError> {
        let mut changes = self.inner.shared.changes.subscribe();
        loop {
            self.handle()?;
            if let Some(found) = self.enter().await.and_then(|_pass| self.visit(&mut check))? {
                return Ok(found);
            }
            tokio::select! {
                _ = self.failed() => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// The address of this node.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.inner.address
    }

    /// Waits until the node stops, and returns the reason. If the node never stops, the call never
    /// returns. After a failure, drop the node or end the process. The data is not lost.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.inner.failure.subscribe();
        let found = failure.wait_for(Option::is_some).await;
        // The wait cannot fail, because the sender exists as long as `self`.
        found.ok().and_then(|why| why.clone()).unwrap_or(Failure::Shutdown)
    }

    /// Stops the node, and waits until its directory and its port are free. All clones of this
    /// handle then return [`RequestError::Stopped`]. Calling this method again has no effect.
    ///
    /// A leader first [hands over](Self::hand_over), so that the group does not wait for an
    /// election timeout. It tries this for at most two election timeouts.
    pub async fn shutdown(&self) {
        /// Stops the node without waiting, if the caller drops the future during the hand-over.
        struct Ending<'a, S: State>(&'a Node<S>);
        impl<S: State> Drop for Ending<'_, S> {
            fn drop(&mut self) {
                drop(self.0.end());
            }
        }
        let _ending = Ending(self);
        if let Err(why) = self.hand_over_within(self.inner.limits.hand_over_timeout).await {
            tracing::debug!("the node stops without a hand-over: {why}");
        }
        if let Some(running) = self.end() {
            let reader = Arc::clone(&self.inner.reader);
            running.stop(move || reader.close()).await;
        }
    }

    /// Marks the node as shut down. Only the first call returns the node's parts.
    fn end(&self) -> Option<Running> {
        let running = self.lock().take()?;
        self.inner.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            if is_first {
                *failure = Some(Failure::Shutdown);
            }
            is_first
        });
        Some(running)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.inner.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The handle of the host. Drop the handle after use, because it keeps the data directory open.
    pub(crate) fn handle(&self) -> Result<Handle, RequestError> {
        if let Some(why) = self.inner.failure.borrow().clone() {
            return Err(RequestError::Stopped(why));
        }
        let running = self.lock();
        let stopped = || RequestError::Stopped(Failure::Shutdown);
        running.as_ref().map(Running::handle).ok_or_else(stopped)
    }

    pub(crate) fn transport(&self) -> Result<Arc<TcpTransport>, RequestError> {
        let running = self.lock();
        let stopped = || RequestError::Stopped(Failure::Shutdown);
        running.as_ref().map(|running| Arc::clone(&running.transport.0)).ok_or_else(stopped)
    }

    /// Drop the log after use, because it keeps the data directory open.
    pub(crate) fn log(&self) -> Option<Arc<Wal>> {
        self.lock().as_ref().map(|running| Arc::clone(&running.log))
    }
}

impl<S: State> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

impl<S: State> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("address", &self.inner.address).finish_non_exhaustive()
    }
}
