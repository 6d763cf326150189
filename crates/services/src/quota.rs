//! Checks the quota where a write enters, so that the end of the alarm `NOSPACE` lifts no limit.
//!
//! The leader [raises the alarm](conclave_kv::QuotaKeeper), but only after it has measured the
//! store. A client can end the alarm, and the [compactor](crate::compactor) pauses it. So each
//! member compares the size of its own replica with the quota before it proposes new data.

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
    /// Refuses a command for which the store has no room. Each write of a client passes this check.
    ///
    /// If such a command repeats a request that the store has already applied, the result is the
    /// first reply. The caller then must not propose the command. Only a request with an id can be
    /// repeated.
    pub(crate) async fn check_quota(
        &self,
        origin: &Origin,
        command: &Bytes,
    ) -> Result<Option<Reply>, Status> {
        // Few commands meet a full store, so the futures of the others should not contain these.
        if !self.exceeds_quota() || Box::pin(self.finds_room(command)).await? {
            return Ok(None);
        }
        let reply = Box::pin(self.first_reply(origin)).await?;
        reply.map(Some).ok_or_else(|| self.write_refusal(EtcdError::NoSpace.into()))
    }

    /// Whether this replica is too large for new data.
    pub(crate) fn exceeds_quota(&self) -> bool {
        self.backend.reader().exceeds(self.quota_bytes()) && !self.may_be_exempt()
    }

    fn quota_bytes(&self) -> u64 {
        self.backend.quota_bytes().or(self.quota.bytes()).unwrap_or(u64::MAX)
    }

    /// An old `default` can be exempt from the default quota. Only its leader knows that.
    fn may_be_exempt(&self) -> bool {
        self.quota == Quota::Default
            && self.backend.store_id() == conclave_catalog::DEFAULT.0
            && !self.backend.reader().quota_in_force()
    }

    /// Waits until the store has room for a command. Returns false if the store has the alarm, or
    /// takes too long.
    ///
    /// Users of etcd compact, defragment, end the alarm, and write at once. Here, the space is not
    /// free yet at that time, because the replica frees it in the background.
    async fn finds_room(&self, command: &Bytes) -> Result<bool, Status> {
        let reader = self.backend.reader();
        let lacks_room = || self.exceeds_quota() && reader.needs_room(command, self.quota_bytes());
        self.load().await?;
        if lacks_room() {
            // This member may not know yet that the leader has ended the alarm.
            self.read_barrier().await?;
        }
        let deadline = Instant::now() + ROOM_WAIT_MAX;
        let mut has_merged = false;
        while lacks_room() {
            let usage = reader.usage();
            if usage.is_full {
                return Ok(false);
            }
            // The leader has raised no alarm, so this replica may be larger only by replaced data.
            if !has_merged && !usage.is_removing && !usage.is_merging {
                reader.reclaim();
            }
            has_merged |= !usage.is_removing;
            if self.pause(deadline).await.is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The reply to a request that the store has already applied. `None` for a new request.
    async fn first_reply(&self, origin: &Origin) -> Result<Option<Reply>, Status> {
        let Some(id) = origin.id else { return Ok(None) };
        // Only the state machine knows the outcomes of requests. A put at a past revision asks for
        // the outcome with this id. The put has no effect, and its own failure is not kept.
        let put = PutRequest { key: Bytes::from_static(&[0]), ..PutRequest::default() };
        let question = command::identified(&command::put(Revision::At(1), &put), id);
        let caller = self.auth.caller(&origin.credentials)?;
        match self.apply_as(caller.as_ref(), &question).await? {
            Err(KvError::RevisionPassed | KvError::Etcd(EtcdError::PermissionDenied)) => Ok(None),
            outcome => outcome.map(Some).map_err(|error| self.write_refusal(error)),
        }
    }
}
