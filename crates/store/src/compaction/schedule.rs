//! Decides when automatic compaction runs and which revision it compacts, with the rules of etcd.
//!
//! The schedule does not read a clock: it counts ticks. The caller calls [`Schedule::tick`] after
//! each [`Schedule::interval`]. If the clock jumps, at most one interval ends too early, so a jump
//! cannot cause a compaction of recent history.

use std::{collections::VecDeque, time::Duration};

use conclave_config::AutoCompaction;

/// Maximum time between two compactions, if the retention is a duration.
const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// Number of ticks from one compaction to the next.
const TICKS_PER_PERIOD: u32 = 10;
/// Minimum time between two ticks.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Time between two ticks, if the retention is a number of revisions.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(300);

/// One member's schedule for automatic compactions. Followers run their schedules too, and record
/// the store's revision at each tick. So a new leader can compact immediately if its schedule has
/// already run for the whole retention period.
#[derive(Debug)]
pub struct Schedule {
    retention: AutoCompaction,
    /// The store's revisions at the last ticks, the oldest first. These ticks cover the period for
    /// which the history is kept. For long periods, there is one tick every six minutes.
    revisions: VecDeque<i64>,
    /// Number of ticks since the start, or since the last completed compaction.
    ticks: u64,
    /// Number of ticks after which the next compaction is due.
    ticks_needed: u64,
    /// The revision of the last completed compaction, or zero.
    compacted: i64,
}

impl Schedule {
    /// Starts the schedule. `revision` is the current revision of the store.
    pub fn new(retention: AutoCompaction, revision: i64) -> Self {
        let revisions = VecDeque::from([revision]);
        let mut schedule = Self { retention, revisions, ticks: 0, ticks_needed: 0, compacted: 0 };
        if let AutoCompaction::Periodic(period) = retention {
            schedule.ticks_needed = schedule.ticks_in(period);
        }
        schedule
    }

    /// Time between two ticks.
    pub fn interval(&self) -> Duration {
        match self.retention {
            AutoCompaction::Periodic(period) => {
                (period.min(PERIOD_MAX) / TICKS_PER_PERIOD).max(INTERVAL_MIN)
            }
            AutoCompaction::Revisions(_) => REVISIONS_INTERVAL,
        }
    }

    /// Records that one interval has passed. `revision` is the current revision of the store. On
    /// the leader, returns the revision to compact if a compaction is due.
    pub fn tick(&mut self, revision: i64, is_leader: bool) -> Option<i64> {
        let due = match self.retention {
            AutoCompaction::Periodic(period) => {
                let oldest = self.revisions.front().copied().unwrap_or(revision);
                self.revisions.push_back(revision);
                if self.revisions.len() as u64 > self.ticks_in(period) + 1 {
                    self.revisions.pop_front();
                }
                self.ticks += 1;
                (self.ticks >= self.ticks_needed).then_some(oldest)
            }
            AutoCompaction::Revisions(kept) => Some(revision.saturating_sub(kept)),
        };
        let due = due.filter(|due| is_leader && *due > 0 && *due != self.compacted)?;
        if let AutoCompaction::Periodic(period) = self.retention {
            self.ticks_needed = self.ticks_in(period.min(PERIOD_MAX));
        }
        Some(due)
    }

    /// Records that a compaction is complete. Do not call this function after a failed compaction.
    /// Without the call, the compaction stays due, so the next tick again returns a revision to
    /// compact.
    pub fn completed(&mut self, revision: i64) {
        (self.compacted, self.ticks) = (revision, 0);
    }

