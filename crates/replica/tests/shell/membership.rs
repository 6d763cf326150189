//! Tests that members can be added and removed while the group serves requests.

use std::time::Duration;

use conclave_consensus::{ChangeError, Membership, MembershipChange, NodeId, ReplicaId};
use conclave_replica::{Fatal, Handle, ProposeError, ReconfigureError};
use conclave_transport::MemoryNetwork;

use crate::fixture::{GROUP, Node, add, start_one, within};

fn three(network: &MemoryNetwork) -> Vec<Node> {
    let members = Membership::of_voters((1..=3).map(|n| (ReplicaId(n), NodeId(n))));
    (1..=3).map(|n| start_one(network, n, ReplicaId(n), &members, &|_| {}, None)).collect()
}

async fn serving(nodes: &[Node]) -> usize {
    within(async {
        loop {
            let serves = |node: &Node| node.handle.role(GROUP).unwrap().borrow().serving;
            if let Some(place) = nodes.iter().position(serves) {
                return place;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
}

async fn until(handle: &Handle, holds: impl FnMut(&Membership) -> bool) -> Membership {
    let mut membership = handle.membership(GROUP).unwrap();
    within(membership.wait_for(holds)).await.unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_is_added_catches_up_is_promoted_and_serves() {
    let network = MemoryNetwork::new();
    let nodes = three(&network);
    let leader = serving(&nodes).await;
    assert_eq!(add(&nodes[0].handle, 5).await, Ok(5));
    let handle = &nodes[leader].handle;
    within(handle.reconfigure(GROUP, vec![MembershipChange::AddLearner(NodeId(4))])).await.unwrap();
    let config = handle.membership(GROUP).unwrap().borrow().clone();
    let replica = *config.learners.first().unwrap();
    assert_eq!(
        config.nodes[&replica],
        NodeId(4),
        "the learner is known once the change is answered"
    );

    // The new replica knows no members yet, but it answers every replica that sends it a message.
    let fourth = start_one(&network, 4, replica, &Membership::default(), &|_| {}, None);
    until(&fourth.handle, |config| config.learners.contains(&replica)).await;
    assert_eq!(add(&fourth.handle, 2).await, Ok(7));
    within(fourth.handle.read_barrier(GROUP)).await.unwrap();

    within(async {
        // The leader refuses the promotion until it knows that the learner has caught up.
        while let Err(why) =
            handle.reconfigure(GROUP, vec![MembershipChange::Promote(replica)]).await
        {
            assert!(
                matches!(why, ReconfigureError::LearnerNotReady | ReconfigureError::InProgress),
                "{why}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    until(&fourth.handle, |config| config.voters.contains(&replica) && !config.is_joint()).await;
    assert_eq!(add(&fourth.handle, 1).await, Ok(8));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_accepts_changes_and_refusals_have_a_reason() {
    let network = MemoryNetwork::new();
    let nodes = three(&network);
    let leader = serving(&nodes).await;
    let follower = &nodes[(leader + 1) % 3].handle;
    let mut role = follower.role(GROUP).unwrap();
    within(role.wait_for(|role| role.leader.is_some())).await.unwrap();
    let remove = |id| vec![MembershipChange::Remove(ReplicaId(id))];
    assert_eq!(
        within(follower.reconfigure(GROUP, remove(1))).await,
        Err(ReconfigureError::NotLeader { leader: Some(NodeId(leader as u64 + 1)) })
    );
    assert_eq!(
        within(nodes[leader].handle.reconfigure(GROUP, remove(9))).await,
        Err(ReconfigureError::Change(ChangeError::UnknownReplica(ReplicaId(9))))
    );
    assert_eq!(
        within(follower.reconfigure(conclave_consensus::GroupId(9), remove(1))).await,
        Err(ReconfigureError::NoGroup)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_follower_halts_and_reports_the_reason() {
    let network = MemoryNetwork::new();
    let nodes = three(&network);
    let leader = serving(&nodes).await;
    let gone = (leader + 1) % 3;
    let replica = ReplicaId(gone as u64 + 1);
    within(nodes[leader].handle.reconfigure(GROUP, vec![MembershipChange::Remove(replica)]))
        .await
        .unwrap();
    let why = within(nodes[gone].handle.failed()).await;
    assert!(matches!(why, Fatal::Removed { group: GROUP }), "{why}");
    assert_eq!(why.to_string(), "this member was removed from the cluster");
    assert_eq!(add(&nodes[gone].handle, 1).await, Err(ProposeError::Stopped));
    assert!(nodes[gone].handle.membership(GROUP).unwrap().borrow().has_removed(replica));
    assert_eq!(add(&nodes[leader].handle, 1).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_removes_itself_answers_first() {
    let network = MemoryNetwork::new();
    let nodes = three(&network);
    let leader = serving(&nodes).await;
    let replica = ReplicaId(leader as u64 + 1);
    let removed = nodes[leader].handle.reconfigure(GROUP, vec![MembershipChange::Remove(replica)]);
    assert_eq!(within(removed).await, Ok(()));
    let why = within(nodes[leader].handle.failed()).await;
    assert!(matches!(why, Fatal::Removed { .. }), "{why}");
    let others: Vec<&Node> =
        (0..3).filter(|place| *place != leader).map(|place| &nodes[place]).collect();
    let config = until(&others[0].handle, |config| config.has_removed(replica)).await;
    assert_eq!(config.voters.len(), 2);
    within(async {
        // A proposal to the old leader may never get an answer. So propose again after a timeout.
        while tokio::time::timeout(
            Duration::from_secs(2),
            others[0].handle.propose(GROUP, "1".into()),
        )
        .await
        .is_err()
        {}
    })
    .await;
}

#[test]
fn the_refusal_of_a_small_id_names_the_minimum() {
    let members = Membership::of_voters((1..=3).map(|n| (ReplicaId(n), NodeId(n))));
    let why = members.with_learner(ReplicaId(4), NodeId(4)).unwrap_err().to_string();
    assert!(why.contains("at least 2^63") && why.contains("AddLearner"), "{why}");
    assert_eq!(ReplicaId::ASSIGNED_MIN, ReplicaId(1 << 63));
}
