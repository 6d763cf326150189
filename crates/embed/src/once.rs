//! Repeats a command until it has an answer. The [ledger](crate::ledger) lets the group apply only
//! the first copy.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::{
    sync::{Semaphore, SemaphorePermit, oneshot},
    time::{sleep, timeout},
};

use crate::{
    Node, RequestError, State,
    entry::command_header,
    ledger::{CallId, LANES},
    node::PAUSE,
};

impl<S: State> Node<S> {
    /// Replicates a command, and returns its reply. Unlike [`propose`](Self::propose), this method
    /// repeats the command while its outcome is unknown. The group applies the command only once,
    /// even if leaders change, other nodes restart, or this node catches up by a snapshot.
    ///
    /// There is no time limit: without a quorum, the call waits. If you drop the future, for
    /// example with `tokio::time::timeout`, the command is applied once or never. The guarantee
    /// belongs to one call. A second call with the same command applies it again, so a client that
    /// repeats its own request still needs an id in the command.
    ///
    /// A node runs 128 of these calls at a time, and further calls wait. In a rolling upgrade of
    /// this crate, use the method only after all nodes have it.
    ///
    /// # Errors
    /// - [`RequestError::Unknown`] only if this node stops during the call.
    /// - [`RequestError::ReplyLost`] if the command has taken effect, but this node has received
    ///   the effect in a snapshot without the reply. A snapshot has replies of up to 1 KiB. A
    ///   [`Machine`](crate::Machine) also needs a [`REPLY_FORMAT`](crate::Machine::REPLY_FORMAT).
    ///   The sender lacks the reply too if it has found the command in its file after a restart.
    /// - After every other error, the command has no effect, now or later.
    pub async fn propose_once(&self, command: S::Command) -> Result<S::Reply, RequestError> {
        let outcome = self.call(command).await;
        self.inner.shared.counts.count_command(&outcome);
        outcome
    }

    async fn call(&self, command: S::Command) -> Result<S::Reply, RequestError> {
        let inner = &self.inner;
        let (call, answer) = inner.shared.calls.open().await;
        let payload = inner.codec.encode(command_header(Some(call.id)), command)?;
        let reply = tokio::select! {
            biased;
            Ok(answer) = answer => match answer {
                Answer::Live(live) => inner.codec.take(live),
                Answer::Stored(stored) => stored.and_then(|stored| inner.codec.restore(stored)),
            },
            why = self.repeat(payload) => return Err(why),
        };
        reply.ok_or(RequestError::ReplyLost)
    }

    /// Proposes an entry again and again. Returns only if another attempt cannot succeed.
    async fn repeat(&self, payload: Bytes) -> RequestError {
        let mut may_have_effect = false;
        loop {
            match self.replicate(payload.clone(), None).await {
                // Usually, the caller has its answer now. But the state machine can postpone a
                // reply, and a snapshot can then replace the entry that brings it.
                Ok(_) => {
                    may_have_effect = true;
                    let _ = timeout(self.inner.limits.request_timeout, self.failed()).await;
                }
                Err(RequestError::Unknown) => may_have_effect = true,
                Err(RequestError::Unavailable) => {}
                Err(_) if may_have_effect => return RequestError::Unknown,
                Err(why) => return why,
            }
            sleep(PAUSE).await;
            self.inner.shared.counts.commands_repeated.add();
        }
    }
}

/// The reply to a call whose command has taken effect.
#[derive(Debug)]
pub(crate) enum Answer {
    /// This node has just applied the command.
    Live(Bytes),
    /// The ledger's reply, if it has one.
    Stored(Option<Vec<u8>>),
}

/// The running calls of this node.
#[derive(Debug)]
pub(crate) struct Calls {
    node: u64,
    epoch: u64,
    free_lanes: Semaphore,
    running: Mutex<Running>,
}

#[derive(Debug)]
struct Running {
    next_number: u64,
    lanes: Vec<Option<Waiting>>,
}

#[derive(Debug)]
struct Waiting {
    id: CallId,
    /// `None` after the first answer.
    caller: Option<oneshot::Sender<Answer>>,
}

/// Occupies a lane until it is dropped.
struct Call<'a> {
    id: CallId,
    calls: &'a Calls,
    _permit: SemaphorePermit<'a>,
}

impl Calls {
    pub(crate) fn new(node: u64, epoch: u64) -> Self {
        let running = Running { next_number: 0, lanes: (0..LANES).map(|_| None).collect() };
        Self { node, epoch, free_lanes: Semaphore::new(LANES), running: Mutex::new(running) }
    }

    async fn open(&self) -> (Call<'_>, oneshot::Receiver<Answer>) {
        let permit = self.free_lanes.acquire().await.expect("the semaphore is never closed");
        let mut running = self.lock();
        let lane = running.lanes.iter().position(Option::is_none).expect("a permit is a free lane");
        let number = running.next_number;
        running.next_number += 1;
        let id = CallId { node: self.node, lane: lane as u8, epoch: self.epoch, number };
        let (caller, answer) = oneshot::channel();
        running.lanes[lane] = Some(Waiting { id, caller: Some(caller) });
        (Call { id, calls: self, _permit: permit }, answer)
    }

    /// Answers a call, if it runs on this node and has no answer yet.
    pub(crate) fn answer(&self, id: CallId, answer: Answer) {
        let mut running = self.lock();
        if let Some(Some(waiting)) = running.lanes.get_mut(usize::from(id.lane))
            && waiting.id == id
            && let Some(caller) = waiting.caller.take()
        {
            let _ = caller.send(answer);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.calls.lock().lanes[usize::from(self.id.lane)] = None;
    }
}
