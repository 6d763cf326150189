//! Simulates the clients. Each client has one request at a time, and sends it to a random node.
//!
//! A request that changes a single store has an id. If the outcome is unknown, the client repeats
//! the request, usually at another node, and the store must carry out the request only once.

use std::{collections::BTreeMap, sync::Arc};

use conclave_consensus::GroupId;
use conclave_kv::{ClientId, RequestId};

use super::{
    AcrossEvent, Ask, Outcome, Wanted,
    teams::{Asked, Team},
    temporary::extra_parts,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    rng::Rng,
    stores::context::{Context, Event, NodeEvent},
};

/// Maximum number of times that a client sends the same request.
const ATTEMPTS_MAX: u32 = 6;

/// An event for the clients.
#[derive(Debug)]
pub(in crate::stores) enum ClientEvent {
    /// A client sends its next request.
    Think(u32),
    /// A request arrives at a machine.
    Arrives(u64, Arc<Ask>),
    /// The answer to a request arrives.
    Answered(u64, Outcome),
    /// A client stops waiting for the answer.
    GiveUp(u64),
}

#[derive(Debug)]
struct Underway {
    client: u32,
    asked: Asked,
    wanted: Wanted,
    /// The number of parts in temporary stores. They are the last parts of the transaction.
    extra: usize,
    id: Option<RequestId>,
    /// When the client sent the request for the first time.
    called: SimTime,
    attempt: u32,
    machine: u64,
    /// Whether a store may have carried out an earlier attempt of this request, or may still carry
    /// it out.
    is_uncertain: bool,
}

/// All clients, and the checkers of their answers.
#[derive(Debug)]
pub(in crate::stores) struct Clients {
    rng: Rng,
    count: u32,
    think: SimTime,
    machines: u64,
    requests: u64,
    underway: BTreeMap<u64, Underway>,
    /// The *teams*, which are sets of clients that use the same keys. Client `n` belongs to
    /// `teams[n % teams.len()]`.
    teams: Vec<Team>,
    /// The clients send no new request before this time.
    pub(super) paused_until: SimTime,
    pub(in crate::stores) is_stopped: bool,
}

impl Clients {
    /// Clients that use these stores.
    pub(in crate::stores) fn new(
        mut rng: Rng,
        context: &Context,
        stores: &[GroupId],
        teams: u32,
    ) -> Self {
        let drift_ppm = context.options.faults.drift_ppm;
        Self {
            count: teams * rng.between(6, 24) as u32,
            think: rng.between(2 * MS, 40 * MS),
            machines: context.options.nodes,
            requests: 0,
            underway: BTreeMap::new(),
            teams: (0..teams).map(|number| Team::new(number, stores, drift_ppm)).collect(),
            rng,
            paused_until: 0,
            is_stopped: false,
        }
    }

    /// Schedules the first request of every client.
    pub(in crate::stores) fn begin(&mut self, context: &mut Context) {
        (0..self.count).for_each(|client| self.think_later(context, client));
    }

    fn think_later(&mut self, context: &mut Context, client: u32) {
        let at = context.now.max(self.paused_until) + self.rng.interval(self.think);
        context.queue.push(at, Event::Client(ClientEvent::Think(client)));
    }

    /// Whether no client waits for an answer.
    pub(in crate::stores) fn are_idle(&self) -> bool {
        self.underway.is_empty()
    }

    pub(in crate::stores) fn happen(
        &mut self,
        context: &mut Context,
        event: ClientEvent,
    ) -> Result<(), Violation> {
        match event {
            ClientEvent::Think(client) => {
                self.think(context, client);
                Ok(())
            }
            ClientEvent::Answered(number, outcome) => self.answered(context, number, outcome),
            ClientEvent::GiveUp(number) => {
                if let Some(underway) = self.underway.get(&number) {
                    let (machine, event) = (underway.machine, AcrossEvent::Cancel(number));
                    let event = Event::At { machine, life: 0, event: NodeEvent::Across(event) };
                    context.queue.push(context.now + self.rng.between(20_000, MS), event);
                }
                self.answered(context, number, Outcome::Unknown)
            }
            ClientEvent::Arrives(..) => Ok(()),
        }
    }

