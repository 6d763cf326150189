//! Sends the requests of three API servers, in an open loop.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_api::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseGrantResponse, RangeRequest, RangeResponse,
    RequestOp, request_op::Request, response_op::Response,
};
use conclave_consensus::Random;
use futures::future::try_join_all;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::lag::Lag;
use crate::connection::{Call, Connection, Framed};
use crate::fleet::aside::Aside;
use crate::fleet::objects::{self, POD_BYTES};
use crate::fleet::tally::{Tally, Times};
use crate::fleet::work::{fraction, patiently};
use crate::fleet::{requests, tenant};
use crate::subject::Dialer;
use crate::workload::random_of;

pub(super) const API_SERVERS: usize = 3;
const PODS: Resource = Resource { prefix: 0, bytes: POD_BYTES, rate: 300.0 };
const NODE_LEASES: Resource = Resource { prefix: 1, bytes: 500, rate: 500.0 };
const EVENTS: Resource = Resource { prefix: 2, bytes: 800, rate: 300.0 };
const PODS_PER_NODE: u64 = 30;
/// A node renews its lease at this interval.
const RENEWAL_SECONDS: f64 = 10.0;
const EVENTS_PER_LEASE: u64 = 1_000;
/// As in Kubernetes, a lease gets new events for at most this part of its time.
const LEASE_REUSE: f64 = 0.05;
/// The time before a client opens an ended watch again.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// An API server gives up a request after this time.
const LIST_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
struct Resource {
    prefix: u64,
    bytes: usize,
    /// Writes per second.
    rate: f64,
}

impl Resource {
    fn put(self, object: u64, random: &mut Random) -> RequestOp {
        objects::put(objects::key(self.prefix, object), self.bytes, random)
    }
}

pub(super) struct Load {
    /// Only the writes of watched objects count as `acknowledged`.
    pub(super) tally: Tally,
    dialer: Dialer,
    store: Option<String>,
    /// The last known revision of each pod and node lease, by prefix.
    cache: Vec<Vec<AtomicI64>>,
    /// The highest known revision.
    revision: AtomicI64,
    /// The resources that get writes.
    written: Vec<Resource>,
    /// By prefix, and then by API server.
    lags: [[Mutex<Lag>; API_SERVERS]; 2],
    event_seconds: u32,
    /// The times of the writes in the current interval.
    recent_writes: Mutex<Times>,
}

impl Load {
    pub(super) async fn fill(
        dialer: Dialer,
        store: Option<String>,
        (pods, only_nodes): (u64, Option<u64>),
        event_seconds: u32,
    ) -> Result<Arc<Self>> {
        let nodes = only_nodes.unwrap_or(pods.div_ceil(PODS_PER_NODE));
        let renewals = Resource { rate: nodes as f64 / RENEWAL_SECONDS, ..NODE_LEASES };
        let mut load = Self {
            tally: Tally::default(),
            dialer,
            store,
            cache: Vec::new(),
            revision: 0.into(),
            written: only_nodes.map_or(vec![PODS, NODE_LEASES, EVENTS], |_| vec![renewals]),
            lags: Default::default(),
            event_seconds,
            recent_writes: Mutex::default(),
        };
        let via = load.dial(0).await?;
        for (resource, count) in [(PODS, pods), (NODE_LEASES, nodes)] {
            let revisions =
                requests::fill(&via, count, |at, random| resource.put(at, random)).await?;
            load.revision.fetch_max(revisions.iter().copied().max().unwrap_or(0), Relaxed);
            load.cache.push(revisions.into_iter().map(AtomicI64::new).collect());
        }
        Ok(Arc::new(load))
    }

    async fn dial(&self, node: usize) -> Result<Connection> {
        let connection = self.dialer.connect_to(node).await?;
        self.store.as_ref().map_or(Ok(connection.clone()), |store| connection.in_store(store))
    }

