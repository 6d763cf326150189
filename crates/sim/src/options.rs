//! The options that a seed decides before a run begins: the faults, their strength, and the load.
//!
//! Each seed switches on a random subset of the faults, with random strengths (*swarm testing*,
//! Groce and others, 2012). A run with all faults at once would make too little progress to find
//! rare bugs.

use std::time::Duration;

use conclave_consensus::{Quorums, Timing};

use crate::{
    clock::{MS, SECOND, SimTime},
    rng::Rng,
};

/// Loss, duplication, reordering and delay on every link. Fields whose names end in `_ppm` are
/// probabilities in parts per million.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkOptions {
    /// Probability that a packet is lost.
    pub loss_ppm: u64,
    /// Probability that a packet arrives twice.
    pub duplication_ppm: u64,
    /// Probability that a packet can overtake earlier packets on the same lane. Each link has two
    /// lanes, which are independent streams of packets.
    pub reordering_ppm: u64,
    /// Probability that a packet has an additional delay of up to `hiccup`.
    pub hiccup_ppm: u64,
    /// Maximum additional delay of a packet.
    pub hiccup: SimTime,
    /// Minimum delay.
    pub delay_min: SimTime,
    /// Maximum delay, without the additional delay of up to `hiccup`.
    pub delay_max: SimTime,
    /// Whether packets pass through the transport's encoder and decoder.
    pub wire: bool,
    /// Probability that the decoder is tested with a damaged copy of a packet. The copy has one
    /// flipped bit, and does not replace the original packet.
    pub garbled_ppm: u64,
}

/// The faults of a run. A mean interval is the average time between two faults of the same kind in
/// the whole cluster. An interval of 0 disables the fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultOptions {
    /// Mean interval between power cuts that hit a node at a random moment.
    pub crash_every: SimTime,
    /// Mean interval between power cuts that hit a node during a disk operation.
    pub disk_crash_every: SimTime,
    /// Mean interval between power cuts of all nodes at the same time.
    pub blackout_every: SimTime,
    /// Maximum time that a crashed node stays down.
    pub down_max: SimTime,
    /// Mean interval between network partitions.
    pub partition_every: SimTime,
    /// Maximum duration of a partition.
    pub partition_max: SimTime,
    /// Mean interval between pauses of a node. After a pause, the node continues as if nothing had
    /// happened.
    pub pause_every: SimTime,
    /// Maximum duration of a pause.
    pub pause_max: SimTime,
    /// Mean interval between forward jumps of a node's clock.
    pub jump_every: SimTime,
    /// Maximum jump of a clock.
    pub jump_max: SimTime,
    /// Maximum drift of the clocks, in parts per million.
    pub drift_ppm: u64,
    /// Mean interval between leadership transfers.
    pub transfer_every: SimTime,
    /// Probability, in parts per million, of a fault at one of these critical moments:
    ///
    /// * An important write has just started: a new term or vote, a log truncation, or a snapshot.
    ///   The fault is a power cut of the writing node or of all nodes.
    /// * A snapshot piece is being transferred.
    pub ambush_ppm: u64,
    /// Mean interval between kills of a node's process. The power stays on.
    pub kill_every: SimTime,
    /// Mean interval between failed syncs of a node.
    pub sync_failure_every: SimTime,
    /// Mean interval between faults that fill the disk of one node.
    pub full_every: SimTime,
    /// Maximum time that a disk stays full.
    pub full_max: SimTime,
    /// Mean interval between bit flips on the disk of a *suspect*. The
    /// [suspects](Options::suspects) are the minority of nodes whose disks may lose or damage data.
    pub rot_every: SimTime,
    /// Mean interval between *lies* on the disk of a [suspect](Options::suspects). A lying disk
    /// confirms a write, but loses the data or writes it to the wrong place.
    pub lie_every: SimTime,
    /// Mean interval between disk losses. Only a [suspect](Options::suspects) can lose its disk.
    pub disk_loss_every: SimTime,
    /// Mean interval between requests to the leader to change the membership.
    pub change_every: SimTime,
    /// Probability, in parts per million, that a critical moment triggers a fault or another
    /// membership change. The critical moments are:
    ///
    /// * A leader is elected.
    /// * A joint configuration ends.
    /// * A removed replica's data is deleted.
    pub change_ambush_ppm: u64,
    /// Maximum time from the removal of a replica until its data is deleted from its node.
    pub retire_max: SimTime,
}

