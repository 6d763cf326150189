//! Tests the placement of stores in a cluster with the maximum number of nodes.

use conclave_catalog::{NODES_MAX, Node};

use conclave_consensus::Random;

use crate::{
    harness::Catalog,
    moves::{change, complete_moves},
    places::{led, loads, with, zones},
};

const ZONES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const STORES: usize = 1_000;
const REPLICAS: usize = 3;

/// Checks that the replicas of each store are in different zones, and that each node has its share
/// of the replicas and of the leaders.
fn check(catalog: &Catalog) {
    for store in catalog.reader.stores() {
        assert_eq!((store.replicas.len(), zones(catalog, &store)), (REPLICAS, REPLICAS));
    }
    let weight = |node: &Node| if node.is_usable() { f64::from(node.share()) } else { 0.0 };
    let (nodes, loads, led) = (catalog.reader.nodes(), loads(catalog), led(catalog));
    let total: f64 = nodes.iter().map(weight).sum();
    for node in &nodes {
        let (part, load, led) = (weight(node) / total, loads[&node.id], led[&node.id]);
        // The planner lets a node's number of replicas differ from its share by 5 %.
        let share = part * (STORES * REPLICAS) as f64;
        let allowed = (share * 0.95).floor() as usize..=(share * 1.05).ceil() as usize;
        assert!(allowed.contains(&load), "{load} replicas instead of {allowed:?}: {node:?}");
        // The number of stores that a node leads may be 10 % below the node's share. The planner
        // does not move a leader for a small gain in balance.
        let least = (part * STORES as f64 * 0.9) as usize;
        assert!(led + 1 >= least, "leads {led} stores instead of {least}: {node:?}");
    }
}

#[test]
#[ignore = "long: a large cluster"]
fn sixty_four_nodes_keep_their_shares_while_nodes_leave_and_return() {
    for seed in 0..4 {
        let mut rng = Random::new(seed);
        let mut weight = || 500 * (1 + rng.index(4) as u32);
        let nodes: Vec<_> =
            ZONES.iter().cycle().take(NODES_MAX).map(|zone| (*zone, weight())).collect();
        let mut catalog = with(&nodes);
        for nth in 0..STORES {
            catalog.create(&format!("s{nth}"), REPLICAS);
        }
        assert_eq!(
            complete_moves(&mut catalog),
            0,
            "seed {seed}: new stores have the right places"
        );
        check(&catalog);

        let drained = 1 + rng.index(NODES_MAX) as u64;
        let lost = 1 + drained % NODES_MAX as u64;
        type Change = fn(&mut Node);
        let events: [(u64, Change); 4] = [
            (drained, |node| node.draining = true),
            (lost, |node| node.lost = true),
            (drained, |node| node.draining = false),
            (lost, |node| node.lost = false),
        ];
        for (id, event) in events {
            let before = loads(&catalog)[&id];
            change(&mut catalog, id, event);
            let moves = complete_moves(&mut catalog);
            check(&catalog);
            let least = loads(&catalog)[&id].abs_diff(before);
            assert!(moves <= least + least / 10, "seed {seed}: {moves} moves instead of {least}");
        }
    }
}
