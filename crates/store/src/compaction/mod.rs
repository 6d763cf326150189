//! Compacts the history of a store automatically, as etcd does with `--auto-compaction-retention`.
//!
//! Each member calculates when a compaction is due, but only the leader compacts. The compaction
//! itself is a command in the log, so all members compact the same revision.

mod schedule;

use std::time::Duration;

use conclave_api::{errors::EtcdError, etcdserverpb::CompactionRequest};
use conclave_config::AutoCompaction;
use conclave_kv::{KvError, command};
use tokio::time::{Instant, timeout};

pub use self::schedule::Schedule;
use conclave_membership::group::{CommandError, Group};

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

/// Compacts with the log lines of etcd. For thousands of named stores, they would flood the log.
pub async fn compact_as_etcd(
    group: &Group,
    revision: i64,
    retention: AutoCompaction,
    patience: Duration,
) -> Option<()> {
    let mode = match retention {
        AutoCompaction::Periodic(_) => "periodic",
        AutoCompaction::Revisions(_) => "revision",
    };
    tracing::info!(revision, ?retention, "starting auto {mode} compaction");
    let began = Instant::now();
    if let Err(error) = compact(group, revision, patience).await {
        let retry_interval = Schedule::new(retention, 0).interval();
        tracing::warn!(
            revision,
            ?retention,
            ?retry_interval,
            %error,
            "failed auto {mode} compaction"
        );
        return None;
    }
    let took = began.elapsed();
    tracing::info!(revision, ?retention, ?took, "completed auto {mode} compaction");
    Some(())
}
