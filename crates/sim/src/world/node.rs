//! Simulates one node. [`Node`] is the part that survives a crash. [`Life`] is the running process,
//! which a crash ends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicU64},
};

use conclave_consensus::{
    Ballot, Epoch, GroupId, NodeId, ProposalId, ReadId, ReplicaId, Slot, Time,
};
use conclave_kv::{Reader, alarms::takes_space, command::identified};
use conclave_replica::{
    Applier, ApplyWork, Freshness, Host, HostEffect, HostInput, LogBatch, Room, SnapshotTransfers,
};
use conclave_storage::{Job, MemoryEngine, Wal};
use conclave_transport::Packet;

use super::{
    Context, kv,
    queue::{NodeEvent, Op},
    quota::Enforcement,
    reading::Awaited,
    serving::{Serving, ServingEvent},
    sessions::{SessionEvent, Sessions},
    watching::{WatchEvent, Watching},
};
use crate::{
    check::{SnapshotTurns, Violation},
    clock::{NodeClock, SimTime},
    disk::SimDisk,
    engine::Engine,
    history::{Answer, Ending},
    rng::Rng,
};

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

/// A node: its disks, its clock, and its process if it runs.
#[derive(Debug)]
pub(crate) struct Node {
    pub(super) id: u64,
    pub(super) clock: NodeClock,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    pub(super) paused_until: SimTime,
    /// The time at which the node last installed a snapshot.
    pub(super) installed_at: SimTime,
    /// The events that arrived while the node was paused.
    pub(super) deferred: Vec<(u64, NodeEvent)>,
    /// The number of boots.
    pub(super) lives: u64,
    pub(super) life: Option<Life>,
    pub(super) rng: Rng,
    /// Whether the node's disks are full.
    pub(super) full: bool,
    /// Whether the syncs of the node's log hang.
    pub(super) hangs: bool,
    /// Whether the data on the node's disks is lost or damaged. Such a node does not start until
    /// its replica is replaced.
    pub(super) broken: bool,
    /// The replica on this node. `None` if the node is *spare*, which means that it has no replica.
    pub(super) replica: Option<ReplicaId>,
    /// The id of the newest replica that this node has had. Its next replica gets a higher id.
    pub(super) hosted: ReplicaId,
    /// Whether the replica is one of the group's first members.
    pub(super) founder: bool,
    /// The number of boots before the last wipe of the node. A wipe resets the boot counter in the
    /// log to 1. The simulator adds `former_lives` to that counter, so that each boot has a unique
    /// epoch.
    pub(super) former_lives: u64,
    /// Number of times that the node went to sleep as the leader of an idle group. A sleeping
    /// leader sends no heartbeats.
    pub(super) naps: Arc<AtomicU64>,
}

