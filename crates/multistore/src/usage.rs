//! Collects the metrics of the stores on this node, except `default`.
//!
//! A cluster can have thousands of stores. So only some stores get detailed metrics: the stores
//! with a problem, the busiest stores and the largest stores. The totals and the `facts` include
//! all stores. This module does not read the data in a store, so it loads no idle store.

mod facts;

use std::{cmp::Reverse, collections::HashMap, sync::Arc, time::Duration};

use conclave_backend::{BoxFuture, NodeHealth};
use conclave_catalog::{Place, State, safety::Census};
use conclave_consensus::GroupId;
use conclave_metrics::{StoreFacts, StoreMetrics, StoresMetrics, is_almost_full};
use conclave_replica::Handle;
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use parking_lot::Mutex;
use tokio::{task::yield_now, time::Instant};

use self::facts::Survey;
use crate::{
    Archive,
    catalog::Catalog,
    census::CensusTaker,
    duties::{Backups, HashChecks},
    fitness::Fitness,
    readiness::Readiness,
    replicas::{Hosted, HostedReplica, Repairs},
    rollout::Rollout,
    room::Gauges,
};

/// The name of the catalog among the stores. No store can have this name.
pub(crate) const CATALOG_NAME: &str = "(catalog)";
/// Maximum number of stores with separate metrics.
const NAMED_MAX: usize = 50;
/// Time after which a write loses half of its weight. The node uses these weights to measure how
/// busy a store is.
const HALF_LIFE: Duration = Duration::from_secs(10 * 60);
/// After this number of stores, the collection of metrics lets other tasks run.
const STORES_PER_TURN: usize = 64;

/// The data that the node keeps from one collection of metrics to the next.
#[derive(Debug, Default)]
pub(super) struct Usage {
    last: HashMap<GroupId, Last>,
    at: Option<Instant>,
    /// The number of new revisions in all stores since this node started.
    revisions: u64,
}

#[derive(Debug, Default)]
struct Last {
    revision: u64,
    /// A weighted count of the store's recent revisions. The weight of a revision falls with its
    /// age: see [`HALF_LIFE`].
    recent: f64,
    is_named: bool,
}

/// Returns the size class of a value, which is its number of bits. Two values of the same class
/// differ by less than a factor of two.
fn class(value: u64) -> u32 {
    u64::BITS - value.leading_zeros()
}

impl Usage {
    /// Computes the totals, and chooses the stores that get separate metrics.
    fn collect(&mut self, all: Vec<(GroupId, StoreMetrics)>, now: Instant) -> StoresMetrics {
        let elapsed = self.at.replace(now).map_or(Duration::ZERO, |at| now.duration_since(at));
        let decay = 0.5_f64.powf(elapsed.as_secs_f64() / HALF_LIFE.as_secs_f64());
        let mut before = std::mem::take(&mut self.last);
        let mut metrics = StoresMetrics::default();
        metrics.stores = all.len() as u64;
        let mut ranked = Vec::with_capacity(all.len());
        for (group, store) in all {
            let revision = store.revision;
            let known = before.remove(&group).unwrap_or(Last { revision, ..Last::default() });
            let new = revision.saturating_sub(known.revision);
            self.revisions += new;
            let recent = known.recent * decay + new as f64;
            self.last.insert(group, Last { revision, recent, is_named: false });

            let is_full =
                store.quota_bytes.is_some_and(|quota| is_almost_full(store.size_bytes, quota));
            metrics.led += u64::from(store.is_leader);
            metrics.leaderless += u64::from(!store.has_leader);
            metrics.incomplete += u64::from(store.missing_replicas > 0);
            metrics.alarmed += u64::from(store.alarms > 0);
            metrics.almost_full += u64::from(is_full);
            metrics.keys += store.keys;
            metrics.size_bytes += store.size_bytes;

            let has_problem =
                !store.has_leader || store.missing_replicas > 0 || store.alarms > 0 || is_full;
            // Prefer the stores that already have separate metrics, unless another store is much
            // busier or larger. Otherwise the choice would change at each collection, and create
            // many short time series.
            let favoured = |class: u32| class + u32::from(known.is_named && class > 0);
            let (busy, large) = (class(recent as u64), class(store.size_bytes));
            let rank = (has_problem, favoured(busy), favoured(large));
            ranked.push((Reverse(rank), !known.is_named, group, store));
        }
        ranked.sort_by_key(|(rank, is_new, group, _)| (*rank, *is_new, *group));
        ranked.truncate(NAMED_MAX);
        for (.., group, store) in ranked {
            if let Some(last) = self.last.get_mut(&group) {
                last.is_named = true;
            }
            metrics.named.push(store);
        }
        metrics.named.sort_by(|a, b| a.name.cmp(&b.name));
        metrics.revisions = self.revisions;
        metrics
    }
}

/// Says how well this node and its replicas work.
pub(crate) struct Monitor {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) gauges: Arc<Gauges>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) rollout: Arc<Rollout>,
    pub(crate) census: Arc<CensusTaker>,
    pub(crate) hash_checks: Arc<HashChecks>,
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) archive: Option<Arc<Archive>>,
    pub(crate) usage: Mutex<Usage>,
}

