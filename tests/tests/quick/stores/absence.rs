//! Tests members that return after a long time, and members that never return.

use super::*;

async fn purge(cluster: &Cluster, name: &str) -> GroupId {
    let group = GroupId(cluster.stores(0).admin().delete(name).await.unwrap().group);
    cluster.purge(0, group).await;
    group
}

#[testbed::test]
async fn a_member_that_was_down_for_a_month_has_the_stores_of_today() {
    let short_logs = |config: &mut Config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (20, 2);
    };
    let mut cluster = Cluster::start_with(3, short_logs).await;
    for name in ["gone", "reborn", "kept"] {
        cluster.create(0, name).await;
        put(&cluster.open(2, name).await, "k", "old").await;
    }
    cluster.stop(2).await;
    let purged = [purge(&cluster, "gone").await, purge(&cluster, "reborn").await];
    for name in ["reborn", "new"] {
        cluster.create(0, name).await;
    }
    // Write until the other members have dropped log entries that the member lacks.
    let kept = cluster.open(0, "kept").await;
    let log = |at: usize| cluster.stores(at).node.storage.wal.state(GroupId(kept.store_id()));
    let lacked = log(0).last.max(log(1).last).next();
    let dropped = async {
        while log(0).first <= lacked || log(1).first <= lacked {
            put(&kept, "k", "newer").await;
        }
    };
    within("the logs are shortened", dropped).await;
    for name in ["reborn", "new", "kept"] {
        put(&cluster.open(0, name).await, "k", name).await;
    }
    cluster.start_all().await;
    for name in ["reborn", "new", "kept"] {
        let store = cluster.open(2, name).await;
        assert_eq!(get(&store, "k").await.as_deref(), Some(name));
    }
    let snapshots = cluster.open(2, "kept").await.metrics().snapshots;
    assert!(snapshots.begun > 0, "the member has caught up from the log");
    let missing = cluster.stores(2).open("gone").await.err();
    assert_eq!(missing, Some(StoreError::NotFound("gone".to_owned())));
    let state = |group: &GroupId| {
        cluster.configs[2].data_dir.join(format!("state/group-{}", group.0)).exists()
    };
    until("the data of the old stores is removed", async || !purged.iter().any(state)).await;
}

/// If a store without replicas stayed in the catalog, its clients would wait forever, and its name
/// could not be used again.
#[testbed::test]
async fn a_store_without_replicas_is_deleted_after_the_loss_of_the_quorum() {
    let mut cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let serving = cluster.stores(0).catalog.group().await.reader.named("a").unwrap();
    let is_other = |at: &usize| {
        let node = cluster.stores(*at).place.node;
        serving.replicas.iter().all(|replica| replica.node != node)
    };
    let other = (0..4).find(is_other).unwrap();
    // Only the member `other` will survive. `list` waits until this member's catalog has the new
    // store.
    cluster.stores(other).admin().list().await.unwrap();
    for at in 0..4 {
        cluster.stop(at).await;
    }
    cluster.configs = vec![cluster.configs.swap_remove(other)];
    cluster.nodes.truncate(1);
    cluster.configs[0].force_new_cluster = true;
    cluster.configs[0].give_up_stores = vec!["a".to_owned()];
    cluster.start_all().await;
    let stores = cluster.stores(0);
    let not_found = Some(StoreError::NotFound("a".to_owned()));
    until("the store is deleted", async || stores.open("a").await.err() == not_found).await;
    cluster.create(0, "a").await;
    until("the member does not wait for the lost data", async || {
        stores.readiness.is_ready(Instant::now())
    })
    .await;
}

/// Without a quorum of the catalog, a member cannot know whether a store was just created. So the
/// member must not claim that the store does not exist.
#[testbed::test]
async fn a_store_serves_while_the_catalog_has_no_quorum() {
    let mut cluster = Cluster::start(4).await;
    let mut single = NewStore::default();
    single.name = "a".to_owned();
    single.replica_count = 1;
    let node = cluster.stores(0).admin().create(single).await.unwrap().replicas[0].node;
    let holder = cluster.index_of(node);
    let forwarder = (holder + 1) % 4;
    for at in [holder, forwarder] {
        within("the member knows the store", cluster.stores(at).admin().list()).await.unwrap();
    }
    for at in [holder + 2, holder + 3] {
        cluster.stop(at % 4).await;
    }
    let stores = cluster.stores(forwarder);
    let mut other = NewStore::default();
    other.name = "b".to_owned();
    let (created, unknown) = tokio::join!(stores.admin().create(other), stores.open("c"));
    assert!(created.is_err());
    assert!(unknown.is_err_and(|error| !matches!(error, StoreError::NotFound(_))));
    for at in [holder, forwarder] {
        let (a, value) = (cluster.client(at).in_store("a").unwrap(), at.to_string());
        within("a put", a.put("k", value.clone())).await.unwrap();
        assert_eq!(within("a get", a.get("k")).await.unwrap().unwrap().value, value);
    }
}
