//! Tests the pure planner with stores of very unequal costs, with pools, and with full disks.

use std::{collections::BTreeMap, sync::Arc};

use conclave_catalog::Sickness::{Slow, Stuck};
use conclave_catalog::{Cost, Disk, Node, Replica, Situation, Store, due};

const MIB: u64 = 1 << 20;

/// A cluster in which each move ends at once. Only eight replicas go to a node between two plans.
#[derive(Default)]
struct Fleet {
    now: Situation,
    /// The size of each disk. Without it, the nodes report no disks.
    disk_bytes: BTreeMap<u64, u64>,
    random: u64,
}

impl Fleet {
    /// The nodes have the ids from 1 on.
    fn new(nodes: u64, zones: u64) -> Self {
        let mut fleet = Self::default();
        for id in 1..=nodes {
            fleet.add_node(id, if zones == 0 { String::new() } else { (id % zones).to_string() });
        }
        fleet
    }

    fn add_node(&mut self, id: u64, zone: String) {
        self.now.nodes.push(Node { id, zone, ..Node::default() });
    }

    fn node(&mut self, id: u64) -> &mut Node {
        &mut self.now.nodes[id as usize - 1]
    }

    /// A number from 0 to 1.
    fn chance(&mut self) -> f64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        ((self.random >> 11) + 1) as f64 / (1_u64 << 53) as f64
    }

    fn add_store(&mut self, nodes: &[u64], mebibytes: u64) -> u64 {
        let group = self.now.stores.len() as u64;
        self.now.stores.push(Arc::new(Store { group, ..Store::default() }));
        self.put(group, nodes);
        self.set_cost(group, Cost { bytes: mebibytes * MIB, load_us: 0 });
        group
    }

    fn put(&mut self, group: u64, nodes: &[u64]) {
        let store = Arc::make_mut(&mut self.now.stores[group as usize]);
        store.replicas =
            nodes.iter().map(|&node| Replica { id: node, node, incarnation: 0 }).collect();
        store.place_count = nodes.len() as u32;
    }

    fn set_cost(&mut self, group: u64, cost: Cost) {
        self.now.figures.stores.insert(group, cost);
        self.now.costs.remove(&group);
        self.now.costs.extend(cost.is_large().then_some((group, cost)));
    }

    fn nodes_of(&self, group: u64) -> Vec<u64> {
        let replicas = &self.now.stores[group as usize].replicas;
        let mut nodes = Vec::from_iter(replicas.iter().map(|replica| replica.node));
        nodes.sort_unstable();
        nodes
    }

    /// The sum for each node, over the first `seats` replicas of each store.
    fn sums(&self, seats: usize, amount: impl Fn(&Cost) -> u64) -> BTreeMap<u64, u64> {
        let mut sums = BTreeMap::from_iter(self.now.nodes.iter().map(|node| (node.id, 0)));
        for store in &self.now.stores {
            for replica in store.replicas.iter().take(seats) {
                *sums.get_mut(&replica.node).unwrap() +=
                    amount(&self.now.figures.stores[&store.group]);
            }
        }
        sums
    }

    fn bytes(&self) -> BTreeMap<u64, u64> {
        self.sums(usize::MAX, |cost| cost.bytes)
    }

    fn usable(&self, sums: &BTreeMap<u64, u64>) -> Vec<u64> {
        self.now.nodes.iter().filter(|node| node.is_usable()).map(|node| sums[&node.id]).collect()
    }

    /// The highest amount of a usable node, divided by the mean.
    fn peak(&self, sums: &BTreeMap<u64, u64>) -> f64 {
        let usable = self.usable(sums);
        (usable.iter().max().unwrap() * usable.len() as u64) as f64
            / usable.iter().sum::<u64>() as f64
    }

    /// The bytes that must move at least, to give every usable node the mean or less.
    fn necessary_bytes(&self) -> u64 {
        let all = self.bytes();
        let usable = self.usable(&all);
        let mean = all.values().sum::<u64>() / usable.len() as u64;
        usable.iter().map(|bytes| mean.saturating_sub(*bytes)).sum()
    }

    fn measure_disks(&mut self) {
        let used = self.bytes();
        let disk = |(node, size): (&u64, &u64)| {
            (
                *node,
                Disk { used_bytes: used[node], free_bytes: size.checked_sub(used[node]).unwrap() },
            )
        };
        self.now.figures.disks = self.disk_bytes.iter().map(disk).collect();
    }

    /// Moves replicas until the plan is empty. Returns the moved bytes.
    fn rest(&mut self) -> u64 {
        let mut moved_bytes = 0;
        for _ in 0..500 {
            self.measure_disks();
            let plan = self.now.plan().unwrap();
            if plan.is_empty() {
                return moved_bytes;
            }
            let room = self.now.nodes.iter().map(|node| (node.id, 8)).collect();
            for step in due(&plan, &self.now.nodes.clone(), room, false) {
                let group = step.store.group;
                let nodes = Vec::from_iter(step.places.iter().map(|place| place.node));
                let earlier = self.nodes_of(group);
                for new in nodes.iter().filter(|node| !earlier.contains(node)) {
                    let pools = &self.now.pools;
                    assert_eq!(pools.of_node(*new), pools.permitted(group, &self.now.nodes));
                    moved_bytes += self.now.figures.stores[&group].bytes;
                }
                self.put(group, &nodes);
            }
        }
        panic!("the cluster does not come to rest: {:?}", self.now);
    }
}

