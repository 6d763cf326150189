#![doc = include_str!("../README.md")]
//!
//! The services update [`Metrics`]. Each update is a relaxed atomic addition, so it never blocks.
//! The node creates [`BackendMetrics`] on request.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod exposition;
mod facts;
mod quantiles;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub use self::exposition::Exposition;
pub use self::facts::DiskFacts;
pub use self::facts::{ArchiveFacts, ArchiveMetrics, ReplicaFacts, StoreFacts, is_almost_full};

/// A counter that only grows.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increases the counter by one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Increases the counter by `amount`.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    /// Returns the current value.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Divides the observed values into ranges, and counts the values in each range. Each observation
/// costs two atomic additions.
#[derive(Debug)]
struct Buckets {
    /// The upper bounds, in ascending order.
    bounds: &'static [u64],
    /// One counter for each bound, and one for values above the last bound.
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
}

impl Buckets {
    fn new(bounds: &'static [u64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::default()).collect();
        Self { bounds, counts, sum: AtomicU64::default() }
    }

    fn observe(&self, value: u64) {
        let at = self.bounds.partition_point(|bound| *bound < value);
        self.counts[at].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    fn snapshot(&self) -> BucketsSnapshot {
        BucketsSnapshot {
            bounds: self.bounds,
            counts: self.counts.iter().map(|count| count.load(Relaxed)).collect(),
            sum: self.sum.load(Relaxed),
        }
    }
}

/// A copy of the counts in [`Buckets`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct BucketsSnapshot {
    bounds: &'static [u64],
    counts: Vec<u64>,
    sum: u64,
}

/// Creates the upper bounds for [`Buckets`]. The first bound is `first`, and each further bound is
/// twice the previous bound.
const fn doubling<const COUNT: usize>(first: u64) -> [u64; COUNT] {
    let mut bounds = [first; COUNT];
    let mut at = 1;
    while at < COUNT {
        bounds[at] = 2 * bounds[at - 1];
        at += 1;
    }
    bounds
}

const MILLISECOND: u64 = 1_000_000;

/// etcd's bounds for disk operations: 1 ms to 8.192 s. All bounds for durations are in nanoseconds.
static DISK_BOUNDS: [u64; 14] = doubling(MILLISECOND);
/// etcd's bounds for round trips between members: 0.1 ms to 3.2768 s.
static ROUND_TRIP_BOUNDS: [u64; 16] = doubling(MILLISECOND / 10);
/// etcd's bounds for gRPC calls: 5 ms to 10 s.
static CALL_BOUNDS: [u64; 11] = {
    let mut bounds = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];
    let mut at = 0;
    while at < bounds.len() {
        bounds[at] *= MILLISECOND;
        at += 1;
    }
    bounds
};
/// etcd's bounds for lease TTLs: 1 s to 97 days. These bounds are in seconds.
static TTL_BOUNDS: [u64; 24] = doubling(1);

/// A distribution of durations. By default, a distribution has etcd's bounds for disk operations.
#[derive(Debug)]
pub struct Histogram(Buckets);

impl Default for Histogram {
    fn default() -> Self {
        Self(Buckets::new(&DISK_BOUNDS))
    }
}

impl Histogram {
    /// A distribution with the bounds for round trips between members.
    pub fn of_round_trips() -> Self {
        Self(Buckets::new(&ROUND_TRIP_BOUNDS))
    }

    /// A distribution with the bounds for gRPC calls.
    pub fn of_calls() -> Self {
        Self(Buckets::new(&CALL_BOUNDS))
    }

    /// Counts one duration.
    pub fn observe(&self, duration: Duration) {
        self.0.observe(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns a copy of the counts.
    #[must_use]
    pub fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot(self.0.snapshot())
    }
}

/// A copy of the counts in a [`Histogram`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistogramSnapshot(BucketsSnapshot);

impl Default for HistogramSnapshot {
    fn default() -> Self {
        Histogram::default().snapshot()
    }
}

/// A distribution of lease TTLs.
#[derive(Debug)]
pub struct TtlHistogram(Buckets);

impl Default for TtlHistogram {
    fn default() -> Self {
        Self(Buckets::new(&TTL_BOUNDS))
    }
}

impl TtlHistogram {
    /// Counts a lease with this time to live.
    pub fn observe(&self, seconds: u64) {
        self.0.observe(seconds);
    }

    /// Returns a copy of the counts.
    #[must_use]
    pub fn snapshot(&self) -> TtlSnapshot {
        TtlSnapshot(self.0.snapshot())
    }
}

/// A copy of the counts in a [`TtlHistogram`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TtlSnapshot(BucketsSnapshot);

impl Default for TtlSnapshot {
    fn default() -> Self {
        TtlHistogram::default().snapshot()
    }
}

/// Lease operations since this member started. Every member counts granted and ended leases. Only
/// the leader counts renewals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseMetrics {
    /// Number of granted leases.
    pub granted: u64,
    /// Number of leases that were revoked or have expired.
    pub ended: u64,
    /// Number of renewals that this member has answered as the leader.
    pub renewed: u64,
    /// The TTLs of the granted leases.
    pub ttl: TtlSnapshot,
}

