//! Estimates what a command adds to the memory of a store. An estimate never affects the result of
//! a command.
//!
//! Most commands add about their own size. But a put with `ignore_value` copies a stored value, and
//! the deletion of a range records a change for each key.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::command::{FeatureOperation, Operation},
    etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
};

use crate::{
    Reader,
    across::part_of,
    auth::Change,
    command::{self, AnyOperation},
    interval::Interval,
    layout::INDEXED_BYTES_MAX,
    pages::{Query, View},
    state::{Seen, Shared},
};

/// Estimated memory of a recorded deletion, without its key.
const DELETION_BYTES: usize = 128;
/// A hash of bcrypt has 60 bytes. A password whose hash has at most this size takes no new room.
const HASH_BYTES_MAX: usize = 128;
/// The outcomes of requests count as growth only above this size.
const OUTCOMES_BYTES_MIN: usize = 1 << 20;

#[derive(Clone, Copy)]
enum Write<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
}

/// Whether any write of any branch meets a condition.
fn any_write(operation: &AnyOperation, holds: &mut dyn FnMut(Write<'_>) -> bool) -> bool {
    fn in_txn(txn: &TxnRequest, holds: &mut dyn FnMut(Write<'_>) -> bool) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Request::RequestPut(put)) => holds(Write::Put(put)),
            Some(Request::RequestDeleteRange(delete)) => holds(Write::Delete(delete)),
            Some(Request::RequestTxn(nested)) => in_txn(nested, holds),
            Some(Request::RequestRange(_)) | None => false,
        })
    }
    match operation {
        AnyOperation::Basic(Operation::Put(put)) => holds(Write::Put(put)),
        AnyOperation::Basic(Operation::DeleteRange(delete)) => holds(Write::Delete(delete)),
        AnyOperation::Basic(Operation::Txn(txn)) => in_txn(txn, holds),
        _ => false,
    }
}

/// Whether an operation can add much more than its own size. The check needs no state.
pub(crate) fn may_be_large(operation: &AnyOperation) -> bool {
    any_write(operation, &mut |write| match write {
        Write::Put(put) => put.ignore_value,
        Write::Delete(delete) => !delete.range_end.is_empty(),
    })
}

impl Shared {
    /// Whether the copies and the deletions of an operation take more than `bytes_max`. Can read
    /// from the engine.
    pub(crate) fn is_large(&self, operation: &AnyOperation, bytes_max: usize) -> bool {
        let mut bytes = 0;
        let mut exceeds = |more: usize| {
            bytes += more;
            bytes > bytes_max
        };
        any_write(operation, &mut |write| match write {
            Write::Put(put) => put.ignore_value && exceeds(self.value_bytes(&put.key, None)),
            Write::Delete(DeleteRangeRequest { key, range_end, .. }) => {
                let (state, interval) = (self.state.read(), Interval::new(key, range_end));
                state.range(&interval).any(|(key, _)| exceeds(DELETION_BYTES + key.len()))
            }
        })
    }

    /// The size of a key's value. Only the engine knows the size of a large value that is not in
    /// memory. With a `guess`, the call does not read the engine.
    fn value_bytes(&self, key: &Bytes, guess: Option<usize>) -> usize {
        let state = self.state.read();
        let Some(newest) = state.newest(key) else { return 0 };
        match state.see(key, newest, i64::MAX) {
            Seen::Generation(_, Some(value)) => value.len(),
            _ if !newest.is_only_in_generation() => INDEXED_BYTES_MAX,
            _ => guess.unwrap_or_else(|| {
                let view = View { revision: state.readable, incarnation: state.incarnation };
                drop(state);
                // The command itself reports an error of the engine.
                let found = self.get(key, &Query { values: true, ..Query::keys(view) });
                found.ok().flatten().map_or(0, |kv| kv.value.len())
            }),
        }
    }
}

/// A decoded command, for the checks before its proposal.
#[doc(hidden)]
#[derive(Debug)]
pub struct Effect {
    pub(crate) operation: AnyOperation,
    pub has_id: bool,
    /// Whether the command is a part of a transaction across stores.
    pub is_part: bool,
}

