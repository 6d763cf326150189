//! Sends requests from this node's services to other nodes, and answers requests from other nodes.
//! The requests use the same transport as the consensus groups.

use std::{
    collections::HashMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::{Epoch, GroupId, NodeId};
use conclave_transport::{Packet, Transport};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{group_client, shared::Shared};

/// Answers requests from other nodes. The transport waits for [`answer`](Self::answer), so this
/// method must not block. If an answer needs more than data in memory, send the answer later from
/// another thread or task.
///
/// With each transport, `answer` runs in the context of the runtime that
/// [`Prepared::start`](super::Prepared::start) has got, so it can call `tokio::spawn`. If it panics,
/// the node logs an error and continues, and the request gets no answer.
pub trait Answerer: Send + Sync + fmt::Debug {
    /// Answers a request, immediately or later from any thread or task. The service defines the
    /// encoding of requests and answers. An invalid request must get an empty answer.
    fn answer(&self, from: NodeId, question: Bytes, respond: Responder);
}

/// Sends the answer to a request. If the responder is dropped, the other node gets no answer, and
/// its request times out.
#[derive(Debug)]
pub struct Responder {
    to: NodeId,
    id: u64,
    transport: Arc<dyn Transport>,
    /// Each `Responder` holds a clone of this `Arc`, so its reference count shows the number of
    /// unanswered requests. `None` for a request above the limit.
    _open: Option<Arc<()>>,
}

impl Responder {
    /// Sends the answer.
    pub fn send(self, body: Bytes) {
        self.transport.send(self.to, &mut vec![Packet::Response { id: self.id, body }]);
    }
}

/// Maximum number of requests from other nodes that this node processes for one group at the same
/// time. Further requests get no answer.
const QUESTIONS_MAX: usize = 1_024;
/// The bits of a request's id from this position on hold the low bits of its group's id. They are
/// zero for a request without a group.
const GROUP_SHIFT: u32 = 44;
/// This bit of a request's id is set if the shell itself answers, and not the [`Answerer`].
const FOR_SHELL: u64 = 1 << 43;
/// The bits between this position and [`FOR_SHELL`] hold the low bits of the node's epoch. Without
/// them, a restarted node could take a late answer to its earlier run for the answer to a new
/// request.
const EPOCH_SHIFT: u32 = 32;

/// The number of places for this node's unanswered requests. A group must leave as many places free
/// as it uses.
const CALLS_MAX: usize = 2_048;
/// A group can have this many unanswered requests, even if no place is free.
const CALLS_ASSURED: usize = 16;

/// What a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The other node's [`Answerer`] gets the request.
    Answerer,
    /// A client of a group proposes or reads.
    Group,
    /// A client of a group asks whether a member is alive. The limit of open requests does not
    /// apply, because a client with many open requests would then take the member for dead.
    Probe,
}

#[derive(Debug, Default)]
struct Waiting {
    calls: HashMap<u64, (NodeId, oneshot::Sender<Bytes>)>,
    /// The number of calls of each group that has any. The node's own calls have no group.
    counts: HashMap<Option<GroupId>, usize>,
}

