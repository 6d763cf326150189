//! Builds locks and elections on queues of keys.
//!
//! Each lock or election has a name and a *folder*, which is the set of keys with a common prefix.
//! Each client that wants to hold the lock or win the election puts a key into the folder. The key
//! is attached to the client's lease. These keys form a queue in the order of their creation
//! revisions. The client with the oldest key is the *owner*: it holds the lock or has won the
//! election. The creation revision of this key is the *fencing token*.
//!
//! # Invariants
//!
//! 1. Waiters become owners in the order in which their keys were created. No new key can come
//!    before an existing one.
//! 2. A waiter watches only two keys: its own key, and the key before it in the queue. So each
//!    deletion wakes only one waiter.
//! 3. A waiter becomes the owner only if its key still exists with the same creation revision, and
//!    no key is before it. If the waiter had to wait, the replica's state must be at most
//!    [`TURN_AGE_MAX`] old for this check. An older state may still contain the waiter's key
//!    although its lease ended long ago.
//!
//! # How to drive a waiter
//!
//! Apply the command that puts the waiter's key. If the key already exists, it keeps its place in
//! the queue. Then call [`look`](Waiter::look) on the store of the same replica. If `look` returns
//! a key to wait for, call `look` again when this key or the waiter's own key has changed.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use conclave_consensus::mutant;

use crate::{command::KvError, interval::Interval, reader::Reader, state::Seen};

/// A comparison that holds if `key` was created at the revision `created`. With 0, it holds if the
/// key does not exist.
///
/// Use it for fencing: pass the owner's key and fencing token. The transaction then takes effect
/// only while the owner still holds the lock or still leads.
#[must_use]
pub fn created_at(key: Bytes, created: i64) -> Compare {
    if mutant!(LockWithoutFencing) && created > 0 {
        // This comparison always holds, because no key is created at revision -1.
        return Compare { result: CompareResult::NotEqual.into(), ..created_at(key, -1) };
    }
    Compare {
        target: CompareTarget::Create.into(),
        key,
        target_union: Some(TargetUnion::CreateRevision(created)),
        ..Compare::default()
    }
}

/// Builds a transaction that deletes a key if its creation revision is still `created`.
#[must_use]
pub fn deletion(key: Bytes, created: i64) -> TxnRequest {
    deletion_if(created_at(key.clone(), created), key)
}

/// Builds a transaction that deletes a key if its last put was at the revision `modified`.
#[must_use]
pub fn withdrawal(key: Bytes, modified: i64) -> TxnRequest {
    deletion_if(modified_at(key.clone(), modified), key)
}

/// Like [`withdrawal`], but keeps the key if it is the first in the queue, so that the owner does
/// not lose its lock. `created` is the key's creation revision.
#[must_use]
pub fn withdrawal_of_waiter(folder: &Bytes, key: Bytes, created: i64, modified: i64) -> TxnRequest {
    let RangeRequest { key: first, range_end, .. } = keys_of(folder);
    let none_before = Compare {
        result: CompareResult::Greater.into(),
        range_end,
        ..created_at(first, created - 1)
    };
    let TxnRequest { success: delete, .. } = deletion(key.clone(), created);
    let unless_first =
        TxnRequest { compare: vec![none_before], success: Vec::new(), failure: delete };
    TxnRequest {
        compare: vec![modified_at(key, modified)],
        success: vec![RequestOp { request: Some(Request::RequestTxn(unless_first)) }],
        failure: Vec::new(),
    }
}

fn modified_at(key: Bytes, modified: i64) -> Compare {
    Compare {
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(modified)),
        ..Compare::default()
    }
}

fn deletion_if(condition: Compare, key: Bytes) -> TxnRequest {
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    TxnRequest {
        compare: vec![condition],
        success: vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }],
        failure: Vec::new(),
    }
}

/// A range request for all keys with the prefix `folder`. The last byte of the prefix must not be
/// 255.
#[must_use]
pub fn keys_of(folder: &Bytes) -> RangeRequest {
    let mut range_end = folder.to_vec();
    if let Some(last) = range_end.last_mut() {
        *last = last.saturating_add(1);
    }
    RangeRequest { key: folder.clone(), range_end: range_end.into(), ..RangeRequest::default() }
}

/// Maximum age of a replica's state when the replica reports a waiter as the owner. The owner holds
/// the lock or has won the election. The limit applies only if the waiter had to wait for its turn.
///
/// A disconnected or paused replica may not know that the waiter's lease has ended. The limit stops
/// such a replica from reporting the waiter as the owner. An age below the limit is acceptable,
/// because a network delay can make any answer just as old.
pub const TURN_AGE_MAX: Duration = Duration::from_millis(100);

/// Maximum number of keys that a waiter searches without releasing the lock of the state.
const LOCKED_KEYS_MAX: usize = 1 << 15;

