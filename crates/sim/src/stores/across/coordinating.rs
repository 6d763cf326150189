//! Coordinates the transactions of a node's clients. This module mirrors `node::across`, and the
//! code in `conclave-commit` that carries out a coordinator's effects.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_api::etcdserverpb::{TxnRequest, TxnResponse};
#[cfg(feature = "mutants")]
use conclave_consensus::Mutant;
use conclave_consensus::{GroupId, Time};
use conclave_kv::{
    across::{self, Branch},
    command::{self, Revision},
};
use conclave_twopc::{
    Answer, Cause, Coordinator, CoordinatorConfig, LogRefusal, ParticipantId, Patience, Refusal,
    Request, Transaction, TxnId, Unfinished, Verdict,
    coordinator::{Effect, Input},
};
use prost::Message as _;

use super::{
    AcrossEvent, Ask, Outcome, Wanted,
    calls::{Call, CallError, Read},
    clients::ClientEvent,
    recovering::{Ages, Work},
};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    stores::{
        context::{Context, Event, NodeEvent},
        node::Node,
    },
};

/// Number of initial attempts in which a transaction does not wait for locks: it fails immediately
/// if a key is locked. Later attempts wait for the locks.
const PROMPT_ATTEMPTS: u32 = 3;
/// A node schedules a retry of a transaction only if less than this time has passed since the
/// client's request.
const LAST_START: SimTime = 1_000 * MS;
/// If the coordinator has no *epoch*, the node waits about this long and then retries the
/// transaction. The epoch is a number that permits the coordinator to record decisions. No
/// transaction can begin without it.
const EPOCH_PAUSE: SimTime = 20 * MS;

/// Why a node calls a store. A node never has two calls for the same purpose at the same time.
///
/// The *anchor* of a transaction is the store that decides whether the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::stores) enum Purpose {
    /// The command of a client for a single store.
    Command(u64),
    /// The read of a client.
    Read(u64),
    /// The renewal of a client's lease.
    Renewal(u64),
    /// A coordinator needs an epoch.
    Epoch(GroupId),
    /// The store prepares its part.
    Prepare(TxnId, GroupId),
    /// The *anchor*, which is one of the stores, decides whether the transaction commits.
    Decide(TxnId),
    /// The store carries out the outcome.
    Finish(TxnId, GroupId),
    /// Asks the *anchor* to delete its records of finished transactions. The anchor is the store
    /// that decided these transactions. The number makes each call unique.
    Forget(u64),
    /// A replica of a store asks a transaction's coordinator whether the transaction is still
    /// running.
    Question(TxnId, GroupId),
    /// A replica of the store catches up before it finishes an overdue transaction.
    CatchUp(TxnId, GroupId),
    /// Checks that the first store, an *anchor*, applies commands. The second store has parts
    /// whose outcomes this anchor must tell.
    Probe(GroupId, GroupId),
    /// The store needs the outcome of a transaction whose coordinator is lost.
    Resolve(TxnId, GroupId),
    /// Sends the outcome of a committed transaction to one of its stores, because the coordinator
    /// is lost. The last field is the index of that store in `Unfinished::listeners`.
    Deliver(GroupId, Arc<Unfinished>, usize),
}

/// A client's transaction over several stores.
#[derive(Debug)]
struct Running {
    parts: Vec<(GroupId, TxnRequest)>,
    attempt: u32,
    last_start: SimTime,
    txn: Option<TxnId>,
    is_committed: bool,
    /// The responses of the stores that have carried out their parts. `None` if the response is
    /// lost.
    responses: BTreeMap<GroupId, Option<TxnResponse>>,
}

/// The transactions of a node. A crash ends them.
#[derive(Debug)]
pub(in crate::stores) struct Across {
    pub(super) anchors: BTreeMap<GroupId, Coordinator>,
    running: BTreeMap<u64, Running>,
    numbers: BTreeMap<TxnId, u64>,
    pub(super) calls: BTreeMap<u64, Purpose>,
    /// The number of calls so far.
    pub(super) called: u64,
    forgotten: u64,
    /// The reads that wait because a transaction has locked their keys.
    pub(super) blocked: Vec<Read>,
    /// When this node first saw each unfinished transaction.
    pub(super) ages: Ages,
    /// The parts whose coordinators are lost, and that wait for the probe of their anchor.
    pub(super) lost: BTreeSet<Work>,
    tick_at: SimTime,
}

impl Default for Across {
    fn default() -> Self {
        Self {
            anchors: BTreeMap::new(),
            running: BTreeMap::new(),
            numbers: BTreeMap::new(),
            calls: BTreeMap::new(),
            called: 0,
            forgotten: 0,
            blocked: Vec::new(),
            ages: Ages::default(),
            lost: BTreeSet::new(),
            tick_at: SimTime::MAX,
        }
    }
}

