//! Runs the `log` thread, which writes and syncs the operations of all groups together. If the disk
//! is full, the thread keeps the operations in order and tries again until there is room. Messages
//! and answers that depend on these operations wait for the sync.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_consensus::{GroupId, LogOp, Mark, NodeId, SnapshotMeta, Time};
use conclave_fair::Resource;
use conclave_platform::thread::{Work, charge};
use conclave_storage::{Appended, LogError, LogStore, destruction, is_destroyed, scheduling};
use conclave_transport::Packet;
use tokio::sync::oneshot;

use super::{
    apply::ApplyJob,
    clock,
    ending::Ending,
    shared::{Shared, ShellInput},
};
use crate::{HostInput, LogBatch, Logged, Room, log_batch::size_bytes, pace::LogPace};

/// Pause before the next attempt to write to a full disk.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// Interval at which the thread checks the free space on the disk while the thread is idle.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// If the node has several groups, the thread syncs the log and takes new jobs after each *turn*.
/// A group that writes a lot thus cannot delay the others for long. [`LogPace`] limits the time of
/// a turn. On a fast disk, a turn ends earlier, at about this size.
const TURN_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(super) enum LogJob {
    Append { group: GroupId, ops: Vec<LogOp>, mark: Option<Mark>, then: Vec<(NodeId, Packet)> },
    Install { group: GroupId, mark: Mark, meta: SnapshotMeta },
    Depart(Departure),
}

/// A job for the log of a group that has ended on this node or has not started yet.
#[derive(Debug)]
pub(super) enum Departure {
    /// The group has ended on this node, so the host sends no further operations for its log.
    End(Ending),
    Destroy {
        group: GroupId,
        answer: oneshot::Sender<()>,
    },
    /// Appends operations atomically.
    Append {
        group: GroupId,
        ops: Vec<LogOp>,
        answer: oneshot::Sender<()>,
    },
    /// Removes the tombstone of a destroyed log. The answer is false if the log is not destroyed.
    Forget {
        group: GroupId,
        answer: oneshot::Sender<bool>,
    },
    /// Creates a log that begins after the last slot of a snapshot. The answer is false if the log
    /// is not empty.
    Begin {
        group: GroupId,
        snapshot: Box<SnapshotMeta>,
        answer: oneshot::Sender<bool>,
    },
}

pub(super) fn run(shared: &Arc<Shared>, log: &dyn LogStore) {
    write_all(shared, log);
    // After an error, jobs can remain in the mailbox. Drop them, so that no caller waits for their
    // answers forever.
    shared.logs.clear();
}

/// Appends all waiting operations and makes them durable with one sync.
fn write_all(shared: &Arc<Shared>, log: &dyn LogStore) {
    let mut jobs = Vec::new();
    let mut writer = Writer::new(shared, log);
    let mut pause = CHECK_EVERY;
    while shared.logs.take(Some(pause), &mut jobs) {
        scheduling::on_wakeup();
        for job in jobs.drain(..) {
            match job {
                LogJob::Append { group, ops, mark, then } => {
                    writer.waiting.append(group, ops, mark, then);
                }
                LogJob::Install { group, mark, meta } => writer.waiting.install(group, mark, meta),
                LogJob::Depart(departure) => writer.departures.push(departure),
            }
        }
        let began = clock::now();
        shared.writes_since.store(began.0, Ordering::Relaxed);
        let written =
            writer.write(began).and_then(|room| writer.complete_departures().map(|()| room));
        shared.writes_since.store(0, Ordering::Relaxed);
        match written {
            Ok(room) => {
                pause = if room == Room::None || !writer.departures.is_empty() {
                    RETRY_EVERY
                } else if writer.waiting.is_empty() {
                    CHECK_EVERY
                } else {
                    Duration::ZERO
                };
                shared.publish_room(room);
            }
            Err(error) => return shared.halt(error.into()),
        }
    }
}