/// Three zones with ten nodes each. The sizes range from 1 MiB to 16 GiB, and a tenth of the stores
/// has about four fifths of the data. The load of a store follows its size only loosely.
fn large_fleet(seed: u64) -> Vec<String> {
    let mut fleet = Fleet { random: seed, ..Fleet::new(30, 3) };
    let mut lines = Vec::new();
    let mut settle = |fleet: &mut Fleet, event: &str| {
        let before = fleet.peak(&fleet.bytes());
        let necessary = fleet.necessary_bytes();
        let moved = fleet.rest();
        let size = fleet.peak(&fleet.bytes());
        let load = fleet.peak(&fleet.sums(usize::MAX, |cost| cost.load_us));
        let led = fleet.peak(&fleet.sums(1, |cost| cost.load_us));
        let ratio = moved as f64 / necessary as f64;
        let line = format!(
            "{event}: size {before:.2} -> {size:.2}, load {load:.2}, led load {led:.2}, moved {} \
             GiB, {ratio:.2} times the necessary",
            moved >> 30
        );
        assert!(size <= 1.2 && load <= 1.2 && ratio <= 2.0, "seed {seed}, {line}");
        for store in &fleet.now.stores {
            let zone = |node: &u64| &fleet.now.nodes[*node as usize - 1].zone;
            let nodes = fleet.nodes_of(store.group);
            assert_eq!(BTreeMap::from_iter(nodes.iter().map(|node| (zone(node), ()))).len(), 3);
        }
        lines.push(line);
    };
    for _ in 0..3_000 {
        let nodes = [1, 2, 3].map(|first| first + 3 * (fleet.chance() * 9.999) as u64);
        fleet.add_store(&nodes, 0);
    }
    fleet.rest();
    for group in 0..3_000 {
        let mebibytes = (21.0 / fleet.chance() - 20.0).min(16_384.0);
        let load_us = (mebibytes * 30.0 * 4_f64.powf(fleet.chance() - 0.5)) as u64;
        fleet.set_cost(group, Cost { bytes: mebibytes as u64 * MIB, load_us });
    }
    settle(&mut fleet, "filled");
    for group in 0..3_000 {
        let Cost { bytes, load_us } = fleet.now.figures.stores[&group];
        let factor = if fleet.chance() < 0.1 && bytes < 2_048 * MIB { 8 } else { 1 };
        fleet.set_cost(group, Cost { bytes: bytes * factor, load_us: load_us * factor });
    }
    settle(&mut fleet, "a tenth grows eightfold");
    fleet.add_node(31, "1".to_owned());
    settle(&mut fleet, "a new node");
    fleet.node(4).lost = true;
    settle(&mut fleet, "a lost node");
    assert_eq!(fleet.bytes()[&4], 0);
    lines
}

/// With `--nocapture`, this test prints the figures in docs/operations/replicas.md.
#[test]
#[ignore = "long: plans 3,000 stores many times"]
fn thirty_nodes_with_very_unequal_stores_stay_even_and_move_little() {
    for seed in 1..=3 {
        println!("seed {seed}\n{}", large_fleet(seed).join("\n"));
    }
}

