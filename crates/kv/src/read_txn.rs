//! Reads at a revision that the caller has already chosen, and evaluates read-only transactions.
//!
//! A linearizable read first chooses its revision, and then reads the keys at this revision. In one
//! atomic step, the store chooses the newest revision and checks that this revision is recent
//! enough for the read.
//!
//! A read-only transaction needs no entry in the log. The same code evaluates read-only
//! transactions and transactions from the log, so both get the same answer.

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op::Request,
    },
};

use crate::{
    auth::{Access, Caller, Permit},
    budget::Room,
    command::{self, KvError, Revision},
    pages::View,
    range::{self, RangeStream},
    reader::Reader,
    txn::Evaluation,
    validate::{Limits, validate_range, validate_range_stream, validate_txn},
};

/// Whether a transaction only reads keys, in both its success and its failure branch.
#[must_use]
pub fn only_reads(txn: &TxnRequest) -> bool {
    let reads = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => false,
        Some(Request::RequestTxn(nested)) => only_reads(nested),
        Some(Request::RequestRange(_)) | None => true,
    };
    txn.success.iter().chain(&txn.failure).all(reads)
}

impl Reader {
    /// The view at the newest readable revision, for a read that begins now.
    #[must_use]
    pub fn view(&self) -> View {
        self.shared.view()
    }

    /// Returns the view at an older revision. If `revision` is higher than the newest revision,
    /// returns the view at the newest revision.
    #[must_use]
    pub fn view_at(&self, revision: i64) -> View {
        let newest = self.shared.view();
        View { revision: revision.min(newest.revision), ..newest }
    }

    /// Whether `view` is no longer readable: its revision was compacted, or a snapshot has replaced
    /// the state. Reads at an outdated view fail with `Compacted`. The caller should then retry
    /// with a new view, unless the client asked for an old revision.
    #[must_use]
    pub fn is_outdated(&self, view: View) -> bool {
        let state = self.shared.state.peek();
        state.compacted > view.revision || state.incarnation != view.incarnation
    }

    /// Like [`range`](Self::range), for a view that the caller has chosen.
    ///
    /// # Errors
    /// The same errors as [`range`](Self::range).
    pub fn range_at(&self, request: &RangeRequest, view: View) -> Result<RangeResponse, KvError> {
        validate_range(request)?;
        range::execute(&self.shared, request, view)
    }

    /// Like [`range_stream`](Self::range_stream), for a view that the caller has chosen.
    ///
    /// # Errors
    /// The same errors as [`range_stream`](Self::range_stream).
    pub fn range_stream_at(
        &self,
        request: &RangeRequest,
        view: View,
    ) -> Result<RangeStream, KvError> {
        validate_range_stream(request)?;
        RangeStream::new(self.shared.clone(), request, view)
    }

    /// Evaluates a transaction that only reads. The answer is the same as if the transaction came
    /// from the log at this moment. Like [`range`](Self::range), this can block on the disk.
    ///
    /// # Errors
    /// The same errors as for a transaction from the log. Also [`KvError::Malformed`] if the
    /// transaction can change keys.
    pub fn read_txn(&self, request: &TxnRequest, view: View) -> Result<TxnResponse, KvError> {
        self.read_txn_in(request, view, Room::Any)
    }

    pub(crate) fn read_txn_in<'a>(
        &'a self,
        request: &TxnRequest,
        view: View,
        room: Room<'a>,
    ) -> Result<TxnResponse, KvError> {
        if !only_reads(request) {
            return Err(KvError::Malformed);
        }
        validate_txn(request, &Limits::NONE)?;
        if self.is_sealed() {
            return Err(EtcdError::Stopped.into());
        }
        if self.has_alarms() {
            self.check_alarms(&command::txn(Revision::Next, request))?;
        }
        let mut evaluation = Evaluation::of_read(&self.shared, view, room);
        let response = evaluation.txn(request)?;
        evaluation.finish(response)
    }

    /// Checks whether the caller has permission for all operations of a transaction, in both
    /// branches. Use this like [`authorize`](Self::authorize).
    ///
    /// # Errors
    /// The same errors as [`authorize`](Self::authorize).
    pub fn authorize_txn(
        &self,
        caller: Option<&Caller>,
        request: &TxnRequest,
    ) -> Result<Permit, EtcdError> {
        let permit = self.authorize(caller, Access::Identified)?;
        if self.requires_authentication() {
            // Only the permission for a put depends on the leases, which may be unloaded.
            let lock = &self.shared.state;
            let state = if only_reads(request) { lock.peek() } else { lock.read() };
            state.authorize_txn(caller, request)?;
        }
        Ok(permit)
    }
}
