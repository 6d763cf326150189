//! Simulates the clients that read and write keys. Each client has one operation in progress, and
//! the clients remember the values that they have seen.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::ProposalId;

use super::{
    Checks, Context, Counters,
    events::{Event, NodeEvent, Op},
};
use crate::{
    check::{BoundedRead, Violation},
    clock::{MS, SimTime},
    history::{Action, Alarm, Ending, Key, Level, Value},
    rng::Rng,
};

/// Probability, per million, that a client tries to end an alarm that blocks its writes.
const UNBLOCK_PPM: u64 = 300_000;
/// Number of old keys that a client deletes at a time to free space in the store.
const OLD_KEYS: Key = 100;

/// The index of the request kind "read at an earlier revision". Lower indexes stand for the request
/// kinds in [`LoadOptions::weights`](crate::options::LoadOptions::weights).
const PAST_READS: usize = 6;
/// The index of the request kind "raise or end an alarm".
const ALARMS: usize = 7;
/// The index of the request kind "read with a random consistency level".
const LEVEL_READS: usize = 8;

/// The age limit for the statistics of `Stale` reads. An older answer counts as outdated.
const STALE_AGE: Duration = Duration::from_millis(100);

/// The client id of operations that the simulator itself sends to test the cluster.
pub(crate) const PROBE: u32 = u32::MAX;

/// For each consistency level, the oldest state that the answer to an operation may show.
#[derive(Clone, Copy, Debug)]
struct Floors {
    linearizable: i64,
    session: i64,
    bounded: BoundedRead,
}

#[derive(Debug)]
pub(crate) struct Clients {
    rng: Rng,
    /// For each key, the last value that a client has seen. A compare-and-swap uses this value as
    /// the expected value.
    seen: BTreeMap<Key, Value>,
    revision: i64,
    /// Whether the last put was refused because of an alarm.
    is_blocked: bool,
    values: Value,
    /// The operations whose clients still wait for an answer.
    open: BTreeMap<Op, Floors>,
    stopped: bool,
}

