//! Compacts the histories of the stores automatically, by the rules of
//! [`compaction`](conclave_store::compaction). A store's own retention overrides the node's flags.

use std::{collections::HashMap, time::Duration};

use conclave_backend::BoxFuture;
use conclave_catalog::DEFAULT;
use conclave_config::AutoCompaction;
use conclave_consensus::GroupId;
use conclave_store::compaction::{Schedule, compact, compact_as_etcd};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Local, queue::Duty};

/// Maximum number of compactions at the same time, so that the disks need not remove the old data
/// of all stores at once.
const COMPACTIONS_MAX: usize = 2;

pub(super) struct Compaction {
    local: Local,
    /// `default` has an instance of its own, so that slow named stores cannot delay it.
    is_for_default: bool,
    plans: Mutex<HashMap<GroupId, Plan>>,
}

struct Plan {
    retention: AutoCompaction,
    schedule: Schedule,
    next_tick: Instant,
}

impl Plan {
    fn new(retention: AutoCompaction, revision: i64) -> Self {
        let schedule = Schedule::new(retention, revision);
        Self { retention, next_tick: Instant::now() + schedule.interval(), schedule }
    }

    /// The revision to compact, if one is due. A call counts as one interval at most, so a jump of
    /// the clock cannot compact recent history.
    fn tick(&mut self, revision: i64, is_leader: bool) -> Option<i64> {
        if Instant::now() < self.next_tick {
            return None;
        }
        self.next_tick = Instant::now() + self.schedule.interval();
        self.schedule.tick(revision, is_leader)
    }
}

impl Duty for Compaction {
    fn visits_max(&self) -> usize {
        COMPACTIONS_MAX
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        let mut plans = self.plans.lock();
        let (known, retention) = (plans.remove(&group), self.retention(group)?);
        let plan = match known.filter(|known| known.retention == retention) {
            Some(known) => known,
            None => Plan::new(retention, self.local.group(group)?.reader.revision()),
        };
        Some(plans.entry(group).or_insert(plan).next_tick)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            self.tick(group).await;
            self.changed(group)
        })
    }
}

impl Compaction {
    pub(super) fn new(local: Local, is_for_default: bool) -> Self {
        Self { local, is_for_default, plans: Mutex::default() }
    }

    /// The history that a store keeps, or `None` if this node does not compact the store.
    fn retention(&self, id: GroupId) -> Option<AutoCompaction> {
        let of_node = self.local.node.config.auto_compaction;
        if self.is_for_default {
            return of_node.filter(|_| id == DEFAULT);
        }
        self.local.active(id)?;
        let own = self.local.catalog.get()?.reader.settings(id).and_then(|own| own.retention);
        match own.map(|kept| (kept.seconds, kept.revisions)) {
            None => of_node,
            Some((0, 0)) => None,
            Some((0, revisions)) => i64::try_from(revisions).ok().map(AutoCompaction::Revisions),
            Some((seconds, _)) => Some(AutoCompaction::Periodic(Duration::from_secs(seconds))),
        }
    }

    async fn tick(&self, id: GroupId) -> Option<()> {
        let (group, retention) = (self.local.group(id)?, self.retention(id)?);
        let (newest, is_leader) = (group.reader.revision(), group.role().serving);
        let revision = self.plans.lock().get_mut(&id)?.tick(newest, is_leader)?;
        let patience = self.local.node.config.request_timeout();
        if id == DEFAULT {
            compact_as_etcd(&group, revision, retention, patience).await?;
        } else {
            let store = &self.local.active(id)?.name;
            if let Err(error) = compact(&group, revision, patience).await {
                tracing::warn!(store, revision, %error, "cannot compact the history yet");
                return None;
            }
            tracing::debug!(store, revision, "compacted the history");
        }
        self.plans.lock().get_mut(&id).map(|plan| plan.schedule.completed(revision))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_jumps_by_a_day_does_not_compact_recent_history() {
        const HOUR: Duration = Duration::from_secs(3600);
        let mut plan = Plan::new(AutoCompaction::Periodic(HOUR), 1);
        advance(24 * HOUR).await;
        for revision in 2..11 {
            assert_eq!([plan.tick(revision, true), plan.tick(revision, true)], [None; 2]);
            advance(HOUR / 10).await;
        }
        assert_eq!(plan.tick(11, true), Some(1));
    }
}
