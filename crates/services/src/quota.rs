//! Checks the quota where a write enters, so that the end of the alarm `NOSPACE` lifts no limit.
//!
//! The leader [raises the alarm](conclave_kv::QuotaKeeper), but a client can end it, and the
//! [compactor](crate::compactor) pauses it. So after an alarm, each member compares the size of its
//! own replica with the quota before it proposes new data. It stops when the store fits again.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::PutRequest};
use conclave_config::Quota;
use conclave_kv::command::{self, Revision};
use conclave_kv::{KvError, Reply};
use tokio::time::Instant;
use tonic::Status;

use super::ServiceContext;
use super::context::Origin;

/// Maximum time that a write waits for free space. `etcdctl` waits 5 s for its answer.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(3);

impl ServiceContext {
    /// Whether the store was full, and this replica still exceeds the quota. For other stores, this
    /// costs one atomic load.
    pub(crate) fn exceeds_quota(&self) -> bool {
        let reader = self.backend.reader();
        reader.is_still_full(|| {
            let quota = self.backend.quota_bytes().map_or(self.quota, Quota::Bytes);
            // An old `default` can be exempt from the default quota. Only its leader knows that.
            let may_be_exempt = quota == Quota::Default
                && self.backend.store_id() == conclave_catalog::DEFAULT.0
                && !reader.quota_in_force();
            if may_be_exempt { u64::MAX } else { quota.bytes().unwrap_or(u64::MAX) }
        })
    }

    /// Waits until the store fits its quota. Returns false if it has the alarm, or takes too long.
    ///
    /// Users of etcd compact, defragment, end the alarm, and write at once. Here, the space is not
    /// free yet at that time, because the replica frees it in the background.
    pub(crate) async fn finds_room(&self) -> Result<bool, EtcdError> {
        // This member may not know yet that the leader has ended the alarm.
        self.read_barrier().await?;
        let reader = self.backend.reader();
        let deadline = Instant::now() + ROOM_WAIT_MAX;
        while self.exceeds_quota() {
            let usage = reader.usage();
            if usage.is_full {
                return Ok(false);
            }
            if self.pause(deadline).await.is_err() {
                // The leader raises no alarm, so this replica may be larger only by removed data.
                if !usage.is_removing && !usage.is_merging {
                    reader.reclaim();
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Refuses a write, unless it repeats a request that the store has already applied.
    pub(crate) async fn refuse_at_quota(&self, origin: &Origin) -> Result<Reply, Status> {
        if let Some(id) = origin.id {
            // Only the state machine knows the outcomes of requests. A put at a past revision asks
            // for the outcome with this id. The put has no effect, and its own failure is not kept.
            let put = PutRequest { key: Bytes::from_static(&[0]), ..PutRequest::default() };
            let question = command::identified(&command::put(Revision::At(1), &put), id);
            let caller = self.auth.caller(&origin.credentials)?;
            match self.apply_as(caller.as_ref(), &question).await? {
                Err(KvError::RevisionPassed | KvError::Etcd(EtcdError::PermissionDenied)) => {}
                outcome => return outcome.map_err(|error| self.write_refusal(error)),
            }
        }
        Err(self.write_refusal(EtcdError::NoSpace.into()))
    }
}
