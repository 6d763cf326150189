//! Enforces the quota of a store (`--quota-backend-bytes`) while this member leads it. The
//! [`QuotaKeeper`] decides what must be done, and the task `QuotaEnforcer` does it.

use std::{sync::Arc, time::Duration};

use conclave_api::etcdserverpb::AlarmType;
use conclave_backend::FeatureError;
use conclave_config::Quota;
use conclave_consensus::{Ballot, NodeId};
use conclave_fair::Account;
use conclave_kv::{
    QuotaDuty, QuotaKeeper, RevisionObserver, Usage, alarms::Alarm, command, feature::Feature,
};
use conclave_membership::{features::Features, group::Group};
use conclave_metrics::is_almost_full;
use conclave_replica::boot_time;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use crate::storage::DATA;

/// Interval at which the leader checks the size of the store. A full store accepts writes until the
/// next check.
const TICK: Duration = Duration::from_millis(100);
/// The leader pauses its checks after this many consecutive checks have found no change in the
/// store. The pause ends with the next change, or after [`QUIET_MAX`]. This saves the work of
/// checking thousands of idle stores.
const QUIET_CHECKS: u32 = 10;
/// Maximum time between two checks of an idle store.
const QUIET_MAX: Duration = Duration::from_secs(60);
/// Pause after the leader has failed to raise or end the alarm for a full store. The same pause
/// applies if the leader has failed to raise the feature level that alarms need.
const PAUSE: Duration = Duration::from_secs(5);

/// Tells the task [`QuotaEnforcer`] that the store has changed.
#[derive(Debug, Default)]
struct Advances(Notify);

impl RevisionObserver for Advances {
    fn advanced(&self) {
        self.0.notify_one();
    }
}

/// The task that enforces the quota of a store.
pub(crate) struct QuotaEnforcer {
    /// The id of this member.
    pub(crate) own: NodeId,
    /// The maximum size of the store.
    pub(crate) quota: Quota,
    /// The group of the store.
    pub(crate) group: Group,
    /// Raises the feature level that alarms need.
    pub(crate) features: Arc<Features>,
    /// Names the store in the log.
    pub(crate) account: Account,
}

impl QuotaEnforcer {
    /// Enforces the store's own quota, or `self.quota` while the own quota is 0.
    pub(crate) async fn follow(mut self, mut own_bytes: watch::Receiver<u64>) {
        let of_node = self.quota;
        loop {
            let bytes = *own_bytes.borrow_and_update();
            self.quota = if bytes > 0 { Quota::Bytes(bytes) } else { of_node };
            tokio::select! {
                biased;
                Ok(()) = own_bytes.changed() => {}
                () = self.run() => return,
            }
        }
    }

    /// Enforces the quota whenever this member leads. Runs until the task is aborted.
    async fn run(&self) {
        // Continue even without a quota, because the leader must still end alarms that were raised
        // under an earlier quota.
        let quota_bytes = self.quota.bytes().unwrap_or(u64::MAX);
        let usage = self.group.reader.usage();
        let started_bytes = (usage.revision > 1).then_some(usage.size_bytes);
        let lead = |ballot| self.lead(ballot, quota_bytes, started_bytes);
        while self.group.lead_once(lead).await {}
    }

    /// Enforces the quota for as long as this member leads in `ballot`.
    async fn lead(&self, ballot: Ballot, quota_bytes: u64, started_bytes: Option<u64>) {
        // Do not wait for anything before the first check. The keeper assumes that all data at the
        // first check was written before this member became the leader. If there is too much data,
        // the keeper exempts the store from the quota.
        let mut keeper = QuotaKeeper::new(quota_bytes, self.allows_exemption(), started_bytes);
        let advances = Arc::new(Advances::default());
        self.group.reader.observe(&(Arc::clone(&advances) as Arc<dyn RevisionObserver>));
        let (mut last, mut quiet_checks) = (None, 0);
        let mut has_recorded = false;
        loop {
            let usage = self.group.reader.usage();
            let duty = keeper.next(&usage);
            let is_exemption = keeper.is_exemption(&usage);
            // Ask the members whether they have recorded that the default quota applies. Ask before
            // an exemption from the quota has any effect. Ask again before the exemption is final,
            // because the members with the record may have been down the first time.
            let must_ask = is_exemption && (last.is_none() || duty == QuotaDuty::Exempt);
            if must_ask && self.features.has_default_quota().await {
                keeper = QuotaKeeper::new(quota_bytes, false, started_bytes);
                continue;
            }
            if !has_recorded && !is_exemption && self.must_record(&usage, quota_bytes) {
                self.record_default_quota().await;
                has_recorded = true;
            }
            let is_busy = usage.is_full || usage.is_removing || usage.is_merging;
            let is_quiet = duty == QuotaDuty::Rest && !is_busy && last == Some(usage);
            (last, quiet_checks) = (Some(usage), if is_quiet { quiet_checks + 1 } else { 0 });
            if quiet_checks >= QUIET_CHECKS {
                let _ = timeout(QUIET_MAX, advances.0.notified()).await;
                continue;
            }
            let size_bytes = usage.size_bytes;
            let is_done = if duty == QuotaDuty::Rest && self.must_prepare(size_bytes, quota_bytes) {
                let allowed = self.allow_alarms(!is_exemption).await;
                allowed
                    .inspect_err(|error| tracing::debug!(%error, "the quota is not ready yet"))
                    .is_ok()
            } else {
                self.perform(duty, ballot, size_bytes, quota_bytes).await
            };
            if is_done && duty == QuotaDuty::Raise {
                keeper.raised();
            }
            // All stores check at the same moments, so that their thread wakes only once.
            let now = boot_time();
            sleep(if is_done { now.next_multiple(TICK).since(now) } else { PAUSE }).await;
        }
    }

