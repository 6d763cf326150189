//! Checks that all replicas have the same alarms at the same position of the log. No other check
//! compares the alarms, because they change neither the revision nor the hash of the data.

use std::collections::BTreeMap;

use conclave_consensus::Slot;
use conclave_kv::alarms::Alarm;

use super::Violation;

/// The state that decides which commands a replica refuses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The feature level.
    pub feature_level: u32,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// Whether the quota check has ever raised an alarm in this store.
    pub quota_in_force: bool,
}

/// Checks that all replicas have the same [`Limits`] at the same position of the log.
#[derive(Debug, Default)]
pub struct AlarmAgreement {
    known: BTreeMap<Slot, (u64, Limits)>,
}

impl AlarmAgreement {
    /// Checks a node whose state contains all slots up to `applied`.
    ///
    /// # Errors
    /// If another node had different [`Limits`] at this position of the log.
    pub fn at(&mut self, node: u64, applied: Slot, limits: Limits) -> Result<(), Violation> {
        let (other, known) = self.known.entry(applied).or_insert_with(|| (node, limits.clone()));
        if *known == limits {
            return Ok(());
        }
        let what = format!(
            "at slot {applied}, node {node} has {limits:?}, and node {other} had {known:?}"
        );
        Err(Violation::new("equal alarms", what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fires_on_different_alarms_at_one_slot() {
        let mut check = AlarmAgreement::default();
        let alarm = Alarm { member: 1, kind: 1, by_quota: true, ..Alarm::default() };
        let full = || Limits { alarms: vec![alarm], ..Limits::default() };
        assert!(check.at(1, Slot(5), full()).is_ok());
        assert!(check.at(2, Slot(5), full()).is_ok());
        assert!(check.at(3, Slot(6), Limits::default()).is_ok(), "the alarm may have ended");
        assert!(check.at(3, Slot(5), Limits::default()).is_err());
    }
}
