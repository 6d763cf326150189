//! Measures how long a store accepts no write after its leader has failed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_api::etcdserverpb::StatusResponse;
use futures::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use xtask::server::Server;

use crate::connection::{Call, Connection, Framed};
use crate::report::middle;
use crate::stores;
use crate::subject::Subject;
use crate::workload::{put, random_of};

/// The default pause before each failure. In this time, leaders spread and stores become quiet.
pub const SECONDS: f64 = 10.0;
/// The default number of stores in the cluster with many stores.
pub const STORES: usize = 1_000;
/// The time between two puts. A put starts also if earlier puts have no answer.
const PERIOD: Duration = Duration::from_millis(5);
/// The time for which puts run before the failure.
const LEAD: Duration = Duration::from_millis(200);
/// Maximum time from the failure to the end of a round.
const PATIENCE: Duration = Duration::from_secs(60);

type Failure = fn(&mut Server) -> Result<()>;

/// Like a vanished host, a stopped process neither closes nor refuses connections.
const FAILURES: [(&str, Failure); 2] =
    [("`kill -9`", Server::kill), ("the host vanishes", |server| server.pause())];

#[derive(Default)]
struct Round {
    /// From the failure to the first acknowledged put that started after it.
    pause: Duration,
    /// The longest duration of a put, including failed puts.
    longest: Duration,
    /// From the failure until every store has accepted a put.
    all_stores: Duration,
    failed: u64,
}

/// Prints a row for each subject and failure, with one store and with `stores` stores. Each round
/// starts a new cluster, and leaves it `idle` before the failure.
///
/// # Errors
/// A server does not start, or a store does not recover within a minute.
pub async fn run(subjects: &[Subject], stores: usize, rounds: usize, idle: Duration) -> Result<()> {
    println!(
        "| system | stores | failure | ms without a write: median, worst | longest put, ms \
         | ms until all stores have written | failed puts |\n{}|",
        "|---".repeat(7)
    );
    for subject in subjects {
        let many = (stores > 1 && !subject.is_etcd()).then_some(stores);
        for stores in [1].into_iter().chain(many) {
            for (name, failure) in FAILURES {
                let what = format!("{} | {stores} | {name}", subject.name);
                let mut all = Vec::new();
                for _ in 0..rounds.max(1) {
                    all.push(round(subject, stores, failure, idle).await.context(what.clone())?);
                }
                let cell = |of: fn(&Round) -> Duration| {
                    let times: Vec<f64> = all.iter().map(|it| of(it).as_secs_f64() * 1e3).collect();
                    let worst = times.iter().copied().fold(0.0, f64::max);
                    format!("{:.0}, {worst:.0}", middle(times))
                };
                println!(
                    "| {what} | {} | {} | {} | {} |",
                    cell(|it| it.pause),
                    cell(|it| it.longest),
                    cell(|it| it.all_stores),
                    all.iter().map(|it| it.failed).sum::<u64>()
                );
            }
        }
    }
    Ok(())
}

async fn round(subject: &Subject, count: usize, failure: Failure, idle: Duration) -> Result<Round> {
    let mut running = subject.start()?;
    let mut nodes = running.connect(1).await?;
    let request = Framed::new(&put(0, &mut random_of(0)));
    if count > 1 {
        stores::create(&nodes, 0..count).await?;
        nodes = Connection::all_in_store(&nodes, &stores::name(0))?;
        timeout(PATIENCE, write_others(&nodes, count, &request)).await.context("filling")??;
    }
    sleep(idle).await;
    let leader = leader(&mut nodes).await?;
    nodes.remove(leader);
    let mut writer = Writer { nodes, request, puts: JoinSet::new(), round: Round::default() };
    let measuring = async {
        writer.write_past(Instant::now() + LEAD).await?;
        let failed = Instant::now();
        failure(&mut running.cluster.servers_mut()[leader])?;
        // A signal takes a moment to stop all threads.
        writer.write_past(Instant::now() + PERIOD).await?;
        writer.round.pause = failed.elapsed();
        let failures = write_others(&writer.nodes, count, &writer.request).await?;
        writer.round.all_stores = failed.elapsed();
        writer.round.failed += failures;
        while let Some(put) = writer.puts.join_next().await {
            writer.record(&put?);
        }
        Ok(writer.round)
    };
    timeout(PATIENCE, measuring).await.context("the stores have not recovered")?
}

/// The index of the node that leads.
pub(crate) async fn leader(nodes: &mut [Connection]) -> Result<usize> {
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        for (index, node) in nodes.iter_mut().enumerate() {
            let status: StatusResponse = node.ask(Call::Status, &()).await?;
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(index);
            }
        }
        sleep(PERIOD).await;
    }
    bail!("no node leads")
}

/// Writes to all stores except the first, at once. Returns the number of failed attempts.
async fn write_others(nodes: &[Connection], count: usize, request: &Framed) -> Result<u64> {
    let writes = (1..count).zip(nodes.iter().cycle()).map(|(store, node)| async move {
        let (mut store, mut failed) = (node.in_store(&stores::name(store))?, 0);
        while store.call(Call::Put, request).await.is_err() {
            failed += 1;
            sleep(PERIOD).await;
        }
        anyhow::Ok(failed)
    });
    Ok(try_join_all(writes).await?.into_iter().sum())
}

/// Writes to one store, through the nodes that survive.
struct Writer {
    nodes: Vec<Connection>,
    request: Framed,
    puts: JoinSet<Put>,
    round: Round,
}

struct Put {
    began: Instant,
    took: Duration,
    succeeded: bool,
}

impl Writer {
    /// Writes until a put succeeds that began after `moment`.
    async fn write_past(&mut self, moment: Instant) -> Result<()> {
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.start_put(),
                Some(put) = self.puts.join_next() => {
                    let put = put?;
                    self.record(&put);
                    if put.succeeded && put.began > moment {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn start_put(&mut self) {
        self.nodes.rotate_left(1);
        let (mut node, request) = (self.nodes[0].clone(), self.request.clone());
        self.puts.spawn(async move {
            let began = Instant::now();
            let succeeded = node.call(Call::Put, &request).await.is_ok();
            Put { began, took: began.elapsed(), succeeded }
        });
    }

    fn record(&mut self, put: &Put) {
        self.round.longest = self.round.longest.max(put.took);
        self.round.failed += u64::from(!put.succeeded);
    }
}
