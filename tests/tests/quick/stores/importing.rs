//! Tests stores that are created from a snapshot.

use std::fs::{self, File};
use std::{future::poll_fn, io, task::Poll};

use conclave_backend::BoxFuture;
use conclave_bolt::{Layout, Writer};
use conclave_catalog::{State, Store};
use conclave_datadir::snapshot_file::{self, SnapshotFileError};
use conclave_kv::snapshot_file::LogPosition;
use conclave_multistore::RETENTION;
use conclave_tasks::Deletions;
use sha2::{Digest as _, Sha256};

use super::*;

impl Cluster {
    /// Saves a store to a file.
    fn save(&self, store: &Arc<dyn ServedStore>) -> File {
        let (directory, log) = (self.root.path(), LogPosition::default());
        let path = directory.join("snapshot.db");
        let save = |out: &mut dyn io::Write| {
            let mut export = snapshot_file::export(store.reader(), log, directory).unwrap();
            snapshot_file::write(&mut export, out).unwrap();
        };
        let saved = snapshot_file::save(&path, |out| {
            save(out);
            Ok::<_, SnapshotFileError>(())
        });
        saved.unwrap();
        File::open(path).unwrap()
    }

    /// Creates an intact database file that contains no store.
    fn other_database(&self) -> File {
        let layout = Writer::new(io::sink(), Layout::default()).unwrap().finish().unwrap();
        let mut bytes = Vec::new();
        Writer::new(&mut bytes, layout).unwrap().finish().unwrap();
        let hash = Sha256::digest(&bytes);
        bytes.extend(hash);
        let path = self.root.path().join("other.db");
        fs::write(&path, bytes).unwrap();
        File::open(path).unwrap()
    }
}

fn named(name: &str) -> NewStore {
    let mut store = NewStore::default();
    store.name = name.to_owned();
    store
}

#[testbed::test]
async fn a_store_from_a_snapshot_has_the_same_revisions_on_all_members() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    let a = cluster.open(1, "a").await;
    put(&a, "k", "1").await;
    assert_eq!(put(&a, "k", "2").await, 3);
    cluster.stores(1).nodes().stop_moves(true).await.unwrap();
    let refused = cluster.stores(1).admin().create_from(named("b"), cluster.save(&a), 0).await;
    let refused = refused.map(|store| store.name).unwrap_err().to_string();
    assert!(refused.contains("resume-moves"), "it would have only one replica: {refused}");
    cluster.stores(1).nodes().stop_moves(false).await.unwrap();
    let snapshot = cluster.save(&a);
    let creating = cluster.stores(1).admin().create_from(named("b"), snapshot, 0);
    let created = within("a store from a snapshot", creating).await.unwrap();
    assert_eq!((created.state(), created.awaits_snapshot), (State::Active, false));
    let b = cluster.open(1, "b").await;
    assert_eq!(get(&b, "k").await, Some("2".to_owned()));
    assert_eq!(put(&b, "k", "3").await, 4);
    drop((a, b));

    let has_all_votes = || {
        let hosted = cluster.stores(1).hosted.read();
        hosted[&GroupId(created.group)].group.membership.borrow().voters.len() == 3
    };
    until("the store gets three replicas", async || has_all_votes()).await;
    cluster.stop(1).await;
    assert_eq!(get(&cluster.open(0, "b").await, "k").await, Some("3".to_owned()));
    cluster.stores(0).admin().delete("b").await.unwrap();
    assert!(cluster.stores(2).open("b").await.is_err(), "the store can be sealed");
}

#[testbed::test]
async fn a_file_that_is_no_snapshot_leaves_no_store() {
    let cluster = Cluster::start(1).await;
    for (file, why) in [
        (cluster.other_database(), "bucket"),
        (File::open(std::env::current_exe().unwrap()).unwrap(), "the snapshot"),
    ] {
        let refused =
            within("an answer", cluster.stores(0).admin().create_from(named("a"), file, 0)).await;
        let Err(StoreError::Snapshot(text)) = refused else { panic!("{refused:?}") };
        assert!(text.contains(why), "{text}");
        assert_eq!(cluster.stores(0).admin().list().await.unwrap(), []);
    }
    cluster.create(0, "a").await;
}

/// Runs an import only until the catalog has a second store. Returns the group of this store.
async fn run_until_listed(
    stores: &NodeStores,
    creating: &mut BoxFuture<'_, Result<Store, StoreError>>,
) -> u64 {
    let catalog = &stores.catalog.group().await.reader;
    let listed = poll_fn(|context| match catalog.stores().get(1) {
        Some(store) => Poll::Ready(store.group),
        None => creating.as_mut().poll(context).map(|ended| panic!("too early: {ended:?}")),
    });
    within("the store is listed", listed).await
}

#[testbed::test]
async fn a_member_keeps_the_store_of_an_import_that_does_not_know_its_group_yet() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    let (stores, a) = (cluster.stores(0), cluster.open(0, "a").await);
    put(&a, "k", "1").await;
    let mut creating = stores.admin().create_from(named("b"), cluster.save(&a), 0);
    let group = GroupId(run_until_listed(stores, &mut creating).await);
    // `biased` lets the member look at the store before the import continues.
    let both = async { tokio::join!(biased; stores.imports.discard_interrupted(group), creating) };
    within("an answer", both).await.1.unwrap();
    assert_eq!(get(&cluster.open(0, "b").await, "k").await.as_deref(), Some("1"));
}

