//! Lets kube-apiserver compact a store that refuses new data.
//!
//! Every five minutes, the API server overwrites the key `compact_rev_key` in a transaction: its
//! *announcement*. It compacts only if this transaction succeeds. If a full store refused the
//! announcement like other puts, its history would never shrink.
//!
//! So an announcement passes the checks of this member for disk space and memory. But the alarm
//! `NOSPACE` is replicated, and replicas of all versions refuse each put while it is active. The
//! member therefore ends the quota's alarm, proposes the announcement, and raises the alarm again.
//! The [quota](crate::quota) refuses other writes in this moment. The caller must have the role
//! `root`, which could also end the alarm with `etcdctl alarm disarm`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use conclave_backend::Room;
use conclave_kv::{Reply, alarms::Alarm, auth::Access, command};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::ServiceContext;
use super::context::Origin;
use super::uncancellable::Uncancellable;

const KEY: &[u8] = b"compact_rev_key";
/// An announcement has the key three times, and a revision in decimal digits.
const BYTES_MAX: usize = 256;
/// Minimum time between two announcements that pass at one member. An earlier one is refused like
/// any put.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of announcements that have passed at one member and are not compacted yet. A
/// further one is refused like any put, so that a client cannot fill the disk with announcements.
/// The API server needs two.
const UNCOMPACTED_MAX: usize = 32;

/// Whether a transaction is small, and its only write is a put of `compact_rev_key`.
pub(crate) fn is_announcement(txn: &TxnRequest) -> bool {
    let [RequestOp { request: Some(Request::RequestPut(put)) }] = &txn.success[..] else {
        return false;
    };
    let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
    put.key == KEY
        && !put.ignore_value
        && txn.failure.iter().all(reads)
        && txn.encoded_len() <= BYTES_MAX
}

/// The announcements that have passed at this member.
#[derive(Debug, Default)]
pub(crate) struct Announced {
    last: Mutex<Option<Instant>>,
    /// The revisions of those that have written the key.
    revisions: Mutex<Vec<i64>>,
}

impl Announced {
    fn take_turn(&self, compact_revision: i64) -> bool {
        let mut revisions = self.revisions.lock();
        revisions.retain(|revision| *revision >= compact_revision);
        if revisions.len() >= UNCOMPACTED_MAX {
            return false;
        }
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= PAUSE);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

impl ServiceContext {
    /// Like [`apply`](Self::apply), for a transaction that [is an announcement](is_announcement).
    pub(crate) async fn announce(
        self: &Arc<Self>,
        origin: &Origin,
        command: Bytes,
    ) -> Result<Reply, Status> {
        let is_full = self.backend.reader().has_alarms()
            || self.exceeds_quota()
            || self.disk_full(&command).is_some()
            || self.check_memory_for_keys().is_err();
        let passes = is_full
            && self.backend.room() != Room::None
            && self.permit(&origin.credentials, Access::Root).is_ok()
            && self.announced.take_turn(self.backend.reader().compact_revision());
        if !passes {
            return self.apply(origin, command).await;
        }
        let command = match origin.id {
            Some(id) => command::identified(&command, id),
            None => command,
        };
        let (this, origin) = (Arc::clone(self), origin.clone());
        // If the client gives up, the alarm must still return.
        Uncancellable::new(async move { this.apply_between_alarms(&origin, command).await }).await
    }

    async fn apply_between_alarms(&self, origin: &Origin, command: Bytes) -> Result<Reply, Status> {
        // Without the barrier, this member could raise an alarm again that has already ended.
        self.read_barrier().await?;
        let mut alarms = self.backend.reader().alarms();
        alarms.retain(|alarm| alarm.by_quota);
        // If an alarm does not end, the store refuses the command. If an alarm does not return, the
        // leader raises it when it has measured the store again.
        for alarm in &alarms {
            // With `by_quota`, the command would tell the replicas that the store has room again.
            let _ = self.propose(command::end_alarm(&Alarm { by_quota: false, ..*alarm })).await;
        }
        let outcome = self.apply_admitted(origin, command).await;
        if let Ok(Reply::Txn(response)) = &outcome
            && response.succeeded
        {
            self.announced.revisions.lock().extend(response.header.map(|header| header.revision));
        }
        let deadline = Instant::now() + self.request_timeout;
        for alarm in &alarms {
            // The writers that the pause has admitted can overload the store just now.
            while self.propose(command::raise_alarm(alarm)).await.is_err()
                && self.pause(deadline).await.is_ok()
            {}
        }
        outcome
    }
}
