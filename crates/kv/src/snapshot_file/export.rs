//! Writes a store in the format of etcd's database.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    sync::Arc,
};

use conclave_bolt::{Layout, Writer};
use conclave_storage::StateError;
use prost::Message;

use super::{
    schema::{
        AUTH, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, BUCKETS, COMPACTED, COMPACTION_SCHEDULED,
        ChangeKey, ENABLED, KEY, LEASE, LOG_INDEX, LOG_TERM, META, STORAGE_VERSION, StoredLease,
        VERSION,
    },
    sort::{Scratch, Sorted, Sorter, Values},
};
use crate::{
    auth::EtcdAuth, following::Users, layout::Numbers, leases::LeaseInfo, listing::put_pair,
    observable::Moment, reader::Reader,
};

/// Why a snapshot cannot be written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The store cannot be read.
    #[error(transparent)]
    Engine(#[from] StateError),
    /// The output cannot be written.
    #[error(transparent)]
    File(#[from] conclave_bolt::Error),
    /// The data does not fit into memory, and sorting it in the scratch file has failed.
    #[error("cannot sort the data on disk: {0}")]
    Scratch(io::Error),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        Self::Scratch(error)
    }
}

/// The log position that etcd records in its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of the leader.
    pub term: u64,
}

/// The contents of a store at one moment, ready to be written.
pub struct Export {
    changes: Sorted,
    /// The leases by id. The ids are `u64` here, because etcd's database sorts them as unsigned
    /// numbers.
    leases: BTreeMap<u64, StoredLease>,
    auth: EtcdAuth,
    compacted: i64,
    revision: i64,
    log: LogPosition,
    protection: Vec<u8>,
    layout: Layout,
}

impl std::fmt::Debug for Export {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Export")
            .field("revision", &self.revision)
            .field("layout", &self.layout)
            .finish_non_exhaustive()
    }
}

impl Reader {
    /// Reads the whole store at this moment, for an etcd snapshot. Other reads and writes continue.
    /// The export keeps up to about 32 MiB in memory. If there is more data, this method calls
    /// `scratch` to create one temporary file, which needs as much space as the snapshot.
    ///
    /// # Errors
    /// Errors of the engine and of the scratch file.
    pub fn export(
        &self,
        log: LogPosition,
        scratch: &mut dyn FnMut() -> io::Result<Box<dyn Scratch>>,
    ) -> Result<Export, ExportError> {
        self.export_until(i64::MAX, log, scratch)
    }

    /// Like [`export`](Self::export), but omits the changes of keys after `revision`, unless they
    /// are compacted.
    ///
    /// # Errors
    /// Errors of the engine and of the scratch file.
    pub fn export_until(
        &self,
        revision: i64,
        log: LogPosition,
        scratch: &mut dyn FnMut() -> io::Result<Box<dyn Scratch>>,
    ) -> Result<Export, ExportError> {
        let (moment, leases, auth) = {
            let state = self.shared.state.read_long();
            let leases = state.leases.infos_from(i64::MIN, usize::MAX);
            (Moment::of(&self.shared, &state), leases, state.auth.to_etcd())
        };
        let mut leases: BTreeMap<_, _> = leases
            .into_iter()
            .map(|LeaseInfo { granted, ttl_seconds, remaining_seconds }| {
                let id = granted.id;
                (id.cast_unsigned(), StoredLease { id, ttl_seconds, remaining_seconds })
            })
            .collect();
        // The history's last generation can outlive the history itself after an error.
        let _pages = Arc::clone(&moment.pages);
        let compacted = moment.compacted;
        let revision = revision.max(compacted).min(moment.newest);
        let mut sorter = Sorter::new(scratch);
        let mut history = moment.history(revision)?.peekable();
        // The revision that a reader of the file would calculate.
        let mut shown = compacted.max(1);
        while let Some(generation) = history.next() {
            let generation = generation?;
            let (key, numbers) = (generation.key(), generation.numbers);
            shown = shown.max(numbers.modified);
            let is_leased = !numbers.is_deletion() && numbers.lease != 0;
            if is_leased && !matches!(history.peek(), Some(Ok(next)) if next.key() == key) {
                // When a lease ends, the store first removes the lease and then deletes its keys.
                // So this key's lease may already be gone. In that case, export the lease with one
                // second left. Without the lease, a restored store would keep the keys forever.
                let id = numbers.lease;
                let ending = StoredLease { id, ttl_seconds: 1, remaining_seconds: 0 };
                leases.entry(id.cast_unsigned()).or_insert(ending);
            }
            let change = ChangeKey::new(numbers.modified, generation.index, numbers.is_deletion());
            // etcd stores only the key of a deletion.
            let numbers = if numbers.is_deletion() { Numbers::default() } else { numbers };
            sorter.add(change, |out| put_pair(key, &numbers, generation.value(), out))?;
        }
        if revision > shown {
            // An imported store can have a newest revision without a change. `etcdutl` marks such
            // a revision with an empty entry.
            sorter.add(ChangeKey::new(revision, 0, false), |_| {})?;
        }
        let changes = sorter.finish();
        let layout = Layout::default();
        let protection = Vec::new();
        let mut export =
            Export { changes, leases, auth, compacted, revision, log, protection, layout };
        export.lay_out()?;
        Ok(export)
    }
}

