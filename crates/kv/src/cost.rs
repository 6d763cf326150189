//! Estimates how long a command or a read takes, so that a node can keep threads free for short
//! work. An estimate never affects the result of a command.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::{
        TransactionId,
        command::{FeatureOperation, Operation},
        decide_transaction::Verdict,
        transaction_step::Step,
    },
    etcdserverpb::{DeleteRangeRequest, TxnRequest, compare::CompareTarget, request_op::Request},
};
use prost::Message;

use crate::{
    command::{self, AnyOperation},
    interval::Interval,
    reader::Reader,
    state::{Shared, State},
};

/// Maximum number of keys that one estimate counts. It assumes that each further range contains
/// the whole store.
const COUNTED_KEYS_MAX: usize = 16 << 10;
/// Maximum number of commands that the estimate for the end of a transaction includes.
const WAITING_COMMANDS_MAX: usize = 16;
/// The time to read, delete or load one key. Each byte of a value adds a nanosecond.
pub(crate) const KEY_NANOS: u64 = 1_000;
/// Maximum size that the estimate assumes for a value. It derives the size from the size of the
/// engine, which also contains the history.
const VALUE_BYTES_MAX: u64 = 1 << 20;

/// The keys and values that a command touches.
struct Estimate<'a> {
    state: &'a State,
    countable_keys: usize,
    keys: u64,
    values: u64,
}

/// The estimated time to apply an encoded command.
pub(crate) fn of_command(shared: &Shared, payload: &Bytes) -> Duration {
    let state = shared.state.peek();
    let mut estimate =
        Estimate { state: &state, countable_keys: COUNTED_KEYS_MAX, keys: 1, values: 0 };
    if let Some(txn) = estimate.command(payload) {
        for command in state.commands_at_end(txn).take(WAITING_COMMANDS_MAX) {
            estimate.command(command);
        }
    }
    let value_bytes = match estimate.values {
        0 => 0,
        _ => {
            (shared.store.size_bytes() + state.head.pending_bytes() as u64) / state.live_keys.max(1)
        }
    };
    let bytes = estimate.values.saturating_mul(value_bytes.min(VALUE_BYTES_MAX));
    Duration::from_nanos(bytes.saturating_add(estimate.keys * KEY_NANOS + payload.len() as u64))
}

impl Estimate<'_> {
    /// Returns the transaction that the command finishes.
    fn command(&mut self, payload: &Bytes) -> Option<TransactionId> {
        match command::decode(payload.clone()).map(|command| command.operation) {
            Ok(AnyOperation::Basic(operation)) => self.basic(&operation),
            Ok(AnyOperation::Feature(FeatureOperation::TransactionStep(step))) => match step.step {
                Some(Step::Prepare(prepare)) => self.part(prepare.part),
                Some(Step::Decide(decide)) => {
                    if let Some(Verdict::LastAgent(agent)) = decide.verdict {
                        self.part(agent.part);
                    }
                }
                Some(Step::Finish(finish)) => return finish.txn,
                _ => {}
            },
            Ok(AnyOperation::Feature(FeatureOperation::ChangeAuth(request))) => {
                self.keys += request.change.map_or(0, |of| self.state.auth.steps_of(&of)) as u64;
            }
            _ => {}
        }
        None
    }

    fn basic(&mut self, operation: &Operation) {
        let keys_of = |id| self.state.leases.weight(id).0 as u64;
        match operation {
            Operation::DeleteRange(delete) => self.delete(delete),
            Operation::Txn(txn) => self.txn(txn),
            Operation::LeaseRevoke(lease) => self.keys += keys_of(lease.id),
            Operation::ExpireLeases(expired) => {
                self.keys += expired.leases.iter().map(|lease| keys_of(lease.id)).sum::<u64>();
            }
            _ => {}
        }
    }

    fn part(&mut self, part: Bytes) {
        self.txn(&TxnRequest::decode(part).unwrap_or_default());
    }

    fn txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.range(&compare.key, &compare.range_end, compare.target() == CompareTarget::Value);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.range(&range.key, &range.range_end, !range.keys_only && !range.count_only);
                }
                Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Request::RequestTxn(nested)) => self.txn(nested),
                Some(Request::RequestPut(put)) => {
                    self.range(&put.key, &Bytes::new(), put.ignore_value)
                }
                None => self.keys += 1,
            }
        }
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) {
        self.range(&delete.key, &delete.range_end, delete.prev_kv);
    }

    fn range(&mut self, key: &Bytes, range_end: &Bytes, reads_values: bool) {
        let mut keys = 1;
        if !range_end.is_empty() {
            let interval = Interval::new(key, range_end);
            let counted = self.state.range(&interval).take(self.countable_keys).count();
            self.countable_keys -= counted;
            keys = if self.countable_keys == 0 { self.state.live_keys } else { counted as u64 };
        }
        self.keys += keys;
        self.values += if reads_values { keys } else { 0 };
    }
}

impl Reader {
    /// Whether a read of a range at the newest revision certainly examines at most `keys_max` keys.
    /// False if the store is not [loaded](Self::is_loaded). Never reads the state engine.
    #[must_use]
    pub fn has_at_most(&self, key: &Bytes, range_end: &Bytes, keys_max: usize) -> bool {
        let state = self.shared.state.peek();
        self.is_loaded()
            && (state.indexed_keys() <= keys_max
                || state.range(&Interval::new(key, range_end)).nth(keys_max).is_none())
    }
}
