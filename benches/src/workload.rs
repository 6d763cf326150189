//! Creates the requests of the clients.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use conclave_api::conclave::v1;
use conclave_api::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    RangeRequest, RequestOp, TxnRequest, compare::CompareResult, compare::CompareTarget,
    compare::TargetUnion, request_op,
};
use conclave_api::v3lockpb::LockRequest;
use conclave_consensus::Random;

use crate::connection::{Answer, Call, Framed};
use crate::fleet::objects;
use crate::stores;

/// Size of every value in bytes.
pub const VALUE_BYTES: usize = 256;
/// Number of keys in a request of [`Workload::Range`].
pub const RANGE_KEYS: u64 = 1000;

/// Time to live of leases that must not end during a measurement.
pub const LEASE_SECONDS: i64 = 300;
/// Interval between two renewals of a lease in [`Workload::LeaseKeepAlive`]. etcd's clients use the
/// same interval for a lease of 60 seconds.
const RENEWED_EVERY: Duration = Duration::from_secs(20);

/// The operation to measure. Requests use random existing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Writes a value of 256 bytes.
    Put,
    /// Reads one key with a linearizable read.
    Get,
    /// Reads one key from the local state of the node that receives the request.
    SerializableGet,
    /// Writes a key in a transaction, on condition that the key exists. This condition is always
    /// true.
    Txn,
    /// Reads a thousand keys with a linearizable read.
    Range,
    /// Does the same as `Range`, with values of 3 KB instead of 256 bytes.
    RangeLarge,
    /// Acquires and releases a lock. Each client uses a different lock.
    Lock,
    /// Acquires and releases a lock. All clients use the same lock.
    LockContended,
    /// Grants a lease.
    LeaseGrant,
    /// Renews each lease every 20 seconds. There are as many leases as keys.
    LeaseKeepAlive,
    /// Writes while many leases end at the same time. There is one lease for each key.
    LeaseExpiry,
    /// Writes one key that has 10,000 watchers, and waits until all watchers have seen the change.
    WatchFanOut,
    /// Writes keys that each have one watcher.
    WatchEach,
    /// Writes while a few watches repeatedly read the whole history.
    WatchHistory,
    /// Does the same as `Txn` in two stores, in one transaction. Only Conclave supports this
    /// workload.
    TxnAcross,
}

impl Workload {
    /// The workloads that all measured servers support. `Put` and `Txn` run first. After a read
    /// workload, their results would show too much memory usage.
    pub const ALL: [Workload; 14] = [
        Workload::Put,
        Workload::Txn,
        Workload::Get,
        Workload::SerializableGet,
        Workload::Range,
        Workload::RangeLarge,
        Workload::Lock,
        Workload::LockContended,
        Workload::WatchFanOut,
        Workload::WatchEach,
        Workload::WatchHistory,
        Workload::LeaseGrant,
        Workload::LeaseKeepAlive,
        Workload::LeaseExpiry,
    ];

    /// The method to call.
    pub fn call(self) -> Call {
        match self {
            Workload::Put
            | Workload::LeaseExpiry
            | Workload::WatchFanOut
            | Workload::WatchEach
            | Workload::WatchHistory => Call::Put,
            Workload::Txn => Call::Txn,
            Workload::Get | Workload::SerializableGet | Workload::Range | Workload::RangeLarge => {
                Call::Range
            }
            Workload::Lock | Workload::LockContended => Call::Lock,
            Workload::LeaseGrant => Call::LeaseGrant,
            Workload::LeaseKeepAlive => Call::LeaseKeepAlive,
            Workload::TxnAcross => Call::TxnAcross,
        }
    }

    /// Whether this workload runs only with the first value of `--clients`, and ignores the other
    /// values.
    pub fn has_own_clients(self) -> bool {
        matches!(
            self,
            Workload::WatchFanOut
                | Workload::WatchEach
                | Workload::WatchHistory
                | Workload::LeaseKeepAlive
                | Workload::LeaseExpiry
        )
    }

    /// Number of leases that must be granted before the workload starts.
    pub fn leases(self, clients: usize, keys: u64) -> u64 {
        match self {
            Workload::Lock | Workload::LockContended => clients as u64,
            Workload::LeaseKeepAlive => keys,
            _ => 0,
        }
    }

    /// Time between the starts of two operations of a client. `None` if the client starts the next
    /// operation as soon as it has an answer.
    pub fn interval(self, clients: usize, keys: u64) -> Option<Duration> {
        (self == Workload::LeaseKeepAlive)
            .then(|| RENEWED_EVERY.mul_f64(clients as f64 / keys.max(1) as f64))
    }

