//! Tests state machines that are not deterministic.

use std::collections::HashSet;

use conclave_embed::{Engine, Machine, RequestError, digest_of};
use serde::{Deserialize, Serialize};

use crate::fixture::{Group, free_address, propose, shut_down, start_each, within};

#[derive(Clone, Serialize, Deserialize)]
struct Lottery {
    order: Vec<u64>,
    /// Stands for a difference between the nodes' programs.
    #[serde(skip)]
    sorts: bool,
}

impl Machine for Lottery {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, tickets: u64) {
        self.order = (0..tickets).collect::<HashSet<_>>().into_iter().collect();
        if self.sorts {
            self.order.sort_unstable();
        }
    }

    fn state_digest(&self) -> Option<u64> {
        digest_of(&self.order)
    }
}

#[tokio::test]
async fn all_nodes_stop_if_apply_iterates_over_a_hash_set() {
    let (group, state) = (Group::new(3, Engine::Raft), Lottery { order: Vec::new(), sorts: false });
    let nodes = start_each((0..3).map(|nth| (group.builder(nth), state.clone()))).await;
    propose(&nodes[0], 100).await;
    for node in &nodes {
        let why = within(node.failed()).await.to_string();
        assert!(why.contains("differs from 127.0.0.1") && why.contains("deterministic"), "{why}");
        assert!(matches!(node.read(|_| ()).await, Err(RequestError::Stopped(_))));
        assert_eq!(node.read_local(|state| state.order.len()).unwrap(), 100);
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn in_a_busy_group_only_the_node_that_differs_stops() {
    let group = Group::new(3, Engine::Paxos);
    // A snapshot would reset `sorts`.
    let builder = |nth| group.builder(nth).checkpoint(|policy| policy.entries = 1 << 30);
    let state = |nth| Lottery { order: Vec::new(), sorts: nth < 2 };
    let nodes = start_each((0..3).map(|nth| (builder(nth), state(nth)))).await;
    tokio::select! {
        why = within(nodes[2].failed()) => assert!(why.to_string().contains("differs"), "{why}"),
        () = async { loop { propose(&nodes[0], 20).await } } => {}
    }
    for node in &nodes[..2] {
        propose(node, 20).await;
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn non_voters_that_differ_stop_and_do_not_outvote_the_voter() {
    let group = Group::new(1, Engine::Raft);
    let state = |sorts| Lottery { order: Vec::new(), sorts };
    let mut nodes = start_each([(group.builder(0), state(true))].into_iter()).await;
    for name in ["a", "b"] {
        let peers = [free_address(), group.addresses[0].clone()];
        let joining =
            start_each([(group.builder_at(name, &peers[0], &peers), state(false))].into_iter());
        let adding = testbed::retry("add", async || nodes[0].add_non_voter(&peers[0]).await);
        let (joined, ()) = tokio::join!(joining, adding);
        nodes.extend(joined);
    }
    propose(&nodes[0], 100).await;
    for node in &nodes[1..] {
        let why = within(node.failed()).await.to_string();
        assert!(why.contains(&format!("differs from {} at", group.addresses[0])), "{why}");
        assert_eq!(why.matches(" at slot").count(), 1, "{why}");
    }
    propose(&nodes[0], 20).await;
    shut_down(nodes).await;
}
