//! Runs events in random orders, and tests that no store loses data.
//!
//! The model has several nodes. Each node has its own copy of the catalog, which can be old. Nodes
//! crash and lose their disks. Commands reach the catalog late, or twice. The stores' groups follow
//! Raft's rules for elections and quorums, but send no messages: each election or write is a single
//! event.
//!
//! The `Steward` decides which replicas a node starts and destroys. A second test shows that each
//! of the steward's rules is necessary. That test turns off one rule at a time, and must then find
//! an order of events that loses data.

use std::collections::{BTreeMap, BTreeSet};

use conclave_catalog::{
    Action, Command, FIRST, Here, Listing, Node, Place, Step, Steward, Store, next_step, plan,
};
use conclave_consensus::{
    Ballot, Entry, GroupId, Membership, Progress, Random, ReplicaId, Slot, Status,
};
use conclave_storage::StateMachine;

use crate::harness::{Catalog, create, entry};

/// A rule that a test can leave out. The rules belong to the [`Steward`] and to the code that
/// carries out its actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A replica starts only in the data directory that the catalog lists.
    Directory,
    /// A replica is destroyed only after its group has removed it.
    RemovedFirst,
    /// A node that destroys a replica keeps a *trace*: a mark in its log that stops the replica
    /// from starting again.
    Trace,
    /// A node keeps the trace of a destroyed replica while its durable catalog lists that replica.
    Durable,
    /// After a restart, a node keeps the traces of all destroyed replicas until the first read
    /// barrier on the catalog.
    Barrier,
    /// A directory gets another replica of a store only after the earlier replica is destroyed.
    OneReplica,
}

const RULES: [Rule; 6] = [
    Rule::Directory,
    Rule::RemovedFirst,
    Rule::Trace,
    Rule::Durable,
    Rule::Barrier,
    Rule::OneReplica,
];

const NODES: u64 = 5;
const STORES: usize = 2;
const EVENTS: usize = 1_000;

/// The log of a replica. It contains the first `held` entries that the group has chosen.
#[derive(Clone, Debug)]
struct Log {
    replica: ReplicaId,
    first: Membership,
    held: usize,
    runs: bool,
}

struct Member {
    place: Place,
    catalog: Catalog,
    steward: Steward,
    logs: BTreeMap<u64, Log>,
    /// The groups for which this member has a trace. A trace is the mark that stops a destroyed
    /// replica from starting again.
    traces: BTreeSet<u64>,
    is_up: bool,
}

/// The chosen entries of a store's group. An entry is a write or a membership.
#[derive(Default)]
struct Group {
    chosen: Vec<Option<Membership>>,
    /// All replicas that have ever started.
    started: BTreeSet<ReplicaId>,
}

struct World {
    rng: Random,
    without: Option<Rule>,
    /// All chosen entries of the catalog. The catalog in the field `newest` has applied all of
    /// them.
    log: Vec<Entry>,
    newest: Catalog,
    /// Proposed commands that are not in the log yet.
    proposed: Vec<Command>,
    members: Vec<Member>,
    groups: BTreeMap<u64, Group>,
    directories: u64,
}

type Violation = String;

impl World {
    fn new(seed: u64, without: Option<Rule>) -> Self {
        let mut world = Self {
            rng: Random::new(seed),
            without,
            log: Vec::new(),
            newest: Catalog::new(),
            proposed: Vec::new(),
            members: Vec::new(),
            groups: BTreeMap::new(),
            directories: 100,
        };
        for node in 1..=NODES {
            world.add_member(node);
        }
        world
    }

    /// Adds a member with an empty disk.
    fn add_member(&mut self, node: u64) {
        self.directories += 1;
        let place = Place { node, incarnation: self.directories };
        let known = self.newest.reader.nodes().into_iter().find(|known| known.id == node);
        let version = known.map_or(0, |known| known.version);
        let (id, incarnation) = (node, place.incarnation);
        self.choose(Command::SetNode(Node { id, incarnation, version, ..Node::default() }));
        self.members.retain(|member| member.place.node != node);
        self.members.push(Member {
            place,
            catalog: Catalog::new(),
            steward: Steward::new(place),
            logs: BTreeMap::new(),
            traces: BTreeSet::new(),
            is_up: true,
        });
    }

