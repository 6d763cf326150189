//! Turns measurements into the costs that the catalog keeps.
//!
//! A cost changes only after all measurements of some minutes have differed from it clearly, and in
//! the same direction. A burst therefore changes no cost. Neither does a store that grows and then
//! compacts again and again.

use std::{collections::BTreeMap, time::Duration};

use crate::{Cost, Figures, Reader, RoomChange};

/// A size differs clearly if it differs by a sixteenth, and by a mebibyte.
const BYTES: Band = Band { divisor: 16, least: 1 << 20 };
/// Measurements of the load have more noise.
const LOAD: Band = Band { divisor: 4, least: 2_000 };
/// For a mark, each difference counts.
const MARK: Band = Band { divisor: u64::MAX, least: 0 };

#[derive(Clone, Copy)]
struct Band {
    divisor: u64,
    least: u64,
}

/// A series of measurements that all lie on one side of the known value.
#[derive(Clone, Copy, Debug)]
struct Trend {
    since: Duration,
    rises: bool,
    /// The measurement nearest to the known value. The first half of the window does not count,
    /// because a store that was filled within a minute should get its final size in one step.
    nearest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Bytes(u64),
    Load(u64),
    Crowded(u64),
}

/// The differences that the catalog's leader has seen, and that are not in the catalog yet.
#[derive(Debug)]
pub struct Trends {
    window: Duration,
    open: BTreeMap<Subject, Trend>,
    /// The earliest time of the next change. Stores that grow together then move together, and a
    /// large cluster does not change its catalog all the time.
    next_change: Duration,
}

impl Trends {
    /// A difference must last for `window`.
    #[must_use]
    pub fn new(window: Duration) -> Self {
        Self { window, open: BTreeMap::new(), next_change: Duration::ZERO }
    }

    /// Takes the figures of the time `now`. Returns the change that the catalog needs, if any.
    pub fn observe(
        &mut self,
        now: Duration,
        figures: &Figures,
        catalog: &Reader,
    ) -> Option<RoomChange> {
        let earlier = std::mem::take(&mut self.open);
        let mut lasting = |subject, band: Band, known: u64, measured: u64| {
            if known.abs_diff(measured) <= band.least.max(known / band.divisor) {
                return known;
            }
            let rises = measured > known;
            let new = Trend { since: now, rises, nearest: measured };
            let same = earlier.get(&subject).filter(|trend| trend.rises == rises);
            let mut trend = same.copied().unwrap_or(new);
            let age = now.saturating_sub(trend.since);
            if age <= self.window / 2 || known.abs_diff(measured) < known.abs_diff(trend.nearest) {
                trend.nearest = measured;
            }
            self.open.insert(subject, trend);
            if age >= self.window { trend.nearest } else { known }
        };
        let mut change = RoomChange::default();
        let costs = catalog.costs();
        for (&group, measured) in &figures.stores {
            let known = costs.get(&group).copied();
            // A store that stays small needs no trend.
            if known.is_none() && !measured.is_large() {
                continue;
            }
            let known = known.unwrap_or_default();
            let cost = Cost {
                bytes: lasting(Subject::Bytes(group), BYTES, known.bytes, measured.bytes),
                load_us: lasting(Subject::Load(group), LOAD, known.load_us, measured.load_us),
            };
            if cost != known && (cost.is_large() || known.is_large()) {
                change.costs.insert(group, cost);
            }
        }
        let crowded = catalog.crowded();
        for (&node, disk) in &figures.disks {
            let known = crowded.contains(&node).into();
            if lasting(Subject::Crowded(node), MARK, known, disk.is_crowded().into()) != known {
                change.crowded.insert(node, disk.is_crowded());
            }
        }
        if now < self.next_change || change == RoomChange::default() {
            return None;
        }
        self.next_change = now + self.window / 5;
        self.forget(&change, &costs);
        Some(change)
    }

    /// Ends the trends that have become the known value.
    fn forget(&mut self, change: &RoomChange, costs: &BTreeMap<u64, Cost>) {
        for (group, cost) in &change.costs {
            let known = costs.get(group).copied().unwrap_or_default();
            if cost.bytes != known.bytes {
                self.open.remove(&Subject::Bytes(*group));
            }
            if cost.load_us != known.load_us {
                self.open.remove(&Subject::Load(*group));
            }
        }
    }
}
