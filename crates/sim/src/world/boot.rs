//! Starts a node's process from the content of its disks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use conclave_consensus::{Ballot, Epoch, NodeId, SnapshotMeta};
use conclave_kv::{Machine, Options as KvOptions};
use conclave_replica::{
    Applier, BootError, CheckpointPolicy, Freshness, Host, HostConfig, LogBatch, Room,
    SnapshotTransfers, begin_epoch, boot_group,
};
use conclave_storage::{LogError, LogStore, Preparation, StateEngine, Wal, WalOptions};

use super::{
    Context, initial,
    lease::LeaseReads,
    node::{GROUP, Life, Node},
    serving::{Observer, Serving},
    watching::Watching,
};
use crate::{
    check::{SnapshotTurns, Violation},
    clock::{NodeClock, SECOND, SimTime},
};

const CLUSTER: u64 = 0xc0c1_a5e5;
/// A store usually writes a value twice: to the key's history and to the index. Once the number of
/// keys reaches this limit, the store writes the value of a new key only once. In most runs, the
/// store grows past the limit, so these runs test both cases.
const STORED_ONCE_FROM_KEYS: u64 = 8;

/// The reason why a process cannot start.
#[derive(Debug)]
enum StartError {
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

fn other(error: impl std::fmt::Display) -> StartError {
    StartError::Other(error.to_string())
}

impl Node {
    /// Starts the process from the content of the disks.
    pub(super) fn boot(&mut self, context: &mut Context) -> Result<(), Violation> {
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
        let state = match self.start(context) {
            Ok((life, state)) => {
                self.life = Some(life);
                state
            }
            Err(_) if self.disk.is_dead() => {
                context.counters.disk_crashes += 1;
                self.crash(context);
                return Ok(());
            }
            Err(StartError::Log(error)) => return self.log_failed(context, &error),
            Err(StartError::Check(violation)) => return Err(violation),
            Err(StartError::Other(why)) => {
                return Err(Violation::new(
                    "recovery",
                    format!("node {} cannot start: {why}", self.id),
                ));
            }
        };
        self.check_boot(context, &state)?;
        self.drain(context)
    }

    /// Creates the process. Also returns the metadata of the state that the process starts from.
    fn start(&mut self, context: &mut Context) -> Result<(Life, SnapshotMeta), StartError> {
        let options = &context.options;
        let wal = WalOptions {
            log_id: self.id,
            segment_bytes: options.node.segment_bytes,
            preparation: Preparation::Inline,
            ..WalOptions::default()
        };
        let log = Wal::open(self.disk.mount(), wal)?;
        let Epoch(epoch) = begin_epoch(&log, CLUSTER, NodeId(self.id))?;
        let epoch = Epoch(self.former_lives + epoch);
        let reset = log.state(GROUP).reset;
        let generation = reset.as_ref().map_or(0, |meta| meta.generation);
        let observer = Arc::new(Observer::default());
        let kv = KvOptions {
            value_cache_bytes: options.node.value_cache_bytes,
            lease_observer: options.sessions.as_ref().map(|_| observer.clone() as _),
            key_observer: options.sessions.as_ref().map(|_| observer.clone() as _),
            ..KvOptions::default()
        };
        let store = self.engine.store(GROUP, generation).map_err(other)?;
        let state =
            store.checkpoint().map(|checkpoint| SnapshotMeta { generation, ..checkpoint.meta });
        let (mut machine, reader) = Machine::open(Arc::clone(&store), kv).map_err(other)?;
        machine.store_once_from(STORED_ONCE_FROM_KEYS);
        let now = self.clock.read(context.now);
        // A replica that was added to the group later receives the membership from the leader.
        let initial = if self.founder { initial(options) } else { SnapshotMeta::default() };
        let seed = self.rng.bits();
        let boot =
            boot_group(&log, GROUP, self.replica(), state.clone(), &initial.config, now, seed)?;
        let state = state.unwrap_or(initial);
        let first = state.slot.next();
        let checks = &mut context.checks;
        checks
            .logs
            .reboot(NodeId(self.id), first, Some(state.ballot), &boot.entries)
            .map_err(StartError::Check)?;
        checks.durable.booted(self.replica(), first, &boot.entries).map_err(StartError::Check)?;
        checks.membership.booted(self.id, state.slot, &state.config, &boot.entries);
        let core = context.engine.boot(boot, options).map_err(other)?;
        let core = LeaseReads::new(core, Arc::clone(&self.naps));
        let mut config = HostConfig::of(NodeId(self.id), epoch);
        if let Some(sleep) = options.sleep {
            (config.alive_every, config.alive_for) = (Some(sleep.alive_every), sleep.alive_for);
        }
        let mut host = Host::new(config);
        host.add_group(GROUP, Box::new(core), state.generation);
        let policy = CheckpointPolicy {
            pending_bytes: options.node.checkpoint_bytes,
            entries: options.node.checkpoint_entries,
            first_percent: (30 * self.id).min(100) as u8,
        };
        let serve_bytes_per_second = options.node.serve_bytes_per_second;
        let life = Life {
            number: self.lives,
            epoch,
            proposals: 0,
            barriers: 0,
            host,
            ballot: Ballot::default(),
            leads: false,
            serves: false,
            log,
            applier: Applier::new(Box::new(machine), state.clone(), policy),
            watching: Watching::new(options.watch.hub, &reader),
            serving: options
                .sessions
                .as_ref()
                .map(|sessions| Serving::new(sessions, options.timing.election, observer)),
            quota: None,
            reader,
            tick_at: SimTime::MAX,
            logs: LogBatch::default(),
            syncing: None,
            log_room: Room::default(),
            looks_again: false,
            room: Room::default(),
            applies: VecDeque::new(),
            apply_busy: false,
            delayed: None,
            untold: None,
            catchups: VecDeque::new(),
            catchup_busy: false,
            checkpoint: None,
            transfers: SnapshotTransfers::new(serve_bytes_per_second)
                .with_piece_bytes(options.node.piece_bytes),
            serve_at: SimTime::MAX,
            served: SnapshotTurns::new(serve_bytes_per_second),
            resumed: 0,
            begun_anew: 0,
            waits: BTreeMap::new(),
            barrier_of: BTreeMap::new(),
            freshness: Freshness::default(),
            ready: Vec::new(),
            changes: BTreeSet::new(),
        };
        Ok((life, state))
    }

    /// Checks the state that the new process has loaded from the node's disks.
    fn check_boot(&mut self, context: &mut Context, state: &SnapshotMeta) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        context.checks.machines.restored(NodeId(self.id), state.slot, state.ballot)?;
        context.checks.monotony.booted(self.id, life.reader.revision())?;
        life.check_alarms(context, self.id)?;
        context.checks.membership.restored(self.id, state.slot, &state.config)?;
        if let Some(status) = life.host.status(GROUP) {
            life.ballot = status.ballot;
        }
        Ok(())
    }
}
