//! Brings the committed entries of a node's groups into the bucket.
//!
//! A [`Tap`] copies each applied entry into the replica's *tail*, with the time and the effect. The
//! leader uploads its tail whenever the wall clock reaches a multiple of the interval, so all
//! stores end at about the same moment. It then sends a [`Notice`], and all replicas shorten their
//! tails.
//!
//! # Rules
//! 1. Apply never waits for the bucket. Past the [`Limits`], a tail loses its oldest entries.
//! 2. A segment continues a base or a segment that is in the bucket. The leader checks this,
//!    because a bucket can lose objects.
//! 3. A leader that has not seen the next entries arrive first asks the other members to upload
//!    them. Next, it reads them from its log, without their times. Only then does it leave a gap,
//!    and upload a new base.
//!    A new leader lets all replicas upload their times, because it may have lagged itself.
//! 4. A manifest calls a group complete only after the leader has applied all chosen entries, and a
//!    quorum has confirmed it.
//! 5. If the bucket has entries that the group has never committed, the cluster begins a new
//!    history. This happens if all disks return to an earlier state.
//! 6. A change of the catalog, or of the users of a store, does not wait for its time. Otherwise a
//!    restore would bring revoked credentials back.
//! 7. New recipients get a new base, after which a restore needs no earlier private key.
//!
//! The code uses tokio's timers, but starts no task and has no randomness.

mod bases;
mod check;
mod clocks;
mod counted;
mod demands;
mod keys;
mod losses;
mod node;
mod notices;
mod schedule;
mod segments;
mod tail;
mod tap;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_consensus::GroupId;
use conclave_fair::Budget;
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

pub use self::check::Checker;
use self::tail::{Replica, Tail};
pub use self::{
    node::{Node, Policy},
    notices::{Answer, Notice},
    tap::{Archived, Tap},
};
use crate::{Bucket, HistoryId, Time};

/// The sizes that control the uploads.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of the tail of one replica. Default 64 MiB.
    pub tail_bytes: usize,
    /// Above this size of all tails, the tails beyond an equal share shrink. An eighth of the
    /// memory budget applies if it is less. Default 512 MiB.
    pub total_bytes: usize,
    /// A tail of this size is uploaded before its time. It is also the approximate size of a full
    /// segment, and of a part of a base. Default 4 MiB.
    pub object_bytes: usize,
    /// Segments below this total size outweigh no base. Default 4 MiB.
    pub base_after_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            tail_bytes: 64 << 20,
            total_bytes: 512 << 20,
            object_bytes: 4 << 20,
            base_after_bytes: 4 << 20,
        }
    }
}

/// What a replica knows about the archive of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The time since the archive was last complete, or since the replica has started.
    pub lag: Duration,
    /// Whether the replica has learned of no upload since its start.
    pub is_lag_guessed: bool,
    /// The time between two uploads.
    pub interval: Duration,
    /// The size of the entries that the replica keeps for the archive.
    pub kept_bytes: u64,
    /// The number of gaps that this replica has left or found since its start.
    pub gaps: u64,
    /// The time since the last of these gaps.
    pub gap_age: Option<Duration>,
    /// Why the last attempt of some work has failed.
    pub error: Option<String>,
}

/// The totals of a node since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// The calls of the bucket.
    pub requests: u64,
    /// The calls that have failed.
    pub failures: u64,
    /// The size of the created objects.
    pub bytes: u64,
}

/// Archives the groups of one node.
pub struct Archiver {
    budget: Budget,
    clock: Arc<dyn Fn() -> Duration + Send + Sync>,
    clocks: RwLock<clocks::Clocks>,
    limits: Limits,
    replicas: Mutex<BTreeMap<GroupId, Arc<Replica>>>,
    /// The length of `replicas`, which apply reads without the lock.
    replica_count: AtomicUsize,
    total_bytes: Arc<AtomicUsize>,
    /// The history to which the positions in the tails refer.
    history: Mutex<Option<HistoryId>>,
    reports: Mutex<notices::Reports>,
    counts: Mutex<Counts>,
    /// Numbers the demands for an upload.
    tickets: AtomicU64,
    wake: Notify,
}

impl fmt::Debug for Archiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archiver").field("limits", &self.limits).finish_non_exhaustive()
    }
}

