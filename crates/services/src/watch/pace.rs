//! Finds how many writes the watches of a store can take, if the pump is slower than the writers.
//!
//! Only the synced watches count. The others can be behind because of their clients.

use std::time::Duration;

use tokio::time::Instant;

/// The pump measures its pace each time that it has had new changes for this long without a break.
const SAMPLE: Duration = Duration::from_millis(100);
/// The time that the pump may need for the revisions that wait.
const LAG: Duration = Duration::from_millis(400);
/// A limit ends after this time without a lag or an exhausted room. It must not end at the first
/// break, because its end admits all waiting writes.
const LIMIT_LASTS: Duration = Duration::from_millis(300);
/// However long the lag is, the writers keep this part of the pump's pace, as a divisor. All
/// members can use it at once, so it exceeds the number of replicas.
const KEPT_SHARE: u64 = 8;

/// The state after a step of the pump.
#[derive(Clone, Copy)]
pub(super) struct Position {
    /// The last revision that the synced watches have.
    pub(super) cursor: i64,
    pub(super) revision: i64,
    pub(super) now: Instant,
}

#[derive(Default)]
pub(super) struct Pace {
    sample: Option<Position>,
    /// The number of revisions that the pump delivers in the time [`LAG`].
    window: u64,
    /// The pump needs a turn at this time, and at each new revision before it.
    pub(super) limits_until: Option<Instant>,
    /// The last revision that the last result has allowed.
    allowed: i64,
}

impl Pace {
    /// Returns the new number of writes that may follow `at.revision`.
    pub(super) fn room(&mut self, at: Position) -> Option<u64> {
        let room = if at.cursor < at.revision { self.measure(at) } else { self.at_break(at) };
        if self.limits_until.take_if(|until| *until <= at.now && self.sample.is_none()).is_some() {
            return Some(u64::MAX);
        }
        let room = room.filter(|_| self.limits_until.is_some())?;
        self.allowed = at.revision.saturating_add_unsigned(room);
        Some(room)
    }

    fn at_break(&mut self, at: Position) -> Option<u64> {
        self.sample = None;
        let left = self.allowed.max(at.revision).abs_diff(at.revision);
        // The writers want more, and the pump has kept up.
        if left == 0 && self.limits_until.is_some_and(|until| at.now < until) {
            self.window = self.window.saturating_add(self.window.div_ceil(2));
            self.limits_until = Some(at.now + LIMIT_LASTS);
        }
        (left <= self.window / 2).then_some(self.window)
    }

    /// Returns the room at the end of a sample.
    fn measure(&mut self, at: Position) -> Option<u64> {
        let first = *self.sample.get_or_insert(at);
        let (took, done) = (at.now - first.now, at.cursor.abs_diff(first.cursor));
        // A huge revision can take longer than a sample.
        if took < SAMPLE || done == 0 {
            return None;
        }
        self.sample = Some(at);
        self.window = (done as f64 * LAG.div_duration_f64(took)).ceil() as u64;
        let waiting = at.revision.abs_diff(at.cursor);
        // Watches that gain on the writers need no help, as after a snapshot.
        let is_growing = at.revision.abs_diff(first.revision) > done;
        if self.limits_until.is_some() || is_growing && waiting > self.window / 2 {
            self.limits_until = Some(at.now + LIMIT_LASTS);
        }
        Some(self.window.saturating_sub(waiting).max(done.div_ceil(KEPT_SHARE)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has its time in milliseconds, the cursor and the revision.
    fn rooms<const N: usize>(steps: [(u64, i64, i64); N]) -> [Option<u64>; N] {
        let (mut pace, start) = (Pace::default(), Instant::now());
        steps.map(|(ms, cursor, revision)| {
            pace.room(Position { cursor, revision, now: start + Duration::from_millis(ms) })
        })
    }

    #[test]
    fn watches_that_gain_on_the_writers_limit_nothing() {
        assert_eq!(rooms([(0, 0, 9_000), (100, 100, 9_050), (200, 200, 9_100)]), [None; 3]);
    }

    #[test]
    fn a_limit_outlasts_a_break_and_ends_if_the_room_is_not_used() {
        let steps = [(0, 0, 50), (100, 100, 1_000), (350, 1_013, 1_013), (650, 1_013, 1_013)];
        assert_eq!(rooms(steps), [None, Some(13), Some(600), Some(u64::MAX)]);
    }
}
