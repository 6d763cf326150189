//! Defines the buckets of etcd's database, and the format of their keys.

use std::fmt;

/// The name of the bucket that contains all changes of keys, sorted by revision.
pub(super) const KEY: &str = "key";
pub(super) const ALARM: &str = "alarm";
pub(super) const LEASE: &str = "lease";
pub(super) const MEMBERS: &str = "members";
pub(super) const META: &str = "meta";
pub(super) const AUTH: &str = "auth";
pub(super) const AUTH_ROLES: &str = "authRoles";
pub(super) const AUTH_USERS: &str = "authUsers";

/// All buckets in the database of etcd [`VERSION`], in the order of the file.
pub(super) const BUCKETS: [&str; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, "cluster", KEY, LEASE, MEMBERS, "members_removed", META];

/// Keys of the bucket `auth`.
pub(super) const ENABLED: &str = "authEnabled";
pub(super) const AUTH_REVISION: &str = "authRevision";
/// Keys of the bucket `meta`. Two of these keys store a compaction revision, because etcd first
/// schedules a compaction and later completes it.
pub(super) const LOG_INDEX: &str = "consistent_index";
pub(super) const COMPACTED: &str = "finishedCompactRev";
pub(super) const COMPACTION_SCHEDULED: &str = "scheduledCompactRev";
pub(super) const STORAGE_VERSION: &str = "storageVersion";
pub(super) const LOG_TERM: &str = "term";

/// The etcd version whose database format this module writes. Both etcd 3.6 and 3.7 read the 3.6
/// format, but etcd 3.6 refuses the 3.7 format.
pub(super) const VERSION: &str = "3.6.0";

/// Maximum revision in a database. A higher revision means that the file is damaged. Accepting it
/// could make the revision counter overflow later.
pub(super) const REVISION_MAX: i64 = 1 << 62;

/// The length of a `ChangeKey` in bytes, without the `t` that marks a deletion.
const POSITION_BYTES: usize = 17;
const DELETION_MARK: u8 = b't';

/// The key under which etcd stores a change in the bucket `key`. It consists of the revision, `_`,
/// the index of the change within the revision, and `t` if the change is a deletion. Both numbers
/// are big-endian.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangeKey(pub(super) [u8; POSITION_BYTES + 1]);

impl ChangeKey {
    pub(super) fn new(revision: i64, index: u32, is_deletion: bool) -> Self {
        let mut key = [0; POSITION_BYTES + 1];
        key[..8].copy_from_slice(&revision.to_be_bytes());
        key[8] = b'_';
        key[9..POSITION_BYTES].copy_from_slice(&u64::from(index).to_be_bytes());
        if is_deletion {
            key[POSITION_BYTES] = DELETION_MARK;
        }
        Self(key)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        let is_deletion = self.0[POSITION_BYTES] == DELETION_MARK;
        &self.0[..POSITION_BYTES + usize::from(is_deletion)]
    }

    /// Decodes a key into revision, index, and whether the change is a deletion.
    pub(super) fn decode(key: &[u8]) -> Option<(i64, u32, bool)> {
        let is_deletion = match key.get(POSITION_BYTES..)? {
            [] => false,
            [DELETION_MARK] => true,
            _ => return None,
        };
        let revision = i64::from_be_bytes(*key.first_chunk()?);
        let index = u64::from_be_bytes(*key.get(9..)?.first_chunk()?);
        let is_valid = key[8] == b'_' && (1..=REVISION_MAX).contains(&revision);
        is_valid.then_some((revision, index.try_into().ok()?, is_deletion))
    }
}

impl fmt::Debug for ChangeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Self::decode(self.as_bytes()))
    }
}

/// A lease, as etcd stores it.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredLease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl_seconds: i64,
    /// The remaining time to live in seconds. 0 means that the full time remains.
    #[prost(int64, tag = "3")]
    pub(super) remaining_seconds: i64,
}