/// The node's metrics at one moment.
#[derive(Clone, Debug, Default)]
pub struct BackendMetrics {
    /// Number of leader changes that this member has seen.
    pub leader_changes: u64,
    /// Number of commands that this member proposed and that are still waiting for a result.
    pub proposals_pending: u64,
    /// Number of failed commands that this member proposed.
    pub proposals_failed: u64,
    /// Number of failed read barriers.
    pub read_barriers_failed: u64,
    /// Durations of the log's syncs.
    pub wal_fsync: HistogramSnapshot,
    /// Number of bytes appended to the log.
    pub wal_written_bytes: u64,
    /// Durations of the checkpoints.
    pub backend_commit: HistogramSnapshot,
    /// Traffic with the other members.
    pub peers: Vec<PeerMetrics>,
    /// Snapshots that this member receives from others.
    pub snapshots: SnapshotMetrics,
    /// Number of keys in the store `default`.
    pub keys: u64,
    /// Counts of lease operations.
    pub leases: LeaseMetrics,
    /// Back-ups by this member. `None` if the member makes no back-ups.
    pub backups: Option<BackupMetrics>,
    /// Number of batches of entries that were slow to apply, in all stores.
    pub slow_applies: u64,
}

/// Back-ups since this member started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupMetrics {
    /// Number of failed back-ups.
    pub failed: u64,
    /// The time at which the last successful back-up began, in seconds since 1970. Zero if there is
    /// none.
    pub saved_at: u64,
}

/// Metrics of the stores that have a replica on this member, except `default`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoresMetrics {
    /// Number of stores.
    pub stores: u64,
    /// Number of stores that this member leads.
    pub led: u64,
    /// Number of stores that have no leader, or whose replica on this member has failed.
    pub leaderless: u64,
    /// Number of stores with too few replicas, among the stores that this member leads.
    pub incomplete: u64,
    /// Number of stores with an alarm.
    pub alarmed: u64,
    /// Number of stores that have almost reached their quota.
    pub almost_full: u64,
    /// Number of existing keys in all stores.
    pub keys: u64,
    /// Size of all stores in bytes.
    pub size_bytes: u64,
    /// Total number of new revisions in all stores, as counted by this member since it started.
    pub revisions: u64,
    /// Number of replicas that this member has removed because their data was wrong. A member does
    /// this only for stores that it leads.
    pub wrong_replicas: u64,
    /// Back-ups by this member, or `None` if it makes no back-ups. The back-ups contain all writes
    /// from before the time `saved_at`. This holds for every store.
    pub backups: Option<BackupMetrics>,
    /// The longest wait of a store for its next back-up began at this time, in seconds since 1970.
    /// A store without a back-up waits since its replica has started on this member.
    pub unsaved_since: Option<u64>,
    /// Metrics for each store separately. The list contains only a limited number of stores.
    pub named: Vec<StoreMetrics>,
    /// What this member knows about each store of the cluster. Unlike the other fields, this list
    /// includes `default`, the catalog, and the stores without a replica on this member.
    pub facts: Vec<StoreFacts>,
    /// The work for the archive, or `None` if this member has no archive.
    pub archive: Option<ArchiveMetrics>,
    /// The disk of this member.
    pub disk: DiskFacts,
}

/// Metrics of one store on this member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreMetrics {
    /// The store's name.
    pub name: String,
    /// Number of existing keys.
    pub keys: u64,
    /// The size of the store in bytes.
    pub size_bytes: u64,
    /// Maximum size in bytes. `None` if there is no limit.
    pub quota_bytes: Option<u64>,
    /// The newest revision of the store.
    pub revision: u64,
    /// Number of active alarms.
    pub alarms: u64,
    /// Whether the store has a leader.
    pub has_leader: bool,
    /// Whether this member leads the store.
    pub is_leader: bool,
    /// Number of replicas that the store lacks. Only the leader knows this number. All other
    /// members report 0.
    pub missing_replicas: u64,
}

/// Snapshots that this member has received from other members since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMetrics {
    /// Number of transfers that began. If a transfer starts again from the beginning, it counts
    /// again.
    pub begun: u64,
    /// Number of transfers that continued where they had stopped, after the sender had failed or
    /// changed.
    pub resumed: u64,
    /// Number of transfers that were aborted or could not be stored.
    pub failed: u64,
    /// Number of received bytes.
    pub bytes: u64,
}

/// Traffic with another member since the start of this member.
#[derive(Clone, Debug, Default)]
pub struct PeerMetrics {
    /// The other member's id.
    pub id: u64,
    /// Number of bytes sent to the member.
    pub sent_bytes: u64,
    /// Number of bytes received from the member.
    pub received_bytes: u64,
    /// Number of packets that could not be sent.
    pub sent_failures: u64,
    /// Whether a connection exists now.
    pub connected: bool,
    /// Number of connections that were lost.
    pub disconnects: u64,
    /// Number of messages sent to the member.
    pub sent_messages: u64,
    /// Durations of round trips to the member.
    pub round_trips: HistogramSnapshot,
}

/// The counters that the services update.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Number of bytes read from client connections.
    pub client_received_bytes: Counter,
    /// Number of bytes written to client connections.
    pub client_sent_bytes: Counter,
    /// Number of successful puts. Puts inside transactions do not count. The same applies to the
    /// counters `ranges` and `deletes`.
    pub puts: Counter,
    /// Number of successful range requests.
    pub ranges: Counter,
    /// Number of successful deletions.
    pub deletes: Counter,
    /// Number of successful transactions.
    pub txns: Counter,
    /// Number of linearizable reads that waited too long for the leader's confirmation (the *read
    /// barrier*).
    pub slow_read_barriers: Counter,
    /// Number of `/health` responses that reported a healthy member.
    pub health_successes: Counter,
    /// Number of `/health` responses that reported an unhealthy member.
    pub health_failures: Counter,
}