#[test]
fn six_large_stores_on_one_node_spread_over_six_nodes_with_their_leaders() {
    let mut fleet = Fleet::new(6, 0);
    for nth in 0..6 {
        fleet.add_store(&[1, 2 + nth % 2, 4 + nth % 3], 100);
    }
    for _ in 0..18 {
        fleet.add_store(&[1, 2, 3], 1);
    }
    fleet.rest();
    assert!(fleet.bytes().values().all(|bytes| *bytes == 309 * MIB), "{:?}", fleet.bytes());
    assert!(fleet.peak(&fleet.sums(1, |cost| cost.bytes)) < 1.1);
}

#[test]
fn busy_stores_spread_although_they_are_small() {
    let mut fleet = Fleet::new(6, 0);
    for _ in 0..2 {
        let group = fleet.add_store(&[1, 2, 3], 0);
        fleet.set_cost(group, Cost { bytes: MIB, load_us: 300_000 });
    }
    fleet.rest();
    assert!(fleet.bytes().values().all(|bytes| *bytes == MIB));
}

#[test]
fn smaller_stores_make_room_for_a_bulky_one() {
    let mut fleet = Fleet::new(9, 3);
    fleet.add_store(&[1, 2, 3], 700);
    fleet.add_store(&[1, 2, 3], 700);
    for nth in 0..32 {
        fleet.add_store(&[4, 5, 6].map(|node| node + nth % 2 * 3), 50);
    }
    fleet.rest();
    assert!(fleet.peak(&fleet.bytes()) <= 1.1, "{:?}", fleet.bytes());
}

#[test]
fn the_others_leave_a_store_that_fills_its_nodes_alone_and_it_stays() {
    let mut fleet = Fleet::new(6, 0);
    let giant = fleet.add_store(&[1, 2, 3], 10_000);
    for _ in 0..10 {
        fleet.add_store(&[1, 2, 4], 100);
    }
    assert_eq!(fleet.rest(), 2_000 * MIB);
    assert_eq!(fleet.nodes_of(giant), [1, 2, 3]);
}

#[test]
fn a_small_difference_moves_nothing_and_a_weight_counts() {
    let mut fleet = Fleet::new(6, 0);
    for _ in 0..100 {
        fleet.add_store(&[1, 2, 3], 108);
        fleet.add_store(&[4, 5, 6], 100);
    }
    assert_eq!(fleet.rest(), 0);
    fleet.node(1).weight = 2_000;
    fleet.rest();
    let bytes = fleet.bytes();
    assert!((1.75..2.25).contains(&(bytes[&1] as f64 / bytes[&4] as f64)), "{bytes:?}");
}

/// The nodes 1 to 3 are in the default pool, and 4 to 6 in the pool `big`. Returns a store of each.
fn two_pools(mebibytes: u64) -> (Fleet, [u64; 2]) {
    let mut fleet = Fleet::new(6, 3);
    let other = fleet.add_store(&[4, 5, 6], mebibytes);
    let tenant = fleet.add_store(&[1, 2, 3], mebibytes);
    fleet.now.pools.of_nodes.extend([4, 5, 6].map(|node| (node, "big".to_owned())));
    fleet.now.pools.of_stores.insert(tenant, "big".to_owned());
    fleet.rest();
    assert_eq!([other, tenant].map(|group| fleet.nodes_of(group)), [[1, 2, 3], [4, 5, 6]]);
    (fleet, [other, tenant])
}

fn drain(node: &mut Node) {
    node.draining = true;
    node.drained = true;
}

#[test]
fn no_replica_leaves_its_pool_whatever_happens_to_a_node() {
    type Event = fn(&mut Node);
    // Each event has the number of replicas that the store keeps.
    let events: [(&str, Event, usize); 4] = [
        ("drained", drain, 3),
        ("lost", |node| node.lost = true, 3),
        ("removed", |node| node.draining = true, 2),
        ("lost and removed", |node| (node.lost, node.draining) = (true, true), 2),
    ];
    for (event, happen, kept) in events {
        for (mebibytes, side) in [(1, 0), (1, 1), (100, 0), (100, 1)] {
            let (mut fleet, stores) = two_pools(mebibytes);
            let before = fleet.nodes_of(stores[side]);
            happen(fleet.node(before[2]));
            assert_eq!(fleet.rest(), 0, "{event}");
            assert_eq!(fleet.nodes_of(stores[side]), before[..kept], "{event}");

            fleet.add_node(7, String::new());
            fleet.now.pools.of_nodes.insert(7, ["", "big"][side].to_owned());
            fleet.rest();
            assert_eq!(fleet.nodes_of(stores[side]), [before[0], before[1], 7], "{event}");
            assert!(!fleet.nodes_of(stores[1 - side]).contains(&7), "{event}");
        }
    }
}

