//! Backs up the stores of this node, and the list of all stores, at regular intervals. The store
//! `default` [saves itself](conclave_store::backups::Backups).
//!
//! The node saves one store at a time, and pauses after each one. Each store has its own offset
//! within the interval, to spread the load. If a store has not changed since its last back-up, the
//! node only updates the modification time of the newest file.
//!
//! A member must apply all acknowledged writes before it writes a back-up. Otherwise a new file
//! could contain old data. `conclave store restore` could then restore this old data, because it
//! picks the newest file among the back-ups of all members.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, SystemTime},
};

use conclave_catalog::CATALOG;
use conclave_config::Backup;
use conclave_consensus::{GroupId, Slot};
use conclave_membership::group::Group;
use conclave_runtime::utc;
use conclave_store::backups::{BackupError, Files, RETRY_PAUSE_MAX, Room, save};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{NodeStores, catalog::catch_up};

/// The text that log lines show for the list of stores, in place of a store's name.
pub(super) const THE_LIST: &str = "the list of stores";
/// Maximum time that a back-up waits until this member has applied all acknowledged writes of a
/// store. The member saves no other store while it waits. If the time runs out, the back-up fails,
/// and the member tries again later.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
/// Duration of the pause after each back-up, as a multiple of the back-up's duration. With the
/// value 9, back-ups take at most a tenth of the time.
pub(super) const REST: u32 = 9;
/// Maximum pause before the node checks again which stores are due.
const TICK_MAX: Duration = Duration::from_secs(10);

/// The last back-up of a store by this member.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Saved {
    /// The back-up contains all changes up to this Unix time. Zero if there is no back-up.
    until: Duration,
    /// The end of the store's log at the time `until`. `None` if the node has restarted since it
    /// made the back-up.
    end: Option<Slot>,
    /// The time at which the last attempt began, counted since 1970.
    tried: Duration,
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

/// Returns the store to save next, or `None` if no store is due. If the back-up of a store has just
/// failed, the other due stores come first.
fn next(
    saved: &BTreeMap<GroupId, Saved>,
    member: u64,
    interval: Duration,
    now: Duration,
) -> Option<GroupId> {
    let is_due = |(group, saved): &(&GroupId, &Saved)| {
        saved.until < last_turn(**group, member, interval, now)
    };
    let due = saved.iter().filter(is_due);
    due.min_by_key(|(_, saved)| saved.until.max(saved.tried)).map(|(group, _)| *group)
}

/// Waits until this member has applied all acknowledged changes of a group.
pub(super) async fn apply_all<R>(group: &Group<R>) -> Result<(), BackupError> {
    let is_current = timeout(CATCH_UP_MAX, catch_up(group)).await.unwrap_or(false);
    if is_current { Ok(()) } else { Err(BackupError::Behind) }
}

/// Sets the modification time of the newest back-up file to the current time. Returns false if
/// there is no file, or if the time cannot be set.
async fn renew(files: Files) -> bool {
    spawn_blocking(move || files.renew().unwrap_or(false)).await.unwrap_or(false)
}

impl NodeStores {
    /// Saves the stores until the task is aborted.
    pub(super) async fn save_stores(self: Arc<Self>) {
        let Some(settings) = &self.node.config.backup else { return };
        self.catalog().await;
        let room = Room::new(&settings.dir, self.place.node);
        let _ = spawn_blocking(move || room.remove_unfinished()).await;
        // This attempt finds out whose files the directory has. `save_lists` reports an error.
        let _ = self.save_list(settings).await;
        tokio::join!(self.save_lists(settings), self.save_in_turn(settings));
    }

    async fn save_in_turn(&self, settings: &Backup) {
        let (member, interval) = (self.place.node, settings.interval);
        let mut saved: BTreeMap<GroupId, Saved> = BTreeMap::new();
        loop {
            let stores: BTreeSet<GroupId> = self
                .active()
                .iter()
                .map(|(_, hosted)| hosted.group.id())
                .chain([CATALOG])
                .collect();
            saved.retain(|group, _| stores.contains(group));
            self.maintenance.backups.errors.lock().retain(|group, _| stores.contains(group));
            let new = stores.into_iter().filter(|group| !saved.contains_key(group));
            let new: Vec<_> =
                new.filter_map(|group| Some((group, self.files(settings, group)?))).collect();
            if self.maintenance.list.lock().await.follows_other_cluster {
                saved.extend(new.into_iter().map(|(group, _)| (group, Saved::default())));
            } else {
                saved.extend(find_saved(new).await);
            }
            let now = utc::now();
            for saved in saved.values_mut() {
                // If the clock was set back, these times can be in the future. In this case,
                // replace them with the current time.
                (saved.until, saved.tried) = (saved.until.min(now), saved.tried.min(now));
            }
            let pause = match next(&saved, member, interval, now) {
                None => (interval / 20).min(TICK_MAX),
                Some(group) => {
                    let began = Instant::now();
                    let last = saved.entry(group).or_default();
                    last.tried = now;
                    if self.save_one(settings, group, last, now).await {
                        REST * began.elapsed()
                    } else {
                        interval.min(RETRY_PAUSE_MAX)
                    }
                }
            };
            let oldest = saved.values().map(|saved| saved.until).min().unwrap_or_default();
            self.maintenance.backups.saved_at.store(oldest.as_secs(), Relaxed);
            sleep(pause).await;
        }
    }

