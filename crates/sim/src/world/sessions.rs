//! Simulates clients that have leases and take locks. Sometimes a client pauses until its lease has
//! expired, and then continues as if nothing had happened.
//!
//! A session takes these steps:
//!
//! 1. It gets a lease and keeps renewing it.
//! 2. It puts its key into the queue of a lock.
//! 3. When it owns the lock, it writes once or twice.
//! 4. It unlocks, or lets its lease expire.
//!
//! For each write, the session randomly chooses one of two *registers*. A register is a key of the
//! store. The *guarded* register accepts a write only if the writer's fencing token is valid. The
//! *unguarded* register accepts every write, to show what happens without fencing.
//!
//! Every request has an id. The session resends the request to random members until it gets an
//! answer.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use conclave_consensus::ProposalId;
use conclave_kv::{ClientId, Renewal, RequestId};

use super::{
    Context, World,
    events::{Event, NodeEvent, Op},
    node::Node,
    serving::{KEEPER, ServingEvent, token_of},
};
use crate::{
    check::{LeaseEnd, Owned, Violation, check_fencing, check_ownership, stale_effects},
    clock::{MS, SECOND, SimTime},
    history::{Action, Ending, Key, Then, Value, key_bytes},
    model::Model,
    options::SessionOptions,
    rng::Rng,
};

/// The client id of the first session.
pub(super) const SESSIONS: u32 = 1 << 20;
/// The first key of the lock queues. There are at most 100 locks. Each lock has a queue with one
/// key for each lease.
const LOCK_KEYS: Key = 92_000_000;
/// Number of keys that are reserved for the queue of each lock.
const QUEUE_KEYS: Key = 10_000;
/// The first key of the guarded registers. There is one guarded register for each lock. A write to
/// a guarded register succeeds only if the writer's fencing token is valid.
const FENCED_KEYS: Key = 93_000_000;
/// The first key of the unguarded registers. There is one unguarded register for each lock. An
/// unguarded register accepts every write.
const CONTROL_KEYS: Key = 93_000_100;
/// Sessions write only values above this number.
const VALUES: Value = 1 << 40;
/// Time that a session waits for a lock at one member before it asks another member.
const TURN_PATIENCE: SimTime = 5 * SECOND;

/// An event for a session.
#[derive(Clone, Debug)]
pub(crate) enum SessionEvent {
    /// The session takes its next step. The event is ignored if `step` is outdated, because the
    /// session has moved on in the meantime.
    Go { step: u64 },
    /// The outcome of the session's operation arrives.
    Reply { op: Op, ending: Ending },
    /// The session has waited too long for the answer to its operation.
    Overdue { op: Op, attempt: u32 },
    /// The session must renew a lease.
    Renew { lease: i64 },
    /// The outcome of a renewal. `None` if the session must ask another member.
    Renewed { lease: i64, sent: SimTime, outcome: Option<Renewal> },
    /// The session no longer waits for the lock. `owned` is a revision at which the session owned
    /// the lock, or `None` if the session's key has left the queue.
    Turn { op: Op, owned: Option<i64> },
    /// The session was waiting for a lock at a member, and that member has stopped.
    Broken { op: Op },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The session is in no queue.
    Idle,
    /// The session waits in the queue. The operation `op` put the session's key into the queue, and
    /// `token` is the fencing token.
    Waits { op: Op, token: i64 },
    /// The session was told that it owns the lock. `effects` is the number of writes that the
    /// session still has to do.
    Owns { token: i64, effects: u64 },
}

#[derive(Debug)]
struct Session {
    /// The id of the lease, or 0 if the session has none.
    lease: i64,
    ttl_seconds: i64,
    lock: u32,
    state: State,
    /// The current operation.
    op: Option<Op>,
    /// Number of times that the current operation was sent.
    attempt: u32,
    /// The member that receives the renewals.
    node: u64,
    /// The number of steps that the session has taken. Events for earlier steps are ignored.
    step: u64,
    stands_until: SimTime,
    /// When the last renewal was sent. If the member cannot answer the renewal, the session sends
    /// it to the next member.
    renewal: SimTime,
}

