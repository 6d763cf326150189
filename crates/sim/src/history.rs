//! Records the requests of clients, and the answers to them.

use std::{ops::Range, time::Duration};

use conclave_consensus::ProposalId;

use crate::clock::SimTime;

/// A key of the simulated load. [`key_bytes`] gives its stored form.
pub type Key = u32;

/// A value of the simulated load. Each write has a unique value, so that a reader can identify the
/// write.
pub type Value = u64;

/// The stored form of a key. The key's number has a fixed width, so that keys sort in the order of
/// their numbers.
#[must_use]
pub fn key_bytes(key: Key) -> Vec<u8> {
    format!("k{key:08}").into_bytes()
}

/// Returns the key with this stored form, or `None` if `bytes` is not the stored form of a key.
#[must_use]
pub fn key_of(bytes: &[u8]) -> Option<Key> {
    std::str::from_utf8(bytes.strip_prefix(b"k")?).ok()?.parse().ok()
}

/// The stored form of a value: its number, followed by padding whose length depends on the number.
#[must_use]
pub fn value_bytes(value: Value) -> Vec<u8> {
    let padding = (value.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as usize;
    let mut bytes = Vec::with_capacity(8 + padding);
    bytes.extend_from_slice(&value.to_be_bytes());
    bytes.resize(8 + padding, b'.');
    bytes
}

/// Returns the value with this stored form, or `None` if its number or its padding is wrong.
#[must_use]
pub fn value_of(bytes: &[u8]) -> Option<Value> {
    let (number, _) = bytes.split_first_chunk::<8>()?;
    let value = Value::from_be_bytes(*number);
    (value_bytes(value) == bytes).then_some(value)
}

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes a key.
    Put {
        /// The key.
        key: Key,
        /// The value.
        value: Value,
    },
    /// Deletes the keys `from..to` and returns their previous values.
    Delete {
        /// The first key.
        from: Key,
        /// The first key after the range.
        to: Key,
    },
    /// Writes a key if it has the value `expect`. Otherwise reads the key. An `expect` of `None`
    /// means that the key must not exist.
    Swap {
        /// The key.
        key: Key,
        /// The expected value.
        expect: Option<Value>,
        /// The new value.
        value: Value,
    },
    /// Writes the same value to several keys in one transaction.
    PutAll {
        /// The keys in ascending order.
        keys: Vec<Key>,
        /// The value.
        value: Value,
    },
    /// Removes the history before a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Reads the keys `from..to` with linearizable consistency.
    Read {
        /// The first key.
        from: Key,
        /// The first key after the range.
        to: Key,
    },
    /// Executes `then` if `key` was created at the revision `created`. Otherwise reads the key. If
    /// `created` is 0, the condition is that the key does not exist.
    Guarded {
        /// The key.
        key: Key,
        /// The revision at which the key must have been created.
        created: i64,
        /// The guarded operation.
        then: Then,
    },
    /// Grants a lease. Each grant uses a new lease id.
    Grant {
        /// The id of the lease.
        lease: i64,
        /// The time to live in seconds.
        ttl_seconds: i64,
    },
    /// Ends a lease and deletes its keys.
    Revoke {
        /// The id of the lease.
        lease: i64,
    },
    /// Ends leases that have expired according to the leader, and deletes all their keys at one
    /// revision.
    Expire {
        /// The ids of the leases.
        leases: Vec<i64>,
    },
    /// Records in the log how much time is left until leases expire. This request comes from the
    /// leader, not from a client.
    Remaining,
    /// Reads the keys `from..to` as they were at a revision.
    ReadAt {
        /// The first key.
        from: Key,
        /// The first key after the range.
        to: Key,
        /// The revision, which is at least 1.
        revision: i64,
    },
    /// Reads the keys `from..to` with one of the consistency levels.
    ReadWith {
        /// The first key.
        from: Key,
        /// The first key after the range.
        to: Key,
        /// The consistency level.
        level: Level,
    },
    /// Raises the feature level of the group, so that the group can use alarms.
    AllowAlarms,
    /// Raises or ends an alarm.
    ChangeAlarm {
        /// The kind of the alarm.
        alarm: Alarm,
        /// The member that has the alarm.
        member: u64,
        /// Whether the leader sends this request to enforce the quota, which limits the size of the
        /// store.
        by_quota: bool,
        /// True if the request ends the alarm, false if the request raises it.
        ends: bool,
    },
}

/// A consistency level, which says what the answer to a read must contain. The first variant is the
/// strongest level, and the last is the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The answer contains every write that was acknowledged before the read began.
    Linearizable,
    /// The answer contains every write up to `revision`. The client passes a revision that it has
    /// already seen.
    Session {
        /// The revision.
        revision: i64,
    },
    /// The answer contains every write that was acknowledged at least `age` before the read began.
    Bounded {
        /// The maximum age of the state in the answer.
        age: Duration,
    },
    /// The answer shows some committed state, which can be old.
    Stale,
}

impl Action {
    /// Whether the action goes through the log.
    #[must_use]
    pub fn is_proposal(&self) -> bool {
        !matches!(self, Self::Read { .. } | Self::ReadAt { .. } | Self::ReadWith { .. })
    }

    /// The range of keys that the request reads from the current state. The consistency level does
    /// not matter. `None` for a read at a given revision, and for all other requests.
    pub(crate) fn newest_keys(&self) -> Option<Range<Key>> {
        match self {
            Self::Read { from, to } | Self::ReadWith { from, to, .. } => Some(*from..*to),
            _ => None,
        }
    }
}

