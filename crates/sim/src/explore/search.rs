//! Searches the combined states of all replicas, breadth-first.

use std::collections::BTreeSet;

use conclave_consensus::{Ballot, Membership, ReplicaId};
use rustc_hash::FxHashSet;

use super::{
    Bounds, Bug, Counterexample, Move, REPLICAS_MAX, Report,
    facts::Facts,
    replica::{Action, Change, Replica, founders},
    table::{Effect, Table, fingerprint},
};
use crate::{check::Violation, engine::Engine};

/// Counts the proposals, crashes, repeated messages and membership changes on the path to a state.
/// [`Bounds`] limits each count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Spent {
    proposals: u8,
    crashes: u8,
    repetitions: u8,
    changes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// For each replica, the index of its state in the [`Table`]. Unused elements are 0.
    replicas: [u32; REPLICAS_MAX],
    facts: u32,
    spent: Spent,
    /// The messages in flight, as indices in the [`Table`], sorted and without duplicates.
    in_flight: Box<[u32]>,
}

/// A step from one state to another.
#[derive(Clone, Copy, Debug)]
enum Step {
    Acts {
        replica: u8,
        action: Action,
    },
    /// The message arrives, and also stays in flight.
    Repeats(u32),
    Loses(u32),
}

struct Search {
    engine: Engine,
    bounds: Bounds,
    founders: Membership,
    bug: Option<Bug>,
    table: Table,
    known: FxHashSet<u128>,
    /// How each state was first reached: the index of the previous state, and the step from there.
    origins: Vec<(u32, Step)>,
    steps: u64,
    /// Number of commands that were proposed in the fixed steps before the search.
    opened: u8,
    leaders: BTreeSet<(Ballot, ReplicaId)>,
    found: Option<(u32, Step, Violation)>,
}

/// Explores all states that a group can reach within `bounds`. The group's cores use `engine`.
/// Stops at the first violation.
///
/// # Panics
/// If the number of replicas is out of range, or if there are more than 2^32 states.
#[must_use]
pub fn explore(engine: Engine, bounds: Bounds, bug: Option<Bug>) -> Report {
    assert!((1..=REPLICAS_MAX).contains(&bounds.replicas), "1 to {REPLICAS_MAX} replicas");
    assert!(!bounds.spare || bounds.replicas > 1, "a spare replica needs a member");
    let mut search = Search {
        engine,
        bounds,
        founders: founders((bounds.replicas - usize::from(bounds.spare)) as u64),
        bug,
        table: Table::default(),
        known: FxHashSet::default(),
        origins: Vec::new(),
        steps: 0,
        opened: 0,
        leaders: BTreeSet::new(),
        found: None,
    };
    let mut level = vec![(0, search.start())];
    let mut depth = 0;
    let mut complete = true;
    while search.found.is_none() {
        let mut next = Vec::new();
        for (number, state) in &level {
            search.expand(*number, state, &mut next);
            if search.found.is_some() || search.origins.len() >= bounds.states_max {
                complete = false;
                break;
            }
        }
        if next.is_empty() {
            break;
        }
        depth += 1;
        level = next;
        if !complete {
            break;
        }
    }
    search.report(depth, complete)
}

impl Search {
    fn start(&mut self) -> State {
        let mut replicas = [0; REPLICAS_MAX];
        let voters = self.founders.voters.len() as u64;
        for (place, id) in replicas.iter_mut().take(self.bounds.replicas).zip(1..) {
            let replica = if id <= voters {
                Replica::new(self.engine, id, voters)
            } else {
                Ok(Replica::vacant(self.engine, voters))
            };
            *place = self.table.replica(replica.expect("an empty disk is a first boot"));
        }
        let facts = self.table.facts(&Facts::default());
        let mut state =
            State { replicas, facts, spent: Spent::default(), in_flight: Box::default() };
        for step in self.bounds.opening {
            self.open(&mut state, *step);
        }
        state.spent = Spent { proposals: state.spent.proposals, ..Spent::default() };
        self.opened = state.spent.proposals;
        state.in_flight.sort_unstable();
        self.known.insert(fingerprint(&state));
        self.origins.push((0, Step::Loses(0)));
        state
    }

