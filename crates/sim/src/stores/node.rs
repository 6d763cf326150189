//! Simulates one node with many groups. [`Node`] is the part that survives a crash. [`Life`] is the
//! running process, which a crash ends.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use conclave_across::InTransactions;
use conclave_catalog::{CATALOG, CatalogObserver, Steward};
use conclave_consensus::{Ballot, Epoch, GroupId, NodeId, ProposalId, ReadId, ReplicaId, Time};
use conclave_kv::StoreObserver;
use conclave_replica::{
    Applier, ApplyWork, BootError, Host, HostConfig, HostEffect, HostInput, LogBatch, ProposeError,
    Room, SnapshotTransfers, begin_epoch,
};
use conclave_storage::{Job, LogError, MemoryEngine, Preparation, Wal, WalOptions};
use conclave_transport::Lane;

use super::{
    across::{Across, Keeping, LeaseNews},
    context::{Context, Event, NodeEvent, Proposed, Ready, Task},
    keeper::Keeper,
    members::Member,
    operators::Request,
};
use crate::{
    check::Violation,
    clock::{MS, NodeClock, SECOND, SimTime},
    disk::SimDisk,
    rng::Rng,
};

const CLUSTER: u64 = 0xc0c1_a5e5;
/// Maximum time for which a leader collects commands to propose them as one batch. Only about half
/// of the simulated nodes use this batching.
const GATHER_FOR: Duration = Duration::from_millis(5);

/// A node: its disks, its clock, and its process if it runs.
#[derive(Debug)]
pub(super) struct Node {
    /// The number of the machine, which is also its address in the simulated network.
    pub(super) machine: u64,
    /// The member whose data directory is on the disk.
    pub(super) member: Member,
    /// Whether the node holds one of the catalog's initial replicas.
    pub(super) is_founder: bool,
    /// The version of the member list that the node knows.
    pub(super) known: usize,
    pub(super) clock: NodeClock,
    pub(super) disk: SimDisk,
    pub(super) engine: MemoryEngine,
    pub(super) paused_until: SimTime,
    /// The events that arrived while the node was paused.
    deferred: Vec<(u64, NodeEvent)>,
    /// The number of boots.
    pub(super) lives: u64,
    pub(super) life: Option<Life>,
    pub(super) rng: Rng,
    /// Whether the machine has lost its disk and has not yet returned with a new one.
    pub(super) is_lost: bool,
}

/// A running process. A crash drops this value completely.
#[derive(Debug)]
pub(super) struct Life {
    pub(super) number: u64,
    epoch: Epoch,
    proposals: u64,
    pub(super) barriers: u64,
    /// The number of replicas that have started in this process.
    pub(super) starts: u64,
    pub(super) host: Host,
    pub(super) log: Wal,
    pub(super) logs: LogBatch,
    /// The log operations that become durable when the current sync finishes.
    pub(super) syncing: Option<LogBatch>,
    /// The free space of the log's disk.
    pub(super) room: Room,
    /// Whether the event [`NodeEvent::LogAgain`] is scheduled.
    pub(super) looks_again: bool,
    pub(super) groups: BTreeMap<GroupId, Running>,
    pub(super) apply_busy: bool,
    pub(super) catchups: VecDeque<HostEffect>,
    pub(super) catchup_busy: bool,
    pub(super) transfers: SnapshotTransfers,
    /// The time at which the node next checks whether it must send a piece of a snapshot.
    pub(super) serve_at: SimTime,
    /// The time of the scheduled tick.
    pub(super) tick_at: SimTime,
    pub(super) waits: BTreeMap<ProposalId, Proposed>,
    pub(super) reads: BTreeMap<ReadId, (GroupId, Task)>,
    pub(super) ready: Vec<Ready>,
    pub(super) steward: Steward,
    pub(super) changes: Arc<Changes>,
    /// The groups for which the node is carrying out an action of the `steward`.
    pub(super) busy: BTreeSet<GroupId>,
    /// The facts that this node has learned as the catalog's leader.
    pub(super) keeper: Option<Keeper>,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) across: Across,
}

