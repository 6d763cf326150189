//! Runs hosts with many groups in one thread. The network has a fixed delay. State machines
//! take no time, and by default logs take none either.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use conclave_consensus::{
    Boot, Consensus, Epoch, GroupId, Kind, Membership, NodeId, Proposal, ProposalId, ReplicaId,
    Settings, Slot, SnapshotMeta, Time,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{Host, HostConfig, HostEffect, HostInput};
use conclave_transport::Packet;

const DELAY: Duration = Duration::from_micros(200);

pub(crate) type Engine = fn(Boot, Settings) -> Box<dyn Consensus>;

pub(crate) const ENGINES: [(&str, Engine); 2] = [
    ("Raft", |boot, settings| Box::new(Raft::new(boot, settings).expect("a valid boot"))),
    ("Multi-Paxos", |boot, settings| Box::new(Paxos::new(boot, settings).expect("a valid boot"))),
];

/// Counters since the last call of [`Cluster::take_tally`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) alive: u64,
    pub(crate) other: u64,
    pub(crate) ticks: u64,
    pub(crate) commands: u64,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) host: Host,
    /// Whether the node is running. A stopped node neither receives nor sends packets.
    pub(crate) up: bool,
    /// The duration of a sync. Writes that arrive during a sync share the next one.
    pub(crate) sync: Duration,
    /// The start and the end of the last planned sync.
    syncing: (Time, Time),
}

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) now: Time,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) tally: Tally,
    /// If this is `Some`, it gets a copy of each packet.
    pub(crate) packets: Option<Vec<Packet>>,
    in_flight: BTreeMap<(Time, u64), (NodeId, HostInput)>,
    pub(crate) payload: Bytes,
    sent: u64,
    proposals: u64,
}

impl Cluster {
    /// Creates `nodes` nodes, each with a replica of every group. The groups use Raft.
    pub(crate) fn new(nodes: u64, groups: u64, quiesce: bool) -> Self {
        Self::with(ENGINES[0].1, nodes, groups, quiesce)
    }

    /// Like [`new`](Self::new), with another engine.
    pub(crate) fn with(engine: Engine, nodes: u64, groups: u64, quiesce: bool) -> Self {
        let members = Membership::of_voters((1..=nodes).map(|n| (ReplicaId(n), NodeId(n))));
        let one = |n: u64| {
            let mut config = HostConfig::of(NodeId(n), Epoch(1));
            config.alive_every = quiesce.then_some(Duration::from_millis(100));
            let mut host = Host::new(config);
            for group in 1..=groups {
                let boot = Boot {
                    replica: ReplicaId(n),
                    meta: Bytes::new(),
                    state: SnapshotMeta { config: members.clone(), ..SnapshotMeta::default() },
                    entries: Vec::new(),
                    first: Slot(1),
                    now: Time(0),
                    seed: group * 64 + n,
                };
                let config = Settings { quiesce, priority: 1, ..Settings::default() };
                host.add_group(GroupId(group), engine(boot, config), 0);
            }
            (NodeId(n), Node { host, up: true, sync: Duration::ZERO, syncing: (Time(0), Time(0)) })
        };
        Self {
            now: Time(0),
            nodes: (1..=nodes).map(one).collect(),
            tally: Tally::default(),
            packets: None,
            in_flight: BTreeMap::new(),
            payload: Bytes::from_static(b"a command of some length"),
            sent: 0,
            proposals: 0,
        }
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now.after(span);
        loop {
            let arrival = self.in_flight.first_key_value().map(|((at, _), _)| *at);
            let up = self.nodes.values().filter(|node| node.up);
            let Some(at) = up.filter_map(|node| node.host.next_deadline()).chain(arrival).min()
            else {
                break;
            };
            if at > end {
                break;
            }
            self.now = self.now.max(at);
            if arrival == Some(at)
                && let Some((_, (to, input))) = self.in_flight.pop_first()
            {
                self.step(to, input);
            } else {
                let due = |node: &Node| {
                    node.up && node.host.next_deadline().is_some_and(|due| due <= self.now)
                };
                let ids: Vec<NodeId> =
                    self.nodes.iter().filter(|(_, node)| due(node)).map(|(id, _)| *id).collect();
                for id in ids {
                    self.tally.ticks += 1;
                    self.step(id, HostInput::Tick);
                }
            }
        }
        self.now = end;
    }