/// The speed of a node's threads, and the limits of its log, its snapshots and its core. If a field
/// gives a mean time, the actual time is random, and at most twice the mean.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOptions {
    /// Mean time of a sync.
    pub sync: SimTime,
    /// Probability, in parts per million, that a sync stalls.
    pub stall_ppm: u64,
    /// The duration of a stalled sync.
    pub stall: SimTime,
    /// Mean time to read from the log.
    pub read: SimTime,
    /// Mean time to apply the queued entries.
    pub apply: SimTime,
    /// Mean time to write a checkpoint.
    pub checkpoint: SimTime,
    /// The number of entries after which a checkpoint is due.
    pub checkpoint_entries: u64,
    /// The number of bytes after which a checkpoint is due.
    pub checkpoint_bytes: usize,
    /// Maximum size of the value cache in the key-value state machine. This cache keeps values in
    /// memory although a checkpoint already contains them.
    pub value_cache_bytes: usize,
    /// The number of entries that stay in the log although a checkpoint already contains them. Slow
    /// followers can still fetch these entries.
    pub trailing: u64,
    /// Maximum number of entries below a checkpoint that the log keeps for a live follower. Without
    /// these entries, a follower that has just installed a snapshot would need another snapshot.
    pub trailing_for_live: u64,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The size of a snapshot's pieces.
    pub piece_bytes: usize,
    /// Maximum number of snapshot bytes that a node sends per second, or `None` for no limit.
    pub serve_bytes_per_second: Option<u64>,
    /// Maximum number of append messages in flight to a follower.
    pub inflight_messages_max: usize,
    /// Maximum number of entries that wait to be applied after the core has passed them to the
    /// state machine.
    pub apply_window_entries: u64,
    /// Size of the applied entries that a core keeps in memory.
    pub cache_kept_bytes: usize,
    /// Maximum size of all entries that a core keeps in memory.
    pub cache_bytes_max: usize,
}

/// The clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadOptions {
    /// The number of clients. Each client has one operation in flight.
    pub clients: u32,
    /// Mean pause between two operations of a client.
    pub think: SimTime,
    /// Maximum time that a client waits for an answer.
    pub patience: SimTime,
    /// The number of keys in use at a time.
    pub keys: u32,
    /// How long the clients use the same keys before they switch to new ones. The switch keeps the
    /// history of each key short enough to check.
    pub keys_for: SimTime,
    /// The frequency of each kind of operation, relative to the other kinds. The order is: put,
    /// delete, swap, put of several keys, compaction, read.
    pub weights: [u64; 6],
    /// How often clients read earlier revisions, on the same scale as `weights`.
    pub past_reads: u64,
    /// How often clients read with a random consistency level, on the same scale as `weights`.
    pub level_reads: u64,
    /// How often clients raise or end alarms, on the same scale as `weights`.
    pub alarms: u64,
    /// The duration of a *lull*, a recurring pause in which no client sends requests. 0 means no
    /// lulls.
    pub lull: SimTime,
    /// The time between two lulls (see `lull`).
    pub lull_after: SimTime,
}

impl LoadOptions {
    /// The time at which a client sends a request that is due at `at`. If `at` is in a lull, the
    /// client waits until the lull has ended.
    pub(crate) fn awake(&self, at: SimTime) -> SimTime {
        if self.lull == 0 {
            return at;
        }
        let period = self.lull_after + self.lull;
        let phase = at % period;
        if phase < self.lull_after {
            at
        } else {
            at - phase + period + (phase - self.lull_after) / 16
        }
    }
}

/// Heartbeats between nodes. One heartbeat covers all groups of a node, so that idle groups can
/// sleep instead of sending their own heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SleepOptions {
    /// The interval between two heartbeats of a node.
    pub alive_every: Duration,
    /// A node counts as failed if no heartbeat has arrived from it for this long.
    pub alive_for: Duration,
}

