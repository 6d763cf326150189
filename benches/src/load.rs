//! Runs the clients in a closed loop: each client has one operation in progress and starts the next
//! operation when the answer arrives.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::v3lockpb::{LockResponse, UnlockRequest};
use conclave_consensus::Random;
use hdrhistogram::Histogram;
use tokio::task::JoinHandle;

use crate::connection::{Answer, Call, CallError, Connection, Conversation, Framed};
use crate::process::{self, Sample};
use crate::workload::{Workload, random_of};

/// Maximum latency in the histogram, in microseconds. Longer latencies are recorded as this value.
const LATENCY_MAX_US: u64 = 60_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
/// Maximum number of consecutive errors before a client gives up. With so many errors, the results
/// say nothing about the speed of the servers.
const ERRORS_IN_A_ROW_MAX: u32 = 100;
/// Maximum time for which a measurement continues after its duration, while it has no answer.
const EXTENSION_MAX: Duration = Duration::from_secs(10);

/// The parameters of one measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The workload to run.
    pub workload: Workload,
    /// Number of clients.
    pub clients: usize,
    /// Number of keys that exist before the measurement.
    pub keys: u64,
    /// The leases that the workload needs. The leases are granted in advance, and the clients use
    /// them in turn.
    pub leases: Arc<[i64]>,
    /// The names of the stores. Each client uses one store. If the list is empty, all clients use
    /// the store `default`.
    pub stores: Arc<[String]>,
    /// Duration of the warm-up before the measurement. During the warm-up, connections, caches and
    /// batch sizes stabilize.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub duration: Duration,
}

/// The results of one measurement.
#[derive(Debug)]
pub struct Measured {
    /// Answers per second.
    pub operations_per_second: f64,
    /// Latencies in microseconds.
    pub latencies_us: Histogram<u32>,
    /// CPU time of all servers together, in microseconds per operation.
    pub server_cpu_us: f64,
    /// For each kind of thread: its name, its CPU time in microseconds per operation, and its
    /// number of waits per operation. A wait means that the thread gives up the CPU voluntarily.
    pub threads: Vec<(String, f64, f64)>,
    /// CPU time of the load generator, in microseconds per operation.
    pub client_cpu_us: f64,
    /// Resident memory of each server after the measurement, in bytes.
    pub resident_bytes: Vec<u64>,
    /// Number of requests with an error or an incomplete answer.
    pub errors: u64,
    /// The text of one of the errors.
    pub error: Option<String>,
}

/// Measures the resources that the server processes use during a period.
#[derive(Debug)]
pub struct Meter<'a> {
    pids: &'a [u32],
    before: Sample,
    own_before: f64,
    started: Instant,
}

impl<'a> Meter<'a> {
    /// Starts the measurement.
    ///
    /// # Errors
    /// Fails if a server has exited.
    pub fn start(pids: &'a [u32]) -> Result<Self> {
        Ok(Self {
            pids,
            before: Sample::of(pids)?,
            own_before: process::own_cpu_us()?,
            started: Instant::now(),
        })
    }

    /// Ends the measurement.
    fn stop(self) -> Result<Used<'a>> {
        let elapsed = self.started.elapsed();
        let servers = Sample::of(self.pids)?.since(&self.before);
        Ok(Used {
            pids: self.pids,
            elapsed,
            servers,
            own_cpu_us: process::own_cpu_us()? - self.own_before,
        })
    }

    /// Ends the measurement and combines it with the clients' results.
    ///
    /// # Errors
    /// Fails if a server has exited, or if no request was answered.
    pub fn measured(self, seen: Seen) -> Result<Measured> {
        self.stop()?.by(seen)
    }
}

/// The resources used during a period.
struct Used<'a> {
    pids: &'a [u32],
    elapsed: Duration,
    servers: Sample,
    own_cpu_us: f64,
}

impl Used<'_> {
    fn by(self, seen: Seen) -> Result<Measured> {
        let operations = seen.latencies_us.len();
        ensure!(operations > 0, "nothing was answered: {}", seen.error.unwrap_or_default());
        let each = |amount: f64| amount / operations as f64;
        let mut threads: Vec<(String, f64, f64)> = self
            .servers
            .threads
            .into_iter()
            .map(|(name, u)| (name, each(u.cpu_us), each(u.waits as f64)))
            .collect();
        threads.sort_by(|a, b| b.1.total_cmp(&a.1));
        Ok(Measured {
            operations_per_second: operations as f64 / self.elapsed.as_secs_f64(),
            latencies_us: seen.latencies_us,
            server_cpu_us: each(self.servers.total.cpu_us),
            threads,
            client_cpu_us: each(self.own_cpu_us),
            resident_bytes: process::resident_bytes(self.pids)?,
            errors: seen.errors,
            error: seen.error,
        })
    }
}

#[derive(Clone, Copy, PartialEq)]
#[repr(u8)]
enum Phase {
    WarmUp,
    Measure,
    Stop,
}

/// The state that a measurement shares with its clients.
struct Progress {
    /// A [`Phase`].
    phase: AtomicU8,
    /// Whether an answer has arrived in the phase `Measure`.
    has_answer: AtomicBool,
}