impl Monitor {
    /// Collects the metrics. With thousands of stores, this takes some milliseconds, so the
    /// function regularly yields to other tasks.
    async fn collect_metrics(&self) -> StoresMetrics {
        let survey = Survey::new(self);
        let mut facts = vec![survey.of_default()];
        facts.extend(survey.of_catalog());
        let mut all = Vec::new();
        let stores = self.catalog.get().map(|catalog| catalog.reader.stores()).unwrap_or_default();
        for (at, store) in stores.into_iter().enumerate() {
            if at % STORES_PER_TURN == STORES_PER_TURN - 1 {
                yield_now().await;
            }
            if store.state() == State::Active || store.awaits_snapshot {
                let id = GroupId(store.group);
                let hosted = self.hosted.read().get(&id).cloned();
                let found = survey.of_store(&store, hosted.as_deref());
                let hosted = hosted.filter(|_| store.state() == State::Active);
                all.extend(hosted.map(|hosted| (id, metrics_of(&found, &hosted))));
                facts.push(found);
            } else {
                facts.extend(survey.of_lost(&store));
            }
        }
        let mut metrics = self.usage.lock().collect(all, Instant::now());
        metrics.archive = self.archive.as_ref().map(|archive| archive.metrics(&facts));
        metrics.disk = self.gauges.disk_facts();
        metrics.facts = facts;
        metrics.wrong_replicas = self.hash_checks.wrong_replicas.value();
        metrics.backups = self.backups.as_ref().map(|backups| backups.metrics());
        metrics.unsaved_since = self.backups.as_ref().and_then(|backups| backups.unsaved_since());
        metrics
    }
}

impl NodeHealth for Monitor {
    fn is_ready(&self) -> bool {
        self.readiness.is_ready(Instant::now())
    }

    fn is_behind(&self) -> bool {
        !self.readiness.was_ready() && self.readiness.has_replica_behind()
    }

    fn outage(&self) -> Option<&'static str> {
        self.fitness.outage()
    }

    fn obstacle_to_rollout(&self) -> Option<String> {
        self.rollout.obstacle()
    }

    fn metrics(&self) -> BoxFuture<'_, StoresMetrics> {
        Box::pin(self.collect_metrics())
    }

    fn census(&self, only: Option<u64>) -> BoxFuture<'_, Census> {
        Box::pin(self.census.take(only))
    }
}

fn metrics_of(facts: &StoreFacts, HostedReplica { group, .. }: &HostedReplica) -> StoreMetrics {
    let replica = facts.replica.unwrap_or_default();
    let mut metrics = StoreMetrics::default();
    metrics.name = facts.name.clone();
    metrics.keys = replica.keys;
    metrics.size_bytes = replica.size_bytes;
    metrics.quota_bytes = replica.quota_bytes;
    metrics.revision = u64::try_from(group.reader.stats().revision).unwrap_or_default();
    metrics.alarms = group.reader.alarms().len() as u64;
    metrics.has_leader = replica.leader.is_some();
    metrics.is_leader = group.role().serving;
    metrics.missing_replicas = replica.missing_replicas;
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(count: u64, change: impl Fn(u64, &mut StoreMetrics)) -> Vec<(GroupId, StoreMetrics)> {
        let store = |id| {
            let name = format!("s{id}");
            let mut store = StoreMetrics::default();
            store.name = name;
            store.has_leader = true;
            change(id, &mut store);
            (GroupId(id), store)
        };
        (0..count).map(store).collect()
    }

    fn names(metrics: &StoresMetrics) -> Vec<&str> {
        metrics.named.iter().map(|store| store.name.as_str()).collect()
    }

    #[test]
    fn thousands_of_stores_have_few_names_but_all_count() {
        let (mut usage, now) = (Usage::default(), Instant::now());
        let keys = |_, store: &mut StoreMetrics| store.keys = 3;
        let metrics = usage.collect(stores(10_000, keys), now);
        assert_eq!((metrics.stores, metrics.keys), (10_000, 30_000));
        assert_eq!(metrics.named.len(), NAMED_MAX);
    }

    #[test]
    fn stores_with_problems_come_first_and_then_the_busiest_and_largest() {
        let (mut usage, now) = (Usage::default(), Instant::now());
        usage.collect(stores(100, |_, _| {}), now);
        let metrics = usage.collect(
            stores(1_000, |id, store| match id {
                70..80 => store.revision = 100,
                200 => store.alarms = 1,
                300 => store.has_leader = false,
                400 => store.missing_replicas = 2,
                500 => (store.size_bytes, store.quota_bytes) = (81, Some(100)),
                600 => store.size_bytes = 1 << 30,
                _ => {}
            }),
            now,
        );
        let found = names(&metrics);
        for id in (70..80).chain([200, 300, 400, 500, 600]) {
            assert!(found.contains(&format!("s{id}").as_str()), "{id} in {found:?}");
        }
        let StoresMetrics { leaderless, incomplete, alarmed, almost_full, revisions, .. } = metrics;
        assert_eq!([leaderless, incomplete, alarmed, almost_full, revisions], [1, 1, 1, 1, 1_000]);
    }

    #[test]
    fn a_named_store_stays_named_unless_others_are_much_busier() {
        let (mut usage, now) = (Usage::default(), Instant::now());
        let busy = |more: u64| {
            move |id: u64, store: &mut StoreMetrics| {
                store.revision = 1_000 + if id >= 50 { more } else { 0 };
            }
        };
        usage.collect(stores(100, |_, _| {}), now);
        let first = usage.collect(stores(100, busy(0)), now);
        let slightly = usage.collect(stores(100, busy(100)), now);
        assert_eq!(names(&slightly), names(&first));
        let much = usage.collect(stores(100, busy(10_000)), now);
        assert!(names(&much).iter().all(|name| !names(&first).contains(name)));
        // Old changes no longer count after some time.
        let later = now + 40 * HALF_LIFE;
        let quiet = usage.collect(
            stores(100, |id, store| {
                store.revision = 11_000 + if id < 50 { 100 } else { 0 };
            }),
            later,
        );
        assert_eq!(names(&quiet), names(&first));
    }
}
