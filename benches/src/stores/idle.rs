//! Measures how fast stores are created, how many resources idle stores use, and how long the first
//! request to an idle store takes.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::{Figure, Sizes, create, name, row};
use crate::connection::{Call, Framed};
use crate::load::{self, Plan};
use crate::process::{self, Sample};
use crate::report::middle;
use crate::side_by_side::CLIENTS_A_CONNECTION;
use crate::subject::{Running, Subject};
use crate::workload::{Workload, put, random_of};

/// Maximum number of stores over which the puts are spread.
const SPREAD_MAX: usize = 100;
/// Maximum number of stores whose first request is measured.
const WOKEN_MAX: usize = 200;

/// The memory and the disk space of all nodes together, in bytes.
struct Footprint {
    memory: u64,
    disk: u64,
}

impl Footprint {
    fn of(running: &Running) -> Result<Footprint> {
        let data = running.cluster.servers().iter().map(|node| running.dir().join(node.name()));
        Ok(Footprint {
            memory: process::resident_bytes(&running.pids())?.iter().sum(),
            disk: data.map(|data| process::disk_bytes(&data)).sum(),
        })
    }
}

pub(super) async fn run(
    subject: &Subject,
    wants: &impl Fn(Figure) -> bool,
    sizes: &Sizes,
) -> Result<()> {
    let running = subject.start()?;
    let (pids, stores) = (running.pids(), sizes.stores);
    let connections = running.connect(1).await?;
    // The creation of the first store is not measured, because it also creates the catalog of all
    // stores.
    create(&connections, 0..1).await?;
    let empty = Footprint::of(&running)?;
    let began = Instant::now();
    create(&connections, 1..stores + 1).await?;
    let rate = stores as f64 / began.elapsed().as_secs_f64();
    if wants(Figure::Create) {
        row(&format!("creation of {stores} stores"), format!("{rate:.0} a second"), "100 or more");
    }
    tokio::time::sleep(sizes.idle / 2).await;
    if wants(Figure::Idle) {
        let (before, began) = (Sample::of(&pids)?, Instant::now());
        tokio::time::sleep(sizes.idle / 2).await;
        let cpu_us = Sample::of(&pids)?.since(&before).total.cpu_us;
        let cores = cpu_us / began.elapsed().as_micros() as f64 / pids.len() as f64;
        let full = Footprint::of(&running)?;
        let replicas = (stores * pids.len()) as f64;
        let kilobytes = |full: u64, empty: u64| {
            format!("{:.1} KB", full.saturating_sub(empty) as f64 / replicas / 1e3)
        };
        row(
            "memory per idle store and node",
            kilobytes(full.memory, empty.memory),
            "50 KB or less",
        );
        row(
            "disk space per idle store and node",
            kilobytes(full.disk, empty.disk),
            "64 KB or less",
        );
        let what = format!("CPU time of a node with {stores} idle stores");
        row(&what, format!("{:.1} % of a core", cores * 1e2), "2 % or less");
    }
    if wants(Figure::FirstRequest) {
        if !wants(Figure::Idle) {
            tokio::time::sleep(sizes.idle / 2).await;
        }
        // Choose stores that were created at different times.
        let woken = stores.min(WOKEN_MAX);
        let names: Vec<String> = (0..woken).map(|turn| name(1 + turn * stores / woken)).collect();
        first_puts(&running, &names, "an idle store without data").await?;
    }
    running.stop().await
}

/// Sends one put to each of these stores, and reports the durations.
async fn first_puts(running: &Running, stores: &[String], what: &str) -> Result<()> {
    let connections = running.connect(1).await?;
    let (mut random, mut latencies_ms) = (random_of(0), Vec::new());
    for (store, connection) in stores.iter().zip(connections.iter().cycle()) {
        let mut connection = connection.in_store(store)?;
        let request = Framed::new(&put(0, &mut random));
        let sent = Instant::now();
        connection.call(Call::Put, &request).await.with_context(|| store.clone())?;
        latencies_ms.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    let longest = latencies_ms.iter().copied().fold(0.0, f64::max);
    let result = format!("{:.1} ms, at most {longest:.1} ms", middle(latencies_ms));
    row(&format!("first put in {what}, {} stores", stores.len()), result, "at most 50 ms");
    Ok(())
}

/// Measures how much memory and disk space the stores release after heavy writes. A node releases
/// the memory of a store in several steps, so the stores stay idle twice as long as in [`run`].
pub(super) async fn used(subject: &Subject, sizes: &Sizes) -> Result<()> {
    let running = subject.start()?;
    let stores: Vec<String> = (0..sizes.stores.min(SPREAD_MAX)).map(name).collect();
    create(&running.connect(1).await?, 0..stores.len()).await?;
    let report = |when: &str| {
        let Footprint { memory, disk } = Footprint::of(&running)?;
        let megabytes = |bytes: u64| bytes as f64 / running.pids().len() as f64 / 1e6;
        let what = format!("memory and disk space of a node with {} stores, {when}", stores.len());
        row(&what, format!("{:.0} MB and {:.0} MB", megabytes(memory), megabytes(disk)), "");
        anyhow::Ok(())
    };
    report("before the writes")?;
    write(&running, &stores, sizes).await?;
    report("after the writes")?;
    let idle = 2 * sizes.idle;
    tokio::time::sleep(idle).await;
    report(&format!("after {} idle seconds", idle.as_secs()))?;
    first_puts(&running, &stores, "an idle store with data").await?;
    running.stop().await
}

/// Writes to these stores under full load.
async fn write(running: &Running, stores: &[String], sizes: &Sizes) -> Result<()> {
    let each = sizes.clients.div_ceil(running.pids().len() * CLIENTS_A_CONNECTION);
    let plan = Plan {
        workload: Workload::Put,
        clients: sizes.clients,
        keys: (sizes.keys / stores.len() as u64).max(1),
        leases: Arc::default(),
        stores: stores.into(),
        warm_up: sizes.warm_up,
        duration: sizes.duration,
    };
    let measured = load::run(&plan, &running.connect(each).await?, &[]).await?;
    let error = measured.error.unwrap_or_default();
    ensure!(measured.errors == 0, "{} requests failed: {error}", measured.errors);
    Ok(())
}
