//! Drives a consensus engine in its own loop, with a write-ahead log and TCP. Three replicas build
//! a list of words. Then all of them restart from their logs, and continue.
//!
//! `cargo run -p conclave-embed --example own_loop -- paxos`
//!
//! The argument is `raft` or `paxos`. Without it, the example runs both. It uses only the engines,
//! `conclave-consensus`, `conclave-storage` and `conclave-transport`. It takes no snapshots, so its
//! log only grows.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::{
    Boot, Consensus, Effect, Epoch, GroupId, Input, Kind, LogSlice, Membership, Message, NodeId,
    Proposal, ProposalId, ReplicaId, Settings, Slot, SlotRange, SnapshotMeta, StepError, Time,
};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_storage::{LogStore, RealDisk, Wal, WalOptions};
use conclave_transport::{ClusterId, Inbound, Packet, TcpOptions, TcpTransport, Transport};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const GROUP: GroupId = GroupId(1);
/// In this example, a replica has the same number as its node.
const IDS: [u64; 3] = [1, 2, 3];
/// How long the client waits for an answer, and a replica for an input.
const PATIENCE: Duration = Duration::from_millis(200);

/// Passes messages to the loop. A full queue drops them, and the engine sends them again.
#[derive(Debug)]
struct Inbox(SyncSender<Input>);

impl Inbound for Inbox {
    fn receive(&self, _: NodeId, packets: Vec<Packet>) {
        for packet in packets {
            if let Packet::Consensus { message, .. } = packet {
                let _ = self.0.try_send(Input::Message(message));
            }
        }
    }
}

/// Creates an engine from the contents of its log.
fn boot(engine: &str, id: u64, log: &Wal, seed: u64) -> Result<Box<dyn Consensus>> {
    let found = log.state(GROUP);
    let (mut entries, mut next) = (Vec::new(), Slot(1));
    // The log of Multi-Paxos can have gaps.
    while let Some(from) = log.next_held(GROUP, next) {
        let range = SlotRange { from, to: found.last.next() };
        let LogSlice::Entries(run) = log.read(GROUP, range, 1 << 20)? else {
            return Err("the log lacks its first entries".into());
        };
        next = run.last().map_or(range.to, |entry| entry.slot.next());
        entries.extend(run);
    }
    let config = Membership::of_voters(IDS.map(|id| (ReplicaId(id), NodeId(id))));
    let (replica, state) = (ReplicaId(id), SnapshotMeta { config, ..SnapshotMeta::default() });
    let boot =
        Boot { replica, meta: found.meta, state, entries, first: Slot(1), now: Time(0), seed };
    match engine {
        "raft" => Ok(Box::new(Raft::new(boot, Settings::default())?)),
        "paxos" => Ok(Box::new(Paxos::new(boot, Settings::default())?)),
        _ => Err("the engines are raft and paxos".into()),
    }
}

struct Replica {
    core: Box<dyn Consensus>,
    log: Wal,
    network: Arc<TcpTransport>,
    started: Instant,
    /// The state machine. After a restart, the engine delivers all entries again.
    words: Vec<Bytes>,
    /// Gets the list after each command.
    client: SyncSender<Vec<Bytes>>,
}

impl Replica {
    fn run(mut self, inputs: &Receiver<Input>, stop: &AtomicBool) -> Result<()> {
        let mut effects = Vec::new();
        while !stop.load(Relaxed) {
            self.core.drain(&mut effects);
            if effects.is_empty() {
                let wait = self.core.next_deadline().map_or(PATIENCE, |due| due.since(self.now()));
                if wait.is_zero() {
                    self.step(Input::Tick)?;
                } else if let Ok(input) = inputs.recv_timeout(wait.min(PATIENCE)) {
                    self.step(input)?;
                }
            }
            // An error of the disk ends the loop, because it is unknown which data is durable.
            effects.drain(..).try_for_each(|effect| self.carry_out(effect))?;
        }
        Ok(())
    }

    fn now(&self) -> Time {
        Time(0).after(self.started.elapsed())
    }

    fn step(&mut self, input: Input) -> Result<()> {
        match self.core.step(self.now(), input) {
            Err(fatal @ StepError::Broken(_)) => Err(fatal.into()),
            // Other errors, such as `NotLeader`, only refuse this input.
            _ => Ok(()),
        }
    }

