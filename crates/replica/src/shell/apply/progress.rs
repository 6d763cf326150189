//! Tells the writers of a group, on this node and on the others, how fast the group applies.

use std::time::Duration;

use conclave_consensus::{Entries, Slot, Time};

use super::Applying;
use crate::shell::{reach, shared::Shared};

/// A replica that needs seconds for one entry still gets the next entries in time.
const REACH_ENTRIES_MIN: usize = 3;
/// A replica withdraws its report at a break, if it has not been busy for this time.
const WITHDRAW_AFTER: Duration = Duration::from_secs(1);

/// The number of further entries that the last report allows, and the time of their measurement.
pub(super) type Reported = (usize, Time);

impl Applying {
    /// Call this after the entries are applied, and before their clients get the replies.
    pub(super) fn record_progress(&mut self, shared: &Shared, entries: &Entries, now: Time) {
        let slot = self.applier.applied();
        let per_second = self.pace.applied(now, entries.len(), entries.size_bytes());
        let own = entries.iter().map(|entry| entry.id).filter(|id| shared.waiters.is_ours(*id));
        self.group.backlog.applied(slot, own, self.pace.work_max());
        let has_break = self.group.unapplied.applied(slot);
        if has_break {
            self.pace.end();
        }
        match (per_second, self.reported) {
            (Some(allowed), reported) if !has_break || reported.is_some() => {
                self.report_reach(shared, slot, Some((allowed.max(REACH_ENTRIES_MIN), now)));
            }
            // The report itself can cause a break. A withdrawal would admit all waiting writes.
            (None, Some((allowed, measured))) if has_break => {
                let is_recent = now.since(measured) < WITHDRAW_AFTER;
                self.report_reach(
                    shared,
                    slot,
                    is_recent.then_some((allowed + entries.len(), measured)),
                );
            }
            _ => {}
        }
    }

    pub(super) fn record_installation(&mut self, shared: &Shared, slot: Slot) {
        self.group.backlog.installed(slot);
        self.group.unapplied.applied(slot);
        self.pace.end();
        if self.reported.is_some() {
            self.report_reach(shared, slot, None);
        }
    }

    fn report_reach(&mut self, shared: &Shared, applied: Slot, reported: Option<Reported>) {
        self.reported = reported;
        let reach = reported.map(|(allowed, _)| Slot(applied.0 + allowed as u64));
        reach::report(shared, &self.group, reach);
    }
}
