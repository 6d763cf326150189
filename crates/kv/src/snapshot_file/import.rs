//! Fills a new store from etcd's database.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, Seek},
    sync::Arc,
};

use bytes::Bytes;
use conclave_api::{
    authpb::{Permission, Role, User, permission::Type},
    conclave::kv::v1::CheckpointRecord,
    mvccpb::KeyValue,
};
use conclave_bolt::{Bucket, Database};
use conclave_consensus::SnapshotMeta;
use conclave_storage::{Job, StateError, StateStore};
use prost::Message;

use super::schema::{
    ALARM, AUTH, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, COMPACTED, COMPACTION_SCHEDULED, ChangeKey,
    ENABLED, KEY, LEASE, LOG_INDEX, META, REVISION_MAX, StoredLease,
};
use crate::{
    auth::{Auth, EtcdAuth},
    checkpoint::CheckpointJob,
    feature::{Feature, LEVEL_FIRST},
    following::Users,
    generations::newest_at,
    head::{HeadEntry, NOWHERE},
    layout::{self, FORMAT_OF_SNAPSHOTS, Numbers},
    leases::{LEASE_TTL_MAX_SECONDS, LEASES_MAX},
    removal::Garbage,
    validate::KEY_BYTES_MAX,
};

/// The import collects this many bytes of changes before it writes them to the store.
const PART_BYTES: usize = 32 << 20;
/// The estimated memory that a change takes in addition to its key and value.
const CHANGE_COST_BYTES: usize = 128;
/// The revision of a store without any change.
const FIRST_REVISION: i64 = 1;
/// The compaction revision of a store that was never compacted.
const NEVER_COMPACTED: i64 = -1;

/// Why a database cannot be imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file is not an intact database.
    #[error(transparent)]
    File(#[from] conclave_bolt::Error),
    /// The database belongs to another program.
    #[error("this is a bbolt database, but not one of etcd: it has no bucket {0:?}")]
    NotEtcd(&'static str),
    /// The contents of an entry are invalid.
    #[error("the entry {key} of the bucket {bucket:?} is damaged: {why}")]
    Damaged {
        /// The bucket.
        bucket: &'static str,
        /// The key of the entry.
        key: String,
        /// What is wrong with the entry.
        why: &'static str,
    },
    /// A key of etcd is longer than this store allows.
    #[error(
        "the key that starts with {start:?} has {length} bytes, and conclave stores keys of at \
         most {KEY_BYTES_MAX}: delete it from etcd and compact the history first"
    )]
    KeyTooLong {
        /// The start of the key.
        start: String,
        /// The length of the key.
        length: usize,
    },
    /// There are more leases than this store allows.
    #[error("there are more than {LEASES_MAX} leases")]
    TooManyLeases,
    /// The revision would become too large.
    #[error("the revision {0} cannot be increased by this much")]
    Revision(i64),
    /// The store cannot be written.
    #[error(transparent)]
    Engine(#[from] StateError),
}

/// The result of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The newest revision.
    pub revision: i64,
    /// The oldest readable revision, or −1 if the data was never compacted.
    pub compact_revision: i64,
    /// The feature level of the store.
    pub feature_level: u32,
}

/// Fills a new store from a database of etcd. `meta` describes the store's first checkpoint. The
/// slot in `meta` must be above 0.
///
/// If `revision_bump` is not 0, it is added to the store's revision, and all revisions below this
/// sum are compacted. A large enough bump protects clients that began a watch before the restore.
/// When such a client resumes its watch, it gets an error instead of an incomplete history.
///
/// The import keeps all leases, all users and all changes of one revision in memory. Apart from
/// these, it uses a bounded amount of memory.
///
/// # Errors
/// See [`ImportError`]. After an error, the store has only a part of the data and must be deleted.
pub fn import<R: Read + Seek>(
    database: &mut Database<R>,
    store: &Arc<dyn StateStore>,
    meta: SnapshotMeta,
    revision_bump: u64,
) -> Result<Imported, ImportError> {
    import_at_level(database, store, meta, revision_bump, LEVEL_FIRST)
}