    fn send(&self, message: Message) {
        let to = NodeId(message.to.0);
        self.network.send(to, &mut vec![Packet::Consensus { group: GROUP, message }]);
    }

    fn carry_out(&mut self, effect: Effect) -> Result<()> {
        match effect {
            Effect::Send(message) => self.send(message),
            Effect::Write { ops } => self.log.append(&[(GROUP, ops)])?,
            Effect::Persist { mark, ops, then } => {
                self.log.append(&[(GROUP, ops)])?;
                self.log.sync()?;
                // These messages promise that the data is durable, so they follow the sync.
                then.into_iter().for_each(|message| self.send(message));
                self.step(Input::Persisted(mark))?;
            }
            Effect::ReadLog { id, range, bytes_max } => {
                let result = self.log.read(GROUP, range, bytes_max as usize)?;
                self.step(Input::LogRead { id, result })?;
            }
            Effect::Commit(entries) => {
                for entry in &entries {
                    if entry.kind == Kind::Command {
                        // The client repeats a command that gets no answer.
                        if !self.words.contains(&entry.payload) {
                            self.words.push(entry.payload.clone());
                        }
                        let _ = self.client.try_send(self.words.clone());
                    }
                    self.step(Input::Applied(entry.slot))?;
                }
            }
            _ => {} // this example has no reads, snapshots or changes of members
        }
        Ok(())
    }
}

/// Starts three replicas, adds a word, and stops them. `epoch` counts the starts, so that ids of
/// proposals and seeds never repeat. Returns the list.
fn session(engine: &str, directory: &Path, epoch: u64, word: Bytes) -> Result<Vec<Bytes>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let _context = runtime.enter();
    let (stop, (client, answers)) = (Arc::new(AtomicBool::new(false)), sync_channel(100));
    let (mut networks, mut inboxes, mut threads) = (Vec::new(), Vec::new(), Vec::new());
    for id in IDS {
        let options = TcpOptions::new(NodeId(id), ClusterId(1), vec!["127.0.0.1:0".to_owned()]);
        networks.push((id, Arc::new(runtime.block_on(TcpTransport::bind(options))?)));
    }
    for (id, network) in networks.clone() {
        let disk = Arc::new(RealDisk::open(directory.join(id.to_string()))?);
        let log = Wal::open(disk, WalOptions { log_id: id, ..WalOptions::default() })?;
        let core = boot(engine, id, &log, epoch)?;
        let (inbox, inputs) = sync_channel(1_000);
        network.start(Arc::new(Inbox(inbox.clone())));
        for (peer, other) in networks.iter().filter(|(peer, _)| *peer != id) {
            network.set_peer(NodeId(*peer), &[other.addresses()[0].to_string()]);
        }
        let (started, client, stop) = (Instant::now(), client.clone(), Arc::clone(&stop));
        let replica = Replica { core, log, network, started, words: Vec::new(), client };
        threads.push(thread::spawn(move || replica.run(&inputs, &stop)));
        inboxes.push(inbox);
    }

    // Only the leader accepts the command, so the client tries one replica after the other.
    let words = (1..300).zip(inboxes.iter().cycle()).find_map(|(attempt, inbox)| {
        let id = ProposalId::new(NodeId(1), Epoch(epoch), attempt);
        let batch = vec![Proposal { id, payload: word.clone() }];
        inbox.send(Input::Propose { batch, only_in: None }).ok()?;
        answers.recv_timeout(PATIENCE).ok().filter(|words| words.contains(&word))
    });
    stop.store(true, Relaxed);
    for thread in threads {
        thread.join().map_err(|_| "a replica has panicked")??;
    }
    Ok(words.ok_or("the group does not answer")?)
}

fn main() -> Result<()> {
    let chosen = std::env::args().nth(1);
    for engine in chosen.as_deref().map_or(vec!["raft", "paxos"], |engine| vec![engine]) {
        let directory = tempfile::tempdir()?;
        println!("{engine}: {:?}", session(engine, directory.path(), 1, "before".into())?);
        let words = session(engine, directory.path(), 2, "after".into())?;
        println!("{engine}, restarted: {words:?}");
        assert_eq!(words, ["before", "after"]);
    }
    Ok(())
}
