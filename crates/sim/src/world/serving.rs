//! Simulates how a member serves clients with sessions. The member manages the leases while it
//! leads. It also serves the clients that wait in lock queues.
//!
//! [`Keeper`], [`Lessor`] and [`Waiter`] of `conclave_kv` make the decisions, as on a real node.
//! This module replaces the tasks and timers of a real node.
//!
//! When a member requests a *read barrier*, the leader answers with a slot. The member's state is
//! recent enough once it has applied that slot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::conclave::kv::v1::{Command, command::Operation as Wire};
use conclave_consensus::{Ballot, Proposal, ReadId, Slot, Time};
use conclave_kv::{
    Duty, Keeper, KeyObserver, LeaseChange, LeaseObserver, Lessor, Proposed,
    queue::{TURN_AGE_MAX, Turn, Waiter},
};
use conclave_replica::{Freshness, HostInput};
use prost::Message;

use super::{
    Context,
    events::{Event, NodeEvent, Op},
    node::{GROUP, Node},
    sessions::{SessionEvent, lock_folder},
};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    history::{Action, Answer, Ending, Then, key_bytes},
    options::SessionOptions,
};

/// The client id that the leader uses for its own proposals about leases and the quota.
pub(super) const KEEPER: u32 = u32::MAX - 1;

/// The delay before a refused read barrier is requested again.
const RETRY_PAUSE: SimTime = 20 * MS;

/// An event on a member that serves sessions.
#[derive(Clone, Debug)]
pub(crate) enum ServingEvent {
    /// The member does its pending work for sessions: it handles changes of the store and the
    /// results of read barriers.
    Go,
    /// An action that the lease `Keeper` has requested reaches its time limit. `duty` is the number
    /// of the action.
    Overdue { duty: u64 },
    /// The member checks again whether a waiting client is first in its queue.
    Again { op: Op },
    /// A session requests a renewal of its lease.
    Renew { session: u32, lease: i64, sent: SimTime },
}

/// The reason for a read barrier.
#[derive(Debug)]
enum Question {
    /// The lease keeper needs to know whether this member still leads.
    Leads { duty: u64 },
    /// A session wants to renew its lease. `asked` is the time on the member's clock when the
    /// request arrived.
    Renewal { session: u32, lease: i64, sent: SimTime, asked: Time },
    /// A waiting client seems to be first in its queue. After the barrier, the member checks this
    /// again. The second check must see the revision `floor` or a later one.
    Turn { op: Op, floor: i64 },
}

/// Notifications from the store that are not processed yet.
#[derive(Debug, Default)]
struct News {
    /// Granted and ended leases.
    leases: Vec<LeaseChange>,
    /// For each key, the operations that wait until this key changes.
    awaited: BTreeMap<Box<[u8]>, BTreeSet<Op>>,
    /// Waiting operations that must check the store again.
    woken: BTreeSet<Op>,
}

/// Receives the notifications that the store sends.
#[derive(Debug, Default)]
pub(super) struct Observer(Mutex<News>);

impl Observer {
    fn news(&self) -> MutexGuard<'_, News> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseObserver for Observer {
    fn leases_changed(&self, changes: &[LeaseChange]) {
        self.news().leases.extend_from_slice(changes);
    }
}

impl KeyObserver for Observer {
    fn awaits(&self, key: &[u8]) -> bool {
        self.news().awaited.contains_key(key)
    }

    fn changed(&self, keys: &[Box<[u8]>]) {
        let News { awaited, woken, .. } = &mut *self.news();
        woken.extend(keys.iter().filter_map(|key| awaited.get(key)).flatten());
    }

    fn replaced(&self) {
        let News { awaited, woken, .. } = &mut *self.news();
        woken.extend(awaited.values().flatten());
    }
}

impl News {
    fn wait(&mut self, op: Op, key: &[u8]) {
        self.awaited.entry(key.into()).or_default().insert(op);
    }

    fn forget(&mut self, op: Op, key: &[u8]) {
        if let Some(waiting) = self.awaited.get_mut(key) {
            waiting.remove(&op);
            if waiting.is_empty() {
                self.awaited.remove(key);
            }
        }
    }
}

/// A client that waits in a queue.
#[derive(Debug)]
struct Waiting {
    waiter: Waiter,
    own: Bytes,
    /// The key directly before this client's key in the queue.
    before: Option<Bytes>,
}

