//! Reads the archive again at a low rate, and replaces what is damaged.
//!
//! The leader of a group reads the objects that a restore of the present needs: the newest base and
//! the segments after it. It needs no private key, because the checksum of an object covers its
//! stored bytes. Objects never change, so the repair is a new base after the damage.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_consensus::{GroupId, Slot};
use conclave_fair::Memory;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    Archiver, Node, Policy, Uploads, counted::Counted, losses::list_period, node::compute,
    tail::Replica,
};
use crate::{Bucket, BucketError, Error, Object, Time, base::Head, names::Name, object::MISSING};

/// The pause between two looks at the groups, and between two attempts to read an object.
const TICK: Duration = Duration::from_secs(1);
/// A group's first check waits for this part of the shortest period. So does a failed one.
const FIRST_PART: u32 = 12;
/// The period of a group is 60 intervals, and as many more for each this many bytes.
const PERIOD_BYTES: u64 = 32 << 20;
/// The longest period, as a multiple of the shortest. By default, this is one day.
const PERIODS_MAX: u64 = 24;
/// The cost of a request, in addition to its bytes.
const REQUEST_BYTES: u64 = 64 << 10;
/// The pause after each object, as a multiple of the time that it took.
const REST: u32 = 4;
/// An object counts as damaged after this many failed reads, if the bucket still lists it.
const ATTEMPTS_MAX: u32 = 12;
/// No base has this version of the recipients, so a listing with it gets a base at a new slot.
const NO_VERSION: u64 = u64::MAX;

/// Checks the archives of the groups that a node leads, one object at a time.
#[derive(Debug, Default)]
pub struct Checker {
    groups: Mutex<BTreeMap<GroupId, Checks>>,
}

#[derive(Clone, Copy, Debug)]
struct Checks {
    due: Instant,
    /// When this node last read all objects of the group.
    done_at: Option<Time>,
    /// The slot of the last base that was damaged, or had a damaged segment after it.
    damaged: Option<Slot>,
}

/// The result of a complete check.
struct Outcome {
    base: Slot,
    cost_bytes: u64,
    damage: Option<Error>,
}

impl Checker {
    /// When this node has last checked a group's archive. `None` if it never has.
    #[must_use]
    pub fn checked_at(&self, group: GroupId) -> Option<Time> {
        self.groups.lock().get(&group)?.done_at
    }

    /// Checks until the future is dropped. [`Archiver::run`] must be running.
    pub async fn run(&self, archiver: &Archiver, node: &dyn Node, bucket: &dyn Bucket) {
        let bucket = &Counted(bucket, &archiver.counts);
        loop {
            sleep(TICK).await;
            let Some(history) = node.history() else { continue };
            let uploads = Uploads { archiver, node, bucket, history };
            let checks = async {
                loop {
                    match self.next(archiver) {
                        Some((replica, policy)) => self.visit(&uploads, &replica, &policy).await,
                        None => sleep(TICK).await,
                    }
                }
            };
            let repairs = async {
                while node.history() == Some(history) {
                    self.demand_bases(archiver);
                    sleep(TICK).await;
                }
            };
            tokio::select! {
                biased;
                () = repairs => self.groups.lock().clear(),
                () = checks => {}
            }
        }
    }

    /// The led group whose check has been due for the longest time.
    fn next(&self, archiver: &Archiver) -> Option<(Arc<Replica>, Policy)> {
        let (now, replicas) = (Instant::now(), archiver.replicas());
        let mut groups = self.groups.lock();
        groups.retain(|group, _| replicas.binary_search_by_key(group, |of| of.group).is_ok());
        let due = replicas.into_iter().filter_map(|replica| {
            let duty = replica.duty.lock();
            let policy = duty.policy.as_ref()?;
            let due = now + list_period(policy) / FIRST_PART;
            let first = Checks { due, done_at: None, damaged: None };
            let due = groups.entry(replica.group).or_insert(first).due;
            let policy = (duty.leads && due <= now).then(|| policy.clone());
            drop(duty);
            Some((due, replica, policy?))
        });
        due.min_by_key(|(due, ..)| *due).map(|(_, replica, policy)| (replica, policy))
    }

    /// Asks again and again, because a leader often replaces its listing.
    fn demand_bases(&self, archiver: &Archiver) {
        let groups = self.groups.lock().clone();
        for (group, checks) in groups {
            if let Some(damaged) = checks.damaged
                && let Some(replica) = archiver.replica(group)
                && let Some(listing) = &mut replica.duty.lock().listing
                && listing.base.is_some_and(|(slot, ..)| slot <= damaged)
            {
                listing.keys = Some(NO_VERSION);
            }
        }
    }

