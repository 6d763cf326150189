//! The handle of a running node.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_replica::{BarrierError, Handle, ProposeError};
use conclave_transport::TcpTransport;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    Failure, Machine, RequestError, Term, machine::encode_command, progress::Reports,
    replicated::Shared, running::Running, upkeep::GROUP,
};

/// Pause before the node retries a request that had no effect.
const PAUSE: Duration = Duration::from_millis(20);

/// A running node of a group. Clones of this handle use the same node. Dropping the last clone
/// stops the node without waiting, as if the process had ended. No acknowledged command is lost.
pub struct Node<M: Machine> {
    pub(crate) inner: Arc<Inner<M>>,
}

pub(crate) struct Inner<M: Machine> {
    pub(crate) shared: Arc<Shared<M>>,
    pub(crate) address: String,
    /// The id of the group.
    pub(crate) group: u64,
    pub(crate) limits: Limits,
    pub(crate) reports: Reports,
    pub(crate) failure: watch::Sender<Option<Failure>>,
    /// `None` after the shutdown.
    pub(crate) running: Mutex<Option<Running>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) request_timeout: Duration,
    pub(crate) command_bytes_max: usize,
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

impl<M: Machine> Node<M> {
    pub(crate) fn new(inner: Inner<M>) -> Self {
        Self { inner: Arc::new(inner) }
    }

    /// Replicates a command, and returns the reply of the state machine. Any node accepts commands.
    /// When the method returns, more than half of the members have stored the command durably, and
    /// this node has applied it.
    ///
    /// If an attempt certainly had no effect, for example because the leader has failed, the node
    /// retries until the [time limit](crate::Builder::request_timeout).
    ///
    /// # Errors
    /// After [`RequestError::Unknown`], the command may have taken effect, or may take effect
    /// later. After every other error, the command has no effect, now or later.
    pub async fn propose(&self, command: M::Command) -> Result<M::Reply, RequestError> {
        self.submit(encode_command(&command)?, None).await
    }

    /// Like [`propose`](Self::propose), but only if this node leads in `term`. The command of a
    /// replaced leader fails, even if that leader does not know yet that it was replaced.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`], and the errors of `propose`.
    pub async fn propose_as_leader(
        &self,
        term: Term,
        command: M::Command,
    ) -> Result<M::Reply, RequestError> {
        self.submit(encode_command(&command)?, Some(term)).await
    }

    async fn submit(&self, payload: Bytes, term: Option<Term>) -> Result<M::Reply, RequestError> {
        let reply = self.replicate(payload, term).await?;
        // This node may have installed a snapshot that includes the command, instead of applying
        // the command itself. Then there is no reply.
        self.inner.shared.replies.take(&reply).ok_or(RequestError::Unknown)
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
                Some(term) => timeout_at(until, handle.propose_in(GROUP, term.0, payload)).await,
                None => timeout_at(until, handle.propose(GROUP, payload)).await,
            };
            match outcome {
                Ok(Err(ProposeError::NoLeader | ProposeError::LeaderChanged)) if term.is_some() => {
                    return Err(RequestError::NotLeader);
                }
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(ProposeError::TooLarge)) => {
                    return Err(RequestError::TooLarge { bytes, bytes_max });
                }
                Ok(Err(
                    ProposeError::Busy
                    | ProposeError::NoLeader
                    | ProposeError::LeaderChanged
                    | ProposeError::NoGroup,
                )) => {}
                Ok(Err(ProposeError::Unknown | ProposeError::Stopped)) | Err(_) => {
                    return Err(RequestError::Unknown);
                }
            }
            drop(handle);
            if Instant::now() + limits.leaderless() + PAUSE > until {
                return Err(RequestError::Unavailable);
            }
            sleep(PAUSE).await;
        }
    }

    /// Reads the state. The state contains the effect of every command that any node has
    /// acknowledged before this call. Any node can serve reads.
    ///
    /// The closure `read` must return quickly, because this node applies no command while the
    /// closure runs.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if no leader answers within the time limit, and
    /// [`RequestError::Stopped`] if the node has stopped.
    pub async fn read<T>(&self, read: impl FnOnce(&M) -> T) -> Result<T, RequestError> {
        let until = Instant::now() + self.inner.limits.request_timeout;
        loop {
            let handle = self.handle()?;
            match timeout_at(until, handle.read_barrier(GROUP)).await {
                Ok(Ok(())) => return self.read_local(read),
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
    /// # Errors
    /// [`RequestError::Stopped`] if the state machine has panicked, or cannot read a command.
    pub fn read_local<T>(&self, read: impl FnOnce(&M) -> T) -> Result<T, RequestError> {
        match self.inner.shared.machine.read() {
            Ok(machine) => Ok(read(&machine)),
            Err(_) => Err(RequestError::Stopped(self.inner.shared.machine_failure())),
        }
    }

    /// Waits until `check` returns a value. The node calls `check` at once, and again after its
    /// state has changed. Several commands can pass between two calls. As with
    /// [`read_local`](Self::read_local), the state can be stale. There is no time limit.
    ///
    /// # Errors
    /// [`RequestError::Stopped`] if the node stops.
    pub async fn wait_until<T>(
        &self,
        mut check: impl FnMut(&M) -> Option<T>,
    ) -> Result<T, RequestError> {
        let mut changes = self.inner.shared.changes.subscribe();
        loop {
            self.handle()?;
            if let Some(found) = self.read_local(&mut check)? {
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
    pub async fn shutdown(&self) {
        let Some(running) = self.lock().take() else { return };
        self.inner.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            if is_first {
                *failure = Some(Failure::Shutdown);
            }
            is_first
        });
        running.stop().await;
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
        running.as_ref().map(|running| Arc::clone(&running.transport)).ok_or_else(stopped)
    }
}

impl<M: Machine> Clone for Node<M> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

impl<M: Machine> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("address", &self.inner.address).finish_non_exhaustive()
    }
}