/// The state of a waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    /// At this revision, the waiter held the lock or had won the election.
    Owns(i64),
    /// The waiter must wait until this key is deleted. The key is before the waiter's own key in
    /// the queue.
    Waits(Bytes),
    /// The waiter's key is the first in the queue, as far as this replica knows. Make sure that the
    /// replica's state is at most [`TURN_AGE_MAX`] old, or wait for a read barrier that starts now.
    /// Then call [`Waiter::confirmed`].
    Confirm,
    /// The waiter's key no longer exists.
    Lost,
}

/// A client that waits until its key is the first in the queue.
#[derive(Clone, Debug)]
pub struct Waiter {
    folder: Bytes,
    key: Bytes,
    created: i64,
    /// The waiter's predecessor in the queue, as found by the last search: its key and creation
    /// revision.
    before: Option<(Bytes, i64)>,
}

impl Waiter {
    /// Creates a waiter for a key in a queue. `folder` is the prefix of all keys in the queue, and
    /// `created` is the key's creation revision.
    #[must_use]
    pub fn new(folder: Bytes, key: Bytes, created: i64) -> Self {
        Self { folder, key, created, before: None }
    }

    /// The waiter's current state in a replica's store.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn look(&mut self, reader: &Reader) -> Result<Turn, KvError> {
        if let Some((before, created)) = &self.before
            && found(reader, before, *created)?.is_some()
        {
            let before = before.clone();
            return Ok(if self.own(reader)?.is_some() { Turn::Waits(before) } else { Turn::Lost });
        }
        // Find the newest key that was created before the waiter's key. If there is no such key,
        // the waiter is the first in the queue, because no new key can come before the waiter's
        // key.
        let (before, revision) = self.predecessor(reader)?;
        // Check the waiter's own key last: if it exists now, it also existed while the queue was
        // searched.
        if self.own(reader)?.is_none() {
            return Ok(Turn::Lost);
        }
        Ok(match before {
            Some((key, created)) => {
                self.before = Some((key.clone(), created));
                Turn::Waits(key)
            }
            None if self.before.is_some() => Turn::Confirm,
            None => Turn::Owns(revision),
        })
    }

    /// The previous key in the queue with its creation revision, and the store's revision.
    fn predecessor(&self, reader: &Reader) -> Result<(Option<(Bytes, i64)>, i64), KvError> {
        let queue = keys_of(&self.folder);
        if let Some(found) = self.predecessor_in_memory(reader, &queue) {
            return Ok(found);
        }
        let mut response = reader.range(&RangeRequest {
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            limit: 1,
            keys_only: true,
            // Keys are created at revision 2 or later, so this bound is at least 1. The value 0
            // would mean that there is no bound.
            max_create_revision: self.created - 1,
            ..queue
        })?;
        let before = response.kvs.pop().map(|kv| (kv.key, kv.create_revision));
        Ok((before, response.header.map_or(0, |header| header.revision)))
    }

    /// A range request copies and sorts all keys, which takes many times as long. Returns `None` if
    /// the queue is very long, or if the answer needs the engine.
    fn predecessor_in_memory(
        &self,
        reader: &Reader,
        queue: &RangeRequest,
    ) -> Option<(Option<(Bytes, i64)>, i64)> {
        let interval = Interval::new(&queue.key, &queue.range_end);
        let state = reader.is_loaded().then(|| reader.shared.state.read())?;
        let (mut before, mut created) = (None, 0);
        for (at, (key, newest)) in state.range(&interval).enumerate() {
            match state.see(key, newest, state.readable) {
                _ if at == LOCKED_KEYS_MAX => return None,
                Seen::InEngine => return None,
                Seen::Generation(numbers, _)
                    if (created + 1..self.created).contains(&numbers.created) =>
                {
                    (before, created) = (Some(key), numbers.created);
                }
                Seen::Generation(..) | Seen::Absent => {}
            }
        }
        Some((before.map(|key| (Bytes::copy_from_slice(key), created)), state.readable))
    }

    /// Completes [`Turn::Confirm`]. Returns a revision at which the waiter held the lock or had
    /// won the election, or `None` if the waiter's key no longer exists. The replica's state must
    /// be as recent as [`Turn::Confirm`] requires.
    ///
    /// # Errors
    /// Errors of the state engine.
    pub fn confirmed(&self, reader: &Reader) -> Result<Option<i64>, KvError> {
        self.own(reader)
    }

    fn own(&self, reader: &Reader) -> Result<Option<i64>, KvError> {
        if mutant!(LockAfterLeaseExpired) {
            return Ok(Some(reader.revision()));
        }
        found(reader, &self.key, self.created)
    }
}

/// If `key` exists and was created at the revision `created`, returns the store's current revision.
fn found(reader: &Reader, key: &Bytes, created: i64) -> Result<Option<i64>, KvError> {
    let get = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
    let response = reader.range(&get)?;
    let is_there = response.kvs.first().is_some_and(|kv| kv.create_revision == created);
    Ok(is_there.then(|| response.header.map_or(0, |header| header.revision)))
}
