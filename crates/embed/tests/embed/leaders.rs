//! Tests the work that only the leader does, and the hand-over of the leadership.

use std::time::Duration;

use conclave_embed::{Engine, MemberError, Node, RequestError};
use testbed::{Speed, Work, heal, set_speed};
use tokio::time::{Instant, sleep, timeout};

use crate::fixture::{Group, Tickets, leader_of, shut_down, start_simulated};

const SEATS: u64 = 20;
const SECOND: Duration = Duration::from_secs(1);

/// The loop of `OPERATIONS.md`.
async fn sell(node: &Node<Tickets>) -> Result<(), RequestError> {
    let work = |tickets: &Tickets| (tickets.sold < SEATS).then_some(());
    let mut leaders = node.leaders();
    let mut term = None;
    loop {
        tokio::select! {
            leader = leaders.changed() => {
                term = leader?.filter(|new| new.is_local).map(|new| new.term);
            }
            command = node.wait_until(work), if term.is_some() => {
                let Some(own) = term else { continue };
                command?;
                match node.propose_as_leader(own, ()).await {
                    Ok(_) => {}
                    Err(RequestError::NotLeader | RequestError::Unknown) => {
                        sleep(Duration::from_millis(100)).await;
                    }
                    Err(why) => return Err(why),
                }
            }
        }
    }
}

/// Runs a group for 45 s, in which each node runs the loop. Returns the sold tickets.
async fn sold_after_a_run(group: &Group, request_timeout: Duration) -> u64 {
    let builder = |nth| group.builder(nth).request_timeout(request_timeout);
    let nodes = start_simulated((0..3).map(|nth| {
        // Without a save, a restarted node has to apply all commands again.
        let never = |policy: &mut conclave_embed::CheckpointPolicy| policy.entries = 1 << 30;
        (nth, builder(nth).checkpoint(never), Tickets::default())
    }))
    .await;
    let selling = async { tokio::try_join!(sell(&nodes[0]), sell(&nodes[1]), sell(&nodes[2])) };
    let ended = timeout(45 * SECOND, selling).await;
    assert!(ended.is_err(), "{ended:?}");
    heal();
    sleep(5 * SECOND).await;
    let sold = nodes[0].read(|tickets| tickets.sold).await.unwrap();
    shut_down(nodes).await;
    sold
}

fn slow_down_applying(delay: Duration) {
    for machine in ["0", "1", "2"] {
        set_speed(machine, Work::Apply, Speed::delay(delay));
    }
}

#[testbed::test]
async fn a_new_leader_works_only_after_it_has_applied_the_log() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        assert_eq!(sold_after_a_run(&group, 10 * SECOND).await, SEATS);
        slow_down_applying(2 * SECOND);
        assert_eq!(sold_after_a_run(&group, 10 * SECOND).await, SEATS);
    }
}

#[testbed::test]
async fn a_slow_leader_does_not_work_on_a_state_that_lacks_its_last_command() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        slow_down_applying(SECOND);
        assert_eq!(sold_after_a_run(&group, SECOND / 4).await, SEATS);
    }
}

async fn start(group: &Group) -> Vec<Node<Tickets>> {
    let all = 0..group.addresses.len();
    start_simulated(all.map(|nth| (nth, group.builder(nth), Tickets::default()))).await
}

#[testbed::test]
async fn a_leader_hands_over_to_a_running_member() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let mut nodes = start(&group).await;
        let old = leader_of(&nodes).await;
        let follower = (old + 1) % 3;
        nodes[follower].propose(()).await.unwrap();
        nodes[follower].hand_over().await.unwrap();
        assert_eq!(leader_of(&nodes).await, old);

        nodes.remove(follower).shutdown().await;
        let old = leader_of(&nodes).await;
        nodes[old].hand_over().await.unwrap();
        assert_eq!(nodes[old].leader().unwrap(), nodes[1 - old].address());
        assert_eq!(nodes[old].propose(()).await.unwrap(), 2);
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_sole_member_has_no_successor_and_stops_at_once() {
    let group = Group::new(1, Engine::Raft);
    let nodes = start(&group).await;
    leader_of(&nodes).await;
    let began = Instant::now();
    assert!(matches!(nodes[0].hand_over().await, Err(MemberError::NoSuccessor)));
    shut_down(nodes).await;
    assert!(began.elapsed() < SECOND / 10);
}

#[testbed::test]
async fn the_group_has_its_next_leader_when_the_shutdown_returns() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let mut nodes = start(&group).await;
        nodes[0].propose(()).await.unwrap();
        let old = nodes.remove(leader_of(&nodes).await);
        let began = Instant::now();
        old.shutdown().await;
        assert!(nodes.iter().any(|node| node.leader().as_deref() == Some(node.address())));
        // The election timeout is 500 ms.
        assert!(began.elapsed() < SECOND / 5, "{:?}", began.elapsed());
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn a_cancelled_shutdown_still_stops_the_node() {
    let group = Group::new(2, Engine::Raft);
    let nodes = start(&group).await;
    nodes[0].propose(()).await.unwrap();
    let leader = leader_of(&nodes).await;
    testbed::cut(&leader.to_string(), &(1 - leader).to_string());
    assert!(timeout(SECOND / 10, nodes[leader].shutdown()).await.is_err());
    assert!(!nodes[leader].metrics().is_running);
    shut_down(start_simulated([(leader, group.builder(leader), Tickets::default())]).await).await;
    shut_down(nodes).await;
}