/// A running process. A crash drops this value completely.
#[derive(Debug)]
pub(super) struct Life {
    pub(super) number: u64,
    pub(super) epoch: Epoch,
    pub(super) proposals: u64,
    pub(super) barriers: u64,
    pub(super) host: Host,
    pub(super) ballot: Ballot,
    pub(super) leads: bool,
    /// Whether the node leads and has committed an entry of its own term.
    pub(super) serves: bool,
    pub(super) log: Wal,
    pub(super) applier: Applier,
    pub(super) reader: Reader,
    /// The time of the scheduled tick.
    pub(super) tick_at: SimTime,
    /// Operations that wait for the log thread.
    pub(super) logs: LogBatch,
    /// The log operations that become durable when the current sync finishes.
    pub(super) syncing: Option<LogBatch>,
    /// Whether the log's disk has enough room.
    pub(super) log_room: Room,
    /// Whether the log thread has scheduled another check of the disk's free space.
    pub(super) looks_again: bool,
    /// Whether the disks have enough free space, as last reported to the node's `Host`.
    pub(super) room: Room,
    pub(super) applies: VecDeque<ApplyWork>,
    pub(super) apply_busy: bool,
    /// The work that the apply thread continues when its current delay ends.
    pub(super) delayed: Option<ApplyWork>,
    /// The newest applied slot, if it has not been reported to the node's `Host` yet. The report is
    /// not urgent, because nothing in the host waits for the slot. So the host gets the report
    /// together with its next input.
    pub(super) untold: Option<Slot>,
    /// Effects for the catch-up thread.
    pub(super) catchups: VecDeque<HostEffect>,
    pub(super) catchup_busy: bool,
    pub(super) checkpoint: Option<Box<dyn Job>>,
    pub(super) transfers: SnapshotTransfers,
    /// The time at which the node next checks whether it must send a piece of a snapshot.
    pub(super) serve_at: SimTime,
    pub(super) served: SnapshotTurns,
    /// The number of resumed snapshot fetches that the run's counters already include.
    pub(super) resumed: u64,
    /// The number of restarted snapshot fetches that the run's counters already include.
    pub(super) begun_anew: u64,
    /// Clients that wait until their proposal is applied.
    pub(super) waits: BTreeMap<ProposalId, Op>,
    /// Clients that wait until their read is confirmed. Each entry includes the time at which the
    /// node requested the read barrier.
    pub(super) barrier_of: BTreeMap<ReadId, (Time, Op)>,
    /// Reads that wait until the node's state is recent enough.
    pub(super) ready: Vec<(Awaited, Op)>,
    /// Tracks an upper bound for the age of the node's state.
    pub(super) freshness: Freshness,
    /// Membership changes that were requested from this node and have no outcome yet.
    pub(super) changes: BTreeSet<ProposalId>,
    pub(super) watching: Watching,
    pub(super) serving: Option<Serving>,
    /// Enforces the quota while this node leads.
    pub(super) quota: Option<Enforcement>,
}

impl Node {
    pub(super) fn new(id: u64, founder: bool, rng: &mut Rng) -> Self {
        let replica = founder.then_some(ReplicaId(id));
        Self {
            id,
            clock: NodeClock::new(0, 0, 0),
            disk: SimDisk::new(rng.fork()),
            engine: MemoryEngine::new(),
            paused_until: 0,
            installed_at: 0,
            deferred: Vec::new(),
            lives: 0,
            life: None,
            rng: rng.fork(),
            full: false,
            hangs: false,
            broken: false,
            replica,
            hosted: replica.unwrap_or_default(),
            founder,
            former_lives: 0,
            naps: Arc::default(),
        }
    }

    /// The replica on this node, or the default id if the node is spare.
    pub(super) fn replica(&self) -> ReplicaId {
        self.replica.unwrap_or_default()
    }

    /// Whether the node has a replica whose data is neither lost nor damaged.
    pub(super) fn is_sound(&self) -> bool {
        self.replica.is_some() && !self.broken
    }

    pub(super) fn is_up(&self) -> bool {
        self.life.is_some()
    }

    /// Whether the node may restart. `life` is the number of the process that has ended. False if a
    /// later process has already started, or if the node has no usable replica.
    pub(super) fn is_down(&self, life: u64) -> bool {
        self.life.is_none() && self.lives == life && self.is_sound()
    }

    pub(super) fn is_in_life(&self, number: u64) -> bool {
        self.life.as_ref().is_some_and(|life| life.number == number)
    }

    pub(super) fn leads(&self) -> Option<Ballot> {
        self.life.as_ref().filter(|life| life.leads).map(|life| life.ballot)
    }

    /// Handles an event, or defers it until the end of a pause.
    pub(super) fn happen(
        &mut self,
        context: &mut Context,
        life: u64,
        event: NodeEvent,
    ) -> Result<(), Violation> {
        if self.paused_until > context.now && self.life.is_some() {
            self.deferred.push((life, event));
            return Ok(());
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
            NodeEvent::Tick => {
                self.tick(context)?;
                // If a checkpoint is due, start it here, as a real node does. An idle group applies
                // no entries, so nothing else starts its checkpoints.
                self.start_checkpoint(context)
            }
            NodeEvent::Deliver { from, packets } => {
                context.trace.note(context.now, self.id, "deliver", from, packets.len() as u64);
                let engine = context.engine;
                let say = || {
                    packets
                        .iter()
                        .map(|packet| describe(engine, packet))
                        .collect::<Vec<_>>()
                        .join("; ")
                };
                context.trace.say(say);
                self.input(context, HostInput::Packets { from: NodeId(from), packets })
            }
            NodeEvent::LogDone => self.log_done(context),
            NodeEvent::LogAgain => self.log_again(context),
            NodeEvent::Apply => self.apply(context),
            NodeEvent::Delayed => self.apply_delayed(context),
            NodeEvent::CatchUp => self.catch_up(context),
            NodeEvent::ServePieces => self.serve_pieces(context),
            NodeEvent::CheckpointDone => self.checkpoint_done(context),
            NodeEvent::Request { op } => self.request(context, op),
            NodeEvent::Watch(event) => self.watch(context, event),
            NodeEvent::Serving(event) => self.serve(context, event),
            NodeEvent::Quota { ballot } => self.enforce_quota(context, ballot),
        }
    }

