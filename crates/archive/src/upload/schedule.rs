//! Decides which work is due, and serves the groups in turn.
//!
//! Each kind of work has its own *lane*, so that a large base delays no segment. A group has at
//! most one job in each lane.

use std::{
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_consensus::{GroupId, NodeId, Slot};
use conclave_fair::Queue;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{
    Archiver, Node, Policy, Uploads,
    counted::Counted,
    losses::{Audit, LastObject, list_period},
    tail::{Replica, Tail},
};
use crate::{Bucket, BucketError, Stream, Time, retention};

/// The schedule reads roles and policies at each multiple of this time.
const TICK: Duration = Duration::from_secs(1);
/// The pause after a failure doubles up to this limit.
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// Maximum time between two removals of old objects.
pub(super) const PRUNE_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum time between two attempts to delete an object that the bucket has refused to delete.
const REFUSED_PERIOD: Duration = Duration::from_secs(300);
/// A new leader repeats a read barrier that has not ended after this time.
const BARRIER_LIMIT: Duration = Duration::from_secs(30);
/// The cost of a job in the fair queues, in addition to its bytes.
const JOB_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Segments,
    Bases,
    Pruning,
}

/// The lanes, with the number of jobs that can run in each.
const LANES: [(Lane, usize); 3] = [(Lane::Segments, 16), (Lane::Bases, 3), (Lane::Pruning, 2)];

/// The attempts at one kind of work.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub(super) is_busy: bool,
    pub(super) error: Option<String>,
    pub(super) rests_until: Option<Instant>,
    /// The object that the last attempt could not delete. The next attempt lists nothing until this
    /// object is gone, because the listings of a bucket that refuses deletions grow forever.
    pub(super) undeleted: Option<String>,
    pause: Duration,
}

impl Attempts {
    pub(super) fn can_begin(&self, now: Instant) -> bool {
        !self.is_busy && self.rests_until.is_none_or(|until| until <= now)
    }

    /// Records the result of a job.
    pub(super) fn end(&mut self, of: &str, error: Option<&BucketError>, pause_max: Duration) {
        self.note(of, error, pause_max);
        self.is_busy = false;
    }

    /// Records the result of an attempt. Only the first of several failures is logged.
    pub(super) fn note(&mut self, of: &str, error: Option<&BucketError>, pause_max: Duration) {
        if let Some(error) = error {
            if self.error.is_none() {
                tracing::warn!(
                    of,
                    %error,
                    "cannot update the archive: check the bucket and its credentials"
                );
                self.pause = TICK / 4;
            }
            let is_deletion = error.undeleted.is_some();
            let pause_max = if is_deletion { REFUSED_PERIOD } else { pause_max.min(PAUSE_MAX) };
            self.pause = (2 * self.pause).min(pause_max);
            self.rests_until = self.rests_until.max(Some(Instant::now() + self.pause));
        }
        self.undeleted = error.and_then(|error| error.undeleted.clone());
        self.error = error.map(ToString::to_string);
    }
}

/// What a leader knows about the objects of its group.
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) at: Instant,
    /// The slot, the time and the size of the newest base.
    pub(super) base: Option<(Slot, Time, u64)>,
    pub(super) bytes_after_base: u64,
    pub(super) last: Option<LastObject>,
    /// Whether no segment can follow until there is a new base.
    pub(super) needs_base: bool,
    /// The version of the recipients of the newest base.
    pub(super) keys: Option<u64>,
}

impl Listing {
    pub(super) fn has_other_keys(&self, version: u64) -> bool {
        self.keys.is_some_and(|own| own != version)
    }
}

/// Whether a leader has applied the entries of the former leaders. Before that, it can lack writes
/// that were acknowledged long ago. So it may upload, but it cannot call the archive complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CatchUp {
    #[default]
    Due,
    Running,
    Done,
}

