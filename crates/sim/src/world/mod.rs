//! Simulates a cluster with one store: its clients, watches, sessions and membership changes.

mod boot;
mod changes;
mod clients;
mod counters;
mod drills;
mod effects;
mod events;
mod faults;
mod kv;
mod lease;
mod lease_drills;
mod node;
mod quota;
mod reading;
mod scenario;
mod serving;
mod sessions;
mod watchers;
mod watching;

use std::sync::atomic::Ordering;

use conclave_consensus::{Membership, NodeId, ReplicaId, SnapshotMeta};

pub use self::counters::Counters;
use self::{
    changes::KnownMembers,
    clients::Clients,
    events::{Event, Op},
    node::{Identity, Node},
    sessions::{SessionEvent, Sessions},
    watchers::Watchers,
};
pub(crate) use self::{drills::Drill, watchers::KEYS_END};
use crate::{
    check::{
        AlarmAgreement, Changes, DurableLog, ElectionSafety, LeaderCompleteness, Leases,
        LogMatching, MembershipRules, ReadFreshness, RevisionMonotony, SessionReads,
        StateMachineSafety, Violation,
    },
    clock::{SECOND, SimTime},
    cluster,
    engine::Engine,
    history::{Ending, History},
    net::Network,
    options::Options,
    rng::Rng,
};

/// The checkers that run during the simulation.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) elections: ElectionSafety,
    pub(crate) logs: LogMatching,
    pub(crate) durable: DurableLog,
    pub(crate) completeness: LeaderCompleteness,
    pub(crate) machines: StateMachineSafety,
    pub(crate) freshness: ReadFreshness,
    pub(crate) sessions: SessionReads,
    pub(crate) monotony: RevisionMonotony,
    pub(crate) membership: MembershipRules,
    pub(crate) changes: Changes,
    pub(crate) leases: Leases,
    pub(crate) alarms: AlarmAgreement,
}

pub(crate) type World = cluster::World<OneStore>;
type Context = cluster::Context<OneStore>;

/// The state that the nodes and their users share.
pub(crate) struct OneStore {
    /// The random numbers for the latencies of watches and sessions.
    side_rng: Rng,
    /// The last time at which a leader started or stopped managing the leases.
    took_over: SimTime,
    pub(crate) history: History,
    pub(crate) membership: KnownMembers,
}

impl Context {
    /// Sometimes schedules a power cut of one node or of all nodes. The cut happens at about the
    /// time when an important write becomes durable. For example, the write stores a new ballot or
    /// truncates the log. Call this when the node starts the write.
    pub(crate) fn ambush_write(&mut self, node: u64, life: u64) {
        if self.rng.chance(self.options.faults.ambush_ppm) {
            let at = self.now + self.rng.below(3 * self.options.node.sync);
            let all = self.rng.bits() & 1 == 0;
            self.queue.push(at, Event::Ambush { node, life, all });
        }
    }

    /// Sometimes disturbs a snapshot transfer. This function either schedules a power cut of the
    /// sender, or cuts the link for 1 to 7 seconds. The goal is that the receiver times out while
    /// it waits for a piece of the snapshot. Call this when the sender sends any piece except the
    /// last.
    pub(crate) fn disturb_transfer(&mut self, from: u64, life: u64, to: u64) {
        if self.healed || !self.rng.chance(self.options.faults.ambush_ppm) {
            return;
        }
        if self.rng.bits() & 1 == 0 {
            let at = self.now + self.rng.below(3 * self.options.node.sync);
            self.queue.push(at, Event::Ambush { node: from, life, all: false });
        } else {
            let until = self.now + self.rng.between(SECOND, 7 * SECOND);
            self.net.cut_links(vec![(from, to), (to, from)], until);
        }
    }

    /// Reports the outcome of an operation to its client after a short delay.
    pub(crate) fn reply(&mut self, op: Op, ending: Ending) {
        let heard = self.now + self.rng.between(20_000, 2_000_000);
        self.queue.push(heard, Event::Reply { op, ending: ending.heard_at(heard) });
    }
}

/// The users of the store.
pub(crate) struct Users {
    clients: Clients,
    watchers: Watchers,
    sessions: Sessions,
}

impl World {
    /// A cluster whose nodes have just booted for the first time.
    pub(crate) fn new(
        mut rng: Rng,
        options: Options,
        engine: Engine,
        print: bool,
    ) -> Result<Self, Violation> {
        // Watches and sessions take their random numbers from a separate stream. So watches and
        // sessions do not change the random numbers of the rest of the run.
        let mut apart = Rng::new(!rng.clone().bits());
        let net = Network::new(rng.fork(), options.network.clone());
        let clients = Clients::new(rng.fork());
        let faults = rng.fork();
        let ids: Vec<u64> = (1..=options.nodes).collect();
        let nodes = ids
            .iter()
            .map(|id| Node::new(*id, *id, Identity::new(*id, *id <= options.members), &mut rng))
            .collect();
        let founding = initial(&options).config;
        let checks = Checks {
            logs: LogMatching::of(engine.matches_logs()),
            membership: MembershipRules::of(&founding, engine.governs_itself()),
            changes: Changes::founded_as(founding.clone()),
            freshness: ReadFreshness::of(options.faults.drift_ppm),
            ..Checks::default()
        };
        let membership = KnownMembers::new(founding);
        let run = OneStore {
            side_rng: apart.fork(),
            took_over: 0,
            history: History::default(),
            membership,
        };
        let context = Context::new(run, checks, options, engine, net, &mut rng, print);
        let (watchers, sessions) = (Watchers::new(apart.fork()), Sessions::new(apart));
        Self::boot(context, nodes, Users { clients, watchers, sessions }, faults)
    }

