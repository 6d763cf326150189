//! Collects what a service needs to judge whether this node and its replicas keep up.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId, Time};
use conclave_storage::scheduling::Progress;
use parking_lot::Mutex;

use super::{Handle, calls::Purpose, checkpoint, clock, group::Group};

#[derive(Debug, Default)]
pub(super) struct Vitals {
    /// See [`Handle::take_largest_write`].
    pub(super) largest_write_bytes: AtomicUsize,
    /// The groups for [`Handle::take_active`]. `None` before its first call, so that the list does
    /// not grow in a program that never takes it.
    active: Mutex<Option<Vec<GroupId>>>,
    /// The current job of each checkpoint thread.
    checkpoints: Mutex<[Option<Running>; checkpoint::THREADS]>,
}

#[derive(Debug)]
struct Running {
    progress: Progress,
    /// The steps at the last look, and the time at which a look first found them.
    steps: u64,
    since: Time,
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

    pub(super) fn watch_checkpoint<T>(
        &self,
        thread: usize,
        write: impl FnOnce(&Progress) -> T,
    ) -> T {
        let progress = Progress::default();
        self.checkpoints.lock()[thread] =
            Some(Running { progress: progress.clone(), steps: 0, since: clock::now() });
        let result = write(&progress);
        self.checkpoints.lock()[thread] = None;
        result
    }

    /// The duration of a checkpoint says little about the disk. In a large store, it can read
    /// hundreds of megabytes at a low priority.
    pub(super) fn checkpoint_stall(&self, now: Time) -> Duration {
        let look = |running: &mut Running| {
            let steps = running.progress.steps();
            if steps != running.steps {
                (running.steps, running.since) = (steps, now);
            }
            now.since(running.since)
        };
        self.checkpoints.lock().iter_mut().flatten().map(look).max().unwrap_or_default()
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

    /// Like [`ask`](Self::ask), but the request takes the bulk lane.
    pub async fn ask_in_bulk(&self, node: NodeId, question: Bytes) -> Option<Bytes> {
        let transport = self.shared.transport();
        let send = |packets: &mut Vec<_>| transport.send_in_bulk(node, packets);
        self.shared.calls.ask_by(Purpose::Answerer, None, node, question, send).await
    }

    /// The bytes of the largest write of the log that has begun or ended since the last call.
    #[must_use]
    pub fn take_largest_write(&self) -> usize {
        self.shared.vitals.largest_write_bytes.swap(0, Ordering::Relaxed)
    }

    /// The duration of the last write and sync of the log.
    #[must_use]
    pub fn last_sync(&self) -> Duration {
        Duration::from_millis(self.shared.last_sync_ms.load(Ordering::Relaxed))
    }

    /// Whether any checkpoint is running.
    #[must_use]
    pub fn is_writing_checkpoint(&self) -> bool {
        self.shared.vitals.checkpoints.lock().iter().any(Option::is_some)
    }

    /// The longest time for which a running checkpoint has made no progress. Call this regularly,
    /// because the time begins with the call that finds the last progress.
    #[must_use]
    pub fn checkpoint_stalled_for(&self) -> Duration {
        self.shared.vitals.checkpoint_stall(clock::now())
    }
}