/// A replica's part in the uploads.
#[derive(Debug, Default)]
pub(super) struct Duty {
    /// Since when the replica keeps entries.
    pub(super) began: Time,
    pub(super) policy: Option<Policy>,
    pub(super) leads: bool,
    catch_up: CatchUp,
    /// The last slot in the bucket.
    pub(super) archived: Option<Slot>,
    /// The time at which a leader has last uploaded all that it had applied.
    pub(super) complete_at: Time,
    /// The bucket has all commands before this time. A leader that is cut off, or that cannot apply
    /// its log, advances only `complete_at`.
    pub(super) confirmed_at: Time,
    /// The other member that has uploaded last.
    pub(super) uploader: Option<NodeId>,
    pub(super) listing: Option<Listing>,
    /// Somebody needs the entries up to this slot in the bucket, even if the replica does not lead.
    pub(super) wanted: Option<Slot>,
    /// Whether the next regular upload is due now.
    pub(super) is_hurried: bool,
    /// The number of the last demand. An upload meets it only if it begins afterwards.
    pub(super) ticket: u64,
    /// The request of a purge that waits for the last upload.
    pub(super) ending: Weak<()>,
    /// The highest version of the recipients of which the replica has heard.
    pub(super) keys_seen: u64,
    pub(super) audit: Audit,
    pub(super) gaps: u64,
    pub(super) gap_at: Time,
    pub(super) lanes: [Attempts; LANES.len()],
}

impl Duty {
    pub(super) fn new(began: Time) -> Self {
        Self { began, ..Self::default() }
    }

    /// Whether the replica can say that the archive is complete.
    pub(super) fn can_claim(&self) -> bool {
        self.leads && self.catch_up == CatchUp::Done
    }

    pub(super) fn is_ending(&self) -> bool {
        self.ending.strong_count() > 0
    }

    /// Whether the replica has run since before the first command that the bucket lacks.
    pub(super) fn is_witness(&self) -> bool {
        self.complete_at >= self.began
    }

    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
        self.lanes[Lane::Segments as usize].rests_until = None;
    }

    /// Whether the upload after [`hurry`](Self::hurry) has neither succeeded nor failed.
    pub(super) fn is_hurrying(&self) -> bool {
        let [segments, bases, _] = &self.lanes;
        self.leads && self.is_hurried && segments.rests_until.is_none() && bases.error.is_none()
    }

    /// Whether a regular upload is due. This also holds if the clock has gone back.
    pub(super) fn is_round_due(&self, policy: &Policy, now: Time) -> bool {
        let round = |time: Time| u128::from(time.0) / policy.interval.as_millis().max(1);
        self.is_hurried
            || self.is_ending()
            || self.complete_at == Time(0)
            || round(now) != round(self.complete_at)
    }

    /// Whether the replica has the next entries, and somebody needs them. The entries of a stopped
    /// replica are always needed, because it may be the only one that knows their times.
    pub(super) fn can_help(&self, tail: &Tail) -> bool {
        let continues = |end: Slot| (tail.start.0..tail.end().0).contains(&end);
        self.archived.is_some_and(continues) && (tail.has_ended || self.wanted > self.archived)
    }
}

impl Archiver {
    /// Uploads until the future is dropped.
    pub async fn run(&self, node: &dyn Node, bucket: &dyn Bucket) {
        let bucket = &Counted(bucket, &self.counts);
        loop {
            let Some(history) = node.history() else {
                for replica in self.replicas() {
                    replica.duty.lock().policy = node.policy(replica.group);
                }
                sleep(TICK / 4).await;
                continue;
            };
            *self.history.lock() = Some(history);
            Uploads { archiver: self, node, bucket, history }.run().await;
            *self.history.lock() = None;
            *self.reports.lock() = Default::default();
            for replica in self.replicas() {
                *replica.duty.lock() = Duty::new(self.now());
            }
        }
    }
}