    /// Handles the events that arrived during a pause, unless the node is in another pause.
    pub(super) fn resume(&mut self, context: &mut Context) -> Result<(), Violation> {
        if self.paused_until > context.now {
            return Ok(());
        }
        for (life, event) in std::mem::take(&mut self.deferred) {
            self.happen(context, life, event)?;
        }
        Ok(())
    }

    fn request(&mut self, context: &mut Context, op: Op) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(operation) = context.history.get(op) else { return Ok(()) };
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
                let id = life.next_proposal(self.id);
                life.waits.insert(id, op);
                context.history.name(op, id);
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
        let Some(life) = self.life.as_mut().filter(|life| life.leads) else { return Ok(()) };
        if self.paused_until > context.now {
            return Ok(());
        }
        let id = life.next_proposal(self.id);
        self.input(context, HostInput::Transfer { group: GROUP, id, to: NodeId(target) })
    }

    /// The state of the node, or `None` if it is down.
    pub(super) fn state(&self) -> Option<State> {
        let life = self.life.as_ref()?;
        let revision = life.reader.revision();
        let hash = life.reader.hash_kv(revision).map_or(0, |hash| u64::from(hash.hash));
        Some(State { node: self.id, applied: life.applier.applied(), revision, hash })
    }

    /// Whether the node has a valid reason for not completing a write that began at the time
    /// `asked`. There are two valid reasons:
    ///
    /// * The node has installed a snapshot since `asked`.
    /// * The node has not applied the slot `chosen` yet. `chosen` is the last slot that any node
    ///   had applied at the time `asked`.
    pub(super) fn lacked(&self, asked: SimTime, chosen: Slot) -> bool {
        self.installed_at >= asked
            || self.life.as_ref().is_some_and(|life| life.applier.applied() < chosen)
    }

    /// Describes the state of the node as readable text.
    pub(super) fn describe(&self) -> String {
        let Some(life) = &self.life else { return format!("node {} is down", self.id) };
        format!(
            "node {}: applied {}, log {:?} syncs {:?}, apply {:?} busy {} delayed {:?}, catch-up \
             {:?} busy {}, checkpoint {}, waits {}, barriers {}, ready {:?}, host due {:?} at \
             {:?}, {:?}",
            self.id,
            life.applier.applied(),
            life.logs,
            life.syncing,
            life.applies,
            life.apply_busy,
            life.delayed,
            life.catchups,
            life.catchup_busy,
            life.checkpoint.is_some(),
            life.waits.len(),
            life.barrier_of.len(),
            life.ready,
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
        kv::read(&life.reader, from, to, revision).map_err(broken)
    }
}

/// Describes a packet as readable text.
fn describe(engine: Engine, packet: &Packet) -> String {
    match packet {
        Packet::Consensus { message, .. } => engine.describe(message),
        Packet::Forward { batch, .. } => format!("forward of {} proposals", batch.len()),
        Packet::SnapshotPiece { fetch, after, body, last, .. } => {
            format!("piece {} of fetch {fetch}, {} bytes, last {last}", after.pieces, body.len())
        }
        other => format!("{other:?}"),
    }
}

impl Life {
    pub(super) fn next_proposal(&mut self, node: u64) -> ProposalId {
        self.proposals += 1;
        ProposalId::new(NodeId(node), self.epoch, self.proposals)
    }
}
