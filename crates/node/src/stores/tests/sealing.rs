//! Tests that a member seals a deleted store even if the member has no replica of this store.

use conclave_catalog::{State, Store};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_replica_seals_a_deleted_store() {
    let cluster = Cluster::start(4).await;
    cluster.create(0, "a").await;
    let entry = cluster.stores(0).catalog().await.reader.named("a").unwrap();
    let (with, without): (Vec<usize>, Vec<usize>) =
        (0..4).partition(|at| entry.replica_at(cluster.stores(*at).place).is_some());
    cluster.open(with[0], "a").await;
    // Mark the store as deleted, but only in a copy of its catalog entry. The real catalog does not
    // change, so the store's leader does not write the seal on its own.
    let mut deleted = Store { version: entry.version + 1, ..Store::clone(&entry) };
    deleted.set_state(State::Deleted);
    cluster.stores(without[0]).seal(&deleted).await.unwrap();
    let hosted = cluster.stores(with[0]).hosted.read().values().next().cloned().unwrap();
    hosted.group.read_barrier().await.unwrap();
    assert!(hosted.group.reader.is_sealed());
}