impl Clients {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            seen: BTreeMap::new(),
            revision: 1,
            is_blocked: false,
            values: 0,
            open: BTreeMap::new(),
            stopped: false,
        }
    }

    /// Schedules the first request of every client.
    pub(crate) fn begin(&mut self, context: &mut Context) {
        for client in 0..context.options.load.clients {
            let load = &context.options.load;
            let at = load.awake(context.now + self.rng.interval(load.think));
            context.queue.push(at, Event::Think { client });
        }
    }

    /// Stops all new requests.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }

    /// Sends a random request of a client to a random node.
    pub(crate) fn think(&mut self, context: &mut Context, client: u32) {
        if !self.stopped {
            let node = self.rng.between(1, context.options.nodes);
            let request = self.draw(context, client);
            let patience = context.options.load.patience;
            self.ask(context, client, node, request, patience);
        }
    }

    /// Sends a write to a node, with the client id `PROBE`. Each node has a separate key.
    pub(crate) fn probe(&mut self, context: &mut Context, node: u64, patience: SimTime) -> Op {
        self.values += 1;
        let action = Action::Put { key: PROBE_KEYS + node as Key, value: self.values };
        self.ask(context, PROBE, node, action, patience)
    }

    /// Sends a read to a node, with the client id `PROBE`. It reads the keys written by
    /// [`probe`](Self::probe), so that the checkers can judge both the revision and the values of
    /// the answer.
    pub(crate) fn look(&mut self, context: &mut Context, node: u64, patience: SimTime) -> Op {
        let first = PROBE_KEYS + 1;
        let to = first + context.options.nodes as Key;
        self.order(context, node, Action::Read { from: first, to }, patience)
    }

    /// Sends a request to a node, with the client id `PROBE`.
    pub(super) fn order(
        &mut self,
        context: &mut Context,
        node: u64,
        request: Action,
        patience: SimTime,
    ) -> Op {
        self.ask(context, PROBE, node, request, patience)
    }

    /// A request to compact the store's history up to the highest revision that any client has
    /// seen.
    pub(super) fn compaction(&self) -> Action {
        Action::Compact { revision: self.revision }
    }

    /// A request to delete all keys that clients have written.
    pub(super) fn deletion_of_all(context: &Context) -> Action {
        Action::Delete { from: 0, to: first_key(context) + context.options.load.keys }
    }

    fn ask(
        &mut self,
        context: &mut Context,
        client: u32,
        node: u64,
        request: Action,
        patience: SimTime,
    ) -> Op {
        let now = context.now;
        let age = match request {
            Action::ReadWith { level: Level::Bounded { age }, .. } => age,
            _ => STALE_AGE,
        };
        let op = context.run.history.call(client, node, now, request, ProposalId::NONE);
        let Checks { freshness, sessions, .. } = &context.checks;
        let floors = Floors {
            linearizable: freshness.floor(),
            session: sessions.floor(client),
            bounded: BoundedRead::begin(freshness, age, now),
        };
        self.open.insert(op, floors);
        let arrives = now + self.rng.between(20_000, 2 * MS);
        context.queue.push(arrives, Event::At { node, life: 0, event: NodeEvent::Request { op } });
        context.queue.push(now + patience, Event::GiveUp { op });
        op
    }

    fn draw(&mut self, context: &Context, client: u32) -> Action {
        let load = &context.options.load;
        let first = first_key(context);
        if self.is_blocked && self.rng.chance(UNBLOCK_PPM) {
            return self.unblock(first, load.alarms > 0);
        }
        let key = first + self.rng.below(u64::from(load.keys)) as Key;
        let to = (key + 1 + self.rng.below(4) as Key).min(first + load.keys);
        self.values += 1;
        let value = self.values;
        let mut weights =
            load.weights.into_iter().chain([load.past_reads, load.alarms, load.level_reads]);
        let mut ticket = self.rng.below(weights.clone().sum());
        let kind = weights.position(|weight| {
            let hit = ticket < weight;
            ticket = ticket.saturating_sub(weight);
            hit
        });
        match kind {
            Some(0) => Action::Put { key, value },
            Some(1) => Action::Delete { from: key, to },
            Some(2) => {
                let expect = self.seen.get(&key).copied();
                // Sometimes a swap expects an impossible value, so that failed swaps are tested
                // too.
                let expect = if self.rng.chance(100_000) { Some(Value::MAX) } else { expect };
                Action::Swap { key, expect, value }
            }
            Some(3) => Action::PutAll { keys: (key..to).collect(), value },
            Some(4) => Action::Compact { revision: self.revision - self.rng.below(40) as i64 },
            Some(PAST_READS) => {
                let revision = (self.revision - self.rng.below(80) as i64).max(1);
                Action::ReadAt { from: key, to, revision }
            }
            Some(LEVEL_READS) => {
                let level = match self.rng.below(4) {
                    0 => Level::Linearizable,
                    1 => Level::Session { revision: context.checks.sessions.floor(client) },
                    2 => Level::Bounded { age: Duration::from_millis(self.rng.between(1, 900)) },
                    _ => Level::Stale,
                };
                Action::ReadWith { from: key, to, level }
            }
            Some(ALARMS) if self.rng.chance(200_000) => Action::AllowAlarms,
            Some(ALARMS) => self.change_alarm(false),
            _ => Action::Read { from: key, to },
        }
    }

    /// Returns a request that may help to end an alarm. The request deletes old keys, compacts the
    /// history, or ends an alarm that a client has raised. It deletes only keys below `first`,
    /// because clients still use the keys from `first` upwards.
    fn unblock(&mut self, first: Key, has_alarms: bool) -> Action {
        match self.rng.below(4) {
            0 | 1 if has_alarms => self.change_alarm(true),
            0 | 2 if first > 0 => {
                let from = self.rng.below(u64::from(first)) as Key;
                Action::Delete { from, to: (from + OLD_KEYS).min(first) }
            }
            _ => self.compaction(),
        }
    }

    /// Raises or ends a random alarm. There are only four different alarms. So a later request soon
    /// picks the same alarm by chance, and ends it.
    fn change_alarm(&mut self, ends: bool) -> Action {
        let alarm = *self.rng.pick(&[Alarm::NoSpace, Alarm::Corrupt]);
        Action::ChangeAlarm { alarm, member: self.rng.between(1, 2), by_quota: false, ends }
    }

    /// Handles the outcome of an operation, but only if the client is still waiting for the answer.
    pub(crate) fn reply(
        &mut self,
        context: &mut Context,
        op: Op,
        ending: Ending,
    ) -> Result<(), Violation> {
        let Some(operation) = context.run.history.get(op) else { return Ok(()) };
        let Some(floors) = self.open.remove(&op) else { return Ok(()) };
        let (client, node) = (operation.client, operation.node);
        match &ending {
            Ending::Answered { answer, .. } => {
                context.counters.answered += 1;
                if answer.revision > 0 {
                    let Context { checks, counters, .. } = context;
                    floors.check(checks, counters, &operation.action, node, answer.revision)?;
                    context.checks.freshness.told(context.now, answer.revision);
                    context.checks.sessions.told(client, answer.revision);
                    self.revision = self.revision.max(answer.revision);
                }
                if let Action::Put { .. } = operation.action {
                    self.is_blocked = answer.is_refusal();
                    context.counters.alarmed += u64::from(self.is_blocked);
                }
                if !answer.is_refusal() {
                    self.learn(&operation.action, answer.done, &answer.seen);
                }
            }
            Ending::Refused { .. } => context.counters.refused += 1,
            Ending::Unknown => context.counters.unknown += 1,
        }
        if ending != Ending::Unknown {
            context.run.history.end(op, ending);
        }
        self.next(context, client);
        Ok(())
    }

    /// Makes a client stop waiting for its operation. The client never learns the outcome.
    pub(crate) fn give_up(&mut self, context: &mut Context, op: Op) {
        if self.open.remove(&op).is_none() {
            return;
        }
        context.counters.unknown += 1;
        if let Some(client) = context.run.history.get(op).map(|operation| operation.client) {
            self.next(context, client);
        }
    }

    fn next(&mut self, context: &mut Context, client: u32) {
        if client != PROBE {
            let load = &context.options.load;
            let at = load.awake(context.now + self.rng.interval(load.think));
            context.queue.push(at, Event::Think { client });
        }
    }

    fn forget(&mut self, from: Key, to: Key) {
        for key in from..to {
            self.seen.remove(&key);
        }
    }

    fn learn(&mut self, action: &Action, done: bool, seen: &[crate::history::Seen]) {
        match action {
            Action::Put { key, value } => {
                self.seen.insert(*key, *value);
            }
            Action::Swap { key, value, .. } if done => {
                self.seen.insert(*key, *value);
            }
            Action::PutAll { keys, value } => {
                self.seen.extend(keys.iter().map(|key| (*key, *value)));
            }
            Action::Delete { from, to } => self.forget(*from, *to),
            Action::Read { from, to } => {
                self.forget(*from, *to);
                self.seen.extend(seen.iter().map(|seen| (seen.key, seen.value)));
            }
            // These reads can show old values.
            Action::ReadAt { .. } | Action::ReadWith { .. } => {}
            _ => self.seen.extend(seen.iter().map(|seen| (seen.key, seen.value))),
        }
    }
}

