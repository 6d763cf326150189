//! Simulates one node. [`Node`] is the part that survives a crash. [`Life`] is the running process,
//! which a crash ends.

use std::collections::{BTreeMap, VecDeque};

use conclave_consensus::{Epoch, GroupId, NodeId, ProposalId, ReadId, ReplicaId, Slot};
use conclave_replica::{Applier, ApplyWork, Host, HostEffect, LogBatch, Room, SnapshotTransfers};
use conclave_storage::{MemoryEngine, Wal};

use super::{Context, Job, Scenario, pool::Pool, tasks::Tasks};
use crate::{
    check::Violation,
    clock::{NodeClock, SimTime},
    disk::SimDisk,
    rng::Rng,
};

/// Maximum number of machines. A machine that has lost its disk can return as a new member. Its new
/// id is `old_id + MACHINES_MAX`.
pub(crate) const MACHINES_MAX: u64 = 16;

/// The machine on which a member runs.
pub(crate) fn machine_of(node: NodeId) -> u64 {
    node.0 % MACHINES_MAX
}

/// A node: its disks, its clock, and its process if it runs.
pub(crate) struct Node<S: Scenario> {
    /// The number of the machine, which is also its address in the simulated network.
    pub(crate) id: u64,
    /// The member whose data directory is on the disk.
    pub(crate) member: NodeId,
    /// The id of the data directory.
    pub(crate) directory: u64,
    pub(crate) identity: S::Identity,
    pub(crate) clock: NodeClock,
    pub(crate) disk: SimDisk,
    pub(crate) engine: MemoryEngine,
    pub(crate) paused_until: SimTime,
    /// The events that arrived while the node was paused.
    pub(crate) deferred: Vec<Box<dyn Job<S>>>,
    /// The number of boots.
    pub(crate) lives: u64,
    pub(crate) life: Option<Life<S>>,
    pub(crate) rng: Rng,
    /// Whether the node's disks are full.
    pub(crate) full: bool,
    /// Whether the syncs of the node's log hang.
    pub(crate) hangs: bool,
    /// Until this time, the syncs of the node's log are slow.
    pub(crate) slow_until: SimTime,
    /// Whether the data on the node's disks is lost or damaged. Such a node does not start until
    /// it is replaced.
    pub(crate) broken: bool,
    /// The number of boots before the last wipe of the node. A wipe resets the boot counter in the
    /// log to 1. The simulator adds `former_lives` to that counter, so that each boot has a unique
    /// epoch.
    pub(crate) former_lives: u64,
}

/// A running process. A crash drops this value completely.
pub(crate) struct Life<S: Scenario> {
    pub(crate) number: u64,
    pub(crate) epoch: Epoch,
    pub(crate) proposals: u64,
    pub(crate) barriers: u64,
    pub(crate) host: Host,
    /// The host's effects that are not executed yet. An effect can cause a new input, whose effects
    /// must not overtake these.
    pub(crate) effects: VecDeque<HostEffect>,
    pub(crate) log: Wal,
    /// The time of the scheduled tick.
    pub(crate) tick_at: SimTime,
    /// Operations that wait for the log thread.
    pub(crate) logs: LogBatch,
    /// The log operations that become durable when the current sync finishes.
    pub(crate) syncing: Option<LogBatch>,
    /// Whether the log's disk has enough room.
    pub(crate) log_room: Room,
    /// Whether the log thread has scheduled another check of the disk's free space.
    pub(crate) looks_again: bool,
    /// Whether the disks have enough free space, as last reported to the node's `Host`.
    pub(crate) room: Room,
    pub(crate) pool: Pool,
    /// Effects for the catch-up thread.
    pub(crate) catchups: VecDeque<HostEffect>,
    pub(crate) catchup_busy: bool,
    pub(crate) transfers: SnapshotTransfers,
    /// The time at which the node next checks whether it must send a piece of a snapshot.
    pub(crate) serve_at: SimTime,
    /// The number of resumed snapshot fetches that the run's counters already include.
    pub(crate) resumed: u64,
    /// The number of restarted snapshot fetches that the run's counters already include.
    pub(crate) begun_anew: u64,
    /// The newest applied slots that the host does not know yet. Nothing in the host waits for
    /// these slots, so the host gets them together with its next input.
    pub(crate) untold: BTreeMap<GroupId, Slot>,
    /// The number of replicas that have started in this process.
    pub(crate) starts: u64,
    pub(crate) groups: BTreeMap<GroupId, Running<S::Replica>>,
    pub(crate) tasks: Tasks<S>,
    pub(crate) service: S::Service,
}

