//! Measures the CPU time and the memory of idle groups.
//!
//! `cargo run --release -p conclave-replica --example many_groups -- [SECONDS] [GROUPS ...]`
//!
//! Three nodes run in one process. Each node has its own threads. The nodes communicate over TCP on
//! the loopback interface. Each node syncs its log to a temporary directory. The state machine is
//! etcd's data model, in memory. Idle groups sleep and send no heartbeats. Instead, the nodes
//! exchange their own heartbeats.
//!
//! Each `GROUPS` argument is a number of groups, and starts a separate measurement.

use std::{
    error::Error,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use conclave_consensus::{GroupId, Membership, NodeId, ReplicaId, Settings};
use conclave_kv::{Machine, Options};
use conclave_raft::Raft;
use conclave_replica::{
    GroupSetup, Handle, Prepared, Shell, ShellConfig, begin_epoch, boot_group, boot_time,
};
use conclave_storage::{Disk, LogStore, MemoryEngine, RealDisk, StateEngine, Wal, WalOptions};
use conclave_transport::{ClusterId, TcpOptions, TcpTransport};
use tokio::runtime::{Builder, Runtime};

const NODES: u64 = 3;
/// Pause before a measurement. Idle groups fall asleep during this pause.
const PAUSE: Duration = Duration::from_secs(5);

type Failure = Box<dyn Error>;

struct Node {
    shell: Shell,
    transport: Arc<TcpTransport>,
    network: Runtime,
}

/// Starts the nodes and connects them.
fn start(directory: &Path, groups: u64) -> Result<Vec<Node>, Failure> {
    let members = Membership::of_voters((1..=NODES).map(|n| (ReplicaId(n), NodeId(n))));
    let mut nodes = Vec::new();
    for n in 1..=NODES {
        nodes.push(start_one(&directory.join(n.to_string()), n, groups, &members)?);
    }
    for node in &nodes {
        for (n, other) in (1..).zip(&nodes) {
            if let Some(address) = other.transport.addresses().first() {
                node.transport.set_peer(NodeId(n), &[address.to_string()]);
            }
        }
    }
    Ok(nodes)
}

fn start_one(directory: &Path, n: u64, groups: u64, members: &Membership) -> Result<Node, Failure> {
    std::fs::create_dir_all(directory)?;
    let network =
        Builder::new_multi_thread().worker_threads(1).thread_name("net").enable_all().build()?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(directory)?);
    let log: Arc<dyn LogStore> =
        Arc::new(Wal::open(disk, WalOptions { log_id: n, ..WalOptions::default() })?);
    let epoch = begin_epoch(log.as_ref(), 1, NodeId(n))?;
    let engine = MemoryEngine::new();
    let mut setups = Vec::new();
    for group in (1..=groups).map(GroupId) {
        let (machine, _) = Machine::open(engine.store(group, 0)?, Options::default())?;
        let seed = group.0 * 64 + n;
        let boot = boot_group(log.as_ref(), group, ReplicaId(n), None, members, boot_time(), seed)?;
        let state = boot.state.clone();
        let config = Settings { quiesce: true, ..Settings::default() };
        let core = Box::new(Raft::new(boot, config)?);
        setups.push(GroupSetup { group, core, machine: Box::new(machine), state });
    }
    let mut config = ShellConfig::of(NodeId(n), epoch);
    config.host.alive_every = Some(Duration::from_millis(100));
    let prepared = Prepared::new(config, setups, None);
    let options = TcpOptions::new(NodeId(n), ClusterId(1), vec!["127.0.0.1:0".to_owned()]);
    let transport = Arc::new(network.block_on(TcpTransport::bind(options))?);
    transport.start(prepared.inbound());
    let shell = prepared.start(log, Arc::clone(&transport) as _, network.handle())?;
    Ok(Node { shell, transport, network })
}

/// The CPU time of all threads.
fn cpu() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    tasks
        .filter_map(|task| std::fs::read_to_string(task.path().join("schedstat")).ok())
        .filter_map(|text| text.split(' ').next()?.parse().ok().map(Duration::from_nanos))
        .sum()
}

/// The resident memory of this process in bytes.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// The number of packets that all nodes have sent.
fn sent_packets(nodes: &[Node]) -> u64 {
    let peers = nodes.iter().flat_map(|node| node.transport.stats().peers);
    peers.map(|peer| peer.consensus.sent_packets).sum()
}

/// Waits until every node knows every group's leader.
async fn led(handles: &[Handle], groups: u64) -> Result<(), Failure> {
    for group in (1..=groups).map(GroupId) {
        for mut role in handles.iter().filter_map(|handle| handle.role(group)) {
            role.wait_for(|role| role.leader.is_some()).await?;
        }
    }
    Ok(())
}

fn stop(nodes: Vec<Node>) {
    for Node { shell, network, .. } in nodes {
        shell.stop();
        network.shutdown_background();
    }
}

fn idle(groups: u64, lasting: Duration) -> Result<(), Failure> {
    let directory = tempfile::tempdir()?;
    let before = resident_bytes();
    let nodes = start(directory.path(), groups)?;
    let handles: Vec<Handle> = nodes.iter().map(|node| node.shell.handle()).collect();
    Builder::new_current_thread().enable_all().build()?.block_on(led(&handles, groups))?;
    std::thread::sleep(PAUSE);
    let bytes = resident_bytes().saturating_sub(before) / (NODES * groups);
    let (began, used, sent) = (Instant::now(), cpu(), sent_packets(&nodes));
    std::thread::sleep(lasting);
    let seconds = began.elapsed().as_secs_f64() * NODES as f64;
    let share = (cpu() - used).as_secs_f64() / seconds * 100.0;
    let packets = (sent_packets(&nodes) - sent) as f64 / seconds;
    println!("{groups:>6} | {share:>11.3} % | {packets:>17.1} | {bytes:>13}");
    stop(nodes);
    Ok(())
}

fn main() -> Result<(), Failure> {
    let mut arguments = std::env::args().skip(1);
    let lasting = Duration::from_secs_f64(arguments.next().map_or(Ok(5.0), |text| text.parse())?);
    let mut groups: Vec<String> = arguments.collect();
    if groups.is_empty() {
        groups = ["1", "100", "10000"].map(str::to_owned).to_vec();
    }
    println!("{NODES} nodes, each with a replica of each group, without requests");
    println!("groups | CPU of a node |    packets/node/s | bytes/replica");
    for groups in groups {
        idle(groups.parse()?, lasting)?;
    }
    Ok(())
}
