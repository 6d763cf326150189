//! Tests which nodes get the replicas of new stores.

use std::collections::{BTreeMap, BTreeSet};

use conclave_catalog::{Command, Node, PlaceError, Store};

use crate::{
    harness::{Catalog, DIRECTORY, create},
    moves::complete_moves,
};

/// A catalog with these nodes. Each element has the zone and the weight of a node.
pub(crate) fn with(nodes: &[(&str, u32)]) -> Catalog {
    let mut catalog = Catalog::new();
    for (id, (zone, weight)) in (1..).zip(nodes) {
        let (zone, weight) = ((*zone).to_owned(), *weight);
        catalog.set(Node { id, incarnation: DIRECTORY, zone, weight, ..Node::default() });
    }
    catalog
}

/// The number of replicas on each node.
pub(crate) fn loads(catalog: &Catalog) -> BTreeMap<u64, usize> {
    let mut loads: BTreeMap<u64, usize> =
        catalog.reader.nodes().iter().map(|node| (node.id, 0)).collect();
    for store in catalog.reader.stores() {
        for replica in &store.replicas {
            *loads.entry(replica.node).or_default() += 1;
        }
    }
    loads
}

/// The number of stores that each node should lead.
pub(crate) fn led(catalog: &Catalog) -> BTreeMap<u64, usize> {
    let mut led: BTreeMap<u64, usize> =
        catalog.reader.nodes().iter().map(|node| (node.id, 0)).collect();
    for store in catalog.reader.stores() {
        *led.entry(store.replicas[0].node).or_default() += 1;
    }
    led
}

pub(crate) fn zones(catalog: &Catalog, store: &Store) -> usize {
    let nodes = catalog.reader.nodes();
    let zone = |id: u64| nodes.iter().find(|node| node.id == id).map(|node| node.zone.as_str());
    store.replicas.iter().map(|of| zone(of.node)).collect::<BTreeSet<_>>().len()
}

#[test]
fn a_few_stores_are_spread_evenly() {
    let mut catalog = with(&[("", 0); 5]);
    for nth in 1..=10 {
        catalog.create(&format!("s{nth}"), 3);
        let loads = loads(&catalog);
        let (least, most) = (loads.values().min().unwrap(), loads.values().max().unwrap());
        assert!(most - least <= 1, "{loads:?}");
    }
    assert!(loads(&catalog).values().all(|load| *load == 6));
    assert_eq!(complete_moves(&mut catalog), 0);
    assert!(led(&catalog).values().all(|led| *led == 2));
}

#[test]
fn ten_thousand_stores_follow_weights_and_zones() {
    let nodes =
        [("a", 0), ("a", 0), ("b", 1000), ("b", 500), ("b", 500), ("c", 2000), ("d", 0), ("d", 0)];
    let mut catalog = with(&nodes);
    for nth in 0..10_000 {
        let store = catalog.create(&format!("s{nth}"), 3);
        assert_eq!(zones(&catalog, &store), 3);
    }
    // The four zones have equal weights, and each store has replicas in three of them.
    for (id, load) in loads(&catalog) {
        let share = if [4, 5].contains(&id) { 0.25 } else { 0.5 } * 7_500.0;
        let share = if id == 6 { 7_500.0 } else { share };
        assert!((load as f64 / share - 1.0).abs() < 0.01, "node {id}: {load} instead of {share}");
    }
    assert_eq!(complete_moves(&mut catalog), 0);
    assert!(catalog.reader.named("s9999").is_some());
}

#[test]
fn replicas_share_zones_only_if_there_are_too_few() {
    let mut catalog = with(&[("a", 0), ("a", 0), ("a", 0), ("b", 0), ("b", 0)]);
    for nth in 0..20 {
        let store = catalog.create(&format!("s{nth}"), 4);
        let in_a = store.replicas.iter().filter(|of| of.node <= 3).count();
        assert_eq!(in_a, 2, "two and two");
    }
}

#[test]
fn too_few_nodes_are_an_error() {
    let mut catalog = with(&[("", 0); 3]);
    let draining = Node { draining: true, ..catalog.reader.nodes().remove(2) };
    catalog.set(draining);
    let error = catalog.reader.place("a", 3).unwrap_err();
    assert_eq!(error, PlaceError::TooFewNodes { replicas: 3, nodes: 2 });
    assert_eq!(error.to_string(), "3 replicas need 3 nodes, but only 2 can take new replicas");
    assert!(catalog.reader.place("a", 2).unwrap().iter().all(|place| place.node < 3));
}

#[test]
fn stores_that_are_created_at_the_same_time_are_spread_too() {
    let mut catalog = with(&[("", 0); 6]);
    let place = |nth: u64| {
        let name = format!("s{nth}");
        create(&name, catalog.reader.place(&name, 3).unwrap())
    };
    let commands: Vec<Command> = (0..200).map(place).collect();
    commands.into_iter().for_each(|command| drop(catalog.command(command).unwrap()));
    assert!(loads(&catalog).values().all(|load| (70..130).contains(load)), "{:?}", loads(&catalog));
}
