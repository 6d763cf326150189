//! Compares the consistency levels of reads at followers. For each level, measures the rate, the
//! latency, and how many messages the followers send to the leader because of the reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{StatusRequest, StatusResponse};
use tokio::time::sleep;
use xtask::server::http_get;

use crate::connection::Call;
use crate::load::{self, Measured};
use crate::ratio::Ratio;
use crate::report::{self, select};
use crate::side_by_side::{CLIENTS_A_CONNECTION, Course, Note, Point};
use crate::stores::{heading, row};
use crate::subject::{Running, Subject};
use crate::workload::Workload;

/// The metric for the number of messages that a node sends. It has one counter for each receiving
/// node.
const SENT: &str = "conclave_network_peer_sent_messages_total";

const LINEARIZABLE: &str = "linearizable";
const SESSION: &str = "session";
const BOUNDED: &str = "bounded=100ms";
const STALE: &str = "stale";

/// Measures reads of single keys at each consistency level. The levels run in turn on the same
/// nodes. `round_trip` is an additional delay between the nodes.
///
/// # Errors
/// A server fails, or none of the `subjects` supports consistency levels.
pub async fn run(
    subjects: &[Subject],
    course: &Course,
    round_trip: Option<Duration>,
) -> Result<Vec<Point>> {
    // Leave out nodes with TLS, because this benchmark reads the metrics over plain HTTP.
    let has_levels = |subject: &&Subject| subject.name.starts_with("conclave") && !subject.tls;
    let mut clusters = Vec::new();
    for subject in subjects.iter().filter(has_levels) {
        let running = subject.start_apart(round_trip)?;
        running.fill(course.keys, &Arc::default()).await?;
        let followers = Followers::find(&running).await?;
        let idle = followers.count_messages(&running, sleep(course.duration)).await?.1;
        eprintln!("{}: {idle:.0} messages/s to the leader without reads", subject.name);
        clusters.push(Cluster { subject: subject.name, running, idle });
    }
    ensure!(!clusters.is_empty(), "--consistency measures only Conclave without TLS");
    let mut points = Vec::new();
    let mut order = [LINEARIZABLE, SESSION, BOUNDED, STALE];
    for round in 1..=course.rounds {
        for cluster in &clusters {
            eprintln!("round {round} of {}: {}", course.rounds, cluster.subject);
            cluster.measure(course, order, &mut points).await?;
        }
        // With a fixed order, a drift of the machine's speed would always favour the same level.
        order.reverse();
    }
    for cluster in clusters {
        cluster.running.stop().await?;
    }
    Ok(points)
}

/// The nodes of one subject.
struct Cluster {
    subject: &'static str,
    running: Running,
    /// Messages per second that the followers send to the leader without reads.
    idle: f64,
}

impl Cluster {
    /// Measures one round: each level in `order`, with each number of clients.
    async fn measure(
        &self,
        course: &Course,
        order: [&str; 4],
        points: &mut Vec<Point>,
    ) -> Result<()> {
        // The leader may have changed since the last round.
        let followers = Followers::find(&self.running).await?;
        let session = format!("{SESSION}={}", followers.revision);
        for &clients in &course.clients {
            for name in order {
                let level = if name == SESSION { &session } else { name };
                let measured = followers.measure(&self.running, course, level, clients).await;
                let (measured, messages) =
                    measured.with_context(|| format!("{name} by {clients} clients"))?;
                let more = (messages - self.idle).max(0.0);
                let note = Some(Note::of(more, "messages/s to the leader"));
                let (subject, what) = (self.subject, name.to_owned());
                points.push(Point { subject, what, clients, measured, note });
            }
        }
        Ok(())
    }
}

/// Prints how the rates of the levels `bounded` and `stale` compare with linearizable reads.
pub fn print_ratios(points: &[Point], course: &Course) {
    heading();
    for subject in report::subjects(points) {
        for level in [BOUNDED, STALE] {
            for &clients in &course.clients {
                let [of, to] = [level, LINEARIZABLE].map(|of| select(points, subject, of, clients));
                let ratio = Ratio::of(&of, &to, |of| of.operations_per_second);
                let what = format!("{subject}: rate of `{level}`, clients: {clients}");
                row(&what, ratio, "at least 1.5 times the rate of `linearizable`");
            }
        }
    }
}

/// The nodes that do not lead.
struct Followers {
    nodes: Vec<usize>,
    /// The member id of the leader.
    leader: u64,
    /// The store's revision after all keys were written.
    revision: i64,
}

impl Followers {
    async fn find(running: &Running) -> Result<Self> {
        let mut followers = Self { nodes: Vec::new(), leader: 0, revision: 0 };
        for node in 0..running.cluster.servers().len() {
            let mut connection = running.connect_to(node).await?;
            let status: StatusResponse = connection.ask(Call::Status, &StatusRequest {}).await?;
            let header = status.header.context("an answer without a header")?;
            followers.revision = followers.revision.max(header.revision);
            followers.leader = status.leader;
            if header.member_id != status.leader {
                followers.nodes.push(node);
            }
        }
        Ok(followers)
    }

    /// The number of messages that the followers have sent to the leader.
    fn sent(&self, running: &Running) -> Result<u64> {
        let servers = running.cluster.servers();
        let sample = format!("{SENT}{{To=\"{:x}\"}} ", self.leader);
        let sent = |node: &usize| {
            let metrics = http_get(servers[*node].ports().client, "/metrics")?;
            let value = metrics.lines().find_map(|line| line.strip_prefix(&sample));
            anyhow::Ok(value.context("a node does not count its messages")?.parse::<u64>()?)
        };
        self.nodes.iter().map(sent).sum()
    }

    async fn measure(
        &self,
        running: &Running,
        course: &Course,
        level: &str,
        clients: usize,
    ) -> Result<(Measured, f64)> {
        let each = clients.div_ceil(self.nodes.len() * CLIENTS_A_CONNECTION);
        let mut connections = Vec::new();
        for _ in 0..course.connections.unwrap_or(each) {
            for node in &self.nodes {
                connections.push(running.connect_to(*node).await?.with_consistency(level)?);
            }
        }
        let plan = course.plan(Workload::Get, clients);
        let pids = running.pids();
        let load = load::run(&plan, &connections, &pids);
        let (measured, messages) = self.count_messages(running, load).await?;
        Ok((measured?, messages))
    }

    /// Runs `work`. Returns its result, and the number of messages per second that the followers
    /// have sent to the leader during `work`.
    async fn count_messages<T>(
        &self,
        running: &Running,
        work: impl Future<Output = T>,
    ) -> Result<(T, f64)> {
        let (before, began) = (self.sent(running)?, Instant::now());
        let done = work.await;
        let seconds = began.elapsed().as_secs_f64();
        Ok((done, (self.sent(running)? - before) as f64 / seconds))
    }
}
