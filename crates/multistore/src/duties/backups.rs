//! Backs up the stores of this node, and the list of all stores, at regular intervals.
//!
//! The node saves one named store at a time, and pauses after each. Each store has its own offset
//! within the interval, to spread the load. The node first reads the store's newest file. If the
//! file is intact and the store has not changed, the node only updates its modification time.
//!
//! A member must apply all acknowledged writes before it writes a back-up. Otherwise a new file
//! could contain old data. `conclave store restore` could then restore this old data, because it
//! picks the newest file among the back-ups of all members.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_backend::BoxFuture;
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_config::Backup;
use conclave_consensus::{GroupId, Slot};
use conclave_datadir::{backup_list::List, snapshot_file::Protection};
use conclave_membership::group::Group;
use conclave_metrics::BackupMetrics;
use conclave_platform::task::spawn_blocking;
use conclave_runtime::utc;
use conclave_store::backups::{
    BackupCounts, BackupError, Files, Found, RETRY_PAUSE_MAX, Room, save,
};
use parking_lot::Mutex;
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use super::{
    Local,
    old_backups::ClearFiles,
    queue::{Duty, LOOK_AGAIN},
};
use crate::{catalog::catch_up, retentions::Retentions};

/// The text that log lines show for the list of stores, in place of a store's name.
pub(super) const THE_LIST: &str = "the list of stores";
/// Maximum time that a back-up waits until this member has applied all acknowledged writes of a
/// store. The member saves no other store while it waits. If the time runs out, the back-up fails,
/// and the member tries again later.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Duration of the pause after each back-up, as a multiple of the back-up's duration. With the
/// value 9, back-ups take at most a tenth of the time.
pub(super) const REST: u32 = 9;

/// The last back-up of a store by this member.
#[derive(Clone, Copy, Debug, Default)]
struct Saved {
    /// The back-up contains all changes up to this Unix time. Zero if there is no back-up.
    until: Duration,
    /// The end of the store's log at the time `until`. `None` if the node has restarted since it
    /// made the back-up.
    end: Option<Slot>,
    /// Whether this member has looked for the files of its earlier runs.
    is_read: bool,
    /// When this member has last read the file. Zero if there is no back-up.
    checked_at: Duration,
    /// The version of the store's entry in the catalog before the back-up began. `None` if the node
    /// has restarted since then, or if the file is damaged.
    entry_version: Option<u64>,
    /// The Unix time at which the store was first due on this member.
    arrived_at: Duration,
}

/// Returns the most recent time at which a back-up of the store became due. Each store is due once
/// per interval, at its own offset.
fn last_turn(group: GroupId, member: u64, interval: Duration, now: Duration) -> Duration {
    // This multiplication spreads the stores evenly over the interval, even if the ids of their
    // groups are consecutive numbers.
    let spread = (group.0 ^ member).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let interval = interval.as_nanos().max(1);
    let offset = (u128::from(spread) * interval) >> u64::BITS;
    let since = (now.as_nanos() + interval - offset) % interval;
    now.saturating_sub(Duration::from_nanos(u64::try_from(since).unwrap_or(u64::MAX)))
}

/// Waits until this member has applied all acknowledged changes of a group.
pub(super) async fn apply_all<R>(group: &Group<R>) -> Result<(), BackupError> {
    let is_current = timeout(CATCH_UP_MAX, catch_up(group)).await.unwrap_or(false);
    if is_current { Ok(()) } else { Err(BackupError::Behind) }
}

/// Sets the modification time of the newest back-up file to the current time, and checks the mark
/// of a standby. Returns false if there is no file, or after an error.
async fn renew(files: Files, store: Option<Group>) -> bool {
    let renewing = spawn_blocking(move || {
        store.map_or(Ok(()), |store| files.mark_standby(&store.reader))?;
        files.renew()
    });
    matches!(renewing.await, Ok(Ok(true)))
}

/// The back-ups of `default` never wait for named stores.
pub(super) struct DefaultBackups(pub(super) Local);

impl Duty for DefaultBackups {
    fn visits_max(&self) -> usize {
        1
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        (group == DEFAULT).then(Instant::now)
    }

    fn visit(&self, _: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(self.0.default.store.save_if_due(self.0.backup_keys(DEFAULT)))
    }
}

/// The back-ups of the named stores and of their list.
pub(crate) struct Backups {
    pub(super) local: Local,
    pub(super) settings: Backup,
    /// The list that this member has saved last. `None` if the next attempt must write a file, even
    /// if nothing has changed.
    pub(super) list: Arc<tokio::sync::Mutex<Option<List>>>,
    pub(crate) counts: BackupCounts,
    pub(crate) clear: Mutex<ClearFiles>,
    pub(super) retentions: Arc<Retentions>,
    saved: Mutex<BTreeMap<GroupId, Saved>>,
    prepared: OnceCell<()>,
}

