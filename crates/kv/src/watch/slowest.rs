//! Follows the watch that has waited longest for the hub, so that a caller can measure its pace.
//!
//! Two kinds of watches do not count, because they must not slow a store's writers: one that waits
//! for its client, and one that has never been synced.

use super::{Hub, WatchState};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slowest {
    Synced,
    Behind(u32),
}

impl Hub {
    /// Chooses the slowest watch, and returns the revision that it has reached.
    pub fn choose_slowest(&mut self) -> Option<i64> {
        let was_synced = |number: &u32| self.watches.get(*number).is_some_and(|it| it.was_synced);
        let behind = self.cohorts.watches().find(was_synced);
        self.slowest = Some(behind.map_or(Slowest::Synced, Slowest::Behind));
        self.slowest_reached()
    }

    /// The revision that the [chosen](Self::choose_slowest) watch has reached. `None` if the watch
    /// has ended, or has waited for its client.
    #[must_use]
    pub fn slowest_reached(&self) -> Option<i64> {
        match self.slowest? {
            Slowest::Synced => (!self.synced.is_empty()).then_some(self.cursor),
            Slowest::Behind(number) => self.watches.get(number).map(|watch| match watch.place {
                WatchState::Synced => self.cursor.max(watch.next - 1),
                WatchState::Behind | WatchState::Parked => watch.next - 1,
            }),
        }
    }

    pub(super) fn forget_slowest(&mut self, number: u32) {
        self.slowest.take_if(|slowest| *slowest == Slowest::Behind(number));
    }
}
