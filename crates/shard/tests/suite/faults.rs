//! Five nodes transfer money between three shards, while a seed kills coordinators and leaders and
//! cuts links. A killed node loses the unsynced writes of its log.
//!
//! Each transfer also counts itself in each of its shards, so the end state shows where it has run.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use conclave_commit::{CommitError, Options, TransactionManager};
use conclave_consensus::{GroupId, NodeId};
use conclave_platform::task::spawn;
use conclave_replica::Handle;
use conclave_shard::Shard;
use conclave_storage::{LsmEngine, LsmOptions, VolatileDisk, Wal, WalOptions};
use conclave_transport::{Link, MemoryNetwork};
use conclave_twopc::{
    DecisionLog, Epoch, Participant as _, ParticipantId, Patience, Transaction, TxnId,
};
use fastrand::Rng;
use parking_lot::Mutex;
use testbed::Process;
use tokio::time::sleep;

use super::{Engine, NODES, Numbers, PAXOS, Part, RAFT, decode, numbers, start};

const DECISIONS: u64 = 4;
const SHARDS: [u64; 3] = [1, 2, 3];
const ACCOUNTS: u64 = 6;
const CLIENTS: usize = 3;
const FAULTS: usize = 12;

/// Each group lies on three nodes.
fn nodes_of(group: u64) -> [NodeId; 3] {
    [0, 1, 2].map(|offset| NodeId((group + offset) % NODES + 1))
}

fn machine(id: u64) -> String {
    format!("n{id}")
}

struct Transfer {
    parts: BTreeMap<u64, Numbers>,
    /// `None` if the client has not learned the outcome.
    has_committed: Option<bool>,
}

#[derive(Default)]
struct History {
    transfers: Vec<Transfer>,
    audits: usize,
    /// The clients hurry just before a fault, so that it meets transactions in each phase.
    is_rush: bool,
    is_over: bool,
}

/// What a running node shows to the test.
#[derive(Clone)]
struct Running {
    handle: Handle,
    log: Arc<dyn DecisionLog>,
    shards: BTreeMap<u64, Arc<Shard>>,
    manager: Arc<TransactionManager>,
}

struct Cluster {
    root: PathBuf,
    engine: Engine,
    network: Option<MemoryNetwork>,
    history: Arc<Mutex<History>>,
    nodes: BTreeMap<u64, (Process, Running)>,
    random: Rng,
}

impl Cluster {
    async fn start(&mut self, id: u64) {
        let directory = self.root.join(machine(id));
        let network = self.network.clone();
        let engine = self.engine;
        let history = Arc::clone(&self.history);
        let mut random = self.random.fork();
        let process = Process::new(&machine(id));
        let starting = process.run(async move || {
            let running = boot(id, &directory, network, engine).await;
            for _ in 0..CLIENTS {
                spawn(client(running.clone(), Arc::clone(&history), random.fork()));
            }
            running
        });
        self.nodes.insert(id, (process, starting.await.unwrap()));
    }

    async fn kill(&mut self, id: u64) {
        let Some((process, running)) = self.nodes.remove(&id) else { return };
        self.network.iter().for_each(|network| network.leave(NodeId(id)));
        drop(running);
        process.kill();
        process.wait().await;
    }

    async fn start_the_dead(&mut self) {
        for id in 1..=NODES {
            if !self.nodes.contains_key(&id) {
                self.start(id).await;
            }
        }
    }

    fn set_cut(&self, id: u64, is_cut: bool) {
        for other in (1..=NODES).filter(|other| *other != id) {
            self.network.iter().for_each(|net| net.set_cut(NodeId(id), NodeId(other), is_cut));
            let change = if is_cut { testbed::cut } else { testbed::mend };
            change(&machine(id), &machine(other));
            change(&machine(other), &machine(id));
        }
    }

    async fn leader(&self, group: u64) -> u64 {
        testbed::until("the group has a leader", async || {
            self.nodes.iter().find_map(|(id, (_, running))| {
                let leader = running.handle.role(GroupId(group))?.borrow().leader?;
                (leader == NodeId(*id)).then_some(*id)
            })
        })
        .await
    }