/// The options for clients that have watches, and for the buffers that a member uses for these
/// watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchOptions {
    /// The number of clients. Each client has one stream.
    pub watchers: u32,
    /// Mean time between two random actions of a client. In such an action, the client moves to
    /// another member, creates another watch, or requests progress. 0 means never.
    pub restless: SimTime,
    /// Probability, in parts per million, that a client reads a response slowly.
    pub slow_ppm: u64,
    /// Maximum time that a slow client takes to read a response.
    pub slow_max: SimTime,
    /// Mean duration of one step of the watch thread, which reads the changes for the watches.
    pub step: SimTime,
    /// Interval between periodic progress responses of a member. The member divides its streams
    /// into subsets. After each interval, only the streams of the next subset get a progress
    /// response.
    pub progress_every: SimTime,
    /// The sizes of the queues, responses, fragments and pages that a member uses to serve watches.
    pub hub: conclave_kv::watch::Options,
}

/// Clients that have leases and take locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionOptions {
    /// The number of sessions.
    pub sessions: u32,
    /// The number of locks, at most 100.
    pub locks: u32,
    /// Maximum time to live of a lease, in seconds. The minimum is one.
    pub ttl_seconds_max: u64,
    /// Probability, in parts per million, that a session pauses. It can pause after it has joined
    /// the queue of a lock, or after it has become the lock's owner. The pause usually outlasts the
    /// session's lease.
    pub stand_ppm: u64,
    /// Time that a session waits for an answer before it repeats its request.
    pub patience: SimTime,
    /// The interval at which the leader records a lease's remaining time in the log. The leader
    /// does this only if the lease's time to live is longer than this interval.
    pub checkpoint_every: Duration,
}

/// All options of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The number of nodes.
    pub nodes: u64,
    /// The number of nodes that have a replica at the start. These nodes have the lowest numbers.
    /// The other nodes are *spare*: they have no replica at first.
    pub members: u64,
    /// The number of initial voters. The members with the lowest numbers are voters, and the other
    /// members are learners.
    pub voters: u64,
    /// The quorum sizes of the voters, or `None` for majorities.
    pub quorums: Option<Quorums>,
    /// The maximum clock drift that leaders assume when they answer reads under a leader lease.
    /// `None` means that leaders use no leases.
    pub lease_drift_ppm: Option<u32>,
    /// The timing of the heartbeats between nodes, or `None` if idle groups do not sleep.
    pub sleep: Option<SleepOptions>,
    /// The duration of the phase with faults.
    pub duration: SimTime,
    /// The timing of heartbeats and elections.
    pub timing: Timing,
    /// The delays and faults of the links.
    pub network: NetworkOptions,
    /// The faults that happen, and how often.
    pub faults: FaultOptions,
    /// The speed and the limits of the nodes.
    pub node: NodeOptions,
    /// The clients.
    pub load: LoadOptions,
    /// The clients with watches.
    pub watch: WatchOptions,
    /// The clients with sessions, if there are any.
    pub sessions: Option<SessionOptions>,
    /// The quota of the store, if it has one.
    pub quota_bytes: Option<u64>,
}

impl Options {
    /// Removes all faults.
    pub fn remove_faults(&mut self) {
        self.watch = WatchOptions::steady();
        if let Some(sessions) = &mut self.sessions {
            sessions.stand_ppm = 0;
        }
        self.network = NetworkOptions::healthy();
        self.faults = FaultOptions::none();
        self.node.stall_ppm = 0;
        self.raise_no_alarms();
    }

    fn raise_no_alarms(&mut self) {
        self.quota_bytes = None;
        self.load.alarms = 0;
    }

    /// The options of a healthy cluster on fast machines. None of these options is random.
    #[must_use]
    pub fn steady(voters: u64) -> Self {
        Self {
            nodes: voters,
            members: voters,
            voters,
            quorums: None,
            lease_drift_ppm: None,
            sleep: None,
            duration: SECOND,
            timing: Timing::default(),
            network: NetworkOptions::healthy(),
            faults: FaultOptions::none(),
            node: NodeOptions::steady(),
            load: LoadOptions::idle(),
            watch: WatchOptions { watchers: 0, ..WatchOptions::steady() },
            sessions: None,
            quota_bytes: None,
        }
    }

    /// Switches leader leases on, and makes leaders assume a clock drift of at most `bound_ppm`.
    /// The simulated clocks drift by up to 10 %, whatever `bound_ppm` is. With a bound below 10 %,
    /// a leader can trust its lease for too long and serve stale reads.
    pub fn rely_on(&mut self, bound_ppm: u32) {
        self.keep_leases(DRIFT_PPM_MAX);
        self.lease_drift_ppm = Some(bound_ppm);
    }

    /// Whether there are spare nodes, so that the membership can change.
    #[must_use]
    pub fn has_spares(&self) -> bool {
        self.nodes > self.members
    }

