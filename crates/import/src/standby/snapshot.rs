//! Copies the source with a snapshot, because only a snapshot has the history and the passwords.
//!
//! The first copy creates the store. A later copy sends only what the store lacks. So the store
//! keeps its id, its credentials and its replicas, and it keeps its old data until the new data has
//! arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{Seek as _, Write as _};
use std::path::Path;

use conclave_admin::output::{bytes, first_cause};
use conclave_admin::progress::Progress;
use conclave_api::etcdserverpb::SnapshotRequest;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::mvccpb::KeyValue;
use conclave_client::{Error, EtcdError, Revision};
use conclave_datadir::snapshot_file::{Bounded, HashCheck, SnapshotFile};
use conclave_kv::snapshot_file::{read_changes, read_compaction, read_users};
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::Standby;
use crate::REQUEST_TIMEOUT;
use crate::events::Events;
use crate::pages::Pages;
use crate::progress::INTERVAL;
use crate::stop::SOURCE;
use crate::stop::Stop;
use crate::stop::TARGET;

/// A gap with more data than this needs several batches.
const GAP_BYTES_MAX: usize = 32 << 20;
/// If this many revisions before a compaction have left no trace, a restore has probably skipped
/// them. The other explanation is rare: the source has deleted all keys that they wrote.
const JUMP_MIN: i64 = 1_000;
/// A gap of this length counts as a restore too. The manuals advise to skip twice as many
/// revisions.
const LONG_GAP: i64 = 500_000_000;

/// A key of the source, without its name and its value.
struct Numbers {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    /// The hash of the value.
    value: u64,
}

