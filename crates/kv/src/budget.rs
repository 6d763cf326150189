//! Limits the memory for the answer to one request.
//!
//! A transaction can read the same keys thousands of times, so its answer can be much larger than
//! the store. The effect of a command never depends on its answer. So when the budget is exceeded,
//! the store stops collecting the answer, and still carries out all writes.
//!
//! Replicas have different budgets for the same command, but they must store the same outcome. So
//! an answer exceeds a budget only if it is certainly longer than [`ANSWER_BYTES_MAX`].

use conclave_api::mvccpb::KeyValue;

use crate::outcomes::ANSWER_BYTES_MAX;

/// Maximum size of the answer for a client, without its largest list of keys. The size of the store
/// already limits a single list.
const CLIENT_BYTES_MAX: usize = 256 << 20;
/// Like [`CLIENT_BYTES_MAX`], for one part of a transaction across stores. This limit is lower,
/// because one node collects the answers of all parts.
const PART_BYTES_MAX: usize = 32 << 20;
/// When the replies to a batch of log entries exceed this size, the remaining commands of the batch
/// get only [`Need::Short`]. The replies stay in memory until the whole batch is applied.
pub(crate) const BATCH_BYTES_MAX: usize = 256 << 20;
/// Maximum size of a short answer. Any single value fits, with the default limit for requests.
const SHORT_BYTES_MAX: usize = 2 << 20;
/// Estimated memory for each key of an answer, in addition to the key and the value.
const KEY_COST_BYTES: usize = 128;
/// Like [`KEY_COST_BYTES`], for [`Need::Client`]. This budget allows so many keys that the memory
/// for a conversion to JSON matters.
const CLIENT_KEY_COST_BYTES: usize = 512;
/// Minimum length of an encoded `KeyValue` in a list, without the key and the value. The framing of
/// the message, the framing of the key, the revision and the version take two bytes each.
const KEY_BYTES_MIN: usize = 8;
/// Minimum length of the encoded response to an operation of a transaction.
const OPERATION_BYTES_MIN: usize = 4;

/// What a replica needs the answer for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Nobody needs the answer.
    Nothing,
    /// No client waits, but the store keeps a short answer for a repeated request.
    Outcome,
    /// A client waits, but earlier answers still take much memory.
    Short,
    /// A client waits for the answer to a part of a transaction across stores.
    Part,
    /// A client waits for the answer.
    Client,
    /// A client waits for a single list, which has no limit.
    List,
}

/// Counts the bytes that are certain to be in an answer.
#[derive(Debug)]
pub(crate) struct Budget {
    need: Need,
    total_bytes: usize,
    /// The bytes of the current operation.
    current_bytes: usize,
    /// The bytes of the largest operation, which can be the current one.
    largest_bytes: usize,
}

impl Budget {
    pub(crate) fn new(need: Need) -> Self {
        Self { need, total_bytes: 0, current_bytes: 0, largest_bytes: 0 }
    }

    /// Whether the store still collects the answer. Once the result is false, it stays false.
    pub(crate) fn is_open(&self) -> bool {
        match self.need {
            Need::Nothing => false,
            Need::Outcome => self.total_bytes <= ANSWER_BYTES_MAX,
            Need::Short => self.total_bytes <= SHORT_BYTES_MAX,
            Need::Part => self.total_bytes - self.largest_bytes <= PART_BYTES_MAX,
            Need::Client => self.total_bytes - self.largest_bytes <= CLIENT_BYTES_MAX,
            Need::List => true,
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.need != Need::List
    }

    /// Starts to count the next operation of a transaction.
    pub(crate) fn begin_operation(&mut self) {
        self.current_bytes = 0;
        self.spend(OPERATION_BYTES_MIN);
    }

    /// Counts the fixed cost of this number of keys. The caller need not know yet which keys these
    /// are.
    pub(crate) fn count_keys(&mut self, keys: usize) {
        let each = match self.need {
            Need::Outcome => KEY_BYTES_MIN,
            Need::Client => CLIENT_KEY_COST_BYTES,
            _ => KEY_COST_BYTES,
        };
        self.spend(keys * each);
    }

    /// Counts the bytes of these keys. Also counts their values, unless `keys_only` is true.
    pub(crate) fn count_contents(&mut self, kvs: &[KeyValue], keys_only: bool) {
        let bytes = |kv: &KeyValue| kv.key.len() + if keys_only { 0 } else { kv.value.len() };
        self.spend(kvs.iter().map(bytes).sum());
    }

    fn spend(&mut self, bytes: usize) {
        self.total_bytes += bytes;
        self.current_bytes += bytes;
        self.largest_bytes = self.largest_bytes.max(self.current_bytes);
    }
}
