//! Sends the updates, lists and compactions of a connected tenant.
//!
//! The loop is open: an update starts at its planned time, also if earlier updates have no answer.
//! Its duration counts from that time. So a slow server cannot reduce its own load.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_api::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use conclave_consensus::Random;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::objects::{Kind, PREFIXES};
use super::requests;
use super::tenant::{Session, Tenant};
use crate::connection::{Call, Connection, Framed};
use crate::workload::random_of;

/// After this time, a request has failed. This also limits the number of updates in progress.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// A real tenant lists one prefix in each such period.
const LIST_PERIOD: Duration = Duration::from_secs(10);

impl Session {
    /// Starts requests until `end`, and waits for their answers.
    pub(super) async fn work(&self, end: Instant) {
        let revision = self.tenant.revision.load(Relaxed);
        let mut seeds = random_of((self.tenant.number as u64) << 32 | revision as u64);
        let mut random = || random_of(seeds.number());
        tokio::join!(
            self.updates(random(), end),
            self.compactions(random(), end),
            self.lists(random(), end)
        );
    }

    /// Updates arrive independently of each other (a Poisson process).
    async fn updates(&self, mut random: Random, end: Instant) {
        let (mut due, mut running) = (Instant::now(), JoinSet::new());
        for turn in 0_usize.. {
            due += Duration::from_secs_f64(-fraction(&mut random).ln() / self.tenant.options.rate);
            if due >= end {
                break;
            }
            sleep_until(due).await;
            // etcd's clients send each call to the next member.
            let via = [turn, turn + 1].map(|at| self.connection(at));
            let (tenant, random) = (Arc::clone(&self.tenant), random_of(random.number()));
            running.spawn(async move {
                let done = patiently(update(&tenant, via, random)).await;
                tenant.tally.check("update", done);
                tenant.tally.counts().updates.add(due.elapsed());
            });
            while running.try_join_next().is_some() {}
        }
        running.join_all().await;
    }

    /// As in Kubernetes, each compaction keeps the history since the previous compaction.
    async fn compactions(&self, mut random: Random, end: Instant) {
        let Tenant { options, tally, revision, compacted, .. } = &*self.tenant;
        let mut seen = revision.load(Relaxed);
        for due in times(Duration::from_secs_f64(options.compact_seconds), &mut random, end) {
            sleep_until(due).await;
            let revision = std::mem::replace(&mut seen, revision.load(Relaxed));
            if compacted.swap(revision, Relaxed) == revision {
                continue;
            }
            let request = Framed::new(&CompactionRequest { revision, physical: false });
            let done = patiently(self.connection(0).call(Call::Compact, &request)).await;
            if tally.check("compaction", done).is_some() {
                tally.counts().compactions += 1;
            }
        }
    }

    async fn lists(&self, mut random: Random, end: Instant) {
        if self.tenant.options.kind == Kind::Small {
            return;
        }
        for due in times(LIST_PERIOD, &mut random, end) {
            sleep_until(due).await;
            let prefix = random.below(PREFIXES);
            let list = self.tenant.list(self.connection(prefix as usize), prefix);
            self.tenant.tally.check("list", patiently(list).await);
        }
    }

    fn connection(&self, turn: usize) -> Connection {
        self.connections[turn % self.connections.len()].clone()
    }
}

/// Reads a random object, and replaces it if it has not changed. Repeats both after a conflict.
async fn update(tenant: &Tenant, mut via: [Connection; 2], mut random: Random) -> Result<()> {
    let (kind, object) = (tenant.options.kind, random.below(tenant.options.objects()));
    let get = RangeRequest { key: kind.key(object), ..RangeRequest::default() };
    loop {
        let read: RangeResponse = via[0].ask(Call::Range, &get).await?;
        let revision = read.kvs.first().context("an object is missing")?.mod_revision;
        let put = kind.put(object, &mut random);
        let answer = requests::put_if(&mut via[1], &get.key, revision, put).await?;
        if answer.succeeded {
            tenant.revision.fetch_max(answer.header.context("no header")?.revision, Relaxed);
            tenant.tally.counts().acknowledged += 1;
            return Ok(());
        }
    }
}

pub(super) async fn patiently<T, E: Into<anyhow::Error>>(
    request: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    timeout(PATIENCE, request).await.context("no answer")?.map_err(Into::into)
}

/// Regular times before `end`. The first one is at a random point of the first period.
fn times(
    period: Duration,
    random: &mut Random,
    end: Instant,
) -> impl Iterator<Item = Instant> + use<> {
    let first = Instant::now() + period.mul_f64(fraction(random));
    (0..).map(move |turn: u32| first + period * turn).take_while(move |due| *due < end)
}

/// A random number above 0, and at most 1.
pub(super) fn fraction(random: &mut Random) -> f64 {
    (1 + random.below(1 << 30)) as f64 / f64::from(1 << 30)
}