/// Frees the place of a request when it is dropped.
struct Call<'a> {
    waiting: &'a Mutex<Waiting>,
    group: Option<GroupId>,
    id: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Waiting { calls, counts } = &mut *self.waiting.lock();
        calls.remove(&self.id);
        if let Some(count @ 2..) = counts.remove(&self.group) {
            counts.insert(self.group, count - 1);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Calls {
    pub(super) epoch: Epoch,
    counter: AtomicU32,
    waiting: Mutex<Waiting>,
    answerer: Option<Arc<dyn Answerer>>,
    /// Each [`Responder`] has a clone of its group's value, which counts the unanswered requests.
    open: Mutex<HashMap<u64, Arc<()>>>,
}

impl Calls {
    pub(crate) fn new(epoch: Epoch, answerer: Option<Arc<dyn Answerer>>) -> Self {
        Self {
            epoch,
            counter: AtomicU32::default(),
            waiting: Mutex::default(),
            answerer,
            open: Mutex::default(),
        }
    }

    /// Sends a request and waits for its answer. Returns `None` if too many requests of the group
    /// wait for an answer.
    pub(crate) async fn ask(
        &self,
        group: Option<GroupId>,
        to: NodeId,
        body: Bytes,
        transport: &dyn Transport,
    ) -> Option<Bytes> {
        // With `send`, the request overtakes the entries that wait for the lane.
        self.ask_by(Purpose::Answerer, group, to, body, |packets| transport.send(to, packets)).await
    }

    /// Like [`ask`](Self::ask), but the caller sends the request.
    pub(super) async fn ask_by(
        &self,
        purpose: Purpose,
        group: Option<GroupId>,
        to: NodeId,
        body: Bytes,
        send: impl FnOnce(&mut Vec<Packet>),
    ) -> Option<Bytes> {
        let (sender, answer) = oneshot::channel();
        let service = if purpose == Purpose::Answerer { 0 } else { FOR_SHELL };
        let epoch = (self.epoch.0 << EPOCH_SHIFT) % FOR_SHELL;
        let prefix = group.map_or(0, |group| group.0 << GROUP_SHIFT) | service | epoch;
        let next_id = || prefix | u64::from(self.counter.fetch_add(1, Ordering::Relaxed));
        let mut id = next_id();
        {
            let Waiting { calls, counts } = &mut *self.waiting.lock();
            let own = counts.entry(group).or_default();
            let is_full = *own >= CALLS_ASSURED && calls.len() + *own >= CALLS_MAX;
            if is_full && purpose != Purpose::Probe {
                return None;
            }
            *own += 1;
            // The counter wraps, and a very old request can still be open.
            while calls.contains_key(&id) {
                id = next_id();
            }
            calls.insert(id, (to, sender));
        }
        let _call = Call { waiting: &self.waiting, group, id };
        send(&mut vec![Packet::Request { id, body }]);
        answer.await.ok()
    }

    fn admit(&self, group: u64) -> Option<Arc<()>> {
        let mut open = self.open.lock();
        if !open.contains_key(&group) {
            open.retain(|_, count| Arc::strong_count(count) > 1);
        }
        let count = open.entry(group).or_default();
        (Arc::strong_count(count) <= QUESTIONS_MAX).then(|| Arc::clone(count))
    }

    /// Handles the requests and responses of services, and removes them from `packets`. The
    /// remaining packets are for the host.
    pub(super) fn receive(
        &self,
        shared: &Arc<Shared>,
        from: NodeId,
        packets: &mut Vec<Packet>,
        transport: &Arc<dyn Transport>,
    ) {
        packets.retain(|packet| match packet {
            Packet::Request { id, body } => {
                let open = self.admit(id >> GROUP_SHIFT);
                let has_room = open.is_some();
                let transport = Arc::clone(transport);
                let respond = Responder { to: from, id: *id, transport, _open: open };
                let _runtime = shared.runtime.get().map(tokio::runtime::Handle::enter);
                if id & FOR_SHELL != 0 {
                    group_client::answer(shared, body.clone(), has_room, respond);
                } else if has_room && let Some(answerer) = &self.answerer {
                    let answer = AssertUnwindSafe(|| answerer.answer(from, body.clone(), respond));
                    if catch_unwind(answer).is_err() {
                        tracing::error!(%from, "the answerer panicked: a request gets no answer");
                    }
                }
                false
            }
            Packet::Response { id, body } => {
                let mut waiting = self.waiting.lock();
                if waiting.calls.get(id).is_some_and(|(asked, _)| *asked == from)
                    && let Some((_, sender)) = waiting.calls.remove(id)
                {
                    // Sending fails if the caller has given up.
                    let _ = sender.send(body.clone());
                }
                false
            }
            _ => true,
        });
    }
}
