//! Puts the callers of locks and elections into the queues of `conclave_kv::queue`.
//!
//! Each key in the queue `name/` is `name/LEASE`, with the lease id in hexadecimal. Some client
//! libraries, such as etcd's own, implement the queue themselves. They use the same keys, so they
//! share the queue with the callers of this service.
//!
//! - A caller stops waiting immediately if its key is deleted.
//! - A call always puts its key, even if the lease already has a key in the queue.
//! - A failed or cancelled call deletes its key, unless a later call has put the key again. So a
//!   caller that retries keeps its place.
//! - A [`Resumed`] call only puts a key that exists, so it never creates the key a second time.
//! - A [`Continued`] call keeps its key when this replica stops.
//!
//! In two cases, the key of a failed call stays until its lease ends:
//!
//! - It is unknown whether the put succeeded.
//! - The key existed before the call and is now first in the queue. So it may belong to the lock's
//!   owner.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse,
    range_request::{SortOrder, SortTarget},
    request_op, response_op,
};
use conclave_api::mvccpb::KeyValue;
use conclave_backend::awaited::{Awaited, Waiting};
use conclave_fair::Limit;
use conclave_kv::auth::{Access, Permit};
use conclave_kv::command::{self, Revision};
use conclave_kv::queue::{
    TURN_AGE_MAX, Turn, Waiter, created_at, keys_of, withdrawal, withdrawal_of_waiter,
};
use conclave_kv::validate::{validate_put, validate_txn};
use conclave_kv::{KvError, Reader, Reply};
use conclave_platform::task::spawn_on;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::ServiceContext;
use super::context::{Continued, Origin, Resumed, mismatched, refusal};
use super::uncancellable::Uncancellable;

/// Duration of a session in seconds, as in etcd. A session is a lease that the server creates for a
/// caller that has none.
const SESSION_SECONDS: i64 = 60;

/// Maximum number of keys in a queue that the thread of a connection searches itself.
const SHORT_QUEUE_KEYS: usize = 20_000;

/// Response metadata with the fencing token. The token is the creation revision of the owner's key.
/// Each new owner has a higher token than the owner before it.
const FENCING_TOKEN: &str = "conclave-fencing-token";

/// The error of a [`Resumed`] call without its key. The first attempt's put may still arrive.
pub const NOT_QUEUED: &str = "etcdserver: the wait has lost its replica, and its key is missing";

/// Gives one request access to the queue of a lock or an election. Each access uses the permissions
/// of the request's sender. As in etcd, the sender must be allowed to read the whole queue, and to
/// write its own key.
#[derive(Clone)]
pub(super) struct Queue {
    context: Arc<ServiceContext>,
    origin: Origin,
    /// The name of the lock or election, followed by a slash.
    folder: Bytes,
    has_key: bool,
    is_continued: bool,
}

/// A place in a queue. The place is a key that belongs to the caller's lease.
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    pub(super) created: i64,
    pub(super) lease: i64,
    /// Deletes the key when this value is dropped.
    rollback: Rollback,
}

/// Pause before a rollback is repeated.
const ROLLBACK_PAUSE: Duration = Duration::from_millis(100);

/// The changes that a call must undo if it fails.
struct Rollback {
    context: Arc<ServiceContext>,
    /// The transaction that deletes the key.
    withdrawal: Option<TxnRequest>,
    /// The id of the lease that the server created for this call.
    session: Option<i64>,
}

impl Drop for Rollback {
    fn drop(&mut self) {
        let (withdrawal, session) = (self.withdrawal.take(), self.session.take());
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let command = match (session, withdrawal) {
            (Some(id), _) => command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id }),
            (None, Some(withdrawal)) => command::txn(Revision::Next, &withdrawal),
            (None, None) => return,
        };
        let context = self.context.clone();
        spawn_on(&runtime, async move {
            let _turn = context.rollbacks.acquire().await;
            // The command uses the permissions of this member, because the sender may have lost its
            // own permissions in the meantime.
            while let Err(error) = Box::pin(context.apply(&Origin::MEMBER, command.clone())).await {
                let is_temporary = match EtcdError::from_text(error.message()) {
                    Some(EtcdError::Stopped) => false,
                    Some(EtcdError::TooManyRequests) => true,
                    _ => error.code() == Code::Unavailable,
                };
                if !is_temporary {
                    // The key stays until its lease ends.
                    tracing::debug!(%error, "cannot delete the key of a cancelled wait");
                    return;
                }
                // The key would block the lock long after an overload or the loss of the quorum.
                // A late withdrawal is safe, because it compares the key's revision.
                tokio::select! {
                    () = tokio::time::sleep(ROLLBACK_PAUSE) => {}
                    () = context.stopped() => return,
                }
            }
        });
    }
}

impl Rollback {
    /// Keeps the changes of the call instead of undoing them, because the call has succeeded.
    fn keep(&mut self) {
        (self.withdrawal, self.session) = (None, None);
    }
}

