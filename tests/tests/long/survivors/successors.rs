//! Tests what a node keeps when it rejoins, and passes to its successor.

use std::fs;

use conclave_tests::processes::start;
use serde_json::{Value, json};
use testbed::until;
use tokio::time::sleep;

use crate::survivors::site::{SECOND, Site};

/// Four nodes with some stores. `n4` is the machine of a tenant that has no store yet.
async fn with_own_machine() -> Site {
    let site = Site::start(4, "raft").await;
    site.admin("node set n4 --pool=big --zone=east --weight=2000").await;
    for store in ["a", "b", "c", "d"] {
        site.create(store, "").await;
    }
    site
}

/// The settings of a node, which must get no replica for a while.
async fn settings(site: &Site, name: &str) -> Value {
    site.ready(name).await;
    for _ in 0..20 {
        let node = site.node(name).await;
        assert_eq!((&node["replicas"], &node["arriving"]), (&json!(0), &json!(0)), "{node}");
        sleep(SECOND / 2).await;
    }
    let node = site.node(name).await;
    assert_eq!(node["lost"], false);
    json!([node["pool"], node["zone"], node["weight"], node["draining"]])
}

#[testbed::test]
async fn a_node_keeps_its_settings_through_a_rejoin() {
    let mut site = with_own_machine().await;
    for is_drained in [false, true] {
        site.kill("n4").await;
        fs::remove_dir_all(site.data("n4")).unwrap();
        site.start_node("n4", "--rejoin --zone=west");
        assert_eq!(settings(&site, "n4").await, json!(["big", "east", 2000, is_drained]));
        site.admin("node drain n4").await;
    }
}

#[testbed::test]
async fn a_successor_gets_the_settings_even_after_interruptions() {
    let mut site = with_own_machine().await;
    site.admin("node drain n4").await;
    site.kill("n4").await;
    let words = format!("replace n4 {}", site.operand("n5"));
    // The operator starts the new node as soon as its folder exists.
    let mut time = SECOND / 50;
    while !fs::exists(site.path("cluster/nodes/n5/conclave.env")).unwrap() {
        let command = start(&format!("init {words} --dir={}", site.path("cluster")));
        let _ = tokio::time::timeout(time, command.wait()).await;
        command.kill();
        command.wait().await;
        time += time / 4;
        assert!(time < 100 * SECOND, "{}", command.errors());
    }
    site.start_node("n5", "");
    assert_eq!(settings(&site, "n5").await, json!(["big", "east", 2000, true]));
    site.folder.init(&words).unwrap();
    assert_eq!(settings(&site, "n5").await, json!(["big", "east", 2000, true]));
}

#[testbed::test]
async fn a_new_member_at_the_address_of_a_removed_one_gets_its_pool() {
    let mut site = with_own_machine().await;
    site.folder.init("remove n4").unwrap();
    site.end_of("n4").await;
    sleep(60 * SECOND).await;
    let operand = site.operand_at("n5", "n4");
    site.folder.init(&format!("add {operand}")).unwrap();
    site.start_node("n5", "");
    assert_eq!(settings(&site, "n5").await[0], "big");
}

#[testbed::test]
async fn a_new_node_and_the_successor_of_a_running_one_have_their_pool_from_the_start() {
    let mut site = with_own_machine().await;
    let operand = site.operand("n5");
    site.folder.init(&format!("add {operand} --pool=other --zone=north")).unwrap();
    site.start_node("n5", "");
    assert_eq!(settings(&site, "n5").await, json!(["other", "north", 1000, false]));

    let operand = site.operand("n6");
    let command = start(&format!("init replace n4 {operand} --dir={}", site.path("cluster")));
    until("the command waits", async || command.errors().contains("waiting for n6")).await;
    site.start_node("n6", "");
    assert_eq!(command.wait().await, Some(0), "{}", command.errors());
    site.end_of("n4").await;
    assert_eq!(settings(&site, "n6").await, json!(["big", "east", 2000, false]));
}

#[testbed::test]
async fn a_rejoin_does_not_give_up_the_last_replica_of_a_store() {
    let mut site = Site::start(3, "raft").await;
    site.admin("node set n3 --pool=own").await;
    site.create("single", "--replicas=1 --pool=own").await;
    site.kill("n3").await;
    // The volume is not mounted.
    let (data, volume) = (site.data("n3"), site.path("volume"));
    fs::rename(&data, &volume).unwrap();
    site.start_node("n3", "--rejoin");
    let (code, line) = site.end_of("n3").await;
    assert!(code == Some(1) && line.contains("--give-up-stores=single"), "{line}");

    fs::remove_dir_all(&data).unwrap();
    fs::rename(&volume, &data).unwrap();
    site.start_node("n3", "--rejoin");
    assert_eq!(site.value("single").await, "single");

    site.kill("n3").await;
    fs::remove_dir_all(&data).unwrap();
    site.start_node("n3", "--rejoin --give-up-stores=single");
    site.ready("n3").await;
}

#[testbed::test]
async fn a_pool_without_a_spare_node_keeps_strangers_out_while_its_nodes_are_replaced() {
    let mut site = with_own_machine().await;
    let refusal = format!("{:?}", site.folder.init("remove n1").unwrap_err());
    assert!(refusal.contains("add a node to the pool default"), "{refusal}");

    let operand = site.operand("n5");
    let command = start(&format!("init replace n1 {operand} --dir={}", site.path("cluster")));
    until("the command waits", async || command.errors().contains("waiting for n5")).await;
    site.start_node("n5", "");
    assert_eq!(command.wait().await, Some(0), "{}", command.errors());
    site.end_of("n1").await;

    // A dead node can leave. The stores then have two replicas, although n4 has room.
    site.kill("n2").await;
    site.folder.init("remove n2").unwrap();
    assert_eq!(settings(&site, "n4").await[0], "big");
    assert_eq!(site.value("a").await, "a");

    let operand = site.operand("n6");
    site.folder.init(&format!("add {operand}")).unwrap();
    site.start_node("n6", "");
    site.ready("n6").await;
    until("the stores have three replicas", async || site.node("n6").await["replicas"] == 4).await;
}