/// [Fills](import) a new store. The store's [feature level](crate::feature) is at least
/// `first_level`.
///
/// # Errors
/// The same errors as [`import`].
pub fn import_at_level<R: Read + Seek>(
    database: &mut Database<R>,
    store: &Arc<dyn StateStore>,
    meta: SnapshotMeta,
    revision_bump: u64,
    first_level: u32,
) -> Result<Imported, ImportError> {
    import_with_users(database, store, meta, revision_bump, first_level, None)
}

/// Like [`import_at_level`], but `users` replace the users and roles of the database.
///
/// # Errors
/// The same errors as [`import`].
pub fn import_with_users<R: Read + Seek>(
    database: &mut Database<R>,
    store: &Arc<dyn StateStore>,
    meta: SnapshotMeta,
    revision_bump: u64,
    first_level: u32,
    users: Option<Users>,
) -> Result<Imported, ImportError> {
    let buckets = database.buckets()?;
    let mut source = Source { database, buckets };
    let numbers = source.numbers()?;
    let leases = source.leases()?;
    let damaged = |why| ImportError::Damaged { bucket: AUTH, key: ENABLED.to_owned(), why };
    let auth = users.map_or_else(|| source.auth(), |users| Ok(users.into()))?;
    let auth = Auth::from_etcd(auth).map_err(damaged)?;
    let of_data = if auth.has_changes() { Feature::Users.level() } else { LEVEL_FIRST };
    let feature_level = of_data.max(first_level);
    let mut parts = Parts {
        store,
        meta,
        leases: leases.keys().copied().collect(),
        entries: Vec::new(),
        bytes: 0,
        orphans: BTreeSet::new(),
        revision: FIRST_REVISION,
        last_deletion: 0,
    };
    source.each(KEY, true, &mut |key, value| parts.add(key, value))?;

    let mut compacted = numbers.compacted.unwrap_or(NEVER_COMPACTED);
    // The compaction revision can be higher than the revision of the last change in the database.
    // This happens if the newest changes were deletions and a compaction has removed them.
    let mut revision = parts.revision.max(compacted);
    if revision_bump > 0 {
        let bumped = i64::try_from(revision_bump).ok().and_then(|bump| revision.checked_add(bump));
        revision =
            bumped.filter(|it| *it <= REVISION_MAX).ok_or(ImportError::Revision(revision))?;
        compacted = revision;
    }
    let slot = parts.meta.slot;
    let leases = leases.into_iter().map(|(id, (ttl_seconds, remaining_seconds))| {
        (layout::lease_key(id), Some(layout::lease_record(slot, ttl_seconds, remaining_seconds)))
    });
    let record = CheckpointRecord {
        compact_revision: compacted,
        feature_level: if feature_level > LEVEL_FIRST { feature_level } else { 0 },
        ..parts.record(revision)
    };
    parts.write(record, leases.collect(), auth.changed_pairs())?;
    parts.release_orphans()?;
    Ok(Imported { revision, compact_revision: compacted, feature_level })
}

/// How much of etcd's log a database already contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogState {
    /// The index of the last entry that the database contains.
    pub index: u64,
    /// Whether an alarm is active. If so, etcd would refuse some of the log entries after `index`.
    pub has_alarms: bool,
    /// Whether authentication is enabled.
    pub has_auth: bool,
}

