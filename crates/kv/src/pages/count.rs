//! Counts the keys of a range.
//!
//! Each page of a list reports how many keys are left. Counting them anew would make the time of a
//! list quadratic. So a store remembers its last large counts, and subtracts the keys that the list
//! has passed since. This also works if other members have served the pages in between.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{PAGE_KEYS_MAX, Query, View, check};
use crate::{
    command::KvError,
    interval::Interval,
    layout::Numbers,
    state::{Seen, Shared},
};

/// Maximum number of keys that a reader counts before it releases the lock.
const COUNT_KEYS_MAX: usize = 16 << 10;
/// Maximum number of counts that a store remembers. A list needs one.
const COUNTS_MAX: usize = 8;
/// A store does not remember the count of a range whose two bounds together are longer.
const BOUNDS_BYTES_MAX: usize = 2 << 10;

/// The last large counts of a store, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<VecDeque<Count>>);

#[derive(Debug)]
struct Count {
    view: View,
    interval: Interval,
    keys: i64,
}

impl Counts {
    /// Removes the count of the smallest range that ends with `interval`.
    fn take(&self, interval: &Interval, view: View) -> Option<Count> {
        let mut counts = self.0.lock();
        let fitting = counts.iter().enumerate().filter(|(_, count)| {
            (count.view.revision, count.view.incarnation) == (view.revision, view.incarnation)
                && count.interval.ends_with(interval)
        });
        let (at, _) = fitting.min_by_key(|(_, count)| count.keys)?;
        counts.remove(at)
    }

    fn add(&self, count: Count) {
        let mut counts = self.0.lock();
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back(count);
    }
}

impl Shared {
    pub(crate) fn count(&self, interval: &Interval, view: View) -> Result<i64, KvError> {
        // A transaction can still change its own revision, and a standby can copy an older one.
        let state = self.state.peek();
        let is_final =
            view.revision <= state.readable && state.stores.follower.following().is_none();
        drop(state);

        let known = self.counts.take(interval, view);
        let known = known.map(|count| (count.keys, count.interval.until(interval.first())));
        let is_short =
            |passed: &Interval| self.state.read().range(passed).nth(COUNT_KEYS_MAX).is_none();
        let keys = match known.filter(|(_, passed)| is_short(passed)) {
            Some((keys, passed)) => keys - self.count_each(&passed, view)?,
            None => self.count_each(interval, view)?,
        };
        if is_final
            && keys > PAGE_KEYS_MAX as i64
            && let Some(interval) = interval.copy_within(BOUNDS_BYTES_MAX)
        {
            self.counts.add(Count { view, interval, keys });
        }
        Ok(keys)
    }

    fn count_each(&self, interval: &Interval, view: View) -> Result<i64, KvError> {
        let mut count = 0;
        let mut rest = Some(interval.clone());
        while let Some(part) = rest.take() {
            if let Some((counted, resume)) = self.count_in_memory(&part, view)? {
                count += counted;
                rest = resume.map(|key| interval.rest(key));
            } else {
                let page = self.page(&part, &Query::keys(view), PAGE_KEYS_MAX)?;
                count += page.seen;
                rest = page.resume.map(|key| interval.rest(key));
            }
        }
        Ok(count)
    }

    /// Counts the keys in the first part of a range. Returns `None` if the count needs data from
    /// the engine.
    fn count_in_memory(
        &self,
        interval: &Interval,
        view: View,
    ) -> Result<Option<(i64, Option<Bytes>)>, KvError> {
        let state = self.state.read();
        check(&state, view)?;
        if view.revision < state.forgotten {
            return Ok(None);
        }
        let mut count = 0;
        for (looked_at, (key, newest)) in state.range(interval).enumerate() {
            if looked_at == COUNT_KEYS_MAX {
                return Ok(Some((count, Some(Bytes::copy_from_slice(key)))));
            }
            let Numbers { created, version, .. } = newest.numbers;
            if version > 0 && created <= view.revision {
                // The key exists now, and was created at or before the view's revision. So it also
                // existed at that revision.
                count += 1;
            } else if newest.numbers.modified > view.revision {
                match state.see(key, newest, view.revision) {
                    Seen::Generation(..) => count += 1,
                    Seen::Absent => {}
                    Seen::InEngine if looked_at == 0 => return Ok(None),
                    Seen::InEngine => return Ok(Some((count, Some(Bytes::copy_from_slice(key))))),
                }
            }
        }
        Ok(Some((count, None)))
    }
}
