//! Runs three replicas of one Conclave engine in a loop. Each replica is only a consensus core,
//! which does no I/O itself. In each round, a core first processes all received messages and
//! returns effects, such as messages to send and entries to write. Then the loop executes these
//! effects.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_consensus::{
    Boot, Consensus, Effect, Entries, Input, Kind, LogOp, Membership, Message, NodeId, Proposal,
    ProposalId, ReplicaId, Settings, Slot, SnapshotMeta, Time,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;

use crate::load::{Applied, BATCH_MAX, LOG_KEPT, Load, PAYLOAD_BYTES, WARM_UP, command};

struct Node<Core> {
    core: Core,
    /// Whether the core has processed an input since the last call of `run_until_idle`.
    stepped: bool,
    /// The entries in the log. Each element contains the entries of one write.
    log: VecDeque<Entries>,
    compacted: Slot,
    applied: Applied,
    inbox: VecDeque<Message>,
    /// Encoded messages that this node has not processed yet.
    bytes: Vec<u8>,
}

struct Cluster<Core> {
    nodes: Vec<Node<Core>>,
    now: Time,
    encoded: bool,
    effects: Vec<Effect>,
}

/// Maximum size of the entries in one message, in bytes.
const MESSAGE_BYTES_MAX: usize = (PAYLOAD_BYTES + 64) * BATCH_MAX as usize;

fn raft(boot: Boot) -> Result<Raft> {
    Ok(Raft::new(boot, settings())?)
}

fn paxos(boot: Boot) -> Result<Paxos> {
    Ok(Paxos::new(boot, settings())?)
}

fn settings() -> Settings {
    Settings {
        message_bytes_max: MESSAGE_BYTES_MAX,
        compaction_margin_entries: LOG_KEPT,
        ..Settings::default()
    }
}

fn boot(id: u64) -> Boot {
    let config = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
    Boot {
        replica: ReplicaId(id),
        meta: Bytes::new(),
        state: SnapshotMeta { config, ..SnapshotMeta::default() },
        entries: Vec::new(),
        first: Slot(1),
        now: Time(0),
        seed: id,
    }
}

impl<Core: Consensus> Node<Core> {
    fn of(core: Core) -> Self {
        Self {
            core,
            stepped: false,
            log: VecDeque::new(),
            compacted: Slot(0),
            applied: Applied::default(),
            inbox: VecDeque::new(),
            bytes: Vec::new(),
        }
    }
}

impl<Core: Consensus> Cluster<Core> {
    fn send(&mut self, message: Message) {
        let to = &mut self.nodes[message.to.0 as usize - 1];
        if self.encoded {
            message.encode(&mut to.bytes);
        } else {
            to.inbox.push_back(message);
        }
    }

    /// Passes all received messages to the core of a node.
    fn receive(&mut self, at: usize) -> Result<()> {
        let node = &mut self.nodes[at];
        let mut input = &node.bytes[..];
        while !input.is_empty() {
            node.stepped = true;
            node.core.step(self.now, Input::Message(Message::decode(&mut input)?))?;
        }
        node.bytes.clear();
        while let Some(message) = node.inbox.pop_front() {
            node.stepped = true;
            node.core.step(self.now, Input::Message(message))?;
        }
        Ok(())
    }

    /// Collects and executes the effects of a node's core. Does nothing if the core has had no
    /// input since the last call. Executing the effects can produce new effects, which the next
    /// call collects.
    fn run_until_idle(&mut self, at: usize) -> Result<()> {
        if !std::mem::take(&mut self.nodes[at].stepped) {
            return Ok(());
        }
        let mut effects = std::mem::take(&mut self.effects);
        self.nodes[at].core.drain(&mut effects);
        for effect in effects.drain(..) {
            self.carry_out(at, effect)?;
        }
        self.effects = effects;
        Ok(())
    }

