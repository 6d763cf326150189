//! Tests the outcomes of commands and reads.

use std::time::Duration;

use conclave_embed::{Engine, Failure, RequestError};

use crate::fixture::{Command, Group, PATIENCE, Words, get, put, shut_down, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_without_a_quorum_refuses_requests_without_an_effect() {
    let group = Group::new(3, Engine::Raft);
    let start = |nth| {
        let builder = group.builder(nth).request_timeout(Duration::from_millis(800));
        tokio::spawn(builder.start(Words::default()))
    };
    let starting = [0, 1, 2].map(start);
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(within(node).await.unwrap().unwrap());
    }
    while nodes[0].propose(Command::Put("a".to_owned(), "1".to_owned())).await.is_err() {}
    shut_down(nodes.split_off(1)).await;
    // If the remaining node was the leader, it can still accept a command before it notices that it
    // is alone. The outcome of such a command is unknown.
    let refused = async {
        loop {
            match nodes[0].propose(Command::Put("a".to_owned(), "2".to_owned())).await {
                Err(RequestError::Unknown) => {}
                outcome => return outcome,
            }
        }
    };
    assert!(matches!(within(refused).await, Err(RequestError::Unavailable)));
    assert!(matches!(nodes[0].read(|_| ()).await, Err(RequestError::Unavailable)));
    assert!(nodes[0].read_local(|words| words.0.contains_key("a")).unwrap());
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_commands_are_refused_before_they_reach_the_log() {
    let (_group, nodes) = Group::start(1, Engine::Raft).await;
    let huge = Command::Put("huge".to_owned(), "x".repeat(5 << 20));
    let refused = nodes[0].propose(huge).await.unwrap_err();
    assert!(matches!(refused, RequestError::TooLarge { bytes_max: 4_194_304, .. }), "{refused}");
    let refused = nodes[0].propose(Command::Broken(7)).await.unwrap_err();
    assert!(matches!(refused, RequestError::Command(_)), "{refused}");
    assert_eq!(put(&nodes[0], "a", "1").await, None);
    assert_eq!(put(&nodes[0], "a", "2").await.as_deref(), Some("1"));
    assert_eq!(get(&nodes[0], "a").await.as_deref(), Some("2"));
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_of_the_machine_stops_the_node_with_a_reason() {
    let (_group, nodes) = Group::start(1, Engine::Raft).await;
    let outcome = within(nodes[0].propose(Command::Panic)).await;
    assert!(matches!(outcome, Err(RequestError::Unknown)));
    let why = tokio::time::timeout(PATIENCE, nodes[0].failed()).await.unwrap();
    assert!(matches!(&why, Failure::Machine(_)), "{why}");
    let refused = nodes[0].read(|_| ()).await.unwrap_err().to_string();
    assert!(
        refused.contains("panicked") && refused.contains("a command of this test"),
        "{refused}"
    );
    assert!(nodes[0].read_local(|_| ()).is_err(), "the state can be incomplete");
    shut_down(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_node_refuses_requests() {
    let (_group, nodes) = Group::start(1, Engine::Raft).await;
    let clone = nodes[0].clone();
    shut_down(nodes).await;
    let refused = clone.propose(Command::Panic).await;
    assert!(matches!(refused, Err(RequestError::Stopped(Failure::Shutdown))));
    assert!(clone.members().is_empty() && clone.leader().is_none());
}
