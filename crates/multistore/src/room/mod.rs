//! Measures what this node and its stores use, and keeps one store from filling the disk.

mod growth;
pub(crate) mod surveys;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_catalog::{Cost, DEFAULT, Disk, Figures};
use conclave_consensus::node_mutant;
use conclave_fair::{Account, Resource};
use conclave_metrics::DiskFacts;
use conclave_platform::{disk::used_and_free, task::spawn_blocking};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::growth::{Growth, Verdict};
use crate::{catalog::Catalog, fitness::Fitness, replicas::Hosted};

/// The node looks at its disk so often that writes at this rate cannot surprise it.
const BYTES_PER_SECOND_MAX: f64 = 1e9;
/// A disk with less free space is full.
const FREE_BYTES_MIN: u64 = 1 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Time after which work has lost half of its weight in the load.
const HALF_LIFE: Duration = Duration::from_secs(15);
/// A report leaves out the stores below both figures, so that idle stores cost no bytes.
const REPORTED_MIN: Cost = Cost { bytes: 256 << 10, load_us: 500 };

/// What a node uses, as it reports it to others.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Use {
    #[prost(message, optional, tag = "1")]
    pub(crate) disk: Option<Disk>,
    #[prost(uint64, tag = "2")]
    pub(crate) memory_used_bytes: u64,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) memory_limit_bytes: Option<u64>,
    /// The size of all replicas without `default`, and the load of all stores.
    #[prost(message, required, tag = "4")]
    pub(crate) total: Cost,
    /// The replicas, by group.
    #[prost(btree_map = "uint64, message", tag = "5")]
    pub(crate) stores: BTreeMap<u64, Cost>,
}

/// Measures the disk and the load of this node.
pub(crate) struct Gauges {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) disk: Mutex<Option<Disk>>,
    pub(crate) loads: Mutex<Loads>,
    /// The last survey of the whole cluster. Only the catalog's leader keeps these two up to date.
    pub(crate) figures: Mutex<Figures>,
    pub(crate) shortages: Mutex<Vec<(u64, u64)>>,
}

#[derive(Debug, Default)]
pub(crate) struct Loads {
    read_at: Option<Instant>,
    /// For each store, its work so far, and its smoothed share of the time.
    stores: BTreeMap<u64, (Duration, f64)>,
}

impl Loads {
    fn update(&mut self, accounts: &[Account], now: Instant) {
        let seconds = self.read_at.map_or(0.0, |at| now.duration_since(at).as_secs_f64());
        if self.read_at.is_some() && seconds < 1.0 {
            return;
        }
        self.read_at = Some(now);
        let kept = 0.5_f64.powf(seconds / HALF_LIFE.as_secs_f64());
        let update = |account: &Account| {
            // The transfer of snapshots does not count, or one move could cause the next.
            let counted = Resource::ALL.iter().filter(|kind| **kind != Resource::Snapshots);
            let worked: Duration = counted.map(|kind| account.worked(*kind)).sum();
            let load = self.stores.get(&account.id()).map_or(0.0, |(earlier, load)| {
                let recent = worked.saturating_sub(*earlier).as_secs_f64() / seconds;
                kept * load + (1.0 - kept) * recent
            });
            (account.id(), (worked, load))
        };
        self.stores = accounts.iter().map(update).collect();
    }

    fn micros(&self, store: u64) -> u64 {
        self.stores.get(&store).map_or(0, |(_, load)| (load * 1e6) as u64)
    }
}

/// `None` for a file system that reports no size.
fn measure(directory: &Path) -> Option<Disk> {
    let (used_bytes, free_bytes) = used_and_free(directory).ok()?;
    let mut disk = Disk { used_bytes, free_bytes };
    // The tests must also pass on a machine whose disk is crowded.
    if cfg!(feature = "testing")
        && conclave_platform::is_system()
        && std::env::var_os("CONCLAVE_TEST_EMPTY_DISK").is_some_and(|value| value != "0")
    {
        disk.used_bytes = 0;
    }
    (disk.size_bytes() > 0).then_some(disk)
}

