//! Collects what a service needs to judge whether this node and its replicas keep up.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use conclave_consensus::{GroupId, Time};
use parking_lot::Mutex;

use super::{Handle, checkpoint, clock, group::Group};

#[derive(Debug, Default)]
pub(super) struct Vitals {
    pub(super) does_disk_lag: AtomicBool,
    /// The groups for [`Handle::take_active`]. `None` before its first call, so that the list does
    /// not grow in a program that never takes it.
    active: Mutex<Option<Vec<GroupId>>>,
    /// The time at which each checkpoint thread began its current job.
    checkpoints: Mutex<[Option<Time>; checkpoint::THREADS]>,
}

impl Vitals {
    /// Records that a group has started, or has new entries or a new role.
    pub(super) fn note_activity(&self, group: &Group) {
        if !group.is_active.swap(true, Ordering::AcqRel)
            && let Some(active) = &mut *self.active.lock()
        {
            active.push(group.id);
        }
    }

    pub(super) fn time_checkpoint<T>(&self, thread: usize, write: impl FnOnce() -> T) -> T {
        self.checkpoints.lock()[thread] = Some(clock::now());
        let result = write();
        self.checkpoints.lock()[thread] = None;
        result
    }
}

#[doc(hidden)]
impl Handle {
    /// The ids of all groups.
    #[must_use]
    pub fn group_ids(&self) -> Vec<GroupId> {
        self.shared.groups.all().iter().map(|group| group.id).collect()
    }

    /// The groups that have started, or have got entries or a new role, since the last call. Idle
    /// groups cost nothing.
    #[must_use]
    pub fn take_active(&self) -> Vec<GroupId> {
        let active = self.shared.vitals.active.lock().replace(Vec::new());
        let active = active.unwrap_or_else(|| self.group_ids());
        for id in &active {
            self.shared.groups.read(*id, |group| group.is_active.swap(false, Ordering::AcqRel));
        }
        active
    }

    /// The number of the turn for which the watches of a group wait.
    #[must_use]
    pub fn open_watch_turn(&self, group: GroupId) -> Option<u32> {
        self.shared.groups.read(group, |known| known.account.open_watch_turn())?
    }

    /// Like [`has_slow_disk`](Self::has_slow_disk), without the time after a recovery.
    #[must_use]
    pub fn does_disk_lag(&self) -> bool {
        self.shared.vitals.does_disk_lag.load(Ordering::Relaxed)
    }

    /// The duration of the last write and sync of the log.
    #[must_use]
    pub fn last_sync(&self) -> Duration {
        Duration::from_millis(self.shared.last_sync_ms.load(Ordering::Relaxed))
    }

    /// How long the oldest running checkpoint has taken so far. Zero if none runs.
    #[must_use]
    pub fn checkpoint_runs_for(&self) -> Duration {
        let oldest = self.shared.vitals.checkpoints.lock().into_iter().flatten().min();
        oldest.map_or(Duration::ZERO, |began| clock::now().since(began))
    }
}
