//! Measures Conclave and etcd under the same load. `cargo xtask bench` builds both servers and runs
//! this program.

#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::builder::PossibleValue;
use clap::{Parser, ValueEnum};
use conclave_benches::fleet::{giant, upkeep};
use conclave_benches::growth::{self, Growth};
use conclave_benches::neighbours::{self, Case};
use conclave_benches::side_by_side::{self, Course};
use conclave_benches::stores::{self, Figure, Sizes};
use conclave_benches::subject::Programs;
use conclave_benches::workload::Workload;
use conclave_benches::{arrivals, calls, commands, console, failover, fleet, report, sick};
use tokio::runtime::Builder;

#[derive(Parser)]
#[command(
    name = "cargo xtask bench",
    about = "The same load against Conclave and etcd, three nodes each, in turn."
)]
struct Cli {
    #[command(flatten)]
    programs: Programs,
    /// Run only these workloads or measurements.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Only>,
    /// Numbers of clients. Each workload runs with each of these numbers.
    #[arg(long, value_delimiter = ',', default_values_t = [64, 1, 512])]
    clients: Vec<usize>,
    /// Duration of each measurement. Default: 4, or 660 with `--only fleet,giant`, or 60 with
    /// `--search`. With `--only failover`: the idle time before each failure, by default 10.
    /// With `--only sick`: the duration of each fault, by default 20.
    #[arg(long)]
    seconds: Option<f64>,
    /// Duration of the warm-up before each measurement.
    #[arg(long, default_value_t = 1.0)]
    warm_up: f64,
    /// Number of repetitions. The reports show the medians.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of keys that are written before the measurement. All requests use these keys.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Connections to each node. Default: one per 32 clients, approximately.
    #[arg(long)]
    connections: Option<usize>,
    /// Threads of the load generator.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Run no workloads. Instead, open this many new connections per second, and show whether
    /// writes become slower. Needs `--tls`.
    #[arg(long, value_name = "RATE")]
    new_connections: Option<u32>,
    /// Run no workloads. Instead, write this many new keys with one put each, and show the rate,
    /// the pauses and the bytes written.
    #[arg(long, value_name = "KEYS")]
    grow_keys: Option<u64>,
    /// With `--grow-keys`: number of clients.
    #[arg(long, default_value_t = 256)]
    grow_clients: usize,
    /// With `--grow-keys` or `--only fleet`: draw the results to this file.
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
    /// Run no workloads. Instead, create this many stores, and measure what they cost. With
    /// `--only failover`: the number of stores, by default 1000.
    #[arg(long, value_name = "NUMBER")]
    stores: Option<usize>,
    /// With `--stores`: number of seconds for which the stores stay idle.
    #[arg(long, default_value_t = 120.0)]
    idle_seconds: f64,
    /// Run no workloads. Instead, measure the CPU time that each view of the console costs the
    /// nodes. The numbers of leases, locks, watches and stores depend on `--keys`.
    #[arg(long)]
    console: bool,
    /// With `--console`: number of seconds for which each view stays open.
    #[arg(long, default_value_t = 30.0)]
    view_seconds: f64,
    /// Run no workloads. Instead, use stores heavily, and measure the waits in another store.
    /// Without a value, all cases run.
    #[arg(long, value_name = "CASES", value_delimiter = ',', num_args = 0..)]
    neighbours: Option<Vec<Case>>,
    /// With `--neighbours`: numbers of stores that are used heavily at the same time.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 20])]
    heavy_stores: Vec<usize>,
    /// Run no workloads. Instead, measure how two stores share the resources of the nodes.
    #[arg(long)]
    shares: bool,
    #[command(flatten)]
    fleet: fleet::Options,
    #[command(flatten)]
    giant: giant::Giant,
    #[command(flatten)]
    upkeep: upkeep::Upkeep,
    #[command(flatten)]
    sick: sick::Sick,
    #[command(flatten)]
    calls: calls::Calls,
}

/// The values of `--only`.
#[derive(Clone, Copy)]
enum Only {
    Calls,
    Commands,
    Fleet,
    Giant,
    Upkeep,
    Failover,
    Sick,
    Workload(Workload),
    Figure(Figure),
}

