//! Finds out which locks a command needs.
//!
//! Keys and leases share one lock table. A shared lock protects what a command reads or compares,
//! and an exclusive lock protects what it writes. A put that names a lease needs a shared lock for
//! this lease, so that the lease cannot end before the put. A transaction locks the keys of both
//! branches and of nested transactions, because the branch is chosen only after the locks are
//! taken.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};
use conclave_api::{
    conclave::kv::v1::command::Operation,
    etcdserverpb::{PutRequest, TxnRequest, request_op::Request},
};
use conclave_consensus::mutant;
use conclave_twopc::{Lock, LockTable, locks::Span};

use crate::{interval::Interval, leases::Leases};

/// The byte that precedes each key in the lock table. Lease ids get a different prefix byte, so a
/// key is never mistaken for a lease.
const KEYS: u8 = b'k';
const AFTER_KEYS: &[u8] = b"l";
const LEASES: u8 = b't';

/// If the command revokes a lease, returns the keys that it deletes. For all other commands,
/// returns an empty list.
pub(super) fn revoked_keys(operation: &Operation, leases: &Leases) -> Vec<Bytes> {
    match operation {
        Operation::LeaseRevoke(revoke) => keys_of(leases, revoke.id),
        _ => Vec::new(),
    }
}

pub(super) fn keys_of(leases: &Leases, id: i64) -> Vec<Bytes> {
    leases.attached(id).map(Bytes::copy_from_slice).collect()
}

/// The locks of an ordinary command. A command is *ordinary* unless it is a step of a transaction
/// across stores. A command without locks never waits. The argument `revoked_keys` must be the
/// result of the function [`revoked_keys`].
pub(super) fn of_operation(operation: &Operation, revoked_keys: &[Bytes]) -> Vec<Lock> {
    let mut locks = Vec::new();
    match operation {
        Operation::Put(put) => add_put(put, &mut locks),
        Operation::DeleteRange(delete) => add(&delete.key, &delete.range_end, true, &mut locks),
        Operation::Txn(txn) => add_txn(txn, &mut locks),
        // A lease grant must wait for transactions that name the same lease id. In its vote for
        // such a transaction, this store may have reported the error "lease not found". Granting
        // the lease before the decision would make this vote wrong.
        Operation::LeaseGrant(grant) => locks.push(lease(grant.id, true)),
        Operation::LeaseRevoke(revoke) => locks = of_lease_and_keys(revoke.id, revoked_keys),
        Operation::ExpireLeases(expire) if mutant!(ExpiryWaits) => {
            locks.extend(expire.leases.iter().map(|expired| lease(expired.id, true)));
        }
        Operation::Compaction(_)
        | Operation::RegisterNode(_)
        | Operation::UnregisterNode(_)
        | Operation::ExpireLeases(_)
        | Operation::CheckpointLeases(_) => {}
    }
    locks
}

/// Whether the locks of a put are certainly free. Always false for a put with a lease or with a
/// long key.
pub(super) fn is_free_put(put: &PutRequest, table: &LockTable) -> bool {
    let mut buffer = [KEYS; 256];
    let Some(key) = buffer.get_mut(..=put.key.len()) else { return false };
    key[1..].copy_from_slice(&put.key);
    put.lease == 0 && table.is_unused(key)
}

/// Whether this part of a transaction can change keys.
pub(super) fn writes(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(nested)) => writes(nested),
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// The key at which the locked range begins. `None` for the lock of a lease.
pub(super) fn first_key(lock: &Lock) -> Option<Bytes> {
    let (Span::Key(from) | Span::Range(from, _)) = &lock.span;
    (from.first() == Some(&KEYS)).then(|| from.slice(1..))
}

/// The locks that the store needs for its part of a transaction.
pub(super) fn of_txn(txn: &TxnRequest) -> Vec<Lock> {
    let mut locks = Vec::new();
    add_txn(txn, &mut locks);
    locks
}

/// The locks for ending the lease `id`. `keys` are the keys that are attached to this lease.
pub(super) fn of_lease_and_keys(id: i64, keys: &[Bytes]) -> Vec<Lock> {
    let keys = keys.iter().map(|key| Lock::exclusive(prefixed(KEYS, key)));
    std::iter::once(lease(id, true)).chain(keys).collect()
}

/// The lock for reading a range. `None` if the range is empty.
pub(super) fn for_reading(interval: &Interval) -> Option<Lock> {
    Some(Lock { span: span(interval)?, exclusive: false })
}

fn add_txn(txn: &TxnRequest, locks: &mut Vec<Lock>) {
    for compare in &txn.compare {
        add(&compare.key, &compare.range_end, false, locks);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        if mutant!(OneBranchLocked) && txn.failure.contains(op) {
            continue;
        }
        match &op.request {
            Some(Request::RequestTxn(_)) if mutant!(NestedNotLocked) => {}
            Some(Request::RequestRange(range)) => add(&range.key, &range.range_end, false, locks),
            Some(Request::RequestPut(put)) => add_put(put, locks),
            Some(Request::RequestDeleteRange(delete)) => {
                add(&delete.key, &delete.range_end, true, locks);
            }
            Some(Request::RequestTxn(nested)) => add_txn(nested, locks),
            None => {}
        }
    }
}

fn add_put(put: &PutRequest, locks: &mut Vec<Lock>) {
    locks.push(Lock::exclusive(prefixed(KEYS, &put.key)));
    if put.lease != 0 && !mutant!(PutLeavesLeaseFree) {
        locks.push(lease(put.lease, false));
    }
}

fn add(key: &Bytes, range_end: &Bytes, exclusive: bool, locks: &mut Vec<Lock>) {
    let span = span(&Interval::new(key, range_end));
    locks.extend(span.map(|span| Lock { span, exclusive }));
}

fn span(interval: &Interval) -> Option<Span> {
    let (_, end) = interval.bounds()?;
    let from = prefixed(KEYS, interval.first());
    Some(match end {
        Bound::Included(_) => Span::Key(from),
        Bound::Excluded(end) => Span::Range(from, Some(prefixed(KEYS, end))),
        Bound::Unbounded => Span::Range(from, Some(Bytes::from_static(AFTER_KEYS))),
    })
}

fn lease(id: i64, exclusive: bool) -> Lock {
    Lock { span: Span::Key(prefixed(LEASES, &id.to_be_bytes())), exclusive }
}

fn prefixed(kind: u8, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + rest.len());
    out.put_u8(kind);
    out.put_slice(rest);
    out.freeze()
}
