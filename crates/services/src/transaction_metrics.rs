//! Counts the transactions across stores that this node coordinates.

use std::time::Duration;

use conclave_across::Failure;
use conclave_api::etcdserverpb::TxnResponse;
use conclave_metrics::{Counter, Histogram};

/// Counters of the transactions since this node started.
#[derive(Debug)]
pub struct TransactionMetrics {
    /// Number of committed transactions.
    pub committed: Counter,
    /// Number of aborted transactions.
    pub aborted: Counter,
    /// Number of transactions whose outcome the client did not learn.
    pub unknown: Counter,
    /// The durations of the transactions.
    pub durations: Histogram,
}

impl Default for TransactionMetrics {
    fn default() -> Self {
        Self {
            committed: Counter::default(),
            aborted: Counter::default(),
            unknown: Counter::default(),
            durations: Histogram::of_calls(),
        }
    }
}

impl TransactionMetrics {
    pub(super) fn ended(&self, outcome: &Result<Vec<TxnResponse>, Failure>, took: Duration) {
        let counter = match outcome {
            Ok(_) | Err(Failure::AnswerLost { .. }) => &self.committed,
            Err(Failure::Unknown) => &self.unknown,
            Err(_) => &self.aborted,
        };
        counter.increment();
        self.durations.observe(took);
    }
}