/// Runs a workload over `connections` and measures the resource usage of the processes in `pids`.
///
/// # Errors
/// Fails if a server has exited, or if no request was answered.
pub async fn run(plan: &Plan, connections: &[Connection], pids: &[u32]) -> Result<Measured> {
    let progress = Arc::new(Progress {
        phase: AtomicU8::new(Phase::WarmUp as u8),
        has_answer: AtomicBool::new(false),
    });
    let clients = (0..plan.clients).map(|index| Client::new(plan, index, connections));
    let clients: Vec<Client> = clients.collect::<Result<_>>()?;
    let clients: Vec<_> = clients
        .into_iter()
        .map(|client| tokio::spawn(drive(client, Arc::clone(&progress))))
        .collect();

    tokio::time::sleep(plan.warm_up).await;
    let meter = Meter::start(pids)?;
    progress.phase.store(Phase::Measure as u8, Ordering::Relaxed);
    tokio::time::sleep(plan.duration).await;
    // One slow sync can outlast a short round. Extend such a round, so that it has a result.
    let extended_until = Instant::now() + EXTENSION_MAX;
    while !progress.has_answer.load(Ordering::Relaxed)
        && !clients.iter().all(JoinHandle::is_finished)
        && Instant::now() < extended_until
    {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    progress.phase.store(Phase::Stop as u8, Ordering::Relaxed);
    let used = meter.stop()?;

    let mut seen = Seen::new()?;
    for client in clients {
        seen.merge(client.await??)?;
    }
    used.by(seen)
}

/// The results that the clients have recorded.
#[derive(Debug)]
pub struct Seen {
    latencies_us: Histogram<u32>,
    errors: u64,
    error: Option<String>,
}

impl Seen {
    /// Creates an empty result.
    ///
    /// # Errors
    /// Never, because the histogram's limits are valid.
    pub fn new() -> Result<Seen> {
        let latencies_us = Histogram::new_with_bounds(1, LATENCY_MAX_US, SIGNIFICANT_DIGITS)
            .context("histogram")?;
        Ok(Seen { latencies_us, errors: 0, error: None })
    }

    /// Records a successful operation.
    pub fn answered(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX_US);
        self.latencies_us.saturating_record(us.clamp(1, LATENCY_MAX_US));
    }

    fn merge(&mut self, other: Seen) -> Result<()> {
        self.latencies_us.add(&other.latencies_us)?;
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
        Ok(())
    }
}

/// One client. It uses all connections in turn, so that every client sends the same share of its
/// requests directly to the leader.
struct Client {
    plan: Plan,
    index: usize,
    random: Random,
    connections: Vec<Connection>,
    operations: usize,
    /// The open stream, if the workload uses a stream. `None` until the first request.
    conversation: Option<Conversation>,
}

impl Client {
    fn new(plan: &Plan, index: usize, connections: &[Connection]) -> Result<Self> {
        let random = random_of(index as u64 + 1);
        let connections = match index.checked_rem(plan.stores.len()) {
            Some(store) => Connection::all_in_store(connections, &plan.stores[store])?,
            None => connections.to_vec(),
        };
        let plan = plan.clone();
        Ok(Self { plan, index, random, connections, operations: 0, conversation: None })
    }

    fn request(&mut self) -> Framed {
        let Plan { workload, clients, keys, leases, .. } = &self.plan;
        self.operations += 1;
        let turn = self.index + self.operations * clients;
        let lease = turn.checked_rem(leases.len()).map_or(0, |turn| leases[turn]);
        workload.request(&mut self.random, *keys, self.index, lease)
    }

    async fn operate(&mut self, request: &Framed) -> Result<Answer, CallError> {
        let turn = (self.index + self.operations) % self.connections.len();
        let connection = &mut self.connections[turn];
        let call = self.plan.workload.call();
        match call {
            Call::Lock => {
                let answer = connection.call(call, request).await?;
                let owned: LockResponse =
                    answer.decode().map_err(|error| CallError::Broken(error.to_string()))?;
                connection.call(Call::Unlock, &Framed::new(&UnlockRequest { key: owned.key })).await
            }
            Call::LeaseKeepAlive => {
                let conversation = match &mut self.conversation {
                    Some(conversation) => conversation,
                    none => none.insert(connection.converse(call).await?),
                };
                conversation.ask(request).await
            }
            _ => connection.call(call, request).await,
        }
    }
}

async fn drive(mut client: Client, progress: Arc<Progress>) -> Result<Seen> {
    let Progress { phase, has_answer } = &*progress;
    let Plan { workload, clients, keys, .. } = client.plan;
    let interval = workload.interval(clients, keys);
    let mut next = tokio::time::Instant::now()
        + interval.unwrap_or_default().mul_f64(client.index as f64 / clients as f64);
    let mut seen = Seen::new()?;
    let mut errors_in_a_row = 0;
    loop {
        if let Some(interval) = interval {
            tokio::time::sleep_until(next).await;
            next += interval;
        }
        let request = client.request();
        let begun = phase.load(Ordering::Relaxed);
        if begun == Phase::Stop as u8 || errors_in_a_row == ERRORS_IN_A_ROW_MAX {
            return Ok(seen);
        }
        let sent = Instant::now();
        let answer = client.operate(&request).await;
        let latency = sent.elapsed();
        let error = match answer {
            Ok(answer) if workload.accepts(&answer, keys) => {
                errors_in_a_row = 0;
                // Count only the answers that arrive in the `Measure` phase, because the duration
                // and the CPU usage are measured only for that phase.
                if phase.load(Ordering::Relaxed) == Phase::Measure as u8 {
                    seen.answered(latency);
                    if seen.latencies_us.len() == 1 {
                        has_answer.store(true, Ordering::Relaxed);
                    }
                }
                continue;
            }
            Ok(answer) => format!("an answer of only {} bytes", answer.len()),
            Err(error) => error.to_string(),
        };
        errors_in_a_row += 1;
        seen.errors += 1;
        seen.error = Some(error);
    }
}
