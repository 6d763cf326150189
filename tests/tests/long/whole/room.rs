//! The actions for tenants of very different sizes, for pools, and for disks that fill up.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use conclave_client::{Client, Delete, Keys};
use conclave_tests::access::ROOT;
use serde_json::Value;
use testbed::{Speed, Work, set_disk, set_speed, until};
use tokio::time::sleep;

use crate::whole::{
    cluster::{Cluster, SECOND, items},
    faults::files,
    go_client::GoClient,
    model::State,
    operator::Operator,
    secrets::has_text,
    service::Promise,
    tenants::PREFIX,
};

const MIB: u64 = 1 << 20;
/// Counts the mebibytes that tenants have got in a run. They take much real time.
const BALLAST: &str = "ballast";
const BALLAST_MAX: u32 = 16;
const HOG: &str = "hog";

/// Writes a mebibyte that cannot be compressed. The model does not know its key.
async fn put_mebibyte(client: &Client, number: u64) -> Result<(), conclave_client::Error> {
    let mut value = vec![0; MIB as usize];
    let mut random = conclave_sim::rng::Rng::new(number);
    for word in value.chunks_mut(8) {
        word.copy_from_slice(&random.bits().to_le_bytes());
    }
    client.put(format!("ballast/{number}"), value).await.map(drop)
}

impl Cluster {
    /// The nodes of each active store.
    async fn placement(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let nodes =
            |shown: &Value| items(&shown["replicas"]).iter().map(|of| text(&of["node"])).collect();
        let stores = self.stores().await?;
        let active = stores.iter().filter(|shown| shown["state"] == "active");
        Ok(active.map(|shown| (text(&shown["name"]), nodes(shown))).collect())
    }

    /// Waits until no replica has to move, and returns the placement.
    async fn rest(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let rests = async || {
            let listed = self.run("node list").await;
            let is_still = |node: &Value| node["arriving"] == 0 && node["leaving"] == 0;
            listed.is_ok() && items(&listed.json["nodes"]).iter().all(is_still)
        };
        until("check placement: the replicas come to rest", rests).await;
        self.placement().await
    }

    /// Runs a command that must fail with these words.
    async fn refuses(&self, words: &str, reason: &str) -> Result<()> {
        let said = self.run(words).await;
        ensure!(!said.is_ok() && said.text.contains(reason), "check commands: `{words}`: {said:?}");
        Ok(())
    }

    /// Waits until status reports a problem, and returns it.
    async fn problem(&self, kind: &str) -> Value {
        let mut found = None;
        until(&format!("check health: status reports {kind}"), async || {
            let status = self.run("status").await.json;
            found = items(&status["problems"]).iter().find(|of| of["kind"] == kind).cloned();
            found.is_some()
        })
        .await;
        found.unwrap_or_default()
    }

    async fn fill(&self, store: &str, mebibytes: u64) -> Result<()> {
        let client = self.client(None)?.in_store(store)?;
        for number in 0..mebibytes {
            put_mebibyte(&client, number).await?;
        }
        Ok(())
    }
}

impl Operator {
    /// Makes a store a thousand times as large as the others, for the rest of the run.
    pub(crate) async fn grow_tenant(&mut self, index: usize) -> Result<()> {
        let mebibytes = self.random.between(5, 9);
        let given = self.done.entry(BALLAST.to_owned()).or_default();
        if *given >= BALLAST_MAX || self.stores[index].source.is_some() {
            return Ok(());
        }
        *given += mebibytes as u32;
        let client = self.client(index)?;
        for _ in 0..mebibytes {
            // During a fault, the store may refuse it.
            let _ = put_mebibyte(&client, self.random.bits()).await;
        }
        sleep(self.random.between(0, 40) as u32 * SECOND).await;
        Ok(())
    }

    /// Gives a store a node of its own for a while. A cluster of three has no node to spare.
    pub(crate) async fn lend_pool(&mut self, index: usize) -> Result<()> {
        let at = self.stores[index].cluster;
        let name = self.stores[index].name.clone();
        self.settle(at).await?;
        for node in 0..self.clusters[at].nodes.len() {
            self.set_draining(at, node, false).await?;
        }
        let cluster = &self.clusters[at];
        // The only replica of the store must not meet a damaged file.
        let place = usize::from(cluster.damaged == Some(0));
        let node = cluster.names[place].clone();
        let join = format!("node set {node} --pool=solo");
        cluster.refuses(&format!("store set {name} --pool=solo"), "no node is in the pool").await?;
        if cluster.nodes.len() == 3 || self.stores[index].source.is_some() {
            let needs_all = cluster.nodes.len() == 3;
            return if needs_all { cluster.refuses(&join, "too small").await } else { Ok(()) };
        }
        self.achieve(at, &join).await?;
        self.settle(at).await?;
        if self.clusters[at].damaged.is_none() && self.one_in(2) {
            self.renew_pool_machine(at, place).await?;
        }
        let cluster = &self.clusters[at];
        let node = cluster.names[place].clone();
        cluster.refuses(&format!("store set {name} --pool=solo"), "needs 3 nodes").await?;
        let moving = async {
            cluster.must(&format!("store set {name} --pool=solo --replicas=1")).await?;
            for (store, nodes) in cluster.rest().await? {
                let is_right = match store == name {
                    true => nodes == [node.clone()].into(),
                    false => nodes.len() == 3 && !nodes.contains(&node),
                };
                ensure!(is_right, "check placement: {store} is on {nodes:?}");
            }
            cluster.must(&format!("store set {name} --pool=default --replicas=0")).await?;
            cluster.rest().await.map(drop)
        };
        Promise::PLANNED.check(&[self.go_client(index)?], moving).await?;
        self.achieve(at, &format!("node set {node} --pool=default")).await?;
        self.settle(at).await
    }

