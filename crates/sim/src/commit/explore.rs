//! Explores two-phase commit exhaustively. The explorer runs the production code of the
//! coordinator, the participants and the decision log. It tries every order of events within given
//! limits.
//!
//! From each state, the explorer tries every possible next step:
//!
//! * A packet arrives. A copy of the packet can stay in flight and arrive again later.
//! * A disk completes its oldest write.
//! * A process reaches its next deadline.
//! * A process crashes and restarts.
//!
//! Packet loss needs no step of its own, because a lost packet is a packet that never arrives.
//!
//! The explorer also selects some states, according to [`Bounds::rest_every`]. From each selected
//! state, it runs all remaining work to completion. Afterwards, every process must have released
//! its locks and finished its transactions. Every transaction must have committed completely or not
//! at all.
//!
//! # How time is eliminated
//!
//! No process compares its clock with the clock of another process. So the explorer needs no global
//! time: every input arrives at time 0, and every timeout happens at the process's next deadline.
//! The explorer tries every order of the timeouts of different processes. The timeouts of a single
//! process always happen in the order of their deadlines.
//!
//! # Caveats
//!
//! The explorer treats two equal packets in flight as one packet. The reported path to a violation
//! is one of the shortest paths.

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    hash::{Hash, Hasher},
    rc::Rc,
    time::Duration,
};

use conclave_twopc::{CoordinatorConfig, Epoch, Patience, ResourceManagerConfig, TxnId};
use xxhash_rust::xxh3::Xxh3Default;

use super::{
    cluster::{Cluster, Endpoint, Happened, Packet, Plan, Settings},
    shard::{Data, Op},
};
use crate::check::Violation;

/// The limits of the exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Maximum total number of crashes of all processes.
    pub crashes: u8,
    /// Maximum number of duplicated packets. A duplicated packet stays in flight after it has
    /// arrived, so it can arrive again.
    pub repetitions: u8,
    /// Maximum total number of timeouts of all processes.
    pub timeouts: u8,
    /// Maximum number of times that a coordinator asks for unfinished commits.
    pub sweeps: u8,
    /// Maximum number of times that a second process of the coordinator starts while the first
    /// process still runs.
    pub usurpers: u8,
    /// The explorer selects about one in `rest_every` states. From each selected state, it runs all
    /// remaining work to completion and checks the result. If the value is 1, the explorer selects
    /// every state.
    pub rest_every: u64,
    /// The number of states after which the exploration stops, even if it is incomplete.
    pub states_max: usize,
}

/// The transactions to explore. Each case has a name, a number of participants, and the
/// transactions that start together.
#[must_use]
pub fn cases() -> Vec<(&'static str, usize, Vec<Plan>)> {
    let write = |shard: u8| (shard, vec![Op::Append(u32::from(shard), 1)]);
    let read = |shard: u8| (shard, vec![Op::Read(u32::from(shard))]);
    let own = Some(vec![Op::Append(9, 1)]);
    let plan = |parts: &[(u8, Vec<Op>)]| Plan { parts: parts.to_vec(), ..Plan::default() };
    let in_turn = Plan { patience: Patience::InTurn, ..plan(&[write(0), write(1)]) };
    vec![
        ("one participant", 1, vec![plan(&[write(0)])]),
        ("two participants", 2, vec![plan(&[write(0), write(1)])]),
        ("three participants", 3, vec![plan(&[write(0), write(1), write(2)])]),
        ("a writer and a reader", 2, vec![plan(&[write(0), read(1)])]),
        ("two readers", 2, vec![plan(&[read(0), read(1)])]),
        ("a last agent", 1, vec![Plan { own: own.clone(), ..plan(&[write(0)]) }]),
        ("a last agent and a reader", 1, vec![Plan { own: own.clone(), ..plan(&[read(0)]) }]),
        ("a last agent and two participants", 2, vec![Plan { own, ..plan(&[write(0), write(1)]) }]),
        ("two that conflict", 2, vec![plan(&[write(0), write(1)]), plan(&[write(1), write(0)])]),
        ("two that wait for locks", 2, vec![in_turn.clone(), in_turn]),
    ]
}