impl Duty for Backups {
    fn visits_max(&self) -> usize {
        1
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        if group != CATALOG && self.local.active(group).is_none() {
            self.saved.lock().remove(&group);
            self.counts.errors.lock().remove(&group);
            return None;
        }
        let (now, interval) = (utc::now(), self.settings.interval);
        let turn = last_turn(group, self.local.place.node, interval, now);
        let mut all = self.saved.lock();
        let saved = all.entry(group).or_insert(Saved { arrived_at: now, ..Saved::default() });
        // If the clock was set back, this time can be in the future.
        saved.until = saved.until.min(now);
        let left = turn.saturating_add(interval).saturating_sub(now).min(LOOK_AGAIN);
        Some(
            Instant::now()
                + if saved.is_read && saved.until >= turn { left } else { Duration::ZERO },
        )
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            self.prepare().await;
            let is_due = self.changed(group)? <= Instant::now();
            let (mut saved, mut pause) = (*self.saved.lock().get(&group)?, Duration::ZERO);
            if is_due {
                let began = Instant::now();
                let is_first = !std::mem::replace(&mut saved.is_read, true);
                let found = self.check(group).await;
                saved.checked_at = found.as_ref().map_or(Duration::ZERO, |found| found.checked_at);
                if is_first || found.is_none() {
                    saved.until = found.as_ref().map_or(Duration::ZERO, |found| found.saved_at);
                }
                if found.is_none() {
                    saved.entry_version = None;
                }
                self.saved.lock().insert(group, saved);
                pause = if is_first && found.is_some() {
                    // A store that has a back-up waits for its turn, behind those that have none.
                    began.elapsed()
                } else if self.save_one(group, &mut saved, found).await {
                    REST * began.elapsed()
                } else {
                    self.settings.interval.min(RETRY_PAUSE_MAX)
                };
            }
            self.saved.lock().insert(group, saved);
            sleep(pause).await;
            // After a failure, the store is due again, behind the stores that already wait.
            self.changed(group)
        })
    }
}

impl Backups {
    /// `None` if the node makes no back-ups.
    pub(crate) fn new(local: Local, retentions: Arc<Retentions>) -> Option<Self> {
        let (list, counts, clear, saved, prepared) = Default::default();
        Some(Self {
            settings: local.node.config.backup.clone()?,
            local,
            list,
            counts,
            clear,
            retentions,
            saved,
            prepared,
        })
    }