/// The id of a store as a participant of transactions.
pub(super) fn participant(group: GroupId) -> ParticipantId {
    ParticipantId(group.0)
}

/// The number of a store's decision log. If the store decides a transaction, the transaction's id
/// contains this number.
fn log_of(group: GroupId) -> u32 {
    u32::try_from(group.0).unwrap_or(u32::MAX)
}

/// The store that decides the outcome of a transaction with these parts.
fn anchor_of(parts: &[(GroupId, TxnRequest)]) -> Option<GroupId> {
    parts.iter().map(|(group, _)| *group).max()
}

fn part_of(part: Bytes) -> TxnRequest {
    TxnRequest::decode(part).unwrap_or_default()
}

/// Whether a retry of a failed transaction can succeed. The failed attempt certainly changed
/// nothing, and `cause` says why it failed.
fn can_succeed_later(cause: &Cause) -> bool {
    match cause {
        Cause::Refused { why, .. } | Cause::Log(LogRefusal::OwnPart(why)) => {
            !matches!(why, Refusal::Rejected(_))
        }
        Cause::Votes(_) => false,
        _ => true,
    }
}

impl Node {
    /// The time that coordinators see.
    fn across_time(&self, context: &Context) -> Duration {
        Duration::from_nanos(self.clock.read(context.now).0)
    }

    /// Handles an event of a transaction, of a call or of a lease.
    pub(in crate::stores) fn happen_across(
        &mut self,
        context: &mut Context,
        event: AcrossEvent,
    ) -> Result<(), Violation> {
        match event {
            AcrossEvent::Ask(ask) => self.asked(context, &ask),
            AcrossEvent::Cancel(number) => self.cancel(context, number),
            AcrossEvent::Attempt(number) => self.attempt(context, number),
            AcrossEvent::Call(group, call, asker) => self.serve_call(context, group, &call, asker),
            AcrossEvent::AskOthers(group, call, asker) => {
                self.ask_others(context, group, &call, asker);
                Ok(())
            }
            AcrossEvent::Answered(call, answer) => {
                let purpose = self.life.as_mut().and_then(|life| life.across.calls.remove(&call));
                purpose.map_or(Ok(()), |purpose| self.called(context, purpose, answer))
            }
            AcrossEvent::Broken(call) => {
                let purpose = self.life.as_mut().and_then(|life| life.across.calls.remove(&call));
                let unknown = Err(CallError::Unknown);
                purpose.map_or(Ok(()), |purpose| self.called(context, purpose, unknown))
            }
            AcrossEvent::IsRunning(coordinator, txn, asker) => {
                self.answer_replica(context, coordinator, txn, asker)
            }
            AcrossEvent::Tick => self.tick_across(context),
            AcrossEvent::KeepLeases => self.keep_leases(context),
        }
    }

    fn asked(&mut self, context: &mut Context, ask: &Ask) -> Result<(), Violation> {
        let number = ask.number;
        let (group, payload) = match &ask.wanted {
            Wanted::Txn(parts) if parts.len() > 1 => {
                let running = Running {
                    parts: parts.clone(),
                    attempt: 0,
                    last_start: context.now + LAST_START,
                    txn: None,
                    is_committed: false,
                    responses: BTreeMap::new(),
                };
                if let Some(life) = &mut self.life {
                    life.across.running.insert(number, running);
                }
                return self.attempt(context, number);
            }
            Wanted::Txn(parts) => match parts.first() {
                Some((group, txn)) => (*group, command::txn(Revision::Next, txn)),
                None => return Ok(()),
            },
            Wanted::Put(group, put) => (*group, command::put(Revision::Next, put)),
            Wanted::Grant(group, id, ttl) => (*group, super::etcd::grant(*id, *ttl)),
            Wanted::Alarm(group, raises) => (*group, super::quota::change_alarm(*raises)),
            Wanted::Read(group, range) => {
                return self.call(
                    context,
                    *group,
                    Call::Read(range.clone()),
                    Purpose::Read(number),
                );
            }
            Wanted::Renew(group, lease) => {
                return self.call(context, *group, Call::Renew(*lease), Purpose::Renewal(number));
            }
        };
        let payload = match ask.id {
            Some(id) => command::identified(&payload, id),
            None => payload,
        };
        self.call(context, group, Call::Apply(payload), Purpose::Command(number))
    }