#[test]
fn neither_a_stuck_node_nor_a_full_disk_nor_a_drained_pool_lets_a_replica_leave_its_pool() {
    for mebibytes in [1, 100] {
        let (mut fleet, [other, _]) = two_pools(mebibytes);
        fleet.add_node(7, String::new());
        drain(fleet.node(1));
        fleet.disk_bytes.insert(7, 1);
        assert_eq!(fleet.rest(), 0);
        assert!(fleet.now.shortages().contains(&(2, mebibytes * MIB)));
        fleet.disk_bytes.clear();
        fleet.now.figures.sick.insert(7, Stuck);
        fleet.rest();
        assert_eq!(fleet.nodes_of(other), [2, 3, 7]);

        for node in [4, 5, 6] {
            drain(fleet.node(node));
        }
        fleet.node(1).lost = true;
        fleet.put(other, &[2, 3]);
        fleet.node(7).lost = true;
        assert_eq!(fleet.rest(), 0);
    }
}

#[test]
fn a_store_waits_in_the_default_pool_until_its_own_has_nodes() {
    let (mut fleet, _) = two_pools(1);
    let restored = fleet.add_store(&[4], 1);
    fleet.now.pools.of_stores.insert(restored, "own".to_owned());
    fleet.rest();
    assert_eq!(fleet.nodes_of(restored), [1, 2, 3]);
    for node in 7..=9 {
        fleet.add_node(node, String::new());
        fleet.now.pools.of_nodes.insert(node, "own".to_owned());
        assert_eq!(fleet.rest(), MIB);
        assert_eq!(fleet.nodes_of(restored).len(), 3);
    }
    assert_eq!(fleet.nodes_of(restored), [7, 8, 9]);
}

#[test]
fn a_drain_and_a_repair_leave_a_tenth_of_each_disk_free() {
    for (is_lost, has_costs) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut fleet = Fleet::new(5, 0);
        fleet.disk_bytes = (1..=5).map(|node| (node, 1_000 * MIB)).collect();
        for first in 0..10 {
            fleet.add_store(&[0, 1, 2].map(|nth| (first + nth) % 5 + 1), 125);
        }
        if !has_costs {
            fleet.now.costs.clear();
        }
        fleet.measure_disks();
        assert_eq!(fleet.now.shortages()[0], (1, 250 * MIB));
        fleet.node(1).lost = is_lost;
        fleet.node(1).draining = !is_lost;
        fleet.rest();
        assert_eq!(
            Vec::from_iter(fleet.bytes().into_values()),
            [250, 875, 875, 875, 875].map(|of| of * MIB)
        );
        assert!((0..10).all(|group| fleet.nodes_of(group).len() == 3));

        fleet.add_node(6, String::new());
        fleet.disk_bytes.insert(6, 10_000 * MIB);
        fleet.rest();
        assert_eq!(fleet.bytes()[&1], 0);
    }
}

#[test]
fn a_store_of_unknown_size_waits_for_its_figures() {
    let mut fleet = Fleet::new(3, 0);
    let restored = fleet.add_store(&[1], 0);
    fleet.now.figures.next_group = Some(restored);
    assert_eq!(fleet.now.plan().unwrap(), []);
    fleet.now.figures.next_group = Some(restored + 1);
    fleet.now.figures.unmeasured.insert(restored);
    assert_eq!(fleet.now.plan().unwrap(), []);
    fleet.now.figures.unmeasured.clear();
    assert_eq!(fleet.now.plan().unwrap().len(), 1);
}

#[test]
fn a_cluster_of_three_has_no_shortage() {
    let mut fleet = Fleet::new(3, 0);
    fleet.disk_bytes = (1..=3).map(|node| (node, 1_000 * MIB)).collect();
    fleet.add_store(&[1, 2, 3], 700);
    fleet.measure_disks();
    assert_eq!(fleet.now.shortages(), []);
}