#[derive(Debug)]
pub(crate) struct Sessions {
    rng: Rng,
    all: Vec<Session>,
    leases: i64,
    values: Value,
    /// For each value that was written to a guarded register, the fencing token of the writer.
    fenced: BTreeMap<Value, i64>,
    /// For each value that was written to an unguarded register, the fencing token of the writer.
    /// An unguarded register ignores fencing tokens.
    control: BTreeMap<Value, i64>,
    owned: Vec<Owned>,
    /// The session that last owned each lock.
    last: BTreeMap<u32, u32>,
    stopped: bool,
}

/// The common prefix of all keys in the queue that contains `key`.
pub(super) fn lock_folder(key: Key) -> Bytes {
    let mut folder = key_bytes(key);
    folder.truncate("k92nn".len());
    folder.into()
}

fn queue_of(lock: u32) -> Range<Key> {
    let first = LOCK_KEYS + lock * QUEUE_KEYS;
    first..first + QUEUE_KEYS
}

impl Session {
    fn key(&self) -> Key {
        queue_of(self.lock).start + self.lease as Key % QUEUE_KEYS
    }
}

impl Context {
    pub(super) fn tell_session(&mut self, session: u32, event: SessionEvent) {
        let at = self.now + self.run.side_rng.between(20_000, MS / 5);
        self.queue.push(at, Event::Session { session, event });
    }

    pub(super) fn tell_turn(&mut self, op: Op, owned: Option<i64>) {
        self.tell_waiter(op, SessionEvent::Turn { op, owned });
    }

    /// Sends an event to the session that waits for an operation.
    pub(super) fn tell_waiter(&mut self, op: Op, event: SessionEvent) {
        if let Some(session) = Sessions::session_of(self, op) {
            self.tell_session(session, event);
        }
    }
}