/// The result of an exploration.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of distinct states.
    pub states: usize,
    /// Number of steps from one state to another, including steps to states that were already
    /// found.
    pub steps: u64,
    /// Number of steps from the start to the most distant state.
    pub depth: usize,
    /// Number of states from which the explorer ran all remaining work to completion and checked
    /// the result.
    pub rested: usize,
    /// Whether all states within the bounds were explored.
    pub complete: bool,
    /// The first violation, and a shortest path to it.
    pub violation: Option<(Violation, Vec<String>)>,
}

impl Default for Bounds {
    /// Allows one crash, one repeated packet and two timeouts. From every state, the explorer runs
    /// all remaining work to completion and checks the result.
    fn default() -> Self {
        Self {
            crashes: 1,
            repetitions: 1,
            timeouts: 2,
            sweeps: 0,
            usurpers: 0,
            rest_every: 1,
            states_max: usize::MAX,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent =
            if self.complete { "the whole space within the bounds" } else { "a part of the space" };
        let Self { states, steps, depth, rested, .. } = self;
        write!(
            f,
            "{states} distinct states, {steps} steps, depth {depth}, {rested} also checked after \
             all work had finished: {extent}"
        )?;
        if let Some((violation, steps)) = &self.violation {
            write!(f, "\nVIOLATION {violation}")?;
            for (number, step) in (1..).zip(steps) {
                write!(f, "\n  {number:>3}. {step}")?;
            }
        }
        Ok(())
    }
}

/// An id that is lower than the id of every transaction.
const NONE: TxnId = TxnId { epoch: Epoch(0), sequence: 0 };

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Spent {
    crashes: u8,
    repetitions: u8,
    timeouts: u8,
    sweeps: u8,
    usurpers: u8,
}

#[derive(Clone, Debug)]
struct State {
    cluster: Cluster,
    /// The packets in flight, by their hashes.
    in_flight: BTreeMap<u64, Rc<Packet>>,
    spent: Spent,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Begins,
    Arrives(u64),
    ArrivesAndStays(u64),
    Syncs(Endpoint),
    Timeout(Endpoint),
    Crashes(Endpoint),
    Sweeps,
    Usurps,
}

fn print(value: &impl Hash) -> u128 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

impl State {
    fn print(&self) -> u128 {
        let mut hasher = Xxh3Default::new();
        self.cluster.hash(&mut hasher);
        self.in_flight.keys().for_each(|packet| hasher.write_u64(*packet));
        self.spent.hash(&mut hasher);
        hasher.digest128()
    }

    fn take(&mut self, happened: Happened) {
        for packet in happened.sent {
            self.in_flight.insert(print(&packet) as u64, Rc::new(packet));
        }
    }

    fn steps(&self, bounds: &Bounds) -> Vec<Step> {
        let mut steps: Vec<Step> =
            self.in_flight.keys().map(|packet| Step::Arrives(*packet)).collect();
        if self.spent.repetitions < bounds.repetitions {
            steps.extend(self.in_flight.keys().map(|packet| Step::ArrivesAndStays(*packet)));
        }
        if self.spent.sweeps < bounds.sweeps {
            steps.push(Step::Sweeps);
        }
        if self.spent.usurpers < bounds.usurpers {
            steps.push(Step::Usurps);
        }
        for place in self.cluster.places() {
            if self.cluster.unsynced(place) > 0 {
                steps.push(Step::Syncs(place));
            }
            if self.spent.timeouts < bounds.timeouts && self.cluster.next_deadline(place).is_some()
            {
                steps.push(Step::Timeout(place));
            }
            if self.spent.crashes < bounds.crashes {
                steps.push(Step::Crashes(place));
            }
        }
        steps
    }

