//! Adds, removes and replaces members.

use std::time::Duration;

use conclave_embed::{Engine, Failure, MemberError, Node};

use crate::fixture::{Group, Words, free_address, get, put, shut_down, until, within};

/// Whether the same call can succeed later.
fn can_repeat(why: &MemberError) -> bool {
    matches!(why, MemberError::Absent { .. } | MemberError::Incomplete | MemberError::Request(_))
}

fn voters(node: &Node<Words>) -> Vec<String> {
    node.members().into_iter().filter(|member| member.votes).map(|member| member.address).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_grows_and_shrinks_with_both_engines() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (group, mut nodes) = Group::start(1, engine).await;
        put(&nodes[0], "a", "1").await;
        let mut addresses = group.addresses.clone();
        for nth in 1..3 {
            let address = free_address();
            let peers = [group.addresses[0].clone(), address.clone()];
            let builder = group.builder_at(&nth.to_string(), &address, &peers);
            let starting = tokio::spawn(builder.start(Words::default()));
            // Perhaps the new node does not listen yet.
            while let Err(why) = within(nodes[0].add(&address)).await {
                assert!(can_repeat(&why), "{why}");
            }
            nodes.push(within(starting).await.unwrap().unwrap());
            addresses.push(address);
        }
        addresses.sort();
        until(|| nodes.iter().all(|node| voters(node) == addresses)).await;
        assert_eq!(get(&nodes[2], "a").await.as_deref(), Some("1"));

        let first = nodes.remove(0);
        within(nodes[0].remove(first.address())).await.unwrap();
        assert!(matches!(within(first.failed()).await, Failure::Removed));
        put(&nodes[1], "a", "2").await;
        assert_eq!(get(&nodes[0], "a").await.as_deref(), Some("2"));
        addresses.retain(|address| address != first.address());
        until(|| voters(&nodes[0]) == addresses).await;
        nodes.push(first);
        shut_down(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_directory_waits_until_it_is_added_again() {
    let (group, mut nodes) = Group::start(3, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    // This node has the lowest address, so it has created the group.
    let founder = nodes.remove(0);
    assert_eq!(founder.address(), group.addresses[0]);
    shut_down(vec![founder]).await;
    std::fs::remove_dir_all(group.directory.path().join("0")).unwrap();

    let refused = group.builder(0).start_timeout(Duration::from_millis(300));
    let refused = within(refused.start(Words::default())).await.unwrap_err().to_string();
    assert!(refused.contains("does not know the data directory"), "{refused}");

    let starting = tokio::spawn(group.builder(0).start(Words::default()));
    while let Err(why) = within(nodes[1].add(&group.addresses[0])).await {
        assert!(can_repeat(&why), "{why}");
    }
    nodes.push(within(starting).await.unwrap().unwrap());
    assert_eq!(get(&nodes[2], "a").await.as_deref(), Some("1"));
    until(|| voters(&nodes[0]) == group.addresses).await;
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_down_learns_that_it_was_removed() {
    let (group, mut nodes) = Group::start(3, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    shut_down(nodes.split_off(2)).await;
    within(nodes[0].remove(&group.addresses[2])).await.unwrap();
    // A member hears of its removal only from the leader that removed it. Restart the nodes to get
    // a new leader, so that the removed member has to ask the other members.
    shut_down(nodes).await;
    let mut nodes = vec![group.restart(0).await.unwrap(), group.restart(1).await.unwrap()];
    assert_eq!(get(&nodes[0], "a").await.as_deref(), Some("1"));
    let removed = group.restart(2).await.unwrap();
    assert!(matches!(within(removed.failed()).await, Failure::Removed));
    nodes.push(removed);
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_changes_are_refused_with_the_reason() {
    let (group, nodes) = Group::start(1, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    let own = &group.addresses[0];
    assert!(matches!(nodes[0].remove(own).await, Err(MemberError::OnlyMember(_))));
    assert!(matches!(nodes[0].remove("a:1").await, Err(MemberError::NotMember { .. })));
    let absent = nodes[0].add(&free_address()).await;
    assert!(matches!(absent, Err(MemberError::Absent { .. })));
    let (other, others) = Group::start(1, Engine::Raft).await;
    let refused = nodes[0].add(&other.addresses[0]).await;
    assert!(matches!(refused, Err(MemberError::OtherGroup(_))));
    within(nodes[0].add(own)).await.unwrap();
    shut_down(nodes).await;
    shut_down(others).await;
}