    /// A node with a transaction that is undecided, or decided but not delivered yet.
    async fn coordinator(&self, is_decided: bool) -> u64 {
        loop {
            for (id, (_, running)) in &self.nodes {
                let status = running.manager.status();
                if status.in_flight > 0 && (status.undecided == 0) == is_decided {
                    return *id;
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn pause(&mut self, millis_max: u64) {
        sleep(Duration::from_millis(self.random.u64(..millis_max))).await;
    }

    async fn fault(&mut self, number: usize) {
        self.history.lock().is_rush = true;
        sleep(Duration::from_millis(60)).await;
        let shard = self.random.choice(SHARDS).unwrap();
        let victim = match number % 6 {
            0 => self.coordinator(false).await,
            1 => self.coordinator(true).await,
            2 | 3 => self.leader(shard).await,
            _ => self.leader(DECISIONS).await,
        };
        self.history.lock().is_rush = false;
        match number % 6 {
            3 => self.set_cut(victim, true),
            5 => {
                for id in 1..=NODES {
                    self.kill(id).await;
                }
            }
            _ => self.kill(victim).await,
        }
        self.pause(8_000).await;
        self.set_cut(victim, false);
        self.start_the_dead().await;
        sleep(Duration::from_secs(4)).await;
        self.pause(2_000).await;
    }
}

async fn boot(
    id: u64,
    directory: &Path,
    network: Option<MemoryNetwork>,
    engine: Engine,
) -> Running {
    let options = WalOptions { log_id: id, segment_bytes: 256 << 10, ..WalOptions::default() };
    let disk = Arc::new(VolatileDisk::open(directory.join("log")).unwrap());
    let wal = Arc::new(Wal::open(disk, options).unwrap());
    let states = LsmEngine::open(directory.join("state"), &LsmOptions::default()).unwrap();
    let node = start(id, network.as_ref(), wal, Arc::new(states)).await;
    let log = node.decision_log(GroupId(DECISIONS), &nodes_of(DECISIONS), engine).await.unwrap();
    let manager = Arc::new(TransactionManager::start(log.clone(), Options::of(machine(id))));
    let mut shards = BTreeMap::new();
    for group in SHARDS {
        let shard = node.shard(GroupId(group), &nodes_of(group), engine, numbers).await.unwrap();
        manager.register(ParticipantId(group), shard.clone());
        shards.insert(group, shard);
    }
    let handle = node.handle();
    spawn(async move { panic!("{}", node.failed().await) });
    Running { handle, log, shards, manager }
}

async fn client(node: Running, history: Arc<Mutex<History>>, mut random: Rng) {
    while !history.lock().is_over {
        if random.u8(..10) == 0 {
            audit(&node, &history).await;
        } else {
            transfer(&node, &history, &mut random).await;
        }
        sleep(Duration::from_millis(1)).await;
        for _ in 0..random.u32(..60) {
            if !history.lock().is_rush {
                sleep(Duration::from_millis(40)).await;
            }
        }
    }
}

fn transaction(parts: impl Iterator<Item = (u64, Part)>, patience: Patience) -> Transaction {
    let parts = parts.map(|(shard, part)| (ParticipantId(shard), part.encode())).collect();
    Transaction { parts, patience, ..Transaction::default() }
}

async fn transfer(node: &Running, history: &Mutex<History>, random: &mut Rng) {
    let number = history.lock().transfers.len();
    let mark = format!("transfer/{number}/");
    let amount = random.i64(1..50);
    let mut parts = BTreeMap::<u64, Numbers>::new();
    for change in [-amount, amount] {
        let part = parts.entry(random.choice(SHARDS).unwrap()).or_default();
        *part.entry(format!("account/{}", random.u64(..ACCOUNTS))).or_default() += change;
        part.insert(mark.clone(), 1);
    }
    history.lock().transfers.push(Transfer { parts: parts.clone(), has_committed: None });
    let patience = random.choice([Patience::None, Patience::InTurn]).unwrap();
    let adds = parts.iter().map(|(shard, changes)| (*shard, Part::Add(changes.clone())));
    let has_committed = match node.manager.commit(transaction(adds, patience)).await {
        Ok(_) => true,
        Err(CommitError::Unknown) => return,
        Err(_) => false,
    };
    history.lock().transfers[number].has_committed = Some(has_committed);
    // The outcome may not have reached this shard yet, but a read must show it.
    let shard = &node.shards[random.choice(parts.keys()).unwrap()];
    if let Ok(marks) = shard.read(Part::List(mark).encode()).await {
        assert_eq!(decode(&marks).len(), usize::from(has_committed), "transfer {number}");
    }
}

/// A transaction that reads all shards never sees half of a transfer.
async fn audit(node: &Running, history: &Mutex<History>) {
    let lists = SHARDS.into_iter().map(|shard| (shard, Part::List("account/".to_owned())));
    if let Ok(committed) = node.manager.commit(transaction(lists, Patience::InTurn)).await {
        let balances = committed.votes.iter().flat_map(|vote| decode(vote).into_values());
        assert_eq!(balances.sum::<i64>(), 0);
        history.lock().audits += 1;
    }
}

fn check_atomicity(history: &History, found: &BTreeMap<u64, Numbers>) {
    let mut expected = BTreeMap::from(SHARDS.map(|shard| (shard, Numbers::new())));
    for (number, Transfer { parts, has_committed }) in history.transfers.iter().enumerate() {
        let mark = format!("transfer/{number}/");
        let has_run: BTreeSet<bool> =
            parts.keys().map(|shard| found[shard].contains_key(&mark)).collect();
        assert_eq!(has_run.len(), 1, "transfer {number} has run in only some of its shards");
        let has_run = has_run.contains(&true);
        assert_eq!(has_committed.unwrap_or(has_run), has_run, "the answer to transfer {number}");
        if !has_run {
            continue;
        }
        for (shard, changes) in parts {
            for (name, change) in changes {
                *expected.get_mut(shard).unwrap().entry(name.clone()).or_default() += change;
            }
        }
    }
    assert_eq!(*found, expected);
}

/// Without a delay, a transaction would take no virtual time, and no fault could interrupt it.
fn memory_network() -> MemoryNetwork {
    let network = MemoryNetwork::new();
    let link = Link { cut: false, delay: Duration::from_millis(1) };
    for from in (1..=NODES).map(NodeId) {
        (1..=NODES).for_each(|to| network.set_link(from, NodeId(to), link));
    }
    network
}

async fn simulate(engine: Engine, network: Option<MemoryNetwork>) {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = Cluster {
        root: root.path().to_owned(),
        engine,
        network,
        history: Arc::default(),
        nodes: BTreeMap::new(),
        random: Rng::with_seed(testbed::seed()),
    };
    cluster.start_the_dead().await;
    sleep(Duration::from_secs(5)).await;
    for number in 0..FAULTS {
        cluster.fault(number).await;
    }

    // The last coordinator stays dead, so the others must free its locks.
    cluster.history.lock().is_rush = true;
    let victim = cluster.coordinator(false).await;
    cluster.kill(victim).await;
    cluster.history.lock().is_over = true;
    sleep(Duration::from_secs(60)).await;
    let (process, node) = cluster.nodes.values().next().unwrap().clone();
    let reading = process.run(async move || {
        let mut found = BTreeMap::new();
        for (id, shard) in &node.shards {
            assert_eq!(shard.in_doubt(Duration::ZERO, 10).await.unwrap(), []);
            found.insert(
                *id,
                decode(&shard.read(Part::List(String::new()).encode()).await.unwrap()),
            );
        }
        let own = node.manager.status().epoch.unwrap_or(Epoch(0));
        assert_eq!(node.log.unfinished(own, TxnId::default(), 10).await.unwrap(), []);
        found
    });
    let found = reading.await.unwrap();
    for id in 1..=NODES {
        cluster.kill(id).await;
    }

    let history = cluster.history.lock();
    check_atomicity(&history, &found);
    let count = |answer| {
        history.transfers.iter().filter(|transfer| transfer.has_committed == answer).count()
    };
    let [committed, aborted, unknown] = [Some(true), Some(false), None].map(count);
    println!(
        "{committed} committed, {aborted} aborted, {unknown} unknown, {} audits",
        history.audits
    );
    assert!(committed > 100 && aborted > 0 && unknown > 0 && history.audits > 0);
    assert!(testbed::has_logged(&["resolved a transaction in doubt"]));
    assert!(testbed::has_logged(&["snapshot installed"]));
}

#[testbed::test]
#[ignore = "long: five nodes under faults"]
async fn transfers_stay_atomic_on_raft_over_tcp() {
    simulate(RAFT, None).await;
}

#[testbed::test]
#[ignore = "long: five nodes under faults"]
async fn transfers_stay_atomic_on_paxos_over_tcp() {
    simulate(PAXOS, None).await;
}

#[testbed::test]
#[ignore = "long: five nodes under faults"]
async fn transfers_stay_atomic_on_raft_in_memory() {
    simulate(RAFT, Some(memory_network())).await;
}

#[testbed::test]
#[ignore = "long: five nodes under faults"]
async fn transfers_stay_atomic_on_paxos_in_memory() {
    simulate(PAXOS, Some(memory_network())).await;
}