    fn after(&self, step: Step, plans: &[Plan]) -> Result<Self, Violation> {
        let mut next = self.clone();
        let mut happened = Happened::default();
        let now = Duration::ZERO;
        match step {
            Step::Begins => {
                for plan in plans {
                    next.cluster
                        .begin(now, 0, plan, &mut happened)?
                        .expect("it has an epoch and room");
                }
            }
            Step::Arrives(packet) | Step::ArrivesAndStays(packet) => {
                next.in_flight.remove(&packet);
                let packet = self.in_flight[&packet].as_ref().clone();
                if matches!(step, Step::ArrivesAndStays(_)) {
                    next.spent.repetitions += 1;
                    happened.sent.push(packet.again());
                }
                next.cluster.deliver(now, packet, &mut happened)?;
            }
            Step::Syncs(place) => next.cluster.sync(now, place, 1, &mut happened)?,
            Step::Timeout(place) => {
                next.spent.timeouts += 1;
                let due = next.cluster.next_deadline(place).unwrap_or(now);
                next.cluster.tick(due, place, &mut happened)?;
            }
            Step::Sweeps => {
                next.spent.sweeps += 1;
                next.cluster.sweep(0, NONE, &mut happened);
            }
            Step::Usurps => {
                next.spent.usurpers += 1;
                Cluster::start_second_process(0, &mut happened);
            }
            Step::Crashes(place) => {
                next.spent.crashes += 1;
                next.cluster.crash(now, place, &mut happened)?;
            }
        }
        next.take(happened);
        Ok(next)
    }

    fn describe(&self, step: Step) -> String {
        match step {
            Step::Arrives(packet) => format!("arrives: {:?}", self.in_flight[&packet]),
            Step::ArrivesAndStays(packet) => {
                format!("arrives, and stays in flight: {:?}", self.in_flight[&packet])
            }
            other => format!("{other:?}"),
        }
    }