    fn think(&mut self, context: &mut Context, client: u32) {
        if self.is_stopped {
            return;
        }
        let team = client as usize % self.teams.len();
        let (asked, mut wanted) = self.teams[team].think(&mut self.rng);
        let mut extra = 0;
        if let Wanted::Txn(parts) = &mut wanted {
            let more = extra_parts(&context.checks.catalog, &mut self.rng);
            extra = more.len();
            parts.extend(more);
        }
        // Only a request that changes a single store has an id.
        let has_id = match &wanted {
            Wanted::Txn(parts) => parts.len() == 1,
            Wanted::Put(..) => true,
            Wanted::Read(..) | Wanted::Grant(..) | Wanted::Renew(..) | Wanted::Alarm(..) => false,
        };
        let id = has_id.then(|| RequestId {
            client: ClientId(u128::from(client) + 1),
            sequence: self.requests + 1,
        });
        let (called, machine) = (context.now, 0);
        let underway = Underway {
            client,
            asked,
            wanted,
            extra,
            id,
            called,
            attempt: 0,
            machine,
            is_uncertain: false,
        };
        self.send(context, underway);
    }

    fn send(&mut self, context: &mut Context, mut underway: Underway) {
        self.requests += 1;
        underway.attempt += 1;
        underway.machine = self.rng.between(1, self.machines);
        let (number, machine) = (self.requests, underway.machine);
        let ask = Arc::new(Ask { number, id: underway.id, wanted: underway.wanted.clone() });
        self.underway.insert(number, underway);
        let arrives = context.now + self.rng.between(20_000, MS);
        context.queue.push(arrives, Event::Client(ClientEvent::Arrives(machine, ask)));
        let patience = self.rng.between(SECOND, 4 * SECOND);
        let gives_up = Event::Client(ClientEvent::GiveUp(number));
        context.queue.push(context.now + patience, gives_up);
    }

    /// Handles the outcome of a request. Ignores the outcome if the client no longer waits for it.
    fn answered(
        &mut self,
        context: &mut Context,
        number: u64,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        let Some(mut underway) = self.underway.remove(&number) else { return Ok(()) };
        let is_done = matches!(outcome, Outcome::Done(_));
        underway.is_uncertain |= matches!(outcome, Outcome::Unknown);
        if !is_done
            && underway.is_uncertain
            && underway.id.is_some()
            && underway.attempt < ATTEMPTS_MAX
        {
            context.run.counters.repeated += 1;
            self.send(context, underway);
            return Ok(());
        }
        let Underway { client, asked, called, is_uncertain, extra, .. } = underway;
        let (times, counters) = ((called, context.now), &mut context.run.counters);
        let team = client as usize % self.teams.len();
        let team = &mut self.teams[team];
        match outcome {
            Outcome::Done(responses) => {
                counters.answered += 1;
                team.done(&asked, times, &responses[..responses.len() - extra])?;
            }
            _ if is_uncertain => {
                counters.unknown += 1;
                team.lost(&asked, times)?;
            }
            _ => {
                counters.refused += 1;
                team.refused(&asked)?;
            }
        }
        self.think_later(context, client);
        Ok(())
    }

    /// Makes each team read all accounts one last time, unless the team has already completed this
    /// read. The clients must be idle. Returns false if all teams have completed their read.
    pub(in crate::stores) fn audit(&mut self, context: &mut Context) -> bool {
        let left = (0..).zip(&self.teams).filter(|(_, team)| !team.is_audited);
        let audits: Vec<(u32, Wanted)> =
            left.map(|(client, team)| (client, team.audit())).collect();
        let is_needed = !audits.is_empty();
        for (client, wanted) in audits {
            let underway = Underway {
                client,
                asked: Asked::Audit,
                wanted,
                extra: 0,
                id: None,
                called: context.now,
                attempt: 0,
                machine: 0,
                is_uncertain: false,
            };
            self.send(context, underway);
        }
        is_needed
    }

    /// Forgets which teams have read all accounts, so that `audit` makes every team read them
    /// again.
    pub(in crate::stores) fn begin_audit(&mut self) {
        self.teams.iter_mut().for_each(|team| team.is_audited = false);
    }

    /// Checks the whole history. `ended` contains the time at which each lease ended.
    pub(in crate::stores) fn check(
        &mut self,
        ended: impl Iterator<Item = (i64, SimTime)> + Clone,
    ) -> Result<(), Violation> {
        self.teams.iter_mut().try_for_each(|team| team.check(ended.clone()))
    }

    /// Records that the clock of a node jumped forward.
    pub(in crate::stores) fn clock_jumped(&mut self, at: SimTime, by: SimTime) {
        self.teams.iter_mut().for_each(|team| team.clock_jumped(at, by));
    }
}
