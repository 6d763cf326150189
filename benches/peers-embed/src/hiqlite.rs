//! Three nodes of hiqlite. They replicate its cache, a map in memory whose log is on disk, so the
//! figures contain no work of SQLite.

use std::time::Duration;

use anyhow::{Result, bail};
use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig};

use crate::load::{self, Leader};

/// The nodes of a run listen only on loopback, but hiqlite demands a secret.
const SECRET: &str = "only for the benchmark";

#[derive(Debug)]
struct Map;

impl CacheVariants for Map {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Map")]
    }
}

impl Leader for Client {
    async fn put(&self, key: String, value: Vec<u8>) -> Result<()> {
        Ok(self.put_bytes(Map, key, value, None).await?)
    }
}

pub(crate) async fn measure(directory: &str, wal_sync: LogSync) -> Result<Vec<f64>> {
    let addresses = crate::free_addresses(6)?;
    let node = |(id, pair): (u64, &[String])| Node {
        id,
        addr_raft: pair[0].clone(),
        addr_api: pair[1].clone(),
    };
    let nodes: Vec<Node> = (1..).zip(addresses.chunks(2)).map(node).collect();
    let start = |node_id| {
        hiqlite::start_node_with_cache::<Map>(NodeConfig {
            node_id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: format!("{directory}/{node_id}").into(),
            secret_raft: SECRET.to_owned(),
            secret_api: SECRET.to_owned(),
            wal_sync: wal_sync.clone(),
            // The default of 2 MiB would begin a new file after every 32 large commands.
            wal_size: 16 << 20,
            ..NodeConfig::default()
        })
    };
    let clients: [Client; 3] = tokio::try_join!(start(1), start(2), start(3))?.into();
    for _ in 0..600 {
        for client in &clients {
            let metrics = client.metrics_cache().await?;
            if metrics.membership_config.voter_ids().count() == 3 && client.is_leader_cache().await
            {
                return load::measure(client.clone()).await;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    bail!("the three nodes have not formed a group within a minute")
}