    fn choose(&mut self, command: Command) {
        let slot = Slot(self.log.len() as u64 + 1);
        self.log.push(entry(slot, command.encode()));
        self.newest.machine.apply(&self.log[self.log.len() - 1..], &|_| false, &mut Vec::new());
    }

    /// Lets a member apply the next entries of the catalog's log: all of them if `fully` is true,
    /// or a random number of them if `fully` is false.
    fn catch_up(&mut self, at: usize, fully: bool) {
        let from = self.members[at].catalog.machine.applied().0 as usize;
        let left = self.log.len() - from;
        let count = if fully { left } else { self.rng.index(left + 1) };
        let entries = &self.log[from..from + count];
        self.members[at].catalog.machine.apply(entries, &|_| false, &mut Vec::new());
    }

    fn restart(&mut self, at: usize) {
        let without = self.without;
        let member = &mut self.members[at];
        member.catalog = Catalog::open(member.catalog.engine.clone());
        member.steward = Steward::new(member.place);
        if without == Some(Rule::Barrier) {
            member.steward.confirm();
        }
        member.logs.values_mut().for_each(|log| log.runs = false);
        member.is_up = true;
    }

    /// Lets the [`Steward`] of a member decide what to do with the member's replica of a group, and
    /// carries out the action.
    fn tend(&mut self, at: usize, group: u64) -> Result<(), Violation> {
        let member = &mut self.members[at];
        let here = match member.logs.get(&group) {
            Some(log) if log.runs => Here::Started,
            Some(_) => Here::Stopped,
            None if member.traces.contains(&group) => Here::Destroyed,
            None => Here::Nothing,
        };
        let mut listing = member.catalog.reader.listing(GroupId(group));
        let mut steward = member.steward.clone();
        match (self.without, &mut listing) {
            (Some(Rule::Directory), Listing::Store { store, .. }) => {
                let lists = [&store.replicas, &store.leaving, &store.removed];
                let mut replicas = lists.into_iter().flatten();
                if let Some(listed) = replicas.find(|of| of.node == member.place.node) {
                    steward = Steward::new(listed.place());
                }
            }
            (Some(Rule::RemovedFirst), Listing::Store { store, .. }) => {
                let mut entry = Store::clone(store);
                entry.removed.append(&mut entry.leaving);
                *store = entry.into();
            }
            (
                Some(Rule::Durable),
                Listing::Store { is_durable, .. } | Listing::Purged { is_durable },
            ) => *is_durable = true,
            _ => {}
        }
        let Some(action) = steward.next(GroupId(group), &listing, here) else { return Ok(()) };
        match action {
            Action::Found { store, replica } => {
                self.start(at, group, ReplicaId(replica.id), store.first_membership())?;
            }
            Action::Join { replica, .. } => {
                self.start(at, group, ReplicaId(replica.id), Membership::default())?;
            }
            Action::Reopen { replica, .. } => {
                let log = member.logs.get_mut(&group).expect("a stopped replica has a log");
                if log.replica.0 != replica.id {
                    return Err(format!("the log of {:?} is used for {replica:?}", log.replica));
                }
                log.runs = true;
            }
            Action::Destroy(_) => {
                member.logs.remove(&group);
                if self.without != Some(Rule::Trace) {
                    member.traces.insert(group);
                } else if let Listing::Store { store, .. } = &listing
                    && let Some((replica, _)) = store.replica_at(member.place)
                {
                    self.proposed.push(Command::ReportDestroyed { group, replica: replica.id });
                }
            }
            Action::Forget(_) => drop(member.traces.remove(&group)),
            Action::Report(command) => self.proposed.push(command),
        }
        Ok(())
    }

    fn start(
        &mut self,
        at: usize,
        group: u64,
        replica: ReplicaId,
        first: Membership,
    ) -> Result<(), Violation> {
        if !self.groups.entry(group).or_default().started.insert(replica) {
            return Err(format!("replica {replica} of group {group} starts again without its log"));
        }
        self.members[at].logs.insert(group, Log { replica, first, held: 0, runs: true });
        Ok(())
    }

    /// The latest membership in a log.
    fn config<'a>(&'a self, group: u64, log: &'a Log) -> &'a Membership {
        let chosen = self.groups.get(&group).map_or(&[][..], |of| &of.chosen[..log.held]);
        chosen.iter().rev().flatten().next().unwrap_or(&log.first)
    }