impl Sessions {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            all: Vec::new(),
            leases: 0,
            values: VALUES,
            fenced: BTreeMap::new(),
            control: BTreeMap::new(),
            owned: Vec::new(),
            last: BTreeMap::new(),
            stopped: false,
        }
    }

    /// Starts every session.
    pub(crate) fn begin(&mut self, context: &mut Context) {
        let Some(options) = context.options.sessions.clone() else { return };
        context.checks.leases.drift_ppm = context.options.faults.drift_ppm;
        for session in 0..options.sessions {
            let lock = self.rng.below(u64::from(options.locks)) as u32;
            self.all.push(Session {
                lease: 0,
                ttl_seconds: 0,
                lock,
                state: State::Idle,
                op: None,
                attempt: 0,
                node: 1,
                step: 0,
                stands_until: 0,
                renewal: 0,
            });
            // In a run without faults, the leader must stay the same while the sessions run. So the
            // sessions start only after the first election.
            let first = if options.stand_ppm == 0 { 5 * SECOND } else { 0 };
            let at = context.now + first + self.rng.below(SECOND);
            context.queue.push(at, Event::Session { session, event: SessionEvent::Go { step: 0 } });
        }
    }

    /// Stops all requests of sessions, including renewals.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }

    fn go(&mut self, context: &mut Context, session: u32, mean: SimTime) {
        let step = self.all[session as usize].step;
        let at = context.now + self.rng.interval(mean);
        context.queue.push(at, Event::Session { session, event: SessionEvent::Go { step } });
    }

    pub(crate) fn happen(
        &mut self,
        context: &mut Context,
        session: u32,
        event: SessionEvent,
    ) -> Result<(), Violation> {
        let Some(options) = context.options.sessions.clone().filter(|_| !self.stopped) else {
            return Ok(());
        };
        let of = &mut self.all[session as usize];
        if of.stands_until > context.now {
            context.queue.push(of.stands_until, Event::Session { session, event });
            return Ok(());
        }
        match event {
            SessionEvent::Go { step } if step == of.step => self.act(context, session, &options),
            SessionEvent::Go { .. } => {}
            SessionEvent::Overdue { op, attempt } => {
                if (of.op, of.attempt) == (Some(op), attempt) {
                    self.send(context, session, op, &options);
                }
            }
            SessionEvent::Reply { op, ending } if of.op == Some(op) => {
                if let Ending::Answered { answer, .. } = &ending {
                    context.checks.freshness.told(context.now, answer.revision);
                    of.op = None;
                    context.counters.answered += 1;
                    context.run.history.end(op, ending);
                    self.learn(context, session, op);
                    if matches!(self.all[session as usize].state, State::Waits { .. }) {
                        self.pause_sometimes(context, session, &options);
                    }
                } else {
                    let (at, attempt) = (context.now + self.rng.interval(20 * MS), of.attempt);
                    let event = SessionEvent::Overdue { op, attempt };
                    context.queue.push(at, Event::Session { session, event });
                }
            }
            SessionEvent::Reply { .. } => {}
            SessionEvent::Renew { lease } => {
                if of.lease == lease {
                    let every = of.ttl_seconds.unsigned_abs() * SECOND / 3;
                    self.renew(context, session, lease, 0);
                    context.queue.push(context.now + every, Event::Session { session, event });
                }
            }
            SessionEvent::Renewed { lease, sent, outcome } => match outcome {
                Some(Renewal::Renewed { .. }) => context.checks.leases.renewed(lease, sent),
                Some(Renewal::Later) => {}
                // The lease has ended. Do nothing here, because the session notices the end of the
                // lease when its next operation with this lease fails.
                Some(Renewal::Unknown) => {}
                // The member is not the leader, or has not loaded the leases from the store yet.
                None if (of.lease, of.renewal) == (lease, sent) => {
                    of.node = of.node % context.options.nodes + 1;
                    self.renew(context, session, lease, 5 * MS);
                }
                None => {}
            },
            SessionEvent::Turn { op, owned } => {
                if of.op == Some(op) {
                    // The session does not know yet that it is in the queue, because the answer to
                    // its request is still on its way. So the session handles this event later.
                    context.queue.push(context.now + MS / 10, Event::Session { session, event });
                    return Ok(());
                }
                let State::Waits { op: waits, token } = of.state else { return Ok(()) };
                if waits != op {
                    return Ok(());
                }
                match owned {
                    None => self.lose(context, session),
                    Some(revision) => self.own(context, session, token, revision, &options),
                }
            }
            // The member has stopped, so the session asks another member immediately. Without this
            // event, the session would first wait for `TURN_PATIENCE`.
            SessionEvent::Broken { op } => {
                if matches!(of.state, State::Waits { op: waits, .. } if waits == op) {
                    of.state = State::Idle;
                    self.next(context, session);
                }
            }
        }
        Ok(())
    }

    /// Schedules the next step of the session.
    fn next(&mut self, context: &mut Context, session: u32) {
        self.all[session as usize].step += 1;
        self.go(context, session, MS / 10);
    }

    /// Restarts a session. The session assumes that its lease has ended, and requests a new lease.
    fn lose(&mut self, context: &mut Context, session: u32) {
        let of = &mut self.all[session as usize];
        (of.lease, of.state) = (0, State::Idle);
        self.next(context, session);
    }

    fn own(
        &mut self,
        context: &mut Context,
        session: u32,
        token: i64,
        revision: i64,
        options: &SessionOptions,
    ) {
        let of = &mut self.all[session as usize];
        of.state = State::Owns { token, effects: self.rng.between(1, 2) };
        self.owned.push(Owned { queue: queue_of(of.lock), key: of.key(), token, revision });
        if self.last.insert(of.lock, session).is_some_and(|last| last != session) {
            context.counters.handovers += 1;
        }
        self.next(context, session);
        self.pause_sometimes(context, session, options);
    }

    /// Sometimes pauses a session that owns a lock or waits for one. The pause is usually longer
    /// than the time to live of the session's lease.
    fn pause_sometimes(&mut self, context: &mut Context, session: u32, options: &SessionOptions) {
        if self.rng.chance(options.stand_ppm) {
            let of = &mut self.all[session as usize];
            let ttl = of.ttl_seconds.unsigned_abs() * SECOND;
            of.stands_until = context.now + self.rng.between(ttl / 2, 2 * ttl + SECOND);
            context.counters.stands += 1;
        }
    }

    fn act(&mut self, context: &mut Context, session: u32, options: &SessionOptions) {
        let of = &mut self.all[session as usize];
        let (lease, lock, own) = (of.lease, of.lock, of.key());
        self.values += 1;
        let value = self.values;
        let action = match of.state {
            _ if lease == 0 => {
                self.leases += 1;
                (of.lease, of.state) = (self.leases, State::Idle);
                of.ttl_seconds = self.rng.between(1, options.ttl_seconds_max) as i64;
                Action::Grant { lease: of.lease, ttl_seconds: of.ttl_seconds }
            }
            // If a session has waited too long, its current member may be cut off. So the session
            // joins the queue again through a random member.
            State::Idle | State::Waits { .. } => {
                of.state = State::Idle;
                Action::Guarded { key: own, created: 0, then: Then::Hold { value, lease } }
            }
            State::Owns { token, effects: 0 } => {
                of.state = State::Idle;
                of.lock = self.rng.below(u64::from(options.locks)) as u32;
                match self.rng.below(40) {
                    0 => {
                        of.lease = 0;
                        Action::Revoke { lease }
                    }
                    // The session crashes, and a new session takes its place.
                    1 => {
                        of.lease = 0;
                        return self.next(context, session);
                    }
                    _ => Action::Guarded { key: own, created: token, then: Then::Leave },
                }
            }
            State::Owns { token, effects } => {
                of.state = State::Owns { token, effects: effects - 1 };
                // Half of the writes go to an unguarded register, which does not check the fencing
                // token. If sessions never pause, fencing is unnecessary, so all writes go to the
                // unguarded register.
                if self.rng.bits() & 1 == 0 || options.stand_ppm == 0 {
                    self.control.insert(value, token);
                    Action::Put { key: CONTROL_KEYS + lock, value }
                } else {
                    self.fenced.insert(value, token);
                    let write = Then::Write { key: FENCED_KEYS + lock, value };
                    Action::Guarded { key: own, created: token, then: write }
                }
            }
        };
        let client = SESSIONS + session;
        let op = context.run.history.call(client, 0, context.now, action, ProposalId::NONE);
        let of = &mut self.all[session as usize];
        (of.op, of.attempt) = (Some(op), 0);
        of.step += 1;
        self.send(context, session, op, options);
    }

    /// Sends an operation to a random member, for the first time or again.
    fn send(&mut self, context: &mut Context, session: u32, op: Op, options: &SessionOptions) {
        let node = self.rng.between(1, context.options.nodes);
        let of = &mut self.all[session as usize];
        of.attempt += 1;
        let event = SessionEvent::Overdue { op, attempt: of.attempt };
        context.queue.push(context.now + options.patience, Event::Session { session, event });
        let arrives = context.now + self.rng.between(20_000, MS / 5);
        context.queue.push(arrives, Event::At { node, life: 0, event: NodeEvent::Request { op } });
    }

    fn renew(&mut self, context: &mut Context, session: u32, lease: i64, after: SimTime) {
        let sent = context.now + after;
        let arrives = sent + self.rng.between(20_000, MS);
        let renew = ServingEvent::Renew { session, lease, sent };
        let of = &mut self.all[session as usize];
        of.renewal = sent;
        context
            .queue
            .push(arrives, Event::At { node: of.node, life: 0, event: NodeEvent::Serving(renew) });
    }

    fn learn(&mut self, context: &mut Context, session: u32, op: Op) {
        let Some(operation) = context.run.history.get(op) else { return };
        let called = operation.called;
        let action = operation.action.clone();
        let Some(answer) = operation.answer().cloned() else { return };
        let of = &mut self.all[session as usize];
        match action {
            Action::Grant { lease, ttl_seconds } if answer.done => {
                context.checks.leases.granted(lease, ttl_seconds, called);
                let event = SessionEvent::Renew { lease };
                let first = context.now + ttl_seconds.unsigned_abs() * SECOND / 3;
                context.queue.push(first, Event::Session { session, event });
            }
            Action::Guarded { then: Then::Hold { .. }, .. } => match token_of(&answer) {
                Some(token) => {
                    of.state = State::Waits { op, token };
                    of.step += 1;
                    let event = SessionEvent::Go { step: of.step };
                    context
                        .queue
                        .push(context.now + TURN_PATIENCE, Event::Session { session, event });
                    return;
                }
                None => return self.lose(context, session),
            },
            // The store has refused the guarded write: the session no longer owns the lock.
            Action::Guarded { then: Then::Write { .. }, .. } if !answer.done => {
                return self.lose(context, session);
            }
            _ => {}
        }
        self.next(context, session);
    }

    /// The session that sent an operation, or `None` if the sender is a client without a session.
    pub(crate) fn session_of(context: &Context, op: Op) -> Option<u32> {
        let client = context.run.history.get(op)?.client;
        (SESSIONS..KEEPER).contains(&client).then(|| client - SESSIONS)
    }

    /// The request id of a session's operation. Every retry of the operation has the same id.
    pub(super) fn request_of(context: &Context, op: Op) -> Option<RequestId> {
        let client = ClientId(Self::session_of(context, op)?.into());
        Some(RequestId { client, sequence: op as u64 })
    }
}