/// A replica that has started in this process.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) start: u64,
    pub(super) replica: ReplicaId,
    pub(super) applier: Applier,
    pub(super) applies: VecDeque<ApplyWork>,
    pub(super) checkpoint: Option<Box<dyn Job>>,
    pub(super) reader: Reader,
    /// Whether this replica leads and can serve requests.
    pub(super) serving: bool,
    /// The ballot in which this replica leads, and the time at which it became the leader.
    pub(super) leads: Option<(Ballot, Time)>,
    /// The version in the last *seal* that this replica has applied. A seal is a log entry that
    /// tells the store whether it is deleted. A seal carries the catalog version in which the
    /// store's catalog entry last changed.
    pub(super) seal: u64,
    /// Whether this replica is released: the other replicas no longer need it. See
    /// `replica::shell::apply`.
    pub(super) is_released: bool,
    /// Whether the replica has stopped because it was removed from its group.
    pub(super) has_ended: bool,
    pub(super) lease_news: Arc<LeaseNews>,
    /// Ends the expired leases while this replica leads.
    pub(super) keeping: Option<Keeping>,
}

/// Reads the state of a group.
#[derive(Clone, Debug)]
pub(super) enum Reader {
    Catalog(conclave_catalog::Reader),
    Store(conclave_kv::Reader),
}

/// Collects the groups that the node must check: it may have to start or destroy their replicas.
/// Mirrors `Changes` in `node::stores`.
#[derive(Debug, Default)]
pub(super) struct Changes(Mutex<Pending>);

/// The groups that have changed.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) groups: BTreeSet<GroupId>,
    pub(super) is_all: bool,
}

impl Changes {
    pub(super) fn add(&self, groups: &[GroupId]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).groups.extend(groups);
    }

    pub(super) fn add_all(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_all = true;
    }

    pub(super) fn take(&self) -> Pending {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn is_empty(&self) -> bool {
        let pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pending.groups.is_empty() && !pending.is_all
    }
}

impl CatalogObserver for Changes {
    fn changed(&self, stores: &[GroupId]) {
        self.add(stores);
    }

    fn replaced(&self) {
        self.add_all();
    }

    fn checkpointed(&self) {
        self.add_all();
    }
}

/// Reports when a store was sealed or restored, and when it has an unfinished transaction.
#[derive(Debug)]
pub(super) struct Observer {
    pub(super) group: GroupId,
    pub(super) changes: Arc<Changes>,
    pub(super) pending: Arc<InTransactions>,
}

impl StoreObserver for Observer {
    fn nodes_changed(&self) {}

    fn stores_changed(&self) {
        self.changes.add(&[self.group]);
    }

    fn transactions_pending(&self) {
        self.pending.add(self.group);
    }
}

