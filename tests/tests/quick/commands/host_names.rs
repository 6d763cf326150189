//! Tests that a client whose host name means a store never reaches `default`.

use crate::commands::cluster::Cluster;
use crate::commands::init::{fails, works};

#[testbed::test]
async fn a_host_name_that_begins_with_the_name_of_a_store_never_reaches_default() {
    const REFUSAL: &str = "begins with the name of the store";
    let cluster = Cluster::advertised(1, |_| {}).await;
    let at = |host: &str, line: &str| {
        format!("{line} --endpoints={}", cluster.endpoint(0).replace("127.0.0.1", host))
    };
    let run = async |line: &str| works(&at("127.0.0.1", line)).await;
    works(&at("shop.stores.localhost", "put k plain")).await;
    for store in ["shop", "127"] {
        run(&format!("store create {store}")).await;
    }
    for host in ["shop.stores.localhost", "SHOP.other.localhost"] {
        fails(&at(host, "put k shop"), 1, REFUSAL).await;
    }
    works(&at("shop.stores.localhost", "store list")).await;
    works(&at("shop.stores.localhost", "get k --store=default")).await;
    assert_eq!(works(&at("etcd.stores.localhost", "get k")).await, "k\nplain\n");

    run("store domain stores.localhost --give-up=default").await;
    works(&at("SHOP.stores.localhost", "put k shop")).await;
    fails(&at("shpo.stores.localhost", "put k shop"), 1, "there is no store").await;
    fails(&at("shop.sotres.localhost", "put k shop"), 1, REFUSAL).await;
    for store in ["shop", "127"] {
        run(&format!("store delete {store}")).await;
    }
    fails(&at("shop.sotres.localhost", "put k shop"), 1, REFUSAL).await;
    assert_eq!(run("get k").await, "k\nplain\n");
    cluster.shutdown().await;
}

#[testbed::test]
async fn the_clients_of_a_former_domain_do_not_reach_default() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let line = |words: &str| format!("{words} --endpoints={}", cluster.endpoint(0));
    for words in [
        "domain typo.localhost --give-up=default",
        "domain old.localhost",
        "create a",
        "delete a",
        "purge a",
    ] {
        works(&line(&format!("store {words}"))).await;
    }
    works(&line("store domain old.localhost")).await;
    fails(&line("store domain new.localhost"), 1, "store close-default").await;
    works(&line("store close-default")).await;
    works(&line("store domain new.localhost")).await;
    fails(&line("put k v").replace("127.0.0.1", "a.old.localhost"), 1, "is closed").await;
    cluster.shutdown().await;
}