impl World {
    /// Checks that leases end in time when sessions no longer renew them. During the check,
    /// leadership is transferred to another node, except in a run without faults.
    pub(crate) fn end_leases(&mut self) -> Result<(), Violation> {
        let Some(options) = self.context.options.sessions.clone() else { return Ok(()) };
        self.users.sessions.stop();
        let (stopped, chosen) = (self.context.now, self.context.checks.machines.last());
        let leader = self.leader();
        let target =
            self.healthy().into_iter().find(|node| Some(*node) != leader && self.votes(*node));
        // In a run without faults, the leader must stay the same.
        if let Some(target) = target.filter(|_| self.context.healed) {
            self.hand_over(target)?;
        }
        self.run_until(self.context.now + self.elections(2))?;
        let ttl = options.ttl_seconds_max * SECOND;
        let ttl = ttl + ttl * self.context.checks.leases.drift_ppm / 1_000_000;
        loop {
            // The time limit starts when a lease's time to live was last reset. A reset happens
            // when the lease is renewed, when the leader changes, and when a lagging leader learns
            // about the lease. The limit is the time to live, plus one election timeout, plus time
            // to propose the end of the lease.
            let begun = stopped.max(self.context.run.took_over).max(self.context.caught_up);
            let until = begun + ttl + self.elections(1) + SECOND / 2;
            if self.context.now >= until {
                break;
            }
            self.run_until(until)?;
        }
        // A follower that needs a snapshot learns the end later. The run checks it again after it
        // has caught up.
        let leader = self.leader();
        self.check_no_leases(|node| {
            leader.is_some_and(|it| it != node.id) && node.lacked(stopped, chosen)
        })
    }

