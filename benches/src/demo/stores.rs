//! Kills one of five nodes and drains another node, while clients write to several stores.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{
    CreateRequest, ListNodesRequest, ListNodesResponse, Node, SetNodeRequest, Store,
};
use xtask::engine::Engine;

use super::ledger::{Ledger, write};
use crate::connection::{Call, Connection};
use crate::subject::Subject;

const NODES: usize = 5;
const STORES: usize = 12;
/// The index of the node that is killed.
const KILLED: usize = 1;
/// The index of the node that is drained.
const DRAINED: usize = 3;
/// Duration of each phase without a failure. Clients write during this time.
const WRITING: Duration = Duration::from_secs(3);
/// Maximum time until all stores accept writes after a failure. This is also the maximum time to
/// drain a node.
const LIMIT: Duration = Duration::from_secs(40);
const POLL: Duration = Duration::from_millis(50);

/// Runs the demonstration with the program `conclave`.
///
/// # Errors
/// Fails in these cases:
///
/// - A server stops unexpectedly.
/// - The drained node still has replicas.
/// - An acknowledged write is missing. The error message contains the first missing write.
pub async fn run(program: PathBuf, engine: Engine) -> Result<()> {
    println!("Five nodes start in a temporary folder.");
    let mut running = Subject::conclave(program, engine).start_nodes(NODES)?;
    let endpoints = running.cluster.endpoints();
    let mut admin = Connection::open(&endpoints[0]).await?;
    let mut ledgers = Vec::new();
    for index in 0..STORES {
        let name = format!("store-{}", index + 1);
        let engine = Engine::ALL[index % Engine::ALL.len()].name().to_owned();
        let request = CreateRequest { name: name.clone(), engine, ..CreateRequest::default() };
        admin.ask::<Store>(Call::StoreCreate, &request).await.context("creating a store")?;
        ledgers.push(Ledger::new(name));
    }
    println!("They serve {STORES} stores, half of them on Raft and half on Multi-Paxos.");
    println!("Each store has replicas on three nodes. Clients write to all stores until the end.");
    let write = |ledger| tokio::spawn(write(0, endpoints.clone(), Arc::clone(ledger)));
    let writers: Vec<_> = ledgers.iter().map(write).collect();
    tokio::time::sleep(WRITING).await;

    let name = running.cluster.servers()[KILLED].name().to_owned();
    let replicas = node(&mut admin, &name).await?.replicas;
    let killed_at = Instant::now();
    running.cluster.servers_mut()[KILLED].kill()?;
    ledgers.iter().for_each(|ledger| ledger.note_kill());
    println!("kill -9 of {name}, which has replicas of {replicas} stores.");
    let mut longest = Duration::ZERO;
    for ledger in &ledgers {
        let resumed = loop {
            if let Some(resumed) = ledger.first_after_kill() {
                break resumed;
            }
            ensure!(killed_at.elapsed() < LIMIT, "a store accepts no writes after the kill");
            tokio::time::sleep(POLL).await;
        };
        longest = longest.max(resumed - killed_at);
    }
    println!("All stores accept writes again after {:.1} s.", longest.as_secs_f64());
    tokio::time::sleep(WRITING).await;
    running.cluster.servers_mut()[KILLED].restart()?;
    running.cluster.wait_ready(LIMIT).with_context(|| format!("{name} restarts"))?;
    println!("{name} is back.");

    let name = running.cluster.servers()[DRAINED].name().to_owned();
    let replicas = node(&mut admin, &name).await?.replicas;
    let (began, before) = (Instant::now(), acknowledged(&ledgers));
    let request = SetNodeRequest { node: name.clone(), draining: Some(true), ..Default::default() };
    admin.ask::<Node>(Call::NodeSet, &request).await.context("draining a node")?;
    println!("{name} is drained: its {replicas} replicas must move to other nodes.");
    loop {
        let node = node(&mut admin, &name).await?;
        if node.replicas + node.leaving == 0 {
            break;
        }
        ensure!(began.elapsed() < LIMIT, "{name} still has replicas: {node:?}");
        tokio::time::sleep(POLL).await;
    }
    println!(
        "{name} is empty after {:.1} s. Meanwhile, {} writes were acknowledged.",
        began.elapsed().as_secs_f64(),
        acknowledged(&ledgers) - before
    );

    ledgers.iter().for_each(|ledger| ledger.stop());
    for writer in writers {
        writer.await?;
    }
    println!(
        "{} writes were acknowledged in total. Now all stores must return them.",
        acknowledged(&ledgers)
    );
    for (ledger, endpoint) in ledgers.iter().zip(endpoints.iter().cycle()) {
        ledger.check(endpoint).await?;
    }
    running.stop().await?;
    println!("No acknowledged write is lost.");
    Ok(())
}

/// The number of acknowledged writes in all stores.
fn acknowledged(ledgers: &[Arc<Ledger>]) -> u64 {
    ledgers.iter().map(|ledger| ledger.count()).sum()
}

async fn node(admin: &mut Connection, name: &str) -> Result<Node> {
    let list: ListNodesResponse = admin.ask(Call::NodeList, &ListNodesRequest {}).await?;
    list.nodes.into_iter().find(|node| node.name == name).with_context(|| format!("no node {name}"))
}
