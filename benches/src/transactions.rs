//! Compares transactions over two stores with transactions in one store.
//!
//! Also measures how much slower plain puts become while their store takes part in transactions
//! over two stores. The puts and the transactions use different keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::conclave::v1::{CreateRequest, Store};
use tokio::time::sleep;

use crate::connection::{Call, Connection};
use crate::load::{self, Measured, Plan};
use crate::process::{MERGE_THREAD, Sample};
use crate::ratio::Ratio;
use crate::report::{self, select};
use crate::side_by_side::{Course, Note, Point};
use crate::stores::{heading, row};
use crate::subject::{Running, Subject, fill};
use crate::workload::{Random, SECOND_STORE, Workload};

/// Number of clients that run transactions while other clients send puts.
///
/// The goal is to measure how much the transactions' locks slow down the puts. One client is enough
/// to keep a transaction in progress at all times. More clients would distort the result: all nodes
/// share one machine, so more transactions would take CPU time from the puts.
const CLIENTS_BESIDE: usize = 1;

const ACROSS: &str = "txn, two stores";
const TWO_KEYS: &str = "txn, two keys";
const ONE_KEY: &str = "txn, one key";
const ALONE: &str = "put alone";
const BESIDE: &str = "put beside txns";

/// The workloads of the comparison, each with a factor for `--seconds` and `--warm-up`. The rounds
/// with two stores last twice as long, so that they write about as much data as the rounds with two
/// keys. With less data, the merges would be cheaper.
const COMPARED: [(&str, Workload, u32); 3] = [
    (ACROSS, Workload::TxnAcross, 2),
    (TWO_KEYS, Workload::TxnTwoKeys, 1),
    (ONE_KEY, Workload::Txn, 1),
];

/// The threads of a node that write checkpoints and merges.
const BACKGROUND_THREADS: [&str; 2] = ["checkpoint", MERGE_THREAD];
/// If these threads use no CPU time for this long, the benchmark assumes that their work has ended.
const IDLE_MIN: Duration = Duration::from_millis(400);
/// Maximum time for which the background work can continue after the last write.
const BACKGROUND_MAX: Duration = Duration::from_secs(300);

/// Runs the measurements, and prints the results.
///
/// # Errors
/// A server fails, or none of the measured systems supports several stores.
pub async fn run(subjects: &[Subject], course: &Course) -> Result<()> {
    let has_stores = |subject: &&Subject| subject.name.starts_with("conclave");
    let subjects: Vec<&Subject> = subjects.iter().filter(has_stores).collect();
    ensure!(!subjects.is_empty(), "--transactions measures only Conclave");
    ensure!(course.keys >= 2, "--transactions needs at least two keys");
    let mut points = Vec::new();
    for subject in subjects {
        let context = || format!("measuring {}", subject.name);
        if course.workloads.contains(&Workload::Txn) {
            compare(subject, course, &mut points).await.with_context(context)?;
        }
        if course.workloads.contains(&Workload::Put) {
            put_beside(subject, course, &mut points).await.with_context(context)?;
        }
    }
    println!("{}", report::table(&points));
    for subject in report::subjects(&points) {
        for what in [ACROSS, TWO_KEYS, ONE_KEY, ALONE, BESIDE] {
            print!("{}", report::breakdown(&points, subject, what));
        }
    }
    print_ratios(&points, course.clients[0]);
    Ok(())
}

/// Measures transactions over two stores and in one store.
///
/// Writes cause checkpoints and merges, which run seconds later. On shared nodes, the workload with
/// two stores would also pay for the writes of the other workloads, which write faster. So each
/// workload has its own cluster. The clusters get their load in turn, because the speed of a shared
/// machine drifts.
async fn compare(subject: &Subject, course: &Course, points: &mut Vec<Point>) -> Result<()> {
    let clients = course.clients[0];
    let mut clusters = Vec::new();
    for (what, workload, factor) in COMPARED {
        let (warm_up, duration) = (course.warm_up * factor, course.duration * factor);
        let plan = Plan { warm_up, duration, ..course.plan(workload, clients) };
        let running = start(subject, course.keys).await?;
        await_background_work(&running).await?;
        clusters.push((what, plan, running));
    }
    for round in 1..=course.rounds {
        eprintln!("round {round} of {}: {}", course.rounds, subject.name);
        for (what, plan, running) in &clusters {
            let connections = course.connect(running, clients).await?;
            let measured = load::run(plan, &connections, &running.pids()).await.context(*what)?;
            let seconds = (plan.warm_up + plan.duration).as_secs_f64();
            let operations = measured.operations_per_second * seconds;
            let later_us = await_background_work(running).await? / operations;
            let note = Some(Note::of(later_us, "us/op more for background work after the round"));
            let (subject, what) = (subject.name, (*what).to_owned());
            points.push(Point { subject, what, clients, measured, note });
        }
        // With a fixed order, a drift of the machine's speed would always favour the same workload.
        clusters.reverse();
    }
    for (_, _, running) in clusters {
        running.stop().await?;
    }
    Ok(())
}

