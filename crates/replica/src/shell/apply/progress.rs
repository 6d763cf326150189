//! Tells the writers of a group, on this node and on the others, how fast the group applies.

use conclave_consensus::{Entries, Slot, Time};

use super::Applying;
use crate::shell::{reach, shared::Shared};

/// A replica that needs seconds for one entry still gets the next entries in time.
const REACH_ENTRIES_MIN: usize = 3;

impl Applying {
    /// Call this after the entries are applied, and before their clients get the replies.
    pub(super) fn record_progress(&mut self, shared: &Shared, entries: &Entries, now: Time) {
        let slot = self.applier.applied();
        let per_second = self.pace.applied(now, entries.len(), entries.size_bytes());
        let own = entries.iter().map(|entry| entry.id).filter(|id| shared.waiters.is_ours(*id));
        self.group.backlog.applied(slot, own, self.pace.work_max());
        if self.group.unapplied.applied(slot) {
            self.record_break(shared);
        } else if let Some(entries) = per_second {
            self.report_reach(shared, Some(Slot(slot.0 + entries.max(REACH_ENTRIES_MIN) as u64)));
        }
    }

    pub(super) fn record_installation(&mut self, shared: &Shared, slot: Slot) {
        self.group.backlog.installed(slot);
        self.group.unapplied.applied(slot);
        self.record_break(shared);
    }

    fn record_break(&mut self, shared: &Shared) {
        self.pace.end();
        if self.has_reported_reach {
            self.report_reach(shared, None);
        }
    }

    fn report_reach(&mut self, shared: &Shared, reach: Option<Slot>) {
        self.has_reported_reach = reach.is_some();
        for (to, packet) in reach::reports(shared.node, &self.group, reach) {
            // With `send`, the report overtakes the entries that wait for the lane.
            shared.transport().send(to, &mut vec![packet]);
        }
    }
}
