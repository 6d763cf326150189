//! Lets the caller of a read limit the memory of the answer.
//!
//! The store does not keep the lengths of values in memory, so only a read finds out the size of
//! its answer. A caller first reads within the room that it can get at once. If this room is too
//! small, the caller measures the answer, waits for that much memory, and reads again. So nobody
//! holds half an answer during a wait.

use conclave_api::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};

use crate::{
    budget::{Budget, Need, Room},
    command::KvError,
    leases::LeaseInfo,
    pages::View,
    range,
    reader::Reader,
    validate::validate_range,
};

/// Estimated memory for each listed key of a lease, without the bytes of the key.
const LEASE_KEY_COST_BYTES: usize = 64;

impl Reader {
    /// Like [`range_at`](Self::range_at), but calls `room` before it keeps a further page of keys.
    /// The argument is the total memory that the read needs so far, in bytes. Returns `None` if
    /// `room` returns false.
    ///
    /// # Errors
    /// The same errors as [`range`](Self::range).
    pub fn range_within(
        &self,
        request: &RangeRequest,
        view: View,
        room: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<RangeResponse>, KvError> {
        validate_range(request)?;
        let mut budget = Budget::new(Need::List, Room::Caller(room));
        let response = range::execute_within(&self.shared, request, view, &mut budget)?;
        Ok(budget.is_open().then_some(response))
    }

    /// The room that [`range_within`](Self::range_within) needs, in bytes. For a sorted range with
    /// a limit, the result is an upper bound. Reads the range, but keeps only one page at a time.
    ///
    /// # Errors
    /// The same errors as [`range`](Self::range).
    pub fn range_size(&self, request: &RangeRequest, view: View) -> Result<usize, KvError> {
        validate_range(request)?;
        let mut bytes = 0;
        let mut budget = Budget::new(Need::List, Room::Measure(&mut bytes));
        range::execute_within(&self.shared, request, view, &mut budget)?;
        Ok(bytes)
    }

    /// Like [`range_within`](Self::range_within), for a transaction that only reads.
    ///
    /// # Errors
    /// The same errors as [`read_txn`](Self::read_txn).
    pub fn read_txn_within(
        &self,
        request: &TxnRequest,
        view: View,
        room: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<TxnResponse>, KvError> {
        let mut fits = true;
        let mut room = |bytes| {
            fits = room(bytes);
            fits
        };
        let outcome = self.read_txn_in(request, view, Room::Caller(&mut room));
        if fits { outcome.map(Some) } else { Ok(None) }
    }

    /// Like [`range_size`](Self::range_size), for a transaction that only reads.
    ///
    /// # Errors
    /// The same errors as [`read_txn`](Self::read_txn).
    pub fn read_txn_size(&self, request: &TxnRequest, view: View) -> Result<usize, KvError> {
        let mut bytes = 0;
        self.read_txn_in(request, view, Room::Measure(&mut bytes))?;
        Ok(bytes)
    }

    /// The memory for the result of [`leases`](Self::leases), in bytes.
    #[must_use]
    pub fn leases_size(&self) -> usize {
        self.shared.state.peek().lease_count() * size_of::<LeaseInfo>()
    }

    /// The memory for the result of [`lease_keys`](Self::lease_keys), in bytes.
    #[must_use]
    pub fn lease_keys_size(&self, id: i64) -> usize {
        let (keys, bytes) = self.shared.state.read().leases.weight(id);
        keys * LEASE_KEY_COST_BYTES + bytes
    }
}
