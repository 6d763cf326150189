//! Decides whether a caller is allowed to execute a command. The rules are etcd's.

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::command::{FeatureOperation, Operation},
    errors::EtcdError,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request},
};

use super::{Auth, Caller, Change, Union, Use, identified};
use crate::{command::AnyOperation, interval::Interval, leases::Leases, state::State};

/// Whether an error means that the caller lacks permission. The same request can succeed later, for
/// example after the client has authenticated again.
pub(crate) fn is_refusal(error: EtcdError) -> bool {
    use EtcdError::{AuthOldRevision, PermissionDenied, UserEmpty};
    matches!(error, AuthOldRevision | PermissionDenied | UserEmpty)
}

impl State {
    /// Like [`authorize`](Self::authorize), for a transaction.
    pub(crate) fn authorize_txn(
        &self,
        caller: Option<&Caller>,
        txn: &TxnRequest,
    ) -> Result<(), EtcdError> {
        match self.auth.is_enabled() {
            true => self.auth.keys(caller, &self.leases, |rights| rights.permit_txn(txn)),
            false => Ok(()),
        }
    }

    /// Checks whether the caller of a command has permission, before the command has any effect.
    pub(crate) fn authorize(
        &self,
        caller: Option<&Caller>,
        operation: &AnyOperation,
    ) -> Result<(), EtcdError> {
        let Self { auth, leases, .. } = self;
        if !auth.is_enabled() {
            return Ok(());
        }
        let operation = match operation {
            AnyOperation::Basic(operation) => operation,
            AnyOperation::Feature(operation) => {
                return match operation {
                    // These commands need no permission, because members propose them without a
                    // caller. A `ChangeAlarm` from a client does have a caller, who must be root.
                    FeatureOperation::RaiseFeatureLevel(_) | FeatureOperation::Mark(_) => Ok(()),
                    FeatureOperation::ChangeAlarm(_) if caller.is_none() => Ok(()),
                    // This command issues a token. The command needs no caller, because the
                    // proposer has already checked the user's password.
                    FeatureOperation::ChangeAuth(change)
                        if matches!(change.change, Some(Change::IssueToken(_))) =>
                    {
                        Ok(())
                    }
                    _ => auth.root(caller),
                };
            }
        };
        match operation {
            Operation::Put(put) => auth.keys(caller, leases, |rights| rights.permit_put(put)),
            Operation::DeleteRange(delete) => {
                auth.keys(caller, leases, |rights| rights.permit_delete(delete))
            }
            Operation::Txn(txn) => self.authorize_txn(caller, txn),
            Operation::LeaseGrant(_) => identified(caller).map(drop),
            // Revoking a lease deletes its keys, so the caller must be allowed to write these keys.
            Operation::LeaseRevoke(revoke) => {
                auth.lease_keys(caller, leases, revoke.id, Use::Write)
            }
            Operation::Compaction(_) => auth.root(caller),
            // The members propose these commands themselves, so there is no caller to check.
            Operation::RegisterNode(_)
            | Operation::UnregisterNode(_)
            | Operation::ExpireLeases(_)
            | Operation::CheckpointLeases(_) => Ok(()),
        }
    }
}

impl Auth {
    /// Returns an error if the caller is not root and `allow` returns false for the caller's
    /// permissions.
    fn keys(
        &self,
        caller: Option<&Caller>,
        leases: &Leases,
        allow: impl FnOnce(&Rights<'_>) -> bool,
    ) -> Result<(), EtcdError> {
        let user = self.user_of_keys(caller)?;
        if user.is_root() {
            return Ok(());
        }
        let [readable, writable] = [Use::Read, Use::Write].map(|usage| self.keys_of(user, usage));
        permitted(allow(&Rights { readable, writable, leases }))
    }

    /// Returns an error unless the caller has permission for all keys of a lease.
    ///
    /// The caller's *auth revision* is the version of the users and roles at which the caller was
    /// identified. As in etcd, this method accepts an outdated auth revision if the lease has no
    /// keys or if the caller is root.
    pub(super) fn lease_keys(
        &self,
        caller: Option<&Caller>,
        leases: &Leases,
        lease: i64,
        usage: Use,
    ) -> Result<(), EtcdError> {
        identified(caller)?;
        if leases.weight(lease).0 == 0 || self.root(caller).is_ok() {
            return Ok(());
        }
        let user = self.user_of_keys(caller)?;
        permitted(leases.are_keys_in(lease, &self.keys_of(user, usage)))
    }
}

pub(super) fn permitted(is_permitted: bool) -> Result<(), EtcdError> {
    if is_permitted { Ok(()) } else { Err(EtcdError::PermissionDenied) }
}

/// The permissions of a user without the role `root`.
struct Rights<'a> {
    readable: Union<'a>,
    writable: Union<'a>,
    leases: &'a Leases,
}

impl Rights<'_> {
    fn permit_put(&self, PutRequest { key, lease, prev_kv, .. }: &PutRequest) -> bool {
        let key = Interval::new(key, &Default::default());
        self.writable.contain(&key)
            && (!prev_kv || self.readable.contain(&key))
            // As in etcd, a user can attach a key to a lease only if the user may revoke the lease.
            // Revoking deletes the lease's keys, so the user needs write permission for all these
            // keys.
            && self.leases.are_keys_in(*lease, &self.writable)
    }

    fn permit_delete(
        &self,
        DeleteRangeRequest { key, range_end, prev_kv }: &DeleteRangeRequest,
    ) -> bool {
        let keys = Interval::new(key, range_end);
        self.writable.contain(&keys) && (!prev_kv || self.readable.contain(&keys))
    }

    /// Checks the permissions for both branches, although only one of them runs. If only the
    /// running branch were checked, a permission error would reveal the result of the comparison.
    fn permit_txn(&self, TxnRequest { compare, success, failure }: &TxnRequest) -> bool {
        let is_readable =
            |key: &Bytes, range_end: &Bytes| self.readable.contain(&Interval::new(key, range_end));
        let permit = |op: &RequestOp| match &op.request {
            Some(Request::RequestRange(range)) => is_readable(&range.key, &range.range_end),
            Some(Request::RequestPut(put)) => self.permit_put(put),
            Some(Request::RequestDeleteRange(delete)) => self.permit_delete(delete),
            Some(Request::RequestTxn(nested)) => self.permit_txn(nested),
            None => true,
        };
        compare.iter().all(|compare| is_readable(&compare.key, &compare.range_end))
            && success.iter().chain(failure).all(permit)
    }
}
