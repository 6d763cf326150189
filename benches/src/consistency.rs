//! Compares the consistency levels of reads at followers. For each level, measures the rate, the
//! latency, and how many messages the followers send to the leader because of the reads.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{StatusRequest, StatusResponse};
use tokio::time::sleep;
use xtask::server::http_get;

use crate::connection::Call;
use crate::load::{self, Measured};
use crate::side_by_side::{CLIENTS_A_CONNECTION, Course, Point};
use crate::subject::{Running, Subject};
use crate::workload::Workload;

/// The metric for the number of messages that a node sends. It has one counter for each receiving
/// node.
const SENT: &str = "conclave_network_peer_sent_messages_total";

/// Measures reads of single keys at each consistency level. The levels run one after the other on
/// the same nodes.
///
/// # Errors
/// A server fails, or none of the `subjects` supports consistency levels.
pub async fn run(subjects: &[Subject], course: &Course) -> Result<Vec<Point>> {
    // Leave out nodes with TLS, because this benchmark reads the metrics over plain HTTP.
    let has_levels = |subject: &&Subject| subject.name.starts_with("conclave") && !subject.tls;
    let mut points = Vec::new();
    for round in 1..=course.rounds {
        for subject in subjects.iter().filter(has_levels) {
            eprintln!("round {round} of {}: {}", course.rounds, subject.name);
            let running = subject.start()?;
            running.fill(course.keys, &Arc::default()).await?;
            let followers = Followers::find(&running).await?;
            let idle = followers.count_messages(&running, sleep(course.duration)).await?.1;
            eprintln!("  {idle:.0} messages/s to the leader without reads");
            let session = format!("session={}", followers.revision);
            for (name, level) in [
                ("linearizable", "linearizable"),
                ("session", &*session),
                ("bounded=100ms", "bounded=100ms"),
                ("stale", "stale"),
            ] {
                for &clients in &course.clients {
                    let measured = followers.measure(&running, course, level, clients).await;
                    let (measured, messages) =
                        measured.with_context(|| format!("{name} by {clients} clients"))?;
                    let more = (messages - idle).max(0.0);
                    let note = Some(format!("{more:.0} messages/s to the leader"));
                    let (subject, what) = (subject.name, name.to_owned());
                    points.push(Point { subject, what, clients, measured, note });
                }
            }
            running.stop().await?;
        }
    }
    ensure!(!points.is_empty(), "--consistency measures only Conclave without TLS");
    Ok(points)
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
