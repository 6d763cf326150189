//! Finds the slot of one store for a time or a revision, or explains why the archive lacks it.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{Entry, GroupId, Kind, Slot};
use conclave_twopc::TxnId;
use futures::StreamExt as _;

use crate::{
    Archive, Error, Mark, Segment, Time, Timeline, names::Name, object::MISSING, timeline::Chain,
    verify::undated,
};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum At {
    /// The newest state in the archive.
    Latest,
    /// The state at a time.
    Time(Time),
    /// Exactly the keys of a revision. No transaction across stores is completed for it.
    Revision(i64),
}

/// The position in a store's history at which a restore ends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cut {
    /// The store.
    pub group: GroupId,
    /// The last entry to apply. A restore of a revision can end earlier.
    pub slot: Slot,
    /// The restored store has all changes before this moment.
    pub reached: Time,
    /// The revision before `commits` are carried out, if it is known without a replay.
    pub revision: Option<i64>,
    /// The size of the objects that the restore reads.
    pub size_bytes: u64,
    /// The store whose archive has made this cut fall back.
    pub held_back_by: Option<GroupId>,
    /// The prepared parts of transactions that commit, each with its branch. The others abort.
    pub commits: Vec<(TxnId, Bytes)>,
    /// The number of parts that abort only because no archive tells their outcome.
    pub in_doubt: usize,
    /// For a revision, the slot of the last base that is not beyond it.
    pub(crate) from_max: Option<Slot>,
}

impl Cut {
    fn new(timeline: &Timeline, slot: Slot, reached: Time, revision: Option<i64>) -> Self {
        Self {
            group: timeline.stream.group,
            slot,
            reached,
            revision,
            size_bytes: timeline.base_for(slot).map_or(0, |base| timeline.replay_bytes(base, slot)),
            held_back_by: None,
            commits: Vec::new(),
            in_doubt: 0,
            from_max: None,
        }
    }
}

impl Archive {
    /// The revision at the end of a store's archive, before prepared transactions are settled.
    /// `None` if only a replay can tell it.
    ///
    /// # Errors
    /// Fails if the end of the archive cannot be read.
    pub async fn last_revision(&self, group: GroupId) -> Result<Option<i64>, Error> {
        self.avoiding_damage(group, |timeline| async move {
            let end = self.locate(&timeline, At::Latest, Duration::MAX).await?.slot;
            self.revision_at(&timeline, end).await
        })
        .await
    }

    /// Whether the archive shows that no key of a store has changed between two slots.
    ///
    /// # Errors
    /// Fails if the objects with these slots cannot be read.
    pub async fn is_unchanged(&self, group: GroupId, from: Slot, to: Slot) -> Result<bool, Error> {
        self.avoiding_damage(group, |timeline| async move {
            let first = self.revision_at(&timeline, from).await?;
            Ok(from == to || first.is_some() && first == self.revision_at(&timeline, to).await?)
        })
        .await
    }

    /// How far the clock had gone back when it dated the last change of a cut, if that is more than
    /// `tolerance`. A cut for a time can then contain later changes.
    ///
    /// # Errors
    /// Fails if the segment with this change cannot be read.
    pub async fn setback(&self, cut: &Cut, tolerance: Duration) -> Result<Option<Duration>, Error> {
        let timeline = self.timeline(cut.group).await?;
        let chain = timeline.chain_before(cut.slot).ok_or(Error::NotArchived)?;
        let mut path = timeline.path(chain.base.slot, cut.slot);
        let Some(last) = path.pop() else { return Ok(None) };
        let mut marks = self.segment(timeline.stream, last).await?.marks;
        marks.retain(|mark| mark.slot <= cut.slot && !mark.is_late);
        let earlier = path.iter().filter(|it| it.late.is_none()).map(|it| it.time);
        let highest = earlier.chain(marks.iter().map(|mark| mark.time)).max().unwrap_or_default();
        Ok(marks.last().map(|last| highest.since(last.time)).filter(|back| *back > tolerance))
    }

    /// The revision that a base or a mark records for a slot.
    async fn revision_at(&self, timeline: &Timeline, slot: Slot) -> Result<Option<i64>, Error> {
        if let Some(base) = timeline.bases.iter().copied().find(|base| base.slot == slot) {
            return Ok(Some(self.head(timeline.stream, base).await?.revision));
        }
        for name in timeline.segments.iter().filter(|of| (of.first..=of.last).contains(&slot)) {
            let marks = self.segment(timeline.stream, *name).await?.marks;
            if let Some(check) = marks.iter().find(|mark| mark.slot == slot).and_then(|of| of.check)
            {
                return Ok(Some(check.revision));
            }
        }
        Ok(None)
    }

