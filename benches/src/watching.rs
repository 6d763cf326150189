//! Measures the costs of watches: the memory usage of idle watches, and the time and the CPU usage
//! for delivering events.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use conclave_api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};

use crate::audience::Audience;
use crate::connection::{Call, Connection, Framed};
use crate::load::{self, Measured, Meter, Plan, Seen};
use crate::process;
use crate::side_by_side::Note;
use crate::subject::Running;
use crate::workload::{VALUE_BYTES, Workload, key, random_of};

/// Number of watchers of the same key in [`Workload::WatchFanOut`], each on a separate stream.
pub const WATCHERS: usize = 10_000;
/// Number of streams per client connection.
const STREAMS_A_CONNECTION: usize = 100;
/// Number of streams over which the watches of [`Workload::WatchEach`] are distributed.
const SHARED_STREAMS: usize = 60;
/// Number of watches that read the history at the same time in [`Workload::WatchHistory`].
const HISTORIANS: usize = 9;
/// Pause before the memory is measured. The pause lets the servers free the temporary memory that
/// they used to open streams and watches.
const PAUSE: Duration = Duration::from_secs(2);
/// Interval at which the benchmark checks whether the clients have read the whole history.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A request to watch one key from the current revision on.
fn watch(index: u64) -> Framed {
    let create = WatchCreateRequest { key: key(index), ..WatchCreateRequest::default() };
    Framed::new(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

/// A request to watch all keys from the first revision on.
fn watch_all() -> Framed {
    let create = WatchCreateRequest {
        key: "bench/".into(),
        range_end: "bench0".into(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    Framed::new(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

async fn open(running: &Running, streams: usize) -> Result<Audience> {
    let endpoints = running.cluster.endpoints();
    let connections = streams.div_ceil(STREAMS_A_CONNECTION * endpoints.len());
    Audience::open(&endpoints, connections, Call::Watch, streams).await
}

/// Describes the servers' memory usage per watch or per stream.
///
/// - `parts` is the number of opened watches or streams.
/// - `before` is the servers' memory usage before these watches or streams were opened.
///
/// If other workloads ran earlier, the result is too low, because the servers first reuse the
/// memory that those workloads have freed.
fn growth(pids: &[u32], before: u64, parts: usize, what: &str) -> Result<Note> {
    let now: u64 = process::resident_bytes(pids)?.iter().sum();
    Ok(Note::of(now.saturating_sub(before) as f64 / parts as f64, &format!("bytes {what}")))
}

/// Writes one key repeatedly, while [`WATCHERS`] clients watch it. After each write, waits until
/// all watchers have seen the change.
///
/// # Errors
/// A stream ends, or an event does not arrive in time.
pub async fn fan_out(
    running: &Running,
    plan: &Plan,
    connections: &[Connection],
) -> Result<(Measured, Note)> {
    let pids = running.pids();
    let before: u64 = process::resident_bytes(&pids)?.iter().sum();
    let audience = open(running, WATCHERS).await?;
    audience.ask((0..WATCHERS).map(|_| watch(0))).await.context("beginning to watch")?;
    tokio::time::sleep(PAUSE).await;
    let memory = growth(&pids, before, WATCHERS, "a stream with a watch")?;

    let mut random = random_of(0);
    let mut seen = Seen::new()?;
    let mut write = async |turn: usize| {
        let request = Workload::WatchFanOut.request(&mut random, plan.keys, 0, 0);
        let mut connection = connections[turn % connections.len()].clone();
        let all = audience.messages() + WATCHERS as u64;
        let sent = Instant::now();
        connection.call(Call::Put, &request).await?;
        audience.hear(all).await?;
        anyhow::Ok(sent.elapsed())
    };
    let warm = Instant::now();
    while warm.elapsed() < plan.warm_up {
        write(0).await?;
    }
    let meter = Meter::start(&pids)?;
    let begun = Instant::now();
    let mut turn = 0;
    while begun.elapsed() < plan.duration {
        turn += 1;
        seen.answered(write(turn).await?);
    }
    Ok((meter.measured(seen)?, memory))
}

/// Writes random keys. Each key has one watch.
///
/// # Errors
/// A stream ends, or no request is answered.
pub async fn each(
    running: &Running,
    plan: &Plan,
    connections: &[Connection],
) -> Result<(Measured, Note)> {
    let pids = running.pids();
    let audience = open(running, SHARED_STREAMS).await?;
    tokio::time::sleep(PAUSE).await;
    let before: u64 = process::resident_bytes(&pids)?.iter().sum();
    audience.ask((0..plan.keys).map(watch)).await.context("beginning to watch")?;
    tokio::time::sleep(PAUSE).await;
    let memory = growth(&pids, before, plan.keys as usize, "a watch")?;
    Ok((load::run(plan, connections, &pids).await?, memory))
}

/// Measures writes twice: first alone, and then while other clients repeatedly read the whole
/// history.
///
/// # Errors
/// A stream ends, or no request is answered.
pub async fn history(
    running: &Running,
    plan: &Plan,
    connections: &[Connection],
) -> Result<(Measured, Measured, Note)> {
    let pids = running.pids();
    let calm = load::run(plan, connections, &pids).await?;
    let (begun, read) = (Instant::now(), AtomicU64::new(0));
    let reading = async {
        loop {
            let audience = open(running, HISTORIANS).await?;
            audience
                .ask((0..HISTORIANS).map(|_| watch_all()))
                .await
                .context("beginning to watch")?;
            // The history has at least one value for each key. So if every client reads the whole
            // history once, the clients together receive at least `all` bytes.
            let all = HISTORIANS as u64 * plan.keys * VALUE_BYTES as u64;
            let before = read.load(SeqCst);
            while audience.bytes() < all {
                tokio::time::sleep(LOOK_EVERY).await;
                read.store(before + audience.bytes(), SeqCst);
            }
        }
    };
    let busy = tokio::select! {
        busy = load::run(plan, connections, &pids) => busy?,
        ended = reading => return ended,
    };
    let megabytes = read.load(SeqCst) as f64 / 1e6 / begun.elapsed().as_secs_f64();
    Ok((calm, busy, Note::of(megabytes, "MB of history a second")))
}
