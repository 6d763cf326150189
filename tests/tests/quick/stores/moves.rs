//! Tests that replicas and leaders move when members join, restart, or stay away.

use conclave_backend::{NodeChange, NodeState, StoreChange};
use conclave_catalog::{PlaceError, Store};

use super::*;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

impl Cluster {
    async fn create_with_data(&self) {
        for name in NAMES {
            self.create(0, name).await;
            let store = self.client(0).in_store(name).unwrap();
            within(name, store.put("k", name)).await.unwrap();
        }
    }

    /// Waits until all moves are done and `is_right` is true for every node.
    async fn wait_until_calm(&self, what: &str, is_right: impl Fn(&NodeState) -> bool) {
        let other = self.nodes.iter().position(Option::is_some).unwrap();
        until(what, async || {
            let list = self.stores(other).nodes().survey(None).await.unwrap();
            let is_calm = |node: &NodeState| node.share.arriving == 0 && node.share.leaving == 0;
            list.nodes.iter().all(|node| is_calm(node) && is_right(node))
        })
        .await;
    }

    async fn set_replicas(&self, name: &str, count: u32) -> Result<Store, StoreError> {
        let mut change = StoreChange::default();
        change.replica_count = Some(count);
        within("an answer", self.stores(0).admin().set(name, change)).await
    }

    /// Sets a store's number of replicas to `count`, and waits until the store has that many. The
    /// cluster must have no other store in its catalog.
    async fn change_replicas(&self, name: &str, count: u32) {
        self.set_replicas(name, count).await.unwrap();
        until("the store has the new number of replicas", async || {
            let nodes = self.stores(0).nodes().survey(None).await.unwrap().nodes;
            nodes.iter().map(|node| node.share.replicas).sum::<u32>() == count
        })
        .await;
    }

    async fn check_data(&self, at: usize) {
        for name in NAMES {
            let store = self.client(at).in_store(name).unwrap();
            let found = within(name, store.get("k")).await.unwrap();
            assert_eq!(found.unwrap().value, name);
        }
    }
}

#[testbed::test]
async fn a_new_member_gets_replicas_and_each_member_leads_again_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_with_data().await;
    cluster.stores(0).nodes().stop_moves(true).await.unwrap();
    cluster.add().await;
    let new = cluster.stores(3).place.node;
    let preview = async {
        loop {
            let list = cluster.stores(1).nodes().survey(None).await.unwrap();
            assert!(list.moves_are_stopped);
            if let Some(state) = list.nodes.iter().find(|state| state.node.id == new) {
                return state.share;
            }
            sleep(PAUSE).await;
        }
    };
    let preview = within("the catalog lists the new member", preview).await;
    assert!(preview.replicas == 0 && preview.arriving >= 2, "{preview:?}");
    cluster.stores(0).nodes().stop_moves(false).await.unwrap();
    cluster.wait_until_calm("each member leads one store", |node| node.leads == Some(1)).await;
    cluster.check_data(3).await;
    cluster.stop(0).await;
    cluster.start_all().await;
    cluster.wait_until_calm("the leaders have returned", |node| node.leads == Some(1)).await;
}

#[testbed::test]
async fn an_operator_can_change_the_number_of_replicas_of_a_store() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    let a = cluster.client(0).in_store("a").unwrap();
    within("a put", a.put("k", "v")).await.unwrap();
    let too_few = PlaceError::TooFewNodes { replicas: 5, nodes: 3 };
    assert_eq!(cluster.set_replicas("a", 5).await, Err(StoreError::Place(too_few)));
    for count in [1, 3] {
        cluster.change_replicas("a", count).await;
        for at in 0..3 {
            let a = cluster.client(at).in_store("a").unwrap();
            assert_eq!(within("a get", a.get("k")).await.unwrap().unwrap().value, "v");
        }
    }
}