    /// The machine of an empty pool loses its disk. The new disk must get no data of any tenant.
    async fn renew_pool_machine(&mut self, at: usize, node: usize) -> Result<()> {
        self.clusters[at].rest().await?;
        self.lose_disk(at, node).await?;
        self.settle(at).await?;
        self.clusters[at].rest().await?;
        for file in files(&self.clusters[at].data_dir(node)) {
            ensure!(!has_text(&file, PREFIX), "check secrets: {file:?} has data of another pool");
        }
        Ok(())
    }

    /// A tenant within its quota writes until the small disks refuse it. The others go on.
    pub(crate) async fn fill_disks(&mut self, at: usize) -> Result<()> {
        const DISK_BYTES: u64 = 100 * MIB;
        if self.done.insert(HOG.to_owned(), 1).is_some() {
            return Ok(());
        }
        self.settle(at).await?;
        let cluster = &self.clusters[at];
        cluster.must(&format!("store create {HOG}")).await?;
        cluster.rest().await?;
        for node in &cluster.names {
            set_disk(node, DISK_BYTES, 0);
        }
        sleep(3 * SECOND).await;
        for node in items(&cluster.must("node list").await?.json["nodes"]) {
            let used_bytes = node["disk_used_bytes"].as_u64().context("no disk")?;
            let name = node["name"].as_str().context("no name")?;
            set_disk(name, DISK_BYTES, (78 * MIB).saturating_sub(used_bytes));
        }
        let mut neighbours = vec![GoClient::new(cluster, "default", ROOT)?];
        for index in self.stores_in(at, State::Active) {
            if self.stores[index].source.is_none() {
                neighbours.push(self.go_client(index)?);
            }
        }
        let hog = cluster.client(None)?.in_store(HOG)?.with_timeout(5 * SECOND);
        let filling = async {
            for number in 0..22 {
                // A checkpoint follows twenty entries, and only its files count for these disks.
                for _ in 0..20 {
                    let _ = hog.put("small", "").await;
                }
                sleep(SECOND / 2).await;
                if let Err(error) = put_mebibyte(&hog, number).await {
                    ensure!(
                        error.to_string().contains("no space left"),
                        "check isolation: {error}"
                    );
                    return Ok(());
                }
            }
            anyhow::bail!("check isolation: a tenant fills the disks")
        };
        Promise::PLANNED.check(&neighbours, filling).await?;
        let stopped = cluster.problem("outgrows-disk").await;
        ensure!(stopped["stores"] == serde_json::json!([HOG]), "check health: {stopped}");
        let crowded = cluster.problem("disk").await;
        ensure!(crowded["what"].to_string().contains(HOG), "check health: {crowded}");
        Promise::PLANNED.check(&neighbours, async { Ok(()) }).await?;
        if testbed::seed() % 2 == 1 {
            hog.remove(Delete::new(Keys::prefix("ballast/"))).await?;
            let freed = cluster.must(&format!("store compact {HOG}")).await?.json;
            ensure!(freed["refused_writes_before"] == true, "check commands: {freed}");
            hog.put("small", "").await.context("check commands: the store stays stopped")?;
        }
        for node in &cluster.names {
            set_disk(node, 1 << 40, 0);
        }
        until("check isolation: the tenant continues", async || hog.put("small", "").await.is_ok())
            .await;
        cluster.must(&format!("store delete {HOG}")).await?;
        cluster.repeat(&format!("store purge {HOG}")).await;
        self.settle(at).await
    }

    /// Starts a fixed story with six nodes and one store.
    async fn with_six_nodes() -> Result<Self> {
        let mut operator = Self::with_store(0).await?;
        operator.add_node(0).await?;
        operator.add_node(0).await?;
        operator.tell_addresses(0).await?;
        Ok(operator)
    }
}

#[testbed::test]
async fn each_action_for_room_does_what_it_says() -> Result<()> {
    let mut operator = Operator::with_store(0).await?;
    operator.grow_tenant(0).await?;
    operator.lend_pool(0).await?;
    operator.fill_disks(0).await?;
    operator.check_cluster(0).await
}