fn pause(disk: Disk) -> Duration {
    let distance_bytes = match disk.percent(Disk::CROWDED_PERCENT).checked_sub(disk.used_bytes) {
        Some(bytes) => bytes,
        None => disk.free_bytes / 4,
    };
    let seconds = distance_bytes as f64 / BYTES_PER_SECOND_MAX;
    Duration::from_secs_f64(seconds).clamp(PAUSE_MIN, PAUSE_MAX)
}

impl Gauges {
    /// The size of each replica that has its data, without `default`. This loads no idle store.
    fn sizes(&self) -> BTreeMap<u64, u64> {
        let hosted = Vec::from_iter(self.hosted.read().values().cloned());
        let filled =
            hosted.iter().filter(|hosted| !hosted.group.membership.borrow().nodes.is_empty());
        filled.map(|hosted| (hosted.group.id().0, size_bytes(&hosted.group.reader))).collect()
    }

    /// Looks at the disk, and stops the stores that would fill it. Runs until the task is aborted.
    pub(crate) async fn watch_disk(self: Arc<Self>) {
        let mut growth = Growth::default();
        let mut earlier = Vec::new();
        loop {
            let directory = self.node.config.data_dir.clone();
            // A real disk can hang.
            let disk = match conclave_platform::is_system() {
                true => spawn_blocking(move || measure(&directory)).await.ok().flatten(),
                false => measure(&directory),
            };
            let is_exhausted = disk.is_some_and(|disk| disk.free_bytes < FREE_BYTES_MIN);
            self.fitness.is_disk_exhausted.store(is_exhausted, Ordering::Relaxed);
            *self.disk.lock() = disk;
            let mut verdict = Verdict::default();
            if let Some(disk) = disk.filter(|disk| disk.is_crowded()) {
                let mut sizes = self.sizes();
                sizes.insert(DEFAULT.0, size_bytes(&self.default.store.group.reader));
                verdict = growth.judge(disk, &sizes);
            } else {
                growth = Growth::default();
            }
            if node_mutant!(GrowthUnchecked) {
                verdict.stores.clear();
            }
            for store in verdict.stores.iter().filter(|store| !earlier.contains(*store)) {
                tracing::warn!(
                    store = self.node.budget.account(*store).name(),
                    "the store would fill this member's disk: see `conclave status`"
                );
            }
            earlier.clone_from(&verdict.stores);
            self.node.members.stop_stores(verdict.stores, verdict.is_caused);
            sleep(disk.map_or(PAUSE_MAX, pause)).await;
        }
    }

    pub(crate) fn own_use(&self) -> Use {
        let budget = &self.node.budget;
        let sizes = self.sizes();
        let mut loads = self.loads.lock();
        loads.update(&budget.accounts(), Instant::now());
        let cost = |(&store, &bytes)| (store, Cost { bytes, load_us: loads.micros(store) });
        let is_reported = |(_, cost): &(u64, Cost)| {
            cost.bytes >= REPORTED_MIN.bytes || cost.load_us >= REPORTED_MIN.load_us
        };
        let limit_bytes = budget.limit_bytes();
        Use {
            disk: *self.disk.lock(),
            memory_used_bytes: budget.used_bytes() as u64,
            memory_limit_bytes: (limit_bytes != usize::MAX).then_some(limit_bytes as u64),
            total: Cost {
                bytes: sizes.values().sum(),
                load_us: loads.stores.keys().map(|store| loads.micros(*store)).sum(),
            },
            stores: sizes.iter().map(cost).filter(is_reported).collect(),
        }
    }

    pub(crate) fn disk_facts(&self) -> DiskFacts {
        let disk = self.disk.lock().unwrap_or_default();
        let mut facts = DiskFacts::default();
        facts.used_bytes = disk.used_bytes;
        facts.free_bytes = disk.free_bytes;
        if self.catalog.get().is_some_and(|catalog| catalog.role().serving) {
            facts.shortages = self.shortages.lock().iter().copied().collect();
        }
        facts
    }
}

fn size_bytes(reader: &conclave_kv::Reader) -> u64 {
    let stats = reader.stats();
    stats.engine_bytes + stats.pending_bytes as u64
}
