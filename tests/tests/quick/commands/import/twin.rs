//! Tests an import to a target that was restored from a snapshot of the source.

use conclave_client::{Client, Get, LeaseId, Put};
use conclave_datadir::snapshot_file::HashCheck;
use conclave_node::restore::{Options, restore};

use super::HOUR;
use super::follow::end_many;
use super::running::{Running, assert_equal, client, keys};
use crate::commands::cluster::{Cluster, conclave};

/// Changes keys with every kind of request that creates a revision.
async fn change(client: &Client, lease: LeaseId) {
    end_many(client, lease).await;
    client.put("last", "1").await.unwrap();
}

/// Starts a cluster from a new snapshot of `from`.
async fn restored(from: &Cluster) -> Cluster {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("snapshot.db");
    let line = format!("snapshot save --endpoints {} {}", from.endpoint(0), file.display());
    assert_eq!(conclave(&line).await.code, 0);
    Cluster::advertised(1, |config| {
        let options = Options { hash_check: HashCheck::Required, revision_bump: 0 };
        restore(config, &file, options).unwrap();
    })
    .await
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn a_restored_target_keeps_the_revisions_of_the_source() {
    let from = Cluster::advertised(1, |_| {}).await;
    let source = client(&from);
    change(&source, LeaseId(5)).await;
    source.grant(LeaseId(6), HOUR).await.unwrap();
    source.write(Put::new("leased", "1").with_lease(LeaseId(6))).await.unwrap();
    let to = restored(&from).await;
    let target = client(&to);
    change(&source, LeaseId(7)).await;
    let (code, errors) = Running::start(&from, &to, "--follow --until-idle 1s").end().await;
    assert_eq!((code, &*errors), (0, ""));
    assert_eq!(keys(&target).await, keys(&source).await, "also all revisions and versions");
    assert_equal(&source, &target).await;
    let newest = async |client: &Client| client.read(Get::new("none")).await.unwrap().revision;
    assert_eq!(newest(&target).await, newest(&source).await);

    // If a client writes to the target, the histories of the two clusters differ, and the import
    // must refuse to continue.
    target.put("last", "2").await.unwrap();
    source.put("last", "3").await.unwrap();
    let (code, errors) = Running::start(&from, &to, "--follow").end().await;
    assert_eq!((code, errors.lines().count()), (1, 1), "{errors}");
    assert!(errors.contains("at the key \"last\""), "{errors}");
    from.shutdown().await;
    to.shutdown().await;
}

#[testbed::test]
async fn a_restored_target_gets_lower_revisions_only_with_consent() {
    // Without a lasting key, the end of the lease leaves the target empty.
    for has_lasting_key in [true, false] {
        let from = Cluster::advertised(1, |_| {}).await;
        let source = client(&from);
        source.grant(LeaseId(6), HOUR).await.unwrap();
        source.write(Put::new("leased", "1").with_lease(LeaseId(6))).await.unwrap();
        if has_lasting_key {
            source.put("key", "0").await.unwrap();
        }
        let to = restored(&from).await;
        client(&to).revoke(LeaseId(6)).await.unwrap();
        for _ in 0..10 {
            let revision = source.put("key", "1").await.unwrap();
            if has_lasting_key {
                source.compact(revision).await.unwrap();
            }
        }
        for flags in ["", "--overwrite", "--overwrite --follow --until-idle 1s"] {
            let (code, errors) = Running::start(&from, &to, flags).end().await;
            assert!(code == 1 && errors.contains("from a new snapshot"), "{flags}: {errors}");
            assert!(!errors.contains("--overwrite"), "{errors}");
        }
        assert_eq!(Running::start(&from, &to, "--overwrite --new-revisions").end().await.0, 0);
        assert_equal(&source, &client(&to)).await;

        // The advice keeps the revisions, also without `--follow`.
        let again = restored(&from).await;
        source.put("key", "2").await.unwrap();
        assert_eq!(Running::start(&from, &again, "--overwrite").end().await, (0, String::new()));
        assert_eq!(keys(&client(&again)).await, keys(&source).await);
        for cluster in [from, to, again] {
            cluster.shutdown().await;
        }
    }
}