#[testbed::test]
async fn a_store_with_five_replicas_tolerates_the_failure_of_two() {
    let mut cluster = Cluster::start(5).await;
    cluster.create(0, "a").await;
    cluster.change_replicas("a", 5).await;
    // Stop two of the three replicas with which the store was created.
    let store = cluster.stores(0).admin().list().await.unwrap().remove(0);
    let founders: Vec<u64> = store.first_replicas().iter().map(|replica| replica.node).collect();
    assert_eq!(founders.len(), 3);
    for node in &founders[..2] {
        let is_there = |at: &usize| cluster.stores(*at).place.node == *node;
        let at = (0..5).filter(|at| cluster.nodes[*at].is_some()).find(is_there).unwrap();
        cluster.stop(at).await;
    }
    let other = cluster.nodes.iter().position(Option::is_some).unwrap();
    let a = cluster.client(other).in_store("a").unwrap();
    let put = async {
        while let Err(error) = a.put("k", "v").await {
            tracing::info!(%error, "the store has no leader yet");
        }
    };
    within("the other three replicas serve the store", put).await;
}

#[testbed::test]
async fn a_store_stays_available_while_its_only_replica_moves() {
    let mut cluster = Cluster::start(3).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    let store = within("a store", cluster.stores(0).admin().create(request)).await.unwrap();
    let (group, version, node) = (store.group, store.version, store.replicas[0].node);
    let at = cluster.index_of(node);
    let (other, silent) = ((at + 1) % 3, (at + 2) % 3);
    // The new replica cannot start, so the move does not end.
    let places = vec![cluster.stores(silent).place];
    cluster.stop(silent).await;
    cluster.stores(at).catalog.change(Command::Move { group, version, places }).await.unwrap();
    let moving = || {
        let store = cluster.stores(other).catalog.get()?.reader.named("a")?;
        store.is_moving().then_some(())
    };
    within("the other member knows the move", cluster.stores(other).changes.wait_for(moving)).await;
    let a = cluster.client(other).in_store("a").unwrap();
    within("a put", a.put("k", "v")).await.unwrap();
    within("the store is deleted", cluster.stores(other).admin().delete("a")).await.unwrap();
}

#[testbed::test]
async fn leaving_replicas_get_calls_while_the_replica_that_stays_is_down() {
    let mut cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let store = cluster.stores(0).catalog.group().await.reader.named("a").unwrap();
    let (other, staying) = (cluster.without_replica("a").await, store.replicas[2]);
    let leaving = cluster.open(cluster.index_of(store.replicas[0].node), "a").await;
    // The new membership would have no quorum, so the move does not end.
    cluster.stop(cluster.index_of(staying.node)).await;
    cluster.wait_for_catalog(other).await;
    get(&leaving, "k").await;
    let (group, version, places) = (store.group, store.version, vec![staying.place()]);
    cluster.stores(other).catalog.change(Command::Move { group, version, places }).await.unwrap();
    cluster.plain_client(other, "a").put("k").await.unwrap();
}

#[testbed::test]
async fn the_replicas_of_a_lost_member_are_replaced_until_it_returns() {
    let repair_after = Some(Duration::from_secs(1));
    let mut cluster = Cluster::start_with(4, |config| config.repair_after = repair_after).await;
    cluster.create_with_data().await;
    let gone = cluster.stores(3).place.node;
    cluster.stop(3).await;
    let is_empty =
        |node: &NodeState| node.node.id != gone || (node.node.lost && node.share.replicas == 0);
    cluster.wait_until_calm("the other members have all replicas", is_empty).await;
    cluster.start_all().await;
    let has_share = |node: &NodeState| !node.node.lost && node.share.replicas >= 2;
    cluster.wait_until_calm("the member has its share again", has_share).await;
    cluster.check_data(3).await;
}

#[testbed::test]
async fn replicas_move_until_each_store_is_in_three_zones() {
    let cluster = Cluster::start(4).await;
    cluster.create_with_data().await;
    for (at, zone) in ["east", "east", "north", "west"].into_iter().enumerate() {
        let mut change = NodeChange::default();
        change.zone = Some(zone.to_owned());
        cluster.stores(0).nodes().set_node(cluster.stores(at).place.node, change).await.unwrap();
    }
    // The two nodes in the east share the four stores. Each other node needs all of them.
    let is_right = |node: &NodeState| node.node.zone == "east" || node.share.replicas == 4;
    cluster.wait_until_calm("each zone has each store", is_right).await;
    cluster.check_data(0).await;
}
