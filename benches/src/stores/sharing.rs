//! Measures how stores share a cluster under load: puts that are spread over many stores, and puts
//! in a quiet store while another store is busy.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use tokio::runtime::Builder;

use super::{Sizes, create, name, row};
use crate::arrivals;
use crate::connection::Connection;
use crate::load::{self, Measured, Plan};
use crate::process::{MERGE_THREAD, Sample};
use crate::report::{THREAD_CPU_US_MIN, middle};
use crate::subject::{Running, Subject, fill};
use crate::workload::Workload;

/// Maximum number of stores over which the puts are spread.
pub(super) const SPREAD_MAX: usize = 100;
/// Approximate number of clients per connection.
const CLIENTS_A_CONNECTION: usize = 32;

/// Measures writes to these stores under full load.
pub(super) async fn write(running: &Running, stores: &[String], sizes: &Sizes) -> Result<Measured> {
    run(running, stores, Workload::Put, sizes).await
}

/// Measures a workload in these stores under full load.
async fn run(
    running: &Running,
    stores: &[String],
    workload: Workload,
    sizes: &Sizes,
) -> Result<Measured> {
    let nodes = running.cluster.servers().len();
    let each = sizes.clients.div_ceil(nodes * CLIENTS_A_CONNECTION);
    let plan = Plan {
        workload,
        clients: sizes.clients,
        keys: keys_per_store(stores.len(), sizes),
        leases: Arc::default(),
        stores: stores.into(),
        warm_up: sizes.warm_up,
        duration: sizes.duration,
    };
    let measured = load::run(&plan, &running.connect(each).await?, &running.pids()).await?;
    let error = measured.error.as_deref().unwrap_or_default();
    ensure!(measured.errors == 0, "{} requests failed: {error}", measured.errors);
    let threads = measured.threads.iter().filter(|(_, cpu_us, _)| *cpu_us >= THREAD_CPU_US_MIN);
    let threads: Vec<_> = threads.map(|(name, cpu_us, _)| format!("{name} {cpu_us:.1}")).collect();
    eprintln!(
        "  {} stores: {:.0} requests/s, CPU {:.1} us ({})",
        stores.len(),
        measured.operations_per_second,
        measured.server_cpu_us,
        threads.join(", ")
    );
    Ok(measured)
}

fn keys_per_store(stores: usize, sizes: &Sizes) -> u64 {
    (sizes.keys / stores as u64).max(1)
}

/// A cluster whose clients write to some of its stores.
struct Spread<'a> {
    running: Running,
    used: &'a [String],
    puts: u64,
}

impl<'a> Spread<'a> {
    /// Starts a cluster with `stores` stores, and fills the stores in `used`.
    async fn start(
        subject: &Subject,
        stores: usize,
        used: &'a [String],
        sizes: &Sizes,
    ) -> Result<Self> {
        let running = subject.start()?;
        let connections = running.connect(1).await?;
        create(&connections, 0..stores).await?;
        for store in used {
            let connections = Connection::all_in_store(&connections, store)?;
            fill(&connections, keys_per_store(used.len(), sizes), &Arc::default()).await?;
        }
        Ok(Self { running, used, puts: 0 })
    }

    /// Writes for one round. The round has no warm-up, because all CPU time counts.
    async fn write(&mut self, sizes: &Sizes) -> Result<()> {
        let sizes = Sizes { warm_up: Duration::ZERO, ..*sizes };
        self.puts += write(&self.running, self.used, &sizes).await?.latencies_us.len();
        Ok(())
    }

    fn sample(&self) -> Result<Sample> {
        Sample::of(&self.running.pids())
    }

    /// The CPU time of all nodes since `before`, divided by the number of puts. The second result
    /// is the part of this time that the merges have used.
    fn cpu_us(&self, before: &Sample) -> Result<(f64, f64)> {
        let (used, puts) = (self.sample()?.since(before), self.puts as f64);
        Ok((used.total.cpu_us / puts, used.thread_cpu_us(MERGE_THREAD)? / puts))
    }
}

