//! Arranges the objects of a stream by their names alone. A *chain* is a base with all the segments
//! and bases that follow it without a hole. Exactly the slots of the chains can be restored.

use std::collections::BTreeMap;

use conclave_consensus::Slot;

use crate::{
    Bucket, BucketError, Claim, Listed, Stream, Time,
    names::{BaseName, Name, SegmentName},
};

/// The objects of one stream.
#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    pub(crate) stream: Stream,
    /// All objects with their sizes.
    pub(crate) objects: BTreeMap<Name, u64>,
    pub(crate) floor: Slot,
    /// The bases and segments that are neither below the floor nor known to be damaged, in order.
    pub(crate) bases: Vec<BaseName>,
    pub(crate) segments: Vec<SegmentName>,
    pub(crate) claims: Vec<Claim>,
    pub(crate) damage: Vec<Damage>,
}

/// An object that has turned out to be useless.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub(crate) object: String,
    pub(crate) why: String,
    pub(crate) first: Slot,
    pub(crate) last: Slot,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain {
    pub(crate) base: BaseName,
    pub(crate) end: Slot,
    /// The time until which the chain has all changes.
    pub(crate) complete: Time,
}

impl Chain {
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        (self.base.slot..=self.end).contains(&slot)
    }
}

impl Timeline {
    /// Lists the objects of a stream.
    ///
    /// # Errors
    /// Errors of the bucket.
    pub(crate) async fn list(bucket: &dyn Bucket, stream: Stream) -> Result<Self, BucketError> {
        Ok(Self::of(stream, bucket.list(&stream.prefix()).await?))
    }

    /// Arranges a listing. Ignores foreign objects.
    #[must_use]
    pub(crate) fn of(stream: Stream, listing: Vec<Listed>) -> Self {
        let parse = |listed: Listed| Some((stream.parse(&listed.name)?, listed.size_bytes));
        let objects: BTreeMap<_, _> = listing.into_iter().filter_map(parse).collect();
        let (mut floor, mut bases, mut segments) = (Slot(0), Vec::new(), Vec::new());
        for name in objects.keys() {
            match *name {
                Name::Segment(segment) => segments.push(segment),
                Name::Base(base) => bases.push(base),
                Name::Floor(slot) => floor = slot,
                Name::Part(..) | Name::Erased => {}
            }
        }
        bases.retain(|base| base.slot >= floor);
        segments.retain(|segment| segment.last > floor);
        Self { stream, objects, floor, bases, segments, claims: Vec::new(), damage: Vec::new() }
    }

    /// The last slot that the newest base and its segments reach. `None` if there is no base, or if
    /// the newest base lacks a part.
    #[must_use]
    pub(crate) fn end(&self) -> Option<Slot> {
        self.newest_base().map(|(slot, ..)| self.reach(slot))
    }

    /// The slot, time and size in bytes of the newest base. `None` in the same cases as for
    /// [`end`](Self::end).
    #[must_use]
    pub(crate) fn newest_base(&self) -> Option<(Slot, Time, u64)> {
        let base = *self.bases.last().filter(|base| self.has_parts(**base))?;
        Some((base.slot, base.time, self.parts(base).sum()))
    }

    /// The size of the segments that follow the newest base.
    #[must_use]
    pub(crate) fn bytes_after_base(&self) -> u64 {
        self.bases.last().map_or(0, |base| self.path_bytes(base.slot, Slot(u64::MAX)))
    }

    /// The size of all objects.
    #[must_use]
    pub(crate) fn size_bytes(&self) -> u64 {
        self.objects.values().sum()
    }

    /// Whether an operator has erased the stream, and no base has followed.
    pub(crate) fn is_erased(&self) -> bool {
        self.bases.is_empty() && self.damage.is_empty() && self.objects.contains_key(&Name::Erased)
    }

    /// The sizes of the listed parts of a base.
    fn parts(&self, BaseName { slot, time, .. }: BaseName) -> impl Iterator<Item = u64> {
        let all = Name::Part(slot, time, 0)..=Name::Part(slot, time, u64::MAX);
        self.objects.range(all).map(|(_, size_bytes)| *size_bytes)
    }

    pub(crate) fn has_parts(&self, base: BaseName) -> bool {
        self.parts(base).count() as u64 >= base.parts
    }