#[testbed::test]
async fn large_stores_spread_unless_the_moves_are_stopped_and_then_rest() -> Result<()> {
    let operator = Operator::with_six_nodes().await?;
    let cluster = &operator.clusters[0];
    for number in 0..11 {
        cluster.must(&format!("store create s{number}")).await?;
    }
    let first = cluster.rest().await?;
    let crowded = &cluster.names[0];
    let large =
        first.iter().filter(|(name, nodes)| name.starts_with('s') && nodes.contains(crowded));
    let large = Vec::from_iter(large.map(|(name, _)| name.clone()).take(4));
    cluster.must("node stop-moves").await?;
    for name in &large {
        cluster.fill(name, 5).await?;
    }
    sleep(45 * SECOND).await;
    ensure!(cluster.placement().await? == first, "check placement: a stopped replica moves");
    cluster.must("node resume-moves").await?;
    let spread = cluster.rest().await?;
    for node in &cluster.names {
        let held = large.iter().filter(|name| spread[*name].contains(node)).count();
        ensure!(held == 2, "check placement: {node} has {held} large stores");
    }

    // For twenty seconds, each write of one store takes much work.
    cluster.names.iter().for_each(|node| set_speed(node, Work::Apply, Speed::delay(SECOND / 50)));
    let busy = cluster.client(None)?.in_store(&large[0])?;
    for _ in 0..100 {
        busy.put("burst", "").await?;
    }
    let listed = cluster.must("node list").await?.json;
    let is_loaded = |node: &Value| node["load"].as_f64() > Some(0.01);
    ensure!(items(&listed["nodes"]).iter().any(is_loaded), "no node shows a load: {listed}");
    testbed::heal();
    sleep(60 * SECOND).await;
    ensure!(cluster.placement().await? == spread, "check placement: a burst moves replicas");
    Ok(())
}

#[testbed::test]
async fn a_pool_survives_a_drain_a_rewind_and_the_loss_of_the_cluster() -> Result<()> {
    let mut operator = Operator::with_six_nodes().await?;
    let cluster = &operator.clusters[0];
    let name = operator.stores[0].name.clone();
    let pool = BTreeSet::from_iter(cluster.names[3..].iter().cloned());
    let join = async |cluster: &Cluster| -> Result<()> {
        for node in &pool {
            cluster.must(&format!("node set {node} --pool=big")).await?;
        }
        Ok(())
    };
    let is_home = async |cluster: &Cluster| -> Result<()> {
        let nodes = &cluster.rest().await?[&name];
        ensure!(*nodes == pool, "check placement: the store is on {nodes:?}");
        Ok(())
    };
    let file = cluster.directory.join("stores.yaml");
    std::fs::write(&file, format!("stores: [{{name: {name}, pool: big}}]"))?;
    let apply = format!("store apply -f {}", file.display());
    cluster.refuses(&format!("{apply} --dry-run"), "no node is in the pool big").await?;
    let moving = async {
        join(cluster).await?;
        cluster.must(&apply).await?;
        is_home(cluster).await
    };
    Promise::PLANNED.check(&[operator.go_client(0)?], moving).await?;

    let node = &cluster.names[5];
    cluster.refuses(&format!("node set {node} --pool=default"), "too small").await?;
    cluster.must("store create other").await?;
    let apart = cluster.rest().await?;
    for (node, pool) in [(node, "big"), (&cluster.names[0], "default")] {
        let remedy = format!("add a node to the pool {pool}");
        cluster.refuses(&format!("node remove {node}"), &remedy).await?;
        let why = format!("too few nodes remain in the pool {pool}");
        cluster.refuses(&format!("node drain {node} --wait"), &why).await?;
        cluster.refuses(&format!("node set {node} --pool=third"), "too small").await?;
        ensure!(cluster.rest().await? == apart, "check placement: a replica leaves its pool");
        cluster.must(&format!("node undrain {node}")).await?;
    }
    cluster.must("store delete other").await?;
    cluster.repeat("store purge other").await;

    let id = operator.stores[0].id;
    operator.rewind(0).await?;
    ensure!(operator.stores[0].id != id, "the store is not rewound");
    is_home(&operator.clusters[0]).await?;
    operator.settle(0).await?;
    operator.lose_and_restore(0).await?;
    let cluster = &operator.clusters[0];
    ensure!(cluster.generation == 1, "the cluster is not lost");
    cluster.problem("outside-pool").await;
    join(cluster).await?;
    is_home(cluster).await?;
    operator.check_cluster(0).await
}

#[testbed::test]
async fn a_drain_stops_before_it_fills_a_disk_and_status_has_warned() -> Result<()> {
    let operator = Operator::with_store(0).await?;
    let cluster = &operator.clusters[0];
    cluster.must("store create large").await?;
    cluster.fill("large", 12).await?;
    let nodes = cluster.rest().await?.remove("large").context("no store")?;
    let spare = cluster.names.iter().find(|node| !nodes.contains(*node)).context("no node")?;
    set_disk(spare, 50 * MIB, 35 * MIB);
    cluster.problem("no-spare-room").await;
    let node = nodes.first().context("no replica")?;
    cluster.refuses(&format!("node drain {node} --wait"), "no other disk has room").await?;
    ensure!(cluster.placement().await?["large"] == nodes, "check isolation: a drain fills a disk");
    set_disk(spare, 500 * MIB, 35 * MIB);
    cluster.must(&format!("node drain {node} --wait")).await.map(drop)
}
