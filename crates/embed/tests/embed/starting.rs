//! Tests mistakes in the configuration of a node.

use std::time::Duration;

use conclave_embed::{Builder, Engine, StartError};
use tokio::time::timeout;

use crate::fixture::{Group, Words, free_address, put, shut_down, within};

async fn refused(builder: Builder) -> String {
    within(builder.start(Words::default())).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_addresses_are_refused() {
    let group = Group::new(1, Engine::Raft);
    for address in ["", "7001", ":7001", "a:", "a:0", "a:70000", "http://a"] {
        let found = refused(group.builder_at("0", address, &[address.to_owned()])).await;
        assert!(found.contains("host:port"), "{found}");
    }
    let found = refused(group.builder_at("0", "a:1", &["b:1".to_owned()])).await;
    assert_eq!(
        found,
        "the peers b:1 do not contain this node's own address a:1; give every node the same \
         complete list"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_different_lists_do_not_found_a_group() {
    let group = Group::new(2, Engine::Raft);
    let mut longer = group.addresses.clone();
    longer.push(free_address());
    // Either node can be the first to notice that the lists of peers differ.
    let found = tokio::select! {
        found = refused(group.builder(0)) => found,
        found = refused(group.builder_at("1", &group.addresses[1], &longer)) => found,
    };
    assert!(found.contains("give every node the same list"), "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_of_other_nodes_and_groups_are_refused() {
    let (group, nodes) = Group::start(2, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    let (own, other) = (&group.addresses[0], &group.addresses[1]);
    let found = refused(group.builder(0)).await;
    assert!(found.contains("in use by a running node"), "{found}");
    shut_down(nodes).await;

    let found = refused(group.builder_at("0", other, &group.addresses)).await;
    assert!(found.contains(&format!("belongs to the node {own}, not to {other}")), "{found}");
    let found = refused(group.builder_at("0", own, &[own.clone(), "b:1".to_owned()])).await;
    assert!(found.contains("which has none of the other peers"), "{found}");
    let found = refused(group.builder(0).engine(Engine::Paxos)).await;
    assert!(found.contains("the group runs on Raft, not on Multi-Paxos"), "{found}");

    let directory = group.directory.path().join("0");
    std::fs::remove_dir_all(directory.join("log")).unwrap();
    let found = refused(group.builder(0)).await;
    assert!(found.contains("the node's votes with it"), "{found}");
    std::fs::remove_file(directory.join("NODE")).unwrap();
    let found = refused(group.builder(0)).await;
    assert!(found.contains("has other files"), "{found}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_refused_by_its_address() {
    let group = Group::new(1, Engine::Raft);
    let _other = std::net::TcpListener::bind(&group.addresses[0]).unwrap();
    let found = within(group.builder(0).start(Words::default())).await.unwrap_err();
    assert!(matches!(&found, StartError::Listen(_)), "{found}");
    assert!(found.to_string().contains(&group.addresses[0]), "{found}");
}

/// The peer never starts, so each `start` waits until it is cancelled. Every second attempt has
/// another directory, and shares only the port with the attempt before it.
#[tokio::test]
async fn a_cancelled_start_leaves_its_directory_and_its_port_to_the_next() {
    let group = Group::new(2, Engine::Raft);
    for attempt in 0..60 {
        let directory = (attempt / 2).to_string();
        let builder = group.builder_at(&directory, &group.addresses[0], &group.addresses);
        let outcome =
            timeout(Duration::from_millis(attempt), builder.start(Words::default())).await;
        assert!(outcome.is_err(), "attempt {attempt}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_dropped_node_leaves_its_port_to_a_node_with_another_directory() {
    let group = Group::new(1, Engine::Raft);
    for attempt in 0..6 {
        let directory = (attempt / 2).to_string();
        let builder = group.builder_at(&directory, &group.addresses[0], &group.addresses);
        drop(within(builder.start(Words::default())).await.unwrap());
    }
}