    /// The fewest segments that lead from `from` to `to`, or as far as possible.
    pub(crate) fn path(&self, mut from: Slot, to: Slot) -> Vec<SegmentName> {
        let (mut path, mut rest) = (Vec::new(), self.segments.iter().peekable());
        while from < to {
            let adjacent = std::iter::from_fn(|| rest.next_if(|next| next.first <= from.next()));
            let longest = adjacent.max_by_key(|segment| segment.last);
            let Some(segment) = longest.filter(|segment| segment.last > from) else { break };
            from = segment.last;
            path.push(*segment);
        }
        path
    }

    fn path_bytes(&self, from: Slot, to: Slot) -> u64 {
        self.path(from, to).into_iter().map(|name| self.objects[&Name::Segment(name)]).sum()
    }

    /// The size of the objects that a replay from `base` to `to` reads.
    pub(crate) fn replay_bytes(&self, base: BaseName, to: Slot) -> u64 {
        self.parts(base).sum::<u64>() + self.path_bytes(base.slot, to)
    }

    pub(crate) fn reach(&self, from: Slot) -> Slot {
        self.path(from, Slot(u64::MAX)).last().map_or(from, |segment| segment.last)
    }

    /// The newest base from which a replay reaches `slot`.
    pub(crate) fn base_for(&self, slot: Slot) -> Option<BaseName> {
        let base = self.bases.iter().rfind(|base| base.slot <= slot)?;
        (self.reach(base.slot) >= slot).then_some(*base)
    }

    /// The last slot of each base and segment, with a time by which it was applied.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (Slot, Time)> {
        let bases = self.bases.iter().map(|base| (base.slot, base.time));
        bases.chain(self.segments.iter().map(|segment| (segment.last, segment.time)))
    }

    /// Like [`ends`](Self::ends), without the segments that end with a late mark. The entries after
    /// such a mark can be older than its time too.
    pub(crate) fn dated_ends(&self) -> impl Iterator<Item = (Slot, Time)> {
        let bases = self.bases.iter().map(|base| (base.slot, base.time));
        let dated = self.segments.iter().filter(|segment| segment.late != Some(segment.time));
        bases.chain(dated.map(|segment| (segment.last, segment.time)))
    }

    /// The last time at which the store is known to have had no change after `slot`.
    pub(crate) fn complete_at(&self, slot: Slot) -> Time {
        let claims = self.claims.iter().map(|claim| (claim.slot, claim.time));
        let known = self.dated_ends().chain(claims).filter(|(end, _)| *end <= slot);
        known.map(|(_, time)| time).max().unwrap_or_default()
    }

    pub(crate) fn chains(&self) -> Vec<Chain> {
        let mut chains: Vec<Chain> = Vec::new();
        for &base in &self.bases {
            if chains.last().is_none_or(|chain| chain.end < base.slot) {
                let end = self.reach(base.slot);
                chains.push(Chain { base, end, complete: self.complete_at(end) });
            }
        }
        chains
    }

    /// The last chain that begins at or before `slot`.
    pub(crate) fn chain_before(&self, slot: Slot) -> Option<Chain> {
        self.chains().into_iter().rfind(|chain| chain.base.slot <= slot)
    }

    /// The first moment of a chain.
    pub(crate) fn start(&self, chain: &Chain) -> Time {
        let inside = self.ends().filter(|(slot, _)| chain.contains(*slot));
        inside.fold(chain.base.time, |first, (_, time)| first.min(time))
    }

    /// Stops using a damaged object, and the base to which it belongs. Returns whether the object
    /// was in use.
    pub(crate) fn exclude(&mut self, object: &str, why: &str) -> bool {
        let count = self.bases.len() + self.segments.len();
        let (first, last) = match self.stream.parse(object) {
            Some(Name::Segment(name)) => {
                self.segments.retain(|segment| *segment != name);
                (name.first, name.last)
            }
            Some(Name::Base(BaseName { slot, time, .. }) | Name::Part(slot, time, _)) => {
                self.bases.retain(|base| (base.slot, base.time) != (slot, time));
                (slot, slot)
            }
            _ => return false,
        };
        let was_used = self.bases.len() + self.segments.len() < count;
        if was_used {
            self.damage.push(Damage { object: object.into(), why: why.into(), first, last });
        }
        was_used
    }
}