impl Archiver {
    /// Creates an archiver without groups. `clock` returns the time since 1970.
    #[must_use]
    pub fn new(
        budget: Budget,
        clock: Arc<dyn Fn() -> Duration + Send + Sync>,
        mut limits: Limits,
    ) -> Arc<Self> {
        limits.total_bytes = limits.total_bytes.min(budget.limit_bytes() / 8);
        let (replicas, replica_count, total_bytes, history, reports, counts, tickets, wake) =
            Default::default();
        Arc::new(Self {
            budget,
            clock,
            clocks: RwLock::default(),
            limits,
            replicas,
            replica_count,
            total_bytes,
            history,
            reports,
            counts,
            tickets,
            wake,
        })
    }

    /// The state of a group's archive. `None` if the group has no archive, or no replica here.
    #[must_use]
    pub fn progress(&self, group: GroupId) -> Option<Progress> {
        let (replica, of_manifest) = (self.replica(group)?, self.reports.lock().error(group));
        let (now, kept_bytes) = (self.now(), replica.tail.lock().bytes() as u64);
        let duty = replica.duty.lock();
        let error = duty.lanes.iter().find_map(|lane| lane.error.clone());
        let is_lag_guessed = duty.confirmed_at == Time(0);
        Some(Progress {
            lag: now.since(if is_lag_guessed { duty.began } else { duty.confirmed_at }),
            is_lag_guessed,
            interval: duty.policy.as_ref()?.interval,
            kept_bytes,
            gaps: duty.gaps,
            gap_age: (duty.gaps > 0).then(|| now.since(duty.gap_at)),
            error: error.or(of_manifest).filter(|_| duty.leads),
        })
    }

    /// The totals of this node.
    #[must_use]
    pub fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Uploads the tails of the groups that this node leads now, and a manifest. Waits until that
    /// has succeeded or failed, but at most for `limit`. [`run`](Self::run) must be running.
    pub async fn flush(&self, limit: Duration) {
        let mut led = self.replicas();
        led.retain(|replica| replica.duty.lock().leads);
        led.iter().for_each(|replica| replica.duty.lock().hurry());
        let is_over = || {
            led.iter().all(|replica| !replica.duty.lock().is_hurrying())
                && self.reports.lock().is_settled()
        };
        self.wait_until(limit, is_over).await;
    }

    /// Wakes the schedule, and waits for a condition. Returns false after `limit`.
    async fn wait_until(&self, limit: Duration, is_met: impl Fn() -> bool) -> bool {
        self.wake.notify_one();
        let until = Instant::now() + limit;
        while !is_met() && Instant::now() < until {
            sleep(Duration::from_millis(20)).await;
        }
        is_met()
    }

    /// The time that the archive gives to a change of this moment.
    #[must_use]
    pub fn now(&self) -> Time {
        self.clocks.read().median(self.own_time())
    }

    fn own_time(&self) -> Time {
        Time((self.clock)().as_millis() as u64)
    }

    fn replica(&self, group: GroupId) -> Option<Arc<Replica>> {
        self.replicas.lock().get(&group).cloned()
    }

    fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.lock().values().cloned().collect()
    }

    /// Whether all tails exceed `total_bytes`, and a tail of `bytes` has more than its share.
    fn exceeds_share(&self, bytes: usize, total_bytes: usize) -> bool {
        self.total_bytes.load(Relaxed) > total_bytes
            && bytes > total_bytes / self.replica_count.load(Relaxed).max(1)
    }

    /// Drops the oldest entries of a tail until it is within the limits.
    fn enforce_limits(&self, tail: &mut Tail) {
        let Limits { tail_bytes, total_bytes, .. } = self.limits;
        while tail.bytes() > tail_bytes || self.exceeds_share(tail.bytes(), total_bytes) {
            tail.drop_oldest();
        }
    }

    /// Whether a tail is so large that it must not wait for its time.
    fn is_pressing(&self, bytes: usize) -> bool {
        let Limits { object_bytes, total_bytes, .. } = self.limits;
        bytes >= object_bytes || self.exceeds_share(bytes, total_bytes / 2)
    }
}

/// The uploads to one history.
struct Uploads<'a> {
    archiver: &'a Archiver,
    node: &'a dyn Node,
    bucket: &'a dyn Bucket,
    history: HistoryId,
}
