//! Simulates one run of two-phase commit: clients, coordinators, participants and a decision log in
//! simulated time. The run begins with faults. After the faults have ended, the simulator checks
//! the result.
//!
//! The seed decides the number of coordinators and participants, the latency of links and disks,
//! and the strength of the faults. The seed also selects low limits for timeouts, attempts and
//! memory, so that the run reaches these limits.
//!
//! The faults are:
//!
//! * lost, duplicated and very late packets,
//! * crashes and partitions,
//! * a coordinator that starts a second time while its first process still runs.

use std::time::Duration;

#[cfg(feature = "mutants")]
use conclave_twopc::Mutant;
use conclave_twopc::{CoordinatorConfig, DecisionsConfig, Epoch, ResourceManagerConfig, TxnId};

use super::{
    cluster::{Cluster, Endpoint, Happened, Packet, Settings},
    workload::Clients,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    cluster::Queue,
    rng::Rng,
    trace::Trace,
};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// The seed. It decides all random choices of the run.
    pub seed: u64,
    /// The number of transactions.
    pub transactions: u64,
    /// Whether to run without faults.
    pub calm: bool,
    /// A mutant (a deliberate bug) that the checkers must detect.
    #[cfg(feature = "mutants")]
    pub mutant: Option<Mutant>,
}

impl Run {
    /// A run of this seed, with faults.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            transactions: 5_000,
            calm: false,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Number of transactions that started.
    pub begun: u64,
    /// Number of transactions that committed on at least one participant.
    pub committed: u64,
    /// Number of crashes.
    pub crashes: u64,
    /// Number of packets that were lost, duplicated or late.
    pub disturbed: u64,
    /// Simulated time.
    pub time: SimTime,
    /// A hash over all events.
    pub trace: u64,
    /// The violation that was found, if any.
    pub violation: Option<Violation>,
}

#[derive(Debug)]
enum Event {
    Arrives(Box<Packet>),
    Syncs(Endpoint, usize),
    Tick(Endpoint),
    Thinks(u32),
    Sweeps(u8),
    Crashes,
    Cut,
    Usurps,
}

#[derive(Debug)]
struct Faults {
    lost_ppm: u64,
    doubled_ppm: u64,
    late_ppm: u64,
    late: SimTime,
    crash_every: SimTime,
    cut_every: SimTime,
    cut_max: SimTime,
    usurp_every: SimTime,
}

/// The scheduled events of a process. Until the time `cut_until`, the process is cut off from all
/// other processes.
#[derive(Clone, Copy, Debug, Default)]
struct Schedule {
    tick_at: Option<SimTime>,
    syncing: bool,
    cut_until: SimTime,
}

struct World {
    now: SimTime,
    rng: Rng,
    queue: Queue<Event>,
    cluster: Cluster,
    clients: Clients,
    coordinators: u8,
    schedules: Vec<Schedule>,
    faults: Faults,
    delay: SimTime,
    sync: SimTime,
    sweep_every: SimTime,
    /// The time at which the last late or duplicated packet arrives.
    late_until: SimTime,
    left: u64,
    trace: Trace,
    outcome: Outcome,
}

/// Maximum time to finish all remaining work after the last fault.
const FINISH_MAX: SimTime = 300 * SECOND;

/// Runs a seed twice. Both runs must have the same result.
#[must_use]
pub fn run_twice(run: &Run) -> Outcome {
    let first = self::run(run);
    let second = self::run(run);
    if first == second {
        return first;
    }
    let what = format!("two runs of seed {} differ: {first:?}, {second:?}", run.seed);
    Outcome { violation: Some(Violation::new("determinism", what)), ..first }
}

/// Runs a seed once.
#[must_use]
pub fn run(run: &Run) -> Outcome {
    #[cfg(feature = "mutants")]
    Mutant::choose(run.mutant);
    let mut world = World::new(run);
    let violation = world.go().err();
    #[cfg(feature = "mutants")]
    Mutant::choose(None);
    let (begun, committed) = world.cluster.audit().counts();
    Outcome {
        begun,
        committed,
        time: world.now,
        trace: world.trace.hash(),
        violation,
        ..world.outcome
    }
}

fn settings(rng: &mut Rng) -> Settings {
    let span = |rng: &mut Rng, low_ms, high_ms| Duration::from_millis(rng.between(low_ms, high_ms));
    let vote_timeout = span(rng, 20, 400);
    let coordinator = CoordinatorConfig {
        vote_timeout,
        resend_after: span(rng, 5, 100),
        resend_after_max: span(rng, 100, 1_000),
        attempts_max: rng.between(1, 8) as u32,
        forget_batch: rng.between(1, 64) as usize,
        ..CoordinatorConfig::default()
    };
    let resource = ResourceManagerConfig {
        // Some participants ask the log for the outcome very early. If the log has no decision yet,
        // this request aborts the transaction.
        resolve_after: if rng.chance(300_000) { span(rng, 2, 20) } else { vote_timeout * 2 },
        resolve_after_max: Duration::from_secs(2),
        remembered_max: *rng.pick(&[300, 3_000, 1_000_000]),
        epochs_max: *rng.pick(&[5, 1_000]),
        ..ResourceManagerConfig::default()
    };
    Settings { coordinator, resource, decisions: DecisionsConfig::default() }
}

