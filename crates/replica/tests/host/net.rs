//! Runs the hosts of one group with real cores. Each test selects which packets the network loses
//! or delays.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{
    Boot, Consensus, Epoch, GroupId, Kind, Membership, NodeId, Proposal, ProposalId, ReplicaId,
    Settings, Slot, SnapshotMeta, Time,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{Host, HostConfig, HostEffect, HostInput, ProposeError, Room};
use conclave_transport::Packet;

pub(crate) const GROUP: GroupId = GroupId(1);
/// The election timeout of every replica.
pub(crate) const ELECTION: Duration = Duration::from_secs(1);
const DELAY: Duration = Duration::from_micros(200);

/// What happens to a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Arrives,
    Lost,
    /// Delayed until [`Net::release`].
    Kept,
}

type Rule = Box<dyn Fn(NodeId, NodeId, &Packet) -> Fate>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Engine {
    Raft,
    Paxos,
}

impl Engine {
    pub(crate) const ALL: [Self; 2] = [Self::Raft, Self::Paxos];

    fn boot(self, boot: Boot, settings: Settings) -> Box<dyn Consensus> {
        match self {
            Self::Raft => Box::new(Raft::new(boot, settings).expect("a valid boot")),
            Self::Paxos => Box::new(Paxos::new(boot, settings).expect("a valid boot")),
        }
    }
}

/// Three nodes with one replica each. Writes to the log and changes of the state take no simulated
/// time.
pub(crate) struct Net {
    pub(crate) now: Time,
    hosts: BTreeMap<NodeId, Host>,
    /// Paused nodes. Packets to a paused node are delayed until [`Net::release`].
    paused: BTreeSet<NodeId>,
    flying: BTreeMap<(Time, u64), (NodeId, NodeId, Packet)>,
    kept: Vec<(NodeId, NodeId, Packet)>,
    rule: Rule,
    sent: u64,
    proposals: u64,
    /// The commands that each node applied, in order.
    pub(crate) applied: BTreeMap<NodeId, Vec<ProposalId>>,
    /// For each command, the time at which the proposing node applied it.
    pub(crate) answered: BTreeMap<ProposalId, Time>,
    pub(crate) failed: BTreeMap<ProposalId, ProposeError>,
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Net").field("now", &self.now).finish_non_exhaustive()
    }
}

impl Net {
    pub(crate) fn new(engine: Engine, seed: u64) -> Self {
        Self::with(engine, seed, Settings::default())
    }

    pub(crate) fn with(engine: Engine, seed: u64, settings: Settings) -> Self {
        let members = Membership::of_voters((1..=3).map(|n| (ReplicaId(n), NodeId(n))));
        let host = |n: u64| {
            let mut host = Host::new(HostConfig::of(NodeId(n), Epoch(1)));
            let state = SnapshotMeta { config: members.clone(), ..SnapshotMeta::default() };
            let boot = Boot {
                replica: ReplicaId(n),
                meta: Bytes::new(),
                state,
                entries: Vec::new(),
                first: Slot(1),
                now: Time(0),
                seed: seed * 64 + n,
            };
            host.add_group(GROUP, engine.boot(boot, settings), 0);
            (NodeId(n), host)
        };
        Self {
            now: Time(0),
            hosts: (1..=3).map(host).collect(),
            paused: BTreeSet::new(),
            flying: BTreeMap::new(),
            kept: Vec::new(),
            rule: Box::new(|_, _, _| Fate::Arrives),
            sent: 0,
            proposals: 0,
            applied: BTreeMap::new(),
            answered: BTreeMap::new(),
            failed: BTreeMap::new(),
        }
    }

    /// Sets the rule that decides what happens to each packet from now on.
    pub(crate) fn rule(&mut self, rule: impl Fn(NodeId, NodeId, &Packet) -> Fate + 'static) {
        self.rule = Box::new(rule);
    }

    /// Delivers the delayed packets.
    pub(crate) fn release(&mut self) {
        for (from, to, packet) in std::mem::take(&mut self.kept) {
            self.fly(from, to, packet);
        }
    }

    pub(crate) fn kill(&mut self, node: NodeId) {
        self.hosts.remove(&node);
    }

    /// Gives the node `at` the hint that `node` has ended.
    pub(crate) fn hint(&mut self, at: NodeId, node: NodeId) {
        self.hosts.get_mut(&at).expect("a running node").suspect(self.now, node);
        self.step(at, HostInput::Tick);
    }

