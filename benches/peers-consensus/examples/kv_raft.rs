//! The example `replicated_kv` of `conclave-embed`, implemented with `raft` 0.7. All three nodes
//! run in one thread, with the library's in-memory storage. There are no disks, connections, timers
//! or snapshots.

use std::{collections::BTreeMap, error::Error, io::stdin};

use raft::{
    Config, RawNode,
    eraftpb::{Entry, EntryType, Message},
    storage::MemStorage,
};
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String, String),
    Delete(String),
}

struct Node {
    raw: RawNode<MemStorage>,
    store: BTreeMap<String, String>,
    reply: Option<String>,
}

impl Node {
    fn new(id: u64) -> Result<Self> {
        let config = Config { id, election_tick: 10, heartbeat_tick: 1, ..Config::default() };
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, storage, &logger)?;
        Ok(Self { raw, store: BTreeMap::new(), reply: None })
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        for entry in entries {
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                self.reply = match postcard::from_bytes(&entry.data)? {
                    Command::Put(key, value) => self.store.insert(key, value),
                    Command::Delete(key) => self.store.remove(&key),
                };
            }
        }
        Ok(())
    }

    /// Processes the node's pending `Ready`, and returns the messages to send.
    fn work(&mut self) -> Result<Vec<Message>> {
        let mut messages = Vec::new();
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            messages.extend(ready.take_messages());
            self.apply(ready.take_committed_entries())?;
            let storage = self.raw.store().clone();
            storage.wl().append(ready.entries())?;
            if let Some(state) = ready.hs() {
                storage.wl().set_hardstate(state.clone());
            }
            messages.extend(ready.take_persisted_messages());
            let mut light = self.raw.advance(ready);
            if let Some(commit) = light.commit_index() {
                storage.wl().mut_hard_state().set_commit(commit);
            }
            messages.extend(light.take_messages());
            self.apply(light.take_committed_entries())?;
            self.raw.advance_apply();
        }
        Ok(messages)
    }
}

/// Delivers messages until no node has work.
fn run(nodes: &mut [Node]) -> Result<()> {
    loop {
        let mut messages = Vec::new();
        for node in nodes.iter_mut() {
            messages.extend(node.work()?);
        }
        if messages.is_empty() {
            return Ok(());
        }
        for message in messages {
            nodes[message.to as usize - 1].raw.step(message)?;
        }
    }
}

fn main() -> Result<()> {
    let mut nodes = (1..=3).map(Node::new).collect::<Result<Vec<_>>>()?;
    nodes[0].raw.campaign()?;
    run(&mut nodes)?;

    println!("ready for: put KEY VALUE, delete KEY, get KEY");
    for line in stdin().lines() {
        let line = line?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let command = match words[..] {
            ["put", key, value] => Command::Put(key.into(), value.into()),
            ["delete", key] => Command::Delete(key.into()),
            ["get", key] => {
                // Node 0 always leads, because the nodes have no timers that could start another
                // election.
                println!("{:?}", nodes[0].store.get(key));
                continue;
            }
            _ => {
                println!("unknown command");
                continue;
            }
        };
        nodes[0].raw.propose(vec![], postcard::to_stdvec(&command)?)?;
        run(&mut nodes)?;
        println!("{:?}", nodes[0].reply);
    }
    Ok(())
}
