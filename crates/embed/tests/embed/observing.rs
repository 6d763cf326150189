//! Tests how a program follows the leader, the members and the state.

use std::time::{Duration, Instant};

use conclave_embed::{Engine, Leader, Node, Progress, RequestError};

use crate::fixture::{Command, Group, Words, get, put, shut_down, within};

fn command(meaning: &str) -> Command {
    Command::Put("owner".to_owned(), meaning.to_owned())
}

/// Waits until one of the nodes has committed a command as the leader.
async fn leader(nodes: &[Node<Words>]) -> (usize, Leader) {
    let mut tasks = tokio::task::JoinSet::new();
    for (nth, node) in nodes.iter().cloned().enumerate() {
        tasks.spawn(async move {
            let mut leaders = node.leaders();
            loop {
                if let Some(leader) = leaders.changed().await.unwrap()
                    && leader.is_local
                    && node.propose_as_leader(leader.term, command("leader")).await.is_ok()
                {
                    return (nth, leader);
                }
            }
        });
    }
    within(tasks.join_next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn the_term_of_a_former_leader_is_lower_and_commits_nothing() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (group, mut nodes) = Group::start(3, engine).await;
        let (nth, old) = leader(&nodes).await;
        let mut leaders = nodes[nth].leaders();
        nodes.remove(nth).shutdown().await;
        assert!(matches!(leaders.changed().await, Err(RequestError::Stopped(_))));
        let (_, new) = leader(&nodes).await;
        assert!(new.term > old.term && new.term.to_string() > old.term.to_string());
        nodes.push(group.restart(nth).await.unwrap());
        for node in &nodes {
            let outcome = node.propose_as_leader(old.term, command("former")).await;
            assert!(matches!(outcome, Err(RequestError::NotLeader)), "{outcome:?}");
            assert_eq!(get(node, "owner").await.unwrap(), "leader");
        }
        let last = nodes.remove(2);
        let mut leaders = last.leaders();
        assert!(within(leaders.changed()).await.unwrap().unwrap().term >= new.term);
        shut_down(nodes).await;
        while within(leaders.changed()).await.unwrap().is_some() {}
        last.shutdown().await;
    }
}

async fn until_progress(node: &Node<Words>, is_wanted: impl Fn(&[Progress]) -> bool) {
    within(async {
        while !is_wanted(&node.progress().await.unwrap()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn each_node_shows_which_member_lags_and_is_silent() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (_group, mut nodes) = Group::start(3, engine).await;
        let (nth, first) = leader(&nodes).await;
        let is_current = |of: &Progress| of.lag_entries == Some(0) && of.last_contact.is_some();
        for node in &nodes {
            until_progress(node, |all| all.len() == 3 && all.iter().all(is_current)).await;
        }
        let down = (nth + 1) % 3;
        nodes.remove(down).shutdown().await;
        let stopped = Instant::now();
        for _ in 0..3 {
            put(&nodes[0], "a", "1").await;
        }
        let silence = stopped.elapsed();
        for node in &nodes {
            until_progress(node, |all| {
                all[down].last_contact > Some(silence) && is_current(&all[nth])
            })
            .await;
            let lag = node.progress().await.unwrap()[down].lag_entries;
            // On a busy machine, the leader can change. The next one does not know the lag.
            assert!(lag >= Some(3) || leader(&nodes).await.1 != first, "{lag:?}");
        }
        nodes.remove(1).shutdown().await;
        until_progress(&nodes[0], |all| all.iter().all(|of| of.lag_entries.is_none())).await;
        shut_down(nodes).await;
    }
}

#[tokio::test]
async fn a_wait_ends_with_a_command_or_the_shutdown() {
    let (_group, nodes) = Group::start(2, Engine::Raft).await;
    let wait = |word: &'static str| {
        let node = nodes[1].clone();
        tokio::spawn(async move { node.wait_until(|words| words.0.get(word).cloned()).await })
    };
    let [awaited, endless] = ["b", "c"].map(wait);
    put(&nodes[0], "a", "1").await;
    put(&nodes[0], "b", "2").await;
    assert_eq!(within(awaited).await.unwrap().unwrap(), "2");
    assert_eq!(within(wait("a")).await.unwrap().unwrap(), "1");
    shut_down(nodes).await;
    assert!(matches!(within(endless).await.unwrap(), Err(RequestError::Stopped(_))));
}
