//! Tells which times of a store can be restored: quickly from a listing, or thoroughly by a replay.

use std::collections::BTreeSet;

use conclave_consensus::{GroupId, Slot};
use conclave_storage::StateError;

use crate::{
    Archive, Error, Time, Timeline,
    names::{BaseName, Name, SegmentName},
    replay::Replay,
};

/// A verification starts again if retention has deleted objects meanwhile. The last attempt reports
/// them as missing.
const ATTEMPTS_MAX: usize = 3;

/// What the listing of a store shows. Only [`Archive::verify`] finds changed objects.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Summary {
    /// The store.
    pub group: GroupId,
    /// The name. Empty for the catalog, and if no object tells it.
    pub name: String,
    /// The times that can be restored, in order. A gap lies between two spans.
    pub spans: Vec<Span>,
    /// The periods within the spans whose changes have no exact times. An exact restore to such a
    /// time fails, and another one can end as early as the start of the period.
    pub undated: Vec<Span>,
    /// The size of all objects.
    pub size_bytes: u64,
    /// The number of objects.
    pub objects: usize,
    /// Whether the archive ends because the store was purged.
    pub is_final: bool,
    /// Whether an operator has erased the archive.
    pub is_erased: bool,
    /// The objects that are known to be missing or damaged.
    pub problems: Vec<Error>,
}

/// A period of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Span {
    /// The first moment.
    pub from: Time,
    /// The last moment.
    pub to: Time,
}

/// The result of [`Archive::verify`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Verified {
    /// The number of objects.
    pub objects: usize,
    /// The number of replayed entries.
    pub entries: u64,
    /// The missing and damaged objects.
    pub problems: Vec<Error>,
}

impl Archive {
    /// Describes the archive of a store. Reads the listing and a few small objects.
    ///
    /// # Errors
    /// Errors of the bucket.
    pub async fn summary(&self, group: GroupId) -> Result<Summary, Error> {
        let timeline = self.timeline(group).await?;
        let (chains, is_erased) = (timeline.chains(), timeline.is_erased());
        let mut problems = Vec::new();
        for index in 0..=chains.len() {
            match self.check_hole(&timeline, chains[..index].last().copied()).await {
                Err(error @ Error::Bucket(_)) => return Err(error),
                result => problems.extend(result.err().filter(|_| !is_erased)),
            }
        }
        for damage in &timeline.damage {
            let names = |it: &Error| match it {
                Error::Damaged { object, .. } => *object == damage.object,
                _ => false,
            };
            if !problems.iter().any(names) {
                problems.push(Error::damaged(&damage.object, &damage.why));
            }
        }
        let name = match self.name(group).await {
            Err(error @ Error::Bucket(_)) => return Err(error),
            name => name.unwrap_or_default(),
        };
        let spans = chains.iter().map(|it| Span { from: timeline.start(it), to: it.complete });
        // A purge can fail after its last upload, and the store can then continue.
        let end = timeline.ends().map(|(slot, _)| slot).max();
        Ok(Summary {
            group,
            name,
            spans: spans.collect(),
            undated: undated(&timeline),
            size_bytes: timeline.size_bytes(),
            objects: timeline.objects.len(),
            is_final: timeline.segments.iter().any(|it| it.is_final && Some(it.last) >= end)
                || timeline.claims.iter().any(|it| it.is_final && Some(it.slot) >= end),
            is_erased,
            problems,
        })
    }

    /// Reads every base and segment of a store. Replays the segments, checks their revisions and
    /// hashes, and compares the result with each later base.
    ///
    /// # Errors
    /// Errors of the bucket and of the state engine, and objects of a newer version.
    pub async fn verify(&self, group: GroupId) -> Result<Verified, Error> {
        for _ in 1..ATTEMPTS_MAX {
            let verified = self.verify_listed(group).await?;
            if verified.problems.is_empty() {
                return Ok(verified);
            }
            let old = self.timeline(group).await?;
            self.timelines.lock().remove(&group);
            if self.timeline(group).await?.floor == old.floor {
                self.timelines.lock().insert(group, old);
                return Ok(verified);
            }
        }
        self.verify_listed(group).await
    }

    async fn verify_listed(&self, group: GroupId) -> Result<Verified, Error> {
        let all = self.timeline(group).await?;
        let note = |error: Error| match error {
            Error::Damaged { .. } => Ok(self.exclude(group, &error)),
            error => Err(error),
        };
        let mut unread: BTreeSet<SegmentName> = all.segments.iter().copied().collect();
        let (mut entries, mut current) = (0, None::<Replay>);
        for (index, &base) in all.bases.iter().enumerate() {
            let until = all.bases.get(index + 1).map_or(all.reach(base.slot), |next| next.slot);
            current = current.filter(|replay| replay.slot == base.slot);
            let loaded = self.load(&all, base, until).await;
            match loaded.and_then(|loaded| compare(&all, base, loaded, current.as_ref())) {
                Ok(loaded) => current = Some(loaded),
                Err(error) => _ = note(error)?,
            }
            while let Some(replay) = &mut current {
                let (timeline, from) = (self.timeline(group).await?, replay.slot);
                let to = timeline.reach(from).min(until);
                let result = self.advance(&timeline, replay, to).await;
                entries += replay.slot.0 - from.0;
                let Err(error) = result else {
                    for name in timeline.path(from, to) {
                        unread.remove(&name);
                    }
                    break;
                };
                // Another segment can replace an unreadable one, but a wrong state is useless.
                if !note(error)? || replay.has_diverged {
                    current = None;
                }
            }
        }
        for name in unread {
            if let Err(error) = self.segment(all.stream, name).await {
                note(error)?;
            }
        }
        let Summary { objects, problems, .. } = self.summary(group).await?;
        Ok(Verified { objects, entries, problems })
    }
}

/// The periods whose changes have no exact times.
pub(crate) fn undated(timeline: &Timeline) -> Vec<Span> {
    let mut dated = timeline.clone();
    dated.segments.retain(|segment| segment.late.is_none());
    let mut periods: Vec<Span> = Vec::new();
    for segment in &timeline.segments {
        let Some(to) = segment.late else { continue };
        let Some(chain) = timeline.chain_before(segment.last) else { continue };
        let known = dated.reach(Slot(segment.first.0 - 1).max(chain.base.slot));
        let from = timeline.complete_at(known);
        match periods.last_mut() {
            _ if known >= segment.last || from >= to || !chain.contains(segment.last) => {}
            Some(last) if from <= last.to => last.to = last.to.max(to),
            _ => periods.push(Span { from, to }),
        }
    }
    periods
}

/// Returns the loaded base if it agrees with the replay that has arrived at its slot.
fn compare(
    timeline: &Timeline,
    base: BaseName,
    loaded: Replay,
    replayed: Option<&Replay>,
) -> Result<Replay, Error> {
    let state = |of: &Replay| {
        let hash = of.reader().map(|it| it.hash()).transpose();
        let hash = hash.map_err(|why| Error::Scratch(StateError::Damaged(why.to_string())))?;
        Ok::<_, Error>((of.revision(), hash, of.reader().map(|it| it.leases())))
    };
    if let Some(replayed) = replayed
        && state(replayed)? != state(&loaded)?
    {
        let name = timeline.stream.name(Name::Base(base));
        return Err(Error::damaged(&name, "differs from the replay of the objects before it"));
    }
    Ok(loaded)
}