    fn carry_out(&mut self, at: usize, effect: Effect) -> Result<()> {
        match effect {
            Effect::Send(message) => self.send(message),
            Effect::Persist { mark, ops, then } => {
                let node = &mut self.nodes[at];
                for op in ops {
                    match op {
                        LogOp::Put(entries) | LogOp::Accept { entries, .. } => {
                            node.log.push_back(entries)
                        }
                        LogOp::TruncateFrom(slot) => {
                            for run in &mut node.log {
                                run.truncate(run.partition_point(|entry| entry.slot < slot));
                            }
                            node.log.retain(|run| !run.is_empty());
                        }
                        _ => {}
                    }
                }
                node.stepped = true;
                node.core.step(self.now, Input::Persisted(mark))?;
                for message in then {
                    self.send(message);
                }
            }
            Effect::Commit(entries) => {
                let node = &mut self.nodes[at];
                for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
                    node.applied.apply(&entry.payload);
                }
                if let Some(last) = entries.last() {
                    node.stepped = true;
                    node.core.step(self.now, Input::Applied(last.slot))?;
                    if last.slot.0 - node.compacted.0 >= LOG_KEPT {
                        node.compacted = last.slot;
                        let config = node.core.status().config;
                        let meta = SnapshotMeta {
                            slot: last.slot,
                            ballot: last.ballot,
                            config,
                            generation: 0,
                        };
                        node.core.step(self.now, Input::Compacted(meta))?;
                    }
                }
            }
            Effect::Write { ops } => {
                for op in ops {
                    if let LogOp::CutBelow(slot) = op {
                        let log = &mut self.nodes[at].log;
                        let is_below =
                            |run: &mut Entries| run.last().is_none_or(|last| last.slot < slot);
                        while log.pop_front_if(is_below).is_some() {}
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn elect(&mut self) -> Result<()> {
        while !self.nodes[0].core.status().serving {
            self.now =
                self.nodes[0].core.next_deadline().context("a follower waits for something")?;
            self.nodes[0].stepped = true;
            self.nodes[0].core.step(self.now, Input::Tick)?;
            // Both engines elect a leader within ten rounds of messages.
            for _ in 0..10 {
                for at in 0..3 {
                    self.receive(at)?;
                    self.run_until_idle(at)?;
                }
            }
        }
        Ok(())
    }

    /// Runs until all nodes have applied every command up to `last`.
    fn decide(&mut self, proposed: &mut u64, last: u64, window: u64) -> Result<()> {
        while self.nodes.iter().any(|node| node.applied.count < last) {
            for at in 0..3 {
                self.receive(at)?;
                if at == 0 {
                    let until = last.min(self.nodes[0].applied.count + window);
                    let batch: Vec<Proposal> = (*proposed..until)
                        .map(|number| Proposal {
                            id: ProposalId { node: NodeId(1), sequence: number + 1 },
                            payload: Bytes::copy_from_slice(&command(number)),
                        })
                        .collect();
                    if !batch.is_empty() {
                        *proposed = until;
                        self.nodes[0].stepped = true;
                        self.nodes[0]
                            .core
                            .step(self.now, Input::Propose { batch, only_in: None })?;
                    }
                }
                self.run_until_idle(at)?;
            }
        }
        Ok(())
    }
}

/// Returns how long the load takes on Raft.
pub(crate) fn run_raft(load: &Load) -> Result<Duration> {
    run(load, raft)
}

/// Returns how long the load takes on Multi-Paxos.
pub(crate) fn run_paxos(load: &Load) -> Result<Duration> {
    run(load, paxos)
}

fn run<Core: Consensus>(load: &Load, core: fn(Boot) -> Result<Core>) -> Result<Duration> {
    let mut cluster = Cluster {
        nodes: (1..=3).map(|id| core(boot(id)).map(Node::of)).collect::<Result<_>>()?,
        now: Time(0),
        encoded: load.encoded,
        effects: Vec::new(),
    };
    cluster.elect()?;
    let mut proposed = 0;
    cluster.decide(&mut proposed, WARM_UP, load.window)?;
    let started = Instant::now();
    cluster.decide(&mut proposed, WARM_UP + load.commands, load.window)?;
    Ok(started.elapsed())
}
