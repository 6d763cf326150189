//! Opens one history, reads its objects, and works around the damaged ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use conclave_consensus::GroupId;
use conclave_encryption::Identities;
use conclave_storage::StateEngine;
use futures::{StreamExt as _, stream::BoxStream};
use parking_lot::Mutex;

use crate::{
    About, Bucket, Claim, Error, HistoryId, Object, Segment, Stream, Time, Timeline,
    base::Head,
    manifest,
    names::{BaseName, Name, SegmentName},
    object::MISSING,
    retention,
};

/// Maximum number of concurrent requests of one task. Further requests wait.
pub(crate) const REQUESTS_MAX: usize = 16;

/// Reads one history of a bucket. It lists each store once, and does not see later uploads.
///
/// A replay computes on the calling thread, and waits there for the state engine.
pub struct Archive {
    bucket: Arc<dyn Bucket>,
    history: HistoryId,
    pub(crate) scratch: Arc<dyn StateEngine>,
    pub(crate) progress: Box<dyn Fn(GroupId, u64, u64) + Send + Sync>,
    identities: Arc<Identities>,
    time: Option<Time>,
    groups: BTreeSet<GroupId>,
    claims: Vec<Claim>,
    problems: Vec<Error>,
    pub(crate) timelines: Mutex<BTreeMap<GroupId, Arc<Timeline>>>,
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive").field("history", &self.history).finish_non_exhaustive()
    }
}

impl Archive {
    /// Lists the histories in a bucket.
    ///
    /// # Errors
    /// Errors of the bucket.
    pub async fn histories(bucket: &dyn Bucket) -> Result<Vec<HistoryId>, Error> {
        let parse =
            |name: String| name.parse().ok().filter(|id: &HistoryId| id.to_string() == name);
        let mut all: Vec<_> = bucket.folders("").await?.into_iter().filter_map(parse).collect();
        all.sort_unstable();
        Ok(all)
    }

    /// Opens a history. Replays keep their state in `scratch`, which must contain no other data.
    ///
    /// # Errors
    /// Errors of the bucket.
    pub async fn open(
        bucket: Arc<dyn Bucket>,
        history: HistoryId,
        scratch: Arc<dyn StateEngine>,
    ) -> Result<Self, Error> {
        // The manifests come before all listings. Otherwise they could claim unlisted objects.
        let mut manifests = manifest::list(&*bucket, history).await?;
        manifests.retain(|found| found.is_used);
        let time = manifests.first().map(|found| found.time);
        let (mut claims, mut problems) = (Vec::new(), Vec::new());
        for manifest::Found { name, .. } in manifests {
            let Some(bytes) = bucket.read(&name).await? else { continue };
            match manifest::claims(&Object { name, bytes }) {
                Ok(more) => claims.extend(more),
                Err(error) => problems.push(error),
            }
        }
        let folders = bucket.folders(&format!("{history}/stores/")).await?;
        let id = |folder: &String| folder.parse().ok().filter(|id: &u64| id.to_string() == *folder);
        let listed = folders.iter().filter_map(id).map(GroupId);
        let groups = listed.chain(claims.iter().map(|claim| claim.group)).collect();
        let (progress, timelines) = (Box::new(|_, _, _| {}), Mutex::default());
        let identities = Arc::default();
        Ok(Self {
            bucket,
            history,
            identities,
            scratch,
            progress,
            time,
            groups,
            claims,
            problems,
            timelines,
        })
    }

    /// Makes each replay report its store, the bytes that it has read, and its total bytes.
    pub fn on_progress(&mut self, report: impl Fn(GroupId, u64, u64) + Send + Sync + 'static) {
        self.progress = Box::new(report);
    }

    /// Sets the private keys for encrypted objects.
    pub fn decrypt_with(&mut self, identities: Arc<Identities>) {
        self.identities = identities;
    }

    /// The time of the newest manifest.
    #[must_use]
    pub fn time(&self) -> Option<Time> {
        self.time
    }