    /// The number of *suspects*, the nodes whose disks may lose or damage data. The remaining nodes
    /// are enough for a quorum.
    #[must_use]
    pub fn suspects(&self) -> u64 {
        (self.voters - 1) / 2
    }

    /// Selects random options for a run whose phase with faults lasts for `duration`.
    #[must_use]
    pub fn draw(rng: &mut Rng, duration: SimTime) -> Self {
        let faults = FaultOptions::draw(rng);
        let voters =
            if rng.chance(if faults.is_hectic() { 500_000 } else { 200_000 }) { 5 } else { 3 };
        let nodes = voters + u64::from(rng.chance(200_000));
        let election_ms = *rng.pick(&[300, 500, 1000]);
        let timing = Timing {
            heartbeat: Duration::from_millis(election_ms / rng.between(5, 10)),
            election: Duration::from_millis(election_ms),
        };
        let mut options = Self {
            nodes,
            members: nodes,
            voters,
            quorums: None,
            lease_drift_ppm: None,
            sleep: None,
            duration,
            timing,
            network: NetworkOptions::draw(rng),
            faults,
            node: NodeOptions::draw(rng),
            load: LoadOptions::draw(rng),
            watch: WatchOptions::steady(),
            sessions: None,
            quota_bytes: None,
        };
        // Draw the remaining options from a separate random stream, so that they do not affect the
        // other random numbers of the run.
        let mut apart = Rng::new(!rng.clone().bits());
        options.draw_changes(&mut apart);
        options.draw_leases(&mut apart);
        options.draw_sleep(&mut apart);
        options.watch = WatchOptions::draw(&mut apart);
        options.node.draw_limits(&mut apart);
        options.draw_alarms(&mut apart);
        options.load.level_reads = *apart.pick(&[0, 5, 20]);
        options
    }

    /// Adds clients with sessions, and reduces the number of other clients to at most two. `locks`
    /// sets the number of locks:
    ///
    /// * `None`: the seed decides the number.
    /// * `Some(n)`: the run has `n` locks, and its disks and links are made fast.
    pub fn add_sessions(&mut self, rng: &mut Rng, locks: Option<u32>) {
        let drawn = rng.between(1, 10) as u32;
        if locks.is_some() {
            self.hurry();
        }
        let locks = locks.unwrap_or(drawn).clamp(1, 100);
        self.sessions = Some(SessionOptions {
            sessions: locks * rng.between(2, 4) as u32,
            locks,
            ttl_seconds_max: rng.between(1, 5),
            stand_ppm: *rng.pick(&[1_000, 10_000, 50_000]),
            patience: rng.between(500 * MS, 3 * SECOND),
            checkpoint_every: Duration::from_secs(rng.between(1, 3)),
        });
        self.load.clients = self.load.clients.min(2);
        self.raise_no_alarms();
    }

    /// Makes disks and links fast, so that more happens in less time. The faults stay the same.
    fn hurry(&mut self) {
        let (node, network) = (&mut self.node, &mut self.network);
        (node.sync, node.read, node.apply) = (50_000, 50_000, 5_000);
        (network.delay_min, network.delay_max) = (20_000, 100_000);
        (node.checkpoint_entries, node.checkpoint_bytes) = (10_000, 1 << 20);
        (node.inflight_messages_max, node.apply_window_entries) = (256, 16_384);
        (node.cache_bytes_max, node.value_cache_bytes) = (32 << 20, 1 << 20);
        self.watch.watchers = 1;
    }

    fn draw_changes(&mut self, rng: &mut Rng) {
        let faults = &mut self.faults;
        faults.change_every = *rng.pick(&[0, 0, 1, 3, 8]) * SECOND;
        if faults.change_every > 0 {
            self.nodes += rng.between(1, 3);
            faults.change_ambush_ppm = *rng.pick(&[0, 300_000, 700_000]);
            faults.retire_max = *rng.pick(&[10 * MS, SECOND, 6 * SECOND]);
        }
    }

    /// Chooses whether the store has a quota, and whether clients raise alarms. Most runs have
    /// neither, because an alarm blocks most writes.
    fn draw_alarms(&mut self, rng: &mut Rng) {
        self.load.past_reads = *rng.pick(&[0, 1, 4]);
        self.load.alarms = u64::from(rng.chance(200_000));
        if rng.chance(200_000) {
            self.quota_bytes = Some(*rng.pick(&[8 << 10, 32 << 10]));
        }
    }

