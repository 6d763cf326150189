//! Counts the transactions across stores that this node coordinates.

use std::time::Duration;

use conclave_across::Failure;
use conclave_api::etcdserverpb::TxnResponse;

use crate::metrics::{Counter, Histogram};

/// Counters of the transactions since this node started.
#[derive(Debug)]
pub(crate) struct TransactionMetrics {
    pub(crate) committed: Counter,
    pub(crate) aborted: Counter,
    pub(crate) unknown: Counter,
    pub(crate) durations: Histogram,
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