    /// The ids of the stores and of the catalog, in ascending order.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.groups.iter().copied().collect()
    }

    /// The manifests that cannot be read. Without them, idle stores can seem to end earlier.
    #[must_use]
    pub fn problems(&self) -> &[Error] {
        &self.problems
    }

    /// The name of a store in its newest readable base, or else in a segment.
    ///
    /// # Errors
    /// Fails if no such object can be read.
    pub async fn name(&self, group: GroupId) -> Result<String, Error> {
        let stream = Stream::new(self.history, group);
        let listing = self.bucket.list(&stream.folder("bases")).await?;
        for base in Timeline::of(stream, listing).bases.into_iter().rev() {
            let object = self.read(stream, Name::Base(base)).await;
            match object.and_then(|object| object.message::<Head>()) {
                Err(Error::Damaged { .. }) => {}
                head => return Ok(head?.about.name),
            }
        }
        let timeline = self.timeline(group).await?;
        match timeline.segments.last() {
            Some(name) => Ok(self.about(stream, *name).await?.name),
            None => Err(self.absence(&timeline).await),
        }
    }

    /// Whether the newest base shows that a store has had recipients.
    pub async fn is_encrypted(&self, group: GroupId) -> bool {
        let Ok(timeline) = self.timeline(group).await else { return false };
        let Some(base) = timeline.bases.last() else { return false };
        self.head(timeline.stream, *base).await.is_ok_and(|head| head.keys_version > 0)
    }

    /// Deletes all objects of a store, and returns their number. An empty object records the
    /// erasure. No member may still upload the store.
    ///
    /// # Errors
    /// Errors of the bucket. A repeated call continues the work.
    pub async fn erase(&self, group: GroupId) -> Result<usize, Error> {
        let (stream, bucket) = (Stream::new(self.history, group), &*self.bucket);
        let Object { name, bytes } = Object::seal(stream.name(Name::Erased), &[]);
        let listing = bucket.list(&stream.prefix()).await?;
        // The heads go last, because a repeated command finds the store by the name in them.
        let (heads, others): (Vec<_>, _) = listing
            .into_iter()
            .map(|listed| listed.name)
            .filter(|other| *other != name)
            .partition(|name| matches!(stream.parse(name), Some(Name::Base(_))));
        self.timelines.lock().remove(&group);
        let count = retention::delete(bucket, others).await?;
        bucket.create(&name, bytes).await?;
        Ok(count + retention::delete(bucket, heads).await?)
    }

    pub(crate) async fn timeline(&self, group: GroupId) -> Result<Arc<Timeline>, Error> {
        if let Some(timeline) = self.timelines.lock().get(&group) {
            return Ok(Arc::clone(timeline));
        }
        let stream = Stream::new(self.history, group);
        let mut timeline = Timeline::list(&*self.bucket, stream).await?;
        timeline.claims.extend(self.claims.iter().filter(|claim| claim.group == group));
        for base in timeline.bases.clone() {
            match self.find_parts(&timeline, base).await {
                Err(Error::Damaged { object, why, .. }) => _ = timeline.exclude(&object, &why),
                Err(Error::Newer { .. }) => {}
                found => found?,
            }
        }
        Ok(Arc::clone(self.timelines.lock().entry(group).or_insert(Arc::new(timeline))))
    }

    /// Names the missing part if the listing has too few parts of a base.
    async fn find_parts(&self, timeline: &Timeline, base: BaseName) -> Result<(), Error> {
        if !timeline.has_parts(base) {
            for sum in self.head(timeline.stream, base).await?.parts {
                let part = Name::Part(base.slot, base.time, sum);
                if !timeline.objects.contains_key(&part) {
                    // A listing can miss an object that was created while it ran.
                    self.fetch(timeline.stream, part).await?;
                }
            }
        }
        Ok(())
    }

    /// Stops using the object that `error` names. Returns whether this changes anything.
    pub(crate) fn exclude(&self, group: GroupId, error: &Error) -> bool {
        let Error::Damaged { object, why, .. } = error else { return false };
        let mut timelines = self.timelines.lock();
        timelines.get_mut(&group).is_some_and(|it| Arc::make_mut(it).exclude(object, why))
    }

    /// Repeats `attempt` without each damaged object that it meets. An older base or an overlapping
    /// segment can replace such an object. The number of objects limits the repetitions.
    pub(crate) async fn avoiding_damage<T, F: Future<Output = Result<T, Error>>>(
        &self,
        group: GroupId,
        attempt: impl Fn(Arc<Timeline>) -> F,
    ) -> Result<T, Error> {
        loop {
            let timeline = self.timeline(group).await?;
            match attempt(timeline).await {
                Err(error) if self.exclude(group, &error) => {}
                result => return result,
            }
        }
    }

    async fn read(&self, stream: Stream, name: Name) -> Result<Object, Error> {
        self.fetch(stream, name).await?.decrypt(stream.group, &self.identities)
    }

    /// Describes the store at the end of a segment. This needs no private key.
    pub(crate) async fn about(&self, stream: Stream, name: SegmentName) -> Result<About, Error> {
        let object = self.fetch(stream, Name::Segment(name)).await?;
        match object.header()? {
            Some((header, _)) => header.about.check(&object.name).map(|()| header.about),
            None => Ok(Segment::decode(&object, name)?.about),
        }
    }

    async fn fetch(&self, stream: Stream, name: Name) -> Result<Object, Error> {
        let name = stream.name(name);
        let bytes = self.bucket.read(&name).await?.ok_or_else(|| Error::damaged(&name, MISSING))?;
        Ok(Object { name, bytes })
    }

    /// Returns objects in the given order, and reads ahead.
    pub(crate) fn read_all<N: Copy + Send + 'static>(
        &self,
        stream: Stream,
        items: Vec<N>,
        name: fn(N) -> Name,
    ) -> BoxStream<'_, Result<(N, Object), Error>> {
        let read = move |item| async move { Ok((item, self.read(stream, name(item)).await?)) };
        futures::stream::iter(items).map(read).buffered(REQUESTS_MAX).boxed()
    }

    pub(crate) async fn head(&self, stream: Stream, base: BaseName) -> Result<Head, Error> {
        let object = self.read(stream, Name::Base(base)).await?;
        let head: Head = object.message()?;
        head.about.check(&object.name)?;
        Ok(head)
    }

    pub(crate) async fn segment(&self, of: Stream, name: SegmentName) -> Result<Segment, Error> {
        Segment::decode(&self.read(of, Name::Segment(name)).await?, name)
    }
}