    /// The logs of `group` on all members, filtered by the predicate `has`.
    fn logs(&self, group: u64, has: impl Fn(&Member, &Log) -> bool) -> Vec<&Log> {
        let logs =
            self.members.iter().filter_map(|member| Some((member, member.logs.get(&group)?)));
        logs.filter(|(member, log)| has(member, log)).map(|(_, log)| log).collect()
    }

    /// Whether the replica with this log can win an election among these voters. A replica votes
    /// only for a candidate whose log is at least as long as its own.
    fn wins(&self, group: u64, log: &Log, voters: &[&Log]) -> bool {
        let votes = |id| voters.iter().any(|of| of.replica == id && of.held <= log.held);
        self.config(group, log).is_voter(log.replica)
            && self.config(group, log).is_elect_quorum(votes)
    }

    /// Checks a group as if all members restarted now. At least one replica must be able to lead,
    /// and every replica that can lead must have all chosen entries.
    fn check(&self, group: u64) -> Result<(), Violation> {
        let Some(of) = self.groups.get(&group).filter(|of| !of.chosen.is_empty()) else {
            return Ok(());
        };
        if self.newest.reader.store(GroupId(group)).is_none() {
            return Ok(());
        }
        let logs = self.logs(group, |_, _| true);
        if let Some(short) =
            logs.iter().find(|log| log.held < of.chosen.len() && self.wins(group, log, &logs))
        {
            return Err(format!("group {group} can lose data, because {short:?} can lead"));
        }
        if !self.has_quorum(group, None) {
            return Err(format!("group {group} has lost its quorum; it has {logs:?}"));
        }
        Ok(())
    }

    /// Whether the group would survive the loss of the directory `lost`: it must still be able to
    /// elect a leader that has all chosen entries. Voters that have not started yet count too,
    /// because they can start later.
    fn has_quorum(&self, group: u64, lost: Option<Place>) -> bool {
        let of = &self.groups[&group];
        let logs = self.logs(group, |member, _| Some(member.place) != lost);
        let is_present = |id: ReplicaId| {
            let is_fresh = |member: &Member| {
                let store = member.catalog.reader.store(GroupId(group));
                let newest = self.newest.reader.store(GroupId(group));
                let listed = store.or(newest).and_then(|store| store.replica_at(member.place));
                Some(member.place) != lost && listed.is_some_and(|(replica, _)| replica.id == id.0)
            };
            logs.iter().any(|log| log.replica == id)
                || (!of.started.contains(&id) && self.members.iter().any(is_fresh))
        };
        logs.iter().any(|log| {
            log.held == of.chosen.len() && self.config(group, log).is_elect_quorum(is_present)
        })
    }

    /// Lets a replica become the leader if it can. The leader then appends a write or a change of
    /// the membership.
    fn lead(&mut self, at: usize, group: u64) -> Result<(), Violation> {
        let runs = |member: &Member, log: &Log| member.is_up && log.runs;
        let Some(log) = self.members[at].logs.get(&group) else { return Ok(()) };
        let running = self.logs(group, runs);
        if !runs(&self.members[at], log) || !self.wins(group, log, &running) {
            return Ok(());
        }
        let (id, config) = (log.replica, self.config(group, log).clone());
        let length = self.groups[&group].chosen.len();
        if log.held < length {
            return Err(format!("{log:?} leads group {group}, which has chosen {length} entries"));
        }
        if config.is_joint() {
            self.append(group, Some(config.after_joint()));
            return Ok(());
        }
        let progress = |id| {
            let log = running.iter().find(|log| log.replica == id);
            let matched = Slot(log.map_or(0, |log| log.held as u64));
            Progress { replica: id, matched, active: log.is_some() }
        };
        let last = Slot(length as u64);
        let status = Status {
            replica: id,
            ballot: Ballot::term(1),
            leader: Some(id),
            serving: true,
            last,
            persisted: last,
            committed: last,
            applied: last,
            progress: config.members().filter(|of| *of != id).map(progress).collect(),
            config,
        };
        let store = self.members[at].catalog.reader.store(GroupId(group));
        let step = store.and_then(|store| next_step(&store, &status));
        let config = status.config;
        match step.filter(|_| !self.rng.one_in(4)) {
            None => self.append(group, None),
            Some(Step::AddLearner { replica, node }) => {
                self.append(group, config.with_learner(replica, node).ok());
            }
            Some(Step::Change(changes)) => {
                let next = config.changed(&changes, ReplicaId(0));
                self.append(group, Some(next.map_err(|error| format!("{changes:?}: {error}"))?));
            }
            Some(Step::Report(command)) => self.proposed.push(command),
        }
        Ok(())
    }

