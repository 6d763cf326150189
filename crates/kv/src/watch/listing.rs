//! Lists the open watches with their streams and keys, for example for an operator.

use std::ops::Bound;

use bytes::Bytes;

use super::{Hub, StreamId, Watch, WatchState, index::Target};

/// An open watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenWatch {
    /// The stream of the watch.
    pub stream: StreamId,
    /// The id of the watch on its stream.
    pub id: i64,
    /// The first watched key, as in the request that created the watch.
    pub key: Bytes,
    /// The end of the watched range, as in the request that created the watch.
    pub range_end: Bytes,
    /// The watch has received all its changes up to this revision.
    pub reached: i64,
}

impl Hub {
    /// Lists at most `watches_max` watches, ordered by stream and id. To get the next part of the
    /// list, set `after` to the stream and id of the last listed watch. This works even if that
    /// watch has ended.
    #[must_use]
    pub fn list(&self, after: Option<(usize, i64)>, watches_max: usize) -> Vec<OpenWatch> {
        let first = after.map_or(0, |(stream, _)| stream);
        let streams = self.streams.iter().filter(|(stream, _)| *stream as usize >= first);
        let watches = streams.flat_map(|(stream, of)| {
            let from = match after {
                Some((last, id)) if last == stream as usize => Bound::Excluded(id),
                _ => Bound::Unbounded,
            };
            of.watches.range((from, Bound::Unbounded)).map(|(_, number)| *number)
        });
        let found = watches.filter_map(|number| self.watches.get(number));
        found.take(watches_max).map(|watch| self.describe(watch)).collect()
    }

    fn describe(&self, watch: &Watch) -> OpenWatch {
        let (key, range_end) = match &watch.target {
            Target::Key(key) => (key, Bytes::new()),
            Target::Range(from, None) => (from, Bytes::from_static(&[0])),
            Target::Range(from, Some(end)) => (from, Bytes::copy_from_slice(end)),
        };
        OpenWatch {
            stream: StreamId(watch.stream),
            id: watch.id,
            key: Bytes::copy_from_slice(key),
            range_end,
            reached: match watch.place {
                WatchState::Synced => self.cursor.max(watch.next - 1),
                WatchState::Behind | WatchState::Parked => watch.next - 1,
            },
        }
    }
}
