//! Hands the answers of the stores in a transaction to the client's request that waits for them.
//!
//! A transaction manager returns as soon as the outcome is decided. But a store has an answer for
//! the client only after it has carried out the outcome. The manager cannot return these answers,
//! so this module hands them to the request.

use std::{collections::HashMap, sync::Arc};

use conclave_api::etcdserverpb::TxnResponse;
use conclave_commit::twopc::TxnId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Status;

use super::rules::PARTS_MAX;

/// Maximum number of unread reports per request. Further reports are dropped. This does no harm,
/// because only the first report of each store contains its answer. A store sends more reports only
/// if the manager repeats a call.
const REPORTS_MAX: usize = 4 * PARTS_MAX;

/// A report from a store to the request that waits for it.
#[derive(Debug)]
pub(super) enum Report {
    /// The store has applied its part. Contains the store's response, or `None` if the response is
    /// lost.
    Finished(Option<TxnResponse>),
    /// The member that serves the store has refused the part, so the part did not reach the store.
    Refused(Status),
}

type Reports = mpsc::Sender<(u64, Report)>;

/// The requests that wait for answers.
#[derive(Debug, Default)]
pub(super) struct Answers(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    last: u64,
    /// The waiting requests, by request number. The `TxnId` is `None` until the first store gets
    /// its part of the transaction.
    requests: HashMap<u64, (Reports, Option<TxnId>)>,
    numbers: HashMap<TxnId, u64>,
}

impl Answers {
    /// Registers a request that will wait for answers.
    pub(super) fn expect(self: &Arc<Self>) -> Expected {
        let (sender, reports) = mpsc::channel(REPORTS_MAX);
        let mut waiting = self.0.lock();
        waiting.last += 1;
        let number = waiting.last;
        waiting.requests.insert(number, (sender, None));
        Expected { all: Arc::clone(self), number, reports }
    }

    /// Records which transaction belongs to a request.
    pub(super) fn name(&self, number: u64, txn: TxnId) {
        let Waiting { requests, numbers, .. } = &mut *self.0.lock();
        // The request is gone if its client has disconnected.
        if let Some((_, named)) = requests.get_mut(&number) {
            *named = Some(txn);
            numbers.insert(txn, number);
        }
    }

    /// Passes a store's report to the waiting request.
    pub(super) fn report(&self, txn: TxnId, store: u64, report: Report) {
        let waiting = self.0.lock();
        let number = waiting.numbers.get(&txn);
        if let Some((reports, _)) = number.and_then(|number| waiting.requests.get(number)) {
            // Ignore an error here. If the client has disconnected, no request needs the report. If
            // the channel is full, each store has already sent its answer.
            let _ = reports.try_send((store, report));
        }
    }
}

/// The answers that a request waits for.
pub(super) struct Expected {
    all: Arc<Answers>,
    /// The number of the request. Each part of the request contains this number.
    pub(super) number: u64,
    reports: mpsc::Receiver<(u64, Report)>,
}

impl Expected {
    /// Returns the error with which the serving member refused the part for the store `by`. `None`
    /// if there was no refusal.
    pub(super) fn refusal(&mut self, by: u64) -> Option<Status> {
        while let Ok((store, report)) = self.reports.try_recv() {
            if let Report::Refused(status) = report
                && store == by
            {
                return Some(status);
            }
        }
        None
    }

    /// Waits until `stores` stores have applied their parts. Returns their answers by store id.
    pub(super) async fn finished(&mut self, stores: usize) -> HashMap<u64, Option<TxnResponse>> {
        let mut finished = HashMap::new();
        while finished.len() < stores
            && let Some((store, report)) = self.reports.recv().await
        {
            if let Report::Finished(response) = report {
                // If the manager has repeated a call, a store has sent several answers. Only the
                // first one contains a response.
                finished.entry(store).or_insert(response);
            }
        }
        finished
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        let mut waiting = self.all.0.lock();
        if let Some((_, Some(txn))) = waiting.requests.remove(&self.number) {
            waiting.numbers.remove(&txn);
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_commit::twopc::Epoch;

    use super::*;

    fn txn(sequence: u64) -> TxnId {
        TxnId { epoch: Epoch(1), sequence }
    }

    #[tokio::test]
    async fn each_request_gets_the_answers_of_its_own_transaction() {
        let answers = Arc::new(Answers::default());
        let (mut first, mut second) = (answers.expect(), answers.expect());
        answers.name(first.number, txn(1));
        answers.name(second.number, txn(2));
        let of =
            |succeeded| Report::Finished(Some(TxnResponse { succeeded, ..Default::default() }));
        answers.report(txn(2), 16, of(true));
        answers.report(txn(1), 17, of(false));
        answers.report(txn(1), 16, of(false));
        answers.report(txn(1), 16, Report::Finished(None));
        let found = first.finished(2).await;
        assert!(found.values().all(|response| response.as_ref().is_some_and(|of| !of.succeeded)));
        assert!(second.finished(1).await[&16].as_ref().unwrap().succeeded);
    }

    #[test]
    fn nothing_is_kept_for_a_request_that_has_gone() {
        let answers = Arc::new(Answers::default());
        let gone = answers.expect();
        answers.name(gone.number, txn(1));
        let number = gone.number;
        drop(gone);
        answers.name(number, txn(2));
        answers.report(txn(1), 16, Report::Finished(None));
        let waiting = answers.0.lock();
        assert!(waiting.requests.is_empty() && waiting.numbers.is_empty());
    }
}
