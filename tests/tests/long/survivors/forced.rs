//! Tests `--force-new-cluster` in clusters whose members have different stores.

use std::fs;

use tokio::time::sleep;

use crate::survivors::site::{SECOND, Site, run};

/// Five nodes. `n1` lacks `far` and the deleted store `old`. It has missed the last write to
/// `near`, and the creation of `late`. Only `n1` and `n2` survive.
async fn two_survivors(engine: &str) -> Site {
    let mut site = Site::start(5, engine).await;
    site.admin("node drain n4").await;
    site.admin("node drain n5").await;
    site.create("near", "").await;
    site.admin("node stop-moves").await;
    site.admin("node undrain n4").await;
    site.admin("node drain n1").await;
    site.create("far", "--quota-bytes=12345678").await;
    site.create("old", "").await;
    site.admin("store delete old").await;
    for number in 0..12 {
        site.put("far", &format!("far-{number}")).await;
    }
    sleep(SECOND).await;
    site.kill("n1").await;
    site.put("near", "newest").await;
    site.create("late", "").await;
    site.admin("node undrain n1").await;
    sleep(SECOND).await;
    site.kill_all().await;
    site
}

async fn rescues_all(engine: &str) {
    let mut site = two_survivors(engine).await;
    let identity = fs::read(site.data("n1").join("IDENTITY")).unwrap();
    // A partial override is not enough.
    for flags in ["", "--give-up-stores=far"] {
        site.start_node("n1", &format!("--force-new-cluster {flags}"));
        let (code, line) = site.end_of("n1").await;
        assert_eq!(code, Some(1), "{line}");
        assert!(line.contains("old") && line.contains("--rescue-from"), "{line}");
        assert!(line.contains("--give-up-stores=far,18") && !line.contains("near"), "{line}");
        assert_eq!(fs::read(site.data("n1").join("IDENTITY")).unwrap(), identity);
    }

    let flags = format!("--force-new-cluster --rescue-from={}", site.data("n2").display());
    let expected = [("near", "newest"), ("far", "far-11"), ("late", "late")];
    for flags in [&*flags, &*flags, ""] {
        site.start_node("n1", flags);
        site.ready("n1").await;
        for (store, value) in expected {
            assert_eq!(site.value(store).await, value);
        }
        site.kill("n1").await;
    }
    site.start_node("n1", "");
    site.ready("n1").await;
    assert_eq!(site.json("store show far").await["quota_bytes"], 12_345_678);
    site.admin("store undelete old").await;
    assert_eq!(site.value("old").await, "old");

    site.admin("node resume-moves").await;
    for (old, new) in [("n2", "n6"), ("n3", "n7")] {
        let operand = site.operand(new);
        site.folder.init(&format!("replace {old} {operand}")).unwrap();
        site.start_node(new, "");
        site.ready(new).await;
    }
    sleep(30 * SECOND).await;
    site.kill("n1").await;
    for (store, value) in expected {
        assert_eq!(site.value(store).await, value);
        site.put(store, "again").await;
    }
}

#[testbed::test]
async fn a_forced_start_takes_the_newest_data_of_all_survivors_on_raft() {
    rescues_all("raft").await;
}

#[testbed::test]
async fn a_forced_start_takes_the_newest_data_of_all_survivors_on_paxos() {
    rescues_all("paxos").await;
}

#[testbed::test]
async fn a_rescue_that_was_killed_goes_on() {
    let mut site = two_survivors("raft").await;
    let flags = format!("--force-new-cluster --rescue-from={}", site.data("n2").display());
    let identity = site.data("n1").join("IDENTITY");
    let before = fs::read_to_string(&identity).unwrap();
    site.start_node("n1", &flags);
    site.ready("n1").await;
    site.put("far", "after").await;
    site.kill("n1").await;
    // The next start does not know whether the last one has written the logs.
    let after = fs::read_to_string(&identity).unwrap();
    assert!(after.contains("\"done\"") && !before.contains("\"done\""), "{after}");
    fs::write(&identity, after.replace("\"done\"", "\"begun\"")).unwrap();
    site.start_node("n1", &flags);
    site.ready("n1").await;
    for (store, value) in [("near", "newest"), ("far", "after"), ("late", "late")] {
        assert_eq!(site.value(store).await, value);
    }
}

#[testbed::test]
async fn a_forced_start_refuses_foreign_data_and_gives_up_only_the_named_stores() {
    let mut other = Site::start(1, "raft").await;
    other.kill_all().await;
    let mut site = two_survivors("raft").await;
    for (dir, why) in [
        (other.data("n1"), "another cluster"),
        (site.data("n1"), "this member"),
        (site.data("n9"), "data-n9"),
    ] {
        site.start_node("n1", &format!("--force-new-cluster --rescue-from={}", dir.display()));
        let (code, line) = site.end_of("n1").await;
        assert!(code == Some(1) && line.contains(why), "{line}");
    }
    site.start_node("n1", "--force-new-cluster --give-up-stores=far,18");
    site.ready("n1").await;
    assert_eq!(site.value("near").await, "near");

    // The store that only the other survivor knows can still be saved.
    let file = site.path("late.db");
    run(&format!("snapshot export {} late {file}", site.data("n2").display())).await.unwrap();
    let credentials = site.path("late-again");
    site.admin("node undrain n1").await;
    site.admin("node resume-moves").await;
    site.admin(&format!("store create late --snapshot={file} --credentials={credentials}")).await;
    assert_eq!(site.value("late-again").await, "late");
}
