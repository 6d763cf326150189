//! Measures how much CPU time the nodes need while the web console is open.
//!
//! The benchmark uses three nodes with a lot of data. For each view, it sends the same calls as the
//! console's page, at the same rate. Unlike a browser, it opens a new connection for each call, so
//! the measured CPU time is slightly too high.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, watch_request};
use xtask::gateway::{Gateway, encoded};

use crate::audience::Audience;
use crate::connection::{Call, Framed};
use crate::process::Sample;
use crate::stores::{self, heading, row};
use crate::subject::{Running, Subject};
use crate::workload::key;

/// The time to live of the leases. No lease ends during the measurement.
const TTL_SECONDS: i64 = 24 * 3600;
/// Number of clients in the queue of each lock.
const QUEUE: usize = 3;
/// Maximum wait for the nodes to finish their background work after the data is written.
const SETTLING_MAX: Duration = Duration::from_secs(30);

/// A view of the console. The files in `crates/console/page/views` define the calls of each view,
/// and how often the view sends them.
struct View {
    name: &'static str,
    interval: Duration,
    /// The calls that the page sends once, when the view opens. Each call is `(method, request)`.
    opening: Vec<(&'static str, String)>,
    /// The calls that the page repeats.
    repeated: Vec<(&'static str, String)>,
}

fn views() -> Vec<View> {
    let view = |name, calls: &[(&'static str, &str)]| View {
        name,
        interval: Duration::from_secs(3),
        opening: Vec::new(),
        repeated: calls.iter().map(|(method, request)| (*method, (*request).to_owned())).collect(),
    };
    let (key, prefix, end) = (encoded(key(0)), encoded("bench/"), encoded("bench0"));
    let count = r#""count_only": true, "serializable": true"#;
    let keys = View {
        name: "Keys",
        interval: Duration::from_secs(5),
        opening: vec![
            ("kv/range", format!(r#"{{"key": "{prefix}", "range_end": "{end}", {count}}}"#)),
            (
                "console/keys",
                format!(r#"{{"prefix": "{prefix}", "separator": "Lw==", "limit": 1000}}"#),
            ),
            ("kv/range", format!(r#"{{"key": "{key}", "serializable": true}}"#)),
            ("console/history", format!(r#"{{"key": "{key}", "limit": 50}}"#)),
        ],
        repeated: vec![("kv/range", format!(r#"{{"key": "{key}", "keys_only": true}}"#))],
    };
    let cluster =
        ["nodes/list", "console/caller", "console/placement", "transactions/list", "console/now"];
    vec![
        view("Now", &[("console/now", "{}"), ("console/series", "{}")]),
        keys,
        view("Busy", &[("console/report", "{}"), ("console/busy", "{}")]),
        view("Leases", &[("console/leases", r#"{"keys_limit": 5}"#)]),
        view("Locks", &[("console/locks", r#"{"waiting_limit": 10}"#)]),
        view("Watches", &[("console/watches", "{}")]),
        view("Cluster", &cluster.map(|method| (method, "{}"))),
    ]
}

/// Writes the test data, and prints a summary of it. Returns the clients that watch keys.
async fn fill(running: &Running, keys: u64) -> Result<Audience> {
    let part = |divisor: u64| (keys / divisor).max(1);
    let (watches, store_count) = (part(100) as usize, part(1_000) as usize);
    let leases = running.grant(part(10), || TTL_SECONDS).await?;
    running.fill(keys, &leases).await?;
    let mut connections = running.connect(1).await?;
    let queues: Vec<&[i64]> = leases.chunks(QUEUE).take(part(500) as usize).collect();
    for (lock, queue) in queues.iter().enumerate() {
        for &lease in *queue {
            let key = Bytes::from(format!("locks/{lock}/{lease:x}"));
            let put = PutRequest { key, lease, ..PutRequest::default() };
            connections[0].call(Call::Put, &Framed::new(&put)).await?;
        }
    }
    stores::create(&connections, 0..store_count).await?;
    let audience = Audience::open(&running.cluster.endpoints(), 1, Call::Watch, watches).await?;
    let watch = |index: usize| {
        let create = WatchCreateRequest { key: key(index as u64), ..WatchCreateRequest::default() };
        let request_union = Some(watch_request::RequestUnion::CreateRequest(create));
        Framed::new(&WatchRequest { request_union })
    };
    audience.ask((0..watches).map(watch)).await.context("beginning to watch")?;
    println!(
        "{keys} keys, {} leases, {} locks, {watches} watches, {store_count} stores\n",
        leases.len(),
        queues.len(),
    );
    Ok(audience)
}

/// Sends the calls of `view` for `duration`. Blocks the thread.
fn show(node: &Gateway, view: &View, duration: Duration) -> Result<()> {
    let began = Instant::now();
    // The page requests only the chart points that it has not received yet.
    let mut newest_point = "0".to_owned();
    let mut opening = &view.opening[..];
    while began.elapsed() < duration {
        for (method, request) in std::mem::take(&mut opening).iter().chain(&view.repeated) {
            let request = match *method {
                "console/series" => format!(r#"{{"after_ms": "{newest_point}"}}"#),
                _ => request.clone(),
            };
            let answer = node.call(method, &request.parse()?)?;
            let last = answer["points"].as_array().and_then(|points| points.last());
            if let Some(time) = last.and_then(|point| point["time_ms"].as_str()) {
                time.clone_into(&mut newest_point);
            }
        }
        std::thread::sleep(view.interval.min(duration.saturating_sub(began.elapsed())));
    }
    Ok(())
}

/// The CPU time that each node uses during `work`, in percent of one CPU core.
async fn percents(
    running: &Running,
    work: impl FnOnce() -> Result<()> + Send + 'static,
) -> Result<Vec<f64>> {
    let sample = || -> Result<Vec<f64>> {
        running.pids().iter().map(|pid| Ok(Sample::of(&[*pid])?.total.cpu_us)).collect()
    };
    let (before, began) = (sample()?, Instant::now());
    tokio::task::spawn_blocking(work).await??;
    let (after, micros) = (sample()?, began.elapsed().as_secs_f64() * 1e6);
    Ok(after.iter().zip(before).map(|(after, before)| (after - before) / micros * 1e2).collect())
}

/// For each view, prints the additional CPU time that the nodes use, compared with a closed
/// console. Each view is open for `duration`. The number of leases, locks, watches and stores grows
/// with the number of `keys`.
///
/// # Errors
/// A server or a request fails.
pub async fn run(subjects: &[Subject], keys: u64, duration: Duration) -> Result<()> {
    ensure!(keys > 0 && !duration.is_zero(), "--console needs keys and time");
    let is_usable = |subject: &&Subject| !subject.name.starts_with("etcd") && !subject.tls;
    let running = subjects.iter().find(is_usable).context("--console needs Conclave")?.start()?;
    let audience = fill(&running, keys).await?;
    tokio::time::sleep(duration.min(SETTLING_MAX)).await;
    let rest = move || {
        std::thread::sleep(duration);
        Ok(())
    };
    let before = percents(&running, rest).await?;
    let node = Gateway::new(running.cluster.servers()[0].ports().client);
    let mut results = Vec::new();
    for view in views() {
        let (name, node) = (view.name, node.clone());
        let used = percents(&running, move || show(&node, &view, duration)).await;
        results.push((name, used.context(name)?));
    }
    let after = percents(&running, rest).await?;
    heading();
    let result = format!("{:.2} % of a core before the views, {:.2} % after", before[0], after[0]);
    row("CPU time of a node without an open page", result, "");
    for (name, used) in results {
        // The CPU time without the console was measured twice: before and after the views. Subtract
        // the lower value, so that the cost of the view is not underestimated.
        let more = |node: usize| used[node] - before[node].min(after[node]);
        let others = (1..used.len()).map(more).fold(f64::MIN, f64::max);
        let result = format!("{:.2} % of a core, other nodes at most {others:.2} %", more(0));
        row(&format!("additional CPU time with the view {name}"), result, "under 1 %");
    }
    drop(audience);
    running.stop().await
}
