//! Clients that wait for the results of proposals and membership changes.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use conclave_consensus::{Epoch, GroupId, NodeId, ProposalId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::{ProposeError, ReconfigureError};

/// A client that waits until its entry is applied.
#[derive(Debug)]
pub(crate) enum Waiting {
    Command(oneshot::Sender<Result<Bytes, ProposeError>>),
    Change(oneshot::Sender<Result<(), ReconfigureError>>),
}

/// A type of result for which a client can wait.
pub(crate) trait Outcome: Sized {
    fn waiting(sender: oneshot::Sender<Self>) -> Waiting;
}

impl Outcome for Result<Bytes, ProposeError> {
    fn waiting(sender: oneshot::Sender<Self>) -> Waiting {
        Waiting::Command(sender)
    }
}

impl Outcome for Result<(), ReconfigureError> {
    fn waiting(sender: oneshot::Sender<Self>) -> Waiting {
        Waiting::Change(sender)
    }
}

/// Sending an answer fails if the client has given up. The methods below ignore such failures.
impl Waiting {
    /// Reports that the entry was applied.
    fn answer(self, reply: Bytes) {
        let _gone = match self {
            Self::Command(sender) => sender.send(Ok(reply)).is_err(),
            Self::Change(sender) => sender.send(Ok(())).is_err(),
        };
    }

    fn fail(self, why: ProposeError) {
        let _gone = match self {
            Self::Command(sender) => sender.send(Err(why)).is_err(),
            Self::Change(sender) => sender.send(Err(why.into())).is_err(),
        };
    }
}

/// Each group can have `1 / ASSURED_PART` of the limit for waiting clients, even above this limit.
const ASSURED_PART: usize = 32;

/// The other unanswered proposals of a group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Others {
    pub(crate) count: usize,
    /// Whether the group must leave as many places free as it uses.
    pub(crate) leaves_room: bool,
}

/// The clients of this node that still wait for an answer.
#[derive(Debug)]
pub(crate) struct Waiters {
    node: NodeId,
    epoch: Epoch,
    counter: AtomicU64,
    /// No client with this sequence number or a higher one has given up.
    patient_from: AtomicU64,
    waiting_max: usize,
    waiting: Mutex<FxHashMap<u64, (GroupId, Waiting)>>,
}

/// The answer for which a client waits. Dropping this value ends the wait.
#[derive(Debug)]
pub(crate) struct PendingAnswer<T> {
    waiters: Arc<Waiters>,
    pub(crate) id: ProposalId,
    answer: oneshot::Receiver<T>,
}

impl Waiters {
    pub(crate) fn new(node: NodeId, epoch: Epoch, waiting_max: usize) -> Arc<Self> {
        let waiting = Mutex::default();
        Arc::new(Self {
            node,
            epoch,
            counter: AtomicU64::new(0),
            patient_from: AtomicU64::new(0),
            waiting_max,
            waiting,
        })
    }

    pub(crate) fn next_id(&self) -> ProposalId {
        ProposalId::new(self.node, self.epoch, self.counter.fetch_add(1, Ordering::Relaxed))
    }

    /// Registers a client that waits for an answer from a group. The number of waiting clients is
    /// limited. Returns `None` if the group has no room for this client.
    pub(crate) fn wait<T: Outcome>(
        self: &Arc<Self>,
        group: GroupId,
        others: Others,
    ) -> Option<PendingAnswer<T>> {
        let id = self.next_id();
        let (sender, answer) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let left_free = if others.leaves_room { others.count } else { 0 };
        if waiting.len() + left_free >= self.waiting_max
            && others.count >= self.waiting_max / ASSURED_PART
        {
            return None;
        }
        waiting.insert(id.sequence, (group, T::waiting(sender)));
        drop(waiting);
        Some(PendingAnswer { waiters: Arc::clone(self), id, answer })
    }

    /// Whether this node has created `id` since its last start. The clients of this node wait only
    /// for such ids.
    pub(crate) fn is_ours(&self, id: ProposalId) -> bool {
        id.node == self.node && id.epoch() == self.epoch
    }

    /// Whether a client of this node may still wait for `id`. Usually takes no lock.
    pub(crate) fn awaits(&self, id: ProposalId) -> bool {
        self.is_ours(id)
            && (id.sequence >= self.patient_from.load(Ordering::Relaxed)
                || self.waiting.lock().contains_key(&id.sequence))
    }

    /// Sends all replies. Takes the lock only once.
    pub(crate) fn answer(&self, replies: &mut Vec<(ProposalId, Bytes)>) {
        if replies.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        let found: Vec<_> = replies
            .drain(..)
            .filter_map(|(id, reply)| Some((waiting.remove(&id.sequence)?.1, reply)))
            .collect();
        drop(waiting);
        for (waiting, reply) in found {
            waiting.answer(reply);
        }
    }

    pub(crate) fn fail(&self, id: ProposalId, why: ProposeError) {
        if let Some(waiting) = self.take(id) {
            waiting.fail(why);
        }
    }

    /// Reports that a membership change was refused.
    pub(crate) fn refuse(&self, id: ProposalId, why: ReconfigureError) {
        if let Some(Waiting::Change(sender)) = self.take(id) {
            let _ = sender.send(Err(why));
        }
    }

    fn take(&self, id: ProposalId) -> Option<Waiting> {
        if !self.is_ours(id) {
            return None;
        }
        self.waiting.lock().remove(&id.sequence).map(|(_, waiting)| waiting)
    }

    pub(crate) fn fail_all(&self, why: ProposeError) {
        for (_, (_, waiting)) in self.waiting.lock().drain() {
            waiting.fail(why);
        }
    }

    /// Reports a failure to all clients that wait for an answer from a group.
    pub(crate) fn fail_group(&self, group: GroupId, why: ProposeError) {
        for (_, (_, waiting)) in self.waiting.lock().extract_if(|_, (of, _)| *of == group) {
            waiting.fail(why);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.lock().len()
    }
}

impl<T> PendingAnswer<T> {
    pub(crate) fn is_answered(&self) -> bool {
        !self.answer.is_empty()
    }

    /// Waits for the result. Returns `None` if the shell has stopped.
    pub(crate) async fn answer(mut self) -> Option<T> {
        (&mut self.answer).await.ok()
    }
}

impl<T> Drop for PendingAnswer<T> {
    fn drop(&mut self) {
        // If no answer was sent, the client is still in the map.
        if matches!(self.answer.try_recv(), Err(oneshot::error::TryRecvError::Empty)) {
            self.waiters.waiting.lock().remove(&self.id.sequence);
            self.waiters.patient_from.fetch_max(self.id.sequence + 1, Ordering::Relaxed);
        }
    }
}