/// Compares the CPU time of puts in many stores with the CPU time of puts in one store.
///
/// Writes cause checkpoints and merges, which run up to two minutes later. So each case has its own
/// cluster, and all CPU time of this cluster counts, including an idle time at the end. The
/// clusters get their load in turn, because the speed of a shared machine drifts.
pub(super) async fn spread(subject: &Subject, sizes: &Sizes) -> Result<()> {
    let stores: Vec<String> = (0..sizes.stores.min(SPREAD_MAX)).map(name).collect();
    let mut one = Spread::start(subject, stores.len(), &stores[..1], sizes).await?;
    let mut many = Spread::start(subject, stores.len(), &stores, sizes).await?;
    let (one_before, many_before) = (one.sample()?, many.sample()?);
    for _ in 0..sizes.rounds {
        one.write(sizes).await?;
        many.write(sizes).await?;
    }
    tokio::time::sleep(sizes.idle).await;
    let (one_us, one_merges_us) = one.cpu_us(&one_before)?;
    let (many_us, many_merges_us) = many.cpu_us(&many_before)?;
    let what = format!(
        "CPU time of a put, {} clients: in one store, and spread over {}",
        sizes.clients,
        stores.len()
    );
    let more_percent = (many_us / one_us - 1.0) * 1e2;
    let result = format!("{one_us:.1} µs and {many_us:.1} µs ({more_percent:+.0} %)");
    row(&what, result, "at most 15 % more");
    let merges = format!("{one_merges_us:.1} µs and {many_merges_us:.1} µs");
    row("the part of this time that merges use", merges, "");
    one.running.stop().await?;
    many.running.stop().await
}

/// Measures the latency of puts in a quiet store: first alone, and then while another store is
/// under the full load of `workload`. Also measures how much the quiet store slows down the busy
/// store.
pub(super) async fn quiet(subject: &Subject, workload: Workload, sizes: &Sizes) -> Result<()> {
    let running = subject.start()?;
    let (quiet, busy) = (name(0), [name(1)]);
    let connections = running.connect(1).await?;
    create(&connections, 0..2).await?;
    let (mut alone, mut beside) = (Histogram::<u32>::new(3)?, Histogram::<u32>::new(3)?);
    let (mut rates_alone, mut rates_beside) = (Vec::new(), Vec::new());
    // Measure this first. Writes to the busy store cause merges some seconds later.
    for _ in 0..sizes.rounds {
        alone.add(ended(write_steadily(&running, &quiet, Duration::ZERO, sizes.duration))?)?;
    }
    if workload != Workload::Put {
        fill(&Connection::all_in_store(&connections, &busy[0])?, sizes.keys, &Arc::default())
            .await?;
    }
    for _ in 0..sizes.rounds {
        let writer = write_steadily(&running, &quiet, sizes.warm_up, sizes.duration);
        rates_beside.push(run(&running, &busy, workload, sizes).await?.operations_per_second);
        beside.add(ended(writer)?)?;
    }
    for _ in 0..sizes.rounds {
        rates_alone.push(run(&running, &busy, workload, sizes).await?.operations_per_second);
    }
    let p99_ms = |latencies: &Histogram<u32>| latencies.value_at_quantile(0.99) as f64 / 1e3;
    let (alone, beside) = (p99_ms(&alone), p99_ms(&beside));
    let what = format!(
        "p99 of puts in a quiet store: alone, and while {} clients run `{workload}` in another \
         store",
        sizes.clients
    );
    let result = format!("{alone:.1} ms and {beside:.1} ms ({:.1} times)", beside / alone);
    row(&what, result, "at most 3 times");
    let what = "requests per second in the busy store: alone, and while the quiet store has writes";
    row(what, format!("{:.0} and {:.0}", middle(rates_alone), middle(rates_beside)), "");
    running.stop().await
}

type Writer = JoinHandle<Result<Histogram<u32>>>;

/// Waits for `pause`, and then writes to a store at regular intervals. The writer has its own
/// thread, so that the other clients do not delay it.
fn write_steadily(running: &Running, store: &str, pause: Duration, duration: Duration) -> Writer {
    let (endpoints, store) = (running.cluster.endpoints(), store.to_owned());
    thread::spawn(move || {
        Builder::new_current_thread().enable_all().build()?.block_on(async {
            let mut connections = Vec::new();
            for endpoint in &endpoints {
                connections.push(Connection::open(endpoint).await?.in_store(&store)?);
            }
            tokio::time::sleep(pause).await;
            arrivals::write(connections, duration).await
        })
    })
}

/// Waits until the writer has ended. Returns its latencies in microseconds.
fn ended(writer: Writer) -> Result<Histogram<u32>> {
    writer.join().ok().context("the writer has panicked")?
}
