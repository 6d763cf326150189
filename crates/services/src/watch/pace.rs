//! Finds how many writes the watches of a store can take, if the pump is slower than the writers.

use std::time::Duration;

use conclave_kv::watch::Hub;
use tokio::time::Instant;

/// The pump measures its pace each time that it has worked for this long without a break.
const SAMPLE: Duration = Duration::from_millis(100);
/// The time that the pump may need for the revisions that wait.
const LAG: Duration = Duration::from_millis(400);
/// A limit ends after this time without a lag or an exhausted room. It must not end at the first
/// break, because its end admits all waiting writes.
const LIMIT_LASTS: Duration = Duration::from_secs(1);
/// However long the lag is, the writers keep this part of the pump's pace, as a divisor. All
/// members can use it at once, so it exceeds the number of replicas.
const KEPT_SHARE: u64 = 8;

#[derive(Default)]
pub(super) struct Pace {
    /// The start of the sample, and the revision of the slowest watch at that time.
    sample: Option<(Instant, Option<i64>)>,
    /// The number of revisions that the pump delivers in the time [`LAG`].
    window: u64,
    limits_until: Option<Instant>,
    /// The last revision that the last result has allowed.
    allowed: i64,
}

impl Pace {
    pub(super) fn is_limiting(&self) -> bool {
        self.limits_until.is_some()
    }

    /// Call this after each step. Returns the new number of writes that may follow `revision`.
    pub(super) fn room(
        &mut self,
        hub: &mut Hub,
        has_work: bool,
        revision: i64,
        now: Instant,
    ) -> Option<u64> {
        let room = if has_work {
            self.measure(hub, revision, now)?
        } else {
            self.sample = None;
            let left = self.allowed.max(revision).abs_diff(revision);
            // The writers want more, and the pump has kept up.
            if left == 0 && self.is_limiting() {
                self.window = self.window.saturating_add(self.window.div_ceil(2));
                self.limits_until = Some(now + LIMIT_LASTS);
            }
            (left <= self.window / 2).then_some(self.window)?
        };
        self.allowed = revision.saturating_add_unsigned(room);
        if self.limits_until.take_if(|until| *until <= now).is_some() {
            return Some(u64::MAX);
        }
        self.is_limiting().then_some(room)
    }

    /// Returns the room at the end of a sample.
    fn measure(&mut self, hub: &mut Hub, revision: i64, now: Instant) -> Option<u64> {
        let (since, first) = *self.sample.get_or_insert_with(|| (now, hub.choose_slowest()));
        let (took, last) = (now - since, hub.slowest_reached().filter(|last| *last < revision));
        // A huge revision can take longer than a sample.
        if took < SAMPLE || first.is_some() && first == last {
            return None;
        }
        self.sample = Some((now, hub.choose_slowest()));
        let Some((first, last)) = first.zip(last) else { return Some(self.window) };
        let (done, waiting) = (last.abs_diff(first), revision.abs_diff(last));
        self.window = (done as f64 * LAG.div_duration_f64(took)).ceil() as u64;
        if waiting > self.window / 2 {
            self.limits_until = Some(now + LIMIT_LASTS);
        }
        Some(self.window.saturating_sub(waiting).max(done.div_ceil(KEPT_SHARE)))
    }
}
