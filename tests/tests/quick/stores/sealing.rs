//! Tests how a member seals a deleted store if the member has no replica of this store.

use conclave_api::conclave::v1::{DeleteRequest, stores_client::StoresClient};
use conclave_catalog::{State, Store};
use conclave_client::Error;

use super::*;

#[testbed::test]
async fn a_member_without_a_replica_seals_a_deleted_store() {
    let cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let entry = cluster.stores(0).catalog.group().await.reader.named("a").unwrap();
    let (with, without): (Vec<usize>, Vec<usize>) =
        (0..4).partition(|at| entry.replica_at(cluster.stores(*at).place).is_some());
    cluster.open(with[0], "a").await;
    // Mark the store as deleted, but only in a copy of its catalog entry. The real catalog does not
    // change, so the store's leader does not write the seal on its own.
    let mut deleted = Store { version: entry.version + 1, ..Store::clone(&entry) };
    deleted.set_state(State::Deleted);
    // At the end of a move, the catalog can show the only running replicas as arriving.
    deleted.arriving = deleted.replicas.iter().map(|replica| replica.id).collect();
    conclave_tasks::seal(&*cluster.stores(without[0]).keeper.tasks, &deleted).await.unwrap();
    let hosted = cluster.stores(with[0]).hosted.read().values().next().cloned().unwrap();
    hosted.group.read_barrier().await.unwrap();
    assert!(hosted.group.reader.is_sealed());
}

#[testbed::test]
async fn the_error_says_that_a_store_without_a_leader_is_deleted_or_restored() {
    let mut cluster = Cluster::start(3).await;
    let mut request = NewStore::default();
    request.name = "a".to_owned();
    request.replica_count = 1;
    let node = cluster.stores(0).admin().create(request).await.unwrap().replicas[0].node;
    let down = cluster.index_of(node);
    put(&cluster.open(down, "a").await, "k", "1").await;
    cluster.stop(down).await;
    let stores = Arc::clone(cluster.stores((down + 1) % 3));
    cluster.wait_for_catalog((down + 1) % 3).await;

    let client = cluster.client((down + 1) % 3);
    let delete = |channel, request| async move { StoresClient::new(channel).delete(request).await };
    let request = DeleteRequest { name: "a".to_owned() };
    match client.with_timeout(LIMIT).ask_once(request, delete).await {
        Err(Error::AnswerLost(why)) if why.contains(r#"the store "a" is deleted, but"#) => {}
        other => panic!("{other:?}"),
    }
    assert_eq!(stores.admin().list().await.unwrap()[0].state(), State::Deleted);

    let restored = stores.admin().undelete("a", Some("b")).await.unwrap_err().to_string();
    assert!(restored.contains(r#"the store "b" is restored, but"#), "{restored}");
    cluster.start_all().await;
    assert_eq!(get(&cluster.open(down, "b").await, "k").await.as_deref(), Some("1"));
}
