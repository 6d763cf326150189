//! Serves the requests of clients on a node with one store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
};

use conclave_consensus::{Ballot, GroupId, NodeId, ProposalId, ReplicaId, Slot};
use conclave_kv::{Reader, alarms::takes_space, command::identified};
use conclave_replica::HostInput;

use super::{
    Context, OneStore,
    events::{NodeEvent, Op},
    kv,
    quota::Enforcement,
    reading::Reading,
    serving::{Serving, ServingEvent},
    sessions::{SessionEvent, Sessions},
    watching::{WatchEvent, Watching},
};
use crate::{
    check::{SnapshotTurns, Violation},
    clock::SimTime,
    cluster,
    history::{Answer, Ending},
};

pub(super) type Node = cluster::Node<OneStore>;
pub(super) type Life = cluster::Life<OneStore>;

/// The only consensus group of the cluster.
pub(super) const GROUP: GroupId = GroupId(1);

/// A summary of a node's state: its applied slot, its revision, and a hash of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) node: u64,
    pub(crate) applied: Slot,
    pub(crate) revision: i64,
    pub(crate) hash: u64,
}

/// What a node keeps after a crash, in addition to its disks.
pub(crate) struct Identity {
    /// The time at which the node last installed a snapshot.
    pub(super) installed_at: SimTime,
    /// The replica on this node. `None` if the node is *spare*, which means that it has no replica.
    pub(super) replica: Option<ReplicaId>,
    /// The id of the newest replica that this node has had. Its next replica gets a higher id.
    pub(super) hosted: ReplicaId,
    /// Whether the replica is one of the group's first members.
    pub(super) founder: bool,
    /// Number of times that the node went to sleep as the leader of an idle group. A sleeping
    /// leader sends no heartbeats.
    pub(super) naps: Arc<AtomicU64>,
}

impl Identity {
    pub(super) fn new(id: u64, founder: bool) -> Self {
        let (replica, naps) = (founder.then_some(ReplicaId(id)), Arc::default());
        Self { installed_at: 0, replica, hosted: replica.unwrap_or_default(), founder, naps }
    }
}

/// What a process keeps to serve its clients.
pub(crate) struct Service {
    pub(super) ballot: Ballot,
    pub(super) leads: bool,
    /// Whether the node leads and has committed an entry of its own term.
    pub(super) serves: bool,
    pub(super) reader: Reader,
    pub(super) served: SnapshotTurns,
    /// Clients that wait until their proposal is applied.
    pub(super) waits: BTreeMap<ProposalId, Op>,
    /// Membership changes that were requested from this node and have no outcome yet.
    pub(super) changes: BTreeSet<ProposalId>,
    pub(super) watching: Watching,
    pub(super) serving: Option<Serving>,
    /// Enforces the quota while this node leads.
    pub(super) quota: Option<Enforcement>,
    pub(super) reading: Reading,
}

impl Node {
    /// The replica on this node, or the default id if the node is spare.
    pub(super) fn replica(&self) -> ReplicaId {
        self.identity.replica.unwrap_or_default()
    }

    pub(super) fn leads(&self) -> Option<Ballot> {
        self.life.as_ref().filter(|life| life.service.leads).map(|life| life.service.ballot)
    }

    /// Handles an event, or defers it until the end of a pause.
    pub(super) fn happen(
        &mut self,
        context: &mut Context,
        life: u64,
        event: NodeEvent,
    ) -> Result<(), Violation> {
        if self.paused_until > context.now && self.life.is_some() {
            return self.run(context, 0, move |node, context| node.happen(context, life, event));
        }
        let alive = self.life.as_ref().map(|life| life.number);
        if alive.is_none() || (life != 0 && alive != Some(life)) {
            match (&event, alive) {
                (NodeEvent::Request { op }, None) => context.reply(*op, Ending::Refused { at: 0 }),
                (NodeEvent::Watch(WatchEvent::Ask { watcher, connection, .. }), None) => {
                    context.tell_watcher(*watcher, *connection, None);
                }
                (NodeEvent::Serving(ServingEvent::Renew { session, lease, sent }), None) => {
                    let (lease, sent) = (*lease, *sent);
                    context.tell_session(
                        *session,
                        SessionEvent::Renewed { lease, sent, outcome: None },
                    );
                }
                _ => {}
            }
            return Ok(());
        }
        match event {
            NodeEvent::Request { op } => self.request(context, op),
            NodeEvent::Watch(event) => self.watch(context, event),
            NodeEvent::Serving(event) => self.serve(context, event),
            NodeEvent::Quota { ballot } => self.enforce_quota(context, ballot),
        }
    }

