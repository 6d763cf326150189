//! Runs three `omnipaxos` 0.2 servers with the library's in-memory storage. The benchmark follows
//! the documentation of `omnipaxos`, and uses the same loop as for the other libraries.
//!
//! The entry type affects the speed, because the library clones an entry for each follower and for
//! each log access. So the benchmark runs with two types:
//!
//! - Arrays of a fixed size.
//! - Commands of any length, as in all other measured systems.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use omnipaxos::{
    ClusterConfig, OmniPaxos, ServerConfig, macros::Entry, messages::Message, storage::Entry,
    util::LogEntry,
};
use omnipaxos_storage::memory_storage::MemoryStorage;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::load::{Applied, LOG_KEPT, Load, PAYLOAD_BYTES, WARM_UP, command};

trait Command: Entry + Serialize + DeserializeOwned {
    fn of(number: u64) -> Self;
    fn payload(&self) -> &[u8];
}

#[derive(Clone, Debug, Entry, Serialize, Deserialize)]
struct OneSize([u8; PAYLOAD_BYTES]);

impl Command for OneSize {
    fn of(number: u64) -> Self {
        Self(command(number))
    }

    fn payload(&self) -> &[u8] {
        &self.0
    }
}

#[derive(Clone, Debug, Entry, Serialize, Deserialize)]
struct AnySize(Bytes);

impl Command for AnySize {
    fn of(number: u64) -> Self {
        Self(Bytes::copy_from_slice(&command(number)))
    }

    fn payload(&self) -> &[u8] {
        &self.0
    }
}

struct Node<C: Command> {
    server: OmniPaxos<C, MemoryStorage<C>>,
    applied: Applied,
    inbox: VecDeque<Message<C>>,
    /// Encoded messages that this node has not processed yet.
    bytes: Vec<u8>,
}

struct Cluster<C: Command> {
    nodes: Vec<Node<C>>,
    trimmed: u64,
    encoded: bool,
    outgoing: Vec<Message<C>>,
}

/// Creates a server with the default batch size of 1.
///
/// With a larger size, an incomplete batch would wait for a timer, but time does not advance in
/// this benchmark. Even with size 1, the library combines entries. When the benchmark collects the
/// outgoing messages, one message carries all entries that were added since the previous
/// collection.
fn node<C: Command>(pid: u64) -> Result<Node<C>> {
    let cluster =
        ClusterConfig { configuration_id: 1, nodes: vec![1, 2, 3], flexible_quorum: None };
    let server = ServerConfig { pid, ..ServerConfig::default() };
    let server = cluster.build_for_server(server, MemoryStorage::default());
    let server = server.map_err(|error| anyhow!("{error:?}"))?;
    Ok(Node { server, applied: Applied::default(), inbox: VecDeque::new(), bytes: Vec::new() })
}

impl<C: Command> Cluster<C> {
    /// Passes all received messages to the node with the index `at`.
    fn receive(&mut self, at: usize) -> Result<()> {
        let node = &mut self.nodes[at];
        let mut input = &node.bytes[..];
        while !input.is_empty() {
            let (message, rest) = postcard::take_from_bytes(input)?;
            node.server.handle_incoming(message);
            input = rest;
        }
        node.bytes.clear();
        while let Some(message) = node.inbox.pop_front() {
            node.server.handle_incoming(message);
        }
        Ok(())
    }

    /// Applies the decided entries of a node and sends its messages.
    fn run_until_idle(&mut self, at: usize) -> Result<()> {
        let node = &mut self.nodes[at];
        let entries = node.server.read_decided_suffix(node.applied.count as usize);
        for entry in entries.into_iter().flatten() {
            match entry {
                LogEntry::Decided(command) => node.applied.apply(command.payload()),
                other => bail!("{other:?} is not what is decided next"),
            }
        }
        if at == 0 && node.applied.count >= self.trimmed + 2 * LOG_KEPT {
            // Ask only the leader to trim the log. The leader passes the request on to the other
            // nodes.
            self.trimmed = node.applied.count - LOG_KEPT;
            let trimmed = node.server.trim(Some(self.trimmed as usize));
            trimmed.map_err(|error| anyhow!("{error}"))?;
        }
        let mut outgoing = std::mem::take(&mut self.outgoing);
        node.server.take_outgoing_messages(&mut outgoing);
        for message in outgoing.drain(..) {
            let to = &mut self.nodes[message.get_receiver() as usize - 1];
            if self.encoded {
                to.bytes = postcard::to_extend(&message, std::mem::take(&mut to.bytes))?;
            } else {
                to.inbox.push_back(message);
            }
        }
        self.outgoing = outgoing;
        Ok(())
    }

    fn elect(&mut self) -> Result<()> {
        self.nodes[0].server.try_become_leader();
        while self.nodes.iter().any(|node| node.server.get_current_leader() != Some((1, true))) {
            for at in 0..3 {
                self.receive(at)?;
                self.run_until_idle(at)?;
            }
        }
        Ok(())
    }

    fn decide(&mut self, proposed: &mut u64, last: u64, window: u64) -> Result<()> {
        while self.nodes.iter().any(|node| node.applied.count < last) {
            for at in 0..3 {
                self.receive(at)?;
                if at == 0 {
                    let until = last.min(self.nodes[0].applied.count + window);
                    for number in *proposed..until {
                        let appended = self.nodes[0].server.append(C::of(number));
                        appended.map_err(|error| anyhow!("{error:?}"))?;
                    }
                    *proposed = until.max(*proposed);
                }
                self.run_until_idle(at)?;
            }
        }
        Ok(())
    }
}

/// Runs the load with commands that are fixed-size arrays. Returns the elapsed time.
pub(crate) fn run_one_size(load: &Load) -> Result<Duration> {
    run::<OneSize>(load)
}

/// Runs the load with commands of any length. Returns the elapsed time.
pub(crate) fn run_any_size(load: &Load) -> Result<Duration> {
    run::<AnySize>(load)
}

fn run<C: Command>(load: &Load) -> Result<Duration> {
    let nodes = (1..=3).map(node::<C>).collect::<Result<_>>()?;
    let mut cluster = Cluster { nodes, trimmed: 0, encoded: load.encoded, outgoing: Vec::new() };
    cluster.elect()?;
    let mut proposed = 0;
    cluster.decide(&mut proposed, WARM_UP, load.window)?;
    let started = Instant::now();
    cluster.decide(&mut proposed, WARM_UP + load.commands, load.window)?;
    Ok(started.elapsed())
}