    /// Finds the cut of one store, regardless of other stores.
    pub(crate) async fn locate(
        &self,
        timeline: &Timeline,
        at: At,
        fallback: Duration,
    ) -> Result<Cut, Error> {
        let Some(newest) = timeline.chains().pop() else {
            return Err(self.absence(timeline).await);
        };
        match at {
            At::Latest => {
                self.check_hole(timeline, Some(newest)).await?;
                Ok(Cut::new(timeline, newest.end, newest.complete, None))
            }
            At::Time(time) => self.locate_time(timeline, time, fallback).await,
            At::Revision(revision) => self.locate_revision(timeline, revision).await,
        }
    }

    async fn locate_time(
        &self,
        timeline: &Timeline,
        asked: Time,
        fallback: Duration,
    ) -> Result<Cut, Error> {
        let chains = timeline.chains();
        let starts: Vec<Time> = chains.iter().map(|chain| timeline.start(chain)).collect();
        let index = starts.iter().rposition(|start| *start <= asked);
        let after = starts.get(index.map_or(0, |index| index + 1)).copied();
        let Some(chain) = index.map(|index| chains[index]) else {
            self.check_hole(timeline, None).await?;
            return Err(Error::Unreachable { asked, before: None, after });
        };
        let mut slot = timeline
            .ends()
            .filter(|(slot, time)| chain.contains(*slot) && *time <= asked)
            .fold(chain.base.slot, |last, (slot, _)| last.max(slot));
        // Overlapping segments can date an entry differently. The earliest time is the best one.
        let (mut marks, mut revision) = (Vec::<Vec<Mark>>::new(), None);
        for &name in &timeline.segments {
            if (name.first..=name.last).contains(&slot.next()) {
                let more = self.segment(timeline.stream, name).await?.marks;
                let last = more.iter().take_while(|mark| mark.time <= asked).last();
                if let Some(last) = last.filter(|last| last.slot >= slot) {
                    (slot, revision) = (last.slot, last.check.map(|check| check.revision));
                }
                marks.push(more);
            }
        }
        let (quiet, next) = self.next_command(timeline, slot).await?;
        // The time of an object can be much later than its slot, so only earlier times count.
        let ends = timeline.dated_ends().filter(|(_, time)| *time <= asked || slot == chain.end);
        let claims = timeline.claims.iter().filter(|claim| claim.slot <= quiet);
        let included = marks.iter().flatten().filter(|mark| mark.slot <= slot && !mark.is_late);
        let reached = ends
            .filter_map(|(end, time)| (end <= slot).then_some(time))
            .chain(claims.map(|claim| claim.time))
            .chain(included.map(|mark| mark.time))
            .chain(next.iter().map(Mark::earliest))
            .max()
            .unwrap_or_default();
        if slot == chain.end && reached < asked {
            self.check_hole(timeline, Some(chain)).await?;
        }
        // The next command is the first one after the requested time, if it has a time at all.
        let is_dated = next.iter().any(|mark| !mark.is_late);
        let fallback = if is_dated { fallback.max(Mark::SPAN) } else { fallback };
        if asked.since(reached) > fallback {
            let period = undated(timeline).into_iter().find(|it| (it.from..it.to).contains(&asked));
            let later = next.iter().map(|mark| mark.time).filter(|time| *time > asked);
            let after = period.map(|period| period.to).or(later.min()).or(after);
            return Err(Error::Unreachable { asked, before: Some(reached), after });
        }
        Ok(Cut::new(timeline, slot, reached.min(asked), revision))
    }

    /// The last slot before the first command after `slot`, and the marks that date this command.
    /// The mark of another entry says nothing about it: a member that replays its log after a crash
    /// gives the entry of an old election the present time.
    async fn next_command(
        &self,
        timeline: &Timeline,
        mut slot: Slot,
    ) -> Result<(Slot, Vec<Mark>), Error> {
        loop {
            let (from, mut marks) = (slot.next(), Vec::new());
            for name in timeline.segments.iter().filter(|it| (it.first..=it.last).contains(&from)) {
                let segment = self.segment(timeline.stream, *name).await?;
                let is_next = |entry: &&Entry| entry.slot >= from && entry.kind == Kind::Command;
                let Some(command) = segment.entries.iter().find(is_next) else {
                    slot = slot.max(name.last);
                    continue;
                };
                slot = Slot(command.slot.0 - 1);
                marks.extend(segment.marks.iter().find(|mark| mark.slot >= command.slot).copied());
            }
            if !marks.is_empty() || slot < from {
                return Ok((slot, marks));
            }
        }
    }

