//! Keeps the leases that a group has granted, and the keys attached to each lease.
//!
//! All replicas have the same leases, and no replica uses a clock to end them: a lease ends only by
//! a command in the log. The leader uses a [`Lessor`](crate::Lessor) to find expired leases. Only
//! two durations are replicated: the granted time to live, and the remaining time that the leader
//! last recorded in the log.
//!
//! # Rules
//!
//! 1. A key can belong only to a lease that exists. So the command that ends a lease also deletes
//!    the keys of this lease, all at one revision.
//! 2. An id can be granted again after its lease has ended. So a command of the leader identifies a
//!    lease by its id and the log position of its grant. Such a command never affects a later lease
//!    with the same id.
//! 3. At most [`LEASES_MAX`] leases exist at a time.
//!
//! # Storage
//!
//! A lease takes about 120 bytes of memory. Each attached key takes about 50 bytes plus its length.
//! Each checkpoint writes the records of changed leases to the engine. These records do not list
//! the attached keys. When the store loads its state, it reads the lease of each key from the
//! index.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_consensus::Slot;
use conclave_storage::{StateError, StateView};
use crc32fast::Hasher;

use crate::{
    auth::{End, Union},
    command::KvError,
    layout::{self, LEASES, damaged},
};

/// Maximum number of leases that exist in a group at the same time.
pub const LEASES_MAX: usize = 1 << 20;
/// Maximum time to live of a lease, in seconds. This is etcd's limit.
pub const LEASE_TTL_MAX_SECONDS: i64 = 9_000_000_000;

/// Estimated memory for each pending lease change, including the key-value pair that the next
/// checkpoint writes for it.
const CHANGE_COST_BYTES: usize = 96;

/// Estimated memory of a lease, including its deadline on the leader.
const LEASE_COST_BYTES: usize = 320;
/// Estimated memory of an attached key, without the bytes of the key.
const KEY_COST_BYTES: usize = 50;

/// Identifies one grant of a lease. The lease's id alone is not enough, because a new lease can get
/// the same id after this lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Granted {
    /// The lease id, which is never 0.
    pub id: i64,
    /// The log position of the grant.
    pub slot: Slot,
}

/// The replicated data of a lease, without its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The grant of the lease.
    pub granted: Granted,
    /// The granted time to live, in seconds. Each renewal restarts this time.
    pub ttl_seconds: i64,
    /// The remaining time that the leader last recorded in the log, in seconds; 0 means the full
    /// time.
    pub remaining_seconds: i64,
}

/// A change of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// The lease was granted.
    Granted(LeaseInfo),
    /// The lease was revoked or has expired.
    Ended(Granted),
}

/// An observer that is notified of the grant and the end of leases. The observer is called after
/// readers can see the changes. It runs on the apply thread, so it must not block.
pub trait LeaseObserver: Send + Sync + std::fmt::Debug {
    /// Called after leases were granted or have ended. The changes are in the order in which they
    /// were applied, and include changes that are replayed at startup. Changes that come from a
    /// snapshot are not reported.
    fn leases_changed(&self, changes: &[LeaseChange]);
}

#[derive(Debug)]
struct Lease {
    granted: Slot,
    ttl_seconds: i64,
    remaining_seconds: i64,
    keys: BTreeSet<Box<[u8]>>,
    key_bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<i64, Lease>,
    /// The estimated memory of all attached keys.
    attached_bytes: usize,
    /// The leases that changed since the last checkpoint. An id can occur several times.
    changed: Vec<i64>,
    /// Changes that the observer has not received yet.
    unreported: Vec<LeaseChange>,
}

/// A lease that has ended, with the keys to delete.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) keys: BTreeSet<Box<[u8]>>,
}