    fn recent_writes(&self) -> MutexGuard<'_, Times> {
        locked(&self.recent_writes)
    }

    pub(super) fn writes_per_second(&self) -> f64 {
        self.written.iter().map(|resource| resource.rate).sum()
    }

    /// The longest time from the answer to a write until its event.
    pub(super) fn longest_lag(&self) -> Duration {
        self.lags.iter().flatten().map(|lag| locked(lag).longest()).max().unwrap_or_default()
    }

    /// The times of the writes that have ended since the last call.
    pub(super) fn take_recent_writes(&self) -> Times {
        std::mem::take(&mut self.recent_writes())
    }

    pub(super) async fn count_keys(&self) -> Result<i64> {
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let answer: RangeResponse = patiently(self.dial(0).await?.ask(Call::Range, &all)).await?;
        Ok(answer.count)
    }

    /// Dropping the result ends the watches. They have their own thread, so that a loader with too
    /// many writes still reads them.
    pub(super) fn watch(self: &Arc<Self>) -> Result<Aside> {
        let aside = Aside::new()?;
        for server in 0..API_SERVERS {
            for Resource { prefix, .. } in [PODS, NODE_LEASES] {
                locked(&self.lags[prefix as usize][server]).seen = self.revision.load(Relaxed);
                aside.spawn(Arc::clone(self).follow(server, prefix));
            }
        }
        Ok(aside)
    }

    /// Like etcd's clients, continues a watch whose stream has ended. Each end counts as an error.
    async fn follow(self: Arc<Self>, server: usize, prefix: u64) {
        let lag = &self.lags[prefix as usize][server];
        loop {
            let next = locked(lag).seen + 1;
            let following = async {
                let stream = tenant::watch(self.dial(server).await?, &[(prefix, next)]).await?;
                tenant::follow(stream, &self.tally, |seen| locked(lag).note_event(seen)).await
            };
            self.tally.check("watch", following.await);
            sleep(REOPEN_PAUSE).await;
        }
    }

    /// Starts writes until `end`, and waits for their answers.
    pub(super) async fn writes(self: &Arc<Self>, factor: f64, end: Instant) -> Result<()> {
        try_join_all(self.written.iter().map(|it| self.write_all(*it, factor, end))).await?;
        Ok(())
    }

    async fn write_all(
        self: &Arc<Self>,
        resource: Resource,
        factor: f64,
        end: Instant,
    ) -> Result<()> {
        let connections = try_join_all((0..API_SERVERS).map(|server| self.dial(server))).await?;
        let (mut due, mut running) = (Instant::now(), JoinSet::new());
        let (mut random, mut lease) = (random_of(resource.prefix), Arc::new(OnceCell::new()));
        let reuse = Duration::from_secs_f64(f64::from(self.event_seconds) * LEASE_REUSE);
        let mut lease_ends = due;
        for (turn, mut via) in (0_u64..).zip(connections.into_iter().cycle()) {
            due += Duration::from_secs_f64(-fraction(&mut random).ln() / (resource.rate * factor));
            if due >= end {
                break;
            }
            sleep_until(due).await;
            if turn.is_multiple_of(EVENTS_PER_LEASE) || due >= lease_ends {
                lease = Arc::default();
                lease_ends = due + reuse;
            }
            let turn = if resource == PODS { random.number() } else { turn };
            let (load, lease, random) =
                (Arc::clone(self), Arc::clone(&lease), random_of(random.number()));
            running.spawn(async move {
                let done = if resource == EVENTS {
                    patiently(create_event(&mut via, turn, &lease, load.event_seconds, random))
                        .await
                } else {
                    patiently(load.update(&mut via, resource, turn, random)).await
                };
                if load.tally.check("write", done).is_some() && Instant::now() < end {
                    load.tally.counts().accepted += 1;
                }
                load.tally.counts().updates.add(due.elapsed());
                load.recent_writes().add(due.elapsed());
            });
            while running.try_join_next().is_some() {}
        }
        running.join_all().await;
        Ok(())
    }

    /// An API server takes the revision from its cache, and repeats the write after a conflict.
    async fn update(
        &self,
        via: &mut Connection,
        resource: Resource,
        turn: u64,
        mut random: Random,
    ) -> Result<()> {
        let cache = &self.cache[resource.prefix as usize];
        let object = turn % cache.len() as u64;
        let (key, cached) = (objects::key(resource.prefix, object), &cache[object as usize]);
        loop {
            let put = resource.put(object, &mut random);
            let mut answer = requests::put_if(via, &key, cached.load(Relaxed), put).await?;
            if answer.succeeded {
                let revision = answer.header.context("no header")?.revision;
                cached.fetch_max(revision, Relaxed);
                self.revision.fetch_max(revision, Relaxed);
                self.tally.counts().acknowledged += 1;
                for lag in &self.lags[resource.prefix as usize] {
                    locked(lag).note_answer(revision);
                }
                return Ok(());
            }
            let read = answer.responses.pop().and_then(|it| it.response);
            let Some(Response::ResponseRange(read)) = read else { bail!("a conflict has no read") };
            cached
                .fetch_max(read.kvs.first().context("an object is missing")?.mod_revision, Relaxed);
        }
    }

    /// The lists have their own thread, because decoding them would delay the writes.
    pub(super) async fn lists(self: &Arc<Self>, period: Duration, end: Instant) -> Result<()> {
        let (aside, mut running) = (Aside::new()?, Vec::new());
        for (turn, due) in every(period, end).enumerate() {
            sleep_until(due).await;
            let load = Arc::clone(self);
            running.push(aside.spawn(async move { load.list(turn).await }));
        }
        try_join_all(running).await?;
        Ok(())
    }

    /// Lists all pods: in pages if `turn` is even, and otherwise with `RangeStream`.
    pub(super) async fn list(&self, turn: usize) {
        let (began, in_pages) = (Instant::now(), turn.is_multiple_of(2));
        let list = async {
            let mut via = self.dial(turn).await?;
            let (_, listed) = if in_pages {
                requests::list_pages(&mut via, PODS.prefix).await?
            } else {
                requests::list_stream(&mut via, PODS.prefix).await?
            };
            let pods = self.cache[PODS.prefix as usize].len() as u64;
            ensure!(listed == pods, "{listed} of {pods} pods");
            Ok(())
        };
        let done = timeout(LIST_LIMIT, list).await.context("no answer");
        self.tally.check("list", done.and_then(|done| done));
        let counts = &mut *self.tally.counts();
        let times = if in_pages { &mut counts.lists } else { &mut counts.streams };
        times.add(began.elapsed());
    }

    /// As in Kubernetes, each compaction keeps the history since the previous compaction.
    pub(super) async fn compactions(&self, period: Duration, end: Instant) -> Result<()> {
        let (mut seen, mut compacted) = (self.revision.load(Relaxed), 0);
        let (times, mut via) = (every(period, end), self.dial(0).await?);
        for due in times.skip(1) {
            sleep_until(due).await;
            let revision = std::mem::replace(&mut seen, self.revision.load(Relaxed));
            if std::mem::replace(&mut compacted, revision) == revision {
                continue;
            }
            let request = Framed::new(&CompactionRequest { revision, physical: false });
            let done = patiently(via.call(Call::Compact, &request)).await;
            if self.tally.check("compaction", done).is_some() {
                self.tally.counts().compactions += 1;
            }
        }
        Ok(())
    }
}

fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The first event that needs the lease grants it.
async fn create_event(
    via: &mut Connection,
    number: u64,
    lease: &OnceCell<LeaseGrantResponse>,
    lease_seconds: u32,
    mut random: Random,
) -> Result<()> {
    let grant = LeaseGrantRequest { ttl: lease_seconds.into(), id: 0 };
    let lease = lease.get_or_try_init(|| via.ask(Call::LeaseGrant, &grant)).await?;
    // The keys of real events do not ascend. Ascending keys would need fewer merges.
    let object = number.reverse_bits();
    let mut put = EVENTS.put(object, &mut random);
    if let Some(Request::RequestPut(put)) = &mut put.request {
        put.lease = lease.id;
    }
    let answer = requests::put_if(via, &objects::key(EVENTS.prefix, object), 0, put).await?;
    ensure!(answer.succeeded, "a new event exists already");
    Ok(())
}

/// Regular times from now until `end`.
fn every(period: Duration, end: Instant) -> impl Iterator<Item = Instant> {
    let first = Instant::now();
    (0..).map(move |turn: u32| first + period * turn).take_while(move |due| *due < end)
}