    /// Chooses whether leaders use leases. A run with leases has no clock jumps, because leases are
    /// safe only while all clocks stay within the drift bound.
    fn draw_leases(&mut self, rng: &mut Rng) {
        if rng.chance(250_000) {
            let drift = if rng.bits() & 1 == 0 { DRIFT_PPM_MAX } else { self.faults.drift_ppm };
            self.keep_leases(drift);
        }
    }

    fn keep_leases(&mut self, drift_ppm: u64) {
        self.faults.drift_ppm = drift_ppm;
        self.faults.jump_every = 0;
        self.faults.partition_every = 2 * SECOND;
        self.lease_drift_ppm = u32::try_from(drift_ppm).ok();
    }

    /// Chooses whether idle groups sleep. If they do, this function adds pauses to the load,
    /// because a group sleeps only when it is idle.
    fn draw_sleep(&mut self, rng: &mut Rng) {
        if rng.chance(250_000) {
            let alive_for = self.timing.election / rng.between(1, 2) as u32;
            let alive_every = alive_for / rng.between(3, 8) as u32;
            self.sleep = Some(SleepOptions { alive_every, alive_for });
            self.load.lull_after = rng.between(SECOND, 5 * SECOND);
            self.load.lull = rng.between(SECOND, 4 * SECOND);
            // Make the clients faster between the pauses, so that the pauses do not reduce the
            // number of operations in a run.
            self.load.think =
                self.load.think * self.load.lull_after / (self.load.lull_after + self.load.lull);
        }
    }
}

/// Returns `value` or 0 with equal probability.
fn perhaps(rng: &mut Rng, value: u64) -> u64 {
    if rng.bits() & 1 == 0 { value } else { 0 }
}

impl WatchOptions {
    fn draw(rng: &mut Rng) -> Self {
        // Sometimes the limits for watches are only 200 bytes. Then almost every response has to
        // wait, is split, or is read from the history of the store.
        let mut bytes = |ordinary: usize| *rng.pick(&[200, 2_000, ordinary]);
        let whole = conclave_kv::watch::Options::default();
        let hub = conclave_kv::watch::Options {
            queue_bytes_max: bytes(whole.queue_bytes_max),
            response_bytes_max: bytes(whole.response_bytes_max),
            fragment_bytes_max: bytes(whole.fragment_bytes_max),
            page_bytes: bytes(whole.page_bytes),
        };
        Self {
            watchers: rng.between(1, 4) as u32,
            restless: rng.between(SECOND / 2, 10 * SECOND),
            slow_ppm: *rng.pick(&[0, 10_000, 200_000]),
            slow_max: rng.between(10 * MS, 4 * SECOND),
            step: rng.between(20_000, 10 * MS),
            progress_every: rng.between(50 * MS, 2 * SECOND),
            hub,
        }
    }

    /// Clients that read their responses quickly and never move to another member.
    #[must_use]
    pub fn steady() -> Self {
        Self {
            watchers: 2,
            restless: 0,
            slow_ppm: 0,
            slow_max: 0,
            step: MS / 10,
            progress_every: SECOND,
            hub: conclave_kv::watch::Options::default(),
        }
    }
}

impl NetworkOptions {
    fn draw(rng: &mut Rng) -> Self {
        let strengths = [1_000, 10_000, 50_000, 150_000, 300_000];
        let fault = |rng: &mut Rng| {
            let strength = *rng.pick(&strengths);
            perhaps(rng, strength)
        };
        let (loss_ppm, duplication_ppm) = (fault(rng), fault(rng));
        let (reordering_ppm, hiccup_ppm) = (fault(rng), fault(rng) / 10);
        let delay_min = rng.between(20_000, MS);
        Self {
            loss_ppm,
            duplication_ppm,
            reordering_ppm,
            hiccup_ppm,
            hiccup: rng.between(50 * MS, 2 * SECOND),
            delay_min,
            delay_max: delay_min + rng.between(10_000, 15 * MS),
            wire: rng.bits() & 1 == 0,
            garbled_ppm: 20_000,
        }
    }

    /// A healthy network.
    #[must_use]
    pub fn healthy() -> Self {
        Self {
            loss_ppm: 0,
            duplication_ppm: 0,
            reordering_ppm: 0,
            hiccup_ppm: 0,
            hiccup: 0,
            delay_min: 100_000,
            delay_max: MS,
            wire: true,
            garbled_ppm: 0,
        }
    }
}