    fn open(&mut self, state: &mut State, step: Move) {
        match step {
            Move::Elect(replica) => {
                for place in 0..self.founders.voters.len() {
                    self.force(state, place, Action::Silence);
                }
                self.force(state, replica - 1, Action::Tick);
                self.rest(state);
                assert!(
                    self.table.view(state.replicas[replica - 1]).leads,
                    "it is elected without a rival"
                );
            }
            Move::Silence(replica) => {
                self.force(state, replica - 1, Action::Silence);
                self.force(state, replica - 1, Action::Tick);
            }
            Move::Propose(replica) => {
                let number = state.spent.proposals;
                assert!(self.force(state, replica - 1, Action::Propose(number)), "it leads");
                state.spent.proposals += 1;
            }
            Move::Remove(replica, other) => {
                let change = Change::Remove(ReplicaId(other as u64));
                let taken =
                    self.force(state, replica - 1, Action::Change { number: u8::MAX, change });
                assert!(taken, "it leads and serves");
            }
            Move::Bring(from, to) => {
                let is_on_it = |message: &u32| {
                    let message = self.table.message_at(*message);
                    (message.from.0, message.to.0) == (from as u64, to as u64)
                };
                let (brought, rest): (Vec<u32>, Vec<u32>) =
                    state.in_flight.iter().partition(|message| is_on_it(message));
                state.in_flight = rest.into();
                for message in brought {
                    self.force(state, to - 1, Action::Receive(message));
                }
            }
            Move::Lose => state.in_flight = Box::default(),
            Move::Persist(replica) => while self.force(state, replica - 1, Action::Persist) {},
            Move::Crash(replica) => {
                self.force(state, replica - 1, Action::Crash { kept: 0 });
            }
        }
    }

    /// Delivers messages and completes writes until no message is in flight and no write is
    /// pending.
    fn rest(&mut self, state: &mut State) {
        loop {
            let written = (0..self.bounds.replicas)
                .filter(|place| self.force(state, *place, Action::Persist));
            let written = written.count();
            let Some((message, rest)) = state.in_flight.split_first() else {
                if written == 0 {
                    break;
                }
                continue;
            };
            let message = *message;
            state.in_flight = rest.into();
            self.force(state, self.place(message), Action::Receive(message));
        }
    }

    /// Executes an action of a replica as a fixed step before the search. Returns whether the
    /// action was possible.
    fn force(&mut self, state: &mut State, place: usize, action: Action) -> bool {
        let effect = self.table.act(state.replicas[place], action, None);
        let Effect::Done { next, sent, .. } = self.table.effect(effect) else { return false };
        state.replicas[place] = *next;
        state.in_flight = state.in_flight.iter().chain(sent).copied().collect();
        let mut facts = self.table.facts_at(state.facts).clone();
        facts
            .learn(self.engine, self.table.view(state.replicas[place]), &[])
            .expect("an opening violates nothing");
        state.facts = self.table.facts(&facts);
        true
    }

    /// The index of the node that receives a message. A replica that was added later is on the last
    /// node.
    fn place(&self, message: u32) -> usize {
        let to = self.table.message_at(message).to.0;
        usize::try_from(to).unwrap_or(usize::MAX).min(self.founders.voters.len() + 1) - 1
    }