    /// Passes an input to a node's host, and carries out the resulting effects.
    pub(crate) fn step(&mut self, id: NodeId, input: HostInput) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.up) else { return };
        if let (Some(copies), HostInput::Packets { packets, .. }) = (&mut self.packets, &input) {
            copies.extend_from_slice(packets);
        }
        node.host.step(self.now, input);
        let mut effects = Vec::new();
        let mut packets: BTreeMap<NodeId, Vec<Packet>> = BTreeMap::new();
        loop {
            node.host.drain(&mut effects);
            if effects.is_empty() {
                break;
            }
            for effect in effects.drain(..) {
                match effect {
                    HostEffect::Send { to, packet } => packets.entry(to).or_default().push(packet),
                    HostEffect::Log { group, ops, mark: Some(mark), then }
                        if !node.sync.is_zero() =>
                    {
                        // Like the real log, this one syncs only new data. A batch that has only
                        // messages waits for the earlier writes.
                        if node.syncing.0 < self.now && !ops.is_empty() {
                            let start = node.syncing.1.max(self.now);
                            node.syncing = (start, start.after(node.sync));
                        }
                        let sent = then.into_iter().map(|(to, packet)| {
                            (to, HostInput::Packets { from: id, packets: vec![packet] })
                        });
                        for input in sent.chain([(id, HostInput::Logged { group, mark })]) {
                            self.sent += 1;
                            self.in_flight.insert((node.syncing.1.max(self.now), self.sent), input);
                        }
                    }
                    HostEffect::Log { group, mark: Some(mark), then, .. } => {
                        then.into_iter()
                            .for_each(|(to, packet)| packets.entry(to).or_default().push(packet));
                        node.host.step(self.now, HostInput::Logged { group, mark });
                    }
                    HostEffect::Apply { group, entries } => {
                        let commands = entries.iter().filter(|entry| entry.kind == Kind::Command);
                        self.tally.commands += commands.count() as u64;
                        let Some(slot) = entries.last().map(|entry| entry.slot) else { continue };
                        node.host.step(self.now, HostInput::Applied { group, slot });
                    }
                    HostEffect::Halt { group, why } => {
                        panic!("group {group} of node {id} broke: {why}")
                    }
                    _ => {}
                }
            }
        }
        for (to, packets) in packets {
            let alive =
                packets.iter().filter(|packet| matches!(packet, Packet::Alive { .. })).count()
                    as u64;
            self.tally.alive += alive;
            self.tally.other += packets.len() as u64 - alive;
            self.sent += 1;
            self.in_flight.insert(
                (self.now.after(DELAY), self.sent),
                (to, HostInput::Packets { from: id, packets }),
            );
        }
    }

    /// Proposes a command to a group on a node.
    pub(crate) fn propose(&mut self, id: NodeId, group: GroupId) {
        self.proposals += 1;
        let proposal = Proposal {
            id: ProposalId::new(id, Epoch(1), self.proposals),
            payload: self.payload.clone(),
        };
        self.step(id, HostInput::Propose { group, batch: vec![proposal] });
    }

    /// The running node that leads and serves a group.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let serves =
            |node: &Node| node.up && node.host.status(group).is_some_and(|status| status.serving);
        self.nodes.iter().find(|(_, node)| serves(node)).map(|(id, _)| *id)
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&NodeId(id)).expect("a known node")
    }

    /// The leader of each group.
    pub(crate) fn leaders(&self) -> Vec<Option<NodeId>> {
        self.nodes[&NodeId(1)].host.groups().map(|group| self.leader(group)).collect()
    }

    pub(crate) fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }
}
