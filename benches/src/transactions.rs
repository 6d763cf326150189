//! Compares transactions over two stores with transactions in one store.
//!
//! Also measures how much slower plain puts become while their store takes part in transactions
//! over two stores. The puts and the transactions use different keys.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use conclave_api::conclave::v1::{CreateRequest, Store};

use crate::connection::{Call, Connection};
use crate::load::{self, Measured};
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

/// Runs all measurements in turn on the same nodes, and prints the results.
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
        let measured = measure(subject, course, &mut points).await;
        measured.with_context(|| format!("measuring {}", subject.name))?;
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

async fn measure(subject: &Subject, course: &Course, points: &mut Vec<Point>) -> Result<()> {
    let (running, clients) = (subject.start()?, course.clients[0]);
    fill_stores(&running, course.keys).await?;
    let (connections, pids) = (course.connect(&running, clients).await?, running.pids());
    let load = async |workload, clients| {
        load::run(&course.plan(workload, clients), &connections, &pids).await
    };
    let mut order = Vec::new();
    if course.workloads.contains(&Workload::Txn) {
        order.push((ACROSS, Workload::TxnAcross));
        order.extend([(TWO_KEYS, Workload::TxnTwoKeys), (ONE_KEY, Workload::Txn)]);
    }
    if course.workloads.contains(&Workload::Put) {
        order.extend([(ALONE, Workload::Put), (BESIDE, Workload::Put)]);
    }
    let mut random = Random::new(1);
    for round in 1..=course.rounds {
        eprintln!("round {round} of {}: {}", course.rounds, subject.name);
        for &(what, workload) in &order {
            let (measured, note) = if what == BESIDE {
                // Do not measure the nodes a second time for the transactions. Reading their usage
                // takes milliseconds, which would slow down the puts.
                let beside = course.plan(Workload::TxnAcross, CLIENTS_BESIDE);
                let (puts, txns) =
                    tokio::join!(load(workload, clients), load::run(&beside, &connections, &[]));
                let (mut puts, txns) = (puts.context(what)?, txns.context(what)?);
                puts.errors += txns.errors;
                puts.error = puts.error.or(txns.error);
                let rate = txns.operations_per_second;
                let text = format!("CPU includes {rate:.0} transactions/s");
                (puts, Some(Note { figure: rate, text }))
            } else {
                (load(workload, clients).await.context(what)?, None)
            };
            let (subject, what) = (subject.name, what.to_owned());
            points.push(Point { subject, what, clients, measured, note });
        }
        // The nodes write a checkpoint after a fixed amount of data. With a fixed order, the
        // checkpoints could slow down the same workload in every round.
        if random.below(2) == 0 {
            order.reverse();
        }
    }
    running.stop().await
}

/// Creates the second store, and writes the keys of all workloads to both stores.
async fn fill_stores(running: &Running, keys: u64) -> Result<()> {
    // Write `2 * keys` keys. The transactions over two stores use keys of the second half, and all
    // other workloads use the first half.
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
    Ok(())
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
