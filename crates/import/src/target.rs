//! Writes to the target cluster, and keeps a record of the import's position there.
//!
//! # The record
//! 1. Each transaction of the import also writes the record. So the record always has the exact
//!    position.
//! 2. Each transaction requires that the record is unchanged. So if two imports run, only one
//!    continues. After its own first write of the record, an import stops as soon as it finds a new
//!    record of another process. Before that write, the import tolerates up to
//!    `FOREIGN_RECORDS_MAX` such records.
//! 3. The record also contains the revision that the import expects the target to have after the
//!    transaction. If the target is at a different revision, a lease has expired there or a client
//!    has written there.
//! 4. A very large transaction leaves no room for the record. So the import first updates the
//!    record to announce this transaction.
//!
//! A *twin* is a target with the same revisions as the source. A twin has no record, because
//! writing the record would create revisions that the source does not have.

use std::cell::Cell;

use bytes::Bytes;
use conclave_api::etcdserverpb::RangeRequest;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_client::{Client, Compare, Delete, Error, Get, Is, Keys, Op, Put, Revision, Txn};
use serde::{Deserialize, Serialize};

use super::changes::Changes;
use super::stop::{CONTINUE, Stop, TARGET, is_too_large};

/// The key of the record.
pub(super) const RECORD: &str = "conclave-import/position";

/// Maximum number of new records from other processes that an import tolerates. A killed import can
/// leave two records: the last one that it wrote, and one in a transaction that arrives late. A
/// third record means that another import is still running.
const FOREIGN_RECORDS_MAX: u32 = 2;

/// The position of an import, which the import writes to a key of the target. The value of this key
/// is JSON, so that a person can read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The cluster id of the source, in hexadecimal form.
    pub(super) source: String,
    pub(super) prefix: String,
    /// The target has all changes up to this revision of the source. `None` until all keys are
    /// copied.
    pub(super) revision: Option<i64>,
    /// The revision that the import expected the target to have after the write of this record.
    creates: i64,
    /// Whether the next transaction is so large that it is written without a record.
    announces: bool,
    /// A random number that identifies the process.
    process: u64,
}

/// The state of the target when an attempt to import begins.
pub(super) struct Seen {
    /// The newest revision of the target.
    pub(super) revision: Revision,
    /// The [`Record`] that the target has, and the revision at which it was written.
    pub(super) record: Option<(Record, Revision)>,
}

pub(super) struct Target {
    pub(super) client: Client,
    /// A template for the records that this import writes. Only its fields `source`, `prefix` and
    /// `process` are used. The position that was last written is in `recorded`.
    record: Record,
    recorded: Cell<Option<i64>>,
    /// The revision at which the record was written; 0 if there is no record.
    record_revision: Cell<Revision>,
    /// The target's newest revision, as far as the import knows. The actual revision is higher if
    /// another client has written to the target in the meantime.
    revision: Cell<Revision>,
    /// Whether this process has written the record.
    has_written: Cell<bool>,
    /// Number of times that this process has found a new record of another process.
    foreign_records: Cell<u32>,
    is_twin: Cell<bool>,
}

impl Target {
    pub(super) fn new(client: Client, source_id: u64, prefix: &str) -> Self {
        let record = Record {
            source: format!("{source_id:x}"),
            prefix: prefix.to_owned(),
            revision: None,
            creates: 0,
            announces: false,
            process: conclave_platform::random_bits(),
        };
        Self {
            client,
            record,
            recorded: Cell::new(None),
            record_revision: Cell::new(Revision(0)),
            revision: Cell::new(Revision(0)),
            has_written: Cell::new(false),
            foreign_records: Cell::new(0),
            is_twin: Cell::new(false),
        }
    }

