//! Tests the uploads of whole nodes to a directory.

use std::fs;

use conclave_api::conclave::v1::{UploadRequest, archive_client::ArchiveClient};
use conclave_archive::{Archive, At, HistoryId, Time, Tolerance};
use conclave_catalog::{CATALOG, DEFAULT, Engine, FIRST};
use conclave_storage::MemoryEngine;

use super::*;

fn archive_to(directory: &Path, config: &mut Config) {
    let mut archive = conclave_config::Archive::new(format!("file://{}", directory.display()));
    archive.interval = Duration::from_secs(1);
    config.archive = Some(archive);
}

async fn history(cluster: &Cluster) -> HistoryId {
    until("the cluster has a history", async || {
        cluster.stores(0).uploader.as_ref().unwrap().history().is_some()
    })
    .await;
    HistoryId(cluster.stores(0).uploader.as_ref().unwrap().history().unwrap())
}

async fn open(directory: &Path, history: HistoryId) -> Option<Archive> {
    let bucket = conclave_bucket::open(directory.to_str().unwrap()).unwrap();
    Archive::open(bucket, history, Arc::new(MemoryEngine::default())).await.ok()
}

async fn last_revision(directory: &Path, history: HistoryId, group: GroupId) -> Option<i64> {
    let archive = open(directory, history).await?;
    let cut = archive.plan(&[group], At::Latest, &Tolerance::default()).await.remove(0).1.ok()?;
    Some(archive.restore(&cut).await.unwrap().revision())
}

#[testbed::test]
async fn a_broken_bucket_stops_only_purges_and_then_gets_everything() {
    let root = tempfile::tempdir().unwrap();
    // The bucket is a link, so that it can break and return in one step.
    let [directory, link, next] = ["objects", "bucket", "next"].map(|name| root.path().join(name));
    let point_to = |target: &Path| {
        std::os::unix::fs::symlink(target, &next).unwrap();
        fs::rename(&next, &link).unwrap();
    };
    fs::create_dir(&directory).unwrap();
    point_to(&directory);
    let mut cluster = Cluster::start_with(3, |config| {
        archive_to(&link, config);
        config.snapshot_count = 4;
    })
    .await;
    let history = history(&cluster).await;
    // The other groups use Raft.
    let mut request = NewStore::default();
    (request.name, request.engine) = ("a".to_owned(), Some(Engine::Paxos));
    cluster.stores(0).admin().create(request).await.unwrap();
    let has =
        async |group, revision| last_revision(&directory, history, group).await == Some(revision);
    let first = put(&cluster.open(0, "a").await, "k", "first").await;
    until("the first write is archived", async || has(FIRST, first).await).await;

    point_to(Path::new("/dev/null"));
    let mut revision = 0;
    for at in 0..9 {
        revision = put(&cluster.open(at % 3, "a").await, "k", "unarchived").await;
    }
    let of_default = put(&cluster.open(0, "default").await, "k", "v").await;
    join_all(cluster.nodes.iter_mut().map(|node| node.take().unwrap().shutdown())).await;
    cluster.start_all().await;
    get(&cluster.open(0, "a").await, "k").await;
    cluster.wait_for_catalog(0).await;
    cluster.stores(0).admin().delete("a").await.unwrap();
    let is_refused = async || match cluster.stores(0).admin().purge("a", false).await {
        Err(StoreError::NotArchived(_)) => true,
        // The store has no leader yet.
        Err(StoreError::Silent(_)) => false,
        other => panic!("{other:?}"),
    };
    until("the purge is refused", is_refused).await;

    point_to(&directory);
    until("the store is purged", async || {
        cluster.stores(0).admin().purge("a", false).await.is_ok()
    })
    .await;
    assert!(has(FIRST, revision).await);
    cluster.wait_until_destroyed(FIRST).await;
    until("default is archived", async || has(DEFAULT, of_default).await).await;
    cluster.shutdown().await;
    let archive = open(&directory, history).await.unwrap();
    let summary = archive.summary(FIRST).await.unwrap();
    assert!(summary.is_final && summary.name == "a", "{summary:?}");
    assert!(archive.plan(&[FIRST], At::Revision(4), &Tolerance::default()).await[0].1.is_ok());
    for group in [DEFAULT, CATALOG, FIRST] {
        let problems = archive.verify(group).await.unwrap().problems;
        assert!(problems.is_empty(), "{problems:?}");
    }
}

