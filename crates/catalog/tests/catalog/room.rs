//! Tests the pools and the costs in the catalog, and when a measurement becomes a cost.

use std::time::Duration;

use conclave_catalog::{
    AmendError, Amendment, Command, Cost, Disk, Figures, Node, PoolError, RoomChange,
    SettingsChange, Trends, check_pool,
};

use crate::harness::{Catalog, create, group, on};

const MIB: u64 = 1 << 20;
const WINDOW: Duration = Duration::from_secs(300);

fn pools(nodes: &[u64], pool: &str) -> Amendment {
    let pools = nodes.iter().map(|node| (*node, pool.to_owned())).collect();
    Amendment::Room(RoomChange { pools, ..RoomChange::default() })
}

#[test]
fn pools_and_costs_survive_a_restart_and_end_with_their_owners() {
    let mut catalog = Catalog::with_nodes(6);
    catalog.amend(pools(&[4, 5, 6], "big")).unwrap();
    assert_eq!(catalog.amend(pools(&[1], "Big pool")), Err(AmendError::Pool));
    let mut settings = SettingsChange::default();
    settings.pool = Some("big".to_owned());
    let mut places = catalog.reader.place_in("a", "big", 3).unwrap();
    places.sort();
    assert_eq!(places, on([4, 5, 6]));
    let store = catalog.amend(Amendment::Create { create: create("a", places), settings });
    let store = store.unwrap().unwrap();
    let costs = [(store.group, Cost { bytes: 9 * MIB, load_us: 7 })].into();
    let change = RoomChange { costs, crowded: [(4, true)].into(), ..RoomChange::default() };
    catalog.amend(Amendment::Room(change.clone())).unwrap();
    catalog.checkpoint();

    let mut catalog = Catalog::open(catalog.engine);
    assert_eq!(catalog.reader.costs(), change.costs);
    assert_eq!(catalog.reader.crowded(), [4].into());
    assert!(
        !catalog.reader.place_in("b", "big", 2).unwrap().contains(&on([4])[0]),
        "it is crowded"
    );
    assert_eq!(catalog.reader.pool_of_node(4), "big");
    assert_eq!(catalog.reader.pool_of_store(group(&store)), "big");
    catalog.command(Command::RemoveNode { id: 4 }).unwrap();
    let version = catalog.store(Command::Delete { group: store.group, purge_at: 1 }).version;
    catalog.command(Command::Purge { group: store.group, version }).unwrap();
    catalog.checkpoint();
    let reader = Catalog::open(catalog.engine).reader;
    assert!(reader.costs().is_empty() && reader.crowded().is_empty());
    assert_eq!(reader.pool_of_node(4), "");
}

#[test]
fn a_pool_must_have_enough_nodes_and_keeps_those_that_it_needs() {
    let mut catalog = Catalog::with_nodes(4);
    catalog.create("a", 3);
    assert_eq!(catalog.reader.check_pool_of_node(4, "big"), Ok(()));
    catalog.amend(pools(&[4], "big")).unwrap();
    let needed = catalog.reader.check_pool_of_node(3, "big");
    assert!(matches!(needed, Err(PoolError::Needed { store, .. }) if store == "a"));
    let usable = catalog.reader.usable_pools();
    assert_eq!(check_pool(&usable, "big", 1), Ok(()));
    assert!(matches!(check_pool(&usable, "big", 0), Err(PoolError::TooSmall { nodes: 1, .. })));
    assert!(matches!(check_pool(&usable, "bgi", 1), Err(PoolError::Unknown(_))));
}