    /// Checks that the leases of the sessions have ended on all members.
    pub(crate) fn check_leases_ended(&self) -> Result<(), Violation> {
        self.check_no_leases(|_| self.context.options.sessions.is_none())
    }

    fn check_no_leases(&self, is_excused: impl Fn(&Node) -> bool) -> Result<(), Violation> {
        let mut members = self.members().filter(|node| !is_excused(node));
        match members.find_map(|node| node.leases().first().map(|lease| (node.id, *lease))) {
            Some((node, lease)) => {
                let what = format!(
                    "lease {lease} still exists on node {node}, although no session renews it"
                );
                Err(Violation::new("lease bounded late", what))
            }
            None => Ok(()),
        }
    }

    /// Checks leases and locks.
    pub(crate) fn check_sessions(&mut self, model: &Model) -> Result<(), Violation> {
        let Sessions { fenced, control, owned, .. } = &self.users.sessions;
        check_ownership(owned.clone(), model)?;
        check_fencing(model, fenced)?;
        self.context.counters.stale_effects += stale_effects(model, control).len() as u64;
        self.context.checks.leases.never_early(self.lease_ends())
    }

    /// For each expired lease, the time at which a leader proposed to end it. If several commands
    /// end the same lease, only the command that was chosen first counts.
    fn lease_ends(&self) -> Vec<LeaseEnd> {
        let history = &self.context.run.history;
        let expired = history.operations().iter().filter_map(|operation| match &operation.action {
            Action::Expire { leases } => Some((operation.id, (leases, operation))),
            _ => None,
        });
        let expired: BTreeMap<ProposalId, _> = expired.collect();
        let mut ends: BTreeMap<i64, LeaseEnd> = BTreeMap::new();
        for (_, chosen) in self.context.checks.machines.chosen() {
            let Some((leases, operation)) = expired.get(&chosen.id) else { continue };
            for lease in *leases {
                let end = LeaseEnd { lease: *lease, node: operation.node, at: operation.called };
                ends.entry(*lease).or_insert(end);
            }
        }
        ends.into_values().collect()
    }
}