/// Waits for the running checkpoints and merges, because they would slow down the next cluster.
/// Returns their CPU time during the wait, in microseconds.
async fn await_background_work(running: &Running) -> Result<f64> {
    let used_us = || -> Result<f64> {
        let sample = Sample::of(&running.pids())?;
        BACKGROUND_THREADS.into_iter().map(|name| sample.thread_cpu_us(name)).sum()
    };
    let (began, first_us) = (Instant::now(), used_us()?);
    let mut last_us = first_us;
    while began.elapsed() < BACKGROUND_MAX {
        sleep(IDLE_MIN).await;
        let now_us = used_us()?;
        if now_us == last_us {
            return Ok(now_us - first_us);
        }
        last_us = now_us;
    }
    bail!("the nodes still write checkpoints or merges {BACKGROUND_MAX:?} after the last write")
}

/// Measures puts alone and beside transactions over two stores. Both cases write at almost the same
/// rate, so they can share the nodes.
async fn put_beside(subject: &Subject, course: &Course, points: &mut Vec<Point>) -> Result<()> {
    let (running, clients) = (start(subject, course.keys).await?, course.clients[0]);
    let (connections, pids) = (course.connect(&running, clients).await?, running.pids());
    let puts = course.plan(Workload::Put, clients);
    let txns = course.plan(Workload::TxnAcross, CLIENTS_BESIDE);
    let (mut random, mut order) = (Random::new(1), [ALONE, BESIDE]);
    for round in 1..=course.rounds {
        eprintln!("round {round} of {}: {}", course.rounds, subject.name);
        for what in order {
            let puts = load::run(&puts, &connections, &pids);
            let (measured, note) = if what == BESIDE {
                // Do not measure the nodes a second time for the transactions. Reading their usage
                // takes milliseconds, which would slow down the puts.
                let (puts, txns) = tokio::join!(puts, load::run(&txns, &connections, &[]));
                let (mut puts, txns) = (puts.context(what)?, txns.context(what)?);
                puts.errors += txns.errors;
                puts.error = puts.error.or(txns.error);
                let rate = txns.operations_per_second;
                let text = format!("CPU includes {rate:.0} transactions/s");
                (puts, Some(Note { figure: rate, text }))
            } else {
                (puts.await.context(what)?, None)
            };
            let (subject, what) = (subject.name, what.to_owned());
            points.push(Point { subject, what, clients, measured, note });
        }
        // The nodes write a checkpoint after a fixed amount of data. With a fixed order, the
        // checkpoints could slow down the same case in every round.
        if random.below(2) == 0 {
            order.reverse();
        }
    }
    running.stop().await
}

/// Starts a cluster with a second store, and writes the keys of all workloads to both stores.
async fn start(subject: &Subject, keys: u64) -> Result<Running> {
    let running = subject.start()?;
    // Write `2 * keys` keys. The transactions over two stores use keys of the second half, so that
    // they never lock the keys of the puts beside them.
    let keys = keys * 2;
    let mut connections = running.connect(1).await?;
    let request = CreateRequest { name: SECOND_STORE.to_owned(), ..CreateRequest::default() };
    connections[0].ask::<Store>(Call::StoreCreate, &request).await.context("creating a store")?;
    let second = Connection::all_in_store(&connections, SECOND_STORE)?;
    // Write each key twice, because the first change of a key costs more than later changes.
    // Otherwise the comparison would be unfair to slow workloads. A slow workload rarely changes a
    // key twice, so a larger share of its writes would be first changes.
    for store in [&connections, &second, &connections, &second] {
        fill(store, keys, &Arc::default()).await?;
    }
    Ok(running)
}

/// Prints how transactions over two stores compare with transactions in one store.
fn print_ratios(points: &[Point], clients: usize) {
    heading();
    for subject in report::subjects(points) {
        let rounds = |what: &str| select(points, subject, what, clients);
        let ratio = |what: &str, to: &str, figure: fn(&Measured) -> f64| {
            Ratio::of(&rounds(what), &rounds(to), figure)
        };
        let singles = [(TWO_KEYS, "both keys"), (ONE_KEY, "one key")];
        for (single, keys) in singles.into_iter().filter(|_| !rounds(ACROSS).is_empty()) {
            let p50 = ratio(ACROSS, single, |of| of.latencies_us.value_at_quantile(0.5) as f64);
            let cpu = ratio(ACROSS, single, |of| of.server_cpu_us);
            let what = format!("{subject}: two stores, compared with {keys} in one store");
            row(&format!("{what}: p50"), p50, "at most 2.2 times");
            row(&format!("{what}: CPU time"), cpu, "at most 2.5 times");
        }
        if !rounds(BESIDE).is_empty() {
            let rate = ratio(BESIDE, ALONE, |of| of.operations_per_second);
            let what = format!("{subject}: loss of puts per second beside such transactions");
            row(&what, rate.as_loss(), "at most 5 %");
        }
    }
}
