//! Measures what happens to the stores when a node joins a cluster: how many replicas move, and how
//! long clients must wait for a write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{
    ListNodesRequest, ListNodesResponse, ListRequest, ListResponse, Store,
};
use conclave_api::etcdserverpb::{
    MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::{Sizes, create, name, row};
use crate::connection::{Call, Connection, Framed};
use crate::subject::Subject;
use crate::workload::{put, random_of};

/// Number of nodes before the new node joins.
const NODES: usize = 5;
/// Maximum number of stores that the measurement creates.
const STORES_MAX: usize = 1_000;
/// Maximum number of stores to which clients write.
const WRITTEN_MAX: usize = 50;
/// Pause between two writes of a writer. The same pause precedes each retry.
const PAUSE: Duration = Duration::from_millis(10);
/// Maximum time for a write. After that, the measurement fails.
const WRITE_LIMIT: Duration = Duration::from_secs(60);
/// Interval at which the measurement reads the list of replicas.
const POLL: Duration = Duration::from_millis(200);
/// Maximum time without any move of a replica, while the measurement waits for the new node to get
/// its share of the replicas. After this time, the measurement fails.
const STALL_LIMIT: Duration = Duration::from_secs(60);

pub(super) async fn run(subject: &Subject, sizes: &Sizes) -> Result<()> {
    let mut running = subject.start_nodes(NODES)?;
    let connections = running.connect(1).await?;
    let stores = sizes.stores.min(STORES_MAX);
    create(&connections, 0..stores).await?;
    let written = stores.min(WRITTEN_MAX);
    let names = (0..written).map(|turn| name(turn * stores / written)).collect();
    let writers = Writers::start(running.cluster.endpoints(), names);

    tokio::time::sleep(sizes.warm_up).await;
    writers.longest_ms();
    transfer_leaders(&connections, &writers.stores).await.context("transferring leaders")?;
    let transfer_ms = writers.longest_ms();
    writers.longest_failing_ms();

    let mut admin = connections[0].clone();
    let before = replicas(&mut admin).await?;
    let joined = Instant::now();
    let node = running.join().await?;
    let share = before.len() / (NODES + 1);
    let (moves, has) = count_moves(&mut admin, before, node, share).await?;
    let seconds = joined.elapsed().as_secs_f64();
    let (join_ms, failing_ms) = (writers.longest_ms(), writers.longest_failing_ms());
    writers.end()?;

    let what = format!("replicas that move when a node joins {NODES} others with {stores} stores");
    // Each replica of the new node needs one move, up to its share. All other moves are wasted.
    let result = format!(
        "{moves} in {seconds:.0} s, {:.3} times the minimum; the new node has {has} replicas, and \
         an equal share is {share}",
        moves as f64 / has.min(share).max(1) as f64
    );
    row(&what, result, "at most 1.01 times");
    let what = "longest time for which the attempts of a write fail during these moves";
    let goal =
        format!("at most {transfer_ms:.0} ms, the longest write during transfers of leaders");
    row(what, format!("{failing_ms:.0} ms"), &goal);
    row("longest write during these moves", format!("{join_ms:.0} ms"), "");
    running.stop().await
}

/// Returns all replicas of the stores that the measurement has created. Each replica is a pair of a
/// store id and a node id.
async fn replicas(admin: &mut Connection) -> Result<BTreeSet<(u64, u64)>> {
    let list: ListResponse = admin.ask(Call::StoreList, &ListRequest {}).await?;
    let nodes = |store: Store| store.replicas.into_iter().map(move |at| (store.id, at.node_id));
    // Leave out the store `default`, because it has a replica on every node.
    let others = list.stores.into_iter().filter(|store| store.name != "default");
    Ok(others.flat_map(nodes).collect())
}

/// Waits until the new node has its share of the replicas, and no replica is moving. Returns the
/// number of moves, and the number of replicas on the new node.
async fn count_moves(
    admin: &mut Connection,
    mut before: BTreeSet<(u64, u64)>,
    new: u64,
    share: usize,
) -> Result<(usize, usize)> {
    let (mut moves, mut last) = (0, Instant::now());
    loop {
        tokio::time::sleep(POLL).await;
        let now = replicas(admin).await?;
        let moved = now.difference(&before).count();
        if moved > 0 {
            (moves, last) = (moves + moved, Instant::now());
        }
        before = now;
        let nodes: ListNodesResponse = admin.ask(Call::NodeList, &ListNodesRequest {}).await?;
        let is_calm = nodes.nodes.iter().all(|node| node.arriving == 0 && node.leaving == 0);
        let has = before.iter().filter(|(_, node)| *node == new).count();
        // To avoid moves, the planner may give the new node slightly fewer replicas than its share.
        if is_calm && moved == 0 && has >= share * 9 / 10 {
            return Ok((moves, has));
        }
        ensure!(
            last.elapsed() < STALL_LIMIT,
            "no replica has moved for {STALL_LIMIT:?}; the new node has {has} instead of {share}"
        );
    }
}

/// Transfers the leadership of each store to another node.
async fn transfer_leaders(connections: &[Connection], stores: &[String]) -> Result<()> {
    let mut ids = Vec::new();
    for connection in connections {
        let status: StatusResponse =
            connection.clone().ask(Call::Status, &StatusRequest {}).await?;
        ids.push(status.header.context("a status without a header")?.member_id);
    }
    let list: ListResponse = connections[0].clone().ask(Call::StoreList, &ListRequest {}).await?;
    for store in list.stores.iter().filter(|store| stores.contains(&store.name)) {
        let mut any = connections[0].in_store(&store.name)?;
        let leader = any.ask::<StatusResponse>(Call::Status, &StatusRequest {}).await?.leader;
        let at = ids.iter().position(|id| *id == leader).context("a store has no leader")?;
        let mut others = store.replicas.iter().map(|replica| replica.node_id);
        let target_id = others.find(|node| *node != leader).context("a store has one replica")?;
        connections[at]
            .in_store(&store.name)?
            .ask::<MoveLeaderResponse>(Call::MoveLeader, &MoveLeaderRequest { target_id })
            .await
            .with_context(|| store.name.clone())?;
    }
    Ok(())
}

/// Clients that write to stores, one client per store. The clients have their own thread, so that
/// other work of this program does not delay them.
struct Writers {
    stores: Arc<[String]>,
    progress: Arc<Progress>,
    thread: JoinHandle<Result<()>>,
}

#[derive(Default)]
struct Progress {
    /// Duration of the longest write since the last report, in microseconds.
    longest_us: AtomicU64,
    /// Like `longest_us`, but only for writes that needed more than one attempt.
    longest_failing_us: AtomicU64,
    stop: AtomicBool,
}

impl Writers {
    fn start(endpoints: Vec<String>, stores: Arc<[String]>) -> Writers {
        let progress = Arc::<Progress>::default();
        let (theirs, written) = (Arc::clone(&progress), Arc::clone(&stores));
        let thread = thread::spawn(move || {
            Builder::new_current_thread().enable_all().build()?.block_on(async {
                let mut connections = Vec::new();
                for endpoint in &endpoints {
                    connections.push(Connection::open(endpoint).await?);
                }
                let mut writers = JoinSet::new();
                for store in written.iter() {
                    let connections = Connection::all_in_store(&connections, store)?;
                    writers.spawn(write(connections, store.clone(), Arc::clone(&theirs)));
                }
                while let Some(ended) = writers.join_next().await {
                    ended??;
                }
                anyhow::Ok(())
            })
        });
        Writers { stores, progress, thread }
    }

    /// Returns the duration of the longest write since the previous call, in milliseconds.
    fn longest_ms(&self) -> f64 {
        self.progress.longest_us.swap(0, Relaxed) as f64 / 1e3
    }

    /// Like [`longest_ms`](Self::longest_ms), for writes that needed more than one attempt.
    fn longest_failing_ms(&self) -> f64 {
        self.progress.longest_failing_us.swap(0, Relaxed) as f64 / 1e3
    }

    fn end(self) -> Result<()> {
        self.progress.stop.store(true, Relaxed);
        self.thread.join().ok().context("the writers have panicked")?
    }
}

/// Writes to one store, and uses the connections in turn. Retries each failed write until it
/// succeeds.
async fn write(
    mut connections: Vec<Connection>,
    store: String,
    progress: Arc<Progress>,
) -> Result<()> {
    let (mut turn, mut random) = (0, random_of(0));
    while !progress.stop.load(Relaxed) {
        let (request, began) = (Framed::new(&put(0, &mut random)), Instant::now());
        let mut has_failed = false;
        loop {
            turn = (turn + 1) % connections.len();
            let Err(error) = connections[turn].call(Call::Put, &request).await else { break };
            ensure!(began.elapsed() < WRITE_LIMIT, "{store}: {error}");
            has_failed = true;
            tokio::time::sleep(PAUSE).await;
        }
        let took_us = began.elapsed().as_micros() as u64;
        progress.longest_us.fetch_max(took_us, Relaxed);
        if has_failed {
            progress.longest_failing_us.fetch_max(took_us, Relaxed);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}