struct Writer<'a> {
    shared: &'a Shared,
    log: &'a dyn LogStore,
    /// Operations that the log has not accepted yet.
    waiting: LogBatch,
    /// Operations that are appended but not synced yet.
    appended: LogBatch,
    departures: Vec<Departure>,
    inputs: Vec<ShellInput>,
    /// The group and the size of each element of the current write.
    sizes: Vec<(GroupId, usize)>,
    pace: LogPace,
    idle_since: Time,
}

impl<'a> Writer<'a> {
    fn new(shared: &'a Shared, log: &'a dyn LogStore) -> Self {
        let (waiting, appended) = (LogBatch::default(), LogBatch::default());
        Self {
            shared,
            log,
            waiting,
            appended,
            departures: Vec::new(),
            inputs: Vec::new(),
            sizes: Vec::new(),
            pace: LogPace::default(),
            idle_since: clock::now(),
        }
    }

    /// Writes waiting operations, as far as the disk has room. If the node has several groups, this
    /// method stops after one turn. Returns how much room is left.
    fn write(&mut self, began: Time) -> Result<Room, LogError> {
        // If the disk was full, the operations of the last call may not be synced yet. So sync them
        // first.
        if !self.sync()? {
            return Ok(Room::None);
        }
        self.pace.idled(began.since(self.idle_since));
        let turn_bytes = self.pace.turn_bytes().min(TURN_BYTES_MAX);
        let bytes_max = if self.shared.has_one_group() { usize::MAX } else { turn_bytes };
        let weight = |group| self.shared.groups.read(group, |of| of.account.weight());
        let turn =
            self.waiting.begin_weighted_turn(bytes_max, |group| weight(group).unwrap_or_default());
        let Appended { elements, has_reserve } =
            self.log.try_append(&self.waiting.operations()[..turn])?;
        self.appended = self.waiting.split_to(elements);
        self.sizes.extend(self.appended.operations().iter().map(|of| (of.0, size_bytes(of))));
        let bytes = self.sizes.iter().map(|(_, bytes)| bytes).sum();
        self.shared.vitals.largest_write_bytes.fetch_max(bytes, Ordering::Relaxed);
        let is_complete = self.sync()? && elements == turn;
        self.idle_since = clock::now();
        self.record(self.idle_since.since(began));
        Ok(Room::after_write(is_complete, has_reserve))
    }

    /// Divides the time of a write between its groups, by bytes. The remaining groups have waited.
    fn record(&mut self, took: Duration) {
        let total: usize = self.sizes.iter().map(|(_, bytes)| bytes).sum();
        if total > 0 {
            self.pace.wrote(total, took);
            self.shared.last_sync_ms.store(took.as_millis() as u64, Ordering::Relaxed);
            self.shared.vitals.largest_write_bytes.fetch_max(total, Ordering::Relaxed);
        }
        self.shared.turn_bytes.store(self.pace.usual_bytes(), Ordering::Relaxed);
        self.shared.log_latency_ms.store(self.pace.latency().as_millis() as u64, Ordering::Relaxed);
        let groups = &self.shared.groups;
        for (group, bytes) in self.sizes.drain(..) {
            let part = took.mul_f64(bytes as f64 / total.max(1) as f64);
            groups.read(group, |of| of.account.add_work(Resource::Log, part));
        }
        for (group, _) in self.waiting.operations() {
            groups.read(*group, |of| of.account.add_wait(Resource::Log, took));
        }
    }