#[test]
fn a_node_keeps_its_pool_while_a_replica_has_no_other_place() {
    let mut catalog = Catalog::with_nodes(4);
    catalog.amend(pools(&[4], "big")).unwrap();
    let store = catalog.create("a", 3);
    let third = catalog.reader.nodes().remove(2);
    catalog.set(Node { draining: true, drained: true, ..third });
    for node in [1, 3] {
        let needed = catalog.reader.check_pool_of_node(node, "big");
        assert!(matches!(needed, Err(PoolError::Needed { replicas: 3, .. })), "{needed:?}");
    }
    catalog.store(Command::Delete { group: store.group, purge_at: 1 });
    let needed = catalog.reader.check_pool_of_node(3, "big");
    assert!(matches!(needed, Err(PoolError::NeededByDeleted { .. })), "{needed:?}");
    catalog.amend(pools(&[4], "default")).unwrap();
    assert_eq!(catalog.reader.check_pool_of_node(3, "big"), Ok(()));
}

#[test]
fn a_new_store_gets_no_node_of_another_pool() {
    let mut catalog = Catalog::with_nodes(5);
    catalog.amend(pools(&[3, 4, 5], "big")).unwrap();
    for pool in ["", "without-nodes"] {
        let mut places = catalog.reader.place_in("a", pool, 3).unwrap();
        places.sort();
        assert_eq!(places, on([1, 2]));
    }
    let store = catalog.create("a", 3);
    assert!(!catalog.reader.awaits_replica(&store));
    catalog.amend(pools(&[3], "default")).unwrap();
    assert!(catalog.reader.awaits_replica(&store));
}

/// Measures a store every five seconds for an hour. Returns each new cost with its minute.
fn costs_of(measured: impl Fn(u64) -> (u64, u64)) -> Vec<(u64, u64, u64)> {
    let mut catalog = Catalog::with_nodes(3);
    let group = catalog.create("a", 3).group;
    let mut trends = Trends::new(WINDOW);
    let mut costs = Vec::new();
    for second in (0..3_600).step_by(5) {
        let (mebibytes, load_ms) = measured(second);
        let cost = Cost { bytes: mebibytes * MIB, load_us: load_ms * 1_000 };
        let figures = Figures { stores: [(group, cost)].into(), ..Figures::default() };
        if let Some(change) = trends.observe(Duration::from_secs(second), &figures, &catalog.reader)
        {
            catalog.amend(Amendment::Room(change)).unwrap();
            let cost = catalog.reader.costs().get(&group).copied().unwrap_or_default();
            costs.push((second / 60, cost.bytes / MIB, cost.load_us / 1_000));
        }
    }
    costs
}

#[test]
fn only_a_lasting_change_becomes_a_cost() {
    assert_eq!(costs_of(|_| (3, 9)), [], "the store stays small");
    assert_eq!(costs_of(|second| (second.min(100) * 10, 0)), [(5, 1_000, 0)]);
    let burst = |second| if (600..890).contains(&second) { (900, 900) } else { (100, 20) };
    assert_eq!(costs_of(burst), [(5, 100, 20)]);
    assert_eq!(costs_of(|second| (100 + second % 300, 0)), [(5, 100, 0)], "it compacts");
    assert_eq!(costs_of(|second| (100, 100 + second % 7 * 3)), [(5, 100, 100)], "noise");
    let emptied = |second| if second < 600 { (100, 0) } else { (0, 0) };
    assert_eq!(costs_of(emptied), [(5, 100, 0), (15, 0, 0)]);
}

#[test]
fn a_disk_counts_as_crowded_only_after_the_window() {
    let catalog = Catalog::with_nodes(1);
    let mut trends = Trends::new(WINDOW);
    let mut observe = |second, used_bytes| {
        let disks = [(1, Disk { used_bytes, free_bytes: 100 - used_bytes })].into();
        let figures = Figures { disks, ..Figures::default() };
        trends.observe(Duration::from_secs(second), &figures, &catalog.reader)
    };
    for (second, used_bytes) in [(0, 90), (200, 79), (300, 80), (599, 80)] {
        assert_eq!(observe(second, used_bytes), None);
    }
    assert_eq!(observe(600, 80).unwrap().crowded, [(1, true)].into());
}