fn hash(value: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

impl Numbers {
    /// Whether this key can be `own`, unchanged or after puts from the revision `first` on.
    fn continues(&self, own: &conclave_client::KeyValue, first: i64) -> bool {
        let is_same = (self.mod_revision, self.value) == (own.mod_revision.0, hash(&own.value));
        let is_later = self.mod_revision >= first && self.version > own.version;
        self.create_revision == own.create_revision.0 && (is_same || is_later)
    }
}

fn unreadable(error: impl Display) -> Stop {
    Stop::Final(format!("cannot read the snapshot of the source: {error}"))
}

fn open(mut file: File) -> Result<SnapshotFile, Stop> {
    file.rewind().map_err(unreadable)?;
    SnapshotFile::of(file, Path::new("the snapshot"), HashCheck::Required).map_err(unreadable)
}

impl Standby {
    /// Starts a watch after the returned revision, and then downloads a snapshot. In the opposite
    /// order, the source could compact the changes that it makes during the download.
    pub(super) async fn watch_and_download(&self) -> Result<((Revision, Events), File), Stop> {
        let after = self.source_revision().await?;
        let events = Events::until_broken(&self.source, after).await?;
        self.progress.copying();
        Ok(((after, events), self.download().await?))
    }

    pub(super) async fn download(&self) -> Result<File, Stop> {
        let unwritable = |error| {
            Stop::Final(format!("cannot keep the snapshot: {error}; set TMPDIR to a larger disk"))
        };
        let broken = |why: &str| Stop::Again(format!("the source's snapshot broke off: {why}"));
        let mut out = Bounded::scratch(&std::env::temp_dir()).map_err(unwritable)?;
        let call = |channel, request| async move {
            MaintenanceClient::new(channel).snapshot(request).await
        };
        let pieces = self.source.ask(SnapshotRequest {}, call).await;
        let mut pieces = pieces.map_err(|error| Stop::of(SOURCE, &error))?;
        let (mut received, mut shown) = (0, None::<Instant>);
        let mut waiting = Some(Progress::begin("the source prepares its snapshot"));
        loop {
            // A large source can need minutes to prepare its snapshot.
            let piece = timeout(10 * REQUEST_TIMEOUT, pieces.message()).await;
            let piece = piece.map_err(|_| broken("it sends nothing"))?.map_err(|status| {
                match EtcdError::from_text(status.message()) {
                    Some(error @ (EtcdError::PermissionDenied | EtcdError::UserEmpty)) => {
                        Stop::of(SOURCE, &Error::Refused(error))
                    }
                    _ => broken(&first_cause(&status)),
                }
            })?;
            drop(waiting.take());
            let Some(piece) = piece else {
                let _progress = Progress::begin("checking the snapshot");
                self.users.learn_from(&mut open(out.file.try_clone().map_err(unreadable)?)?);
                return Ok(out.file);
            };
            out.write_all(&piece.blob).map_err(unwritable)?;
            received += piece.blob.len() as u64;
            if shown.is_none_or(|shown| shown.elapsed() >= INTERVAL) {
                let (part, all) = (bytes(received), bytes(received + piece.remaining_bytes));
                self.progress.show(&format!("copying: received {part} of {all}"))?;
                shown = Some(Instant::now());
            }
        }
    }

    /// Whether the store has the users of the source. For etcd 3.4, this downloads a snapshot.
    pub(super) async fn compare_users(&self) -> Result<bool, Stop> {
        if let Some(is_same) = self.has_same_users(false).await? {
            return Ok(is_same);
        }
        let users = read_users(&mut open(self.download().await?)?.database).map_err(unreadable)?;
        Ok(self.has_users(users.enabled, users.revision))
    }

    /// Brings the store to the state of a snapshot. `is_verified` says whether the store is known
    /// to be a copy of this source.
    pub(super) async fn copy_again(&self, file: File, is_verified: bool) -> Result<(), Stop> {
        let mut snapshot = open(file)?;
        self.progress.show("copying: sending what the store lacks")?;
        let compacted = read_compaction(&mut snapshot.database).map_err(unreadable)?.unwrap_or(0);
        if compacted > self.store.revision().0 {
            self.close_gap(&mut snapshot, compacted, is_verified).await?;
        } else if !is_verified {
            self.compare().await?;
        }
        let changes = read_changes(&mut snapshot.database).map_err(unreadable)?;
        self.send(changes.map(|change| change.map_err(unreadable))).await?;
        let users = read_users(&mut snapshot.database).map_err(unreadable)?;
        let mut batch = self.batch();
        batch.users = Some(users);
        self.store.apply(&batch).await
    }

    /// Gives the store the keys that the source had at `end`, the snapshot's oldest revision.
    async fn close_gap(
        &self,
        snapshot: &mut SnapshotFile,
        end: i64,
        is_verified: bool,
    ) -> Result<(), Stop> {
        let mut batch = self.batch();
        let first = batch.after + 1;
        // The numbers of the keys at `end`, the deletions of `end`, and the last change until then.
        let (mut live, mut deleted, mut newest) = (BTreeMap::new(), BTreeSet::new(), 0);
        for change in read_changes(&mut snapshot.database).map_err(unreadable)? {
            let KeyValue { key, create_revision, mod_revision, version, value, .. } =
                change.map_err(unreadable)?;
            if mod_revision > end {
                break;
            }
            newest = mod_revision;
            if version > 0 {
                live.insert(
                    key,
                    Numbers { create_revision, mod_revision, version, value: hash(&value) },
                );
            } else {
                live.remove(&key);
                deleted.extend((mod_revision == end).then_some(key));
            }
        }
        // Nobody can read inside the gap. So its first revision deletes all outdated keys.
        let mut continued = 0;
        let mut pages = Pages::whole(&self.store.client, Revision(batch.after));
        while let Some(page) = pages.next().await.map_err(|error| Stop::of(TARGET, &error))? {
            for kv in page.kvs {
                let theirs = live.get(&kv.key);
                continued += usize::from(theirs.is_some_and(|it| it.continues(&kv, first)));
                let last = theirs.map(|it| it.mod_revision);
                if last != Some(kv.mod_revision.0)
                    && !deleted.remove(&kv.key)
                    && last != Some(first)
                {
                    // The copy of the key does not keep the whole page in memory.
                    let key = kv.key.to_vec().into();
                    batch.changes.push(KeyValue {
                        key,
                        mod_revision: first,
                        ..KeyValue::default()
                    });
                }
            }
        }
        // An unfinished copy lacks the old keys that have changed since.
        let is_partial = self.store.position().is_partial;
        let is_needed =
            |it: &&Numbers| it.mod_revision < first || it.create_revision < first && !is_partial;
        if continued < live.values().filter(is_needed).count() {
            return Err(Stop::Diverged("the source has old keys that the store lacks".to_owned()));
        }
        let has_jumped = end - newest >= JUMP_MIN || end - first >= LONG_GAP;
        if has_jumped && !is_verified && !is_partial && !batch.changes.is_empty() {
            let proof = format!("the revision of the source has jumped to {end}");
            return Err(Stop::Diverged(proof));
        }
        // A watch can begin at `end`. It must see each deletion, so these keys must exist before.
        batch.changes.extend(deleted.into_iter().map(|key| {
            let (create_revision, mod_revision) = (first, first);
            KeyValue { key, create_revision, mod_revision, version: 1, ..KeyValue::default() }
        }));
        let (mut last, mut size_bytes) = (first, 0);
        for change in read_changes(&mut snapshot.database).map_err(unreadable)? {
            let change = change.map_err(unreadable)?;
            let revision = change.mod_revision;
            if revision > end {
                break;
            }
            if revision < first
                || revision < end
                    && live.get(&change.key).is_none_or(|it| it.mod_revision != revision)
            {
                continue;
            }
            if revision > last && size_bytes >= GAP_BYTES_MAX {
                (batch.gap_end, batch.is_partial) = (last, true);
                self.store.apply(&batch).await?;
                batch.changes.clear();
                (batch.after, size_bytes) = (last, 0);
            }
            last = revision;
            size_bytes += change.encoded_len();
            batch.changes.push(change);
        }
        (batch.gap_end, batch.is_partial) = (end, false);
        self.store.apply(&batch).await
    }
}