/// A replica that has started in this process.
pub(crate) struct Running<R> {
    /// Distinguishes this replica from earlier replicas of its group in this process.
    pub(crate) start: u64,
    pub(crate) replica: ReplicaId,
    pub(crate) applier: Applier,
    pub(crate) applies: VecDeque<ApplyWork>,
    /// The work that the apply thread continues when its current delay ends.
    pub(crate) delayed: Option<ApplyWork>,
    pub(crate) checkpoint: Option<Box<dyn conclave_storage::Job>>,
    /// Whether the replica has stopped because it was removed from its group.
    pub(crate) has_ended: bool,
    pub(crate) state: R,
}

impl<S: Scenario> Node<S> {
    pub(crate) fn new(id: u64, directory: u64, identity: S::Identity, rng: &mut Rng) -> Self {
        Self {
            id,
            member: NodeId(id),
            directory,
            identity,
            clock: NodeClock::new(0, 0, 0),
            disk: SimDisk::new(rng.fork()),
            engine: MemoryEngine::new(),
            paused_until: 0,
            deferred: Vec::new(),
            lives: 0,
            life: None,
            rng: rng.fork(),
            full: false,
            hangs: false,
            slow_until: 0,
            broken: false,
            former_lives: 0,
        }
    }

    /// Whether the node has a replica whose data is neither lost nor damaged.
    pub(crate) fn is_sound(&self) -> bool {
        !S::is_spare(self) && !self.broken
    }

    pub(crate) fn is_up(&self) -> bool {
        self.life.is_some()
    }

    pub(crate) fn is_in_life(&self, number: u64) -> bool {
        self.life.as_ref().is_some_and(|life| life.number == number)
    }

    pub(crate) fn running(&mut self, group: GroupId) -> Option<&mut Running<S::Replica>> {
        self.life.as_mut()?.groups.get_mut(&group).filter(|running| !running.has_ended)
    }

    /// Runs a job, or defers it until the end of a pause. `life` is the number of a process, or 0
    /// for the current process. The job is dropped if this process has ended.
    pub(crate) fn run(
        &mut self,
        context: &mut Context<S>,
        life: u64,
        job: impl Job<S>,
    ) -> Result<(), Violation> {
        if !self.is_up() || (life != 0 && life != self.lives) {
            return Ok(());
        }
        if self.paused_until > context.now {
            self.deferred.push(Box::new(job));
            return Ok(());
        }
        job(self, context)
    }

    /// Handles the events that arrived during a pause, unless the node is in another pause.
    pub(crate) fn resume(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        if self.paused_until > context.now {
            return Ok(());
        }
        for job in std::mem::take(&mut self.deferred) {
            self.run(context, 0, job)?;
        }
        Ok(())
    }

    /// Schedules a job of this process after a random delay. `mean` is the average delay.
    pub(crate) fn later(&self, context: &mut Context<S>, mean: SimTime, job: impl Job<S>) {
        let at = context.now + context.latency(mean);
        context.schedule(at, self.id, self.lives, job);
    }

    pub(crate) fn violation(
        &self,
        invariant: &'static str,
        what: impl std::fmt::Display,
    ) -> Violation {
        Violation::new(invariant, format!("node {:x}: {what}", self.member.0))
    }
}

impl<S: Scenario> Life<S> {
    pub(crate) fn next_proposal(&mut self, node: NodeId) -> ProposalId {
        self.proposals += 1;
        ProposalId::new(node, self.epoch, self.proposals)
    }

    pub(crate) fn next_barrier(&mut self) -> ReadId {
        self.barriers += 1;
        ReadId(self.barriers)
    }
}