impl Export {
    /// Replaces the users and roles.
    ///
    /// # Errors
    /// Errors of the scratch file.
    #[doc(hidden)]
    pub fn set_users(&mut self, users: Users) -> Result<(), ExportError> {
        self.auth = users.into();
        self.lay_out()
    }

    /// The key in the bucket `meta` that says how the store is protected. etcd ignores it.
    #[doc(hidden)]
    pub const PROTECTION: &str = "conclaveProtection";

    /// Sets the value of [`Self::PROTECTION`]. An empty value leaves the key out.
    ///
    /// # Errors
    /// Errors of the scratch file.
    #[doc(hidden)]
    pub fn protect(&mut self, protection: Vec<u8>) -> Result<(), ExportError> {
        if protection != self.protection {
            self.protection = protection;
            self.lay_out()?;
        }
        Ok(())
    }

    /// The size of the database in bytes.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.layout.size_bytes()
    }

    /// The revision of the store at the moment of the export.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The version of the database format. This version is the number of an etcd release.
    #[must_use]
    pub fn version(&self) -> &'static str {
        VERSION
    }

    /// Writes the database. Each call writes the same bytes.
    ///
    /// # Errors
    /// Errors of the output and of the scratch file.
    pub fn write_to(&mut self, out: &mut dyn Write) -> Result<(), ExportError> {
        self.fill(Values::Real, out).map(drop)
    }

    fn lay_out(&mut self) -> Result<(), ExportError> {
        self.layout = Layout::default();
        self.layout = self.fill(Values::Any, &mut io::sink())?;
        Ok(())
    }

    fn fill(&mut self, values: Values, out: &mut dyn Write) -> Result<Layout, ExportError> {
        let mut writer = Writer::new(out, self.layout)?;
        for bucket in BUCKETS {
            writer.bucket(bucket.as_bytes())?;
            match bucket {
                AUTH => {
                    writer.put(ENABLED.as_bytes(), &[u8::from(self.auth.enabled)])?;
                    writer.put(AUTH_REVISION.as_bytes(), &self.auth.revision.to_be_bytes())?;
                }
                AUTH_ROLES => {
                    for role in &self.auth.roles {
                        writer.put(&role.name, &role.encode_to_vec())?;
                    }
                }
                AUTH_USERS => {
                    for user in &self.auth.users {
                        writer.put(&user.name, &user.encode_to_vec())?;
                    }
                }
                KEY => self.changes.visit(values, |key, value| {
                    writer.put(key.as_bytes(), value).map_err(ExportError::from)
                })?,
                LEASE => {
                    for (id, lease) in &self.leases {
                        writer.put(&id.to_be_bytes(), &lease.encode_to_vec())?;
                    }
                }
                META => {
                    if !self.protection.is_empty() {
                        writer.put(Self::PROTECTION.as_bytes(), &self.protection)?;
                    }
                    writer.put(LOG_INDEX.as_bytes(), &self.log.index.to_be_bytes())?;
                    // etcd stores the compaction revision under two keys, but only after a
                    // compaction.
                    if self.compacted > 0 {
                        let compacted = ChangeKey::new(self.compacted, 0, false);
                        writer.put(COMPACTED.as_bytes(), compacted.as_bytes())?;
                        writer.put(COMPACTION_SCHEDULED.as_bytes(), compacted.as_bytes())?;
                    }
                    writer.put(STORAGE_VERSION.as_bytes(), VERSION.as_bytes())?;
                    writer.put(LOG_TERM.as_bytes(), &self.log.term.to_be_bytes())?;
                }
                // Leave the other buckets empty, because they would describe the old cluster. With
                // empty buckets, every version of etcd can start a new cluster from the file.
                _ => {}
            }
        }
        Ok(writer.finish()?)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use conclave_api::etcdserverpb::{LeaseGrantRequest, PutRequest};
    use conclave_bolt::Database;
    use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId, Slot, SnapshotMeta};
    use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

    use super::*;
    use crate::{
        Machine, Options,
        command::{self, Revision},
        snapshot_file::import,
    };

    #[test]
    fn keys_of_a_lease_that_is_ending_do_not_become_permanent() {
        let store = |group| MemoryEngine::new().store(GroupId(group), 0).unwrap();
        let (mut machine, reader) = Machine::open(store(1), Options::default()).unwrap();
        let put = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() };
        let commands = [
            command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 }),
            command::put(Revision::Next, &put),
        ];
        let entries = [1, 2].map(|slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: commands[slot as usize - 1].clone(),
        });
        machine.apply(&entries, &|_| false, &mut Vec::new());
        // Remove the lease, which is only the first step of a revocation. The second step would
        // delete the lease's keys.
        reader.shared.state.write().leases.end(7, None).unwrap();

        let mut scratch = || Ok(Box::new(Cursor::new(Vec::new())) as Box<dyn Scratch>);
        let mut file = Vec::new();
        reader.export(LogPosition::default(), &mut scratch).unwrap().write_to(&mut file).unwrap();
        let restored = store(2);
        let meta = SnapshotMeta { slot: Slot(1), ..SnapshotMeta::default() };
        import(&mut Database::open(Cursor::new(file)).unwrap(), &restored, meta, 0).unwrap();
        let (_machine, reader) = Machine::open(restored, Options::default()).unwrap();
        let leases = reader.leases();
        assert_eq!((leases.len(), leases[0].granted.id, leases[0].ttl_seconds), (1, 7, 1));
        assert_eq!(reader.lease_keys(leases[0].granted).unwrap(), ["a"]);
    }
}
