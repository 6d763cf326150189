//! Tests that the copies of a store do not bring back a client that was revoked later.

use tokio::time::sleep;

use super::{SECOND, Site, refused, works};

#[testbed::test]
async fn neither_a_copy_nor_a_restore_admits_a_revoked_name() {
    let site = Site::start(1, "").await;
    let run = async |line: &str| works(&site.at(line)).await;
    let [bucket, backup] = ["bucket", "backup"].map(|name| site.path(name).display().to_string());
    site.fill().await;
    run("store set a --client-cert-name=ann,bob").await;
    sleep(25 * SECOND).await;
    let saved = site.path("saved");
    xtask::workspace::copy_dir(backup.as_ref(), &saved).unwrap();
    run("store set a --client-cert-name=ann").await;

    let copy = format!("archive copy {bucket} b --store=a --at=latest --client-cert-name=bob");
    for line in [format!("{copy} --dry-run"), copy.clone()] {
        refused(&site.at(&line), "b would admit the former client \"bob\" again").await;
    }
    run(&format!("{copy} --give-up=b --dry-run")).await;

    run("store delete a").await;
    run("store purge a").await;
    run(&format!("store restore {}", saved.display())).await;
    let listed = run("store list").await;
    assert!(listed.contains("ann") && !listed.contains("bob"), "{listed}");
    assert!(run("store credentials").await.contains("bob"));
    site.cluster.shutdown().await;
}
