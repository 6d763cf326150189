//! Finds the stores that would keep one half of a transaction if another store went back alone.

use std::collections::BTreeSet;

use conclave_consensus::{GroupId, Slot};
use conclave_kv::trace::StepKind;

use crate::{Archive, Cut, Error, Timeline, join::anchor_of};

impl Archive {
    /// The stores with which `group` has committed transactions that `cut` leaves out. Without a
    /// cut, all archived transactions count. The search ends at the slot `until`. A part knows only
    /// its anchor, and an anchor knows all parts.
    ///
    /// # Errors
    /// Fails if an object after the cut cannot be read.
    pub async fn partners(
        &self,
        group: GroupId,
        cut: Option<&Cut>,
        until: Option<Slot>,
    ) -> Result<BTreeSet<GroupId>, Error> {
        let until = until.unwrap_or(Slot(u64::MAX));
        let find = |timeline: std::sync::Arc<_>| async move {
            self.find_partners(&timeline, cut, until).await
        };
        let mut partners = self.avoiding_damage(group, find).await?;
        partners.remove(&group);
        Ok(partners)
    }

    /// Whether the last segment of a store shows that the store has never had a partner. This needs
    /// no private key.
    pub async fn has_no_partners(&self, group: GroupId) -> bool {
        let Ok(timeline) = self.timeline(group).await else { return false };
        let Some(last) = timeline.segments.iter().max_by_key(|segment| segment.last) else {
            return false;
        };
        self.about(timeline.stream, *last).await.is_ok_and(|about| !about.has_transactions)
    }

    async fn find_partners(
        &self,
        timeline: &Timeline,
        cut: Option<&Cut>,
        until: Slot,
    ) -> Result<BTreeSet<GroupId>, Error> {
        let mut kept = cut.map_or(Slot(0), |cut| cut.from_max.unwrap_or(cut.slot));
        let (from, mut partners) = (kept, BTreeSet::new());
        for chain in timeline.chains().into_iter().filter(|chain| chain.end > from) {
            let end = chain.end.min(until);
            let base = timeline.base_for(from).filter(|base| chain.contains(base.slot));
            let base = base.unwrap_or(chain.base);
            let Some(last) = timeline.path(base.slot, end).pop() else { continue };
            if !self.about(timeline.stream, last).await?.has_transactions {
                continue;
            }
            let mut replay = self.load(timeline, base, end).await?;
            replay.journal = Some(Default::default());
            self.advance(timeline, &mut replay, end).await?;
            let (steps, marks) = replay.journal.take().unwrap_or_default();
            // The cut of a revision has no exact slot. The marks narrow it down.
            if let Some(revision) =
                cut.filter(|cut| cut.from_max.is_some()).and_then(|of| of.revision)
            {
                let before =
                    marks.iter().rfind(|of| of.check.is_some_and(|of| of.revision <= revision));
                kept = kept.max(before.map_or(kept, |mark| mark.slot));
            }
            let commits = cut.map_or(&[][..], |cut| &cut.commits);
            for step in
                steps.iter().filter(|step| step.slot > kept && step.kind != StepKind::Prepared)
            {
                if commits.iter().all(|(txn, _)| *txn != step.txn) {
                    partners.insert(anchor_of(step.txn));
                    partners.extend(step.parts.iter().copied().map(GroupId));
                }
            }
        }
        Ok(partners)
    }
}
