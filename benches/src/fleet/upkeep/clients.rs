//! Runs one client for each store. The clients go on while nodes restart and replicas move.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    LeaseKeepAliveResponse, RangeRequest, RangeResponse, WatchResponse,
};
use conclave_consensus::Random;
use tokio::sync::{RwLock, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::NODES;
use crate::connection::{Call, CallError, Connection, Conversation};
use crate::fleet::aside::Aside;
use crate::fleet::objects::{Kind, PREFIXES};
use crate::fleet::tally::{Counts, Tally};
use crate::fleet::work::{fraction, patiently};
use crate::fleet::{requests, tenant};
use crate::stores;
use crate::subject::{Dialer, Running};
use crate::workload::random_of;

/// The mean time between the starts of two rounds of a client.
const PERIOD: Duration = Duration::from_millis(200);
const REOPEN_PAUSE: Duration = Duration::from_millis(10);
/// A client must work again this long after a step, and after its last success before a switch.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);
/// Only a rewind raises the revision by so much between two rounds.
const REWIND_REVISIONS: i64 = 100_000_000;
const UNAVAILABLE: i32 = 14;

pub(super) struct Clients {
    aside: Aside,
    /// A connection to each node. Clients avoid a node while its lock has a writer.
    pub(super) nodes: Arc<[RwLock<Connection>]>,
    /// For the large store, and for all others.
    tallies: [Tally; 2],
    /// The start of each client's last successful round.
    successes: Vec<watch::Receiver<Instant>>,
}

impl Clients {
    /// Gives each store a small tenant's objects and a client. The first store is the large one.
    pub(super) async fn start(running: &Running, count: usize) -> Result<Self> {
        let (aside, tallies) = (Aside::new()?, Default::default());
        let mut clients = Self { aside, nodes: Arc::new([]), tallies, successes: Vec::new() };
        let mut nodes = Vec::new();
        for node in 0..NODES {
            nodes.push(RwLock::new(clients.dial(running.dialer(), node).await?));
        }
        clients.nodes = nodes.into();
        for number in 0..count {
            let via = running.connect_to(number).await?.in_store(&stores::name(number))?;
            requests::fill(&via, Kind::Small.objects(), |at, random| Kind::Small.put(at, random))
                .await?;
            tenant::grant(via).await?;
            let (tally, random) =
                (clients.tallies[number.min(1)].clone(), random_of(number as u64));
            let client = Client { number, tally, random, events: None, renewals: None };
            let (success, seen) = watch::channel(Instant::now());
            clients.aside.spawn(client.run(Arc::clone(&clients.nodes), success));
            clients.successes.push(seen);
        }
        Ok(clients)
    }

    /// Opens a connection on the clients' thread.
    pub(super) async fn dial(&self, dialer: Dialer, node: usize) -> Result<Connection> {
        self.aside.spawn(async move { dialer.connect_to(node).await }).await?
    }

    /// Waits for a new success of each client. Returns the counts of the large store, and those of
    /// the others, since the last call.
    pub(super) async fn take(&mut self) -> [Counts; 2] {
        let now = Instant::now();
        for (number, success) in self.successes.iter_mut().enumerate() {
            let done = timeout_at(now + RECOVERY_LIMIT, success.wait_for(|at| *at > now)).await;
            let done = done.ok().and_then(Result::ok).context("the client does not recover");
            self.tallies[number.min(1)].check(&stores::name(number), done);
        }
        self.tallies.each_ref().map(Tally::take)
    }
}

struct Client {
    number: usize,
    tally: Tally,
    random: Random,
    events: Option<Conversation>,
    renewals: Option<Conversation>,
}

impl Client {
    async fn run(mut self, nodes: Arc<[RwLock<Connection>]>, success: watch::Sender<Instant>) {
        let (store, mut last_revision, mut failures) = (stores::name(self.number), 0, 0);
        for node in nodes.iter().cycle().skip(self.number) {
            let Ok(node) = node.try_read() else { continue };
            let began = Instant::now();
            let done = patiently(async { self.round(node.in_store(&store)?).await }).await;
            drop(node);
            self.tally.counts().updates.add(began.elapsed());
            if let Some(revision) = self.tally.check(&store, done) {
                let is_switch = revision > last_revision + REWIND_REVISIONS;
                if is_switch && success.borrow().elapsed() < RECOVERY_LIMIT {
                    self.tally.counts().switch_errors += failures;
                }
                (last_revision, failures) = (revision, 0);
                success.send_replace(began);
            } else {
                (self.events, self.renewals, failures) = (None, None, failures + 1);
            }
            sleep_until(began + PERIOD.mul_f64(0.5 + fraction(&mut self.random))).await;
        }
    }

    /// Updates an object of the first prefix, awaits the event, and renews the lease. Returns the
    /// revision of the update.
    async fn round(&mut self, mut via: Connection) -> Result<i64> {
        let object = self.random.below(Kind::Small.objects() / PREFIXES) * PREFIXES;
        let get = RangeRequest { key: Kind::Small.key(object), ..RangeRequest::default() };
        let read: RangeResponse = via.ask(Call::Range, &get).await.context("read")?;
        let revision = read.kvs.first().context("an object is missing")?.mod_revision;
        let put = Kind::Small.put(object, &mut self.random);
        let answer = requests::put_if(&mut via, &get.key, revision, put).await.context("write")?;
        ensure!(answer.succeeded, "an object has changed without a write");
        let revision = answer.header.context("no header")?.revision;
        while must_reopen(self.await_event(&via, revision).await).context("watch")? {
            sleep(REOPEN_PAUSE).await;
        }
        while must_reopen(self.renew(&mut via).await).context("renewal")? {
            sleep(REOPEN_PAUSE).await;
        }
        Ok(revision)
    }

    async fn await_event(&mut self, via: &Connection, revision: i64) -> Result<()> {
        let mut stream = match self.events.take() {
            Some(stream) => stream,
            None => tenant::watch(via.clone(), &[(0, revision)]).await?,
        };
        loop {
            let answer: WatchResponse = stream.receive().await?.decode()?;
            ensure!(!answer.canceled, "cancelled: {}", answer.cancel_reason);
            if answer.events.iter().flat_map(|it| &it.kv).any(|kv| kv.mod_revision == revision) {
                self.events = Some(stream);
                return Ok(());
            }
        }
    }

    async fn renew(&mut self, via: &mut Connection) -> Result<()> {
        let mut stream = match self.renewals.take() {
            Some(stream) => stream,
            None => via.converse(Call::LeaseKeepAlive).await?,
        };
        if stream.ask(&tenant::renewal()).await?.decode::<LeaseKeepAliveResponse>()?.ttl <= 0 {
            self.tally.counts().lost_leases.insert(self.number);
        }
        self.renewals = Some(stream);
        Ok(())
    }
}

/// Whether a stream has ended in a way that etcd's clients hide from their callers.
fn must_reopen(result: Result<()>) -> Result<bool> {
    let Err(error) = result else { return Ok(false) };
    match error.downcast_ref() {
        Some(CallError::Broken(_) | CallError::Status(UNAVAILABLE, _)) => Ok(true),
        Some(CallError::Ended(why)) if matches!(**why, CallError::Status(UNAVAILABLE, _)) => {
            Ok(true)
        }
        _ => Err(error),
    }
}