impl ServiceContext {
    /// Checks and replicates a transaction that the server creates.
    pub(super) async fn transact(
        &self,
        origin: &Origin,
        request: &TxnRequest,
    ) -> Result<TxnResponse, Status> {
        validate_txn(request, &self.limits).map_err(|error| with_unknown_code(refusal(error)))?;
        let command = command::txn(Revision::Next, request);
        match self.apply(origin, command).await.map_err(with_unknown_code)? {
            Reply::Txn(mut response) => {
                self.fill(response.header.get_or_insert_default());
                Ok(response)
            }
            _ => Err(mismatched(origin.id)),
        }
    }

    /// Returns a handle with which the caller can wait for the `awaited` change in this member's
    /// store.
    pub(super) fn begin_waiting(&self, awaited: Awaited) -> Result<Waiting, Status> {
        let waiting = self.backend.awaited_keys().begin(awaited);
        waiting.ok_or_else(|| self.at_limit(EtcdError::TooManyRequests, Limit::Reads))
    }
}

/// Replaces the codes of some errors with `Unknown`, to match etcd. In etcd, an internal client
/// serves locks and elections. That client keeps the texts of these errors but loses their codes.
pub(super) fn with_unknown_code(refusal: Status) -> Status {
    match refusal.code() {
        Code::InvalidArgument | Code::NotFound => Status::unknown(refusal.message()),
        _ => refusal,
    }
}

pub(super) fn with_fencing_token<T>(answer: T, token: i64) -> tonic::Response<T> {
    let mut response = tonic::Response::new(answer);
    let mut token = MetadataValue::from(token);
    // Mark the token as sensitive to keep it out of HTTP/2's header table (HPACK). Every token is
    // different, so its entry in that table would never be reused.
    token.set_sensitive(true);
    response.metadata_mut().insert(FENCING_TOKEN, token);
    response
}

impl Queue {
    pub(super) fn new<T>(
        context: &Arc<ServiceContext>,
        request: &Request<T>,
        name: &[u8],
    ) -> Result<Self, Status> {
        let Origin { credentials, id } = Origin::of(request)?;
        Ok(Self {
            context: context.clone(),
            origin: Origin { credentials: context.auth.long_lived(&credentials), id },
            folder: [name, b"/"].concat().into(),
            has_key: request.extensions().get().is_some_and(|it: &Resumed| it.has_key),
            is_continued: request.extensions().get::<Continued>().is_some(),
        })
    }

    pub(super) fn folder(&self) -> &Bytes {
        &self.folder
    }

    fn is_short(&self) -> bool {
        let RangeRequest { key, range_end, .. } = &keys_of(&self.folder);
        self.context.backend.reader().has_at_most(key, range_end, SHORT_QUEUE_KEYS)
    }

    fn permit(&self) -> Result<Permit, EtcdError> {
        let RangeRequest { key, range_end, .. } = &keys_of(&self.folder);
        self.context.permit(&self.origin.credentials, Access::Read { key, range_end })
    }

    /// Like [`permit`](Self::permit), but can wait for a read barrier, because this member may not
    /// know a new permission yet. See [`ServiceContext::permit_after_barrier`].
    async fn permit_after_barrier(&self) -> Result<Permit, EtcdError> {
        let RangeRequest { key, range_end, .. } = &keys_of(&self.folder);
        let access = Access::Read { key, range_end };
        self.context.permit_after_barrier(&self.origin.credentials, access).await
    }