    /// The back-up files of a store, or of the list of all stores.
    fn files(&self, settings: &Backup, group: GroupId) -> Option<Files> {
        if group == CATALOG {
            return Some(Files::of_list(settings, self.place.node));
        }
        let store = self.catalog.get()?.reader.store(group)?;
        Some(Files::of_store(settings, self.place.node, &store.name, store.group))
    }

    /// Saves a store or the list of all stores. Returns false after an error.
    #[doc(hidden)]
    pub async fn save_one(
        &self,
        settings: &Backup,
        group: GroupId,
        last: &mut Saved,
        now: Duration,
    ) -> bool {
        let (Some(files), Some((name, end))) = (self.files(settings, group), self.end(group))
        else {
            return true;
        };
        if last.end != Some(end) || !renew(files.clone()).await {
            if let Err(error) = self.save_current(settings, files, group).await {
                self.report_failed_backup(&name, &error);
                self.maintenance.backups.errors.lock().insert(group, error.to_string());
                return false;
            }
            tracing::debug!(store = name, "saved a back-up");
        }
        self.maintenance.backups.errors.lock().remove(&group);
        (last.until, last.end) = (now, Some(end));
        true
    }

    pub(super) fn report_failed_backup(&self, store: &str, error: &BackupError) {
        self.maintenance.backups.failed.increment();
        tracing::error!(store, error = error as &dyn std::error::Error, "cannot save a back-up");
    }

    /// Returns the name and the last log position of a store, or of the catalog. Returns `None` if
    /// the store no longer exists.
    fn end(&self, id: GroupId) -> Option<(String, Slot)> {
        let catalog = self.catalog.get()?;
        if id == CATALOG {
            return Some((THE_LIST.to_owned(), catalog.committed()));
        }
        let end = self.hosted.read().get(&id)?.group.committed();
        Some((catalog.reader.store(id)?.name.clone(), end))
    }

    /// Saves the current state of a store or of the list of all stores.
    async fn save_current(
        &self,
        settings: &Backup,
        files: Files,
        id: GroupId,
    ) -> Result<(), BackupError> {
        if id == CATALOG {
            self.maintenance.list.lock().await.list = None;
            return self.save_list(settings).await;
        }
        // The list comes first, so that no data is newer than the list of its clients. But a store
        // also works while the catalog has no quorum, and needs back-ups then.
        match self.save_list(settings).await {
            Ok(()) | Err(BackupError::Behind) => {}
            Err(error) => return Err(error),
        }
        let group = self.hosted.read().get(&id).map(|hosted| hosted.group.clone());
        let group = group.ok_or(BackupError::Stopped)?;
        apply_all(&group).await?;
        save(files, &group).await.map(drop)
    }
}

/// Finds the back-ups from earlier runs of this member. A directory that cannot be read counts as
/// empty. The next back-up then reports the error.
async fn find_saved(stores: Vec<(GroupId, Files)>) -> BTreeMap<GroupId, Saved> {
    let find = |(group, files): (GroupId, Files)| {
        let newest = files.newest().ok().flatten();
        let until = newest.and_then(|newest| newest.duration_since(SystemTime::UNIX_EPOCH).ok());
        (group, Saved { until: until.unwrap_or_default(), ..Saved::default() })
    };
    if stores.is_empty() {
        return BTreeMap::new();
    }
    spawn_blocking(move || stores.into_iter().map(find).collect()).await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn each_store_is_saved_once_per_interval_and_all_are_spread() {
        const STORES: u64 = 60;
        let start = 1_000_000 * HOUR;
        let mut saved: BTreeMap<GroupId, Saved> =
            (16..16 + STORES).map(|id| (GroupId(id), Saved::default())).collect();
        let mut minutes = Vec::new();
        for minute in 0..180 {
            let now = start + minute * HOUR / 60;
            let mut count = 0;
            while let Some(group) = next(&saved, 7, HOUR, now) {
                saved.insert(group, Saved { until: now, ..Saved::default() });
                count += 1;
            }
            minutes.push(count);
        }
        assert_eq!(minutes[0], STORES, "stores without a back-up do not wait");
        for hour in [&minutes[60..120], &minutes[120..]] {
            assert_eq!(hour.iter().sum::<u64>(), STORES);
            assert!(hour.iter().all(|count| *count <= 3), "{hour:?}");
        }
    }

    #[test]
    fn a_store_whose_backup_fails_does_not_keep_others_waiting() {
        let now = 1_000_000 * HOUR;
        let failed = Saved { tried: now, ..Saved::default() };
        let old = Saved { until: now - 2 * HOUR, ..Saved::default() };
        let saved = BTreeMap::from([(GroupId(16), failed), (GroupId(17), old)]);
        assert_eq!(next(&saved, 7, HOUR, now), Some(GroupId(17)));
    }
}
