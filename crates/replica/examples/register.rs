//! Replication in your own program: three nodes share a map of words. Each node has a write-ahead
//! log on disk.
//!
//! The program provides a [`StateMachine`]. Conclave does everything else: elections, log,
//! replication, reads and restarts. The nodes run in one process and use an in-memory network. To
//! connect them over sockets, use `TcpTransport`.
//!
//! `cargo run -p conclave-replica --example register`

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{
    Entry, GroupId, Kind, Membership, NodeId, ProposalId, ReplicaId, Settings, SnapshotMeta, Timing,
};
use conclave_raft::Raft;
use conclave_replica::{
    GroupSetup, Handle, Job, Prepared, ProposeError, Replies, Shell, ShellConfig, SnapshotSink,
    SnapshotSource, StateMachine, begin_epoch, boot_group, boot_time,
};
use conclave_storage::{LogStore, RealDisk, StateError, Wal, WalOptions};
use conclave_transport::MemoryNetwork;
use parking_lot::RwLock;

type Error = Box<dyn std::error::Error>;
type Words = Arc<RwLock<BTreeMap<String, String>>>;

const GROUP: GroupId = GroupId(1);

/// The state of one replica: a map from words to their meanings. A command is `word=meaning`, and
/// its reply is the word's previous meaning. The node serves reads directly from this map.
///
/// This state machine makes no checkpoints. So the log is never cut, and a restart replays the
/// whole log. A state machine with more data should make checkpoints, like `conclave_kv::Machine`.
#[derive(Debug, Default)]
struct Dictionary(Words);

impl StateMachine for Dictionary {
    fn apply(
        &mut self,
        entries: &[Entry],
        waits: &dyn Fn(ProposalId) -> bool,
        replies: &mut Replies,
    ) {
        let mut words = self.0.write();
        for entry in entries.iter().filter(|entry| entry.kind == Kind::Command) {
            // Every replica ignores an invalid command in the same way, so all replicas keep the
            // same state. The client still gets an answer.
            let command =
                std::str::from_utf8(&entry.payload).ok().and_then(|text| text.split_once('='));
            let before = command
                .and_then(|(word, meaning)| words.insert(word.to_owned(), meaning.to_owned()));
            if waits(entry.id) {
                replies.push((entry.id, before.unwrap_or_default().into()));
            }
        }
    }

    fn pending_bytes(&self) -> usize {
        0
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        None
    }

    fn checkpointed(&mut self) {}

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        Err(StateError::NoGeneration(generation))
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StateError> {
        Err(StateError::NoGeneration(meta.generation))
    }
}

struct Node {
    shell: Shell,
    handle: Handle,
    words: Words,
}

impl Node {
    /// Starts a node from its directory, which is empty at first and later contains the node's log.
    fn start(id: u64, directory: &Path, network: &MemoryNetwork) -> Result<Self, Error> {
        let node = NodeId(id);
        let members = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let disk = Arc::new(RealDisk::open(directory)?);
        let options = WalOptions { log_id: id, segment_bytes: 1 << 20, ..WalOptions::default() };
        let log = Arc::new(Wal::open(disk, options)?);
        let epoch = begin_epoch(log.as_ref(), 7, node)?;
        let boot = boot_group(
            log.as_ref(),
            GROUP,
            ReplicaId(id),
            None,
            &members,
            boot_time(),
            id ^ epoch.0 << 8,
        )?;
        let timing =
            Timing { heartbeat: Duration::from_millis(50), election: Duration::from_millis(500) };
        let state = boot.state.clone();
        let core = Box::new(Raft::new(boot, Settings { timing, ..Settings::default() })?);
        let words = Words::default();
        let machine = Box::new(Dictionary(Arc::clone(&words)));
        let setup = GroupSetup { group: GROUP, core, machine, state };
        let prepared = Prepared::new(ShellConfig::of(node, epoch), vec![setup], None);
        let transport = Arc::new(network.join(node, prepared.inbound()));
        let shell = prepared.start(
            log as Arc<dyn LogStore>,
            transport,
            &tokio::runtime::Handle::current(),
        )?;
        Ok(Self { handle: shell.handle(), shell, words })
    }

    /// Stores the meaning of a word, and returns the previous meaning. Any node accepts this
    /// request. A follower forwards it to the leader.
    async fn define(&self, word: &str, meaning: &str) -> Result<Bytes, ProposeError> {
        loop {
            match self.handle.propose(GROUP, Bytes::from(format!("{word}={meaning}"))).await {
                // These errors mean that the command had no effect, so a retry cannot apply it
                // twice.
                Err(ProposeError::NoLeader | ProposeError::LeaderChanged | ProposeError::Busy) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Returns the meaning of a word. The result includes every write that any node acknowledged
    /// before the call.
    async fn look_up(&self, word: &str) -> Result<Option<String>, Error> {
        self.handle.read_barrier(GROUP).await?;
        Ok(self.words.read().get(word).cloned())
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let directory = tempfile::tempdir()?;
    let path = |id: u64| directory.path().join(id.to_string());
    let network = MemoryNetwork::new();
    let mut nodes =
        (1..=3).map(|id| Node::start(id, &path(id), &network)).collect::<Result<Vec<_>, _>>()?;

    nodes[0].define("conclave", "a locked room").await?;
    let before = nodes[1].define("conclave", "a group that agrees").await?;
    assert_eq!(before, "a locked room");
    assert!(nodes[0].handle.propose(GROUP, Bytes::from_static(b"no command")).await?.is_empty());
    println!("node 3 reads what node 2 wrote: {:?}", nodes[2].look_up("conclave").await?);

    let stopped = nodes.remove(2);
    stopped.shell.stop();
    drop(stopped.handle);
    network.leave(NodeId(3));
    nodes[0].define("quorum", "two of three").await?;
    println!("two of three nodes continue: {:?}", nodes[1].look_up("quorum").await?);

    nodes.push(Node::start(3, &path(3), &network)?);
    for word in ["conclave", "quorum"] {
        let meaning = nodes[2].look_up(word).await?.ok_or("node 3 lacks an acknowledged word")?;
        println!("node 3 after its restart: {word} is {meaning}");
    }
    nodes.into_iter().for_each(|node| node.shell.stop());
    Ok(())
}