impl Floors {
    /// Checks the revision in an answer against the operation's consistency level. Also counts the
    /// reads that would violate the next stronger level. The count shows whether the run really
    /// tests the difference between the two levels.
    fn check(
        self,
        checks: &Checks,
        counters: &mut Counters,
        request: &Action,
        node: u64,
        revision: i64,
    ) -> Result<(), Violation> {
        let Checks { freshness, sessions, .. } = checks;
        let linearizable = freshness.answered(node, self.linearizable, revision);
        let session = sessions.answered(node, self.session, revision);
        let bounded = self.bounded.answered(node, revision);
        let level = match request {
            Action::ReadWith { level, .. } => *level,
            _ => Level::Linearizable,
        };
        let (promised, stronger, behind) = match level {
            Level::Linearizable => return linearizable,
            Level::Session { .. } => (session, linearizable, &mut counters.session_reads_behind),
            Level::Bounded { .. } => (bounded, session, &mut counters.bounded_reads_behind),
            Level::Stale => (Ok(()), bounded, &mut counters.stale_reads_behind),
        };
        *behind += u64::from(stronger.is_err());
        promised
    }
}

/// The first key of the range that clients currently use.
fn first_key(context: &Context) -> Key {
    let load = &context.options.load;
    (context.now / load.keys_for.max(1)) as Key * load.keys
}

/// The base for the keys that the simulator itself writes. Node `n` has the key `PROBE_KEYS + n`.
pub(crate) const PROBE_KEYS: Key = 90_000_000;