#[testbed::test]
async fn an_import_fails_and_leaves_no_data_if_its_store_is_purged() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    let (stores, a) = (cluster.stores(0), cluster.open(0, "a").await);
    put(&a, "k", "1").await;
    let mut creating = stores.admin().create_from(named("b"), cluster.save(&a), 0);
    let group = run_until_listed(stores, &mut creating).await;
    stores.admin().purge(&group.to_string(), false).await.unwrap();
    let error = within("an answer", creating).await.unwrap_err().to_string();
    assert!(error.ends_with("it was purged during the import"), "{error}");
    cluster.wait_until_destroyed(GroupId(group)).await;
}

#[testbed::test]
async fn the_old_store_serves_until_its_successor_is_complete_and_takes_over() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    let old = cluster.stores(0).id("a").unwrap();
    let a = cluster.open(0, "a").await;
    put(&a, "k", "1").await;
    let mut successor = named("a");
    successor.settings.origin.get_or_insert_default().replaces = old;
    successor.is_held = true;
    let hold = async |cluster: &Cluster, at: usize, file| {
        let holding = cluster.stores(at).admin().create_from(successor.clone(), file, 0);
        within("a held store", holding).await.unwrap()
    };

    // The member with the first replica stops. Its restart removes the store.
    let lost = hold(&cluster, 1, cluster.save(&a)).await;
    assert!(lost.awaits_snapshot && lost.voting().count() == 3, "{lost:?}");
    cluster.stop(1).await;
    cluster.start_member(1).await;
    cluster.wait_until_destroyed(GroupId(lost.group)).await;
    assert!(cluster.stores(2).admin().replace(vec![lost.group], false).await.is_err());

    let new = hold(&cluster, 0, cluster.save(&a)).await.group;
    let last = put(&a, "k", "2").await;
    assert!(
        cluster.stores(2).admin().replace(vec![new, old], false).await.is_err(),
        "one is no successor"
    );
    assert_eq!(get(&a, "k").await.as_deref(), Some("2"));
    within("the new store", cluster.stores(2).admin().replace(vec![new], false)).await.unwrap();
    let replaced = cluster.open(0, "a").await;
    assert_eq!(get(&replaced, "k").await.as_deref(), Some("1"));
    assert!(put(&replaced, "k", "3").await > last + 1_000_000);
    assert_ne!(replaced.shown_cluster_id(), a.shown_cluster_id());
    assert_eq!(replaced.identity(), a.identity());
}

impl Cluster {
    /// Purges stores as the catalog's leader would in two days, until the store `group` is gone.
    async fn purge_by_time(&self, group: u64) {
        let stores = self.stores(0);
        let catalog = stores.catalog.group().await;
        testbed::set_clock_error("test", 2 * RETENTION.as_secs().cast_signed());
        until("time purges the store", async || {
            let mut deletions = Deletions::default();
            deletions.update(&catalog.reader.stores(), Instant::now() - RETENTION);
            let _ = stores.keeper.keep_entries(catalog, &mut deletions).await;
            catalog.reader.store(GroupId(group)).is_none()
        })
        .await;
        testbed::set_clock_error("test", 0);
    }

    /// The ids of the stores that the first member reports as displaced.
    async fn displaced(&self) -> Vec<u64> {
        let facts = self.stores(0).health().metrics().await.facts;
        facts.iter().filter(|store| store.is_displaced).map(|store| store.id).collect()
    }
}

#[testbed::test]
async fn a_store_stays_if_its_replacement_stops_after_the_deletion() {
    for is_repeated in [true, false] {
        let cluster = Cluster::start(1).await;
        cluster.create(0, "a").await;
        let stores = cluster.stores(0);
        let old = stores.id("a").unwrap();
        let a = cluster.open(0, "a").await;
        put(&a, "k", "saved").await;
        let file = cluster.save(&a);
        put(&a, "k", "newest").await;
        let mut successor = named("a");
        successor.settings.origin.get_or_insert_default().replaces = old;
        let mut held = successor.clone();
        held.is_held = true;
        let copy = file.try_clone().unwrap();
        let new = stores.admin().create_from(held, copy, 0).await.unwrap().group;

        let catalog = &stores.catalog.group().await.reader;
        let mut replacing = stores.admin().replace(vec![new], false);
        let deleted = poll_fn(|context| match catalog.named("a") {
            None => Poll::Ready(()),
            Some(_) => replacing.as_mut().poll(context).map(|ended| panic!("{ended:?}")),
        });
        within("the old store is deleted", deleted).await;
        drop(replacing);
        // The leader looks at the old store first.
        cluster.purge_by_time(new).await;
        assert!(catalog.store(GroupId(old)).is_some(), "time has purged the only data");
        assert_eq!(cluster.displaced().await, [old]);

        if is_repeated {
            stores.admin().create_from(successor, file, 0).await.unwrap();
        } else {
            stores.admin().undelete("a", None).await.unwrap();
        }
        let value = if is_repeated { "saved" } else { "newest" };
        assert_eq!(get(&cluster.open(0, "a").await, "k").await.as_deref(), Some(value));
        if !is_repeated {
            stores.admin().delete("a").await.unwrap();
        }
        assert!(cluster.displaced().await.is_empty());
        cluster.purge_by_time(old).await;
        cluster.shutdown().await;
    }
}
