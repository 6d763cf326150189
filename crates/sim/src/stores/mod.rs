//! Simulates the stores of a cluster: each node has many groups, which are created, moved and
//! removed.
//!
//! Each node runs the real `Host` of its groups, both consensus engines, the write-ahead log, the
//! catalog, and the state machines of the stores. The catalog's *steward* decides which replicas a
//! node starts and destroys. Operators create, delete and restore stores, and *drain* nodes. A
//! drain moves all replicas away from a node. Nodes crash, lose their disks and return with empty
//! ones. A node can be down for so long that its catalog is very old. If bit 4 of the seed is set,
//! nodes also unload stores from memory. If bit 8 is clear, single replicas get damaged, and must
//! be rebuilt.
//!
//! # Invariants
//!
//! 1. No store is created twice: see [`ReplicaLives`](crate::check::ReplicaLives).
//! 2. No two stores share a group, and no two data directories share a replica id: see
//!    [`StoreIds`](crate::check::StoreIds).
//! 3. No deleted store accepts a write: see [`DeletedStores`](crate::check::DeletedStores).
//! 4. No acknowledged write is lost, not even when replicas move: all replicas of a group apply the
//!    same entry at each slot, and each acknowledged write is in exactly one slot.
//! 5. The data of a deleted store is kept until the store's retention time has passed, or until an
//!    operator purges the store.
//! 6. After the faults, each store has all its replicas and serves requests, and nothing is left of
//!    removed stores.
//! 7. The history of all requests is strictly serializable: some order of the requests explains all
//!    answers, and this order agrees with real time. The history includes transactions over several
//!    stores and requests to single stores. After the faults, no transaction keeps its locks. These
//!    checks need [`Run::teams`].
//! 8. Each watch of a store gets every revision once and in order: see
//!    [`WatchedRevisions`](crate::check::WatchedRevisions). This check also needs [`Run::teams`].
//! 9. A store that is restored from the archive is a prefix of its history, and stores that are
//!    restored together tear no transaction. This check needs [`run_archived`].
//!
//! # Caveats
//!
//! The tasks that move replicas, delete stores, let reads wait, and coordinate and recover
//! transactions are the same as in a real node.
//!
//! In a real node, asynchronous tasks also carry out the decisions of the steward, and keep the
//! catalog's list of nodes. The simulator uses events instead. In a real cluster, the store
//! `default` determines the members of the cluster. In the simulator, the members are a plain list.
//!
//! [Bad disks](Run::bad_disks) affect only the log. Only [`world`](crate::world) simulates faults
//! of the state engine, apart from the loss of its newest data in a crash.

mod across;
mod archive;
mod context;
mod damage;
mod duties;
mod effects;
mod facts;
mod faults;
mod link;
mod members;
mod node;
mod operators;
mod order;
mod replicas;
mod scenario;
#[cfg(test)]
mod tests;
mod unloading;
mod world;

#[cfg(feature = "mutants")]
use conclave_consensus::Mutant;

pub use self::archive::ArchiveCounters;
use self::{archive::Archiving, world::World};
use crate::{
    check::Violation,
    clock::{SECOND, SimTime},
    engine::Engine,
};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// The seed that decides everything else.
    pub seed: u64,
    /// The engine of the catalog. Each store has a random engine.
    pub engine: Engine,
    /// The duration of the phase with faults.
    pub duration: SimTime,
    /// Whether to run without faults. In a calm run, operators create stores and do nothing else. A
    /// calm run must pass even with a mutant (a deliberate bug), because the mutants need faults to
    /// cause a violation.
    pub calm: bool,
    /// Whether the disks of the logs also become full, fail to sync, flip stored bits, and lose or
    /// misdirect writes that they have confirmed.
    pub bad_disks: bool,
    /// A mutant (a deliberate bug) that the checkers must detect.
    #[cfg(feature = "mutants")]
    pub mutant: Option<Mutant>,
    /// Number of client teams that run transactions over several stores. Each team has about
    /// fifteen clients and its own keys. So more teams cause more transactions, but not more
    /// conflicts per transaction.
    ///
    /// With at least one team, the stores of the workloads keep their data after a deletion,
    /// because the transaction checks need it. If bit 3 of the seed is set, further stores take
    /// part in the transactions, and operators purge these stores.
    pub teams: u32,
    /// Whether to print every event.
    pub print: bool,
}

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Number of created stores.
    pub stores: u64,
    /// Number of replica moves that were started.
    pub moves: u64,
    /// Number of times that the catalog has got a new leader while a replica was moving.
    pub elections_in_moves: u64,
    /// Number of stores whose data was removed.
    pub purges: u64,
    /// Number of writes that succeeded.
    pub answered: u64,
    /// Number of writes that were definitely refused.
    pub refused: u64,
    /// Number of writes whose outcome the client never learned.
    pub unknown: u64,
    /// Number of power cuts and killed processes.
    pub crashes: u64,
    /// Number of damaged replicas that were destroyed.
    pub repairs: u64,
    /// Number of lost disks.
    pub lost: u64,
    /// Number of lost disks on which the log had found a flipped bit.
    pub damaged: u64,
    /// Number of lost disks on which the log had found a lost or misdirected write.
    pub lies: u64,
    /// Number of times that a node has stopped because a sync of its log failed.
    pub failed_syncs: u64,
    /// Number of times that a log has run short of space.
    pub full: u64,
    /// Number of pauses and clock jumps.
    pub pauses: u64,
    /// Number of network partitions.
    pub partitions: u64,
    /// Number of attempts to transfer leadership.
    pub transfers: u64,
    /// Number of checkpoints that became durable.
    pub checkpoints: u64,
    /// Number of installed snapshots.
    pub snapshots: u64,
    /// Number of times that a node has unloaded a store from memory.
    pub unloads: u64,
    /// Transactions over several stores that committed.
    pub transactions: u64,
    /// Number of times that the coordinator repeated an aborted transaction.
    pub attempts: u64,
    /// Requests that a client has repeated because their outcome was unknown.
    pub repeated: u64,
    /// Reads that had to wait for a transaction.
    pub blocked_reads: u64,
    /// Number of transaction parts that got their outcome from the *anchor* instead of their
    /// coordinator. The anchor is the store that decides whether the transaction commits.
    pub resolved: u64,
    /// Number of commits that were sent on behalf of a lost coordinator. The sender is the leader
    /// of the deciding store (the *anchor*).
    pub delivered: u64,
    /// Number of requests to raise the alarm of a full store.
    pub alarms: u64,
    /// The longest time for which keys stayed locked after the crash of all coordinators. The
    /// measurement starts when each store has a leader again, and a replica that has replayed its
    /// log.
    pub longest_lock: SimTime,
    /// Number of times that one node lost its power in an otherwise healthy cluster.
    pub outages: u64,
    /// The longest time for which keys stayed locked after such a power cut. The time includes the
    /// election.
    pub longest_outage_lock: SimTime,
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The hash over all events.
    pub trace: u64,
    /// The statistics.
    pub counters: Counters,
    /// The duration of the run in simulated time.
    pub simulated: SimTime,
    /// The violation that was found, if any.
    pub violation: Option<Violation>,
}