impl Leases {
    /// Loads the leases of a checkpoint. The caller must then attach their keys.
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        let applied = view.checkpoint().map_or(Slot(0), |checkpoint| checkpoint.meta.slot);
        let mut leases = Self::default();
        for pair in view.scan(std::ops::Bound::Included(&[LEASES])) {
            let (key, record) = pair?;
            if key.first() != Some(&LEASES) {
                break;
            }
            let id = layout::lease_of(&key)?;
            let (granted, ttl_seconds, remaining_seconds) = layout::read_lease(&record)?;
            let is_sound = id != 0
                && granted <= applied
                && (1..=LEASE_TTL_MAX_SECONDS).contains(&ttl_seconds)
                && (0..=ttl_seconds).contains(&remaining_seconds);
            if !is_sound || leases.all.len() == LEASES_MAX {
                return Err(damaged("a lease's record is invalid or contradicts the checkpoint"));
            }
            leases.all.insert(id, Lease::new(granted, ttl_seconds, remaining_seconds));
        }
        Ok(leases)
    }

    pub(crate) fn grant(&mut self, id: i64, ttl_seconds: i64, slot: Slot) -> Result<(), KvError> {
        if ttl_seconds > LEASE_TTL_MAX_SECONDS {
            return Err(EtcdError::LeaseTtlTooLarge.into());
        }
        if id == 0 || ttl_seconds < 1 {
            return Err(KvError::Malformed);
        }
        let is_full = self.all.len() >= LEASES_MAX;
        let Entry::Vacant(place) = self.all.entry(id) else {
            return Err(EtcdError::LeaseExist.into());
        };
        if is_full {
            return Err(KvError::TooManyLeases);
        }
        let lease = place.insert(Lease::new(slot, ttl_seconds, 0));
        self.unreported.push(LeaseChange::Granted(lease.info(id)));
        self.changed.push(id);
        Ok(())
    }

    /// Ends a lease and returns its keys, which the caller must delete. Returns `None` if the lease
    /// does not exist. If `slot` is given, also returns `None` for a lease that was granted at
    /// another slot.
    pub(crate) fn end(&mut self, id: i64, slot: Option<Slot>) -> Option<Ended> {
        let granted = self.all.get(&id)?.granted;
        if slot.is_some_and(|slot| slot != granted) {
            return None;
        }
        let Lease { keys, key_bytes, .. } = self.all.remove(&id)?;
        self.attached_bytes -= key_bytes + keys.len() * KEY_COST_BYTES;
        self.changed.push(id);
        self.unreported.push(LeaseChange::Ended(Granted { id, slot: granted }));
        Some(Ended { keys })
    }

    /// Records the remaining time of a lease; 0 means the full time.
    pub(crate) fn checkpoint(&mut self, granted: Granted, remaining_seconds: i64) {
        let Some(lease) =
            self.all.get_mut(&granted.id).filter(|lease| lease.granted == granted.slot)
        else {
            return;
        };
        let remaining_seconds = remaining_seconds.clamp(0, lease.ttl_seconds);
        if lease.remaining_seconds != remaining_seconds {
            lease.remaining_seconds = remaining_seconds;
            self.changed.push(granted.id);
        }
    }

    /// Changes the time to live of a lease. No keeper may run, because none learns of this.
    pub(crate) fn set_ttl(&mut self, id: i64, ttl_seconds: i64) {
        if let Some(lease) = self.all.get_mut(&id).filter(|of| of.ttl_seconds != ttl_seconds) {
            (lease.ttl_seconds, lease.remaining_seconds) = (ttl_seconds, 0);
            self.changed.push(id);
        }
    }

    /// Call this after a key has moved to another lease. `before` is the old lease and `now` is the
    /// new one; 0 means no lease.
    pub(crate) fn attach(&mut self, key: &[u8], before: i64, now: i64) {
        if before == now {
            return;
        }
        self.detach(key, before);
        if now != 0
            && let Some(lease) = self.all.get_mut(&now)
            && lease.keys.insert(key.into())
        {
            lease.key_bytes += key.len();
            self.attached_bytes += key.len() + KEY_COST_BYTES;
        }
    }

    /// Call this after a key was deleted. `before` is the key's lease; 0 means no lease.
    pub(crate) fn detach(&mut self, key: &[u8], before: i64) {
        if before != 0
            && let Some(lease) = self.all.get_mut(&before)
            && lease.keys.remove(key)
        {
            lease.key_bytes -= key.len();
            self.attached_bytes -= key.len() + KEY_COST_BYTES;
        }
    }

    pub(crate) fn contains(&self, id: i64) -> bool {
        self.all.contains_key(&id)
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// The estimated memory of all leases and their keys.
    pub(crate) fn size_bytes(&self) -> usize {
        self.all.len() * LEASE_COST_BYTES + self.attached_bytes
    }

    pub(crate) fn info(&self, id: i64) -> Option<LeaseInfo> {
        self.all.get(&id).map(|lease| lease.info(id))
    }

    /// At most `leases_max` leases in id order, starting at `from`.
    pub(crate) fn infos_from(&self, from: i64, leases_max: usize) -> Vec<LeaseInfo> {
        self.all.range(from..).take(leases_max).map(|(id, lease)| lease.info(*id)).collect()
    }

    /// At most `keys_max` keys of a lease, in order. If `after` is given, only keys greater than
    /// `after` are included. `None` if the lease does not exist.
    pub(crate) fn keys(
        &self,
        granted: Granted,
        after: Option<&[u8]>,
        keys_max: usize,
    ) -> Option<Vec<Bytes>> {
        use std::ops::Bound::{Excluded, Unbounded};
        let lease = self.all.get(&granted.id).filter(|lease| lease.granted == granted.slot)?;
        let from = after.map_or(Unbounded, Excluded);
        let keys = lease.keys.range::<[u8], _>((from, Unbounded));
        Some(keys.take(keys_max).map(|key| Bytes::copy_from_slice(key)).collect())
    }

    /// All keys of a lease, in ascending order. Empty if the lease does not exist.
    pub(crate) fn attached(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.all.get(&id).into_iter().flat_map(|lease| lease.keys.iter().map(AsRef::as_ref))
    }

    /// The number of a lease's keys, and their total length.
    pub(crate) fn weight(&self, id: i64) -> (usize, usize) {
        self.all.get(&id).map_or((0, 0), |lease| (lease.keys.len(), lease.key_bytes))
    }

    /// Whether `ranges` contains all keys of a lease. Also true if the lease does not exist.
    pub(crate) fn are_keys_in(&self, id: i64, ranges: &Union<'_>) -> bool {
        use std::ops::Bound::{Included, Unbounded};
        let Some(lease) = self.all.get(&id) else { return true };
        let mut from = Unbounded;
        while let Some(key) = lease.keys.range::<[u8], _>((from, Unbounded)).next() {
            match ranges.reach(key) {
                Some(End::Before(end)) => from = Included(&end[..]),
                reached => return reached.is_some(),
            }
        }
        true
    }

    /// Estimated memory of the changes that are not in a checkpoint yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.changed.len() * CHANGE_COST_BYTES
    }

    /// Returns the changed lease records for a checkpoint, in ascending key order. A value of
    /// `None` means that the checkpoint must remove the record from the state engine. The next call
    /// returns only later changes.
    pub(crate) fn freeze(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        changed.dedup();
        let pair = |id: i64| {
            let record = self.all.get(&id).map(|lease| {
                layout::lease_record(lease.granted, lease.ttl_seconds, lease.remaining_seconds)
            });
            (layout::lease_key(id), record)
        };
        changed.into_iter().map(pair).collect()
    }

    /// Adds all leases to a checksum, but not the keys of these leases. The checksum of the history
    /// already includes these keys.
    pub(crate) fn hash(&self, hasher: &mut Hasher) {
        for (id, lease) in &self.all {
            hasher.update(&id.to_le_bytes());
            hasher.update(&lease.granted.0.to_le_bytes());
            hasher.update(&lease.ttl_seconds.to_le_bytes());
            hasher.update(&lease.remaining_seconds.to_le_bytes());
        }
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_unreported(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.unreported)
    }
}

impl Lease {
    fn new(granted: Slot, ttl_seconds: i64, remaining_seconds: i64) -> Self {
        Self { granted, ttl_seconds, remaining_seconds, keys: BTreeSet::new(), key_bytes: 0 }
    }

    fn info(&self, id: i64) -> LeaseInfo {
        LeaseInfo {
            granted: Granted { id, slot: self.granted },
            ttl_seconds: self.ttl_seconds,
            remaining_seconds: self.remaining_seconds,
        }
    }
}