impl Node {
    pub(super) fn new(member: Member, rng: &mut Rng) -> Self {
        Self {
            machine: member.node,
            member,
            is_founder: true,
            known: 0,
            clock: NodeClock::new(0, 0, 0),
            disk: SimDisk::new(rng.fork()),
            engine: MemoryEngine::new(),
            paused_until: 0,
            deferred: Vec::new(),
            lives: 0,
            life: None,
            rng: rng.fork(),
            is_lost: false,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        NodeId(self.member.node)
    }

    /// Starts the process from the content of the disks.
    pub(super) fn boot(&mut self, context: &mut Context) -> Result<(), Violation> {
        self.lives += 1;
        let drift = context.options.faults.drift_ppm;
        let drift = self.rng.below(2 * drift + 1) as i64 - drift as i64;
        self.clock = NodeClock::new(context.now, self.rng.below(1000 * SECOND), drift);
        context.trace.note(context.now, self.machine, "boot", self.lives, self.member.node);
        match self.start(context) {
            Ok(life) => self.life = Some(life),
            Err(BootError::Log(LogError::Full)) if self.disk.is_limited() => {
                self.halt(context);
                return Ok(());
            }
            Err(BootError::Log(error)) => return self.log_failed(context, &error),
            Err(error) => return Err(self.violation("recovery", &error.to_string())),
        }
        for (mean, event) in [
            (20 * MS, NodeEvent::OpenCatalog),
            (250 * MS, NodeEvent::Lead),
            (500 * MS, NodeEvent::Keep(true)),
            (100 * MS, NodeEvent::Learn),
        ] {
            context.later(self.machine, self.lives, mean, event);
        }
        if context.has_transactions {
            self.keep_leases(context)?;
            self.start_tasks(context)?;
        }
        self.drain(context)
    }

    fn open_log(&self, context: &Context) -> Result<Wal, LogError> {
        let options = WalOptions {
            log_id: self.member.incarnation,
            segment_bytes: context.options.node.segment_bytes,
            preparation: Preparation::Inline,
            ..WalOptions::default()
        };
        Wal::open(self.disk.mount(), options)
    }

    /// Whether the log of this stopped node refuses to open because it is damaged.
    pub(super) fn finds_damage(&self, context: &Context) -> bool {
        let opened = self.open_log(context).map(drop);
        self.disk.exit();
        // If the header is damaged, the log can look like the log of another node.
        matches!(opened, Err(LogError::Damaged { .. } | LogError::Foreign { .. }))
    }

    fn start(&mut self, context: &Context) -> Result<Life, BootError> {
        let (options, log) = (&context.options, self.open_log(context)?);
        let epoch = begin_epoch(&log, CLUSTER, self.id())?;
        let mut config = HostConfig::of(self.id(), epoch);
        if let Some(sleep) = options.sleep {
            (config.alive_every, config.alive_for) = (Some(sleep.alive_every), sleep.alive_for);
        }
        if (self.machine + self.lives).is_multiple_of(2) {
            // A real node batches commands only while many groups are busy. The simulator has few
            // groups, so it sets the minimum number of busy groups to 0.
            (config.gather_for, config.gather_groups_min) = (GATHER_FOR, 0);
        }
        Ok(Life {
            number: self.lives,
            epoch,
            proposals: 0,
            barriers: 0,
            starts: 0,
            host: Host::new(config),
            log,
            logs: LogBatch::default(),
            syncing: None,
            room: Room::Enough,
            looks_again: false,
            groups: BTreeMap::new(),
            apply_busy: false,
            catchups: VecDeque::new(),
            catchup_busy: false,
            transfers: SnapshotTransfers::new(options.node.serve_bytes_per_second)
                .with_piece_bytes(options.node.piece_bytes),
            serve_at: SimTime::MAX,
            tick_at: SimTime::MAX,
            waits: BTreeMap::new(),
            reads: BTreeMap::new(),
            ready: Vec::new(),
            steward: Steward::new(conclave_catalog::Place {
                node: self.member.node,
                incarnation: self.member.incarnation,
            }),
            changes: Arc::default(),
            busy: BTreeSet::new(),
            keeper: None,
            requests: BTreeMap::new(),
            across: Across::default(),
        })
    }

    /// Handles an event, or defers it until the end of a pause.
    pub(super) fn happen(
        &mut self,
        context: &mut Context,
        life: u64,
        event: NodeEvent,
    ) -> Result<(), Violation> {
        let Some(alive) = self.life.as_ref().map(|life| life.number) else { return Ok(()) };
        if life != 0 && alive != life {
            return Ok(());
        }
        if self.paused_until > context.now {
            self.deferred.push((alive, event));
            return Ok(());
        }
        match event {
            NodeEvent::Tick => self.tick(context),
            NodeEvent::Deliver { from, to, packets } if to == self.id() => {
                context.trace.note(
                    context.now,
                    self.machine,
                    "deliver",
                    from.0,
                    packets.len() as u64,
                );
                self.input(context, HostInput::Packets { from, packets })
            }
            // Ignore these packets. They are addressed to the previous member on this machine,
            // which lost its disk.
            NodeEvent::Deliver { .. } => Ok(()),
            NodeEvent::LogDone => self.log_done(context),
            NodeEvent::LogAgain => self.log_again(context),
            NodeEvent::Apply => self.apply(context),
            NodeEvent::CatchUp => self.catch_up(context),
            NodeEvent::ServePieces => self.serve_pieces(context),
            NodeEvent::CheckpointDone { group, start } => {
                self.checkpoint_done(context, group, start)
            }
            NodeEvent::OpenCatalog => self.open_catalog(context),
            NodeEvent::Tend => self.tend(context),
            NodeEvent::Released(group) => self.end_if_removed(context, group),
            NodeEvent::Look(group) => {
                self.change(&[group]);
                self.tend(context)
            }
            NodeEvent::Act(group, action) => self.act(context, group, action),
            NodeEvent::Lead => self.lead_stores(context),
            NodeEvent::Probe(store, until) => self.probe(context, store, until),
            NodeEvent::Step(store) => self.step(context, store),
            NodeEvent::Keep(is_new) => self.keep_catalog(context, is_new),
            NodeEvent::Learn => {
                self.learn(context);
                Ok(())
            }
            NodeEvent::Done(proposed, outcome) => self.done(context, proposed, outcome),
            NodeEvent::GiveUp(id) => {
                let proposed = self.life.as_mut().and_then(|life| life.waits.remove(&id));
                let unknown = Err(ProposeError::Unknown);
                proposed.map_or(Ok(()), |proposed| self.done(context, proposed, unknown))
            }
            NodeEvent::Propose(proposed) => self.propose(context, proposed),
            NodeEvent::Barrier(group, task) => self.barrier(context, group, task),
            NodeEvent::Confirmed(task) => self.confirmed(context, task),
            NodeEvent::Write(name) => self.write(context, name),
            NodeEvent::Ask(wish) => self.ask(context, wish),
            NodeEvent::TrySeal(request) => self.try_seal(context, request),
            NodeEvent::AreYouAlive(node, asker) if node == self.id() => {
                let (to, answer) = ((asker.machine, asker.life), || NodeEvent::Alive(node));
                context.send(self.machine, to, Lane::Consensus, true, answer);
                Ok(())
            }
            NodeEvent::AreYouAlive(..) => Ok(()),
            NodeEvent::Alive(node) => {
                if let Some(keeper) = self.life.as_mut().and_then(|life| life.keeper.as_mut()) {
                    keeper.answered(node.0, context.now);
                }
                Ok(())
            }
            NodeEvent::Question(group, seal, asker) => self.answer(context, group, seal, asker),
            NodeEvent::Sealed(request, is_busy) => self.sealed(context, request, is_busy),
            NodeEvent::Across(event) => self.happen_across(context, event),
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

    /// Handles an error of the log. If the power failed during the operation, the node crashes.
    /// After a failed sync, the node stops.
    pub(super) fn log_failed(
        &mut self,
        context: &mut Context,
        error: &LogError,
    ) -> Result<(), Violation> {
        match error {
            _ if self.disk.is_dead() => self.crash(context),
            LogError::Io { .. } if self.disk.has_failed_sync() => {
                context.counters.failed_syncs += 1;
                self.halt(context);
            }
            _ => return Err(self.violation("recovery", &error.to_string())),
        }
        Ok(())
    }

    /// Cuts the power. The process ends, and the disk loses some of its unsynced writes.
    /// The simulator first repairs falsely confirmed writes, because the groups might not survive
    /// the loss of this disk now.
    pub(super) fn crash(&mut self, context: &mut Context) {
        self.disk.forget_lies();
        self.cut_power(context);
    }

    /// Like [`crash`](Self::crash), but falsely confirmed writes damage the log.
    pub(super) fn cut_power(&mut self, context: &mut Context) {
        if self.life.is_none() && !self.disk.is_dead() {
            return;
        }
        context.counters.crashes += u64::from(self.life.is_some());
        self.end_life();
        self.disk.power_cut();
        context.trace.note(context.now, self.machine, "power cut", 0, 0);
        self.restart_later(context);
    }

    /// Ends the process. All its writes survive, even unsynced ones.
    pub(super) fn kill(&mut self, context: &mut Context) {
        if self.life.is_some() {
            context.counters.crashes += 1;
            self.halt(context);
        }
    }

    fn halt(&mut self, context: &mut Context) {
        self.end_life();
        self.disk.exit();
        context.trace.note(context.now, self.machine, "kill", 0, 0);
        self.restart_later(context);
    }

    pub(super) fn end_life(&mut self) {
        self.life = None;
        self.engine.crash();
        self.deferred.clear();
    }

    /// Schedules the restart of the node. Sometimes the node stays down for so long that stores are
    /// created and removed in the meantime.
    fn restart_later(&mut self, context: &mut Context) {
        let is_long = !context.healed && self.rng.chance(100_000);
        let down_max = if is_long { 15 * SECOND } else { context.options.faults.down_max.max(1) };
        let at = context.now + 5 * MS + self.rng.below(down_max);
        context.queue.push(at, Event::Restart { machine: self.machine, life: self.lives });
    }

    pub(super) fn violation(&self, invariant: &'static str, what: &str) -> Violation {
        Violation::new(invariant, format!("node {:x}: {what}", self.member.node))
    }

    /// This node's copy of the catalog. `None` if the node's replica of the catalog is not running.
    pub(super) fn catalog(&self) -> Option<conclave_catalog::Reader> {
        match &self.life.as_ref()?.groups.get(&CATALOG)?.reader {
            Reader::Catalog(reader) => Some(reader.clone()),
            Reader::Store(_) => None,
        }
    }

    /// Marks `groups` for a check: this node may have to start or destroy their replicas.
    pub(super) fn change(&self, groups: &[GroupId]) {
        if let Some(life) = &self.life {
            life.changes.add(groups);
        }
    }
}

impl Life {
    pub(super) fn next_proposal(&mut self, node: NodeId) -> ProposalId {
        self.proposals += 1;
        ProposalId::new(node, self.epoch, self.proposals)
    }
}

impl Running {
    /// Returns the reader of the store's state. `None` if this is a replica of the catalog.
    pub(super) fn store(&self) -> Option<&conclave_kv::Reader> {
        match &self.reader {
            Reader::Catalog(_) => None,
            Reader::Store(reader) => Some(reader),
        }
    }
}