/// Reads the log position from a database.
///
/// # Errors
/// See [`ImportError`].
pub fn log_state<R: Read + Seek>(database: &mut Database<R>) -> Result<LogState, ImportError> {
    let buckets = database.buckets()?;
    let mut source = Source { database, buckets };
    let index = source.numbers()?.log_index;
    let mut has_alarms = false;
    source.each(ALARM, false, &mut |_, _| {
        has_alarms = true;
        Ok(())
    })?;
    let mut has_auth = false;
    source.each(AUTH, false, &mut |key, value| {
        has_auth |= key == ENABLED.as_bytes() && value == [1];
        Ok(())
    })?;
    Ok(LogState { index, has_alarms, has_auth })
}

/// Reads the oldest readable revision of a database. `None` if it was never compacted.
///
/// # Errors
/// See [`ImportError`].
pub fn read_compaction<R: Read + Seek>(
    database: &mut Database<R>,
) -> Result<Option<i64>, ImportError> {
    let buckets = database.buckets()?;
    Ok(Source { database, buckets }.numbers()?.compacted)
}

/// Reads the revision of a database's last change or compaction, or 0. Keeps no keys in memory.
///
/// # Errors
/// See [`ImportError`].
#[doc(hidden)]
pub fn read_revision<R: Read + Seek>(database: &mut Database<R>) -> Result<i64, ImportError> {
    let buckets = database.buckets()?;
    let mut source = Source { database, buckets };
    let mut newest = source.numbers()?.compacted.unwrap_or(0);
    source.each(KEY, true, &mut |key, _| {
        let (revision, ..) =
            ChangeKey::decode(key).ok_or(Refusal::Damaged("its key is not a revision"))?;
        newest = newest.max(revision);
        Ok(())
    })?;
    Ok(newest)
}

/// Reads the users and roles of a database.
pub(super) fn users<R: Read + Seek>(database: &mut Database<R>) -> Result<EtcdAuth, ImportError> {
    let buckets = database.buckets()?;
    Source { database, buckets }.auth()
}

/// The numbers that the bucket `meta` contains.
struct StoredNumbers {
    compacted: Option<i64>,
    log_index: u64,
}

struct Source<'a, R> {
    database: &'a mut Database<R>,
    buckets: Vec<Bucket>,
}

impl<R: Read + Seek> Source<'_, R> {
    /// Passes the entries of a bucket to `take`. If `take` finds a damaged entry, the error names
    /// the bucket and the key.
    fn each(
        &mut self,
        name: &'static str,
        is_required: bool,
        take: &mut Take<'_>,
    ) -> Result<(), ImportError> {
        let Some(bucket) = self.buckets.iter().find(|bucket| bucket.name == name.as_bytes()) else {
            return if is_required { Err(ImportError::NotEtcd(name)) } else { Ok(()) };
        };
        let mut entries = self.database.entries(bucket)?;
        while let Some((key, value)) = entries.next()? {
            take(key, value).map_err(|refusal| match refusal {
                Refusal::Damaged(why) => {
                    let key = key.escape_ascii().to_string();
                    ImportError::Damaged { bucket: name, key, why }
                }
                Refusal::Other(error) => error,
            })?;
        }
        Ok(())
    }

    fn numbers(&mut self) -> Result<StoredNumbers, ImportError> {
        let mut numbers = StoredNumbers { compacted: None, log_index: 0 };
        self.each(META, true, &mut |key, value| {
            if key == LOG_INDEX.as_bytes() {
                numbers.log_index = number(value)?;
            } else if [COMPACTED, COMPACTION_SCHEDULED].iter().any(|name| name.as_bytes() == key) {
                // Treat a scheduled compaction like a completed one, because etcd would complete it
                // at the next start.
                let revision = match ChangeKey::decode(value) {
                    Some((revision, ..)) => revision,
                    // No change has the revision 0, but etcd accepts a compaction to it.
                    None if value == ChangeKey::new(0, 0, false).as_bytes() => 0,
                    None => return Err(Refusal::Damaged("it is no revision")),
                };
                numbers.compacted = numbers.compacted.max(Some(revision));
            }
            Ok(())
        })?;
        Ok(numbers)
    }

    /// The time to live and the remaining time of each lease.
    fn leases(&mut self) -> Result<BTreeMap<i64, (i64, i64)>, ImportError> {
        let mut leases = BTreeMap::new();
        self.each(LEASE, false, &mut |_, value| {
            let StoredLease { id, ttl_seconds, remaining_seconds } = decode(value)?;
            if id == 0 {
                return Err(Refusal::Damaged("a lease has no id"));
            }
            let ttl_seconds = ttl_seconds.clamp(1, LEASE_TTL_MAX_SECONDS);
            leases.insert(id, (ttl_seconds, remaining_seconds.clamp(0, ttl_seconds)));
            if leases.len() > LEASES_MAX {
                return Err(Refusal::Other(ImportError::TooManyLeases));
            }
            Ok(())
        })?;
        Ok(leases)
    }

    fn auth(&mut self) -> Result<EtcdAuth, ImportError> {
        let mut auth = EtcdAuth::default();
        self.each(AUTH, false, &mut |key, value| {
            if key == ENABLED.as_bytes() {
                auth.enabled = value == [1];
            } else if key == AUTH_REVISION.as_bytes() {
                auth.revision = number(value)?;
            }
            Ok(())
        })?;
        self.each(AUTH_ROLES, false, &mut |_, value| {
            auth.roles.push(join_permissions(decode(value)?));
            Ok(())
        })?;
        self.each(AUTH_USERS, false, &mut |_, value| {
            auth.users.push(decode::<User>(value)?);
            Ok(())
        })?;
        Ok(auth)
    }
}

