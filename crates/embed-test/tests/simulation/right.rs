//! A program without mistakes passes.

use std::time::Duration;

use conclave_embed::{Engine, Machine, Node, RequestError};
use conclave_embed_test::Simulation;
use serde::{Deserialize, Serialize};

use crate::bank::{simulation, with_propose_once, with_remote_clients};

#[test]
fn a_right_program_passes_on_both_engines() {
    for engine in [Engine::Raft, Engine::Paxos] {
        simulation(None).configure(move |node| node.engine(engine)).seeds(1..2).run();
    }
}

fn passes_many_seeds(engine: Engine) {
    for (nodes, seeds) in [(3, 100..120), (5, 200..204)] {
        simulation(None).configure(move |node| node.engine(engine)).nodes(nodes).seeds(seeds).run();
    }
}

#[test]
#[ignore = "long: many seeds"]
fn a_right_program_passes_many_seeds_with_raft() {
    passes_many_seeds(Engine::Raft);
}

#[test]
#[ignore = "long: many seeds"]
fn a_right_program_passes_many_seeds_with_paxos() {
    passes_many_seeds(Engine::Paxos);
}

#[test]
#[ignore = "long: many seeds"]
fn a_program_that_accepts_a_lost_reply_passes() {
    with_propose_once(None).run();
}

#[test]
#[ignore = "long: many seeds"]
fn remote_clients_that_repeat_with_an_id_pass() {
    with_remote_clients(None).run();
}

/// The members change in each group, and a node must then start with a list that has one of them.
#[test]
#[ignore = "long: many seeds"]
fn a_right_program_passes_on_one_or_two_nodes() {
    for engine in [Engine::Raft, Engine::Paxos] {
        for nodes in [2, 1] {
            simulation(None).configure(move |node| node.engine(engine)).nodes(nodes).run();
        }
    }
}

#[test]
#[ignore = "long: many seeds"]
fn a_right_program_passes_with_non_voters() {
    for engine in [Engine::Raft, Engine::Paxos] {
        for (nodes, non_voters) in [(3, 2), (2, 1), (1, 1)] {
            let group = simulation(None).nodes(nodes).non_voters(non_voters);
            group.configure(move |node| node.engine(engine)).seeds(1..5).run();
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Seats {
    offered: u32,
    sold: u32,
}

#[derive(Serialize, Deserialize)]
enum Trade {
    Offer,
    Sell,
}

impl Machine for Seats {
    type Command = Trade;
    type Reply = ();

    fn apply(&mut self, trade: Trade) {
        match trade {
            Trade::Offer => self.offered += 1,
            Trade::Sell => self.sold += 1,
        }
    }
}

/// Sells each offered seat, while this node leads.
async fn sell(node: Node<Seats>) -> Result<(), RequestError> {
    let mut leaders = node.leaders();
    let mut leader = None;
    loop {
        let Some(term) = leader else {
            leader = leaders.changed().await?.filter(|new| new.is_local).map(|new| new.term);
            continue;
        };
        node.wait_until(|seats| (seats.sold < seats.offered).then_some(())).await?;
        match node.propose_as_leader(term, Trade::Sell).await {
            Ok(()) => {}
            Err(RequestError::NotLeader) => leader = None,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

#[test]
#[ignore = "long: many seeds"]
fn the_work_of_a_leader_is_never_done_twice() {
    for engine in [Engine::Raft, Engine::Paxos] {
        Simulation::new(Seats::default)
            .configure(move |node| node.engine(engine))
            .clients(
                2,
                async |node, _| {
                    while let Err(RequestError::Unknown) = node.propose(Trade::Offer).await {}
                },
            )
            .on_each_node(sell)
            .invariant(|seats| assert!(seats.sold <= seats.offered, "{seats:?}"))
            .when_quiet(|seats| assert!(seats.sold > 0))
            .seeds(1..9)
            .run();
    }
}
