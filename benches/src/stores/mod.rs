//! Measures the cost of many stores in one cluster. The output is a Markdown table, as in
//! `docs/performance.md`.

mod idle;
mod joining;

use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use conclave_api::conclave::v1::{CreateRequest, Store};

use crate::connection::{Call, Connection};
use crate::subject::Subject;

/// Number of requests that create stores at the same time.
const CREATORS: usize = 64;

/// A measurement of stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Figure {
    /// Needs `--stores`. Measures how many stores the cluster creates per second.
    Create,
    /// Needs `--stores`. Measures the memory, the disk space and the CPU time of idle stores.
    Idle,
    /// Needs `--stores`. Sends the first request to stores that have been idle.
    FirstRequest,
    /// Needs `--stores`. Measures the memory, the disk space and the first request of idle stores
    /// after heavy writes.
    Used,
    /// Needs `--stores`. Measures how stores move to a node that joins a cluster of five nodes.
    Join,
}

/// The parameters of the measurements.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Number of stores. Some measurements use fewer stores.
    pub stores: usize,
    /// Time for which the stores are idle. The CPU time is measured in the second half of this
    /// time.
    pub idle: Duration,
    /// Number of clients that generate the full load.
    pub clients: usize,
    /// Number of keys, in all stores together.
    pub keys: u64,
    /// Duration of each measurement with clients.
    pub duration: Duration,
    /// Duration of the warm-up before each measurement with clients.
    pub warm_up: Duration,
}

/// Runs the measurements in `figures`. If `figures` is empty, runs all measurements.
///
/// # Errors
/// A server or a request fails.
pub async fn run(subjects: &[Subject], figures: &[Figure], sizes: &Sizes) -> Result<()> {
    let wants = |figure| figures.is_empty() || figures.contains(&figure);
    let conclave = subjects.iter().find(|subject| !subject.is_etcd() && !subject.tls);
    heading();
    if let Some(conclave) = conclave {
        if [Figure::Create, Figure::Idle, Figure::FirstRequest].into_iter().any(wants) {
            idle::run(conclave, &wants, sizes).await.context("idle stores")?;
        }
        if wants(Figure::Used) {
            idle::used(conclave, sizes).await.context("stores after heavy writes")?;
        }
        if wants(Figure::Join) {
            joining::run(conclave, sizes).await.context("a node joins")?;
        }
    }
    Ok(())
}

/// Prints the heading of the table.
pub(crate) fn heading() {
    println!("| figure | result | goal |\n|---|---|---|");
}

/// Prints a row of the table immediately, so that a later failure loses no result.
pub(crate) fn row(figure: &str, result: impl Display, goal: &str) {
    println!("| {figure} | {result} | {goal} |");
}

/// The name of the store with this index.
pub(crate) fn name(index: usize) -> String {
    format!("store-{index}")
}

/// Creates stores. Up to [`CREATORS`] requests are in progress at the same time.
pub(crate) async fn create(connections: &[Connection], stores: Range<usize>) -> Result<()> {
    let creators: Vec<_> = (0..CREATORS.min(stores.len()))
        .map(|creator| {
            let mut connection = connections[creator % connections.len()].clone();
            let mine = stores.clone().skip(creator).step_by(CREATORS);
            tokio::spawn(async move {
                for name in mine.map(name) {
                    let request = CreateRequest { name, ..CreateRequest::default() };
                    let created = connection.ask::<Store>(Call::StoreCreate, &request).await;
                    created.with_context(|| format!("creating {}", request.name))?;
                }
                anyhow::Ok(())
            })
        })
        .collect();
    for creator in creators {
        creator.await??;
    }
    Ok(())
}
