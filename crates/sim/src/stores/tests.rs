//! Tests the rules that keep the simulator from reporting false violations.

use super::{
    Run,
    context::{NodeEvent, Wish},
    world::World,
};
use crate::clock::{MS, SECOND};

impl World {
    /// Returns a cluster that has stores, and in which no further faults or requests happen.
    fn quiet() -> Self {
        // With this seed, each store has three replicas.
        let mut world = Self::new(&Run { calm: true, ..Run::of(4) }).unwrap();
        world.run_until(5 * SECOND).unwrap();
        world.heal().unwrap();
        world.await_operators().unwrap();
        assert!(!world.context.checks.catalog.stores().is_empty());
        world
    }

    /// The ids of the nodes that accept replicas.
    fn usable(&self) -> Vec<u64> {
        let nodes = self.context.checks.catalog.nodes();
        nodes.iter().filter(|node| node.is_usable()).map(|node| node.id).collect()
    }

    /// Begins the drain of one node, and stops as soon as the catalog has recorded the drain.
    fn drain_one(&mut self) {
        let (id, until) = (self.usable()[0], self.context.now + 5 * SECOND);
        self.request(NodeEvent::Ask(Wish::Drain(id, true))).unwrap();
        while self.usable().contains(&id) {
            assert!(self.context.now < until, "the drain does not begin");
            self.run_until(self.context.now + MS).unwrap();
        }
    }
}

#[test]
fn the_final_checks_wait_for_the_last_request_of_an_operator() {
    let mut world = World::quiet();
    while !world.usable().is_empty() {
        world.drain_one();
    }
    world.help().unwrap();
    assert_eq!(world.usable().len(), 1, "the operator has ended one drain");
    world.await_order().unwrap();
    world.serve().unwrap();
}

/// A store cannot survive if it shrinks to a replica that has just lost its disk.
#[test]
fn no_disk_is_lost_shortly_before_the_stores_shrink() {
    let mut world = World::quiet();
    while world.usable().len() > 3 {
        world.drain_one();
    }
    world.await_order().unwrap();
    assert!(world.can_lose_disk());
    world.drain_one();
    assert!(world.context.checks.catalog.stores().iter().all(|store| store.place_count == 3));
    assert!(!world.can_lose_disk());
}
