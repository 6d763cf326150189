//! Tests nodes that were removed while they hung or were down.

use conclave_tests::processes::start;
use tokio::time::sleep;

use crate::survivors::site::{SECOND, Site, run};

const WEAK_READ: &str = "get k --consistency=s";

#[testbed::test]
async fn a_replaced_node_that_wakes_up_serves_nothing_and_stops() {
    let mut site = Site::start(3, "raft").await;
    site.create("shop", "").await;
    let tenant = site.access("shop", &["n3"]);
    run(&format!("get k {tenant}")).await.unwrap();
    let hung = site.nodes.remove("n3").unwrap();
    hung.pause();
    let operand = site.operand("n4");
    site.folder.init(&format!("replace n3 {operand}")).unwrap();
    site.admin("store delete shop").await;

    let file = site.path("old.db");
    let admin = site.access("cluster/admin", &["n3"]);
    let calls = [
        start(&format!("{WEAK_READ} {tenant}")),
        start(&format!("watch k --rev=1 {tenant}")),
        start(&format!("snapshot save {file} --store=shop {admin}")),
    ];
    hung.resume();
    sleep(3 * SECOND).await;
    for call in calls {
        assert_eq!(call.output(), "");
    }
    site.nodes.insert("n3".to_owned(), hung);
    assert_eq!(site.end_of("n3").await.0, Some(4));
    site.start_node("n3", "");
    assert_eq!(site.end_of("n3").await.0, Some(4));
}

#[testbed::test]
async fn a_node_learns_of_its_removal_after_all_others_were_replaced() {
    let mut site = Site::start(3, "raft").await;
    site.create("shop", "").await;
    let hung = site.nodes.remove("n3").unwrap();
    hung.pause();
    for (old, new) in [("n3", "n4"), ("n1", "n5"), ("n2", "n6")] {
        let operand = if old == "n1" { site.operand_at(new, old) } else { site.operand(new) };
        if old != "n3" {
            site.kill(old).await;
            sleep(10 * SECOND).await;
        }
        site.folder.init(&format!("replace {old} {operand}")).unwrap();
        site.start_node(new, "");
        site.ready(new).await;
        sleep(20 * SECOND).await;
    }
    hung.resume();
    site.nodes.insert("n3".to_owned(), hung);
    assert_eq!(site.end_of("n3").await.0, Some(4));
}

#[testbed::test]
async fn a_node_that_wakes_up_needs_a_quorum_once() {
    let mut site = Site::start(3, "raft").await;
    site.create("shop", "").await;
    let read = format!("{WEAK_READ} {}", site.access("shop", &["n3"]));
    site.nodes["n3"].pause();
    sleep(10 * SECOND).await;
    // The node cannot tell this from a cluster that has moved to other addresses.
    site.kill("n1").await;
    site.kill("n2").await;
    site.nodes["n3"].resume();
    run(&read).await.unwrap_err();

    site.start_node("n1", "");
    site.ready("n1").await;
    sleep(5 * SECOND).await;
    site.kill("n1").await;
    sleep(20 * SECOND).await;
    assert!(run(&read).await.unwrap().contains("shop"), "it serves without a quorum, as in etcd");
}
