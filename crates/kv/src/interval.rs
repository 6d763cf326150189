//! Ranges of keys, with etcd's rules for `key` and `range_end`.

use std::ops::Bound;

use bytes::Bytes;

/// The bounds of a range for an ordered map.
pub(crate) type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interval {
    from: Bytes,
    to: End,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum End {
    /// The range contains only its first key.
    Single,
    /// The range ends before this key.
    Before(Bytes),
    /// The range has no end.
    Open,
}

impl Interval {
    /// An empty `range_end` selects only `key`. A `range_end` of one zero byte selects `key` and
    /// all greater keys. Any other `range_end` is the exclusive end of the range. In etcd, a `key`
    /// of one zero byte means "start at the first key". This needs no special rule, because one
    /// zero byte is the smallest possible key.
    pub(crate) fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let to = match range_end.as_ref() {
            [] => End::Single,
            [0] => End::Open,
            _ => End::Before(range_end.clone()),
        };
        Self { from: key.clone(), to }
    }

    /// The key at which the range starts.
    pub(crate) fn first(&self) -> &Bytes {
        &self.from
    }

    /// The key, if the range is a single key.
    pub(crate) fn single(&self) -> Option<&Bytes> {
        (self.to == End::Single).then_some(&self.from)
    }

    /// The rest of the range, starting at `key`.
    pub(crate) fn rest(&self, key: Bytes) -> Self {
        let to = match &self.to {
            // The range is a single key, and `key` is past it. So the rest is an empty range.
            End::Single if key != self.from => End::Before(self.from.clone()),
            to => to.clone(),
        };
        Self { from: key, to }
    }

    /// The part of the range before `key`.
    pub(crate) fn until(&self, key: &Bytes) -> Self {
        Self { from: self.from.clone(), to: End::Before(key.clone()) }
    }

    /// Whether `other` is this range, or a [rest](Self::rest) of it that is not empty.
    pub(crate) fn ends_with(&self, other: &Self) -> bool {
        self.from <= other.from
            && self.rest(other.from.clone()) == *other
            && other.bounds().is_some()
    }

    /// A copy that does not keep the buffer of a request alive. `None` if it exceeds `bytes_max`.
    pub(crate) fn copy_within(&self, bytes_max: usize) -> Option<Self> {
        let left_bytes = bytes_max.checked_sub(self.from.len())?;
        let to = match &self.to {
            End::Before(end) if end.len() > left_bytes => return None,
            End::Before(end) => End::Before(Bytes::copy_from_slice(end)),
            to => to.clone(),
        };
        Some(Self { from: Bytes::copy_from_slice(&self.from), to })
    }

    /// The bounds for an ordered map, or `None` if the range is empty.
    pub(crate) fn bounds(&self) -> Option<Bounds<'_>> {
        let from = Bound::Included(self.from.as_ref());
        match &self.to {
            End::Single => Some((from, Bound::Included(self.from.as_ref()))),
            End::Before(end) if *end <= self.from => None,
            End::Before(end) => Some((from, Bound::Excluded(end.as_ref()))),
            End::Open => Some((from, Bound::Unbounded)),
        }
    }
}

/// The smallest key that is greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has(interval: &Interval, key: &[u8]) -> bool {
        use std::ops::RangeBounds;
        interval
            .bounds()
            .is_some_and(|bounds| <Bounds<'_> as RangeBounds<[u8]>>::contains(&bounds, key))
    }

    #[test]
    fn range_ends_have_the_same_meaning_as_in_etcd() {
        let of = |key: &'static [u8], end: &'static [u8]| Interval::new(&key.into(), &end.into());
        assert!(has(&of(b"b", b""), b"b") && !has(&of(b"b", b""), b"b\0"));
        assert!(
            has(&of(b"b", b"d"), b"c")
                && !has(&of(b"b", b"d"), b"d")
                && !has(&of(b"b", b"d"), b"a")
        );
        assert!(has(&of(b"b", b"\0"), b"\xff\xff") && !has(&of(b"b", b"\0"), b"a"));
        assert!(has(&of(b"\0", b"\0"), b"\0") && has(&of(b"\0", b"\0"), b"z"));
        assert!(of(b"d", b"b").bounds().is_none() && of(b"b", b"b").bounds().is_none());
        assert!(of(b"b", b"").rest(successor(b"b")).bounds().is_none());
    }
}