    /// Finds every state that is one step away from `state`.
    fn expand(&mut self, number: u32, state: &State, next: &mut Vec<(u32, State)>) {
        for message in state.in_flight.iter().copied() {
            let replica = self.place(message) as u8;
            let mut fewer = state.clone();
            fewer.in_flight =
                state.in_flight.iter().copied().filter(|other| *other != message).collect();
            let action = Action::Receive(message);
            self.execute(number, &fewer, Step::Acts { replica, action }, next);
            if state.spent.repetitions < self.bounds.repetitions {
                let mut again = state.clone();
                again.spent.repetitions += 1;
                self.execute(number, &again, Step::Repeats(message), next);
            }
            self.arrive(number, fewer, Step::Loses(message), next);
        }
        for replica in 0..self.bounds.replicas {
            let mut actions = vec![Action::Tick, Action::Silence, Action::Persist];
            let view = self.table.view(state.replicas[replica]);
            if view.leads && state.spent.proposals - self.opened < self.bounds.proposals {
                actions.push(Action::Propose(state.spent.proposals));
            }
            if state.spent.crashes < self.bounds.crashes {
                actions.extend((0..=view.writes as u8).map(|kept| Action::Crash { kept }));
            }
            if view.leads && state.spent.changes < self.bounds.changes {
                let number = state.spent.changes;
                let changes = changes_of(&view.membership, self.bounds.spare);
                actions.extend(changes.into_iter().map(|change| Action::Change { number, change }));
            }
            for action in actions {
                let mut after = state.clone();
                match action {
                    Action::Propose(_) => after.spent.proposals += 1,
                    Action::Crash { .. } => after.spent.crashes += 1,
                    Action::Change { .. } => after.spent.changes += 1,
                    _ => {}
                }
                let step = Step::Acts { replica: replica as u8, action };
                self.execute(number, &after, step, next);
            }
        }
    }

    /// Executes the action of `step` on its replica. The caller has already updated `in_flight` and
    /// `spent` in `state` for this step.
    fn execute(&mut self, number: u32, state: &State, step: Step, next: &mut Vec<(u32, State)>) {
        if self.found.is_some() {
            return;
        }
        let (replica, action) = match step {
            Step::Acts { replica, action } => (usize::from(replica), action),
            Step::Repeats(message) => (self.place(message), Action::Receive(message)),
            // A lost message reaches no replica, so there is no action to execute.
            Step::Loses(_) => return,
        };
        let effect = self.table.act(state.replicas[replica], action, self.bug);
        let (after, sent, dropped) = match self.table.effect(effect) {
            Effect::Disabled => return,
            Effect::Broken(what) => {
                let violation = Violation { invariant: "core", what: what.clone() };
                self.found = Some((number, step, violation));
                return;
            }
            Effect::Done { next, sent, dropped } => (*next, sent, dropped),
        };
        let view = self.table.view(after);
        // In Multi-Paxos, each new configuration also starts a new round. Subtract these rounds,
        // because they do not count towards `Bounds::terms`.
        let term = view.ballot.round.saturating_sub(view.ballot.config);
        if term > self.bounds.terms
            || view.writes > self.bounds.writes
            || view.searches > self.bounds.searches
        {
            return;
        }
        let mut in_flight: Vec<u32> = state.in_flight.to_vec();
        in_flight.extend(sent);
        in_flight.sort_unstable();
        in_flight.dedup();
        if in_flight.len() > self.bounds.in_flight {
            return;
        }
        let mut facts = self.table.facts_at(state.facts).clone();
        if let Err(violation) = facts.learn(self.engine, view, dropped) {
            self.found = Some((number, step, violation));
            return;
        }
        if view.leads {
            self.leaders.insert((view.ballot, view.id));
        }
        let mut replicas = state.replicas;
        replicas[replica] = after;
        let facts = if facts == *self.table.facts_at(state.facts) {
            state.facts
        } else {
            self.table.facts(&facts)
        };
        let state = State { replicas, facts, spent: state.spent, in_flight: in_flight.into() };
        self.arrive(number, state, step, next);
    }