/// A member's state for the leases, locks and reads of clients. It is lost when the member stops.
#[derive(Debug)]
pub(super) struct Serving {
    checkpoint_every: Duration,
    election_timeout: Duration,
    patience: SimTime,
    observer: Arc<Observer>,
    keeper: Option<(Ballot, Keeper)>,
    /// The number of actions that the [`Keeper`] of the leases has requested so far.
    duties: u64,
    /// The number of the current action of the lease [`Keeper`]. Actions are numbered from 1.
    duty: Option<u64>,
    /// The time of the next scheduled check for work.
    go_at: SimTime,
    /// The reason for each open read barrier, and when the barrier was requested.
    questions: BTreeMap<ReadId, (Time, Question)>,
    /// Confirmed read barriers. Each of them waits until the member's state has reached the slot of
    /// the barrier.
    confirmed: Vec<(Slot, Time, Question)>,
    freshness: Freshness,
    refused: Vec<Question>,
    /// The outcomes of the proposals that the lease [`Keeper`] has requested. Each outcome is
    /// stored with the number of the keeper's action.
    proposed: Vec<(u64, Proposed)>,
    duty_of: BTreeMap<Op, u64>,
    waiters: BTreeMap<Op, Waiting>,
}

impl Serving {
    pub(super) fn new(
        options: &SessionOptions,
        election_timeout: Duration,
        observer: Arc<Observer>,
    ) -> Self {
        Self {
            checkpoint_every: options.checkpoint_every,
            election_timeout,
            patience: options.patience,
            observer,
            keeper: None,
            duties: 0,
            duty: None,
            go_at: SimTime::MAX,
            questions: BTreeMap::new(),
            confirmed: Vec::new(),
            freshness: Freshness::default(),
            refused: Vec::new(),
            proposed: Vec::new(),
            duty_of: BTreeMap::new(),
            waiters: BTreeMap::new(),
        }
    }

    /// The operations of clients that wait in a queue at this member. If the member stops, these
    /// waits end.
    pub(super) fn waiting(&self) -> impl Iterator<Item = Op> {
        self.waiters.keys().copied()
    }

    /// Removes an operation from the operations that wait in a queue at this member.
    fn leave(&mut self, op: Op) -> Option<Waiting> {
        let waiting = self.waiters.remove(&op)?;
        let mut news = self.observer.news();
        [Some(&waiting.own), waiting.before.as_ref()]
            .into_iter()
            .flatten()
            .for_each(|key| news.forget(op, key));
        drop(news);
        Some(waiting)
    }

    fn keeps_in(&self, ballot: Option<Ballot>) -> bool {
        self.keeper.as_ref().map(|(of, _)| *of) == ballot
    }

    /// Handles the outcome of a read barrier: the slot at which it was confirmed, or `None` if it
    /// was refused. Returns false if this module did not request the barrier.
    pub(super) fn barrier(&mut self, id: ReadId, at: Option<Slot>) -> bool {
        let Some((began, question)) = self.questions.remove(&id) else { return false };
        match at {
            Some(at) => self.confirmed.push((at, began, question)),
            None => self.refused.push(question),
        }
        true
    }
}

/// Translates a command of the lease keeper into an action for the history.
fn action_of(command: &[u8]) -> Action {
    match Command::decode(command).ok().and_then(|command| command.operation) {
        Some(Wire::ExpireLeases(expire)) => {
            Action::Expire { leases: expire.leases.iter().map(|lease| lease.id).collect() }
        }
        _ => Action::Remaining,
    }
}

impl Node {
    /// Schedules an event in which the member checks what it must do for the leases and locks of
    /// clients.
    pub(super) fn serve_soon(&mut self, context: &mut Context) {
        let soon = context.now + context.run.side_rng.between(1, MS / 5);
        self.serve_at(context, soon);
    }

    fn serve_at(&mut self, context: &mut Context, at: SimTime) {
        let Some(life) = &mut self.life else { return };
        let Some(serving) = &mut life.service.serving else { return };
        if at < serving.go_at {
            serving.go_at = at;
            let event = NodeEvent::Serving(ServingEvent::Go);
            context.queue.push(at, Event::At { node: self.id, life: life.number, event });
        }
    }