impl Faults {
    fn none() -> Self {
        Self {
            lost_ppm: 0,
            doubled_ppm: 0,
            late_ppm: 0,
            late: 0,
            crash_every: 0,
            cut_every: 0,
            cut_max: 0,
            usurp_every: 0,
        }
    }

    fn draw(rng: &mut Rng) -> Self {
        let strength = |rng: &mut Rng| *rng.pick(&[0, 0, 1_000, 10_000, 50_000]);
        Self {
            lost_ppm: strength(rng),
            doubled_ppm: strength(rng),
            late_ppm: strength(rng) / 5,
            late: rng.between(20 * MS, 5 * SECOND),
            crash_every: *rng.pick(&[0, 20 * MS, 100 * MS, 500 * MS]),
            cut_every: *rng.pick(&[0, 100 * MS, 500 * MS]),
            cut_max: rng.between(5 * MS, SECOND),
            usurp_every: *rng.pick(&[0, 20 * MS, 200 * MS]),
        }
    }
}

impl World {
    fn new(run: &Run) -> Self {
        let mut rng = Rng::new(run.seed);
        let settings = settings(&mut rng);
        let faults = if run.calm { Faults::none() } else { Faults::draw(&mut rng) };
        let (coordinators, shards) = (rng.between(1, 3) as u8, rng.between(2, 5) as u8);
        let clients = Clients::new(rng.fork(), shards);
        let (data, own) = clients.opening();
        let mut happened = Happened::default();
        let cluster = Cluster::new(settings, coordinators, data, own, &mut happened);
        let schedules = vec![Schedule::default(); usize::from(coordinators + shards) + 1];
        let mut world = Self {
            now: 0,
            queue: Queue::default(),
            cluster,
            clients,
            coordinators,
            schedules,
            faults,
            delay: rng.between(20_000, MS),
            sync: rng.between(20_000, 2 * MS),
            sweep_every: *rng.pick(&[20 * MS, 200 * MS, SECOND]),
            late_until: 0,
            left: run.transactions,
            trace: Trace::new(false),
            outcome: Outcome::default(),
            rng,
        };
        world.send(happened.sent);
        let clients = world.rng.between(4, 40) as u32;
        for client in 0..clients {
            world.queue.push(10 * MS, Event::Thinks(client));
        }
        for number in 0..coordinators {
            world.queue.push(world.sweep_every, Event::Sweeps(number));
        }
        for (every, event) in [
            (world.faults.crash_every, Event::Crashes),
            (world.faults.cut_every, Event::Cut),
            (world.faults.usurp_every, Event::Usurps),
        ] {
            if every > 0 {
                let at = 10 * MS + world.rng.interval(every);
                world.queue.push(at, event);
            }
        }
        world
    }

    fn go(&mut self) -> Result<(), Violation> {
        while self.left > 0 {
            let Some((at, event)) = self.queue.pop(SimTime::MAX) else { break };
            self.now = at;
            self.happen(event)?;
        }
        self.faults = Faults::none();
        self.schedules.iter_mut().for_each(|schedule| schedule.cut_until = 0);
        let until = self.now + FINISH_MAX;
        let mut at_rest = self.cluster.at_rest();
        while let Some((at, event)) = self.queue.pop(until) {
            self.now = at;
            let swept = matches!(event, Event::Sweeps(_));
            self.happen(event)?;
            if swept && self.now > self.late_until {
                at_rest = self.cluster.at_rest();
                if at_rest.is_ok() {
                    break;
                }
            }
        }
        at_rest?;
        let shards = self.cluster.shards().map(super::shard::Shard::data);
        self.clients.verdict(shards, self.cluster.log().data())
    }

