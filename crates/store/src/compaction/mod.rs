//! Compacts the history of a store automatically, as etcd does with `--auto-compaction-retention`.
//!
//! Each member calculates when a compaction is due, but only the leader compacts. The compaction
//! itself is a command in the log, so all members compact the same revision.

mod schedule;

use std::time::Duration;

use conclave_api::{errors::EtcdError, etcdserverpb::CompactionRequest};
use conclave_kv::{KvError, command};
use tokio::time::{Instant, sleep, timeout};

pub use self::schedule::Schedule;
use conclave_config::AutoCompaction;
use conclave_membership::group::{CommandError, Group};

/// Compacts the history of a group whenever a compaction is due. Runs until the task is aborted. If
/// a compaction takes longer than `patience`, it counts as failed, and the leader repeats it. This
/// function logs the same messages as etcd.
pub(crate) async fn compact_regularly(group: Group, retention: AutoCompaction, patience: Duration) {
    let mode = match retention {
        AutoCompaction::Periodic(_) => "periodic",
        AutoCompaction::Revisions(_) => "revision",
    };
    let mut schedule = Schedule::new(retention, group.reader.revision());
    loop {
        let state = || (group.reader.revision(), group.role().serving);
        let revision = wait_until_due(&mut schedule, state).await;
        tracing::info!(revision, ?retention, "starting auto {mode} compaction");
        let since = Instant::now();
        match compact(&group, revision, patience).await {
            Ok(()) => {
                schedule.completed(revision);
                let took = since.elapsed();
                tracing::info!(revision, ?retention, ?took, "completed auto {mode} compaction");
            }
            Err(error) => {
                let retry_interval = schedule.interval();
                tracing::warn!(
                    revision,
                    ?retention,
                    ?retry_interval,
                    %error,
                    "failed auto {mode} compaction"
                );
            }
        }
    }
}

/// Waits until a compaction is due, and returns its revision. `state` returns the store's revision,
/// and whether this member leads.
async fn wait_until_due(schedule: &mut Schedule, state: impl Fn() -> (i64, bool)) -> i64 {
    loop {
        sleep(schedule.interval()).await;
        let (revision, is_leader) = state();
        if let Some(due) = schedule.tick(revision, is_leader) {
            return due;
        }
    }
}

/// Compacts the history of a group up to a revision. Fails if there is no answer within the time
/// `patience`. Even then, the compaction may still take effect.
pub async fn compact(group: &Group, revision: i64, patience: Duration) -> Result<(), CommandError> {
    let request = CompactionRequest { revision, physical: false };
    let mut command = command::compaction(&request);
    if group.reader.requires_authentication() {
        command = command::called_by(&command, &conclave_auth::member());
    }
    match timeout(patience, group.execute(command)).await.map_err(|_| CommandError::Late)? {
        // `Compacted` means that another leader or a client has already compacted this revision.
        Err(CommandError::Refused(KvError::Etcd(EtcdError::Compacted))) => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_jumps_by_a_day_does_not_compact_recent_history() {
        let started = Instant::now();
        let mut schedule = Schedule::new(AutoCompaction::Periodic(HOUR), 1);
        let ticks = Cell::new(0);
        let state = || {
            ticks.set(ticks.get() + 1);
            (1 + ticks.get(), true)
        };
        let mut due = std::pin::pin!(wait_until_due(&mut schedule, state));
        assert!(timeout(HOUR * 27 / 60, due.as_mut()).await.is_err());
        let before = ticks.get();
        tokio::time::advance(24 * HOUR).await;
        assert!(timeout(Duration::from_secs(1), due.as_mut()).await.is_err(), "compacted early");
        assert_eq!(ticks.get(), before + 1, "the jump counts as one interval");
        assert_eq!(due.await, 1);
        assert!(started.elapsed() - 24 * HOUR >= HOUR * 9 / 10);
    }
}
