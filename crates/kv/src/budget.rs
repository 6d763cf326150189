//! Limits the memory for the answer to one request.
//!
//! A transaction can read the same keys thousands of times, so its answer can be much larger than
//! the store. The effect of a command never depends on its answer. So when the budget is exceeded,
//! the store stops collecting the answer, and still carries out all writes.
//!
//! Replicas have different budgets for the same command, but they must store the same outcome. So
//! an answer exceeds a budget only if it is certainly longer than [`ANSWER_BYTES_MAX`].

use bytes::Bytes;
use conclave_api::mvccpb::KeyValue;
use conclave_fair::Reservation;
use parking_lot::Mutex;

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
/// Smaller replies do not count in the account of the store.
pub(crate) const COUNTED_BYTES_MIN: usize = 64 << 10;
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

/// Where the memory for an answer comes from.
pub(crate) enum Room<'a> {
    /// Only the [`Need`] limits the answer.
    Any,
    /// The function gets the total memory so far, and returns whether it is available.
    Caller(&'a mut dyn FnMut(usize) -> bool),
    /// The reservation for all replies to a batch of entries.
    Batch(&'a Mutex<Reservation>),
    /// The answer is not collected. The number receives the memory that the answer would take.
    Measure(&'a mut usize),
}

/// Counts the bytes that are certain to be in an answer.
pub(crate) struct Budget<'a> {
    need: Need,
    room: Room<'a>,
    has_room: bool,
    /// The memory of the collected keys and values.
    memory_bytes: usize,
    /// The memory that `room` has granted.
    granted_bytes: usize,
    total_bytes: usize,
    /// The bytes of the current operation.
    current_bytes: usize,
    /// The bytes of the largest operation, which can be the current one.
    largest_bytes: usize,
}

impl<'a> Budget<'a> {
    pub(crate) fn new(need: Need, room: Room<'a>) -> Self {
        Self {
            need,
            room,
            has_room: true,
            memory_bytes: 0,
            granted_bytes: 0,
            total_bytes: 0,
            current_bytes: 0,
            largest_bytes: 0,
        }
    }

    /// Whether the store still collects the answer. Once the result is false, it stays false.
    pub(crate) fn is_open(&self) -> bool {
        match self.need {
            _ if !self.has_room => false,
            Need::Nothing => false,
            Need::Outcome => self.total_bytes <= ANSWER_BYTES_MAX,
            Need::Short => self.total_bytes <= SHORT_BYTES_MAX,
            Need::Part => self.total_bytes - self.largest_bytes <= PART_BYTES_MAX,
            Need::Client => self.total_bytes - self.largest_bytes <= CLIENT_BYTES_MAX,
            Need::List => true,
        }
    }

    pub(crate) fn only_measures(&self) -> bool {
        matches!(self.room, Room::Measure(_))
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
        self.memory_bytes += keys * KEY_COST_BYTES;
    }

    /// Counts the bytes of these keys. Also counts their values, unless `keys_only` is true.
    pub(crate) fn count_contents(&mut self, kvs: &[KeyValue], keys_only: bool) {
        let bytes = contents_bytes(kvs, keys_only);
        self.spend(bytes);
        self.assume(bytes);
    }

    /// Adds to the memory of the answer, but not to the bytes that are certain to be in it.
    pub(crate) fn assume(&mut self, bytes: usize) {
        self.memory_bytes += bytes;
        self.ask(0);
    }

    /// Asks for the memory of the answer so far, and for `sorted_bytes` that only a sort needs.
    pub(crate) fn ask(&mut self, sorted_bytes: usize) {
        let bytes = self.memory_bytes + sorted_bytes;
        if bytes <= self.granted_bytes || !self.is_open() {
            return;
        }
        match &mut self.room {
            Room::Any => {}
            Room::Caller(room) => self.has_room = room(bytes),
            Room::Measure(measured) => **measured = bytes,
            Room::Batch(_) if bytes < COUNTED_BYTES_MIN => return,
            Room::Batch(replies) => {
                // The encoded reply is a second copy.
                let (mut replies, more) = (replies.lock(), 2 * (bytes - self.granted_bytes));
                let held = replies.bytes();
                // A short answer can be a stored outcome, which no local limit may change.
                if self.memory_bytes <= SHORT_BYTES_MAX {
                    replies.resize(held + more);
                } else if replies.try_grow(more).is_err() {
                    replies.resize(held - 2 * self.granted_bytes);
                    self.has_room = false;
                }
            }
        }
        self.granted_bytes = bytes;
    }

    fn spend(&mut self, bytes: usize) {
        self.total_bytes += bytes;
        self.current_bytes += bytes;
        self.largest_bytes = self.largest_bytes.max(self.current_bytes);
    }
}

/// The bytes of these keys. Includes their values, unless `keys_only` is true.
pub(crate) fn contents_bytes(kvs: &[KeyValue], keys_only: bool) -> usize {
    kvs.iter().map(|kv| kv.key.len() + if keys_only { 0 } else { kv.value.len() }).sum()
}

/// Wraps data so that `memory` counts until the last clone or slice of the result is dropped.
pub(crate) fn counted(data: impl AsRef<[u8]> + Send + 'static, memory: Reservation) -> Bytes {
    struct Counted<T> {
        data: T,
        _memory: Reservation,
    }
    impl<T: AsRef<[u8]>> AsRef<[u8]> for Counted<T> {
        fn as_ref(&self) -> &[u8] {
            self.data.as_ref()
        }
    }
    Bytes::from_owner(Counted { data, _memory: memory })
}
