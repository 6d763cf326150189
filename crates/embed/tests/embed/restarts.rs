//! Tests restarts, failures, snapshots and the size of the log.

use std::path::Path;

use conclave_embed::{Engine, Node};

use crate::fixture::{Group, Words, get, put, shut_down, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commands_survive_restarts_with_both_engines() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (group, nodes) = Group::start(3, engine).await;
        put(&nodes[0], "quorum", "two").await;
        put(&nodes[1], "quorum", "two of three").await;
        assert_eq!(get(&nodes[2], "quorum").await.as_deref(), Some("two of three"));
        shut_down(nodes).await;
        let nodes = group.start_all().await;
        assert_eq!(get(&nodes[0], "quorum").await.as_deref(), Some("two of three"));
        shut_down(nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_continues_without_a_killed_node_and_takes_it_back() {
    let (group, mut nodes) = Group::start(3, Engine::Raft).await;
    put(&nodes[0], "a", "1").await;
    let leader = nodes[0].leader().unwrap();
    let killed = group.addresses.iter().position(|address| *address == leader).unwrap();
    // Dropping a node stops it like a crash.
    drop(nodes.remove(killed));
    put(&nodes[0], "a", "2").await;
    nodes.push(group.restart(killed).await.unwrap());
    assert_eq!(get(&nodes[2], "a").await.as_deref(), Some("2"));
    put(&nodes[2], "a", "3").await;
    assert_eq!(get(&nodes[0], "a").await.as_deref(), Some("3"));
    shut_down(nodes).await;
}

async fn write_many(node: &Node<Words>, from: usize, count: usize) {
    for nth in from..from + count {
        put(node, &format!("word {}", nth % 100), &nth.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_node_gets_a_snapshot() {
    for engine in [Engine::Raft, Engine::Paxos] {
        let (group, mut nodes) = Group::start(3, engine).await;
        shut_down(nodes.split_off(2)).await;
        // The node that is down misses 300 entries, but the other nodes keep at most 10 entries for
        // it. So this node needs a snapshot.
        write_many(&nodes[0], 0, 300).await;
        nodes.push(group.restart(2).await.unwrap());
        assert_eq!(get(&nodes[2], "word 99").await.as_deref(), Some("299"));
        let expected = nodes[0].read_local(Words::clone).unwrap();
        assert_eq!(nodes[2].read_local(Words::clone).unwrap(), expected);
        put(&nodes[2], "later", "1").await;
        shut_down(nodes.split_off(2)).await;
        nodes.push(group.restart(2).await.unwrap());
        assert_eq!(get(&nodes[2], "later").await.as_deref(), Some("1"));
        shut_down(nodes).await;
    }
}

fn size_bytes(directory: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_bytes(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    std::fs::read_dir(directory).map_or(0, |all| all.flatten().map(size).sum())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stays_small_while_commands_arrive() {
    let (group, nodes) = Group::start(1, Engine::Raft).await;
    let meaning = "x".repeat(1 << 20);
    for nth in 0..300 {
        put(&nodes[0], &format!("word {}", nth % 2), &meaning).await;
    }
    // The test has written 300 MiB. The commands since the last save take less than 24 MiB. The log
    // keeps these commands, plus a few files of 16 MiB each.
    let directory = group.directory.path().join("0");
    until(|| (1..=128 << 20).contains(&size_bytes(&directory.join("log")))).await;
    // Each save takes 2 MiB, and the engine merges them when it has 16.
    until(|| (1..34 << 20).contains(&size_bytes(&directory.join("state")))).await;
    shut_down(nodes).await;
}
