//! Tests `propose_once` and the metrics, in the testbed.

use std::{collections::BTreeSet, time::Duration};

use conclave_embed::{Engine, Machine, Node, RequestError, State};
use testbed::{cut, heal};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::fixture::{
    Command, Group, Tickets, Words, leader_of, shut_down, start_simulated, until, within,
};

const SECOND: Duration = Duration::from_secs(1);

async fn start<M: Machine + Default>(group: &Group, nodes: &[usize]) -> Vec<Node<M>> {
    let builder = |nth| group.builder(nth).request_timeout(2 * SECOND);
    start_simulated(nodes.iter().map(|nth| (*nth, builder(*nth), M::default()))).await
}

/// The node can still send, but hears nothing.
fn deafen(nth: usize) {
    for other in (0..3).filter(|other| *other != nth) {
        cut(&other.to_string(), &nth.to_string());
    }
}

/// Lets a follower propose a command, whose outcome it learns only from a snapshot. Meanwhile, the
/// leader applies 200 other commands.
pub(crate) async fn propose_across_a_snapshot<S: State>(
    nodes: &[Node<S>],
    command: S::Command,
    other: impl Fn() -> S::Command,
) -> Result<S::Reply, RequestError> {
    let leader = leader_of(nodes).await;
    let deaf = (leader + 1) % 3;
    nodes[deaf].read(|_| ()).await.unwrap();
    let applied = nodes[leader].metrics().applied_slot;
    deafen(deaf);
    let others = async {
        until(|| nodes[leader].metrics().applied_slot > applied).await;
        for _ in 0..200 {
            nodes[leader].propose_once(other()).await.map(drop).unwrap();
        }
        sleep(15 * SECOND).await;
        heal();
    };
    let (outcome, ()) = tokio::join!(nodes[deaf].propose_once(command), others);
    let metrics = nodes[deaf].metrics();
    assert!(metrics.snapshots_installed > 0 && metrics.commands_repeated > 0, "{metrics:?}");
    outcome
}

#[testbed::test]
async fn a_snapshot_brings_the_reply_and_prevents_a_second_effect() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let nodes = start::<Tickets>(&group, &[0, 1, 2]).await;
        assert_eq!(propose_across_a_snapshot(&nodes, (), || ()).await.unwrap(), 1);
        for node in &nodes {
            assert_eq!(node.read(|tickets| tickets.sold).await.unwrap(), 201);
        }
        shut_down(nodes).await;
    }
}

#[testbed::test]
async fn without_a_format_the_reply_is_lost_but_the_command_has_one_effect() {
    let group = Group::new(3, Engine::Raft);
    let nodes = start::<Words>(&group, &[0, 1, 2]).await;
    let put = |meaning: &str| Command::Put("a".to_owned(), meaning.to_owned());
    let outcome = propose_across_a_snapshot(&nodes, put("first"), || put("later")).await;
    assert!(matches!(outcome, Err(RequestError::ReplyLost)), "{outcome:?}");
    assert_eq!(nodes[0].read(|words| words.0["a"].clone()).await.unwrap(), "later");
    shut_down(nodes).await;
}

/// Node 0 has more callers than lanes. The other nodes restart in turn, and each node is deaf for a
/// while, so that leaders change and snapshots travel.
#[testbed::test]
async fn each_call_gets_its_own_ticket_through_restarts_and_partitions() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let group = Group::new(3, engine);
        let mut nodes = start::<Tickets>(&group, &[0, 1, 2]).await;
        let mut callers = JoinSet::new();
        for round in 0..6 {
            nodes[0].read(|_| ()).await.unwrap();
            deafen(round % 3);
            for _ in 0..150 {
                let node = nodes[0].clone();
                callers.spawn(async move { node.propose_once(()).await.unwrap() });
            }
            sleep(3 * SECOND).await;
            let nth = 1 + round % 2;
            drop(nodes.remove(nth));
            nodes.insert(nth, start(&group, &[nth]).await.remove(0));
            heal();
            within(async { while nodes[0].read(|_| ()).await.is_err() {} }).await;
        }
        let tickets: BTreeSet<u64> = within(callers.join_all()).await.into_iter().collect();
        assert_eq!(tickets, (1..=900).collect());
        assert!(nodes[0].metrics().commands_repeated > 0);
        shut_down(nodes).await;
        let nodes = start::<Tickets>(&group, &[0, 1, 2]).await;
        assert_eq!(nodes[0].propose_once(()).await.unwrap(), 901);
        shut_down(nodes).await;
        assert_eq!(group.builder(0).rescue(Tickets::default()).await.unwrap().state.sold, 901);
    }
}

#[testbed::test]
async fn a_call_waits_for_a_quorum_and_ends_with_its_node() {
    let group = Group::new(3, Engine::Raft);
    let nodes = start::<Tickets>(&group, &[0, 1, 2]).await;
    let leader = leader_of(&nodes).await;
    deafen(leader);
    let mut call = Box::pin(nodes[leader].propose_once(()));
    assert!(timeout(20 * SECOND, &mut call).await.is_err());
    let (outcome, ()) = tokio::join!(call, nodes[leader].shutdown());
    assert!(matches!(outcome, Err(RequestError::Unknown)), "{outcome:?}");
    assert!(matches!(nodes[leader].propose_once(()).await, Err(RequestError::Stopped(_))));
    shut_down(nodes).await;
}

#[testbed::test]
async fn the_metrics_count_what_the_node_has_done() {
    let group = Group::new(1, Engine::Raft);
    let nodes = start::<Words>(&group, &[0]).await;
    let node = &nodes[0];
    for word in 0..60 {
        node.propose(Command::Put(word.to_string(), String::new())).await.unwrap();
    }
    node.propose_once(Command::Broken(0)).await.unwrap_err();
    node.read(|_| ()).await.unwrap();
    until(|| node.metrics().saves == 1).await;
    let metrics = node.metrics();
    assert!(metrics.is_running && metrics.has_leader && metrics.is_leader);
    assert_eq!([metrics.members, metrics.voters, metrics.reads_succeeded], [1, 1, 1]);
    assert_eq!([metrics.commands_succeeded, metrics.commands_failed], [60, 1]);
    assert_eq!([metrics.applied_slot, metrics.committed_slot], [61, 61]);
    assert!(metrics.log_syncs >= 60 && metrics.log_written_bytes > 0);
    let text = metrics.to_string();
    let name = "conclave_embed_commands_succeeded_total";
    assert!(text.contains(&format!("\n# TYPE {name} counter\n{name} 60\n")), "{text}");
    assert!(text.contains("\nconclave_embed_is_leader 1\n"), "{text}");
    node.shutdown().await;
    assert_eq!((node.metrics().is_running, node.metrics().commands_succeeded), (false, 60));
}