#[test]
fn a_crowded_disk_gives_replicas_away_and_gets_none_back() {
    let mut fleet = Fleet::new(4, 0);
    fleet.disk_bytes =
        [(1, 1_000), (2, 9_000), (3, 9_000), (4, 9_000)].map(|(at, of)| (at, of * MIB)).into();
    for first in 0..12 {
        fleet.add_store(&[0, 1, 2].map(|nth| (first + nth) % 4 + 1), 100);
    }
    assert_eq!(fleet.rest(), 0);
    fleet.now.crowded.insert(1);
    assert_eq!(fleet.rest(), 200 * MIB);
    fleet.now.crowded.clear();
    assert_eq!(fleet.rest(), 0);
}

#[test]
fn every_random_cluster_comes_to_rest_with_all_replicas() {
    for seed in 0..300 {
        let mut fleet = Fleet { random: seed, ..Fleet::new(4 + seed % 7, seed % 5) };
        let nodes = fleet.now.nodes.len() as u64;
        for _ in 0..1 + seed % 23 {
            let group = fleet.add_store(&[1, 2, 3], 0);
            let bytes = 2_f64.powf(18.0 + 12.0 * fleet.chance()) as u64;
            let load_us = 2_f64.powf(20.0 * fleet.chance()) as u64;
            fleet.set_cost(group, Cost { bytes, load_us });
            if fleet.chance() < 0.3 {
                fleet.now.pools.of_stores.insert(group, "big".to_owned());
            }
        }
        for _ in 0..6 {
            let id = 1 + (fleet.chance() * (nodes as f64 - 0.001)) as u64;
            match (fleet.chance() * 5.0) as u32 {
                0 => drop(fleet.now.pools.of_nodes.insert(id, "big".to_owned())),
                1 => fleet.node(id).weight = 300 + (fleet.chance() * 3_000.0) as u32,
                2 => {
                    fleet.node(1).draining ^= true;
                    fleet.node(1).drained ^= true;
                }
                3 => drop(fleet.disk_bytes.insert(id, fleet.bytes()[&id] * 9 / 8 + 20 * MIB)),
                _ => drop(fleet.now.crowded.insert(id)),
            }
            fleet.rest();
            assert!(fleet.now.stores.iter().all(|store| store.replicas.len() == 3), "seed {seed}");
        }
    }
}

#[test]
fn a_sick_node_keeps_its_replicas_and_gets_new_ones_only_as_the_last_choice() {
    for (mebibytes, sickness) in [(0, Stuck), (4_000, Stuck), (0, Slow), (4_000, Slow)] {
        let mut fleet = Fleet::new(5, 0);
        for _ in 0..4 {
            fleet.add_store(&[1, 2, 3], mebibytes);
        }
        let held = fleet.add_store(&[2, 3, 5], mebibytes);
        fleet.node(1).draining = true;
        fleet.now.figures.sick.insert(5, sickness);
        let on_sick = |fleet: &Fleet| {
            let plan = fleet.now.plan().unwrap();
            let drained = Vec::from_iter(plan.iter().filter(|of| of.store.group != held));
            assert_eq!(drained.len(), 4);
            assert!(plan.iter().flat_map(|of| &of.places).all(|place| place.node != 1));
            let is_on_sick = |of: &&conclave_catalog::Move| of.places.iter().any(|at| at.node == 5);
            assert!(plan.iter().filter(|of| of.store.group == held).all(|of| is_on_sick(&of)));
            drained.into_iter().filter(is_on_sick).count()
        };
        assert_eq!(on_sick(&fleet), 0);
        fleet.node(4).draining = true;
        assert_eq!(on_sick(&fleet), 4);
    }
}

#[test]
fn only_a_stuck_node_ends_a_move_or_overrides_the_zones() {
    for (sickness, expected) in [(Slow, 5), (Stuck, 4)] {
        for has_begun in [false, true] {
            let mut fleet = Fleet::new(5, 0);
            let group = fleet.add_store(&[2, 3, if has_begun { 5 } else { 1 }], 0);
            if has_begun {
                let store = Arc::make_mut(&mut fleet.now.stores[group as usize]);
                store.arriving.extend([5]);
                store.leaving.push(Replica { id: 1, node: 1, incarnation: 0 });
            } else {
                (fleet.node(3).zone, fleet.node(4).zone) = ("same".into(), "same".into());
            }
            fleet.node(1).draining = true;
            fleet.now.figures.sick.insert(5, sickness);
            let plan = fleet.now.plan().unwrap();
            let places = plan.iter().flat_map(|of| &of.places).map(|place| place.node);
            assert_eq!(places.max().unwrap_or(5), expected, "{sickness:?}, {has_begun}");
        }
    }
}
