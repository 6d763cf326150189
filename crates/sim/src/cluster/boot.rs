//! Starts a node's process from the content of its disks.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use conclave_consensus::{
    Boot, Consensus, Epoch, GroupId, Membership, ReplicaId, SnapshotMeta, Time,
};
use conclave_replica::{
    Applier, BootError, CheckpointPolicy, Host, HostConfig, LogBatch, Room, SnapshotTransfers,
    begin_epoch, boot_group,
};
use conclave_storage::{
    LogError, LogStore, MemoryEngine, Preparation, StateEngine, StateError, StateMachine,
    StateStore, Wal, WalOptions,
};

use super::{Context, Life, Node, Running, Scenario, pool::Pool, tasks::Tasks};
use crate::{
    check::Violation,
    clock::{NodeClock, SECOND, SimTime},
};

const CLUSTER: u64 = 0xc0c1_a5e5;

/// The reason why a process or a replica cannot start.
#[derive(Debug)]
pub(crate) enum StartError {
    Log(LogError),
    Check(Violation),
    Other(String),
}

impl From<LogError> for StartError {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

impl From<BootError> for StartError {
    fn from(error: BootError) -> Self {
        match error {
            BootError::Log(error) => Self::Log(error),
            other => Self::Other(other.to_string()),
        }
    }
}

impl From<StateError> for StartError {
    fn from(error: StateError) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<conclave_kv::OpenError> for StartError {
    fn from(error: conclave_kv::OpenError) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<Violation> for StartError {
    fn from(violation: Violation) -> Self {
        Self::Check(violation)
    }
}

/// The data of a replica on the disks.
pub(crate) struct Opened {
    pub(crate) store: Arc<dyn StateStore>,
    /// Describes the state from which the replica starts.
    pub(crate) meta: SnapshotMeta,
    pub(crate) boot: Boot,
}

impl Opened {
    /// `initial` is the group's first membership, or empty if the replica was added later.
    pub(crate) fn new(
        log: &Wal,
        engine: &MemoryEngine,
        (group, replica): (GroupId, ReplicaId),
        initial: &Membership,
        now: Time,
        seed: u64,
    ) -> Result<Self, StartError> {
        let generation = log.state(group).reset.map_or(0, |reset| reset.generation);
        let store = engine.store(group, generation)?;
        let last = store.checkpoint().map(|last| SnapshotMeta { generation, ..last.meta });
        let boot = boot_group(log, group, replica, last, initial, now, seed)?;
        Ok(Self { store, meta: SnapshotMeta { generation, ..boot.state.clone() }, boot })
    }
}

impl<S: Scenario> Node<S> {
    /// Starts the process from the content of the disks.
    pub(crate) fn boot(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        self.lives += 1;
        context.wire.boots(self.id);
        let drift = context.options.faults.drift_ppm;
        let drift = match (context.options.lease_drift_ppm, self.rng.below(2 * drift + 1)) {
            // Leader leases are most at risk when clocks have the maximum drift. So if leaders use
            // leases, every clock has the maximum drift, in a random direction.
            (Some(_), draw) => {
                if draw & 1 == 0 {
                    drift as i64
                } else {
                    -(drift as i64)
                }
            }
            (None, draw) => draw as i64 - drift as i64,
        };
        self.clock = NodeClock::new(context.now, self.rng.below(1000 * SECOND), drift);
        context.trace.note(context.now, self.id, "boot", self.lives, 0);
        match self.start(context) {
            Ok(life) => self.life = Some(life),
            Err(_) if self.disk.is_dead() => {
                context.counters.disk_crashes += 1;
                self.crash(context);
                return Ok(());
            }
            Err(StartError::Log(error)) => return self.log_failed(context, &error),
            Err(error) => return Err(self.start_failed(error)),
        }
        self.drain(context)
    }

    pub(crate) fn start_failed(&self, error: StartError) -> Violation {
        match error {
            StartError::Check(violation) => violation,
            StartError::Log(error) => self.violation("recovery", error),
            StartError::Other(why) => self.violation("recovery", format!("cannot start: {why}")),
        }
    }

    pub(crate) fn open_log(&self, context: &Context<S>) -> Result<Wal, LogError> {
        let options = WalOptions {
            log_id: self.directory,
            segment_bytes: context.options.node.segment_bytes,
            preparation: Preparation::Inline,
            ..WalOptions::default()
        };
        Wal::open(self.disk.mount(), options)
    }

    fn start(&mut self, context: &mut Context<S>) -> Result<Life<S>, StartError> {
        let log = self.open_log(context)?;
        let Epoch(epoch) = begin_epoch(&log, CLUSTER, self.member)?;
        let mut config = HostConfig::of(self.member, Epoch(self.former_lives + epoch));
        if let Some(sleep) = context.options.sleep {
            (config.alive_every, config.alive_for) = (Some(sleep.alive_every), sleep.alive_for);
        }
        S::start(self, context, log, config)
    }

    /// A process without replicas. `service` gets the tasks of the process.
    pub(crate) fn new_life(
        &self,
        context: &Context<S>,
        log: Wal,
        config: HostConfig,
        service: impl FnOnce(&mut Tasks<S>) -> S::Service,
    ) -> Life<S> {
        let (options, mut tasks) =
            (&context.options.node, Tasks::new(self.clock.read(context.now)));
        Life {
            number: self.lives,
            epoch: config.epoch,
            proposals: 0,
            barriers: 0,
            host: Host::new(config),
            log,
            tick_at: SimTime::MAX,
            logs: LogBatch::default(),
            syncing: None,
            log_room: Room::default(),
            looks_again: false,
            room: Room::default(),
            pool: Pool::default(),
            effects: VecDeque::new(),
            catchups: VecDeque::new(),
            catchup_busy: false,
            transfers: SnapshotTransfers::new(options.serve_bytes_per_second)
                .with_piece_bytes(options.piece_bytes),
            serve_at: SimTime::MAX,
            resumed: 0,
            begun_anew: 0,
            untold: BTreeMap::new(),
            starts: 0,
            groups: BTreeMap::new(),
            service: service(&mut tasks),
            tasks,
        }
    }
}

impl<S: Scenario> Context<S> {
    /// The applier for a replica on `node` whose state is described by `meta`.
    pub(crate) fn applier(
        &self,
        node: u64,
        machine: Box<dyn StateMachine>,
        meta: &SnapshotMeta,
    ) -> Applier {
        let policy = CheckpointPolicy {
            pending_bytes: self.options.node.checkpoint_bytes,
            entries: self.options.node.checkpoint_entries,
            first_percent: (30 * node).min(100) as u8,
        };
        Applier::new(machine, meta.clone(), policy)
    }
}

impl<S: Scenario> Life<S> {
    pub(crate) fn add_replica(
        &mut self,
        (group, replica): (GroupId, ReplicaId),
        core: Box<dyn Consensus>,
        generation: u64,
        applier: Applier,
        state: S::Replica,
    ) {
        self.host.add_group(group, core, generation);
        self.starts += 1;
        let running = Running {
            start: self.starts,
            replica,
            applier,
            applies: VecDeque::new(),
            delayed: None,
            checkpoint: None,
            has_ended: false,
            state,
        };
        self.groups.insert(group, running);
    }
}
