//! Measures whether new TLS connections delay the messages between the nodes.
//!
//! The benchmark sends puts at a low rate, over one connection to each node. Meanwhile, other
//! threads open new connections. Both a put and a heartbeat need a round trip between the leader
//! and another node. So the latency of the puts also shows how much heartbeats are delayed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{StatusRequest, StatusResponse};
use hdrhistogram::Histogram;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::connection::{Call, Connection, Framed};
use crate::subject::{Running, Subject};
use crate::workload::{put, random_of};

/// Time between two puts.
const PUT_EVERY: Duration = Duration::from_millis(10);
/// Maximum number of one thread's new connections that are still waiting for their first answer. At
/// this limit, the thread opens connections more slowly than requested.
const VISITS_MAX: usize = 100;
const KEYS: u64 = 1_000;
/// Number of threads that open connections.
const OPENERS: u32 = 2;

/// Measures each [`Subject`] that uses TLS. The first measurement runs without new connections, and
/// the second runs with `rate` new connections per second. Prints the latencies of puts and the
/// number of elections.
///
/// # Errors
/// A server fails.
pub async fn run(subjects: &[Subject], rate: u32, duration: Duration) -> Result<()> {
    ensure!(subjects.iter().any(|subject| subject.tls), "--new-connections needs --tls");
    println!(
        "{:<14}{:>14}{:>9}{:>9}{:>9}{:>9}{:>11}",
        "subject", "connections/s", "puts", "p50 ms", "p99 ms", "max ms", "elections"
    );
    for subject in subjects.iter().filter(|subject| subject.tls) {
        let running = Arc::new(subject.start()?);
        for rate in [0, rate] {
            let connections = running.connect(1).await?;
            let (term, began) = (term(&running).await?, Instant::now());
            let openers = open(&running, rate);
            let latencies = write(connections, duration).await;
            let seconds = began.elapsed().as_secs_f64();
            let opened = openers.end()?;
            let latencies = latencies?;
            let millis = |micros: u64| micros as f64 / 1e3;
            println!(
                "{:<14}{:>14.0}{:>9}{:>9.2}{:>9.2}{:>9.2}{:>11}",
                subject.name,
                opened as f64 / seconds,
                latencies.len(),
                millis(latencies.value_at_quantile(0.5)),
                millis(latencies.value_at_quantile(0.99)),
                millis(latencies.max()),
                self::term(&running).await? - term,
            );
        }
        if let Some(running) = Arc::into_inner(running) {
            running.stop().await?;
        }
    }
    Ok(())
}

/// The current term. Each election increases the term.
async fn term(running: &Running) -> Result<u64> {
    let mut connections = running.connect(1).await?;
    let request = Framed::new(&StatusRequest {});
    let answer = connections[0].call(Call::Status, &request).await?;
    Ok(answer.decode::<StatusResponse>()?.raft_term)
}

/// Sends puts at regular intervals, and uses `connections` in turn. Returns the latencies in
/// microseconds.
async fn write(mut connections: Vec<Connection>, duration: Duration) -> Result<Histogram<u32>> {
    let (mut latencies, mut random) = (Histogram::new(3)?, random_of(0));
    let (mut ticks, end) = (interval(PUT_EVERY), Instant::now() + duration);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while Instant::now() < end {
        ticks.tick().await;
        let index = random.below(KEYS);
        let request = Framed::new(&put(index, &mut random));
        let connection = index as usize % connections.len();
        let sent = Instant::now();
        connections[connection].call(Call::Put, &request).await?;
        latencies.record(sent.elapsed().as_micros() as u64)?;
    }
    Ok(latencies)
}

/// Threads that keep opening connections until [`end`](Self::end) is called.
struct Openers {
    are_done: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<u64>>>,
}

impl Openers {
    /// Ends the threads, and returns the number of connections that they opened.
    fn end(self) -> Result<u64> {
        self.are_done.store(true, Relaxed);
        self.threads.into_iter().map(|thread| thread.join().expect("no panic")).sum()
    }
}

/// Starts to open `rate` connections per second.
fn open(running: &Arc<Running>, rate: u32) -> Openers {
    let are_done = Arc::new(AtomicBool::new(false));
    let start = |_| {
        let (running, are_done) = (Arc::clone(running), Arc::clone(&are_done));
        let every = Duration::from_secs(OPENERS.into()) / rate;
        thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(visit_all(&running, every, &are_done))
        })
    };
    let threads = (0..if rate == 0 { 0 } else { OPENERS }).map(start).collect();
    Openers { are_done, threads }
}

/// Opens new connections to the nodes in turn. `every` is the time between two new connections.
/// Each connection is closed after its first answer. Returns the number of connections.
async fn visit_all(running: &Arc<Running>, every: Duration, are_done: &AtomicBool) -> Result<u64> {
    let (mut visits, mut opened) = (JoinSet::new(), 0);
    let mut ticks = interval(every);
    // After a delay, the timer fires all missed ticks at once. This keeps the average rate
    // constant.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    for node in 0.. {
        if are_done.load(Relaxed) {
            break;
        }
        ticks.tick().await;
        let running = Arc::clone(running);
        visits.spawn(async move { visit(&running, node).await });
        while let Some(visited) = match visits.len() {
            VISITS_MAX.. => visits.join_next().await,
            _ => visits.try_join_next(),
        } {
            visited?.context("a new connection failed")?;
            opened += 1;
        }
    }
    Ok(opened)
}

/// Connects to one node and sends one request.
async fn visit(running: &Running, node: usize) -> Result<()> {
    let mut connection: Connection = running.connect_to(node).await?;
    connection.call(Call::Status, &Framed::new(&StatusRequest {})).await?;
    Ok(())
}