/// The kind of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// The store has used up its space.
    NoSpace,
    /// The data of a member differs from the data of the other members.
    Corrupt,
}

/// The guarded operation of [`Action::Guarded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Writes the key that the condition checks, and attaches this key to a lease.
    Hold {
        /// The value.
        value: Value,
        /// The id of the lease.
        lease: i64,
    },
    /// Deletes the key that the condition checks.
    Leave,
    /// Writes another key and reads it back.
    Write {
        /// The other key.
        key: Key,
        /// The value.
        value: Value,
    },
}

/// A key and its value as a client sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The key.
    pub key: Key,
    /// The value of the key.
    pub value: Value,
    /// The revision that wrote this value.
    pub modified: i64,
    /// The revision that created the key.
    pub created: i64,
    /// The number of writes to the key since its creation, including the write that created it.
    pub version: i64,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The store's revision after the operation. 0 if the store refused a change, or if only alarms
    /// changed.
    pub revision: i64,
    /// Whether the operation was executed. False if the store refused the operation, or if the
    /// condition of a swap or of a guarded operation did not hold.
    pub done: bool,
    /// The keys that the operation returned, in ascending order. A read returns the keys that it
    /// found, and a deletion returns the deleted keys. A swap or a guarded operation returns the
    /// key that it read.
    pub seen: Vec<Seen>,
}

impl Answer {
    /// Whether the store refused the change. In this case, the operation had no effect.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        !self.done && self.revision == 0
    }
}

/// The outcome of an operation, as far as its client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The client received an answer.
    Answered {
        /// When the answer arrived.
        at: SimTime,
        /// The answer.
        answer: Answer,
    },
    /// The client received an error which guarantees that the operation did not happen.
    Refused {
        /// When the error arrived.
        at: SimTime,
    },
    /// The client does not know whether the operation happened: it received no answer or an
    /// ambiguous error.
    Unknown,
}

impl Ending {
    /// Sets the time at which the client learned the outcome.
    #[must_use]
    pub fn heard_at(mut self, now: SimTime) -> Self {
        if let Self::Answered { at, .. } | Self::Refused { at } = &mut self {
            *at = now;
        }
        self
    }
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client.
    pub client: u32,
    /// The node that received the request. The value is 0 for a *session*, a client that has a
    /// lease and takes locks. A session can send the same request to several nodes.
    pub node: u64,
    /// When the client sent the request.
    pub called: SimTime,
    /// The request.
    pub action: Action,
    /// The operation's proposal id in the log, or [`ProposalId::NONE`] for a read.
    pub id: ProposalId,
    /// The proposal ids of the client's retries, one for each retry. The operation must still
    /// happen only once.
    pub again: Vec<ProposalId>,
    /// The operation's outcome.
    pub ending: Ending,
}

impl Operation {
    /// The answer, if there was one.
    #[must_use]
    pub fn answer(&self) -> Option<&Answer> {
        match &self.ending {
            Ending::Answered { answer, .. } => Some(answer),
            _ => None,
        }
    }

    /// All proposal ids of the operation.
    pub fn names(&self) -> impl Iterator<Item = ProposalId> {
        [self.id].into_iter().chain(self.again.iter().copied())
    }

    /// When the client learned the outcome. `None` if the client never learned it.
    #[must_use]
    pub fn returned(&self) -> Option<SimTime> {
        match self.ending {
            Ending::Answered { at, .. } | Ending::Refused { at } => Some(at),
            Ending::Unknown => None,
        }
    }
}

/// All operations of a run, in the order of their requests.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    /// Records a request and returns the index of its operation.
    pub fn call(
        &mut self,
        client: u32,
        node: u64,
        called: SimTime,
        action: Action,
        id: ProposalId,
    ) -> usize {
        let again = Vec::new();
        self.operations.push(Operation {
            client,
            node,
            called,
            action,
            id,
            again,
            ending: Ending::Unknown,
        });
        self.operations.len() - 1
    }

    /// Records a proposal id of an operation. The operation has several ids if its client repeated
    /// the request.
    ///
    /// # Panics
    /// If the operation does not exist, which is a bug in the simulator.
    pub fn name(&mut self, operation: usize, id: ProposalId) {
        let operation = &mut self.operations[operation];
        if operation.id.is_none() { operation.id = id } else { operation.again.push(id) }
    }

    /// Records the outcome of an operation.
    ///
    /// # Panics
    /// If the operation does not exist or has already ended, which is a bug in the simulator.
    pub fn end(&mut self, operation: usize, ending: Ending) {
        let operation = &mut self.operations[operation];
        assert_eq!(operation.ending, Ending::Unknown, "an operation ends once");
        operation.ending = ending;
    }

    /// The operation with this index.
    #[must_use]
    pub fn get(&self, operation: usize) -> Option<&Operation> {
        self.operations.get(operation)
    }

    /// All operations.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_survive_encoding_and_decoding() {
        for key in [0, 1, 99_999_999] {
            assert_eq!(key_of(&key_bytes(key)), Some(key));
        }
        for value in [0, 1, 77, u64::MAX] {
            let mut bytes = value_bytes(value);
            assert_eq!(value_of(&bytes), Some(value));
            bytes.push(b'.');
            assert_eq!(value_of(&bytes), None, "a longer value is invalid");
        }
        assert!(key_bytes(9) < key_bytes(10));
    }
}
