//! Stores the keys that a user is allowed to read or write, as sorted ranges.

use std::ops::Bound;

use bytes::Bytes;

use crate::interval::{Bounds, Interval, successor};

/// A set of keys, as sorted ranges. Ranges that overlap or touch are merged. So any interval that
/// is in the set lies within a single range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges(Vec<Range>);

/// The keys in the half-open range `from..to`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Range {
    from: Bytes,
    /// The end of the range. `None` if the range has no end.
    to: Option<Bytes>,
}

impl FromIterator<Interval> for Ranges {
    fn from_iter<I: IntoIterator<Item = Interval>>(intervals: I) -> Self {
        let mut ranges: Vec<Range> = intervals.into_iter().filter_map(range).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|next, range| {
            let touches = range.to.as_ref().is_none_or(|to| next.from <= *to);
            if touches && (next.to.is_none() || range.to.is_some() && next.to > range.to) {
                range.to = next.to.take();
            }
            touches
        });
        Self(ranges)
    }
}

/// Converts an interval to a range. Returns `None` if the interval is empty.
fn range(interval: Interval) -> Option<Range> {
    let to = match interval.bounds()?.1 {
        Bound::Included(last) => Some(successor(last)),
        Bound::Excluded(end) => Some(Bytes::copy_from_slice(end)),
        Bound::Unbounded => None,
    };
    Some(Range { from: interval.first().clone(), to })
}

impl Ranges {
    /// Whether the set contains all keys of an interval. An empty interval is treated like its
    /// first key.
    pub(crate) fn contain(&self, interval: &Interval) -> bool {
        let first = interval.first();
        let after = self.0.partition_point(|range| range.from <= *first);
        let Some(Range { to, .. }) = after.checked_sub(1).map(|at| &self.0[at]) else {
            return false;
        };
        let Some(to) = to else { return true };
        first < to
            && match interval.bounds() {
                None | Some((_, Bound::Included(_))) => true,
                Some((_, Bound::Excluded(end))) => end <= to.as_ref(),
                Some((_, Bound::Unbounded)) => false,
            }
    }

    /// The gaps between the ranges. The gaps contain exactly the keys that are not in the set.
    pub(crate) fn gaps(&self) -> impl Iterator<Item = Bounds<'_>> {
        let starts = [Some(Bound::Unbounded)]
            .into_iter()
            .chain(self.0.iter().map(|range| Some(Bound::Included(range.to.as_deref()?))));
        let ends = self.0.iter().map(|range| Bound::Excluded(range.from.as_ref()));
        starts.zip(ends.chain([Bound::Unbounded])).filter_map(|(start, end)| Some((start?, end)))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeBounds;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    const FIRSTS: [&[u8]; 6] = [b"\0", b"a", b"b", b"b\0", b"c", b"d"];
    const ENDS: [&[u8]; 7] = [b"", b"\0", b"a", b"b", b"b\0", b"c", b"d"];
    /// The test looks up only these keys, and every tested interval starts and ends at one of them.
    /// Other keys need no test: each behaves like the next smaller key in this list.
    const KEYS: [&[u8]; 11] =
        [b"\0", b"\0\0", b"a", b"a\0", b"b", b"b\0", b"b\0\0", b"c", b"c\0", b"d", b"d\0"];

    fn interval() -> impl Strategy<Value = Interval> {
        let first = prop::sample::select(&FIRSTS[..]);
        (first, prop::sample::select(&ENDS[..])).prop_map(|(first, end)| of(first, end))
    }

    fn of(key: &'static [u8], end: &'static [u8]) -> Interval {
        Interval::new(&key.into(), &end.into())
    }

    fn has(interval: &Interval, key: &[u8]) -> bool {
        interval.bounds().is_some_and(|bounds| contains(bounds, key))
    }

    fn contains(bounds: Bounds<'_>, key: &[u8]) -> bool {
        <Bounds<'_> as RangeBounds<[u8]>>::contains(&bounds, key)
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2_000,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_set_contains_what_its_intervals_do(
            parts in vec(interval(), 0..6),
            asked in interval(),
        ) {
            let ranges: Ranges = parts.iter().cloned().collect();
            let is_granted = |key: &[u8]| parts.iter().any(|part| has(part, key));
            for key in KEYS {
                let is_in_gap = ranges.gaps().any(|gap| contains(gap, key));
                prop_assert_eq!(is_in_gap, !is_granted(key), "{:?} {:?}", key, ranges);
            }
            let all = KEYS.iter().filter(|key| has(&asked, key)).all(|key| is_granted(key));
            let expected = all && is_granted(asked.first());
            prop_assert_eq!(ranges.contain(&asked), expected, "{:?} {:?}", asked, ranges);
        }
    }

    #[test]
    fn ranges_that_touch_permit_what_spans_both() {
        let ranges: Ranges = [of(b"b", b"c"), of(b"a", b"b")].into_iter().collect();
        assert!(ranges.contain(&of(b"a", b"c")));
        assert!(!ranges.contain(&of(b"a", b"c\0")) && !ranges.contain(&of(b"a", b"\0")));
        let with_hole: Ranges = [of(b"a", b"b"), of(b"b\0", b"c")].into_iter().collect();
        assert!(!with_hole.contain(&of(b"a", b"c")) && with_hole.contain(&of(b"a", b"b")));
    }

    #[test]
    fn a_permission_for_one_key_does_not_reach_beyond_it() {
        let ranges: Ranges = [of(b"k", b"")].into_iter().collect();
        assert!(ranges.contain(&of(b"k", b"")) && ranges.contain(&of(b"k", b"k\0")));
        for end in [&b"\0"[..], b"l", b"k\0\0"] {
            assert!(!ranges.contain(&of(b"k", end)), "{end:?}");
        }
    }
}