impl Run {
    /// Returns the parameters of a run that uses `seed` and has faults for 30 simulated seconds.
    /// The seed also selects the engine of the catalog.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            engine: Engine::ALL[(seed & 1) as usize],
            duration: 30 * SECOND,
            calm: false,
            bad_disks: false,
            #[cfg(feature = "mutants")]
            mutant: None,
            teams: 0,
            print: false,
        }
    }
}

impl Counters {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        let Self { stores, moves, purges, answered, refused, unknown, .. } = other;
        self.stores += stores;
        self.moves += moves;
        self.purges += purges;
        self.answered += answered;
        self.refused += refused;
        self.unknown += unknown;
        self.crashes += other.crashes;
        self.repairs += other.repairs;
        self.lost += other.lost;
        self.damaged += other.damaged;
        self.lies += other.lies;
        self.elections_in_moves += other.elections_in_moves;
        self.failed_syncs += other.failed_syncs;
        self.full += other.full;
        self.pauses += other.pauses;
        self.partitions += other.partitions;
        self.transfers += other.transfers;
        self.checkpoints += other.checkpoints;
        self.snapshots += other.snapshots;
        self.unloads += other.unloads;
        self.transactions += other.transactions;
        self.attempts += other.attempts;
        self.repeated += other.repeated;
        self.blocked_reads += other.blocked_reads;
        self.resolved += other.resolved;
        self.delivered += other.delivered;
        self.alarms += other.alarms;
        self.longest_lock = self.longest_lock.max(other.longest_lock);
        self.outages += other.outages;
        self.longest_outage_lock = self.longest_outage_lock.max(other.longest_outage_lock);
    }
}

/// Runs a seed once. The run has a phase with faults, and then a phase without faults.
#[must_use]
pub fn run(run: &Run) -> Outcome {
    run_with(run, None).0
}

/// Like [`run`], but the nodes also upload to a bucket with faults. The run ends with restores to
/// random moments.
#[must_use]
pub fn run_archived(run: &Run) -> (Outcome, ArchiveCounters) {
    run_with(run, Some(Archiving::new(run)))
}

fn run_with(run: &Run, archive: Option<Archiving>) -> (Outcome, ArchiveCounters) {
    let (mut seen, mut restores) = (Outcome::default(), ArchiveCounters::default());
    #[cfg(feature = "mutants")]
    Mutant::choose_here(run.mutant);
    seen.violation = crate::run::violation_of(|| {
        let mut world = World::new(run, archive)?;
        let result = world.live(run.duration);
        (seen.trace, seen.simulated) = (world.context.trace.hash(), world.context.now);
        seen.counters = world.counters();
        restores = world.context.run.archive.as_ref().map(|of| of.counters).unwrap_or_default();
        result
    });
    #[cfg(feature = "mutants")]
    Mutant::choose_here(None);
    (seen, restores)
}

/// Runs a seed twice. If the two results differ, the outcome contains a violation.
#[must_use]
pub fn run_twice(plan: &Run) -> Outcome {
    let first = run(plan);
    if first.violation.is_some() || first == run(&Run { print: false, ..*plan }) {
        return first;
    }
    let violation = Some(Violation::new("determinism", "two runs of the seed differ"));
    Outcome { violation, ..first }
}
