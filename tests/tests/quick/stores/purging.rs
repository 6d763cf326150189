//! Tests when the data of a store is removed.

use conclave_backend::StoreChange;
use conclave_catalog::{Engine, Place, Store};
use conclave_consensus::{Slot, SnapshotMeta};
use conclave_multistore::RETENTION;
use conclave_runtime::utc;
use conclave_tasks::Deletions;
use tokio::time::Instant;

use super::*;

/// The command that adds a store with one replica to the catalog. If `snapshot_until` is not 0, the
/// store waits for a snapshot, as during an import.
fn new_entry(name: &str, place: Place, snapshot_until: u64) -> Command {
    Command::Create {
        name: name.to_owned(),
        engine: Engine::Raft,
        places: vec![place],
        quota_bytes: 0,
        client_names: Vec::new(),
        // An imported store gets its other replicas when it becomes active.
        replica_count: if snapshot_until == 0 { 1 } else { 3 },
        snapshot_until,
    }
}

impl Cluster {
    async fn add_entry(&self, name: &str, place: Place, snapshot_until: u64) -> Store {
        self.stores(0)
            .catalog
            .change(new_entry(name, place, snapshot_until))
            .await
            .unwrap()
            .unwrap()
    }

    /// Adds a store that waits for its snapshot at the member `at`.
    pub(super) async fn begin_import(&self, at: usize, name: &str) -> Store {
        let stores = self.stores(at);
        stores
            .imports
            .begin(
                new_entry(name, stores.place, (utc::now() + RETENTION).as_secs()),
                Default::default(),
            )
            .await
            .unwrap()
    }

    /// Waits until the catalog of the first member no longer lists a store that it has listed.
    async fn wait_until_removed(&self, group: GroupId) {
        until("the incomplete store is removed", async || {
            self.stores(0).catalog.group().await.reader.store(group).is_none()
        })
        .await;
    }

    async fn names(&self) -> Vec<String> {
        self.stores(0).admin().list().await.unwrap().into_iter().map(|store| store.name).collect()
    }
}

#[testbed::test]
async fn an_incomplete_store_can_only_be_purged_by_its_id() {
    let cluster = Cluster::start(1).await;
    let stores = cluster.stores(0);
    cluster.create(0, "b").await;
    let incomplete = cluster.begin_import(0, "a").await;
    let id = incomplete.group.to_string();
    let refused = Err(StoreError::Incomplete { store: "a".to_owned(), id: incomplete.group });
    assert_eq!(stores.admin().delete("a").await, refused);
    let mut change = StoreChange::default();
    change.quota_bytes = Some(1 << 20);
    assert_eq!(stores.admin().set("a", change).await, refused);
    assert_eq!(stores.admin().undelete("a", None).await, refused);
    assert_eq!(stores.admin().undelete(&id, None).await, refused);
    assert_eq!(stores.admin().purge("a", true).await, refused);

    // The operator creates the store again, and later deletes it by mistake.
    cluster.create(0, "a").await;
    put(&cluster.open(0, "a").await, "k", "1").await;
    stores.admin().delete("a").await.unwrap();
    assert_eq!(stores.admin().purge("a", true).await, Err(StoreError::Ambiguous("a".to_owned())));
    stores.admin().undelete("a", None).await.unwrap();

    assert_eq!(stores.admin().purge(&id, false).await.unwrap().group, incomplete.group);
    assert_eq!(cluster.names().await, ["b", "a"]);
    assert_eq!(get(&cluster.open(0, "a").await, "k").await.as_deref(), Some("1"));
}

#[testbed::test]
async fn a_member_removes_its_own_interrupted_import_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "deleted").await;
    cluster.stores(0).admin().delete("deleted").await.unwrap();
    let running = cluster.begin_import(0, "running").await;
    let interrupted = cluster.begin_import(1, "interrupted").await;
    let (group, config) = (GroupId(interrupted.group), interrupted.first_membership());
    let meta = SnapshotMeta { slot: Slot(1), config, ..SnapshotMeta::default() };
    cluster.stores(1).handle.begin_log(group, meta).await.unwrap();
    cluster.stop(1).await;
    cluster.start_all().await;
    cluster.wait_until_ready(1).await;
    cluster.wait_for_catalog(0).await;
    cluster.wait_until_removed(group).await;
    for at in 0..3 {
        assert!(cluster.stores(at).reconciliation.reconcile(GroupId(running.group)).await);
    }
    assert_eq!(cluster.names().await, ["deleted", "running"]);
    cluster.wait_until_destroyed(group).await;
}

/// The command that adds the store can take effect after the import has failed with a timeout.
#[testbed::test]
async fn a_member_removes_an_incomplete_store_that_appears_after_its_import_has_failed() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "active").await;
    let late = cluster
        .add_entry("late", cluster.stores(0).place, (utc::now() + RETENTION).as_secs())
        .await;
    cluster.wait_until_removed(GroupId(late.group)).await;
    assert_eq!(cluster.names().await, ["active"]);
}

