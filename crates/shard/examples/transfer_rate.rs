//! Measures transfers within a shard or across two shards: their rate, their CPU time, and the
//! memory of the process.
//!
//! Three nodes share this process. Each has a replica of two shards and of the decision log, its
//! own files in a temporary directory, and a coordinator. They use Raft, and TCP on loopback.
//!
//! `cargo run --release -p conclave-shard --example transfer_rate -- within|across [TRANSFERS]`

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf as _, Bytes};
use conclave_commit::{Options, TransactionManager};
use conclave_consensus::{Boot, Consensus, GroupId, NodeId, Settings};
use conclave_raft::Raft;
use conclave_shard::{BoxError, Keys, Node};
use conclave_transport::{ClusterId, TcpOptions};
use conclave_twopc::{ParticipantId, Patience, Transaction};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const DECISIONS: GroupId = GroupId(3);
const CLIENTS: u64 = 250;
const ACCOUNTS: u64 = 10_000;
const ROUNDS: u64 = 5;

/// A part is a list of changes. Each has 8 bytes for the account, and 8 for the amount.
fn add(keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
    for change in part.as_chunks::<16>().0 {
        let (account, mut amount) = change.split_at(8);
        let balance = keys.get(account)?.map_or(0, |mut value| value.get_i64());
        keys.put(account, (balance + amount.get_i64()).to_be_bytes().to_vec())?;
    }
    Ok(Bytes::new())
}

fn transfer(is_across: bool, random: &mut fastrand::Rng) -> Transaction {
    let [debit, credit] = [-1_i64, 1]
        .map(|amount| [random.u64(..ACCOUNTS).to_be_bytes(), amount.to_be_bytes()].concat());
    let parts = if is_across {
        vec![(ParticipantId(1), debit.into()), (ParticipantId(2), credit.into())]
    } else {
        vec![(ParticipantId(random.u64(1..=2)), [debit, credit].concat().into())]
    };
    Transaction { parts, ..Transaction::default() }
}

fn raft(boot: Boot) -> Result<Box<dyn Consensus>, BoxError> {
    Ok(Box::new(Raft::new(boot, Settings::default())?))
}

async fn start(root: &Path) -> Result<Vec<(Node, Arc<TransactionManager>)>, BoxError> {
    let peers = NODES.map(|id| (id, format!("127.0.0.1:{}", conclave_ports::free_port())));
    let mut nodes = Vec::new();
    for (id, address) in peers.clone() {
        let options = TcpOptions::new(id, ClusterId(1), vec![address]);
        let node = Node::open(root.join(id.to_string()), options, peers.clone()).await?;
        let decisions = node.decision_log(DECISIONS, &NODES, raft).await?;
        let manager = TransactionManager::start(decisions, Options::of(id.to_string()));
        for shard in [1, 2] {
            let participant = node.shard(GroupId(shard), &NODES, raft, add).await?;
            manager.register(ParticipantId(shard), participant);
        }
        nodes.push((node, Arc::new(manager)));
    }
    Ok(nodes)
}

/// Commits `count` transfers. After a conflict, a transfer waits for its locks.
async fn client(
    manager: Arc<TransactionManager>,
    is_across: bool,
    count: u64,
) -> Result<(), BoxError> {
    let mut random = fastrand::Rng::new();
    for _ in 0..count {
        let first = transfer(is_across, &mut random);
        if manager.commit(first.clone()).await.is_err() {
            manager.commit(Transaction { patience: Patience::InTurn, ..first }).await?;
        }
    }
    Ok(())
}

fn cpu() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

fn resident_mib() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? >> 10)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let is_across = match arguments.next().as_deref() {
        Some("within") => false,
        Some("across") => true,
        _ => return Err("usage: transfer_rate within|across [TRANSFERS]".into()),
    };
    let transfers: u64 = arguments.next().map_or(Ok(1_000_000), |count| count.parse())?;
    let each = transfers.div_ceil(ROUNDS * CLIENTS);
    let root = tempfile::tempdir()?;
    let nodes = start(root.path()).await?;
    for (_, manager) in &nodes {
        manager.recovered().await?;
    }
    println!(" transfers   per second   µs of CPU each   resident MiB");
    for round in 1..=ROUNDS {
        let began = Instant::now();
        let cpu_before = cpu();
        let mut clients = JoinSet::new();
        for (_, manager) in nodes.iter().cycle().take(CLIENTS as usize) {
            clients.spawn(client(Arc::clone(manager), is_across, each));
        }
        clients.join_all().await.into_iter().collect::<Result<(), _>>()?;
        let count = (each * CLIENTS) as f64;
        println!(
            "{:>10} {:>12.0} {:>16.1} {:>14}",
            round * each * CLIENTS,
            count / began.elapsed().as_secs_f64(),
            (cpu() - cpu_before).as_secs_f64() * 1e6 / count,
            resident_mib().map_or("unknown".to_owned(), |size| size.to_string()),
        );
    }
    nodes.into_iter().for_each(|(node, _)| node.stop());
    Ok(())
}
