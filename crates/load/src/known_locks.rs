//! Finds the names of all locks, and the revision at which each owner acquired its lock. Both
//! searches can take long, so this module caches the results.
//!
//! The store has no list of locks. A lock is a queue of keys `NAME/LEASE`, and each key is attached
//! to the lease `LEASE`. So this module finds the locks by reading the keys of all leases.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::RangeRequest;
use conclave_kv::queue::keys_of;
use conclave_kv::{KvError, Reader};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The result of a search is cached only if the search has read at least this many leases and keys.
/// A smaller search is cheap to repeat.
const READS_CHEAP: u32 = 5_000;
/// Each lease or key that a search reads adds this duration to the time for which the result is
/// cached. The total is about a thousand times the duration of the search.
const KEPT_PER_READ: Duration = Duration::from_micros(250);
/// Maximum time for which the result of a search is kept.
const KEPT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of lock owners in the cache. At this limit, all of them are removed from the
/// cache.
const OWNERS_MAX: usize = 4_096;

/// The revision at which a client reached the front of a lock's queue, and so became the owner.
#[derive(Clone, Copy, Debug)]
pub struct HeldSince {
    /// The revision since which the owner has the lock.
    pub revision: i64,
    /// Whether the true revision may be lower than `revision`. The search cannot see revisions that
    /// a compaction has removed.
    pub may_be_earlier: bool,
}

/// The results of earlier searches in one store.
#[derive(Debug, Default)]
pub struct KnownLocks {
    /// The cached folders (`NAME/`) of all locks, and the time at which this cache entry expires.
    folders: Mutex<Option<(Instant, Arc<[Bytes]>)>>,
    /// The cached results of `held_since`. The map key is the lock's folder and the revision at
    /// which the owner joined the queue.
    owners: Mutex<HashMap<(Bytes, i64), HeldSince>>,
}

/// How long to cache the result of a search that has read `reads` leases and keys.
fn kept_for(reads: u32) -> Duration {
    if reads < READS_CHEAP { Duration::ZERO } else { (KEPT_PER_READ * reads).min(KEPT_MAX) }
}

/// Returns the sorted folders of all queues, and the number of leases and keys that were read.
fn search_folders(reader: &Reader) -> (Vec<Bytes>, u32) {
    let (mut found, mut reads) = (Vec::new(), 0_usize);
    for lease in reader.leases() {
        let keys = reader.lease_keys(lease.granted).unwrap_or_default();
        reads += 1 + keys.len();
        let own_name = format!("/{:x}", lease.granted.id);
        let queued = keys.into_iter().filter(|key| key.ends_with(own_name.as_bytes()));
        found.extend(queued.map(|key| key.slice(..=key.len() - own_name.len())));
    }
    found.sort_unstable();
    found.dedup();
    (found, u32::try_from(reads).unwrap_or(u32::MAX))
}

/// Finds the first revision at which the queue contains no key older than `joined`. A binary search
/// works, because older keys never come back after they leave the queue.
fn search_held_since(reader: &Reader, folder: &Bytes, joined: i64) -> Result<HeldSince, KvError> {
    let is_first_at = |revision| {
        let earlier = RangeRequest {
            revision,
            max_create_revision: joined - 1,
            keys_only: true,
            limit: 1,
            ..keys_of(folder)
        };
        reader.range(&earlier).map(|found| found.kvs.is_empty())
    };
    let oldest = joined.max(reader.compact_revision());
    if is_first_at(oldest)? {
        return Ok(HeldSince { revision: oldest, may_be_earlier: oldest > joined });
    }
    let (mut waited, mut held) = (oldest, reader.revision());
    while held - waited > 1 {
        let middle = waited.midpoint(held);
        if is_first_at(middle)? {
            held = middle;
        } else {
            waited = middle;
        }
    }
    Ok(HeldSince { revision: held, may_be_earlier: false })
}

impl KnownLocks {
    /// The sorted folders of all queues. A folder is the name of a lock with a slash at the end.
    pub fn folders(&self, reader: &Reader) -> Arc<[Bytes]> {
        self.expire();
        if let Some((_, folders)) = &*self.folders.lock() {
            return Arc::clone(folders);
        }
        let (folders, reads) = search_folders(reader);
        let (folders, kept_for) = (Arc::from(folders), kept_for(reads));
        if !kept_for.is_zero() {
            *self.folders.lock() = Some((Instant::now() + kept_for, Arc::clone(&folders)));
        }
        folders
    }

    /// Drops the cached folders if they have expired.
    pub fn expire(&self) {
        self.folders.lock().take_if(|(until, _)| *until <= Instant::now());
    }

    /// Returns the revision at which the current owner acquired the lock. `joined` is the revision
    /// at which the owner joined the queue. The caller must ensure that the owner is really first
    /// in the queue.
    pub fn held_since(
        &self,
        reader: &Reader,
        folder: &Bytes,
        joined: i64,
    ) -> Result<HeldSince, KvError> {
        let owner = (folder.clone(), joined);
        if let Some(known) = self.owners.lock().get(&owner) {
            return Ok(*known);
        }
        let found = match search_held_since(reader, folder, joined) {
            // A compaction has removed a revision that the search needs. The next request searches
            // again.
            Err(KvError::Etcd(EtcdError::Compacted)) => {
                return Ok(HeldSince { revision: reader.revision(), may_be_earlier: true });
            }
            found => found?,
        };
        let mut owners = self.owners.lock();
        if owners.len() >= OWNERS_MAX {
            owners.clear();
        }
        owners.insert(owner, found);
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_results_of_long_searches_are_kept_and_at_most_for_a_minute() {
        let seconds = [100, 20_000, 100_000, u32::MAX].map(|reads| kept_for(reads).as_secs());
        assert_eq!(seconds, [0, 5, 25, 60]);
    }
}