    /// Does the work that belongs to no single store. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        self.prepare().await;
        futures::join!(self.save_lists(), self.expire_files(), self.count_clear_files());
    }

    /// For each store with a checked back-up, the version that its entry in the catalog had before
    /// that back-up began. The back-up has all that the former replicas of this version have saved.
    pub(super) fn entry_versions(&self) -> BTreeMap<u64, u64> {
        let saved = self.saved.lock();
        saved.iter().filter_map(|(group, saved)| Some((group.0, saved.entry_version?))).collect()
    }

    pub(crate) fn metrics(&self) -> BackupMetrics {
        let oldest = self.saved.lock().values().map(|saved| saved.until).min().unwrap_or_default();
        BackupMetrics { saved_at: oldest.as_secs(), ..self.counts.metrics() }
    }

    /// When the longest wait of a store for its next back-up began, in seconds since 1970.
    pub(crate) fn unsaved_since(&self) -> Option<u64> {
        self.saved.lock().values().map(|saved| saved.until.max(saved.arrived_at).as_secs()).min()
    }

    /// The time of this member's newest back-up of a store, in seconds since 1970, or 0.
    pub(crate) fn saved_at(&self, group: GroupId) -> u64 {
        self.saved.lock().get(&group).map_or(0, |saved| saved.until.as_secs())
    }

    /// When this member has last read that back-up, in seconds since 1970, or 0.
    pub(crate) fn checked_at(&self, group: GroupId) -> u64 {
        self.saved.lock().get(&group).map_or(0, |saved| saved.checked_at.as_secs())
    }

    pub(super) async fn prepare(&self) {
        let once = async {
            self.local.catalog.group().await;
            let room = Room::new(&self.settings.dir, self.local.place.node);
            let _ = spawn_blocking(move || room.remove_unfinished()).await;
            // This attempt preserves the list of another cluster. `save_lists` reports an error.
            let _ = self.save_list().await;
        };
        self.prepared.get_or_init(|| once).await;
    }

    /// Reads this member's newest file of a store, or of the list.
    async fn check(&self, group: GroupId) -> Option<Found> {
        // A new list would delete the file that is being read.
        let _list = if group == CATALOG { Some(self.list.lock().await) } else { None };
        self.counts.check(self.files(group)?).await
    }

    /// The back-up files of a store.
    fn files(&self, group: GroupId) -> Option<Files> {
        if group == CATALOG {
            return Some(self.files_of_list());
        }
        let (store, place) = (self.local.catalog.get()?.reader.store(group)?, self.local.place);
        let files = Files::of_store(&self.settings, place.node, &store.name, store.group);
        Some(self.of_this_directory(files))
    }

    pub(super) fn files_of_list(&self) -> Files {
        self.of_this_directory(Files::of_list(&self.settings, self.local.place.node))
    }

    fn of_this_directory(&self, mut files: Files) -> Files {
        files.incarnation = self.local.place.incarnation;
        files.is_founder = self.local.node.members.is_founder();
        files
    }

    /// Saves a store or the list of all stores, unless the file that was `found` is up to date.
    /// Returns false after an error.
    async fn save_one(&self, group: GroupId, last: &mut Saved, found: Option<Found>) -> bool {
        let now = utc::now();
        let catalog = &self.local.catalog.group().await.reader;
        let entry_version = catalog.store(group).map(|store| store.version);
        let (Some(files), Some((name, end))) = (self.files(group), self.end(group)) else {
            return true;
        };
        let protection = Protection::of(catalog, group);
        // After a move, other members delete their files when this one has a newer file. A replica
        // that is cut off sees no new entries, so only a save with its barrier proves that.
        let is_current = last.end == Some(end)
            && last.entry_version == entry_version
            && found.is_some_and(|found| group == CATALOG || found.protection == protection);
        if !is_current || !renew(files.clone(), self.local.group(group)).await {
            if let Err(error) = self.save_current(files, group).await {
                self.report_failed_backup(&name, &error);
                self.counts.errors.lock().insert(group, error.to_string());
                return false;
            }
            tracing::debug!(store = name, "saved a back-up");
        }
        self.counts.errors.lock().remove(&group);
        (last.until, last.checked_at, last.end) = (now, now, Some(end));
        last.entry_version = entry_version;
        true
    }

    pub(super) fn report_failed_backup(&self, store: &str, error: &BackupError) {
        self.counts.failed.increment();
        tracing::error!(store, error = error as &dyn std::error::Error, "cannot save a back-up");
    }

    /// Returns the name and the last log position of a store, or of the catalog. Returns `None` if
    /// the store no longer exists.
    fn end(&self, id: GroupId) -> Option<(String, Slot)> {
        let catalog = self.local.catalog.get()?;
        if id == CATALOG {
            return Some((THE_LIST.to_owned(), catalog.committed()));
        }
        let end = self.local.hosted.read().get(&id)?.group.committed();
        Some((catalog.reader.store(id)?.name.clone(), end))
    }

    /// Saves the current state of a store or of the list of all stores.
    async fn save_current(&self, mut files: Files, id: GroupId) -> Result<(), BackupError> {
        if id == CATALOG {
            *self.list.lock().await = None;
            return self.save_list().await;
        }
        // The list comes first, so that no data is newer than the list of its clients. But a store
        // also works while the catalog has no quorum, and needs back-ups then.
        match self.save_list().await {
            Ok(()) | Err(BackupError::Behind) => {}
            Err(error) => return Err(error),
        }
        let group = self.local.hosted.read().get(&id).map(|hosted| hosted.group.clone());
        let group = group.ok_or(BackupError::Stopped)?;
        apply_all(&group).await?;
        files.keys = self.local.backup_keys(id).await?;
        save(files, &group).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn each_store_is_saved_once_per_interval_and_all_are_spread() {
        const STORES: u64 = 60;
        let start = 1_000_000 * HOUR;
        let mut saved = [Duration::ZERO; STORES as usize];
        let mut minutes = Vec::new();
        for minute in 0..180 {
            let now = start + minute * HOUR / 60;
            let mut count = 0;
            for (id, until) in (16..).zip(&mut saved) {
                if *until < last_turn(GroupId(id), 7, HOUR, now) {
                    (*until, count) = (now, count + 1);
                }
            }
            minutes.push(count);
        }
        assert_eq!(minutes[0], STORES, "stores without a back-up do not wait");
        for hour in [&minutes[60..120], &minutes[120..]] {
            assert_eq!(hour.iter().sum::<u64>(), STORES);
            assert!(hour.iter().all(|count| *count <= 3), "{hour:?}");
        }
    }
}
