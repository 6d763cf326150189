//! Counts the transactions across stores that this node coordinates.

use std::time::Duration;

use conclave_api::etcdserverpb::TxnResponse;

use super::Failure;
use crate::metrics::{Counter, Histogram};

/// Counters of the transactions since this node started.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) committed: Counter,
    pub(crate) aborted: Counter,
    pub(crate) unknown: Counter,
    /// Number of times that a transaction was retried. The usual reason is that another transaction
    /// held the locks.
    pub(crate) repeated: Counter,
    /// Number of outcomes that this node has delivered in place of a coordinator. Another replica
    /// may have delivered the same outcome before.
    pub(crate) resolved: Counter,
    pub(crate) durations: Histogram,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            committed: Counter::default(),
            aborted: Counter::default(),
            unknown: Counter::default(),
            repeated: Counter::default(),
            resolved: Counter::default(),
            durations: Histogram::of_calls(),
        }
    }
}

impl Metrics {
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