    /// Commits `entry` to the group's log, if a quorum is running and at least one running replica
    /// has all chosen entries. A random subset of the running replicas stores the entry. If that
    /// subset is not a quorum, all running replicas store it.
    fn append(&mut self, group: u64, entry: Option<Membership>) {
        let length = self.groups[&group].chosen.len();
        let running = self.logs(group, |member, log| member.is_up && log.runs);
        let Some(leader) = running.iter().find(|log| log.held == length) else { return };
        let config = entry.as_ref().unwrap_or_else(|| self.config(group, leader)).clone();
        let members: Vec<ReplicaId> = running
            .iter()
            .map(|log| log.replica)
            .filter(|id| config.nodes.contains_key(id))
            .collect();
        let some: BTreeSet<ReplicaId> =
            members.iter().copied().filter(|_| !self.rng.one_in(3)).collect();
        let all: BTreeSet<ReplicaId> = members.into_iter().collect();
        let holds = |ids: &BTreeSet<ReplicaId>| config.is_commit_quorum(|id| ids.contains(&id));
        let Some(holders) = [some, all].into_iter().find(holds) else { return };
        self.groups.get_mut(&group).expect("the group has logs").chosen.push(entry);
        for member in &mut self.members {
            if let Some(log) = member.logs.get_mut(&group)
                && holders.contains(&log.replica)
            {
                log.held = length + 1;
            }
        }
    }

    fn event(&mut self) -> Result<(), Violation> {
        let at = self.rng.index(self.members.len());
        let stores = self.newest.reader.stores();
        // `any` can also be a group whose store no longer exists.
        let next = self.groups.keys().next_back().copied().unwrap_or(FIRST.0);
        let any = FIRST.0 + self.rng.index((next - FIRST.0 + 1) as usize) as u64;
        let listed = self.rng.pick(&stores).map(|store| store.group);
        let group = listed.filter(|_| !self.rng.one_in(5)).unwrap_or(any);
        match self.rng.index(40) {
            0..=4 => self.catch_up(at, false),
            5 if self.members[at].is_up => {
                self.catch_up(at, true);
                self.members[at].steward.confirm();
            }
            6 if self.members[at].catalog.machine.applied() > Slot(0) => {
                self.members[at].catalog.checkpoint();
            }
            7..=17 if self.members[at].is_up => self.tend(at, group)?,
            18..=28 => self.lead(at, group)?,
            29..=33 => self.deliver(),
            34..=36 => self.plan(at),
            37 => self.members[at].is_up = false,
            38 => self.restart(at),
            39 if self.rng.one_in(4) => self.lose_disk(at),
            _ => {}
        }
        self.check(group)
    }

    /// Adds a proposed command to the log of the catalog. Sometimes the same command is added again
    /// later.
    fn deliver(&mut self) {
        if self.proposed.is_empty() {
            return;
        }
        let at = self.rng.index(self.proposed.len());
        let command = self.proposed[at].clone();
        if !self.rng.one_in(4) {
            self.proposed.remove(at);
        }
        if self.proposed.len() > 20 {
            self.proposed.remove(0);
        }
        self.choose(command);
        if self.without == Some(Rule::OneReplica) {
            for store in self.newest.reader.stores() {
                for removed in &store.removed {
                    let (group, replica) = (store.group, removed.id);
                    self.choose(Command::ReportDestroyed { group, replica });
                }
            }
        }
    }

    /// Proposes a change of a store, as an operator or the planner would. The change may be based
    /// on an outdated catalog.
    fn plan(&mut self, at: usize) {
        let is_old = self.rng.one_in(4);
        let catalog = if is_old { &self.members[at].catalog } else { &self.newest };
        let reader = catalog.reader.clone();
        let stores = reader.stores();
        let mut places: Vec<Place> = reader.nodes().iter().map(Node::place).collect();
        let count = if self.rng.one_in(4) { 1 } else { 3 };
        while places.len() > count {
            places.remove(self.rng.index(places.len()));
        }
        if stores.len() < STORES {
            let name = format!("s{}", self.rng.index(3));
            self.proposed.push(create(&name, places));
        } else if let Some(store) = self.rng.pick(&stores) {
            let (group, version) = (store.group, store.version);
            self.proposed.push(match self.rng.index(60) {
                0 => Command::Delete { group, purge_at: 0 },
                1 => Command::Purge { group, version },
                _ => Command::Move { group, version, places },
            });
        }
    }

