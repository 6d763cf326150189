//! Deletes the objects that no promised moment needs.
//!
//! Retention keeps the newest complete base before the oldest promised moment, and everything after
//! this base. So it never deletes a store's only base. It first records this base as the *floor*.
//! Readers ignore everything below the floor, so an interrupted run does not look like damage.
//! Only a full bucket loses objects without a floor.
//!
//! A member's clock can be wrong. So an object expires only if the bucket's clock agrees. The
//! creation time of the newest manifest is the last known reading of that clock.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use conclave_consensus::Slot;
use futures::{StreamExt as _, stream};

use crate::{
    Bucket, BucketError, HistoryId, Listed, Object, Stream, Time, Timeline, Tolerance,
    archive::REQUESTS_MAX, manifest, names::Name,
};

/// Parts without a head count as abandoned when another base has replaced them for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// A bucket counts as full after it has refused the floor this often in a row.
pub(crate) const FULL_AFTER: u32 = 40;

/// Deletes the objects of a stream that no moment from `oldest` on needs. Returns their number.
/// `refusals` counts the failed uploads of the floor: keep it for the next call.
///
/// # Errors
/// Errors of the bucket. The next call continues the work.
pub(crate) async fn prune(
    bucket: &dyn Bucket,
    stream: Stream,
    oldest: Time,
    now: Time,
    refusals: &AtomicU32,
) -> Result<usize, BucketError> {
    // A cut over several stores can fall back behind the requested moment.
    let oldest = oldest - Tolerance::default().fallback.min(now.since(oldest));
    let folder = |name| stream.folder(name);
    let mut listing = bucket.list(&folder("bases")).await?;
    listing.extend(bucket.list(&folder("parts")).await?);
    // The list of segments has many pages, and a segment becomes obsolete only with its base.
    let bases = Timeline::of(stream, listing.clone());
    if plan(&bases, oldest, now, &[]).1.is_empty() {
        return Ok(0);
    }
    let young = young_objects(bucket, stream, &listing, now.since(oldest)).await?;
    if plan(&bases, oldest, now, &young).1.is_empty() {
        return Ok(0);
    }
    listing.extend(bucket.list(&folder("floors")).await?);
    let timeline = Timeline::of(stream, listing.clone());
    let (floor, _) = plan(&timeline, oldest, now, &young);
    if floor > timeline.floor {
        let Object { name, bytes } = Object::seal(stream.name(Name::Floor(floor)), &[]);
        match bucket.create(&name, bytes).await {
            Ok(()) => refusals.store(0, Relaxed),
            Err(error) if refusals.fetch_add(1, Relaxed) < FULL_AFTER => return Err(error),
            // A full bucket needs the deletions most.
            Err(_) => {}
        }
    }
    listing.extend(bucket.list(&folder("segments")).await?);
    let (_, obsolete) = plan(&Timeline::of(stream, listing), oldest, now, &young);
    // The heads go last, so that the next run notices an interruption.
    let (heads, others): (Vec<_>, _) =
        obsolete.into_iter().partition(|name| matches!(name, Name::Base(_)));
    let texts = |names: Vec<Name>| names.into_iter().map(|name| stream.name(name)).collect();
    Ok(delete(bucket, texts(others)).await? + delete(bucket, texts(heads)).await?)
}

/// The last known time by the clock of the bucket.
fn bucket_time(manifests: &[manifest::Found]) -> Time {
    manifests.iter().filter_map(|found| found.created).max().unwrap_or_default()
}

/// The listed objects that are younger than `age` by the clock of the bucket.
async fn young_objects(
    bucket: &dyn Bucket,
    stream: Stream,
    listing: &[Listed],
    age: Duration,
) -> Result<Vec<Name>, BucketError> {
    if listing.iter().all(|listed| listed.created.is_none()) {
        return Ok(Vec::new());
    }
    let manifests = manifest::list(bucket, stream.history).await?;
    let oldest = Some(bucket_time(&manifests) - age);
    let young = listing.iter().filter(|listed| listed.created > oldest);
    Ok(young.filter_map(|listed| stream.parse(&listed.name)).collect())
}

/// Returns the new floor and the obsolete objects. No base in `young` becomes the floor.
fn plan(timeline: &Timeline, oldest: Time, now: Time, young: &[Name]) -> (Slot, Vec<Name>) {
    let base_before = |time: Time, except: &[Name]| {
        let mut bases = timeline.bases.iter().filter(|base| !except.contains(&Name::Base(**base)));
        bases.rfind(|base| base.time <= time && timeline.has_parts(**base)).map(|base| base.slot)
    };
    let floor = base_before(oldest, young).unwrap_or(timeline.floor);
    let replaced = base_before(now - ABANDONED_AFTER, &[]);
    let has_head = |of| timeline.bases.binary_search_by_key(&of, |it| (it.slot, it.time)).is_ok();
    let is_obsolete = |name: &Name| match *name {
        Name::Segment(segment) => segment.last <= floor,
        Name::Part(slot, time, _) => {
            let is_abandoned = Some(slot) <= replaced && time <= now - ABANDONED_AFTER;
            slot < floor || (is_abandoned && !has_head((slot, time)))
        }
        Name::Base(base) => base.slot < floor,
        Name::Floor(slot) => slot < floor,
        Name::Erased => false,
    };
    (floor, timeline.objects.keys().copied().filter(is_obsolete).collect())
}

/// Deletes the manifests that readers no longer use, or that are older than `oldest`. The newest
/// manifest always stays. Returns the number of deleted objects.
///
/// # Errors
/// Errors of the bucket.
pub(crate) async fn prune_manifests(
    bucket: &dyn Bucket,
    history: HistoryId,
    oldest: Time,
    now: Time,
) -> Result<usize, BucketError> {
    let manifests = manifest::list(bucket, history).await?;
    delete(bucket, obsolete_manifests(manifests, oldest, now)).await
}

fn obsolete_manifests(manifests: Vec<manifest::Found>, oldest: Time, now: Time) -> Vec<String> {
    let by_bucket = Some(bucket_time(&manifests) - now.since(oldest));
    let is_obsolete =
        |it: &manifest::Found| !it.is_used || (it.time < oldest && it.created <= by_bucket);
    manifests.into_iter().skip(1).filter(is_obsolete).map(|it| it.name).collect()
}

pub(crate) async fn delete(bucket: &dyn Bucket, names: Vec<String>) -> Result<usize, BucketError> {
    let count = names.len();
    let delete = |name: String| async move {
        bucket.delete(&name).await.map_err(|mut error| {
            error.undeleted = Some(name);
            error
        })
    };
    let mut deletions = stream::iter(names).map(delete).buffered(REQUESTS_MAX).boxed();
    while deletions.next().await.transpose()?.is_some() {}
    Ok(count)
}