    /// Handles the outcome of a proposal from a client or from the leader itself.
    pub(super) fn conclude(&mut self, context: &mut Context, op: Op, ending: Ending) {
        if self.conclude_quota(context, op, &ending) {
            return;
        }
        let Some(operation) = context.run.history.get(op) else { return };
        let Some(serving) = self.life.as_mut().and_then(|life| life.service.serving.as_mut())
        else {
            return context.reply(op, ending);
        };
        if operation.client == KEEPER {
            let outcome = match ending {
                Ending::Answered { .. } => Proposed::Applied,
                Ending::Refused { .. } => Proposed::Dropped,
                Ending::Unknown => Proposed::Unknown,
            };
            if ending != Ending::Unknown {
                context.run.history.end(op, ending.heard_at(context.now));
            }
            serving.proposed.extend(serving.duty_of.remove(&op).map(|duty| (duty, outcome)));
            return self.serve_soon(context);
        }
        if let (
            Action::Guarded { key, then: Then::Hold { .. }, .. },
            Ending::Answered { answer, .. },
        ) = (&operation.action, &ending)
            && let Some(token) = token_of(answer)
        {
            let own: Bytes = key_bytes(*key).into();
            let mut news = serving.observer.news();
            news.wait(op, &own);
            news.woken.insert(op);
            drop(news);
            let waiter = Waiter::new(lock_folder(*key), own.clone(), token);
            serving.waiters.insert(op, Waiting { waiter, own, before: None });
            self.serve_soon(context);
        }
        context.reply(op, ending);
    }

    pub(super) fn serve(
        &mut self,
        context: &mut Context,
        event: ServingEvent,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(serving) = &mut life.service.serving else { return Ok(()) };
        match event {
            ServingEvent::Go => serving.go_at = SimTime::MAX,
            ServingEvent::Overdue { duty } => {
                if serving.duty == Some(duty) {
                    serving.proposed.push((duty, Proposed::Unknown));
                }
            }
            ServingEvent::Again { op } => {
                serving.observer.news().woken.insert(op);
            }
            ServingEvent::Renew { session, lease, sent } => {
                if life.service.serves {
                    if let Some((_, keeper)) = &mut serving.keeper {
                        keeper.renewal_arrived(now, lease);
                    }
                    return self
                        .confirm(context, Question::Renewal { session, lease, sent, asked: now });
                }
                context.tell_session(session, SessionEvent::Renewed { lease, sent, outcome: None });
                return Ok(());
            }
        }
        let leads = life.service.serves.then_some(life.service.ballot);
        if !serving.keeps_in(leads) {
            let patience = Duration::from_nanos(serving.patience);
            serving.keeper =
                leads.map(|ballot| (ballot, Keeper::new(serving.election_timeout, patience)));
            serving.duty = None;
            context.run.took_over = context.now;
        }
        let changes = std::mem::take(&mut serving.observer.news().leases);
        if let Some((_, keeper)) = &mut serving.keeper {
            keeper.changed(now, &changes);
        }
        let applied = life.groups[&GROUP].applier.applied();
        let confirmed: Vec<Question> = serving
            .confirmed
            .extract_if(.., |(at, ..)| *at <= applied)
            .map(|(_, began, question)| {
                serving.freshness.passed(began);
                question
            })
            .collect();
        let refused = std::mem::take(&mut serving.refused);
        for (question, is_confirmed) in
            confirmed.into_iter().map(|q| (q, true)).chain(refused.into_iter().map(|q| (q, false)))
        {
            self.answer(context, question, is_confirmed)?;
        }
        self.look_at_queues(context)?;
        self.keep_leases(context)
    }