    /// Reads the target's newest revision and the import's record. The import needs both values
    /// before it can write.
    pub(super) async fn look(&self) -> Result<Seen, Stop> {
        let found = self.read(Get::new(RECORD)).await?;
        let record = match found.kvs.first() {
            None => None,
            Some(kv) => {
                let record: Record = serde_json::from_slice(&kv.value).map_err(|_| {
                    Stop::Final(format!(
                        "the target's key {RECORD} has no position of an import: delete it"
                    ))
                })?;
                Some((record, kv.mod_revision))
            }
        };
        let is_new = |(found, written): &(Record, Revision)| {
            found.process != self.record.process && *written != self.record_revision.get()
        };
        if record.as_ref().is_some_and(is_new) {
            self.foreign_records.set(self.foreign_records.get() + 1);
            if self.has_written.get() || self.foreign_records.get() > FOREIGN_RECORDS_MAX {
                let why = "another `conclave import` writes to the target";
                return Err(Stop::Final(why.to_owned()));
            }
        }
        self.is_twin.set(false);
        self.revision.set(found.revision);
        self.recorded.set(record.as_ref().and_then(|(record, _)| record.revision));
        self.record_revision.set(record.as_ref().map_or(Revision(0), |(_, revision)| *revision));
        Ok(Seen { revision: found.revision, record })
    }

    async fn read(&self, get: Get) -> Result<conclave_client::Found, Stop> {
        self.client.read(get).await.map_err(|error| Stop::of(TARGET, &error))
    }

    /// Whether the record belongs to this source and prefix.
    pub(super) fn is_same_import(&self, record: &Record) -> bool {
        record.source == self.record.source && record.prefix == self.record.prefix
    }

    /// Whether the target has no key with the import's prefix.
    pub(super) async fn is_empty(&self) -> Result<bool, Stop> {
        let keys = Keys::prefix(self.record.prefix.clone());
        let found = self.read(Get::new(keys).keys_only().limit(2)).await?;
        Ok(found.kvs.iter().all(|kv| kv.key == RECORD))
    }

    /// Whether the target is unchanged since the import wrote this record.
    pub(super) fn is_untouched(&self, seen: &Seen, record: &Record, written: Revision) -> bool {
        // If the target has a revision newer than `written`, assume that the import did not create
        // it, even if the record announces a transaction. The reason: this function cannot
        // distinguish the announced transaction from the expiry of a lease.
        record.creates == written.0 && seen.revision == written
    }

    /// Finds a key that another client has put. The search begins at the revision `record.creates`,
    /// which can be earlier than the record's actual revision `written`. So the search also finds
    /// keys that a client put just before the import wrote the record.
    pub(super) async fn foreign_key(
        &self,
        record: &Record,
        written: Revision,
    ) -> Result<Option<Bytes>, Stop> {
        for (min, max) in [(record.creates, written.0 - 1), (record.last(written).0 + 1, i64::MAX)]
        {
            if min > max {
                continue;
            }
            let request = RangeRequest {
                key: Bytes::from_static(&[0]),
                range_end: Bytes::from_static(&[0]),
                min_mod_revision: min,
                max_mod_revision: max,
                keys_only: true,
                limit: 1,
                ..RangeRequest::default()
            };
            let found = self.client.ask(request, |channel, request| async move {
                KvClient::new(channel).range(request).await
            });
            let found = found.await.map_err(|error| Stop::of(TARGET, &error))?;
            if let Some(kv) = found.kvs.into_iter().next() {
                return Ok(Some(kv.key));
            }
        }
        Ok(None)
    }

    /// Treats the target as a twin: from now on, each write must create the same revision at the
    /// target as at the source, or it fails.
    pub(super) fn require_same_revisions(&self) {
        self.is_twin.set(true);
    }

    pub(super) fn is_twin(&self) -> bool {
        self.is_twin.get()
    }

    /// The newest revision of the target.
    pub(super) fn revision(&self) -> Revision {
        self.revision.get()
    }

    /// Writes `changes` and the import's record in one transaction. The record stores `position`,
    /// which is the import's position in the source.
    pub(super) async fn commit(
        &self,
        changes: &Changes,
        position: Option<Revision>,
    ) -> Result<(), Stop> {
        self.write_record(changes, position.map(|revision| revision.0), false).await
    }

    /// Writes `position`, a revision of the source, to the record. Does nothing if the record
    /// already contains it.
    pub(super) async fn record(&self, position: Revision) -> Result<(), Stop> {
        if self.is_twin() || self.recorded.get() == Some(position.0) {
            return Ok(());
        }
        self.commit(&Changes::default(), Some(position)).await
    }