impl ValueEnum for Only {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<Only>> = LazyLock::new(|| {
            let workloads = Workload::value_variants().iter().copied().map(Only::Workload);
            let figures = Figure::value_variants().iter().copied().map(Only::Figure);
            let runs = [
                Only::Calls,
                Only::Commands,
                Only::Fleet,
                Only::Giant,
                Only::Upkeep,
                Only::Failover,
                Only::Sick,
            ];
            runs.into_iter().chain(workloads).chain(figures).collect()
        });
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Only::Fleet => {
                Some(PossibleValue::new("fleet").help("Runs many tenants with a steady load"))
            }
            Only::Giant => {
                Some(PossibleValue::new("giant").help("Runs the largest Kubernetes cluster"))
            }
            Only::Upkeep => {
                Some(PossibleValue::new("upkeep").help("Moves, saves and rewinds a large store"))
            }
            Only::Failover => {
                Some(PossibleValue::new("failover").help("Kills or stops the leader during writes"))
            }
            Only::Calls => Some(PossibleValue::new("calls").help("Times each method of the API")),
            Only::Commands => {
                Some(PossibleValue::new("commands").help("Times commands with many stores"))
            }
            Only::Sick => Some(PossibleValue::new("sick").help("Lets one node half work")),
            Only::Workload(workload) => workload.to_possible_value(),
            Only::Figure(figure) => figure.to_possible_value(),
        }
    }
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    // A single-threaded runtime lets a connection batch its requests. First, each client task that
    // has received an answer queues its next request. Then the connection's task sends all these
    // requests in one write. With several threads, the connection writes each request separately.
    let mut runtime = match cli.threads {
        0 | 1 => Builder::new_current_thread(),
        threads => {
            let mut runtime = Builder::new_multi_thread();
            runtime.worker_threads(threads);
            runtime
        }
    };
    let runtime = runtime.enable_all().build()?;
    runtime.block_on(run(cli))
}

async fn run(cli: Cli) -> Result<()> {
    let subjects = cli.programs.subjects()?;
    if cli.console {
        let duration = Duration::try_from_secs_f64(cli.view_seconds)?;
        return console::run(&subjects, cli.keys, duration).await;
    }
    let duration = Duration::try_from_secs_f64(cli.seconds.unwrap_or(4.0))?;
    if let Some(cases) = &cli.neighbours {
        return neighbours::run(&subjects, cases, &cli.heavy_stores, duration).await;
    }
    if cli.shares {
        return neighbours::shares::run(&subjects, duration).await;
    }
    if let Some(rate) = cli.new_connections {
        return arrivals::run(&subjects, rate, duration).await;
    }
    if let Some(keys) = cli.grow_keys {
        let growth = Growth { keys, clients: cli.grow_clients, nodes: cli.fleet.nodes.into() };
        return growth::run(&subjects, growth, cli.plot.as_deref()).await;
    }
    let warm_up = Duration::try_from_secs_f64(cli.warm_up)?;
    let (mut workloads, mut figures) = (Vec::new(), Vec::new());
    for &only in &cli.only {
        match only {
            Only::Fleet => {
                let duration = Duration::try_from_secs_f64(cli.seconds.unwrap_or(fleet::SECONDS))?;
                fleet::run(&subjects, &cli.fleet, duration, cli.plot.as_deref()).await?;
            }
            Only::Giant => cli.giant.run(&subjects, &cli.fleet, cli.seconds).await?,
            Only::Upkeep => cli.upkeep.run(&subjects).await?,
            Only::Calls => cli.calls.run(&subjects).await?,
            Only::Commands => commands::run(&subjects, cli.stores.unwrap_or(commands::STORES))?,
            Only::Sick => cli.sick.run(&subjects, cli.seconds).await?,
            Only::Failover => {
                let idle = Duration::try_from_secs_f64(cli.seconds.unwrap_or(failover::SECONDS))?;
                let stores = cli.stores.unwrap_or(failover::STORES);
                failover::run(&subjects, stores, cli.rounds, idle).await?;
            }
            Only::Workload(workload) => workloads.push(workload),
            Only::Figure(figure) => figures.push(figure),
        }
    }
    if !cli.only.is_empty() && workloads.is_empty() && figures.is_empty() {
        return Ok(());
    }
    if let Some(stores) = cli.stores {
        ensure!(stores > 0 && workloads.is_empty(), "--stores runs no workloads");
        let sizes = Sizes {
            stores,
            idle: Duration::try_from_secs_f64(cli.idle_seconds)?,
            clients: cli.clients.into_iter().max().unwrap_or(1),
            keys: cli.keys,
            duration,
            warm_up,
        };
        return stores::run(&subjects, &figures, &sizes).await;
    }
    ensure!(figures.is_empty(), "this measurement needs --stores");
    let course = Course {
        workloads: if workloads.is_empty() { Workload::ALL.to_vec() } else { workloads },
        clients: cli.clients,
        keys: cli.keys,
        duration,
        warm_up,
        rounds: cli.rounds,
        connections: cli.connections,
    };
    let points = side_by_side::run(&subjects, &course).await?;
    println!("{}", report::table(&points));
    for subject in &subjects {
        for workload in &course.workloads {
            print!("{}", report::breakdown(&points, subject.name, &workload.to_string()));
        }
    }
    Ok(())
}
