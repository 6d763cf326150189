//! Removals that the group cannot complete, because another member is down.

use std::time::Duration;

use conclave_embed::{Engine, Failure, MemberError, Node};

use crate::fixture::{Group, Words, free_address, put, shut_down, until, within};

/// Calls `change`, and retries if the call fails because a node does not answer. This happens
/// during an election, for example.
async fn outcome(change: impl AsyncFn() -> Result<(), MemberError>) -> Result<(), MemberError> {
    within(async {
        loop {
            match change().await {
                Err(MemberError::Request(_) | MemberError::Absent { .. }) => {}
                outcome => return outcome,
            }
        }
    })
    .await
}

/// Calls `add` until the node is a member.
async fn add(member: &Node<Words>, address: &str) {
    within(async {
        while let Err(why) = outcome(async || member.add(address).await).await {
            assert!(matches!(why, MemberError::Incomplete), "{why}");
        }
    })
    .await;
}

/// Starts a new node, and adds it to the group of `member`.
async fn grow(group: &Group, member: &Node<Words>) -> Node<Words> {
    let address = free_address();
    let peers = [member.address().to_owned(), address.clone()];
    let starting = tokio::spawn(group.builder_at("new", &address, &peers).start(Words::default()));
    add(member, &address).await;
    within(starting).await.unwrap().unwrap()
}

fn voters(node: &Node<Words>) -> Vec<String> {
    node.members().into_iter().filter(|member| member.votes).map(|member| member.address).collect()
}

fn leaving(node: &Node<Words>) -> Vec<String> {
    node.members().into_iter().filter(|member| member.leaves).map(|member| member.address).collect()
}

/// A group of three nodes, one of which is down. The group has recorded a request to remove a
/// running node, but still needs that node's vote. The field `leaves` holds that node.
struct Stuck {
    group: Group,
    stays: Node<Words>,
    leaves: Node<Words>,
}

impl Stuck {
    /// Chooses the leader as the node to remove. Requests have a short time limit.
    async fn new(engine: Engine) -> Self {
        let (group, mut nodes) = Group::start(3, engine).await;
        put(&nodes[0], "a", "1").await;
        shut_down(nodes.split_off(2)).await;
        shut_down(nodes).await;
        let mut nodes = Vec::new();
        for nth in 0..2 {
            let builder = group.builder(nth).request_timeout(Duration::from_secs(1));
            nodes.push(within(builder.start(Words::default())).await.unwrap());
        }
        until(|| nodes[0].leader().is_some()).await;
        if nodes[0].leader().as_deref() == Some(nodes[0].address()) {
            nodes.reverse();
        }
        let (leaves, stays) = (nodes.pop().unwrap(), nodes.pop().unwrap());
        let refused = outcome(async || stays.remove(leaves.address()).await).await;
        assert!(matches!(refused, Err(MemberError::Incomplete)), "{refused:?}");
        Self { group, stays, leaves }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_shown_until_its_removal_is_complete() {
    let Stuck { group, stays, leaves } = Stuck::new(Engine::Raft).await;
    assert_eq!(voters(&stays), group.addresses);
    assert_eq!(leaving(&stays), [leaves.address()]);
    until(|| stays.leader().is_some() && stays.members().iter().any(|member| member.leads)).await;
    shut_down(vec![stays, leaves]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_removal_waits_until_the_group_completes_it() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let Stuck { group, stays, leaves } = Stuck::new(engine).await;
        let again = outcome(async || stays.remove(leaves.address()).await).await;
        assert!(matches!(again, Err(MemberError::Incomplete)), "{again:?}");
        let third = group.restart(2).await.unwrap();
        assert!(matches!(within(leaves.failed()).await, Failure::Removed));
        until(|| stays.members().len() == 2).await;
        let refused = outcome(async || stays.add(leaves.address()).await).await.unwrap_err();
        assert!(refused.to_string().contains("can no longer take the removal back"), "{refused}");
        shut_down(vec![stays, leaves, third]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_takes_an_incomplete_removal_back() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let Stuck { group, stays, leaves } = Stuck::new(engine).await;
        add(&stays, leaves.address()).await;
        let third = group.restart(2).await.unwrap();
        put(&third, "a", "2").await;
        assert_eq!(voters(&third), group.addresses);
        assert_eq!(leaving(&third), [""; 0]);
        shut_down(vec![stays, leaves, third]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_lets_the_group_complete_a_removal() {
    let Stuck { group, stays, leaves } = Stuck::new(Engine::Raft).await;
    let new = grow(&group, &stays).await;
    assert!(matches!(within(leaves.failed()).await, Failure::Removed));
    put(&new, "a", "2").await;
    shut_down(vec![stays, leaves, new]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_saved_state_has_the_address_of_a_member_that_leaves() {
    let Stuck { group, stays, leaves } = Stuck::new(Engine::Raft).await;
    let address = leaves.address().to_owned();
    shut_down(vec![stays, leaves]).await;
    let nodes = vec![group.restart(0).await.unwrap(), group.restart(1).await.unwrap()];
    // A save is due after 50 commands.
    for number in 0..120 {
        put(&nodes[0], "a", &number.to_string()).await;
    }
    shut_down(nodes).await;
    let nodes = vec![group.restart(0).await.unwrap(), group.restart(1).await.unwrap()];
    put(&nodes[0], "a", "2").await;
    assert_eq!(leaving(&nodes[0]), [address]);
    shut_down(nodes).await;
}

/// The leader counts a stopped member as active until an election timeout has passed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_just_after_a_failure_does_not_stop_the_group() {
    let (_group, mut nodes) = Group::start(3, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    let leader = nodes[0].leader();
    nodes.sort_by_key(|node| Some(node.address()) != leader.as_deref());
    shut_down(nodes.split_off(2)).await;
    let (member, address) = (nodes[0].clone(), nodes[1].address().to_owned());
    let removing = tokio::spawn(async move {
        while let Err(MemberError::Request(_)) = member.remove(&address).await {}
    });
    until(|| leaving(&nodes[0]).len() == 1).await;
    for number in 0..20 {
        put(&nodes[0], "a", &number.to_string()).await;
    }
    removing.abort();
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_down_knows_the_newest_members_when_it_changes_them() {
    let (group, mut nodes) = Group::start(3, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    shut_down(nodes.split_off(2)).await;
    let new = grow(&group, &nodes[0]).await;
    let address = new.address().to_owned();
    shut_down(vec![new]).await;
    shut_down(nodes).await;

    let alone = group.builder(2).request_timeout(Duration::from_millis(200));
    let alone = within(alone.start(Words::default())).await.unwrap();
    let refused = within(alone.remove(&address)).await;
    assert!(matches!(refused, Err(MemberError::Request(_))), "{refused:?}");
    shut_down(vec![alone]).await;
}