#[testbed::test]
async fn a_forced_cluster_and_a_reinstall_get_their_own_histories() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(2, |config| archive_to(root.path(), config)).await;
    let first = history(&cluster).await;
    cluster.stop(1).await;
    cluster.stop(0).await;
    cluster.configs[0].force_new_cluster = true;
    cluster.start_member(0).await;
    assert_ne!(history(&cluster).await, first);
    cluster.stop(0).await;
    cluster.configs[0].force_new_cluster = false;
    cluster.configs.iter().for_each(|config| fs::remove_dir_all(&config.data_dir).unwrap());
    cluster.start_all().await;
    assert_ne!(history(&cluster).await, first);
}

#[testbed::test]
async fn an_unloaded_store_gets_its_first_base_without_being_loaded() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(1, |config| {
        (config.snapshot_count, config.unload_after) = (1, Duration::from_millis(10));
    })
    .await;
    cluster.create(0, "a").await;
    let store = cluster.open(0, "a").await;
    let revision = put(&store, "k", "v").await;
    until("the store is unloaded", async || !store.reader().is_loaded()).await;
    drop(store);
    cluster.stop(0).await;
    archive_to(root.path(), &mut cluster.configs[0]);
    (cluster.configs[0].snapshot_count, cluster.configs[0].unload_after) = (1000, 10 * LIMIT);
    cluster.start_all().await;
    let history = history(&cluster).await;
    until("there is a base", async || {
        last_revision(root.path(), history, FIRST).await == Some(revision)
    })
    .await;
    assert!(!cluster.stores(0).hosted.read()[&FIRST].group.reader.is_loaded());
}

/// No regular upload comes during a test.
fn archive_rarely_to(directory: &Path, config: &mut Config) {
    archive_to(directory, config);
    config.archive.as_mut().unwrap().interval = Duration::from_secs(86_400);
}

#[testbed::test]
async fn a_demand_completes_the_archive_although_a_member_is_down() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(3, |config| archive_rarely_to(root.path(), config)).await;
    let history = history(&cluster).await;
    cluster.create(0, "a").await;
    let mut client = ArchiveClient::new(cluster.channel(0));
    let mut upload = async |ids: &[u64]| {
        let mut request = UploadRequest::default();
        request.ids = ids.to_vec();
        let answer = client.upload(request).await.unwrap().into_inner();
        assert!(answer.has_archive);
        answer.unconfirmed.into_iter().map(|store| (store.id, store.reason)).collect::<Vec<_>>()
    };
    assert_eq!(upload(&[99]).await, [(99, "the cluster has no such store".to_owned())]);
    for ids in [&[FIRST.0][..], &[]] {
        let revision = put(&cluster.open(0, "a").await, "k", "v").await;
        sleep(Duration::from_millis(300)).await;
        let asked = Time(conclave_runtime::utc::now_ms());
        assert_eq!(upload(ids).await, []);
        let archive = open(root.path(), history).await.unwrap();
        let cuts = archive.plan(&[FIRST, DEFAULT], At::Time(asked), &Tolerance::default()).await;
        let cuts: Vec<_> = cuts.into_iter().map(|(_, cut)| cut.unwrap()).collect();
        assert_eq!([cuts[0].reached, cuts[1].reached], [asked; 2]);
        assert_eq!(archive.restore(&cuts[0]).await.unwrap().revision(), revision);
        if !ids.is_empty() {
            cluster.stop(2).await;
        }
    }
}
