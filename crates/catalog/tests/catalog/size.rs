//! Measures the cost of many stores. `cargo xtask prove stores` prints the results.

use std::time::Instant;

use crate::harness::{Catalog, create, entry};
use conclave_catalog::plan;
use conclave_storage::StateMachine;

const STORES: usize = 10_000;

/// Memory of this process in bytes.
fn memory() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0) * 4096
}

#[test]
#[ignore = "prove stores: a measurement"]
fn ten_thousand_stores_are_cheap() {
    let mut catalog = Catalog::with_nodes(5);
    let names: Vec<String> = (0..STORES).map(|nth| format!("tenant-{nth}")).collect();
    let (began, before) = (Instant::now(), memory());
    for name in &names {
        let places = catalog.reader.place(name, 3).unwrap();
        let slot = catalog.machine.applied().next();
        let entry = entry(slot, create(name, places).encode());
        catalog.machine.apply(&[entry], &|_| false, &mut Vec::new());
    }
    let (took, bytes) = (began.elapsed(), memory() - before);
    println!("placed and created: {:.0} a second", STORES as f64 / took.as_secs_f64());
    println!("memory of a store: {} bytes", bytes / STORES);
    let began = Instant::now();
    assert!(names.iter().all(|name| catalog.reader.named(name).is_some()));
    println!("lookup by name: {} ns", began.elapsed().as_nanos() / STORES as u128);
    let began = Instant::now();
    catalog.checkpoint();
    println!("checkpoint of all stores: {:?}", began.elapsed());
    let began = Instant::now();
    let moves = plan(&catalog.reader.stores(), &catalog.reader.nodes());
    assert_eq!(moves, Ok(Vec::new()));
    println!("plan of all stores: {:?}", began.elapsed());
}