    /// Ends an explored path: delivers every packet, completes every write and triggers every
    /// timeout, until there is no more work. Then checks the final state.
    fn rest(mut self) -> Result<(), Violation> {
        let mut now = Duration::ZERO;
        for _round in 0..200 {
            loop {
                let mut happened = Happened::default();
                if let Some((_, packet)) = self.in_flight.pop_first() {
                    self.cluster.deliver(now, packet.as_ref().clone(), &mut happened)?;
                } else if let Some(place) = self
                    .cluster
                    .places()
                    .collect::<Vec<_>>()
                    .into_iter()
                    .find(|place| self.cluster.unsynced(*place) > 0)
                {
                    self.cluster.sync(now, place, usize::MAX, &mut happened)?;
                } else {
                    break;
                }
                self.take(happened);
            }
            let mut happened = Happened::default();
            let due = self
                .cluster
                .places()
                .filter_map(|place| Some((self.cluster.next_deadline(place)?, place)));
            let Some((due, place)) = due.min() else {
                if self.cluster.at_rest().is_ok() {
                    return Ok(());
                }
                // Let a coordinator ask the log for unfinished commits. If a coordinator gave up a
                // commit or crashed, only the log still knows that this commit is unfinished.
                self.cluster.sweep(0, NONE, &mut happened);
                self.take(happened);
                continue;
            };
            now = now.max(due);
            self.cluster.tick(now, place, &mut happened)?;
            self.take(happened);
        }
        self.cluster.at_rest()
    }
}

/// The numbered states from the first state to the one that the search expands.
///
/// A state takes kilobytes, and one level of the search can have millions of states. So the search
/// keeps only the origin of each state, and repeats the steps. Consecutive states share most of
/// their path, so few steps are repeated.
#[derive(Default)]
struct Path(Vec<(u32, State)>);

impl Path {
    /// Returns the state `number`, which is `depth` steps away from the first state.
    fn go_to(
        &mut self,
        number: u32,
        depth: usize,
        origins: &[(u32, Step)],
        plans: &[Plan],
    ) -> &State {
        if self.0.get(depth).is_none_or(|(kept, _)| *kept != number) {
            let (previous, step) = origins[number as usize];
            let state = self.go_to(previous, depth - 1, origins, plans).after(step, plans);
            self.0.truncate(depth);
            self.0.push((number, state.expect("the same step has passed before")));
        }
        &self.0[depth].1
    }
}

/// Settings that make a coordinator give up after only two attempts to reach a participant. The low
/// limit lets the explorer reach states in which the coordinator has given up.
fn settings() -> Settings {
    let second = Duration::from_secs(1);
    let coordinator = CoordinatorConfig {
        vote_timeout: second,
        resend_after: second,
        resend_after_max: second,
        attempts_max: 2,
        forget_batch: 1,
        ..CoordinatorConfig::default()
    };
    let resource = ResourceManagerConfig {
        resolve_after: second,
        resolve_after_max: second,
        ..ResourceManagerConfig::default()
    };
    Settings { coordinator, resource, ..Settings::default() }
}

/// Starts these transactions together on one coordinator. Then explores all later states within the
/// bounds. Stops at the first violation.
///
/// # Panics
/// If there are more than 2^32 states.
#[must_use]
pub fn explore(shards: usize, plans: &[Plan], bounds: Bounds) -> Report {
    let mut happened = Happened::default();
    let cluster =
        Cluster::new(settings(), 1, vec![Data::new(); shards], Data::new(), &mut happened);
    let mut start = State { cluster, in_flight: BTreeMap::new(), spent: Spent::default() };
    start.take(happened);
    // Before the transactions start, run steps without faults or timeouts until no such step is
    // left. These steps give the coordinator its *epoch*, which is the permission to record
    // decisions.
    while let Some(step) = start
        .steps(&Bounds {
            crashes: 0,
            repetitions: 0,
            timeouts: 0,
            sweeps: 0,
            usurpers: 0,
            ..bounds
        })
        .first()
    {
        start = start.after(*step, plans).expect("nothing has begun");
    }
    let mut report =
        Report { states: 0, steps: 0, depth: 0, rested: 0, complete: true, violation: None };
    let mut known = HashSet::new();
    let mut origins: Vec<(u32, Step)> = Vec::new();
    let mut found = None;
    let mut path = Path::default();
    match start.after(Step::Begins, plans) {
        Ok(state) => {
            known.insert(state.print());
            origins.push((0, Step::Begins));
            path.0.push((0, state));
        }
        Err(violation) => found = Some((None, violation)),
    }
    let mut level = 0..1;
    'search: while found.is_none() && !level.is_empty() {
        for number in level.clone() {
            let state = path.go_to(number, report.depth, &origins, plans);
            for step in state.steps(&bounds) {
                report.steps += 1;
                let next = match state.after(step, plans) {
                    Ok(next) => next,
                    Err(violation) => {
                        found = Some((Some((number, step)), violation));
                        break 'search;
                    }
                };
                let print = next.print();
                if !known.insert(print) {
                    continue;
                }
                origins.push((number, step));
                if (print as u64).is_multiple_of(bounds.rest_every) {
                    report.rested += 1;
                    if let Err(violation) = next.rest() {
                        found = Some((Some((number, step)), violation));
                        break 'search;
                    }
                }
                if origins.len() >= bounds.states_max {
                    report.complete = false;
                    break 'search;
                }
            }
        }
        level = level.end..u32::try_from(origins.len()).expect("fewer than 2^32 states");
        report.depth += usize::from(!level.is_empty());
    }
    report.states = origins.len();
    report.complete &= found.is_none();
    report.violation = found.map(|(last, violation)| {
        let mut steps = Vec::new();
        let mut at = last;
        while let Some((number, step)) = at {
            steps.push(step);
            at = (number > 0).then(|| origins[number as usize]);
        }
        steps.push(Step::Begins);
        steps.reverse();
        let mut told = Vec::new();
        let mut state = start;
        for step in steps {
            told.push(state.describe(step));
            match state.after(step, plans) {
                Ok(next) => state = next,
                Err(_) => break,
            }
        }
        (violation, told)
    });
    report
}