    /// The first key of the queue in this member's store, and a header with the store's revision.
    pub(super) async fn first(&self) -> Result<(Option<KeyValue>, ResponseHeader), Status> {
        let oldest = RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            limit: 1,
            ..keys_of(&self.folder)
        };
        let permit = self.permit()?;
        let read = self.context.run_read(self.is_short(), move |reader| reader.range(&oldest));
        let mut response = read.await?;
        self.context.confirm(permit)?;
        let mut header = response.header.unwrap_or_default();
        self.context.fill(&mut header);
        Ok((response.kvs.pop(), header))
    }

    /// Puts a key into the queue, even if the lease already has a key there. If the client cancels
    /// the call, the server undoes the changes of the call.
    ///
    /// A caller without a lease gets a new session: a lease of [`SESSION_SECONDS`]. A retry with
    /// the same request id uses the session of the first request.
    pub(super) async fn enter(&self, lease: i64, value: Bytes) -> Result<QueueEntry, Status> {
        let _ = self.permit_after_barrier().await?;
        let queue = self.clone();
        // `put_entry` completes even if the caller stops waiting. In that case, the returned
        // `QueueEntry` is dropped, and the drop deletes the key.
        Uncancellable::new(async move { queue.put_entry(lease, value).await }).await
    }

    async fn put_entry(&self, lease: i64, value: Bytes) -> Result<QueueEntry, Status> {
        let Self { context, origin, .. } = self;
        let mut rollback = Rollback { context: context.clone(), withdrawal: None, session: None };
        // All attempts with the same request id share one session. If the session already has a key
        // in the queue, keep the key's value: this attempt may arrive late and carry an outdated
        // value.
        let may_be_late = lease == 0 && origin.id.is_some();
        let lease = if lease == 0 {
            let session = LeaseGrantRequest { ttl: SESSION_SECONDS, id: 0 };
            let id = context.grant_lease(origin, session).await?.id;
            // If the request has an id, a retry may already use the session. So a failed call must
            // not revoke the session, and leaves it to expire.
            rollback.session = origin.id.is_none().then_some(id);
            id
        } else {
            lease
        };
        let key: Bytes = [&self.folder[..], hexadecimal(lease).as_bytes()].concat().into();
        let put =
            PutRequest { key: key.clone(), value, lease, prev_kv: true, ..PutRequest::default() };
        validate_put(&put, &context.limits).map_err(|error| with_unknown_code(refusal(error)))?;
        let response = if may_be_late || self.has_key {
            let mut txn = put_once(put);
            if self.has_key {
                txn.success.clear();
            }
            let mut done = context.transact(&origin.without_id(), &txn).await?;
            if done.responses.is_empty() {
                return Err(Status::unavailable(NOT_QUEUED));
            }
            done.responses.pop().and_then(|done| match done.response {
                Some(response_op::Response::ResponsePut(response)) => Some(response),
                _ => None,
            })
        } else {
            match context
                .apply(&origin.without_id(), command::put(Revision::Next, &put))
                .await
                .map_err(with_unknown_code)?
            {
                Reply::Put(response) => Some(response),
                _ => None,
            }
        };
        let response = response.ok_or_else(|| refusal(KvError::Malformed))?;
        let modified = response.header.map_or(0, |header| header.revision);
        let (created, withdrawal) = match response.prev_kv {
            None => (modified, withdrawal(key.clone(), modified)),
            Some(found) => {
                let created = found.create_revision;
                (created, withdrawal_of_waiter(&self.folder, key.clone(), created, modified))
            }
        };
        rollback.withdrawal = Some(withdrawal);
        Ok(QueueEntry { key, created, lease, rollback })
    }

    /// Waits until the caller's key is the first in its queue.
    ///
    /// # Errors
    /// Fails with the message in `lost` if the key was deleted, with `Stopped` if the node stops,
    /// or with an error of the store.
    pub(super) async fn wait(
        &self,
        place: &mut QueueEntry,
        lost: &'static str,
    ) -> Result<ResponseHeader, Status> {
        let reader = self.context.backend.reader();
        let mut waiter = Waiter::new(self.folder.clone(), place.key.clone(), place.created);
        // Holds three things: a watcher for the caller's key, a watcher for the previous key in the
        // queue, and that previous key.
        let mut waiting: Option<(Waiting, Waiting, Bytes)> = None;
        let owned = loop {
            let look = move |reader: &Reader| Ok((waiter.look(reader)?, waiter));
            let turn;
            (turn, waiter) = self.context.run_read(self.is_short(), look).await?;
            match turn {
                Turn::Owns(revision) => break Some(revision),
                Turn::Lost => break None,
                Turn::Confirm => {
                    // Wait for a read barrier, because this member may not have applied recent
                    // changes yet, such as the end of the lease.
                    self.context.read_barrier_within(TURN_AGE_MAX).await?;
                    break waiter.confirmed(reader).map_err(refusal)?;
                }
                Turn::Waits(before) => match &mut waiting {
                    Some((own, left, of)) if *of == before => tokio::select! {
                        () = left.changed() => {}
                        () = own.changed() => {}
                        () = self.context.stopped() => {
                            if self.is_continued {
                                place.rollback.keep();
                            }
                            return Err(EtcdError::Stopped.into());
                        }
                    },
                    // Start watching both keys, and then check the queue again. The previous key in
                    // the queue may have been deleted before the watch began.
                    _ => {
                        let own = self.context.begin_waiting(Awaited::Key((*place.key).into()))?;
                        let left = self.context.begin_waiting(Awaited::Key((*before).into()))?;
                        waiting = Some((own, left, before));
                    }
                },
            }
        };
        let revision = owned.ok_or_else(|| Status::unknown(lost))?;
        // Check the permissions again, because the sender may have lost them while it waited.
        let _ = self.permit()?;
        let mut header = ResponseHeader { revision, ..ResponseHeader::default() };
        self.context.fill(&mut header);
        Ok(header)
    }
}

impl QueueEntry {
    /// Keeps the key in the queue after the call has succeeded. The key is deleted when its lease
    /// ends.
    pub(super) fn keep(mut self) {
        self.rollback.keep();
    }
}

/// Creates a transaction that puts a key. If the key already exists, its value stays unchanged,
/// because an elected leader may have published a newer value in the meantime.
fn put_once(put: PutRequest) -> TxnRequest {
    let again = PutRequest { value: Bytes::new(), ignore_value: true, ..put.clone() };
    let compare = vec![created_at(put.key.clone(), 0)];
    let [success, failure] = [put, again]
        .map(|put| vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }]);
    TxnRequest { compare, success, failure }
}

/// Formats a lease id in the same way as Go.
fn hexadecimal(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ids_are_formatted_as_in_go() {
        assert_eq!(
            [1, 0x7fff_ffff_0000_00ab, -255, i64::MIN].map(hexadecimal),
            ["1", "7fffffff000000ab", "-ff", "-8000000000000000"]
        );
    }
}