    /// Performs a duty. Returns false if it has failed.
    async fn perform(
        &self,
        duty: QuotaDuty,
        ballot: Ballot,
        size_bytes: u64,
        quota_bytes: u64,
    ) -> bool {
        match duty {
            QuotaDuty::Rest => {}
            QuotaDuty::Reclaim => self.group.reader.reclaim(),
            QuotaDuty::Raise => {
                if !self.raise(ballot).await {
                    return false;
                }
                tracing::warn!(
                    store = self.account.name(),
                    size_bytes,
                    quota_bytes,
                    "the store has reached its quota: new data is refused until there is room; \
                     compact the history, delete keys, or raise its quota"
                );
            }
            QuotaDuty::End => {
                if !self.end(ballot).await {
                    return false;
                }
                let store = self.account.name();
                tracing::info!(store, size_bytes, quota_bytes, "the store has room again");
            }
            QuotaDuty::Exempt => tracing::warn!(
                size_bytes,
                "the store is larger than the default quota, so it has no quota; set \
                 --quota-backend-bytes to limit it"
            ),
        }
        true
    }

    /// Whether the leader must now raise the feature level to allow alarms, because the store is
    /// almost full. Raising the level needs an answer from every member. The leader does it early,
    /// because a member may be down when the store becomes full.
    fn must_prepare(&self, size_bytes: u64, quota_bytes: u64) -> bool {
        // A store above the quota needs no preparation. Either the leader raises the alarm soon, or
        // the store is exempt from the quota.
        size_bytes <= quota_bytes
            && is_almost_full(size_bytes, quota_bytes)
            && !self.allows_alarms()
    }

    /// Whether the feature level of the store allows alarms.
    fn allows_alarms(&self) -> bool {
        self.group.reader.feature_level() >= Feature::Alarms.level()
    }

    /// Whether a large store can be exempt from this quota. Only the store `default` can be exempt,
    /// because only this store can come from a version without quotas. If the operator has set the
    /// quota, it always applies.
    fn allows_exemption(&self) -> bool {
        self.quota == Quota::Default && self.group.id() == DATA
    }

    /// Whether the members must now record that the default quota applies. They record this early,
    /// before the store exceeds the quota, because the leader can change at any time. But while
    /// alarms are not allowed yet, the cluster can still return to a version without quotas. So
    /// during that time, only [`allow_alarms`](Self::allow_alarms) makes the members record it
    /// early.
    fn must_record(&self, usage: &Usage, quota_bytes: u64) -> bool {
        let is_due = usage.size_bytes > quota_bytes
            || (is_almost_full(usage.size_bytes, quota_bytes) && self.allows_alarms());
        is_due && !usage.quota_in_force
    }

    /// Makes the members record that the default quota applies, even if the store exceeds it.
    /// Without this record, a later leader would assume that a large store comes from a version
    /// without quotas, and would exempt it.
    async fn record_default_quota(&self) {
        if self.allows_exemption() {
            self.features.apply_default_quota().await;
        }
    }

    /// Raises the feature level so that alarms are allowed. This fails if a member does not answer,
    /// and the store can then grow beyond its quota. In that case, if `quota_applies` is true, the
    /// other members record that the default quota applies.
    async fn allow_alarms(&self, quota_applies: bool) -> Result<(), FeatureError> {
        if self.allows_alarms() {
            return Ok(());
        }
        let allowed = self.features.require_base_level().await;
        if quota_applies && matches!(allowed, Err(FeatureError::NoAnswer(_))) {
            self.record_default_quota().await;
        }
        allowed
    }

    /// Raises the alarm. Returns whether the alarm is active.
    async fn raise(&self, ballot: Ballot) -> bool {
        if let Err(error) = self.allow_alarms(true).await {
            let store = self.account.name();
            tracing::warn!(store, %error, "the quota has no effect yet, because it needs all members");
            return false;
        }
        let kind = AlarmType::Nospace.into();
        let alarm = Alarm { member: self.own.0, kind, by_quota: true, ..Alarm::default() };
        self.propose(ballot, command::raise_alarm(&alarm)).await
    }

    /// Ends all alarms that were raised because of the quota, including those of earlier leaders.
    /// Returns whether all of them have ended.
    async fn end(&self, ballot: Ballot) -> bool {
        for alarm in self.group.reader.alarms().iter().filter(|alarm| alarm.by_quota) {
            if !self.propose(ballot, command::end_alarm(alarm)).await {
                return false;
            }
        }
        true
    }

    async fn propose(&self, ballot: Ballot, command: bytes::Bytes) -> bool {
        let proposed = self.group.execute_in(ballot, command).await;
        proposed
            .inspect_err(|error| tracing::debug!(%error, "a command about the quota failed"))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_quota_is_that_of_etcd() {
        for (quota, shown) in [
            (Quota::Default, 2_147_483_648),
            (Quota::Unlimited, -1),
            (Quota::Bytes(7), 7),
            (Quota::Bytes(u64::MAX), i64::MAX),
        ] {
            assert_eq!(quota.shown_bytes(), shown, "{quota:?}");
        }
    }
}
