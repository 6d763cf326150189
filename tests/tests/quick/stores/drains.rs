//! Tests that an operator can move all replicas away from a node.

use std::sync::atomic::Ordering;

use conclave_backend::NodeChange;
use conclave_client::Client;

use super::*;

/// Writes keys until `stop` is set. Returns the keys whose writes were acknowledged.
async fn write(store: Client, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut written = Vec::new();
    for nth in 0.. {
        let key = format!("k{nth}");
        if store.put(key.clone(), "v").await.is_ok() {
            written.push(key);
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
        sleep(PAUSE).await;
    }
    written
}

impl Cluster {
    pub(super) async fn set_draining(&self, node: u64, draining: bool) {
        let mut change = NodeChange::default();
        change.draining = Some(draining);
        let changed = self.stores(0).nodes().set_node(node, change).await.unwrap();
        assert_eq!(changed.draining, draining);
    }

    /// Whether this node still has a replica of any store. A replica also counts while its removal
    /// is in progress.
    async fn has_replicas(&self, node: u64) -> bool {
        let stores = self.stores(0).admin().list().await.unwrap();
        let mut replicas =
            stores.iter().flat_map(|store| store.replicas.iter().chain(&store.leaving));
        replicas.any(|replica| replica.node == node)
    }

    pub(super) async fn drain(&self, node: u64) {
        assert!(self.has_replicas(node).await);
        self.set_draining(node, true).await;
        until("the node has no replicas", async || !self.has_replicas(node).await).await;
    }
}

#[testbed::test]
async fn a_node_can_be_drained_before_the_first_store() {
    let cluster = Cluster::start(1).await;
    let stores = cluster.stores(0);
    for draining in [true, false] {
        let mut change = NodeChange::default();
        change.draining = Some(draining);
        assert_eq!(
            stores.nodes().set_node(stores.place.node, change).await.unwrap().draining,
            draining
        );
    }
}

#[testbed::test]
async fn a_drained_node_loses_its_replicas_and_no_write() {
    let mut cluster = Cluster::start(4).await;
    // Some clients are connected to the member that the test drains later. After the drain, their
    // writes must reach replicas on other members.
    let stores = [("a", 0), ("b", 3), ("c", 1), ("d", 3)];
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for (name, at) in stores {
        cluster.create(0, name).await;
        let store = cluster.client(at).in_store(name).unwrap();
        writers.push(tokio::spawn(write(store, Arc::clone(&stop))));
    }
    let node = cluster.stores(3).place.node;
    cluster.drain(node).await;
    stop.store(true, Ordering::Relaxed);
    for ((name, _), written) in stores.into_iter().zip(join_all(writers).await) {
        let (store, written) = (cluster.client(0).in_store(name).unwrap(), written.unwrap());
        assert!(!written.is_empty(), "{name}");
        for key in written {
            assert!(store.get(key.clone()).await.unwrap().is_some(), "{name} has lost {key}");
        }
    }

    // The removal of a member starts a *drain*, which moves all replicas away from the member. If
    // the removal fails, this drain ends after `DEPARTURE_MAX`. A drain that an operator has
    // started does not end.
    let catalog = cluster.stores(0).catalog.group().await;
    let (mut began, now) = (Default::default(), Instant::now());
    for now in [now, now + conclave_multistore::DEPARTURE_MAX] {
        cluster.stores(0).keeper.end_departures(catalog, &mut began, now).await;
    }
    cluster.create(0, "e").await;
    assert!(!cluster.has_replicas(node).await, "the node is still draining");
    cluster.set_draining(node, false).await;
    cluster.create(0, "f").await;
    assert!(cluster.has_replicas(node).await, "the node with the fewest replicas gets the next");

    cluster.drain(node).await;
    let default = cluster.open(0, "default").await;
    default.change_members(Change::Remove(node)).await.unwrap();
    let removed = cluster.nodes[3].take().unwrap();
    within("the member stops", removed.halted()).await;
    removed.shutdown().await;
    put(&cluster.open(0, "f").await, "k", "1").await;
}

#[testbed::test]
async fn a_member_takes_its_first_zone_from_its_flag() {
    let mut cluster = Cluster::start_with(2, |config| config.zone = Some("east".to_owned())).await;
    cluster.create(0, "a").await;
    for flag in [None, Some("west")] {
        sleep(Duration::from_secs(5)).await;
        cluster.stop(1).await;
        cluster.configs[1].zone = flag.map(str::to_owned);
        cluster.start_all().await;
        sleep(Duration::from_secs(10)).await;
        let mut nodes = cluster.stores(0).catalog.group().await.reader.nodes();
        nodes.sort_by_key(|node| cluster.index_of(node.id));
        assert_eq!(nodes.iter().map(|node| &node.zone).collect::<Vec<_>>(), ["east", "east"]);
    }
}
