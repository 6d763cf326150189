//! Finds a member of a group that answers and knows a leader, and notices when it falls silent.
//!
//! A *probe* asks a node whether it serves the group, and who leads. A probe has no effect, so a
//! client can send it to all members at once, and can repeat it.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{
    CallError, serve,
    wire::{Kind, Reply, Request},
};
use crate::{Handle, shell::calls::Purpose};

/// The time between the probes of a search. A search also waits this long for the leader's answer
/// before it takes a follower.
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// A member that has answered within this time gets a request without a new probe.
const FRESH_FOR: Duration = Duration::from_millis(500);
/// A member that answers no probe for this long counts as dead.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// A follower must forward each command. After this time, the client looks for the leader again.
const FOLLOWER_FOR: Duration = Duration::from_secs(2);
/// After this node's replica has failed a request, the client prefers other members for this long.
const AVOID_OWN_FOR: Duration = Duration::from_secs(30);
/// A client ignores further members in the answer to a probe.
const LEARNED_MAX: usize = 64;

/// A node in one of its runs. After a restart, the node has forgotten the open requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Contact {
    pub(super) node: NodeId,
    epoch: u64,
}

/// The member that gets the requests.
#[derive(Clone, Copy, Debug)]
struct Chosen {
    contact: Contact,
    is_leader: bool,
    chosen_at: Instant,
    heard_at: Instant,
}

impl Chosen {
    fn is_usable(&self) -> bool {
        let is_fresh = self.heard_at.elapsed() < FRESH_FOR;
        is_fresh && (self.is_leader || self.chosen_at.elapsed() < FOLLOWER_FOR)
    }
}

/// What a client knows about the members of its group.
#[derive(Debug)]
pub(super) struct Members {
    handle: Handle,
    group: GroupId,
    /// The nodes that the program has named.
    given: BTreeSet<NodeId>,
    /// The members according to the last node that knew a leader.
    learned: Mutex<BTreeSet<NodeId>>,
    chosen: Mutex<Option<Chosen>>,
    /// When this node's replica last failed a request, for example because it is catching up.
    own_failed_at: Mutex<Option<Instant>>,
    /// One call searches, and the other calls wait for its result.
    searching: tokio::sync::Mutex<()>,
}

impl Members {
    pub(super) fn new(handle: Handle, group: GroupId, given: BTreeSet<NodeId>) -> Self {
        Self {
            handle,
            group,
            given,
            learned: Mutex::default(),
            chosen: Mutex::default(),
            own_failed_at: Mutex::default(),
            searching: tokio::sync::Mutex::default(),
        }
    }

    /// Waits for a member that can take a request. The caller limits the time.
    pub(super) async fn find(&self) -> Result<Contact, CallError> {
        if let Some(contact) = self.known()? {
            return Ok(contact);
        }
        let _searching = self.searching.lock().await;
        let mut rounds = interval(PROBE_EVERY);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut probes = FuturesUnordered::new();
        let mut follower = None;
        let begun = Instant::now();
        loop {
            if let Some(contact) = self.known()? {
                return Ok(contact);
            }
            tokio::select! {
                biased;
                Some(answer) = probes.next() => {
                    let Some((contact, Reply { leader: Some(leader), members, .. })) = answer else {
                        continue;
                    };
                    let contact: Contact = contact;
                    let members = Vec::into_iter(members).take(LEARNED_MAX);
                    *self.learned.lock() = members.map(NodeId).collect();
                    if contact.node == NodeId(leader) {
                        return Ok(self.choose(contact, true));
                    }
                    follower = Some(contact);
                }
                _ = rounds.tick() => {
                    if let Some(contact) = follower {
                        return Ok(self.choose(contact, false));
                    }
                    let mut nodes = &self.given | &*self.learned.lock();
                    nodes.remove(&self.handle.shared.node);
                    // No other member can take the request, so the own replica is the only chance.
                    if nodes.is_empty() || begun.elapsed() >= FRESH_FOR {
                        *self.own_failed_at.lock() = None;
                    }
                    probes.extend(nodes.into_iter().map(|node| self.probe(node)));
                }
            }
        }
    }

    /// The member that can take a request without a search.
    fn known(&self) -> Result<Option<Contact>, CallError> {
        let shared = &self.handle.shared;
        if shared.is_closed() {
            return Err(CallError::Stopped);
        }
        let avoids_own = self.own_failed_at.lock().is_some_and(|at| at.elapsed() < AVOID_OWN_FOR);
        if !avoids_own && serve::leader(shared, self.group).is_some() {
            return Ok(Some(Contact { node: shared.node, epoch: shared.calls.epoch.0 }));
        }
        Ok(self.chosen.lock().filter(Chosen::is_usable).map(|chosen| chosen.contact))
    }

    fn choose(&self, contact: Contact, is_leader: bool) -> Contact {
        let now = Instant::now();
        *self.chosen.lock() = Some(Chosen { contact, is_leader, chosen_at: now, heard_at: now });
        contact
    }

    /// Lets the next request search again, unless another member was chosen meanwhile.
    pub(super) fn forget(&self, contact: Contact) {
        self.chosen.lock().take_if(|chosen| chosen.contact == contact);
    }

    /// If the member is this node, lets the next requests go to other members.
    pub(super) fn avoid_if_own(&self, contact: Contact) {
        if contact.node == self.handle.shared.node {
            *self.own_failed_at.lock() = Some(Instant::now());
        }
    }

    /// Returns when the member has fallen silent or has restarted.
    pub(super) async fn lost(&self, contact: Contact) {
        let mut probes = FuturesUnordered::new();
        let mut heard_at = Instant::now();
        while heard_at.elapsed() < SILENCE_MAX {
            tokio::select! {
                biased;
                Some(answer) = probes.next() => match answer {
                    Some((answering, _)) if answering == contact => heard_at = Instant::now(),
                    Some(_) => return,
                    None => {}
                },
                () = sleep(FRESH_FOR) => probes.push(self.probe(contact.node)),
            }
        }
    }

    async fn probe(&self, node: NodeId) -> Option<(Contact, Reply)> {
        let probe = Request::new(self.group, Kind::Probe, Bytes::new(), SILENCE_MAX);
        let reply = timeout(SILENCE_MAX, self.ask(node, &probe)).await.ok()??;
        Some((Contact { node, epoch: reply.epoch }, reply))
    }

    /// Sends a request to another node, and waits for the reply. Returns `None` if the request was
    /// not sent, because too many are open.
    pub(super) async fn ask(&self, node: NodeId, request: &Request) -> Option<Reply> {
        let shared = &self.handle.shared;
        let purpose = if request.kind() == Kind::Probe { Purpose::Probe } else { Purpose::Group };
        let body = request.encode_to_vec().into();
        let send = |packets: &mut _| shared.transport().send(node, packets);
        let answer = shared.calls.ask_by(purpose, Some(self.group), node, body, send).await?;
        let reply = Reply::decode(answer).unwrap_or_default();
        self.hear(Contact { node, epoch: reply.epoch }, reply.leader.map(NodeId));
        Some(reply)
    }

    fn hear(&self, contact: Contact, leader: Option<NodeId>) {
        let mut chosen = self.chosen.lock();
        let Some(known) = chosen.take_if(|known| known.contact.node == contact.node) else {
            return;
        };
        if let Some(leader) = leader {
            let is_leader = leader == contact.node;
            *chosen = Some(Chosen { contact, is_leader, heard_at: Instant::now(), ..known });
        }
    }
}
