//! Tests in which the list of peers names a node twice, or changes between two starts.

use conclave_embed::{Engine, MemberError, StartError};

use crate::fixture::{Group, Words, free_address, get, put, shut_down, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_can_name_members_that_are_newer_than_the_last_save() {
    let (group, mut nodes) = Group::start(1, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    let first = group.addresses[0].clone();
    let second = free_address();
    let peers = [first.clone(), second.clone()];
    let starting =
        tokio::spawn(group.builder_at("second", &second, &peers).start(Words::default()));
    // Retry, because the new node might not be listening yet.
    while let Err(why) = within(nodes[0].add(&second)).await {
        assert!(!matches!(why, MemberError::OtherGroup(_)), "{why}");
    }
    nodes.push(within(starting).await.unwrap().unwrap());

    shut_down(vec![nodes.remove(0)]).await;
    let again = group.builder_at("0", &first, &peers).start(Words::default());
    nodes.push(within(again).await.unwrap());
    assert_eq!(get(&nodes[1], "a").await.as_deref(), Some("1"));
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_addresses_of_one_node_are_refused() {
    let group = Group::new(1, Engine::Raft);
    let own = &group.addresses[0];
    let peers = [own.clone(), own.replace("127.0.0.1", "localhost")];
    let refused = within(group.builder_at("0", own, &peers).start(Words::default())).await;
    let why = refused.unwrap_err();
    assert!(matches!(&why, StartError::SameNode { .. }), "{why}");
}