    /// Requests a read barrier.
    fn confirm(&mut self, context: &mut Context, question: Question) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(serving) = &mut life.service.serving else { return Ok(()) };
        life.barriers += 1;
        let id = ReadId(life.barriers);
        serving.questions.insert(id, (now, question));
        self.input(context, HostInput::ReadBarrier { group: GROUP, id })
    }

    fn answer(
        &mut self,
        context: &mut Context,
        question: Question,
        is_confirmed: bool,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(serving) = &mut life.service.serving else { return Ok(()) };
        match question {
            Question::Leads { duty } => {
                if serving.duty == Some(duty)
                    && let Some((_, keeper)) = &mut serving.keeper
                {
                    serving.duty = None;
                    keeper.confirmed(now, is_confirmed);
                }
            }
            Question::Renewal { session, lease, sent, asked } => {
                let keeper = serving.keeper.as_mut().filter(|_| is_confirmed);
                let lessor = keeper.and_then(|(_, keeper)| keeper.answering(asked, now));
                let outcome = lessor.map(|lessor| lessor.renew(now, lease));
                context.tell_session(session, SessionEvent::Renewed { lease, sent, outcome });
            }
            Question::Turn { op, floor } => {
                if !is_confirmed {
                    let again = NodeEvent::Serving(ServingEvent::Again { op });
                    let event = Event::At { node: self.id, life: life.number, event: again };
                    context.queue.push(context.now + RETRY_PAUSE, event);
                } else {
                    self.end_wait(context, op, floor)?;
                }
            }
        }
        Ok(())
    }

    /// Tells a client that it is now first in its queue. The answer has a revision of at least
    /// `floor`.
    fn end_wait(&mut self, context: &mut Context, op: Op, floor: i64) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(waiting) = life.service.serving.as_mut().and_then(|serving| serving.leave(op))
        else {
            return Ok(());
        };
        let owned = waiting.waiter.confirmed(&life.service.reader).map_err(failed)?;
        if let Some(revision) = owned {
            context.checks.freshness.answered(self.id, floor, revision)?;
        }
        context.tell_turn(op, owned);
        Ok(())
    }

    /// Wakes the clients that wait for a changed key. For each of these clients, checks whether it
    /// is now first in its queue.
    fn look_at_queues(&mut self, context: &mut Context) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(serving) = &mut life.service.serving else { return Ok(()) };
        let is_fresh = serving.freshness.is_within(TURN_AGE_MAX, now);
        let mut first = Vec::new();
        let woken = std::mem::take(&mut serving.observer.news().woken);
        for op in woken {
            let Some(waiting) = serving.waiters.get_mut(&op) else { continue };
            let owned = match waiting.waiter.look(&life.service.reader).map_err(failed)? {
                Turn::Owns(revision) => Some(revision),
                Turn::Lost => None,
                Turn::Waits(before) => {
                    let mut news = serving.observer.news();
                    news.wait(op, &before);
                    if let Some(gone) = waiting
                        .before
                        .replace(before)
                        .filter(|gone| waiting.before.as_ref() != Some(gone))
                    {
                        news.forget(op, &gone);
                    }
                    continue;
                }
                Turn::Confirm => {
                    first.push(op);
                    continue;
                }
            };
            serving.leave(op);
            context.tell_turn(op, owned);
        }
        first.into_iter().try_for_each(|op| {
            if is_fresh {
                self.end_wait(
                    context,
                    op,
                    context.checks.freshness.floor_within(TURN_AGE_MAX, context.now),
                )
            } else {
                self.confirm(
                    context,
                    Question::Turn { op, floor: context.checks.freshness.floor() },
                )
            }
        })
    }

    /// Executes the next action that the lease keeper requests, if no earlier action is in
    /// progress.
    fn keep_leases(&mut self, context: &mut Context) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(serving) = &mut life.service.serving else { return Ok(()) };
        let Some((ballot, keeper)) = &mut serving.keeper else { return Ok(()) };
        for (duty, outcome) in std::mem::take(&mut serving.proposed) {
            if serving.duty == Some(duty) {
                serving.duty = None;
                keeper.confirmed(now, false);
                keeper.proposed(now, outcome);
            }
        }
        if serving.duty.is_some() {
            return Ok(());
        }
        let mut wanted = keeper.next(now, &life.service.reader);
        if wanted == Duty::TakeOver {
            let leases = life.service.reader.leases();
            let every = serving.checkpoint_every;
            let lessor = Lessor::checkpointing_every(every, now, serving.election_timeout, &leases);
            keeper.take_over(now, lessor);
            wanted = keeper.next(now, &life.service.reader);
        }
        if let Duty::Rest(until) = wanted {
            if let Some(until) = until {
                self.serve_at(context, self.clock.when(until).max(context.now + 1));
            }
            return Ok(());
        }
        serving.duties += 1;
        let (duty, ballot) = (serving.duties, *ballot);
        serving.duty = Some(duty);
        let overdue = NodeEvent::Serving(ServingEvent::Overdue { duty });
        let at = context.now + serving.patience;
        context.queue.push(at, Event::At { node: self.id, life: life.number, event: overdue });
        let Duty::Propose(payload) = wanted else {
            return self.confirm(context, Question::Leads { duty });
        };
        let id = life.next_proposal(self.member);
        let request = action_of(&payload);
        let op = context.run.history.call(KEEPER, self.id, context.now, request, id);
        life.service.waits.insert(id, op);
        if let Some(serving) = &mut life.service.serving {
            serving.duty_of.insert(op, duty);
        }
        let proposal = Proposal { id, payload };
        self.input(context, HostInput::ProposeIn { group: GROUP, ballot, proposal })
    }

    /// The ids of the leases in this member's state.
    pub(super) fn leases(&self) -> Vec<i64> {
        let infos = self.life.as_ref().map(|life| life.service.reader.leases()).unwrap_or_default();
        infos.iter().map(|info| info.granted.id).collect()
    }
}

/// The fencing token of a client that has joined the queue of a lock. `None` if the client could
/// not join, because its lease had ended.
pub(super) fn token_of(answer: &Answer) -> Option<i64> {
    if answer.done { Some(answer.revision) } else { answer.seen.first().map(|seen| seen.created) }
}

fn failed(error: conclave_kv::KvError) -> Violation {
    Violation::new("read", error.to_string())
}
