//! Exchanges the [identities of logs](crate::known_logs) with other nodes, over any transport.
//!
//! 1. A node puts a *greeting* before all packets to another node, until that node confirms it. A
//!    lane keeps the order, so the receiver judges the log before it counts a vote.
//! 2. The receiver confirms a greeting only after it has stored the identity durably.
//! 3. After a refusal, the receiver drops the sender's packets, and the sender halts.
//! 4. A node also greets the members to which it sends nothing else. Two followers must know each
//!    other before their leader fails.
//!
//! A greeting, its confirmation and its refusal all carry the identity of the node that greets.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    hash::{BuildHasher as _, RandomState},
    mem,
    time::Duration,
};

use conclave_consensus::{Consensus, Membership, NodeId, Status};
use conclave_storage::{HOST_GROUP, LogError, LogStore};
use conclave_transport::{Packet, Topic};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use super::{
    log::{Departure, LogJob},
    shared::Shared,
};
use crate::{
    Fatal, HostRecord,
    known_logs::{KnownLogs, LogIdentity, Verdict},
};

/// Pause before a node repeats the greetings that are not confirmed.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Greetings {
    host: HostRecord,
    state: Mutex<State>,
    has_work: Notify,
}

#[derive(Debug, Default)]
struct State {
    own: LogIdentity,
    known: KnownLogs,
    is_unsaved: bool,
    /// The other nodes that have shared a group with this node since its start.
    members: BTreeSet<NodeId>,
    /// The nodes that have confirmed `own`.
    confirmed: BTreeSet<NodeId>,
    refused: BTreeSet<NodeId>,
    /// The accepted greetings that this node has not confirmed yet.
    accepted: BTreeMap<NodeId, LogIdentity>,
}

impl Greetings {
    /// Reads the identity of the log, or creates it. `None` if the program does not use
    /// [`begin_epoch`](crate::begin_epoch), so that the log has no record of the node.
    pub(super) fn open(log: &dyn LogStore) -> Result<Option<Self>, LogError> {
        let meta = log.state(HOST_GROUP).meta;
        let Ok(host @ HostRecord { epoch: 1.., .. }) = HostRecord::decode(meta.clone()) else {
            return Ok(None);
        };
        let mut known = KnownLogs::decode(meta).unwrap_or_default();
        if known.own.is_none() {
            let has_voted = |group| group != HOST_GROUP && !log.state(group).meta.is_empty();
            let is_used = host.epoch > 1 && log.groups().into_iter().any(has_voted);
            known.own = Some(LogIdentity {
                node: host.node,
                id: RandomState::new().hash_one(host.node),
                adopted_in: if is_used { host.epoch } else { 0 },
                replicas: Vec::new(),
            });
            log.append(&[(HOST_GROUP, known.write_with(&host))])?;
            log.sync()?;
        }
        let state = State { own: known.own.clone().unwrap_or_default(), known, ..State::default() };
        Ok(Some(Self { host, state: Mutex::new(state), has_work: Notify::new() }))
    }

    /// Announces a replica of this node. Call this before the replica runs.
    pub(super) fn add_replica(&self, core: &dyn Consensus) {
        let Status { replica, config, .. } = core.status();
        self.add_members(&config);
        let mut state = self.state.lock();
        if state.own.add(replica) {
            state.confirmed.clear();
            self.has_work.notify_one();
        }
    }

    pub(super) fn add_members(&self, membership: &Membership) {
        let mut state = self.state.lock();
        for node in membership.nodes.values().filter(|node| node.0 != self.host.node) {
            if state.members.insert(*node) {
                self.has_work.notify_one();
            }
        }
    }

    /// Puts a greeting before the packets, unless their receiver has confirmed it.
    pub(super) fn precede(&self, to: NodeId, packets: &mut Vec<Packet>) {
        let state = self.state.lock();
        if !state.confirmed.contains(&to) {
            packets.insert(0, message(Topic::Greeting, &state.own));
        }
    }

    /// Handles and removes the messages of this module. Removes all packets of a refused node.
    pub(super) fn receive(&self, shared: &Shared, from: NodeId, packets: &mut Vec<Packet>) {
        let mut refusal = None;
        let mut must_halt = false;
        let mut state = self.state.lock();
        packets.retain(|packet| {
            let Packet::Notice {
                topic:
                    topic @ (Topic::Greeting | Topic::GreetingConfirmed | Topic::GreetingRefused),
                body,
            } = packet
            else {
                return !state.refused.contains(&from);
            };
            let Ok(log) = LogIdentity::decode(body.clone()) else { return false };
            match topic {
                Topic::Greeting if state.accepts(from, &log) => self.has_work.notify_one(),
                Topic::Greeting => refusal = Some(message(Topic::GreetingRefused, &log)),
                Topic::GreetingConfirmed if log == state.own => _ = state.confirmed.insert(from),
                Topic::GreetingRefused => must_halt |= log.id == state.own.id,
                _ => {}
            }
            false
        });
        drop(state);
        if let Some(refusal) = refusal {
            shared.transport().send(from, &mut vec![refusal]);
        }
        if must_halt {
            shared.halt(Fatal::LogReplaced);
        }
    }

    /// Stores the accepted greetings, and then confirms them.
    async fn confirm(&self, shared: &Shared) {
        let (accepted, ops) = {
            let mut state = self.state.lock();
            let ops = mem::take(&mut state.is_unsaved).then(|| state.known.write_with(&self.host));
            (mem::take(&mut state.accepted), ops)
        };
        if let Some(ops) = ops {
            let (answer, stored) = oneshot::channel();
            shared.logs.push(LogJob::Depart(Departure::Append { group: HOST_GROUP, ops, answer }));
            if stored.await.is_err() {
                // The shell is stopping.
                return pending().await;
            }
        }
        for (to, log) in accepted {
            shared.transport().send(to, &mut vec![message(Topic::GreetingConfirmed, &log)]);
        }
    }
}

impl State {
    fn accepts(&mut self, from: NodeId, log: &LogIdentity) -> bool {
        match self.known.meet(log) {
            Verdict::Refused => {
                if self.refused.insert(from) {
                    tracing::error!(node = %from, "a node is refused: {}", Fatal::LogReplaced);
                }
                return false;
            }
            Verdict::New => {
                self.is_unsaved = true;
                // A new log does not know this node.
                self.confirmed.remove(&from);
            }
            Verdict::Known => {}
        }
        self.refused.remove(&from);
        self.accepted.insert(from, log.clone());
        true
    }
}

/// Greets and confirms until the caller drops the future.
pub(super) async fn run(shared: &Shared) {
    let Some(greetings) = shared.greetings.get() else { return pending().await };
    loop {
        greetings.confirm(shared).await;
        let unconfirmed = {
            let state = greetings.state.lock();
            &state.members - &state.confirmed
        };
        for to in unconfirmed {
            shared.send(to, &mut Vec::new());
        }
        let _ = timeout(REPEAT_AFTER, greetings.has_work.notified()).await;
    }
}

fn message(topic: Topic, log: &LogIdentity) -> Packet {
    Packet::Notice { topic, body: log.encode_to_vec().into() }
}