impl Effect {
    /// `None` if the command adds nothing: it is malformed, or it only ends a transaction.
    #[must_use]
    pub fn of(command: Bytes) -> Option<Self> {
        let command = command::decode(command).ok()?;
        let (has_id, is_part) = (command.id.is_some(), command.is_transaction_step());
        let operation = match command.operation {
            AnyOperation::Feature(FeatureOperation::TransactionStep(step)) => {
                AnyOperation::Basic(Operation::Txn(part_of(*step).ok()?))
            }
            operation => operation,
        };
        Some(Self { operation, has_id, is_part })
    }

    /// The number of stored values that the command copies.
    #[must_use]
    pub fn copies(&self) -> usize {
        let mut count = 0;
        any_write(&self.operation, &mut |write| {
            count += usize::from(matches!(write, Write::Put(put) if put.ignore_value));
            false
        });
        count
    }

    /// The size of the copied values, or any size above `bytes_max`. With a `guess` for the size of
    /// a large value, the call does not read the engine.
    #[must_use]
    pub fn copied_bytes(&self, reader: &Reader, guess: Option<usize>, bytes_max: usize) -> usize {
        let mut bytes = 0;
        any_write(&self.operation, &mut |write| {
            if let Write::Put(PutRequest { key, ignore_value: true, .. }) = write {
                bytes += reader.shared.value_bytes(key, guess);
            }
            bytes > bytes_max
        });
        bytes
    }

    /// The commands that hold the locks of transactions across stores, or wait for them. One later
    /// entry can run all of them.
    #[must_use]
    pub fn postponed(reader: &Reader) -> Vec<Bytes> {
        reader
            .shared
            .state
            .peek()
            .across
            .as_ref()
            .map(|across| across.commands())
            .unwrap_or_default()
    }

    /// Whether the command certainly deletes a key, a lease or a part of the history.
    pub(crate) fn frees(&self, shared: &Shared) -> bool {
        match &self.operation {
            AnyOperation::Basic(Operation::DeleteRange(DeleteRangeRequest {
                key,
                range_end,
                ..
            })) => shared.state.read().range(&Interval::new(key, range_end)).next().is_some(),
            AnyOperation::Basic(Operation::LeaseRevoke(lease)) => {
                shared.state.read().leases.contains(lease.id)
            }
            AnyOperation::Basic(Operation::Compaction(compaction)) => {
                let state = shared.state.peek();
                state.compacted < compaction.revision && compaction.revision <= state.readable
            }
            _ => false,
        }
    }

    /// Whether the command can add state that stays in memory after the next checkpoint.
    #[must_use]
    pub fn grows(&self, reader: &Reader) -> bool {
        let shared = &reader.shared;
        // The store remembers each client that sends ids. That counts only if these clients are
        // what fills the memory, and it never prevents a deletion.
        let outcomes_bytes = shared.outcomes_bytes.load(Ordering::Relaxed);
        if self.has_id
            && outcomes_bytes > shared.state.peek().index_bytes().max(OUTCOMES_BYTES_MIN)
            && !self.frees(shared)
        {
            return true;
        }
        match &self.operation {
            AnyOperation::Basic(Operation::LeaseGrant(_)) => true,
            AnyOperation::Feature(FeatureOperation::ChangeAuth(request)) => match &request.change {
                Some(Change::ChangePassword(new)) => new.password_hash.len() > HASH_BYTES_MAX,
                Some(
                    Change::AddUser(_)
                    | Change::AddRole(_)
                    | Change::GrantRole(_)
                    | Change::GrantPermission(_),
                ) => true,
                _ => false,
            },
            operation => any_write(operation, &mut |write| {
                let Write::Put(put) = write else { return false };
                // A lease keeps a copy of each of its keys.
                let found = shared.state.read().newest(&put.key).map(|newest| newest.numbers);
                found.is_none_or(|key| key.is_deletion() || key.lease == 0 && put.lease != 0)
            }),
        }
    }
}