    /// Gives a node an empty disk, unless a store would lose its quorum.
    fn lose_disk(&mut self, at: usize) {
        let place = self.members[at].place;
        let survives = |(group, of): (&u64, &Group)| {
            of.chosen.is_empty()
                || self.newest.reader.store(GroupId(*group)).is_none()
                || self.has_quorum(*group, Some(place))
        };
        if self.groups.iter().all(survives) {
            self.add_member(place.node);
        }
    }

    /// Ends all faults. Then every group must get the replicas that the catalog lists.
    fn heal_and_check(&mut self) -> Result<(), Violation> {
        for _ in 0..60 {
            // Replace missing replicas first. While a store lacks a replica, its other replicas
            // cannot leave their nodes.
            let mut stores = self.newest.reader.stores();
            stores.retain(|store| store.replicas.len() < store.place_count as usize);
            let moves = plan(&stores, &self.newest.reader.nodes()).unwrap_or_default();
            moves.iter().for_each(|change| self.choose(change.command()));
            for at in 0..self.members.len() {
                if !self.members[at].is_up {
                    self.restart(at);
                }
                self.catch_up(at, true);
                self.members[at].steward.confirm();
                self.members[at].catalog.checkpoint();
                for group in self.groups.keys().copied().collect::<Vec<_>>() {
                    self.tend(at, group)?;
                    self.lead(at, group)?;
                    self.check(group)?;
                }
            }
            std::mem::take(&mut self.proposed).into_iter().for_each(|command| self.choose(command));
        }
        for (group, of) in &self.groups {
            let store = self.newest.reader.store(GroupId(*group));
            let Some(store) = store.filter(|_| !of.chosen.is_empty()) else { continue };
            // Skip stores with a missing replica, or with a replica on a lost disk. This model does
            // not replace such replicas.
            let is_kept = |place| self.members.iter().any(|member| member.place == place);
            let is_short = store.replicas.len() < store.place_count as usize;
            if is_short || !store.replicas.iter().all(|replica| is_kept(replica.place())) {
                continue;
            }
            let logs = self.logs(*group, |_, _| true);
            let here: BTreeSet<u64> = logs.iter().map(|log| log.replica.0).collect();
            let listed: BTreeSet<u64> = store.replicas.iter().map(|replica| replica.id).collect();
            // Ignore a replica in `removed` if its disk is lost. No node reports such a replica as
            // destroyed, so it stays in the list.
            let is_removing = store.removed.iter().any(|replica| is_kept(replica.place()));
            let is_clean = !store.is_moving() && !is_removing;
            let traces = self.members.iter().any(|member| member.traces.contains(group));
            if here != listed || !is_clean || traces {
                return Err(format!("group {group} never settles: {store:?}, {logs:?}"));
            }
        }
        Ok(())
    }
}

fn run(seed: u64, without: Option<Rule>) -> Result<usize, Violation> {
    let mut world = World::new(seed, without);
    for _ in 0..EVENTS {
        world.event()?;
    }
    world.heal_and_check()?;
    let moves = |of: &Group| of.chosen.iter().flatten().count();
    Ok(world.groups.values().map(moves).sum())
}

#[test]
#[ignore = "long: many seeds"]
fn no_order_of_events_loses_data() {
    let mut changes = 0;
    for seed in 0..300 {
        changes += run(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    assert!(changes > 1_000, "only {changes} changes of memberships: the test shows too little");
}

#[test]
#[ignore = "long: a hunt for mutants"]
fn each_rule_is_necessary() {
    for rule in RULES {
        let found = (0..2_000).find_map(|seed| run(seed, Some(rule)).err().map(|why| (seed, why)));
        let (seed, why) = found.unwrap_or_else(|| panic!("nothing breaks without {rule:?}"));
        println!("without {rule:?}: seed {seed}: {why}");
    }
}