    /// Counts a step. If the step leads to a new state, checks this state.
    fn arrive(&mut self, from: u32, state: State, step: Step, next: &mut Vec<(u32, State)>) {
        if self.found.is_some() {
            return;
        }
        self.steps += 1;
        if !self.known.insert(fingerprint(&state)) {
            return;
        }
        let number = u32::try_from(self.origins.len()).expect("fewer than 2^32 states");
        self.origins.push((from, step));
        let views: Vec<_> = state.replicas[..self.bounds.replicas]
            .iter()
            .map(|replica| self.table.view(*replica))
            .collect();
        if let Err(violation) =
            self.table.facts_at(state.facts).check(self.engine, &views, &self.founders)
        {
            self.found = Some((from, step, violation));
            return;
        }
        next.push((number, state));
    }

    fn report(self, depth: usize, complete: bool) -> Report {
        let (replica_states, messages) = self.table.sizes();
        let violation = self.found.as_ref().map(|(from, last, violation)| {
            let mut steps = vec![self.in_words(*last)];
            let mut at = *from;
            while at != 0 {
                let (before, step) = self.origins[at as usize];
                steps.push(self.in_words(step));
                at = before;
            }
            steps.reverse();
            Counterexample { violation: violation.clone(), steps }
        });
        let in_words = |membership: &Membership| {
            let set = |ids: &BTreeSet<ReplicaId>| {
                ids.iter().map(|id| format!(" {id}")).collect::<String>()
            };
            let joint = if membership.is_joint() {
                format!(" for{}", set(&membership.outgoing))
            } else {
                String::new()
            };
            format!(
                "voters{}{joint}, learners{}",
                set(&membership.voters),
                set(&membership.learners)
            )
        };
        let memberships: BTreeSet<String> =
            self.table.views().map(|view| in_words(&view.membership)).collect();
        Report {
            memberships: memberships.into_iter().collect(),
            states: self.origins.len(),
            steps: self.steps,
            depth,
            complete,
            replica_states,
            messages,
            leaders: self.leaders.len(),
            chosen: self.table.all_facts().map(|facts| facts.chosen.len()).max().unwrap_or(0),
            violation,
        }
    }

    fn in_words(&self, step: Step) -> String {
        let message = |message: u32| self.engine.describe(self.table.message_at(message));
        match step {
            Step::Acts { action: Action::Receive(number), .. } => {
                format!("delivered: {}", message(number))
            }
            Step::Repeats(number) => {
                format!("delivered, and still in flight: {}", message(number))
            }
            Step::Loses(number) => format!("lost: {}", message(number)),
            Step::Acts { replica, action } => {
                let what = match action {
                    Action::Receive(_) | Action::Tick => "its deadline arrives".to_owned(),
                    Action::Silence => "an election timeout passes".to_owned(),
                    Action::Propose(number) => format!("command {number} is proposed"),
                    Action::Persist => "its oldest write is done".to_owned(),
                    Action::Crash { kept } => format!("crash and boot, {kept} writes kept"),
                    Action::Change { change, .. } => match change {
                        Change::AddVoter => "asked to add a voter".to_owned(),
                        Change::AddLearner => "asked to add a learner".to_owned(),
                        Change::Promote(other) => format!("asked to promote replica {other}"),
                        Change::Remove(other) => format!("asked to remove replica {other}"),
                        Change::Alone => "asked to remove all others".to_owned(),
                    },
                };
                format!("replica {}: {what}", replica + 1)
            }
        }
    }
}

/// The membership changes that the search requests from a leader.
fn changes_of(membership: &Membership, spare: bool) -> Vec<Change> {
    let mut changes: Vec<Change> = membership.nodes.keys().map(|id| Change::Remove(*id)).collect();
    changes.extend(membership.learners.iter().map(|id| Change::Promote(*id)));
    if spare {
        changes.extend([Change::AddVoter, Change::AddLearner]);
    }
    if membership.nodes.len() > 2 {
        changes.push(Change::Alone);
    }
    changes
}