    async fn locate_revision(&self, timeline: &Timeline, asked: i64) -> Result<Cut, Error> {
        let (mut low, mut high) = (0, timeline.bases.len());
        while high - low > 1 {
            let middle = low.midpoint(high);
            let head = self.head(timeline.stream, timeline.bases[middle]).await?;
            (low, high) = if head.revision <= asked { (middle, high) } else { (low, middle) };
        }
        let base = timeline.bases[low];
        let mut nearest = self.head(timeline.stream, base).await?.revision;
        if nearest > asked {
            self.check_hole(timeline, None).await?;
            return Err(Error::NoRevision { asked, nearest });
        }
        let cut = |slot, time| Cut {
            from_max: Some(base.slot),
            ..Cut::new(timeline, slot, time, Some(asked))
        };
        if nearest == asked {
            return Ok(cut(base.slot, base.time));
        }
        let path = timeline.path(base.slot, Slot(u64::MAX));
        let (mut objects, mut unchecked) =
            (self.read_all(timeline.stream, path, Name::Segment), None);
        while let Some((name, object)) = objects.next().await.transpose()? {
            for mark in Segment::decode(&object, name)?.marks {
                nearest = mark.check.map_or(nearest, |check| check.revision);
                if nearest >= asked {
                    return Ok(cut(mark.slot, mark.time));
                }
                unchecked = mark.check.is_none().then_some(mark);
            }
        }
        if let Some(mark) = unchecked {
            // Only the replay can tell whether the last entries reach the revision.
            return Ok(cut(mark.slot, mark.time));
        }
        self.check_hole(timeline, timeline.chain_before(base.slot)).await?;
        Err(Error::NoRevision { asked, nearest })
    }

    /// Explains why a stream has no usable base.
    pub(crate) async fn absence(&self, timeline: &Timeline) -> Error {
        if timeline.is_erased() {
            return Error::Erased;
        }
        self.check_hole(timeline, None).await.err().unwrap_or(Error::NotArchived)
    }

    /// Fails if the archive once had the entries that follow a chain. `None` asks about the entries
    /// before the first chain. Succeeds if these entries were never uploaded, or have expired.
    pub(crate) async fn check_hole(
        &self,
        timeline: &Timeline,
        after: Option<Chain>,
    ) -> Result<(), Error> {
        let Timeline { stream, floor, .. } = *timeline;
        let (end, last) = (after.map(|chain| chain.end), after.map(|chain| chain.complete));
        let next = timeline.bases.iter().copied().find(|base| Some(base.slot) > end);
        let is_before_next = |slot| next.is_none_or(|next| slot < next.slot);
        let known = timeline
            .damage
            .iter()
            .filter(|it| Some(it.last) > end && next.is_none_or(|next| it.first <= next.slot))
            .min_by_key(|it| it.first);
        if let Some(damage) = known {
            let (object, why) = (damage.object.clone(), damage.why.clone());
            return Err(Error::Damaged { object, why, last });
        }
        let missing = |object| Err(Error::Damaged { object, why: MISSING.into(), last });
        // Old claims can refer to objects that have expired or were erased.
        let trusts_claims = after.is_some() || next.is_none();
        let claims = timeline.claims.iter().filter(|_| trusts_claims);
        let stranded = claims
            .map(|claim| (claim.slot, claim.slot))
            .chain(timeline.segments.iter().map(|it| (Slot(it.first.0 - 1), it.last)))
            .chain((floor > Slot(0)).then_some((floor, floor)))
            .filter(|(_, to)| Some(*to) > end && is_before_next(*to))
            .min();
        if let Some((from, to)) = stranded {
            let headless = timeline.objects.keys().find_map(|name| match *name {
                Name::Part(slot, ..) if (from..=to).contains(&slot) => Some(slot),
                _ => None,
            });
            return missing(match (headless, end) {
                (None, Some(end)) => stream.pattern("segments", end.next()),
                _ => stream.pattern("bases", headless.unwrap_or(from)),
            });
        }
        if let (Some(end), Some(next)) = (end, next)
            && self.head(stream, next).await?.archived > end.0
        {
            return missing(stream.pattern("segments", end.next()));
        }
        Ok(())
    }
}

/// The time until which these consecutive marks show no change after `slot`.
pub(crate) fn unchanged_until(marks: &[Mark], slot: Slot) -> Time {
    let (included, excluded) = marks.split_at(marks.partition_point(|mark| mark.slot <= slot));
    let dated = included.iter().rfind(|mark| !mark.is_late);
    let times = (dated.map(|mark| mark.time), excluded.first().map(Mark::earliest));
    times.0.max(times.1).unwrap_or_default()
}
