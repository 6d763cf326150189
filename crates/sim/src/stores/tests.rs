//! Tests rebuilds, and the rules that keep the simulator from reporting false violations.

use conclave_consensus::GroupId;
#[cfg(feature = "mutants")]
use conclave_consensus::Mutant;

use super::{
    Run,
    context::{NodeEvent, Wish},
    world::World,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND},
};

impl World {
    /// Returns a cluster that has stores, and in which no further faults or requests happen.
    fn quiet() -> Self {
        // With this seed, each store has three replicas.
        let mut world = Self::new(&Run { calm: true, ..Run::of(4) }, None).unwrap();
        world.run_until(5 * SECOND).unwrap();
        world.heal().unwrap();
        world.await_operators().unwrap();
        assert!(!world.context.checks.catalog.stores().is_empty());
        world
    }

    fn on_three_nodes() -> Self {
        let mut world = Self::quiet();
        while world.usable().len() > 3 {
            world.drain_one();
        }
        world.await_order().unwrap();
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
    let mut world = World::on_three_nodes();
    assert!(world.can_lose_disk());
    world.drain_one();
    assert!(world.context.checks.catalog.stores().iter().all(|store| store.place_count == 3));
    assert!(!world.can_lose_disk());
}

/// Damages the first `count` replicas of each store, and waits for 30 s. Returns how many
/// damaged replicas are left in each store.
fn left_after_damage(mut world: World, count: usize, is_fatal: bool) -> Result<usize, Violation> {
    let stores = world.context.checks.catalog.stores();
    for store in &stores {
        for replica in &store.replicas[..count] {
            let node = &mut world.nodes[replica.node as usize - 1];
            node.damage(&mut world.context, GroupId(store.group), is_fatal)?;
        }
    }
    world.run_until(world.context.now + 30 * SECOND)?;
    let left: usize = world.nodes.iter().map(|node| node.identity.damaged.len()).sum();
    if left == 0 {
        assert_eq!(world.disorder(), None);
        world.serve()?;
    }
    Ok(left.div_ceil(stores.len()))
}

#[test]
#[ignore = "long: long simulations"]
fn a_damaged_replica_is_rebuilt_only_while_most_are_healthy() {
    for is_fatal in [false, true] {
        assert_eq!(left_after_damage(World::on_three_nodes(), 1, is_fatal), Ok(0));
        assert_eq!(left_after_damage(World::on_three_nodes(), 2, is_fatal), Ok(2));
    }
}

#[test]
fn a_store_does_not_shrink_to_its_damaged_replicas() {
    let mut world = World::on_three_nodes();
    let group = GroupId(world.context.checks.catalog.stores()[0].group);
    for id in &world.usable()[1..] {
        world.nodes[*id as usize - 1].damage(&mut world.context, group, false).unwrap();
    }
    world.drain_one();
    world.run_until(world.context.now + 10 * SECOND).unwrap();
    assert_eq!(world.context.checks.catalog.store(group).unwrap().leaving.len(), 1);
    assert_eq!(world.context.checks.membership(group).unwrap().voters.len(), 3);
}

#[cfg(feature = "mutants")]
#[test]
fn a_rebuild_needs_a_committed_removal_and_a_new_id() {
    for mutant in [Mutant::DestroyedBeforeRemoved, Mutant::StoreReplicaIdReused] {
        let world = World::on_three_nodes();
        Mutant::choose_here(Some(mutant));
        let outcome = left_after_damage(world, 1, true);
        Mutant::choose_here(None);
        assert_ne!(outcome, Ok(0), "{mutant:?} survived");
    }
}