    /// Stops a transaction whose client no longer waits. If the transaction is undecided, it
    /// aborts.
    fn cancel(&mut self, context: &mut Context, number: u64) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(running) = life.across.running.remove(&number) else { return Ok(()) };
        let Some(txn) = running.txn else { return Ok(()) };
        life.across.numbers.remove(&txn);
        self.step_anchor(context, GroupId(txn.epoch.log().into()), Input::Cancel(txn))
    }

    /// Sends the outcome of a request to its client.
    pub(super) fn tell(&self, context: &mut Context, number: u64, outcome: Outcome) {
        let at = context.now + self.delay(context);
        context.queue.push(at, Event::Client(ClientEvent::Answered(number, outcome)));
    }

    fn delay(&self, context: &mut Context) -> SimTime {
        context.rng.between(20_000, MS)
    }

    fn attempt(&mut self, context: &mut Context, number: u64) -> Result<(), Violation> {
        let now = self.across_time(context);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Across { running, anchors, numbers, .. } = &mut life.across;
        let Some(of) = running.get_mut(&number) else { return Ok(()) };
        let Some(anchor) = anchor_of(&of.parts) else { return Ok(()) };
        #[cfg(feature = "mutants")]
        let anchor = match of.parts.first() {
            Some((lowest, _)) if Mutant::AnchorOfAnyOrder.is_on() && number & 1 == 0 => *lowest,
            _ => anchor,
        };
        let (mut parts, mut own) = (Vec::new(), None);
        for (group, part) in &of.parts {
            let part = Bytes::from(part.encode_to_vec());
            if *group == anchor {
                own = Some(part);
            } else {
                parts.push((participant(*group), part));
            }
        }
        let patience = if of.attempt < PROMPT_ATTEMPTS { Patience::None } else { Patience::InTurn };
        let coordinator = anchors.entry(anchor).or_insert_with(|| {
            let config = CoordinatorConfig {
                vote_timeout: Duration::from_secs(2),
                resend_after: Duration::from_millis(100),
                resend_after_max: Duration::from_secs(1),
                ..CoordinatorConfig::default()
            };
            Coordinator::new(now, config, Arc::new(Branch))
        });
        let transaction = Transaction { parts, own, terms: Bytes::new(), patience };
        match coordinator.begin(now, transaction) {
            Ok(txn) => {
                of.txn = Some(txn);
                numbers.insert(txn, number);
            }
            Err(_) if context.now < of.last_start => {
                let event = NodeEvent::Across(AcrossEvent::Attempt(number));
                context.later(self.machine, self.lives, EPOCH_PAUSE, event);
            }
            Err(_) => {
                running.remove(&number);
                self.tell(context, number, Outcome::Nothing);
            }
        }
        self.coordinate(context, anchor)
    }

    /// Passes an input to the coordinator for `anchor`. This coordinator runs the transactions that
    /// the store `anchor` decides.
    pub(super) fn step_anchor(
        &mut self,
        context: &mut Context,
        anchor: GroupId,
        input: Input,
    ) -> Result<(), Violation> {
        let now = self.across_time(context);
        let Some(life) = &mut self.life else { return Ok(()) };
        if let Some(coordinator) = life.across.anchors.get_mut(&anchor) {
            // Errors are expected here, because the coordinator refuses late and repeated messages.
            // Carry out the coordinator's effects even after an error.
            let _ = coordinator.step(now, input);
        }
        self.coordinate(context, anchor)
    }

    /// Carries out the effects of a coordinator.
    fn coordinate(&mut self, context: &mut Context, anchor: GroupId) -> Result<(), Violation> {
        let mut effects = Vec::new();
        if let Some(life) = &mut self.life
            && let Some(coordinator) = life.across.anchors.get_mut(&anchor)
        {
            coordinator.drain(&mut effects);
        }
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::OpenEpoch => {
                    let owner = self.member.node.to_be_bytes();
                    let call = Call::Apply(across::open_epoch(log_of(anchor), &owner));
                    self.call(context, anchor, call, Purpose::Epoch(anchor))?;
                }
                Effect::Ask { to, txn, request } => {
                    let store = GroupId(to.0);
                    let (command, purpose) = match request {
                        Request::Prepare { part, patience } => (
                            across::prepare_for(self.id(), txn, &part_of(part), patience),
                            Purpose::Prepare(txn, store),
                        ),
                        Request::Finish { outcome, .. } => {
                            (across::finish(txn, &outcome), Purpose::Finish(txn, store))
                        }
                        // This request cannot occur here. The coordinator sends it only if a
                        // transaction has a single participant. Here, every transaction has at
                        // least two: the deciding store and another store.
                        Request::CommitOnePhase { .. } => continue,
                    };
                    self.call(context, store, Call::Apply(command), purpose)?;
                }
                Effect::Decide(proposal) => {
                    let own = match &proposal.verdict {
                        Verdict::LastAgent { part, .. } => Some(part_of(part.clone())),
                        Verdict::Outcome(_) => None,
                    };
                    let command = across::decide(&proposal, own.as_ref());
                    let call = if own.is_some() { Call::DecideWithPart } else { Call::Apply };
                    self.call(context, anchor, call(command), Purpose::Decide(proposal.txn))?;
                }
                Effect::Forget { txns, floor } => {
                    let command = across::forget(&txns, floor);
                    self.forget_transactions(context, anchor, command)?;
                }
                Effect::Answer { txn, answer } => self.decided(context, anchor, txn, answer)?,
                Effect::Breach { txn, by } => {
                    let what =
                        format!("store {by} is not prepared for transaction {txn}, which commits");
                    return Err(Violation::new("promises are kept", what));
                }
            }
        }
        self.arm_across(context);
        Ok(())
    }

    pub(super) fn forget_transactions(
        &mut self,
        context: &mut Context,
        anchor: GroupId,
        command: Bytes,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.across.forgotten += 1;
        let purpose = Purpose::Forget(life.across.forgotten);
        self.call(context, anchor, Call::Apply(command), purpose)
    }

    fn arm_across(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let deadlines = life.across.anchors.values().filter_map(Coordinator::next_deadline);
        let Some(deadline) = deadlines.min() else { return };
        let deadline = Time(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX));
        let at = self.clock.when(deadline).max(context.now + 1);
        if at < life.across.tick_at {
            life.across.tick_at = at;
            let event = NodeEvent::Across(AcrossEvent::Tick);
            context.queue.push(at, Event::At { machine: self.machine, life: life.number, event });
        }
    }

    fn tick_across(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.across.tick_at > context.now {
            return Ok(());
        }
        life.across.tick_at = SimTime::MAX;
        let anchors: Vec<GroupId> = life.across.anchors.keys().copied().collect();
        anchors.into_iter().try_for_each(|anchor| self.step_anchor(context, anchor, Input::Tick))
    }

    /// Handles the result of an attempt: ends the transaction, or retries it.
    fn decided(
        &mut self,
        context: &mut Context,
        anchor: GroupId,
        txn: TxnId,
        answer: Answer,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Across { running, numbers, .. } = &mut life.across;
        let Some(number) = numbers.get(&txn).copied() else { return Ok(()) };
        let Some(of) = running.get_mut(&number) else { return Ok(()) };
        let outcome = match answer {
            Answer::Committed { votes, .. } => {
                let own = votes.last().and_then(|own| TxnResponse::decode(own.clone()).ok());
                of.is_committed = true;
                context.counters.transactions += 1;
                of.responses.insert(anchor, own);
                self.end_if_finished(context, number);
                return Ok(());
            }
            Answer::Aborted(cause) if can_succeed_later(&cause) && context.now < of.last_start => {
                numbers.remove(&txn);
                of.txn = None;
                let pause = MS << of.attempt.min(5);
                of.attempt += 1;
                context.counters.attempts += 1;
                let event = NodeEvent::Across(AcrossEvent::Attempt(number));
                context.later(self.machine, self.lives, pause, event);
                return Ok(());
            }
            Answer::Aborted(_) => Outcome::Nothing,
            Answer::Unknown => Outcome::Unknown,
        };
        numbers.remove(&txn);
        running.remove(&number);
        self.tell(context, number, outcome);
        Ok(())
    }

    /// Answers the client once all stores have carried out their parts of the committed
    /// transaction.
    fn end_if_finished(&mut self, context: &mut Context, number: u64) {
        let Some(life) = &mut self.life else { return };
        let Across { running, numbers, .. } = &mut life.across;
        let is_finished = |of: &Running| of.is_committed && of.responses.len() == of.parts.len();
        if !running.get(&number).is_some_and(is_finished) {
            return;
        }
        let Some(mut of) = running.remove(&number) else { return };
        if let Some(txn) = of.txn {
            numbers.remove(&txn);
        }
        let response = |(group, _): &(GroupId, TxnRequest)| of.responses.remove(group).flatten();
        let all: Option<Vec<TxnResponse>> = of.parts.iter().map(response).collect();
        // The transaction has committed. But if a response is lost, the client does not learn the
        // results. So the client gets the outcome `Unknown`.
        self.tell(context, number, all.map_or(Outcome::Unknown, Outcome::Done));
    }

    /// Records that a store has carried out its part of a transaction.
    pub(super) fn finished(
        &mut self,
        context: &mut Context,
        txn: TxnId,
        store: GroupId,
        response: Option<TxnResponse>,
    ) {
        let Some(life) = &mut self.life else { return };
        let Some(number) = life.across.numbers.get(&txn).copied() else { return };
        if let Some(of) = life.across.running.get_mut(&number) {
            of.responses.entry(store).or_insert(response);
        }
        self.end_if_finished(context, number);
    }
}