    async fn visit(&self, uploads: &Uploads<'_>, replica: &Replica, policy: &Policy) {
        // The uploads report a bucket that fails.
        let outcome = uploads.read_newest(replica).await.ok().flatten();
        let (now, period) = (uploads.archiver.now(), list_period(policy));
        let mut groups = self.groups.lock();
        let Some(checks) = groups.get_mut(&replica.group) else { return };
        checks.due = Instant::now() + period / FIRST_PART;
        let Some(Outcome { base, cost_bytes, damage }) = outcome else { return };
        checks.done_at = Some(now);
        let Some(error) = damage else {
            let periods = (1 + cost_bytes / PERIOD_BYTES).min(PERIODS_MAX);
            checks.due = Instant::now() + period * periods as u32;
            return;
        };
        let is_new = checks.damaged.replace(base) != Some(base);
        drop(groups);
        let mut duty = replica.duty.lock();
        (duty.gaps, duty.gap_at) = (duty.gaps + u64::from(is_new), now);
        if is_new {
            tracing::warn!(
                store = policy.name,
                %error,
                "the archive is damaged, and gets a new base: check the bucket; `conclave archive \
                 verify URL` shows what is lost"
            );
        }
    }
}

impl Uploads<'_> {
    /// Reads the newest base and its segments, up to the first damage. `None` if there is no base,
    /// or if the node no longer leads the group.
    async fn read_newest(&self, replica: &Replica) -> Result<Option<Outcome>, BucketError> {
        let stream = self.stream(replica);
        let timeline = self.list_end(stream, None).await?;
        let Some(&base) = timeline.bases.last() else { return Ok(None) };
        let segments = timeline.path(base.slot, Slot(u64::MAX));
        let mut names = Vec::from_iter(segments.into_iter().map(Name::Segment));
        names.push(Name::Base(base));
        let mut outcome = Outcome { base: base.slot, cost_bytes: 0, damage: None };
        while let Some(name) = names.pop() {
            if !replica.duty.lock().leads {
                return Ok(None);
            }
            let began = Instant::now();
            match self.read_object(replica, name).await? {
                Ok((size_bytes, parts)) => {
                    outcome.cost_bytes += REQUEST_BYTES + size_bytes;
                    let part = |sum| Name::Part(base.slot, base.time, sum);
                    names.extend(parts.into_iter().map(part));
                }
                Err(error) => {
                    // Retention may have removed the object, if there is a newer base by now.
                    let is_needed = self.list_end(stream, None).await?.bases.last() == Some(&base);
                    return Ok(is_needed.then_some(Outcome { damage: Some(error), ..outcome }));
                }
            }
            sleep(REST * began.elapsed().min(TICK)).await;
        }
        Ok(Some(outcome))
    }

    /// Returns the size of an object, and the checksums of its parts if it is the head of a base.
    /// The inner error is the damage.
    async fn read_object(
        &self,
        replica: &Replica,
        kind: Name,
    ) -> Result<Result<(u64, Vec<u64>), Error>, BucketError> {
        let _memory = replica.account.count(Memory::Archive, 2 * self.archiver.limits.object_bytes);
        let (stream, mut attempts) = (self.stream(replica), 0);
        let name = stream.name(kind);
        let bytes = loop {
            match self.bucket.read(&name).await {
                Ok(Some(bytes)) => break bytes,
                Ok(None) => return Ok(Err(Error::damaged(&name, MISSING))),
                Err(_) if attempts == ATTEMPTS_MAX => {
                    return Ok(Err(Error::damaged(&name, "cannot be read")));
                }
                // If this fails too, the cause is the bucket and not the object.
                Err(_) => _ = self.bucket.list(&stream.folder("bases")).await?,
            }
            attempts += 1;
            sleep(TICK).await;
        };
        let (size_bytes, object) = (bytes.len() as u64, Object { name, bytes });
        let verify = move || match kind {
            Name::Base(_) => object.message::<Head>().map(|head| head.parts),
            _ if object.header()?.is_some() => Ok(Vec::new()),
            _ => object.open().map(|_| Vec::new()),
        };
        Ok(match compute(self.node, replica.group, verify).await? {
            // A newer version wrote the object, and its checksum is right.
            Err(Error::Newer { .. }) => Ok((size_bytes, Vec::new())),
            parts => parts.map(|parts| (size_bytes, parts)),
        })
    }
}