    /// Makes the appended operations durable, and then passes on the work that waited for them.
    /// Returns false if the disk is full.
    fn sync(&mut self) -> Result<bool, LogError> {
        if self.appended.must_sync() {
            let operations = self.appended.operations();
            if operations.iter().any(|(_, ops)| !ops.is_empty()) {
                charge(Work::Log, || operations.iter().map(size_bytes).sum());
            }
            match self.log.sync() {
                Err(LogError::Full) => return Ok(false),
                synced => synced?,
            }
        }
        let Logged { packets, marks, installs } = self.appended.finish();
        // Let the host's task send the packets, which is cheaper than sending them here. The task
        // must be woken anyway, and it usually runs on the runtime that writes to peers.
        if !packets.is_empty() {
            self.inputs.push(ShellInput::Durable { then: packets });
        }
        let logged = |(group, mark)| ShellInput::Host(HostInput::Logged { group, mark });
        self.inputs.extend(marks.into_iter().map(logged));
        self.shared.inbox.push_all(&mut self.inputs);
        for (group, work) in installs {
            self.shared.applies.push(group, ApplyJob::Work(work));
        }
        Ok(true)
    }

    /// Completes the jobs for groups that have ended. On a full disk, some of these jobs must wait.
    fn complete_departures(&mut self) -> Result<(), LogError> {
        let mut ready = Vec::new();
        for departure in std::mem::take(&mut self.departures) {
            let is_ready = match &departure {
                // Drop the ended group's operations that still wait for disk space. This is safe,
                // because none of them was acknowledged. Waiting for space would block the removal
                // of the group, and the removal may be the only way to free space.
                Departure::End(ending) => {
                    self.waiting.remove_group(ending.group.id);
                    true
                }
                Departure::Destroy { group, .. } => self.destroy(*group)?,
                Departure::Append { group, ops, .. } => {
                    self.log.try_append(&[(*group, ops.clone())])?.elements > 0
                }
                Departure::Forget { .. } => true,
                Departure::Begin { group, snapshot, .. } => self.begin(*group, snapshot)?,
            };
            if is_ready { &mut ready } else { &mut self.departures }.push(departure);
        }
        if ready.is_empty() {
            return Ok(());
        }
        // If an ended group is added again, its new core will treat everything in the log as
        // durable. So sync the last operations even if nothing waits for them.
        let is_synced = self.sync()?
            && match self.log.sync() {
                Err(LogError::Full) => false,
                synced => synced.map(|()| true)?,
            };
        if !is_synced {
            self.departures.append(&mut ready);
            return Ok(());
        }
        for departure in ready {
            match departure {
                Departure::End(ending) => {
                    self.shared.applies.push(ending.group.id, ApplyJob::End(ending))
                }
                // Ignore the result of `send`, which fails if the caller no longer waits.
                Departure::Destroy { group, answer } | Departure::Append { group, answer, .. } => {
                    self.shared.groups.release(group);
                    let _ = answer.send(());
                }
                Departure::Forget { group, answer } => {
                    let is_forgotten = self.log.forget(group);
                    self.shared.groups.release(group);
                    let _ = answer.send(is_forgotten);
                }
                Departure::Begin { group, snapshot, answer } => {
                    let has_begun = self.log.state(group).reset.as_ref() == Some(&*snapshot);
                    self.shared.groups.release(group);
                    let _ = answer.send(has_begun);
                }
            }
        }
        Ok(())
    }

    /// Appends the record that the log of a group is destroyed. Returns false if the disk is full.
    fn destroy(&self, group: GroupId) -> Result<bool, LogError> {
        if is_destroyed(&self.log.state(group)) {
            return Ok(true);
        }
        Ok(self.log.try_append(&[(group, destruction())])?.elements > 0)
    }

    /// If the group's log is empty, makes it begin after the last slot of `snapshot`. Returns false
    /// if the disk is full.
    fn begin(&self, group: GroupId, snapshot: &SnapshotMeta) -> Result<bool, LogError> {
        let found = self.log.state(group);
        if !found.meta.is_empty() || found.reset.is_some() || found.first.0 > 1 || found.last.0 > 0
        {
            return Ok(true);
        }
        let begin = vec![LogOp::Reset(Box::new(snapshot.clone()))];
        Ok(self.log.try_append(&[(group, begin)])?.elements > 0)
    }
}