/// Maximum drift of a simulated clock, in parts per million. This is also the highest drift that an
/// operator can configure for leader leases.
const DRIFT_PPM_MAX: u64 = 100_000;

/// The mean interval between crashes in runs with many short faults.
const HECTIC_CRASH: SimTime = 800 * MS;

impl FaultOptions {
    fn is_hectic(&self) -> bool {
        self.crash_every == HECTIC_CRASH
    }

    fn draw(rng: &mut Rng) -> Self {
        let every = |rng: &mut Rng, low: SimTime, high: SimTime| {
            let mean = rng.between(low, high);
            perhaps(rng, mean)
        };
        let seldom = |rng: &mut Rng, low: SimTime, high: SimTime| {
            let mean = every(rng, low, high);
            perhaps(rng, mean)
        };
        // A hectic run has many short faults. So a leader is often replaced before it has completed
        // its work.
        let hectic = rng.chance(200_000);
        let ambush = *rng.pick(&[0, 0, 10_000, 50_000, 200_000]);
        let drift = *rng.pick(&[0, 50, 500, DRIFT_PPM_MAX]);
        Self {
            crash_every: if hectic { HECTIC_CRASH } else { every(rng, 2 * SECOND, 15 * SECOND) },
            disk_crash_every: every(rng, 2 * SECOND, 15 * SECOND),
            blackout_every: every(rng, 10 * SECOND, 40 * SECOND),
            down_max: rng.between(50 * MS, if hectic { 500 * MS } else { 6 * SECOND }),
            partition_every: if hectic { 500 * MS } else { every(rng, 3 * SECOND, 20 * SECOND) },
            partition_max: rng.between(200 * MS, if hectic { SECOND } else { 8 * SECOND }),
            pause_every: every(rng, 3 * SECOND, 20 * SECOND),
            pause_max: rng.between(100 * MS, 4 * SECOND),
            jump_every: every(rng, 5 * SECOND, 30 * SECOND),
            jump_max: rng.between(10 * MS, 5 * SECOND),
            drift_ppm: drift,
            transfer_every: every(rng, 3 * SECOND, 20 * SECOND),
            ambush_ppm: ambush,
            kill_every: every(rng, 3 * SECOND, 20 * SECOND),
            sync_failure_every: every(rng, 4 * SECOND, 30 * SECOND),
            full_every: every(rng, 5 * SECOND, 30 * SECOND),
            full_max: rng.between(100 * MS, 4 * SECOND),
            rot_every: seldom(rng, 5 * SECOND, 60 * SECOND),
            lie_every: seldom(rng, 2 * SECOND, 30 * SECOND),
            disk_loss_every: seldom(rng, 20 * SECOND, 100 * SECOND),
            change_every: 0,
            change_ambush_ppm: 0,
            retire_max: 0,
        }
    }

    /// No faults at all.
    #[must_use]
    pub fn none() -> Self {
        Self {
            crash_every: 0,
            disk_crash_every: 0,
            blackout_every: 0,
            down_max: 0,
            partition_every: 0,
            partition_max: 0,
            pause_every: 0,
            pause_max: 0,
            jump_every: 0,
            jump_max: 0,
            drift_ppm: 0,
            transfer_every: 0,
            ambush_ppm: 0,
            kill_every: 0,
            sync_failure_every: 0,
            full_every: 0,
            full_max: 0,
            rot_every: 0,
            lie_every: 0,
            disk_loss_every: 0,
            change_every: 0,
            change_ambush_ppm: 0,
            retire_max: 0,
        }
    }
}

impl NodeOptions {
    fn steady() -> Self {
        Self {
            sync: 2 * MS,
            stall_ppm: 0,
            stall: 0,
            read: 100_000,
            apply: 50_000,
            checkpoint: 50 * MS,
            checkpoint_entries: 10_000,
            checkpoint_bytes: 1 << 20,
            value_cache_bytes: 1 << 20,
            trailing: 200,
            trailing_for_live: 4_000,
            segment_bytes: 256 << 10,
            piece_bytes: 1 << 20,
            serve_bytes_per_second: None,
            inflight_messages_max: 256,
            apply_window_entries: 16_384,
            cache_kept_bytes: 1 << 20,
            cache_bytes_max: 32 << 20,
        }
    }