    /// The minimum number of ticks that covers `span`.
    fn ticks_in(&self, span: Duration) -> u64 {
        let ticks = span.as_nanos().div_ceil(self.interval().as_nanos());
        u64::try_from(ticks).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Runs the schedule of a leader for these ticks. The store gets one revision in each tick.
    /// Returns the compactions as pairs of the tick and the revision.
    fn run(schedule: &mut Schedule, ticks: std::ops::RangeInclusive<i64>) -> Vec<(i64, i64)> {
        let compact = |tick| {
            let revision = schedule.tick(tick + 1, true)?;
            schedule.completed(revision);
            Some((tick, revision))
        };
        ticks.filter_map(compact).collect()
    }

    #[test]
    fn two_hours_are_kept_and_then_the_history_is_compacted_every_hour() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(2 * HOUR), 1);
        assert_eq!(schedule.interval(), Duration::from_secs(360));
        assert_eq!(run(&mut schedule, 1..=50), [(20, 1), (30, 10), (40, 20), (50, 30)]);
    }

    #[test]
    fn a_period_below_an_hour_is_also_the_time_between_compactions() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_secs(300)), 1);
        assert_eq!(schedule.interval(), Duration::from_secs(30));
        assert_eq!(run(&mut schedule, 1..=30), [(10, 1), (20, 10), (30, 20)]);
    }

    #[test]
    fn a_period_that_is_no_multiple_of_the_interval_is_kept_completely() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_secs(3900)), 1);
        assert_eq!(run(&mut schedule, 1..=21), [(11, 1), (21, 10)]);
    }

    #[test]
    fn the_smallest_period_has_an_interval() {
        let schedule = Schedule::new(AutoCompaction::Periodic(Duration::from_nanos(1)), 1);
        assert_eq!((schedule.interval(), schedule.ticks_needed), (INTERVAL_MIN, 1));
    }

    #[test]
    fn a_follower_counts_the_time_and_compacts_when_it_becomes_the_leader() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), 1);
        assert!((1..=33).all(|tick| schedule.tick(tick + 1, false).is_none()));
        assert_eq!(schedule.tick(35, true), Some(24), "the revision 66 minutes ago");
    }

    #[test]
    fn a_failed_compaction_is_repeated_at_the_next_tick() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), 1);
        assert!((1..=9).all(|tick| schedule.tick(tick + 1, true).is_none()));
        assert_eq!(schedule.tick(11, true), Some(1));
        assert_eq!(schedule.tick(12, true), Some(1));
        assert_eq!(schedule.tick(13, true), Some(2));
    }

    /// A timer ends early if the clock jumps forwards, and late if the clock jumps backwards.
    #[test]
    fn recent_revisions_stay_readable_although_the_clock_jumps_by_a_day() {
        // The store gets one revision a minute.
        let revision_at = |time: Duration| 1 + i64::try_from(time.as_secs() / 60).unwrap();
        for minutes in [5, 60, 65, 600, 3_000] {
            let period = Duration::from_secs(60 * minutes);
            let mut schedule = Schedule::new(AutoCompaction::Periodic(period), 1);
            let interval = schedule.interval();
            let (mut now, mut jumps, mut compactions) = (Duration::ZERO, Vec::new(), 0);
            for tick in 1_u32..5_000 {
                now += match tick % 97 {
                    13 => Duration::ZERO,
                    14 | 40 => interval / 3,
                    70 => interval + 24 * HOUR,
                    _ => interval,
                };
                if matches!(tick % 97, 13 | 14 | 40) {
                    jumps.push(tick);
                }
                // The member does not always lead, and some compactions fail.
                let Some(revision) = schedule.tick(revision_at(now), tick % 31 > 5) else {
                    continue;
                };
                if tick % 7 > 1 {
                    schedule.completed(revision);
                    compactions += 1;
                }
                let ticks = u32::try_from(schedule.ticks_in(period)).unwrap();
                let early = jumps.iter().filter(|jump| **jump + ticks > tick).count() as u32;
                let kept = period.saturating_sub(early * interval);
                assert!(
                    revision <= revision_at(now.saturating_sub(kept)),
                    "{minutes} minutes: revision {revision} was compacted at {now:?}"
                );
            }
            assert!(compactions > 50, "{minutes} minutes: {compactions} compactions");
        }
    }

    #[test]
    fn an_unchanged_store_is_compacted_once() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), 7);
        let mut compactions = 0;
        for _ in 0..100 {
            if let Some(revision) = schedule.tick(7, true) {
                schedule.completed(revision);
                compactions += 1;
            }
        }
        assert_eq!(compactions, 1);
    }

    #[test]
    fn a_number_of_revisions_is_kept() {
        let mut schedule = Schedule::new(AutoCompaction::Revisions(10), 1);
        assert_eq!(schedule.interval(), Duration::from_secs(300));
        assert_eq!(schedule.tick(10, true), None, "there are no older revisions");
        assert_eq!(schedule.tick(100, false), None, "another member leads");
        assert_eq!(schedule.tick(100, true), Some(90));
        assert_eq!(schedule.tick(100, true), Some(90), "the compaction has failed");
        schedule.completed(90);
        assert_eq!(schedule.tick(100, true), None, "nothing has changed");
        assert_eq!(schedule.tick(200, true), Some(190));
    }
}