/// Joins the permissions that a role has for the same range. etcd can store several of them, and
/// allows what any of them allows. This store keeps one permission for each range.
fn join_permissions(role: Role) -> Role {
    let mut joined = BTreeMap::new();
    for permission in role.key_permission {
        let range = (permission.key.clone(), permission.range_end.clone());
        let kind = permission.perm_type;
        let first: &mut Permission = joined.entry(range).or_insert(permission);
        if first.perm_type != kind {
            // An unknown type stays, so that the import refuses it.
            let mut kinds = [first.perm_type, kind].into_iter();
            let unknown = kinds.find(|kind| Type::try_from(*kind).is_err());
            first.perm_type = unknown.unwrap_or(Type::Readwrite as i32);
        }
    }
    Role { name: role.name, key_permission: joined.into_values().collect() }
}

/// Imports the key and the value of an entry.
type Take<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Refusal> + 'a;

/// Why an entry cannot be imported.
enum Refusal {
    Damaged(&'static str),
    Other(ImportError),
}

fn number(value: &[u8]) -> Result<u64, Refusal> {
    let number = value.try_into().map_err(|_| Refusal::Damaged("it is no number"))?;
    Ok(u64::from_be_bytes(number))
}

fn decode<M: Message + Default>(value: &[u8]) -> Result<M, Refusal> {
    M::decode(value).map_err(|_| Refusal::Damaged("its message is malformed"))
}

/// Collects changes in revision order and writes them to the store as checkpoints.
struct Parts<'a> {
    store: &'a Arc<dyn StateStore>,
    meta: SnapshotMeta,
    leases: BTreeSet<i64>,
    entries: Vec<HeadEntry>,
    bytes: usize,
    /// Keys that still exist although their lease does not exist.
    orphans: BTreeSet<Bytes>,
    revision: i64,
    last_deletion: i64,
}