    fn draw(rng: &mut Rng) -> Self {
        // In some runs, disks are slower than links. A node then receives many new entries while it
        // is still syncing earlier entries.
        let sync = if rng.chance(300_000) {
            rng.between(8 * MS, 40 * MS)
        } else {
            rng.between(100_000, 8 * MS)
        };
        Self {
            sync,
            stall_ppm: perhaps(rng, 2_000),
            stall: rng.between(50 * MS, 3 * SECOND),
            read: rng.between(50_000, 2 * MS),
            apply: rng.between(20_000, 3 * MS),
            checkpoint: rng.between(MS, 800 * MS),
            checkpoint_entries: if rng.chance(400_000) {
                rng.between(16, 64)
            } else {
                rng.between(16, 400)
            },
            checkpoint_bytes: rng.between(4 << 10, 256 << 10) as usize,
            value_cache_bytes: *rng.pick(&[0, 2 << 10, 1 << 20]),
            trailing: *rng.pick(&[0, 0, 4, 32, 200]),
            trailing_for_live: *rng.pick(&[400, 4_000]),
            segment_bytes: *rng.pick(&[32 << 10, 64 << 10, 256 << 10]),
            piece_bytes: *rng.pick(&[256, 2 << 10, 16 << 10, 1 << 20]),
            serve_bytes_per_second: None,
            inflight_messages_max: *rng.pick(&[1, 4, 256]),
            apply_window_entries: *rng.pick(&[4, 64, 16_384]),
            cache_kept_bytes: *rng.pick(&[0, 4 << 10, 1 << 20]),
            cache_bytes_max: *rng.pick(&[4 << 10, 32 << 10, 32 << 20]),
        }
    }

    /// Selects how many bytes of snapshots a node serves per second. Some runs have no limit. In
    /// the others, the limit is so low that nodes often wait.
    fn draw_limits(&mut self, rng: &mut Rng) {
        self.serve_bytes_per_second = *rng.pick(&[None, Some(1 << 20), Some(4 << 20)]);
    }
}

impl LoadOptions {
    fn idle() -> Self {
        Self {
            clients: 0,
            think: SECOND,
            patience: SECOND,
            keys: 1,
            keys_for: SECOND,
            weights: [1; 6],
            past_reads: 1,
            level_reads: 1,
            alarms: 1,
            lull: 0,
            lull_after: 0,
        }
    }

    fn draw(rng: &mut Rng) -> Self {
        let clients = rng.between(4, 12) as u32;
        Self {
            clients,
            // If answers took no time, all clients together would send 80 operations per second,
            // for any number of clients. In practice, they send about 60.
            think: u64::from(clients) * SECOND / 80,
            patience: rng.between(200 * MS, 3 * SECOND),
            keys: *rng.pick(&[1, 4, 12, 40]),
            keys_for: rng.between(2 * SECOND, 6 * SECOND),
            weights: [
                rng.between(5, 40),
                rng.between(0, 4),
                rng.between(0, 20),
                rng.between(0, 8),
                rng.between(0, 2),
                rng.between(5, 40),
            ],
            past_reads: 0,
            level_reads: 0,
            alarms: 0,
            lull: 0,
            lull_after: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_decides_everything_and_seeds_differ() {
        let draw = |seed| Options::draw(&mut Rng::new(seed), SECOND);
        assert_eq!(draw(5), draw(5));
        let partitions = (0..64).filter(|seed| draw(*seed).faults.partition_every > 0).count();
        assert!(
            (16..48).contains(&partitions),
            "about half of the seeds cut links, {partitions} of 64 do"
        );
        let sleepers = (0..64).filter(|seed| draw(*seed).sleep.is_some()).count();
        assert!(
            (8..28).contains(&sleepers),
            "about a quarter of the seeds sleep, {sleepers} of 64 do"
        );
    }

    #[test]
    fn clients_are_silent_in_a_lull_and_continue_one_after_another() {
        let mut load = LoadOptions::draw(&mut Rng::new(1));
        assert_eq!(load.awake(1234), 1234);
        (load.lull_after, load.lull) = (100, 160);
        let asked: Vec<u64> = [0, 99, 100, 116, 259, 260].map(|at| load.awake(at)).into();
        assert_eq!(asked, [0, 99, 260, 261, 269, 260]);
    }
}