    pub(crate) fn set_room(&mut self, node: NodeId, room: Room) {
        self.hosts.get_mut(&node).expect("a running node").set_room(room);
    }

    pub(crate) fn term(&self, node: NodeId) -> u64 {
        self.hosts[&node].status(GROUP).expect("a running group").ballot.round
    }

    pub(crate) fn pause(&mut self, node: NodeId, paused: bool) {
        if paused {
            self.paused.insert(node)
        } else {
            self.paused.remove(&node)
        };
    }

    /// The leader that serves requests, and all other nodes. `None` if no leader serves requests.
    pub(crate) fn roles(&self) -> Option<(NodeId, Vec<NodeId>)> {
        let leads =
            |host: &Host| host.status(GROUP).filter(|status| status.serving).map(|s| s.ballot);
        let leading = self.hosts.iter().filter_map(|(node, host)| Some((leads(host)?, *node)));
        let (_, leader) = leading.max()?;
        Some((leader, self.hosts.keys().copied().filter(|node| *node != leader).collect()))
    }

    /// Advances the time in steps of half an election timeout until a node leads and serves.
    pub(crate) fn elect(&mut self) -> (NodeId, Vec<NodeId>) {
        for _ in 0..100 {
            self.run(ELECTION / 2);
            if let Some(roles) = self.roles() {
                return roles;
            }
        }
        panic!("no node leads");
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now.after(span);
        loop {
            let awake = self.hosts.iter().filter(|(node, _)| !self.paused.contains(node));
            let tick = awake.filter_map(|(node, host)| Some((host.next_deadline()?, *node))).min();
            let arrival = self.flying.keys().next().copied();
            match (tick, arrival) {
                (_, Some((at, number))) if at <= end && tick.is_none_or(|(due, _)| at <= due) => {
                    self.now = self.now.max(at);
                    if let Some((from, to, packet)) = self.flying.remove(&(at, number)) {
                        if self.paused.contains(&to) {
                            self.kept.push((from, to, packet));
                        } else {
                            self.step(to, HostInput::Packets { from, packets: vec![packet] });
                        }
                    }
                }
                (Some((at, node)), _) if at <= end => {
                    self.now = self.now.max(at);
                    self.step(node, HostInput::Tick);
                }
                _ => break,
            }
        }
        self.now = end;
    }

    pub(crate) fn propose(&mut self, node: NodeId) -> ProposalId {
        self.proposals += 1;
        let id = ProposalId::new(node, Epoch(1), self.proposals);
        let batch = vec![Proposal { id, payload: Bytes::from_static(b"a command") }];
        self.step(node, HostInput::Propose { group: GROUP, batch });
        id
    }

    pub(crate) fn step(&mut self, id: NodeId, input: HostInput) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.step(self.now, input);
        let (mut effects, mut packets) = (Vec::new(), Vec::new());
        loop {
            host.drain(&mut effects);
            if effects.is_empty() {
                break;
            }
            for effect in effects.drain(..) {
                match effect {
                    HostEffect::Send { to, packet } => packets.push((to, packet)),
                    HostEffect::Log { group, mark: Some(mark), then, .. } => {
                        packets.extend(then);
                        host.step(self.now, HostInput::Logged { group, mark });
                    }
                    HostEffect::Apply { group, entries } => {
                        for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
                            self.applied.entry(id).or_default().push(entry.id);
                            if entry.id.node == id {
                                self.answered.entry(entry.id).or_insert(self.now);
                            }
                        }
                        let Some(slot) = entries.last().map(|entry| entry.slot) else { continue };
                        host.step(self.now, HostInput::Applied { group, slot });
                    }
                    HostEffect::Failed { id, why } => {
                        self.failed.entry(id).or_insert(why);
                    }
                    HostEffect::Halt { why, .. } => panic!("node {id} broke: {why}"),
                    _ => {}
                }
            }
        }
        for (to, packet) in packets {
            match (self.rule)(id, to, &packet) {
                Fate::Arrives => self.fly(id, to, packet),
                Fate::Kept => self.kept.push((id, to, packet)),
                Fate::Lost => {}
            }
        }
    }

    fn fly(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        self.sent += 1;
        self.flying.insert((self.now.after(DELAY), self.sent), (from, to, packet));
    }

    /// The number of times that each running node has applied a command.
    pub(crate) fn times(&self, id: ProposalId) -> Vec<usize> {
        let count = |node: &NodeId| {
            self.applied
                .get(node)
                .map_or(0, |applied| applied.iter().filter(|one| **one == id).count())
        };
        self.hosts.keys().map(count).collect()
    }
}