impl Parts<'_> {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Refusal> {
        let (modified, index, is_deletion) =
            ChangeKey::decode(key).ok_or(Refusal::Damaged("its key is not a revision"))?;
        if modified > self.revision && self.bytes >= PART_BYTES {
            let record = self.record(self.revision);
            self.write(record, Vec::new(), Vec::new())
                .map_err(|error| Refusal::Other(error.into()))?;
        }
        self.revision = modified;
        let KeyValue { key, create_revision: created, version, value, lease, .. } = decode(value)?;
        if key.is_empty() {
            // Skip an entry with an empty key. `etcdutl snapshot restore --bump-revision` writes
            // such an entry to increase the revision.
            return Ok(());
        }
        if key.len() > KEY_BYTES_MAX {
            let start = key[..40].escape_ascii().to_string();
            let length = key.len();
            return Err(Refusal::Other(ImportError::KeyTooLong { start, length }));
        }
        let numbers = if is_deletion {
            self.last_deletion = modified;
            Numbers { modified, ..Numbers::default() }
        } else if (1..=modified).contains(&created) && version > 0 {
            Numbers { created, modified, version, lease }
        } else {
            return Err(Refusal::Damaged("its revisions contradict each other"));
        };
        if numbers.lease == 0 || self.leases.contains(&numbers.lease) {
            self.orphans.remove(&key);
        } else {
            self.orphans.insert(key.clone());
        }
        let payload: Arc<[u8]> =
            [&key[..], if is_deletion { &[] } else { &value[..] }].concat().into();
        self.bytes += payload.len() + CHANGE_COST_BYTES;
        self.entries.push(HeadEntry {
            payload,
            key_bytes: key.len() as u32,
            index,
            numbers,
            previous: NOWHERE,
            replaced: 0,
        });
        Ok(())
    }

    /// Creates the checkpoint record for `revision`. The record says that nothing is compacted, so
    /// that the store removes no changes before the import is complete.
    fn record(&self, revision: i64) -> CheckpointRecord {
        CheckpointRecord {
            format: FORMAT_OF_SNAPSHOTS,
            top_revision: revision,
            readable_revision: revision,
            compact_revision: NEVER_COMPACTED,
            compact_target: NEVER_COMPACTED,
            last_deletion_revision: self.last_deletion,
            ..CheckpointRecord::default()
        }
    }

    /// Writes a checkpoint with the collected changes, and with the pairs in `leases` and `auth`.
    fn write(
        &mut self,
        record: CheckpointRecord,
        leases: Vec<(Bytes, Option<Bytes>)>,
        auth: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), StateError> {
        self.bytes = 0;
        let job = CheckpointJob {
            store: Arc::clone(self.store),
            meta: self.meta.clone(),
            record,
            entries: Arc::new(std::mem::take(&mut self.entries)),
            stores_once: false,
            live_keys: 0,
            outcomes: Arc::default(),
            leases,
            auth,
            transactions: Vec::new(),
            garbage: Arc::new(Garbage::of(None)),
        };
        Box::new(job).run()
    }

    /// Removes the lease id from every key whose lease does not exist. etcd keeps such keys, and
    /// ignores the lease id.
    fn release_orphans(&self) -> Result<(), StateError> {
        let (mut generations, mut index) = (Vec::new(), Vec::new());
        for key in &self.orphans {
            let Some((newest, value)) = newest_at(&**self.store, key, i64::MAX)? else { continue };
            let stored_key = layout::generation_key(key, newest.modified);
            let stored = self.store.get(&stored_key)?.unwrap_or_default();
            let (_, change, _) = layout::read_generation(&stored, newest.modified)?;
            let numbers = Numbers { lease: 0, ..newest };
            let mut stored = Vec::new();
            layout::put_generation(&mut stored, &numbers, change, &value);
            generations.push((Bytes::from(stored_key), Some(Bytes::from(stored))));
            let (mut stored_key, mut stored) = (Vec::new(), Vec::new());
            layout::put_index_key(&mut stored_key, key);
            layout::put_index(&mut stored, &numbers, &value);
            index.push((stored_key.into(), Some(stored.into())));
        }
        match self.store.checkpoint().filter(|_| !index.is_empty()) {
            Some(checkpoint) => {
                self.store.ingest(checkpoint, &mut generations.into_iter().chain(index))
            }
            None => Ok(()),
        }
    }
}