    /// Starts the load and the faults.
    pub(crate) fn begin(&mut self) {
        self.users.clients.begin(&mut self.context);
        self.users.watchers.begin(&mut self.context);
        self.users.sessions.begin(&mut self.context);
        self.begin_faults();
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        let context = &mut self.context;
        match event {
            Event::At { node, life, event } => {
                let node = &mut self.nodes[node as usize - 1];
                return node.happen(context, life, event);
            }
            Event::Ambush { node, life, all } => self.ambush(node, life, all),
            Event::Think { client } => self.users.clients.think(context, client),
            Event::Reply { op, ending } => {
                context.trace.note(context.now, 0, "reply", op as u64, ending_code(&ending));
                return match Sessions::session_of(context, op) {
                    Some(session) => self.users.sessions.happen(
                        context,
                        session,
                        SessionEvent::Reply { op, ending },
                    ),
                    None => self.users.clients.reply(context, op, ending),
                };
            }
            Event::GiveUp { op } => self.users.clients.give_up(context, op),
            Event::Watcher { watcher, event } => {
                return self.users.watchers.happen(context, watcher, event);
            }
            Event::Session { session, event } => {
                return self.users.sessions.happen(context, session, event);
            }
            Event::Adopt { node, replica } => {
                return self.nodes[node as usize - 1].adopt(context, replica);
            }
            Event::Retire { node, replica } => {
                self.nodes[node as usize - 1].retire(context, replica)
            }
            Event::Change { node } => return self.ask(node),
            Event::Sever { leaving } => self.sever(&leaving),
        }
        Ok(())
    }

    /// The nodes of all members, except those whose data is lost or damaged.
    pub(crate) fn healthy(&self) -> Vec<u64> {
        self.members().map(|node| node.id).collect()
    }

    fn members(&self) -> impl Iterator<Item = &Node> {
        let membership = self.context.run.membership.newest();
        self.nodes.iter().filter(|node| {
            node.is_sound()
                && node.identity.replica.and_then(|replica| membership.nodes.get(&replica))
                    == Some(&NodeId(node.id))
        })
    }

    /// Stops the clients that read and write keys: they send no new requests.
    pub(crate) fn stop_load(&mut self) {
        self.users.clients.stop();
    }

    /// Sends one write through each of these nodes.
    pub(crate) fn probe(&mut self, nodes: &[u64], patience: SimTime) -> Vec<Op> {
        nodes
            .iter()
            .map(|node| self.users.clients.probe(&mut self.context, *node, patience))
            .collect()
    }

    /// The state of each [healthy](Self::healthy) node, or `None` while one of these nodes is down.
    pub(crate) fn states(&self) -> Option<Vec<node::State>> {
        self.members().map(Node::state).collect()
    }

    /// Describes the state of every node as readable text.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.nodes.iter().map(Node::describe).collect()
    }

    /// All keys of a node at a revision.
    pub(crate) fn read(
        &self,
        node: u64,
        revision: i64,
    ) -> Result<crate::history::Answer, Violation> {
        self.nodes[node as usize - 1].read(0, KEYS_END, revision)
    }

    /// The counters of the run, including those of links and checkers.
    pub(crate) fn counters(&self) -> Counters {
        let net = self.context.net.counters();
        Counters {
            partitions: net.partitions,
            packets_lost: net.lost,
            packets_doubled: net.duplicated,
            elections: self.context.checks.elections.elections() as u64,
            entries: self.context.checks.machines.last().0,
            naps: self.nodes.iter().map(|node| node.identity.naps.load(Ordering::Relaxed)).sum(),
            ..self.context.counters
        }
    }
}

fn ending_code(ending: &Ending) -> u64 {
    match ending {
        Ending::Answered { answer, .. } => answer.revision as u64,
        Ending::Refused { .. } => u64::MAX - 1,
        Ending::Unknown => u64::MAX,
    }
}

/// The initial state: replica N is on node N. The first `options.voters` replicas are voters, and
/// the others are learners.
fn initial(options: &Options) -> SnapshotMeta {
    let replicas = (1..=options.members).map(ReplicaId);
    let mut membership =
        Membership::of_voters(replicas.map(|replica| (replica, NodeId(replica.0))));
    membership.learners = membership.voters.split_off(&ReplicaId(options.voters + 1));
    membership.quorums = options.quorums;
    SnapshotMeta { config: membership, ..SnapshotMeta::default() }
}
