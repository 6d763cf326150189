//! Tests which stores a plan endangers.

use conclave_catalog::safety::{Cause, Census, Health, Holder, Plan, Redundancy};
use conclave_catalog::{DEFAULT, Node, Replica, Store};
use conclave_consensus::Quorums;

/// A store with one letter for each replica, on the nodes 1, 2 and so on:
///
/// | letter | the replica |
/// |---|---|
/// | `w` | is well, and busy |
/// | `i`, `l` | is well and idle, with all entries or without the last one |
/// | `a` | is arriving |
/// | `b`, `s`, `d`, `g`, `?` | is behind, sick, damaged, gone, or does not answer |
fn store(replicas: &str, meant: usize) -> Redundancy {
    let holder = |(node, letter)| {
        let health = match letter {
            'b' => Health::Behind,
            's' => Health::Sick,
            'd' => Health::Damaged,
            'g' => Health::Gone,
            '?' => Health::Unknown,
            _ => Health::Well,
        };
        let stored = match letter {
            'i' => Some(9),
            'l' => Some(8),
            _ => None,
        };
        Holder { node, votes: letter != 'a', health, stored }
    };
    let holders = (1..).zip(replicas.chars()).map(holder).collect();
    Redundancy { group: 16, meant, chosen: 9, holders, ..Redundancy::default() }
}

/// A cluster of four usable nodes with one store.
fn census(store: Redundancy) -> Census {
    let nodes = (1..=4).map(|id| Node { id, ..Node::default() }).collect();
    Census { stores: vec![store], nodes, ..Census::default() }
}

fn cause(census: &Census, plan: Plan<'_>) -> Option<Cause> {
    census.endangered(plan).first().map(|danger| danger.cause)
}

#[test]
fn each_plan_has_its_verdict() {
    use {Cause::*, Plan::*};
    for (replicas, meant, plan, expected) in [
        ("www", 3, Stop(&[1]), None),
        ("iii", 3, Stop(&[1]), None),
        ("www", 3, Stop(&[1, 2]), Some(NoQuorum)),
        ("wwwww", 5, Stop(&[1, 2]), None),
        ("wwww?", 5, Stop(&[1, 2]), Some(NoQuorum)),
        ("ww?", 3, Stop(&[1]), Some(NoQuorum)),
        ("wws", 3, Stop(&[1]), Some(NoQuorum)),
        ("wwb", 3, Stop(&[1]), Some(NoQuorum)),
        ("wwd", 3, Stop(&[1]), Some(NoQuorum)),
        ("wwg", 3, Stop(&[1]), Some(NoQuorum)),
        ("wwa", 3, Stop(&[1]), Some(NoQuorum)),
        ("iil", 3, Stop(&[1]), Some(NoQuorum)),
        ("ww", 3, Stop(&[1]), Some(NoQuorum)),
        ("wws", 3, Stop(&[3]), None),
        ("ws?", 3, Stop(&[2]), Some(NoQuorum)),
        ("w??", 3, Stop(&[4]), None),
        ("wwwa", 3, Stop(&[1, 4]), None),
        // A store that was set up with one or two replicas is only named.
        ("w", 1, Stop(&[1]), Some(Fragile)),
        ("ww", 2, Stop(&[1]), Some(Fragile)),
        ("wb", 2, Stop(&[1]), Some(NoQuorum)),
        ("www", 3, Drain(&[1]), None),
        ("www", 3, Drain(&[1, 4]), Some(NoPlace)),
        ("w", 1, Drain(&[1, 2, 3]), None),
        ("www", 3, Remove(1), None),
        ("w", 1, Remove(1), None),
        ("wws", 3, Remove(1), Some(OthersUnwell)),
        ("wwww?", 5, Remove(1), Some(OthersUnwell)),
        ("wws", 3, Remove(4), None),
        ("sww", 3, Remove(1), None),
        ("sws", 3, Remove(1), Some(NoQuorum)),
        ("?ww", 3, Remove(1), None),
        ("??w", 3, Remove(1), Some(MayNeedDead)),
        ("?", 1, Remove(1), Some(LastReplica)),
        ("?gd", 3, Remove(1), Some(LastReplica)),
        ("?a", 1, Remove(1), Some(LastReplica)),
        ("gw?", 3, Remove(1), None),
        ("w??", 3, ForcedStart(1), None),
        ("???", 3, ForcedStart(4), Some(NoReplica)),
        ("d??", 3, ForcedStart(1), Some(NoReplica)),
        ("ggg", 3, ForcedStart(4), None),
    ] {
        assert_eq!(cause(&census(store(replicas, meant)), plan), expected, "{replicas} {plan:?}");
    }
}