    fn request(&mut self, context: &mut Context, op: Op) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(operation) = context.run.history.get(op) else { return Ok(()) };
        match kv::encode(&operation.action) {
            Some(payload) if !life.room.admits(|| takes_space(&payload)) => {
                context.reply(op, Ending::Refused { at: 0 });
                Ok(())
            }
            Some(payload) => {
                let payload = match Sessions::request_of(context, op) {
                    Some(id) => identified(&payload, id),
                    None => payload,
                };
                let id = life.next_proposal(self.member);
                life.service.waits.insert(id, op);
                context.run.history.name(op, id);
                let batch = vec![conclave_consensus::Proposal { id, payload }];
                self.input(context, HostInput::Propose { group: GROUP, batch })
            }
            None => self.begin_read(context, op),
        }
    }

    /// Requests a leadership transfer to `target` if this node leads.
    pub(super) fn hand_over(
        &mut self,
        context: &mut Context,
        target: u64,
    ) -> Result<(), Violation> {
        let Some(life) = self.life.as_mut().filter(|life| life.service.leads) else {
            return Ok(());
        };
        if self.paused_until > context.now {
            return Ok(());
        }
        let id = life.next_proposal(self.member);
        self.input(context, HostInput::Transfer { group: GROUP, id, to: NodeId(target) })
    }

    /// The state of the node, or `None` if it is down.
    pub(super) fn state(&self) -> Option<State> {
        let life = self.life.as_ref()?;
        let revision = life.service.reader.revision();
        let hash = life.service.reader.hash_kv(revision).map_or(0, |hash| u64::from(hash.hash));
        Some(State {
            node: self.id,
            applied: life.groups[&GROUP].applier.applied(),
            revision,
            hash,
        })
    }

    /// Whether the node has a valid reason for not completing a write that began at the time
    /// `asked`. There are two valid reasons:
    ///
    /// * The node has installed a snapshot since `asked`.
    /// * The node has not applied the slot `chosen` yet. `chosen` is the last slot that any node
    ///   had applied at the time `asked`.
    pub(super) fn lacked(&self, asked: SimTime, chosen: Slot) -> bool {
        self.identity.installed_at >= asked
            || self.life.as_ref().is_some_and(|life| life.groups[&GROUP].applier.applied() < chosen)
    }

    /// Describes the state of the node as readable text.
    pub(super) fn describe(&self) -> String {
        let Some(life) = &self.life else { return format!("node {} is down", self.id) };
        format!(
            "node {}: applied {}, log {:?} syncs {:?}, apply {:?} in {:?} delayed {:?}, catch-up \
             {:?} busy {}, checkpoint {}, waits {}, {:?}, host due {:?} at \
             {:?}, {:?}",
            self.id,
            life.groups[&GROUP].applier.applied(),
            life.logs,
            life.syncing,
            life.groups[&GROUP].applies,
            life.pool,
            life.groups[&GROUP].delayed,
            life.catchups,
            life.catchup_busy,
            life.groups[&GROUP].checkpoint.is_some(),
            life.service.waits.len(),
            life.service.reading,
            life.host.next_deadline(),
            life.tick_at,
            life.host.status(GROUP),
        )
    }

    /// Reads the keys `from..to` from this node's state at a revision, where 0 means the newest
    /// revision.
    pub(super) fn read(&self, from: u32, to: u32, revision: i64) -> Result<Answer, Violation> {
        let broken = |what: String| Violation::new("read", format!("node {}: {what}", self.id));
        let Some(life) = &self.life else { return Err(broken("is down".to_owned())) };
        kv::read(&life.service.reader, from, to, revision).map_err(broken)
    }
}
