//! Tracks which parts of the data a comparison has completed.
//!
//! While a member reads a part, its state engine cannot free disk space. So the parts are small,
//! and the members can free space after each part. If a member cannot read a part, the comparison
//! repeats only this part.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_consensus::NodeId;

use super::verdict::{Finding, Findings, is_confirmed};

/// Maximum number of failed attempts to compare one part.
const FAILURES_MAX: u32 = 10;

/// The progress of a comparison of all data.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The last key that the earlier parts covered. Empty during the first part.
    after: Bytes,
    /// The members that agreed with a quorum in all earlier parts. `None` before the first part.
    agreeing: Option<BTreeSet<NodeId>>,
    /// The findings of the last attempt to compare the current part.
    before: Option<Findings>,
    /// The number of failed attempts to compare the current part.
    failures: u32,
}

impl Round {
    /// The key after which the current part begins. Empty for the first part.
    pub(super) fn after(&self) -> &Bytes {
        &self.after
    }

    /// Whether the current part is the first one.
    pub(super) fn is_at_begin(&self) -> bool {
        self.after.is_empty()
    }

    /// Counts a failed attempt to compare the current part, for example because the leader cannot
    /// read the part. Usually the next attempt compares the same part again.
    ///
    /// After [`FAILURES_MAX`] failures, this function returns true, and the comparison restarts at
    /// the first part. The leader cannot skip the failing part, because it does not know where the
    /// part ends.
    pub(super) fn add_failure(&mut self) -> bool {
        self.failures += 1;
        let has_ended = self.failures == FAILURES_MAX;
        if has_ended {
            *self = Self::default();
        }
        has_ended
    }

    /// Adds the findings of one attempt to compare the current part. `last_key` is the last key of
    /// this part, or `None` if no keys follow. Moves to the next part, and returns the findings
    /// that the caller must use to update the alarms. After the last part, the next comparison
    /// begins at the first part.
    ///
    /// Returns `None` if the members must compare this part again, for one of two reasons:
    ///
    /// - A member differs, but no previous attempt confirms this result.
    /// - A member has no checksum, although it agreed with a quorum in all earlier parts. Such a
    ///   member gets a second chance to send its checksum.
    pub(super) fn add(
        &mut self,
        mut findings: Findings,
        last_key: Option<Bytes>,
    ) -> Option<Findings> {
        let before = self.before.replace(findings.clone());
        let lacks_member = self.agreeing.iter().flatten().any(|node| !findings.contains_key(node));
        if lacks_member && before.is_none() || !is_confirmed(&findings, &before.unwrap_or_default())
        {
            return None;
        }
        let agreed = self.agreeing.take();
        let agrees = |node: &NodeId| agreed.as_ref().is_none_or(|agreed| agreed.contains(node));
        // A member's alarm ends only if the member agrees with a quorum in all parts.
        findings.retain(|node, finding| *finding != Finding::Agrees || agrees(node));
        *self = Self::default();
        if let Some(after) = last_key {
            self.after = after;
            let agreeing = findings.extract_if(.., |_, finding| *finding == Finding::Agrees);
            self.agreeing = Some(agreeing.map(|(node, _)| node).collect());
        }
        Some(findings)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Finding::{Agrees, Wrong},
        *,
    };

    fn findings<const N: usize>(found: [(u64, Finding); N]) -> Findings {
        found.into_iter().map(|(node, finding)| (NodeId(node), finding)).collect()
    }

    fn key(text: &'static str) -> Option<Bytes> {
        Some(text.into())
    }

    #[test]
    fn members_agree_after_the_last_part() {
        let mut round = Round::default();
        let equal = findings([(1, Agrees), (2, Agrees)]);
        assert_eq!(round.add(equal.clone(), key("k")), Some(Findings::new()));
        assert_eq!(round.after(), "k");
        assert_eq!(round.add(equal.clone(), None), Some(equal));
        assert!(round.is_at_begin());
    }

    #[test]
    fn a_difference_in_one_part_is_reported_at_once_and_stays() {
        let mut round = Round::default();
        let (equal, other) =
            (findings([(1, Agrees), (2, Agrees)]), findings([(1, Agrees), (2, Wrong)]));
        assert_eq!(round.add(other.clone(), key("k")), None, "it is not confirmed");
        assert_eq!(round.add(other, key("k")), Some(findings([(2, Wrong)])));
        assert_eq!(round.add(equal, None), Some(findings([(1, Agrees)])));
    }

    #[test]
    fn a_part_without_a_checksum_is_repeated_once() {
        let mut round = Round::default();
        let (all, one) = (findings([(1, Agrees), (2, Agrees)]), findings([(1, Agrees)]));
        round.add(all.clone(), key("a"));
        assert_eq!(round.add(one.clone(), key("b")), None);
        assert_eq!(round.add(all.clone(), key("b")), Some(Findings::new()));
        assert_eq!(round.add(one.clone(), key("c")), None);
        assert_eq!(round.add(one, key("c")), Some(Findings::new()), "the member may be down");
        assert_eq!(round.add(all, None), Some(findings([(1, Agrees)])));
    }

    #[test]
    fn a_part_that_the_leader_can_never_read_ends_the_round() {
        let mut round = Round::default();
        round.add(findings([(1, Agrees), (2, Agrees)]), key("a"));
        for _ in 1..FAILURES_MAX {
            assert!(!round.add_failure());
            assert_eq!(round.after(), "a");
        }
        assert!(round.add_failure() && round.is_at_begin());
        assert!(!round.add_failure(), "the next round has as many attempts");
    }
}
