//! Tests shards and decision logs in real groups, in virtual time.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod calls;
mod faults;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{NodeId, Settings};
use conclave_paxos::Paxos;
use conclave_raft::Raft;
use conclave_replica::{Prepared, ShellConfig, begin_epoch};
use conclave_shard::{BoxError, Engine, Keys, Node};
use conclave_storage::{LogStore, StateEngine};
use conclave_transport::{ClusterId, MemoryNetwork, TcpOptions, TcpTransport, Transport};

const NODES: u64 = 5;
/// This number is low, so that a node that was dead for a moment needs a snapshot.
const CHECKPOINT_ENTRIES: u64 = 30;

const RAFT: Engine = |boot| Ok(Box::new(Raft::new(boot, settings())?));
const PAXOS: Engine = |boot| Ok(Box::new(Paxos::new(boot, settings())?));

fn settings() -> Settings {
    Settings {
        compaction_margin_entries: CHECKPOINT_ENTRIES,
        compaction_lag_entries_max: CHECKPOINT_ENTRIES,
        ..Settings::default()
    }
}

/// Starts a node on `network`, or on the TCP of the testbed.
async fn start(
    id: u64,
    network: Option<&MemoryNetwork>,
    log: Arc<dyn LogStore>,
    states: Arc<dyn StateEngine>,
) -> Node {
    let address = |id| format!("localhost:{}", 7_000 + id);
    let node = NodeId(id);
    let mut config = ShellConfig::of(node, begin_epoch(&*log, 1, node).unwrap());
    config.checkpoint.entries = CHECKPOINT_ENTRIES;
    let prepared = Prepared::new(config, Vec::new(), None);
    let transport: Arc<dyn Transport> = match network {
        Some(network) => Arc::new(network.join(node, prepared.inbound())),
        None => {
            let options = TcpOptions::new(node, ClusterId(1), vec![address(id)]);
            let tcp = TcpTransport::bind(options).await.unwrap();
            (1..=NODES).for_each(|peer| tcp.set_peer(NodeId(peer), &[address(peer)]));
            tcp.start(prepared.inbound());
            Arc::new(tcp)
        }
    };
    let runtime = tokio::runtime::Handle::current();
    let shell = prepared.start(Arc::clone(&log), transport, &runtime).unwrap();
    Node::new(node, shell, log, states)
}

type Numbers = BTreeMap<String, i64>;

#[derive(serde::Serialize, serde::Deserialize)]
enum Part {
    /// Adds to each number. The part is rejected if an account falls below -100.
    Add(Numbers),
    /// Returns the numbers whose names have this prefix.
    List(String),
}

impl Part {
    fn encode(&self) -> Bytes {
        rmp_serde::to_vec(self).unwrap().into()
    }
}

fn numbers(keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
    let mut listed = Numbers::new();
    match rmp_serde::from_slice(part)? {
        Part::Add(changes) => {
            for (name, change) in changes {
                let before =
                    keys.get(&name)?.map_or(Ok(0), |value| rmp_serde::from_slice(&value))?;
                if before + change < -100 {
                    return Err("too little money".into());
                }
                keys.put(name, rmp_serde::to_vec(&(before + change))?)?;
            }
        }
        Part::List(prefix) => {
            for (name, value) in keys.list(prefix)? {
                listed.insert(String::from_utf8(name.into())?, rmp_serde::from_slice(&value)?);
            }
        }
    }
    Ok(rmp_serde::to_vec(&listed)?.into())
}

fn decode(result: &[u8]) -> Numbers {
    rmp_serde::from_slice(result).unwrap()
}