impl Uploads<'_> {
    /// Runs until the cluster has another history.
    async fn run(&self) {
        let mut queues: [Queue<GroupId, (Arc<Replica>, Policy)>; LANES.len()] = Default::default();
        let mut running = [0; LANES.len()];
        let mut jobs = FuturesUnordered::<BoxFuture<'_, Option<(Lane, Arc<Replica>, u64)>>>::new();
        let mut barriers = FuturesUnordered::new();
        let (mut tick_at, mut changed) = (Instant::now(), Vec::new());
        // A job holds several copies of its object.
        let limits = self.archiver.limits;
        let affordable = (limits.total_bytes / (4 * limits.object_bytes).max(1)).max(2);
        while self.node.history() == Some(self.history) {
            let (instant, now) = (Instant::now(), self.archiver.now());
            let is_tick = tick_at <= instant;
            if is_tick {
                tick_at = instant + TICK - Duration::from_millis(now.0 % TICK.as_millis() as u64);
                changed = self.archiver.replicas();
                changed.iter().for_each(|replica| self.refresh(replica, now));
            }
            for replica in changed.drain(..) {
                let mut duty = replica.duty.lock();
                if is_tick && duty.leads && duty.catch_up == CatchUp::Due {
                    duty.catch_up = CatchUp::Running;
                    barriers.push(self.catch_up(Arc::clone(&replica)));
                }
                for (at, (lane, _)) in LANES.into_iter().enumerate() {
                    if duty.lanes[at].can_begin(instant)
                        && self.is_due(lane, &replica, &duty, now)
                        && let Some(policy) = duty.policy.clone()
                    {
                        duty.lanes[at].is_busy = true;
                        queues[at].push(
                            replica.group,
                            replica.account.weight(),
                            JOB_BYTES,
                            (Arc::clone(&replica), policy),
                        );
                    }
                }
            }
            for (at, (lane, jobs_max)) in LANES.into_iter().enumerate() {
                while running[at] < jobs_max.min(affordable)
                    && let Some((_, (replica, policy))) = queues[at].pop()
                {
                    running[at] += 1;
                    jobs.push(Box::pin(async move {
                        let bytes = self.work(lane, &replica, &policy).await;
                        Some((lane, replica, bytes))
                    }));
                }
            }
            // One notice and one manifest cover all uploads of a round, unless some are slow.
            if is_tick || running[Lane::Segments as usize] == 0 {
                jobs.extend(
                    self.due_reports(is_tick).into_iter().map(|job| job.map(|()| None).boxed()),
                );
            }
            tokio::select! {
                biased;
                Some(done) = jobs.next() => if let Some((lane, replica, bytes)) = done {
                    running[lane as usize] -= 1;
                    queues[lane as usize].charge(replica.group, replica.account.weight(), bytes);
                    changed.push(replica);
                },
                Some(replica) = barriers.next() => changed.push(replica),
                () = self.archiver.wake.notified() => changed = self.archiver.replicas(),
                () = sleep_until(tick_at) => {}
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Waits until a new leader has applied all committed entries. This takes no place in a lane,
    /// because the replay of a log can be long.
    async fn catch_up(&self, replica: Arc<Replica>) -> Arc<Replica> {
        let is_done = timeout(BARRIER_LIMIT, self.node.barrier(replica.group)).await == Ok(true);
        let mut duty = replica.duty.lock();
        if duty.catch_up == CatchUp::Running {
            duty.catch_up = if is_done { CatchUp::Done } else { CatchUp::Due };
        }
        drop(duty);
        replica
    }

    /// Reads the role and the policy of a replica, and forgets a replica that is no longer needed.
    fn refresh(&self, replica: &Arc<Replica>, now: Time) {
        let group = replica.group;
        let (policy, leader) = (self.node.policy(group), self.node.leader(group));
        let chosen = self.node.chosen(group);
        let (mut duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
        if tail.chosen.1 + TICK / 2 <= Instant::now() {
            tail.overdue = std::mem::replace(&mut tail.chosen, (chosen, Instant::now())).0;
        }
        tail.is_off = policy.is_none();
        if tail.is_off {
            let end = tail.end();
            tail.restart(end);
            (duty.began, duty.complete_at, duty.confirmed_at) = (now, Time(0), Time(0));
        }
        // An idle store must give up memory too, when other stores grow to their shares.
        self.archiver.enforce_limits(&mut tail);
        duty.leads = leader == Some(self.node.id()) && !tail.is_off && !tail.has_ended;
        if !duty.leads {
            duty.catch_up = CatchUp::Due;
        }
        let period = policy.as_ref().map_or(Duration::ZERO, list_period);
        duty.keys_seen =
            duty.keys_seen.max(policy.as_ref().map_or(0, |policy| policy.keys_version));
        duty.policy = policy;
        let (leads, is_busy) = (duty.leads, duty.lanes.iter().any(|lane| lane.is_busy));
        duty.listing.take_if(|listing| !leads || (!is_busy && listing.at.elapsed() >= period));
        if tail.has_ended && !duty.can_help(&tail) {
            let mut replicas = self.archiver.replicas.lock();
            replicas.retain(|_, other| !Arc::ptr_eq(other, replica));
            self.archiver.replica_count.store(replicas.len(), Relaxed);
        }
    }

    fn is_due(&self, lane: Lane, replica: &Replica, duty: &Duty, now: Time) -> bool {
        let (Some(policy), tail) = (&duty.policy, replica.tail.lock()) else { return false };
        match (lane, &duty.listing) {
            (_, Some(Listing { needs_base: true, .. })) => lane == Lane::Bases,
            (Lane::Bases, Some(listing)) if listing.has_other_keys(policy.keys_version) => true,
            (Lane::Segments, _) if !duty.leads => duty.can_help(&tail),
            (Lane::Segments, _) => {
                (duty.can_claim() && duty.is_round_due(policy, now))
                    || duty.wanted.max(tail.urgent) > duty.archived
                    || self.archiver.is_pressing(tail.bytes())
            }
            (
                Lane::Bases,
                Some(Listing { base: Some((slot, time, bytes)), bytes_after_base, .. }),
            ) => {
                let is_outweighed =
                    *bytes_after_base > self.archiver.limits.base_after_bytes.max(*bytes);
                // Without this rule, a quiet store would keep deleted values forever.
                let is_old = *bytes_after_base > 0 && now.since(*time) > policy.keep;
                // The time of a checkpoint from an earlier run is unknown.
                let is_dated = tail.checkpoint.1 > duty.began;
                tail.checkpoint.0 > *slot && ((is_outweighed && is_dated) || is_old)
            }
            (Lane::Bases, _) => false,
            (Lane::Pruning, listing) => listing.is_some(),
        }
    }

    /// Runs a job, and returns the number of uploaded bytes.
    async fn work(&self, lane: Lane, replica: &Replica, policy: &Policy) -> u64 {
        let result = match lane {
            Lane::Segments => self.upload_segment(replica, policy).await,
            Lane::Bases => self.upload_base(replica, policy).await,
            Lane::Pruning => self.prune(replica, policy).await,
        };
        let attempts = &mut replica.duty.lock().lanes[lane as usize];
        attempts.end(&policy.name, result.as_ref().err(), policy.interval / 2);
        result.unwrap_or(0)
    }

    async fn prune(&self, replica: &Replica, policy: &Policy) -> Result<u64, BucketError> {
        self.audit(replica, policy).await?;
        let undeleted = replica.duty.lock().lanes[Lane::Pruning as usize].undeleted.clone();
        retention::delete(self.bucket, Vec::from_iter(undeleted)).await?;
        if let Some(keep) = self.node.confirm_keep(replica.group).await {
            let now = self.archiver.now();
            let (stream, refusals) = (self.stream(replica), &replica.refused_floors);
            retention::prune(self.bucket, stream, now - keep, now, refusals).await?;
        }
        let rest = (policy.keep / 4).min(6 * list_period(policy)).clamp(TICK, PRUNE_PERIOD);
        replica.duty.lock().lanes[Lane::Pruning as usize].rests_until = Some(Instant::now() + rest);
        Ok(0)
    }

    pub(super) fn stream(&self, replica: &Replica) -> Stream {
        Stream::new(self.history, replica.group)
    }
}