    /// Sets `announces` in the import's record. The flag says that the next transaction will change
    /// the target without writing the record.
    pub(super) async fn announce(&self) -> Result<(), Stop> {
        self.write_record(&Changes::default(), self.recorded.get(), true).await
    }

    async fn write_record(
        &self,
        changes: &Changes,
        revision: Option<i64>,
        announces: bool,
    ) -> Result<(), Stop> {
        let creates = self.revision.get().next().0;
        let record = Record { revision, creates, announces, ..self.record.clone() };
        let record = serde_json::to_vec(&record).map_err(|error| Stop::Final(error.to_string()))?;
        let mut operations = changes.operations();
        operations.push(Put::new(RECORD, record).into());
        let written = self.send(operations, self.is_unchanged()).await;
        written.map_err(|error| Stop::of(TARGET, &error))??;
        self.record_revision.set(self.revision.get());
        self.recorded.set(revision);
        self.has_written.set(true);
        Ok(())
    }

    /// Writes changes without the record. Returns `false` if the changes exceed the target's
    /// limits.
    pub(super) async fn write_alone(
        &self,
        operations: Vec<Op>,
        changes: &Changes,
    ) -> Result<bool, Stop> {
        let condition = match self.is_twin() {
            true => changes.precondition(),
            false => Some(self.is_unchanged()),
        };
        let Some(condition) = condition else { return Ok(true) };
        match self.send(operations, condition).await {
            Ok(written) => written.map(|()| true),
            Err(error) if is_too_large(&error) => Ok(false),
            Err(error) => Err(Stop::of(TARGET, &error)),
        }
    }

    /// The condition that the record has not changed since this import last read or wrote it.
    fn is_unchanged(&self) -> Compare {
        Compare::mod_revision(RECORD, Is::Equal, self.record_revision.get())
    }

    async fn send(
        &self,
        operations: Vec<Op>,
        condition: Compare,
    ) -> Result<Result<(), Stop>, Error> {
        let txn = operations.into_iter().fold(Txn::new().when(condition), Txn::then);
        let answer = self.client.txn(txn).await?;
        // If the condition is false, there are two possible causes: the target has already applied
        // this transaction, or another import has started. The next attempt finds out which.
        Ok(match answer.succeeded {
            true => self.expect_next(answer.revision),
            false => Err(Stop::Again("the target is not in the expected state".to_owned())),
        })
    }

    /// Checks that no one except the import has changed the target. `revision` is the target's
    /// revision after a write.
    pub(super) fn expect_next(&self, revision: Revision) -> Result<(), Stop> {
        let before = self.revision.replace(revision);
        // A transaction that only deletes missing keys creates no revision. So the revision can
        // also be unchanged.
        if revision == before || revision == before.next() {
            return Ok(());
        }
        Err(Stop::Again(
            "the target has also changed by itself: a lease has expired, or a client writes to it"
                .to_owned(),
        ))
    }

    /// Removes the record at the end of the import. Fails if something other than the import has
    /// changed the target.
    pub(super) async fn finish(&self) -> Result<(), Stop> {
        let found = self.read(Get::new(RECORD)).await?;
        if found.revision != self.revision.get() {
            return Err(Stop::Again("the target has changed at the last moment".to_owned()));
        }
        if self.is_twin() {
            return Ok(());
        }
        let txn = Txn::new().when(self.is_unchanged()).then(Delete::new(RECORD));
        let removed = self.client.txn(txn).await;
        if removed.is_ok_and(|answer| answer.succeeded)
            // An error does not prove that the transaction failed: its answer may be lost. So check
            // whether the record still exists.
            || self.read(Get::new(RECORD)).await?.kvs.is_empty()
        {
            return Ok(());
        }
        Err(Stop::Again(format!("the key {RECORD} of the target cannot be removed; {CONTINUE}")))
    }
}

impl Record {
    /// The highest target revision that the import itself may have created. `written` is the
    /// revision of the record. The result is `written` + 1 if the record announces a transaction,
    /// and `written` otherwise.
    fn last(&self, written: Revision) -> Revision {
        if self.announces { written.next() } else { written }
    }
}
