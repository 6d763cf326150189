//! Measures the *subjects* in turn. The subjects are the kinds of servers under test.
//!
//! In each round, every subject starts, runs all measurements, and stops. Only one subject runs at
//! a time, so that its background work does not affect the other subjects. Several rounds reduce
//! the noise from changes in the machine's load.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::connection::{Call, Connection};
use crate::load::{self, Measured, Plan};
use crate::memory::Memory;
use crate::subject::{Running, Subject, fill};
use crate::workload::{LEASE_SECONDS, Workload, large_values};
use crate::{expiry, stores, watching};

/// Approximate number of clients per connection.
pub(crate) const CLIENTS_A_CONNECTION: usize = 32;

/// The measurements to run, and their parameters.
#[derive(Clone, Debug)]
pub struct Course {
    /// The workloads, in the order in which they run.
    pub workloads: Vec<Workload>,
    /// Each workload runs with each of these numbers of clients.
    pub clients: Vec<usize>,
    /// Number of keys that are written before the measurements.
    pub keys: u64,
    /// Duration of each measurement.
    pub duration: Duration,
    /// Duration of the warm-up.
    pub warm_up: Duration,
    /// Number of rounds.
    pub rounds: usize,
    /// Number of connections to each node. `None` means about one connection per 32 clients.
    pub connections: Option<usize>,
}

impl Course {
    /// Opens the connections for this number of clients.
    async fn connect(&self, running: &Running, clients: usize) -> Result<Vec<Connection>> {
        let nodes = running.cluster.servers().len();
        let each = self.connections.unwrap_or(clients.div_ceil(nodes * CLIENTS_A_CONNECTION));
        running.connect(each).await
    }

    /// The plan for one measurement in the store `default`, without leases.
    fn plan(&self, workload: Workload, clients: usize) -> Plan {
        Plan {
            workload,
            clients,
            keys: self.keys,
            leases: Arc::default(),
            stores: Arc::default(),
            warm_up: self.warm_up,
            duration: self.duration,
        }
    }
}

/// One measurement of one subject.
#[derive(Debug)]
pub struct Point {
    /// The subject's name.
    pub subject: &'static str,
    /// A description of the workload.
    pub what: String,
    /// Number of clients.
    pub clients: usize,
    /// The results of the measurement.
    pub measured: Measured,
    /// The memory of all nodes after the workload.
    pub memory: Memory,
    /// An additional result of the workload, such as the memory of each watch.
    pub note: Option<Note>,
}

/// An additional result of a measurement.
#[derive(Debug)]
pub struct Note {
    /// The main number in the text. The table shows the note with the median of these numbers.
    pub figure: f64,
    /// The text for the table.
    pub text: String,
}

impl Note {
    /// A note that consists of a number and its unit.
    pub(crate) fn of(figure: f64, unit: &str) -> Self {
        Self { figure, text: format!("{figure:.0} {unit}") }
    }
}

/// Measures all subjects, which are the servers to compare.
///
/// # Errors
/// A server does not start, or ends unexpectedly.
pub async fn run(subjects: &[Subject], course: &Course) -> Result<Vec<Point>> {
    let mut points = Vec::new();
    for round in 1..=course.rounds {
        for subject in subjects {
            eprintln!("round {round} of {}: {}", course.rounds, subject.name);
            measure(subject, course, &mut points)
                .await
                .with_context(|| format!("measuring {}", subject.name))?;
        }
    }
    Ok(points)
}

async fn measure(subject: &Subject, course: &Course, points: &mut Vec<Point>) -> Result<()> {
    let running = subject.start()?;
    running.fill(course.keys, &Arc::default()).await?;
    for &workload in &course.workloads {
        if workload == Workload::TxnAcross {
            if subject.is_etcd() {
                continue;
            }
            let connections = running.connect(1).await?;
            stores::create(&connections, 0..1).await?;
            let second = Connection::all_in_store(&connections, &stores::name(0))?;
            fill(&second, course.keys, &Arc::default()).await?;
        }
        if workload == Workload::RangeLarge {
            let mut connection = running.connect_to(0).await?;
            for txn in large_values() {
                connection.call(Call::Txn, &txn).await?;
            }
        }
        for &clients in &course.clients {
            if clients != course.clients[0] && workload.has_own_clients() {
                continue;
            }
            for (what, measured, note) in point(&running, course, workload, clients)
                .await
                .with_context(|| format!("{workload} by {clients} clients"))?
            {
                eprintln!(
                    "  {what:<22}{clients:>4} clients {:>9.0}/s  p99 {:>7.2} ms  server CPU \
                     {:>6.1} us  own CPU {:>5.1} us  {}",
                    measured.operations_per_second,
                    measured.latencies_us.value_at_quantile(0.99) as f64 / 1000.0,
                    measured.server_cpu_us,
                    measured.client_cpu_us,
                    note.as_ref().map_or("", |note| &note.text)
                );
                let memory = Memory::of(running.cluster.servers())?;
                points.push(Point { subject: subject.name, what, clients, measured, memory, note });
            }
        }
    }
    running.stop().await
}

type Found = (String, Measured, Option<Note>);

async fn point(
    running: &Running,
    course: &Course,
    workload: Workload,
    clients: usize,
) -> Result<Vec<Found>> {
    let connections = course.connect(running, clients).await?;
    let leases = running.grant(workload.leases(clients, course.keys), || LEASE_SECONDS).await?;
    let plan = Plan { leases, ..course.plan(workload, clients) };
    let what = workload.to_string();
    Ok(match workload {
        Workload::WatchFanOut => {
            let (measured, memory) = watching::fan_out(running, &plan, &connections).await?;
            vec![(what, measured, Some(memory))]
        }
        Workload::WatchEach => {
            let (measured, memory) = watching::each(running, &plan, &connections).await?;
            vec![(what, measured, Some(memory))]
        }
        Workload::WatchHistory => {
            let (calm, busy, read) = watching::history(running, &plan, &connections).await?;
            vec![("put, no watches".to_owned(), calm, None), (what, busy, Some(read))]
        }
        Workload::LeaseExpiry => {
            let (calm, storm, left) = expiry::run(running, &plan, &connections).await?;
            vec![
                ("put, leases wait".to_owned(), calm, None),
                ("put, leases end".to_owned(), storm, Some(left)),
            ]
        }
        _ => vec![(what, load::run(&plan, &connections, &running.pids()).await?, None)],
    })
}