    fn clock(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    fn schedule(&mut self, place: Endpoint) -> &mut Schedule {
        let last = self.schedules.len() - 1;
        let number = match place {
            Endpoint::Coordinator(number, _) => usize::from(number),
            Endpoint::Shard(number) => usize::from(self.coordinators + number),
            Endpoint::Log => last,
        };
        &mut self.schedules[number]
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        let mut happened = Happened::default();
        let (place, what, number) = match event {
            Event::Arrives(packet) => {
                let place = packet.to;
                let cut_until = self.schedule(place).cut_until;
                if cut_until > self.now {
                    return Ok(());
                }
                self.cluster.deliver(self.clock(), *packet, &mut happened)?;
                (place, "arrives", 0)
            }
            Event::Syncs(place, writes) => {
                self.schedule(place).syncing = false;
                self.cluster.sync(self.clock(), place, writes, &mut happened)?;
                (place, "syncs", writes as u64)
            }
            Event::Tick(place) => {
                let due = self.schedule(place).tick_at;
                if due != Some(self.now) {
                    return Ok(());
                }
                self.schedule(place).tick_at = None;
                self.cluster.tick(self.clock(), place, &mut happened)?;
                (place, "tick", 0)
            }
            Event::Thinks(client) => {
                if self.left == 0 {
                    return Ok(());
                }
                let coordinator = self.rng.below(u64::from(self.coordinators)) as u8;
                let plan = self.clients.think(client);
                match self.cluster.begin(self.clock(), coordinator, &plan, &mut happened)? {
                    Ok(txn) => {
                        self.left -= 1;
                        self.clients.begun(txn, coordinator);
                    }
                    Err(_) => {
                        self.clients.not_begun();
                        self.queue.push(self.now + MS, Event::Thinks(client));
                    }
                }
                (Endpoint::Coordinator(coordinator, 0), "thinks", u64::from(client))
            }
            Event::Sweeps(number) => {
                self.queue.push(self.now + self.sweep_every, Event::Sweeps(number));
                let none = TxnId { epoch: Epoch(0), sequence: 0 };
                self.cluster.sweep(number, none, &mut happened);
                (Endpoint::Coordinator(number, 0), "sweeps", 0)
            }
            Event::Crashes => {
                if self.faults.crash_every == 0 {
                    return Ok(());
                }
                let at = self.now + self.rng.interval(self.faults.crash_every);
                self.queue.push(at, Event::Crashes);
                let places: Vec<Endpoint> = self.cluster.places().collect();
                let place = *self.rng.pick(&places);
                self.outcome.crashes += 1;
                self.cluster.crash(self.clock(), place, &mut happened)?;
                if let Endpoint::Coordinator(number, _) = place {
                    for client in self.clients.lost(number) {
                        self.queue.push(self.now + MS, Event::Thinks(client));
                    }
                }
                (place, "crashes", 0)
            }
            Event::Cut => {
                if self.faults.cut_every == 0 {
                    return Ok(());
                }
                let at = self.now + self.rng.interval(self.faults.cut_every);
                self.queue.push(at, Event::Cut);
                let places: Vec<Endpoint> = self.cluster.places().collect();
                let place = *self.rng.pick(&places);
                let until = self.now + self.rng.between(MS, self.faults.cut_max);
                self.schedule(place).cut_until = until;
                (place, "cut", until)
            }
            Event::Usurps => {
                if self.faults.usurp_every == 0 {
                    return Ok(());
                }
                let at = self.now + self.rng.interval(self.faults.usurp_every);
                self.queue.push(at, Event::Usurps);
                let number = self.rng.below(u64::from(self.coordinators)) as u8;
                Cluster::start_second_process(number, &mut happened);
                (Endpoint::Coordinator(number, 0), "usurps", 0)
            }
        };
        self.trace.note(self.now, 0, what, number, happened.sent.len() as u64);
        for (txn, answer) in &happened.answers {
            if let Some(client) = self.clients.answered(*txn, answer)? {
                let pause = self.rng.below(MS);
                self.queue.push(self.now + pause, Event::Thinks(client));
            }
        }
        self.send(happened.sent);
        self.attend(place);
        Ok(())
    }

    /// Schedules the next sync and the next tick of a process.
    fn attend(&mut self, place: Endpoint) {
        let writes = self.cluster.unsynced(place);
        if writes > 0 && !self.schedule(place).syncing {
            self.schedule(place).syncing = true;
            let at = self.now + self.rng.between(self.sync / 2, self.sync);
            self.queue.push(at, Event::Syncs(place, writes));
        }
        let Some(due) = self.cluster.next_deadline(place) else { return };
        let due = u64::try_from(due.as_nanos()).unwrap_or(u64::MAX).max(self.now);
        if self.schedule(place).tick_at.is_none_or(|at| at > due) {
            self.schedule(place).tick_at = Some(due);
            self.queue.push(due, Event::Tick(place));
        }
    }

    fn send(&mut self, packets: Vec<Packet>) {
        for packet in packets {
            let cut_until = self.schedule(packet.from).cut_until;
            if cut_until > self.now || self.rng.chance(self.faults.lost_ppm) {
                self.outcome.disturbed += 1;
                continue;
            }
            let mut at = self.now + self.rng.between(self.delay / 4, self.delay);
            if self.rng.chance(self.faults.late_ppm) {
                self.outcome.disturbed += 1;
                at += self.rng.below(self.faults.late);
                self.late_until = self.late_until.max(at);
            }
            if self.rng.chance(self.faults.doubled_ppm) {
                self.outcome.disturbed += 1;
                // The duplicate has either a short delay, or a delay that can last far beyond the
                // end of its transaction.
                let pause = *self.rng.pick(&[self.delay, self.faults.late]);
                let again = at + self.rng.below(pause);
                self.late_until = self.late_until.max(again);
                self.queue.push(again, Event::Arrives(Box::new(packet.again())));
            }
            self.queue.push(at, Event::Arrives(Box::new(packet)));
        }
    }
}