    /// Creates a random request. `keys` is the number of keys in the store, and `lease` is the
    /// client's lease. Only some workloads use the lease.
    pub fn request(self, random: &mut Random, keys: u64, client: usize, lease: i64) -> Framed {
        let index = random.below(keys);
        match self {
            Workload::Put
            | Workload::LeaseExpiry
            | Workload::WatchEach
            | Workload::WatchHistory => Framed::new(&put(index, random)),
            Workload::WatchFanOut => Framed::new(&put(0, random)),
            Workload::Get | Workload::SerializableGet => Framed::new(&RangeRequest {
                key: key(index),
                serializable: self == Workload::SerializableGet,
                ..RangeRequest::default()
            }),
            Workload::Txn => Framed::new(&TxnRequest {
                compare: vec![exists(index)],
                success: vec![put_op(index, 0, random)],
                failure: Vec::new(),
            }),
            Workload::TxnAcross => {
                let parts = ["default".to_owned(), stores::name(0)].map(|store| v1::Part {
                    store,
                    compare: vec![exists(index)],
                    success: vec![put_op(index, 0, random)],
                    ..v1::Part::default()
                });
                Framed::new(&v1::TxnRequest { parts: parts.into() })
            }
            Workload::Range => {
                let first = random.below(keys.saturating_sub(RANGE_KEYS).max(1));
                let past = first + RANGE_KEYS;
                Framed::new(&RangeRequest {
                    key: key(first),
                    range_end: key(past),
                    ..RangeRequest::default()
                })
            }
            Workload::RangeLarge => Framed::new(&RangeRequest {
                key: large_key(0),
                range_end: large_key(RANGE_KEYS),
                ..RangeRequest::default()
            }),
            Workload::Lock => {
                Framed::new(&LockRequest { name: format!("lock/{client}").into(), lease })
            }
            Workload::LockContended => Framed::new(&LockRequest { name: "lock".into(), lease }),
            Workload::LeaseGrant => Framed::new(&LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 }),
            Workload::LeaseKeepAlive => Framed::new(&LeaseKeepAliveRequest { id: lease }),
        }
    }

    /// Whether an answer has at least the expected size. Only the tests check the whole content,
    /// because such a check would take too much time during a measurement.
    pub fn accepts(self, answer: &Answer, keys: u64) -> bool {
        match self {
            Workload::Get | Workload::SerializableGet => answer.len() > VALUE_BYTES,
            Workload::Range => answer.len() as u64 > keys.min(RANGE_KEYS) * VALUE_BYTES as u64,
            Workload::RangeLarge => answer.len() > RANGE_KEYS as usize * objects::SMALL_BYTES,
            // Only the content of the answer shows whether the lease exists.
            Workload::LeaseKeepAlive => {
                answer.decode::<LeaseKeepAliveResponse>().is_ok_and(|renewed| renewed.ttl > 0)
            }
            // Only the content of the answer shows whether the transaction has written the keys.
            Workload::TxnAcross => {
                answer.decode::<v1::TxnResponse>().is_ok_and(|answer| answer.succeeded)
            }
            _ => !answer.is_empty(),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::SerializableGet => "serializable get",
            Workload::Txn => "txn",
            Workload::Range => "range of 1000",
            Workload::RangeLarge => "range, 3 KB each",
            Workload::Lock => "lock + unlock",
            Workload::LockContended => "the same lock",
            Workload::LeaseGrant => "lease grant",
            Workload::LeaseKeepAlive => "lease keep-alive",
            Workload::LeaseExpiry => "lease expiry",
            Workload::WatchFanOut => "watch fan-out",
            Workload::WatchEach => "put, watched",
            Workload::WatchHistory => "put, history read",
            Workload::TxnAcross => "txn, two stores",
        })
    }
}

/// The key with this index. The key has 24 bytes, and keys sort in the order of their indices.
pub fn key(index: u64) -> Bytes {
    Bytes::from(format!("bench/{index:018}"))
}

fn large_key(index: u64) -> Bytes {
    Bytes::from(format!("large/{index:018}"))
}

/// The transactions that write the keys of [`Workload::RangeLarge`].
pub(crate) fn large_values() -> Vec<Framed> {
    let mut random = random_of(0);
    let put = |index| objects::put(large_key(index), objects::SMALL_BYTES, &mut random);
    let puts: Vec<_> = (0..RANGE_KEYS).map(put).collect();
    let txn = |puts: &[RequestOp]| TxnRequest { success: puts.to_vec(), ..TxnRequest::default() };
    puts.chunks(100).map(|puts| Framed::new(&txn(puts))).collect()
}

/// A put with a new random value.
pub fn put(index: u64, random: &mut Random) -> PutRequest {
    PutRequest { key: key(index), value: random.bytes(VALUE_BYTES).into(), ..PutRequest::default() }
}

/// The request of [`put`] as an operation of a transaction. A `lease` of 0 means no lease.
pub fn put_op(index: u64, lease: i64, random: &mut Random) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest { lease, ..put(index, random) })),
    }
}

/// The condition that the key with this index exists.
fn exists(index: u64) -> Compare {
    Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Create.into(),
        key: key(index),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    }
}

/// The random numbers of one client. All generators follow the same long cycle. Each client starts
/// at a random place in this cycle, so that it does not repeat the keys of another client.
pub fn random_of(client: u64) -> Random {
    Random::new(Random::new(client).number())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_24_bytes_and_sort_as_their_indices() {
        assert_eq!(key(7).len(), 24);
        assert!(key(9) < key(10) && key(999_999) < key(1_000_000));
    }

    #[test]
    fn clients_do_not_repeat_the_numbers_of_other_clients() {
        let mut seen = std::collections::HashSet::new();
        for client in 0..512 {
            let mut random = random_of(client);
            assert!((0..100).all(|_| seen.insert(random.number())), "client {client}");
        }
    }

    #[test]
    fn values_have_256_bytes_and_differ() {
        let mut random = Random::new(1);
        let (a, b) = (put(0, &mut random).value, put(0, &mut random).value);
        assert_eq!(a.len(), VALUE_BYTES);
        assert_ne!(a, b);
    }
}
