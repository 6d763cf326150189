//! Notices that the bucket has lost objects. Somebody can empty a bucket, and a directory can be
//! away while the members write to its mount point.
//!
//! | check | when | finds |
//! |---|---|---|
//! | the object that the next segment continues | before each upload | a loss at the end |
//! | the previous manifest | after each manifest | an emptied bucket, also with idle stores |
//! | the objects from the newest base on | every 60 intervals; on demand | what a restore lacks |
//! | all objects | every 360 intervals | lost moments of the past |
//!
//! The first three checks make the leader find the end of the archive again. It continues there
//! with its log, or uploads a base. Nobody can repair what the last check finds.

use std::{collections::BTreeSet, time::Duration};

use conclave_consensus::{Slot, node_mutant};
use tokio::time::Instant;

use super::{Policy, Uploads, schedule::Duty, tail::Replica};
use crate::{
    BucketError, Listed, Object, Stream, Timeline,
    base::Head,
    names::{Name, SegmentName},
};

/// The time after which a leader lists the objects from its newest base on again.
pub(super) fn list_period(policy: &Policy) -> Duration {
    if node_mutant!(UploadContinuesLostObject) {
        return Duration::from_secs(6 * 3600);
    }
    60 * policy.interval.min(Duration::from_secs(60))
}

/// The object that the next segment continues.
#[derive(Clone, Debug)]
pub(super) struct LastObject {
    name: String,
    /// Whether a later request has found the object. An idle store then needs no further check.
    is_confirmed: bool,
}

impl LastObject {
    pub(super) fn new(name: String) -> Self {
        Self { name, is_confirmed: false }
    }

    pub(super) fn of(timeline: &Timeline) -> Option<Self> {
        let base = *timeline.bases.last()?;
        let segment = timeline.path(base.slot, Slot(u64::MAX)).pop();
        Some(Self::new(timeline.stream.name(segment.map_or(Name::Base(base), Name::Segment))))
    }
}

/// What a replica knows from its listings of all objects.
#[derive(Debug, Default)]
pub(super) struct Audit {
    at: Option<Instant>,
    /// The bases that follow a loss which this replica has reported.
    reported: BTreeSet<Slot>,
}

fn without_broken_bases(mut timeline: Timeline) -> Timeline {
    let bases = std::mem::take(&mut timeline.bases);
    timeline.bases = bases.into_iter().filter(|base| timeline.has_parts(*base)).collect();
    timeline
}

impl Uploads<'_> {
    pub(super) async fn is_lost(&self, name: &str) -> Result<bool, BucketError> {
        if node_mutant!(UploadContinuesLostObject) {
            return Ok(false);
        }
        Ok(!self.bucket.exists(name).await?)
    }

    /// Drops the leader's listing if the bucket has lost the last object.
    pub(super) async fn check_last_object(&self, replica: &Replica) -> Result<(), BucketError> {
        let last = {
            let duty = replica.duty.lock();
            let is_idle = !duty.is_hurried && !replica.tail.lock().has_commands();
            let last = duty.listing.as_ref().and_then(|listing| listing.last.as_ref());
            last.filter(|last| !(is_idle && last.is_confirmed)).cloned()
        };
        let Some(LastObject { name, .. }) = last else { return Ok(()) };
        let is_lost = self.is_lost(&name).await?;
        let listing = &mut replica.duty.lock().listing;
        if is_lost {
            *listing = None;
        } else if let Some(last) = listing.as_mut().and_then(|listing| listing.last.as_mut()) {
            last.is_confirmed |= last.name == name;
        }
        Ok(())
    }

    /// Lets each group that this node leads find the end of its archive again.
    pub(super) fn drop_listings(&self) {
        for replica in self.archiver.replicas() {
            let mut duty = replica.duty.lock();
            if duty.listing.take().is_some() {
                duty.hurry();
            }
        }
        self.archiver.wake.notify_one();
    }

    /// Lists the objects of one kind that begin at `slot` or later.
    pub(super) async fn list_from(
        &self,
        stream: Stream,
        kind: &str,
        slot: Slot,
    ) -> Result<Vec<Listed>, BucketError> {
        self.bucket.list_after(&stream.folder(kind), &stream.stem(kind, slot)).await
    }

    /// Lists at least the newest complete base and its segments. `known` is a slot that the archive
    /// has reached before. A busy store has tens of thousands of older objects.
    pub(super) async fn list_end(
        &self,
        stream: Stream,
        known: Option<Slot>,
    ) -> Result<Timeline, BucketError> {
        let mut listing = self.bucket.list(&stream.folder("bases")).await?;
        if let [.., previous, newest] = Timeline::of(stream, listing.clone()).bases[..] {
            listing.extend(self.list_from(stream, "parts", newest.slot).await?);
            // The segment that continues a base can begin before this base.
            listing.extend(self.list_from(stream, "segments", previous.slot).await?);
            listing.extend(self.bucket.list(&stream.folder("floors")).await?);
            let timeline = Timeline::of(stream, listing);
            let (end, last) = (timeline.end(), timeline.segments.iter().map(|it| it.last).max());
            if end.is_some() && end >= known && end == last {
                return Ok(timeline);
            }
        }
        Ok(without_broken_bases(Timeline::list(self.bucket, stream).await?))
    }

    /// Lists all objects if this is due, and reports new losses before the newest base.
    pub(super) async fn audit(
        &self,
        replica: &Replica,
        policy: &Policy,
    ) -> Result<(), BucketError> {
        let newest = {
            let mut duty = replica.duty.lock();
            let since = duty.audit.at.get_or_insert_with(Instant::now).elapsed();
            match duty.listing.as_ref().and_then(|listing| listing.base) {
                Some((slot, ..)) if since >= 6 * list_period(policy) => slot,
                _ => return Ok(()),
            }
        };
        let stream = self.stream(replica);
        let timeline = without_broken_bases(Timeline::list(self.bucket, stream).await?);
        let (mut found, mut previous_end) = (BTreeSet::new(), None);
        // The listing can miss objects of a newer base, because they arrive while it runs.
        for chain in timeline.chains().into_iter().filter(|chain| chain.base.slot <= newest) {
            let start = chain.base.slot;
            let is_stranded = |it: &SegmentName| Some(it.last) > previous_end && it.last < start;
            let was_uploaded = match previous_end {
                None => (Slot(1)..start).contains(&timeline.floor),
                Some(Slot(end)) => {
                    let name = stream.name(Name::Base(chain.base));
                    let bytes = self.bucket.read(&name).await?.unwrap_or_default();
                    Object { name, bytes }.message::<Head>().is_ok_and(|head| head.archived > end)
                }
            };
            if was_uploaded || timeline.segments.iter().any(is_stranded) {
                found.insert(start);
            }
            previous_end = Some(chain.end);
        }
        let mut duty = replica.duty.lock();
        if !found.is_subset(&duty.audit.reported) {
            self.report_loss(&mut duty, policy);
        }
        duty.audit = Audit { at: Some(Instant::now()), reported: found };
        Ok(())
    }

    pub(super) fn report_loss(&self, duty: &mut Duty, policy: &Policy) {
        (duty.gaps, duty.gap_at) = (duty.gaps + 1, self.archiver.now());
        tracing::warn!(
            store = policy.name,
            "the archive has lost objects: check what has removed them; `conclave archive list \
             URL` shows the times that can be restored"
        );
    }
}
