//! Sends requests from this node's services to other nodes, and answers requests from other nodes.
//! The requests use the same transport as the consensus groups.

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_transport::{Packet, Transport};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::host::NOTE;

/// Answers requests from other nodes. The transport's tasks call [`answer`](Self::answer), so this
/// method must not block. If an answer needs more than data in memory, send the answer later from
/// another thread or task.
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
    /// unanswered requests.
    _open: Arc<()>,
}

impl Responder {
    /// Sends the answer.
    pub fn send(self, body: Bytes) {
        self.transport.send(self.to, &mut vec![Packet::Response { id: self.id, body }]);
    }
}

/// Maximum number of requests from other nodes that this node processes at the same time. Further
/// requests get no answer.
const QUESTIONS_MAX: usize = 1_024;

/// Maximum number of this node's requests that can wait for an answer.
const CALLS_MAX: usize = 1_024;

#[derive(Debug)]
pub(crate) struct Calls {
    counter: AtomicU64,
    waiting: Mutex<HashMap<u64, (NodeId, oneshot::Sender<Bytes>)>>,
    answerer: Option<Arc<dyn Answerer>>,
    /// Each [`Responder`] has a clone of this value, so that the unanswered requests can be
    /// counted.
    open: Arc<()>,
}

impl Calls {
    pub(crate) fn new(answerer: Option<Arc<dyn Answerer>>) -> Self {
        Self {
            counter: AtomicU64::new(NOTE + 1),
            waiting: Mutex::new(HashMap::new()),
            answerer,
            open: Arc::new(()),
        }
    }

    /// Sends a request and returns the receiver of its answer. Returns `None` if too many of this
    /// node's requests wait for an answer.
    pub(crate) fn ask(
        &self,
        to: NodeId,
        body: Bytes,
        transport: &dyn Transport,
    ) -> Option<oneshot::Receiver<Bytes>> {
        let (sender, receiver) = oneshot::channel();
        let id = self.counter.fetch_add(1, Ordering::Relaxed);
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, (_, sender)| !sender.is_closed());
        if waiting.len() >= CALLS_MAX {
            return None;
        }
        waiting.insert(id, (to, sender));
        drop(waiting);
        transport.send(to, &mut vec![Packet::Request { id, body }]);
        Some(receiver)
    }

    /// Handles the requests and responses of services, and removes them from `packets`. The
    /// remaining packets are for the host. A response with the id [`NOTE`] also remains, because it
    /// is a message between hosts.
    pub(crate) fn receive(
        &self,
        from: NodeId,
        packets: &mut Vec<Packet>,
        transport: &Arc<dyn Transport>,
    ) {
        let of_calls = |packet: &Packet| match packet {
            Packet::Request { .. } => true,
            Packet::Response { id, .. } => *id != NOTE,
            _ => false,
        };
        if !packets.iter().any(of_calls) {
            return;
        }
        packets.retain(|packet| match packet {
            Packet::Response { id: NOTE, .. } => true,
            Packet::Request { id, body } => {
                if let Some(answerer) = &self.answerer
                    && Arc::strong_count(&self.open) <= QUESTIONS_MAX
                {
                    let (transport, open) = (Arc::clone(transport), Arc::clone(&self.open));
                    answerer.answer(
                        from,
                        body.clone(),
                        Responder { to: from, id: *id, transport, _open: open },
                    );
                }
                false
            }
            Packet::Response { id, body } => {
                let mut waiting = self.waiting.lock();
                if waiting.get(id).is_some_and(|(asked, _)| *asked == from)
                    && let Some((_, sender)) = waiting.remove(id)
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