#[testbed::test]
async fn a_member_removes_a_failed_import_when_the_catalog_has_a_quorum_again() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "active").await;
    let group = GroupId(cluster.begin_import(0, "failed").await.group);
    cluster.stop(1).await;
    cluster.stop(2).await;
    let mut role = cluster.stores(0).catalog.group().await.role.clone();
    within("no leader", role.wait_for(|role| role.leader.is_none())).await.unwrap();
    cluster.stores(0).imports.end(group);
    assert!(
        !cluster.stores(0).reconciliation.reconcile(group).await,
        "a failed visit must be repeated"
    );
    cluster.start_all().await;
    cluster.wait_until_removed(group).await;
}

/// An import also fails if its store becomes active but the catalog does not confirm this in time.
/// Clients may then use the store, and an operator may delete it.
#[testbed::test]
async fn a_failed_import_removes_only_a_store_that_has_never_been_active() {
    let cluster = Cluster::start(1).await;
    let stores = cluster.stores(0);
    cluster.create(0, "deleted").await;
    stores.admin().delete("deleted").await.unwrap();
    cluster.begin_import(0, "incomplete").await;
    for store in stores.admin().list().await.unwrap() {
        stores.imports.discard(GroupId(store.group)).await.unwrap();
    }
    assert_eq!(cluster.names().await, ["deleted"]);
}

#[testbed::test]
async fn a_lost_store_stays_until_an_operator_purges_it() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "active").await;
    cluster.stores(0).nodes().stop_moves(true).await.unwrap();
    // Both stores are long overdue. The leader looks at the lost one first.
    for (name, at) in [("lost", 2), ("due", 0)] {
        let group = cluster.add_entry(name, cluster.stores(at).place, 0).await.group;
        put(&cluster.open(at, name).await, "k", "1").await;
        cluster.stores(0).catalog.change(Command::Delete { group, purge_at: 1 }).await.unwrap();
    }
    // With some seeds, the removal begins a move, whose new replica never gets any data.
    cluster.lose(2).await;
    let stores = cluster.stores(0);
    let catalog = stores.catalog.group().await;
    until("the node has left the catalog", async || catalog.reader.nodes().len() == 2).await;

    until("the store with data is purged", async || {
        let mut deletions = Deletions::default();
        deletions.update(&catalog.reader.stores(), Instant::now() - RETENTION);
        let _ = stores.keeper.keep_entries(catalog, &mut deletions).await;
        !catalog.reader.knows_name("due")
    })
    .await;
    assert_eq!(cluster.names().await, ["active", "lost"]);
    stores.admin().purge("lost", true).await.unwrap();
    assert_eq!(cluster.names().await, ["active"]);
}

#[testbed::test]
async fn silent_stores_keep_their_data_and_do_not_hold_up_the_leader_of_the_catalog() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "active").await;
    // The catalog's leader moves no replica away from the member that stops.
    cluster.stores(0).nodes().stop_moves(true).await.unwrap();
    for (name, at) in [("silent-1", 2), ("silent-2", 2), ("due", 0)] {
        let group = cluster.add_entry(name, cluster.stores(at).place, 0).await.group;
        put(&cluster.open(at, name).await, "k", "1").await;
        cluster.stores(0).catalog.change(Command::Delete { group, purge_at: 1 }).await.unwrap();
    }
    cluster.stop(2).await;
    cluster.wait_for_catalog(0).await;
    let (stores, catalog) = (cluster.stores(0), cluster.stores(0).catalog.group().await);
    let mut deletions = Deletions::default();
    deletions.update(&catalog.reader.stores(), Instant::now() - RETENTION);
    let due = |deletions: &Deletions| {
        let is_due =
            |store: &&Arc<Store>| deletions.are_over(store, RETENTION, utc::now(), Instant::now());
        catalog.reader.stores().iter().filter(is_due).count()
    };

    // Each silent store uses up the time of one call.
    for left in [2, 1] {
        stores.keeper.keep_entries(catalog, &mut deletions).await.unwrap();
        assert_eq!(due(&deletions), left);
    }
    // An attempt fails if a leader changes at the same time. The catalog's leader then tries again.
    let purged = async {
        while let [_, _, _, last] = &catalog.reader.stores()[..] {
            let mut deletions = Deletions::default();
            deletions.update(&[Arc::clone(last)], Instant::now() - RETENTION);
            let _ = stores.keeper.keep_entries(catalog, &mut deletions).await;
        }
    };
    within("the store that answers is purged", purged).await;
    assert_eq!(cluster.names().await, ["active", "silent-1", "silent-2"]);
}