#[test]
fn a_plan_counts_only_the_nodes_that_a_store_may_use() {
    use {Cause::NoPlace, Plan::*};
    // The nodes of the pool `big`, and the pool of the store.
    for (big, own, replicas, plan, expected) in [
        (&[4][..], "", "www", Drain(&[1]), Some(NoPlace)),
        (&[4], "", "www", Remove(1), Some(NoPlace)),
        (&[4], "", "sww", Remove(1), Some(NoPlace)),
        (&[4], "", "?ww", Remove(1), None),
        (&[4], "", "w", Remove(1), None),
        (&[4], "big", "www", Drain(&[1]), None),
        (&[1], "big", "w", Drain(&[1]), Some(NoPlace)),
        (&[1], "big", "w", Remove(1), Some(NoPlace)),
        (&[1, 2, 3], "big", "www", Drain(&[1]), Some(NoPlace)),
        (&[1, 2, 3], "big", "www", Remove(4), None),
        (&[1, 2, 3, 4], "big", "www", Remove(1), None),
        (&[], "big", "www", Remove(1), None),
        (&[4], "other", "www", Remove(1), Some(NoPlace)),
    ] {
        let mut census = census(store(replicas, replicas.len()));
        census.pools.of_nodes.extend(big.iter().map(|node| (*node, "big".to_owned())));
        census.pools.of_stores.insert(16, own.to_owned());
        assert_eq!(cause(&census, plan), expected, "{big:?} {own} {replicas} {plan:?}");
    }
    let mut census = census(store("www", 3));
    census.nodes.pop();
    assert_eq!(cause(&census, Remove(1)), None, "a store shrinks with its cluster");
}

#[test]
fn only_a_loss_of_a_quorum_or_of_data_blocks() {
    use Cause::*;
    assert!([NoQuorum, OthersUnwell, LastReplica, NoReplica].into_iter().all(Cause::blocks));
    assert!(![Fragile, NoPlace, MayNeedDead].into_iter().any(Cause::blocks));
}

#[test]
fn a_deleted_store_counts_while_it_can_return() {
    for (replicas, expected) in [("wwg", true), ("w??", true), ("wgg", false), ("wgd", false)] {
        let census = census(Redundancy { is_deleted: true, ..store(replicas, 3) });
        assert_eq!(cause(&census, Plan::Stop(&[1])).is_some(), expected, "{replicas}");
        assert_eq!(census.stores[0].word(), "16");
    }
}

#[test]
fn the_quorums_of_default_can_have_their_own_sizes() {
    let quorums = Some(Quorums { elect: 4, commit: 2 });
    let census = census(Redundancy { group: DEFAULT.0, quorums, ..store("wwwww", 5) });
    assert_eq!(cause(&census, Plan::Stop(&[1])), None);
    assert_eq!(cause(&census, Plan::Stop(&[1, 2])), Some(Cause::NoQuorum));
    assert_eq!(cause(&census, Plan::Drain(&[1, 2])), None, "default stays on all nodes");
}

#[test]
fn the_remaining_replicas_must_reach_each_other() {
    let census = Census { cut: [(3, 2)].into(), ..census(store("www", 3)) };
    assert_eq!(census.needed_by(&census.stores[0]), [1]);
}

#[test]
fn a_listed_store_needs_voters_but_no_completed_moves() {
    let node = |id, incarnation| Node { id, incarnation, ..Node::default() };
    let mut nodes: Vec<Node> = (1..=4).map(|id| node(id, 7)).collect();
    let replica = |id| Replica { id, node: id, incarnation: 7 };
    let mut store = Store {
        replicas: vec![replica(1), replica(2), replica(4)],
        leaving: vec![replica(3)],
        arriving: vec![4],
        ..Store::default()
    };
    let missing = |store: &Store, nodes: &[Node]| Redundancy::listed(store, nodes).missing();
    assert_eq!(missing(&store, &nodes), 0, "the third replica still votes");
    nodes[2] = node(3, 8);
    assert_eq!(missing(&store, &nodes), 1, "its data is lost");
    store.arriving.clear();
    assert_eq!(missing(&store, &nodes), 0);
    nodes[0].lost = true;
    assert_eq!(missing(&store, &nodes), 1, "the node does not answer");
    nodes[2].draining = true;
    assert_eq!(missing(&store, &nodes), 0, "no other node can have a third replica");
    nodes[2].drained = true;
    assert_eq!(missing(&store, &nodes), 1, "a drained node can");
}
