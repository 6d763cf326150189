//! Records which client last granted or renewed a lease through this member, and when. The store
//! itself records neither clients nor times.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_kv::Granted;
use parking_lot::Mutex;

/// Number of old records that are checked each time a record is added. The check removes a record
/// if its lease has ended. So the number of records stays within a small multiple of the peak
/// number of leases.
const CHECKS: usize = 3;

/// The sender of a grant or a renewal.
#[derive(Debug)]
pub struct LeaseClient {
    /// Empty for Unix sockets and for forwarded calls.
    pub address: String,
    /// Empty if the store has no users.
    pub user: String,
}

/// What a client has done with a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseUse {
    /// The client granted the lease.
    Grant,
    /// The client renewed the lease.
    Renewal,
}

#[derive(Debug)]
struct Record {
    client: Arc<LeaseClient>,
    first_ms: u64,
    last_ms: u64,
    is_grant_seen: bool,
}

#[derive(Debug, Default)]
struct Records {
    /// The map key identifies one grant of a lease. The lease id is not enough, because a later
    /// lease can reuse the id and needs its own record.
    all: BTreeMap<Granted, Record>,
    /// The last record that was checked for an ended lease. The next check continues after it.
    checked: Option<Granted>,
}

/// The clients of the leases of a store.
#[derive(Debug, Default)]
pub struct LeaseClients(Mutex<Records>);

impl LeaseClients {
    /// Records a use of a lease. `exists` tells whether a given lease still exists, so that old
    /// records can be removed.
    pub fn record(
        &self,
        lease: Granted,
        (client, used): (&Arc<LeaseClient>, LeaseUse),
        time_ms: u64,
        exists: impl Fn(Granted) -> bool,
    ) {
        let (client, is_grant_seen) = (Arc::clone(client), used == LeaseUse::Grant);
        let mut records = self.0.lock();
        if let Some(known) = records.all.get_mut(&lease) {
            (known.client, known.last_ms) = (client, time_ms);
            known.is_grant_seen |= is_grant_seen;
            return;
        }
        for _ in 0..CHECKS {
            let after = records.checked.map_or(Unbounded, Excluded);
            records.checked = records.all.range((after, Unbounded)).next().map(|(next, _)| *next);
            if let Some(ended) = records.checked.filter(|checked| !exists(*checked)) {
                records.all.remove(&ended);
            }
        }
        let record = Record { client, first_ms: time_ms, last_ms: time_ms, is_grant_seen };
        records.all.insert(lease, record);
    }

    /// Whether no client of any lease is known.
    pub fn is_empty(&self) -> bool {
        self.0.lock().all.is_empty()
    }

    /// Returns which client last granted or renewed a lease through this member, and when.
    pub fn seen(&self, lease: Granted) -> Option<pb::LeaseClient> {
        self.0.lock().all.get(&lease).map(|record| pb::LeaseClient {
            address: record.client.address.clone(),
            user: record.client.user.clone(),
            first_seen_ms: record.first_ms,
            grant_seen: record.is_grant_seen,
            last_seen_ms: record.last_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::Slot;

    use super::*;

    #[test]
    fn the_records_of_ended_leases_do_not_pile_up() {
        const LIVING: u64 = 100;
        let client = Arc::new(LeaseClient { address: "a:1".to_owned(), user: String::new() });
        // The ids ascend, descend, or jump.
        for factor in [1, -1, 0x1e37_79b9_7f4a_7c15] {
            let clients = LeaseClients::default();
            let lease =
                |at: u64| Granted { id: at.cast_signed().wrapping_mul(factor), slot: Slot(at) };
            for at in 1..=10_000 {
                let exists = |other: Granted| other.slot.0 + LIVING > at;
                clients.record(lease(at), (&client, LeaseUse::Grant), at, exists);
                assert!(clients.0.lock().all.len() as u64 <= 3 * LIVING, "{factor} {at}");
            }
            assert_eq!(clients.seen(lease(9_950)).unwrap().first_seen_ms, 9_950);
            assert_eq!(clients.seen(Granted { slot: Slot(10_001), ..lease(9_950) }), None);
        }
    }
}
