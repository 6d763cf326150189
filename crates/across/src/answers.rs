//! Collects the answers of a transaction's stores, and passes them to the waiting client request.
//!
//! A store has an answer for the client only after it has carried out the outcome. A transaction
//! manager cannot return these answers, so this module keeps them for the request.

use conclave_api::etcdserverpb::TxnResponse;
use conclave_commit::twopc::TxnId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use crate::CallError;

/// The response of a store that has applied its part. An error means that the part did not reach
/// the store, because the member that serves the store has refused the part.
type Answer = Result<TxnResponse, CallError>;

/// For each transaction whose request still waits: the ids of the stores that have answered, and
/// their answers.
#[derive(Debug, Default)]
pub(crate) struct Answers(Mutex<FxHashMap<TxnId, Vec<(u64, Answer)>>>);

impl Answers {
    /// Keeps the answers for a transaction until the returned `Expected` is dropped.
    pub(crate) fn expect(&self, txn: TxnId) -> Expected<'_> {
        self.0.lock().insert(txn, Vec::new());
        Expected { all: self, txn }
    }

    /// Passes a store's answer to the request. Has no effect if the request has ended.
    pub(crate) fn report(&self, txn: TxnId, store: u64, answer: Answer) {
        if let Some(answers) = self.0.lock().get_mut(&txn) {
            answers.push((store, answer));
        }
    }
}

/// The answers that a request waits for.
pub(crate) struct Expected<'a> {
    all: &'a Answers,
    txn: TxnId,
}

impl Expected<'_> {
    /// Takes the response of a store.
    pub(crate) fn response(&self, store: u64) -> Option<TxnResponse> {
        self.take(store, Result::is_ok)?.ok()
    }

    /// Takes the error for `store`, if the member that serves this store has refused the part.
    pub(crate) fn refusal(&self, store: u64) -> Option<CallError> {
        self.take(store, Result::is_err)?.err()
    }

    fn take(&self, store: u64, is_wanted: fn(&Answer) -> bool) -> Option<Answer> {
        let mut all = self.all.0.lock();
        let answers = all.get_mut(&self.txn)?;
        let at = answers.iter().position(|(from, answer)| *from == store && is_wanted(answer))?;
        Some(answers.remove(at).1)
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.txn);
    }
}

#[cfg(test)]
mod tests {
    use conclave_commit::twopc::Epoch;

    use super::*;

    fn txn(sequence: u64) -> TxnId {
        TxnId { epoch: Epoch(1), sequence }
    }

    #[test]
    fn each_request_gets_the_answers_of_its_own_transaction() {
        let answers = Answers::default();
        let (first, second) = (answers.expect(txn(1)), answers.expect(txn(2)));
        let of = |succeeded| TxnResponse { succeeded, ..TxnResponse::default() };
        answers.report(txn(2), 16, Ok(of(true)));
        // The coordinator can send the same part to a store twice. The store can refuse one attempt
        // and accept the other.
        answers.report(txn(1), 16, Err(CallError::Deleted));
        answers.report(txn(1), 16, Ok(of(false)));
        assert_eq!([first.response(16), first.response(17)], [Some(of(false)), None]);
        assert!(matches!(first.refusal(16), Some(CallError::Deleted)));
        assert!(second.refusal(16).is_none());
        assert_eq!(second.response(16), Some(of(true)));
    }

    #[test]
    fn nothing_is_kept_for_a_request_that_has_gone() {
        let answers = Answers::default();
        drop(answers.expect(txn(1)));
        answers.report(txn(1), 16, Ok(TxnResponse::default()));
        assert!(answers.0.lock().is_empty());
    }
}
