//! Limits a node's open writes for a group by the time that they need.
//!
//! A write is *open* from its proposal until this node has applied it, or until it has failed. It
//! stays open if its caller leaves, because the replicas must still do the work. Other writes wait
//! in a *line*, where leaving costs nothing. Small and large writes have separate lines and limits,
//! so that a bulk load does not block the small writes of its own store.
//!
//! The first write of a line enters if all of these conditions hold:
//!
//! 1. This node can [apply](crate::pace::ApplyPace) the open writes in time.
//! 2. The open writes fit into [`LOG_TURNS`] turns at the log.
//! 3. The open writes are few, or none of them is overdue. This covers slow links, and the disks of
//!    other nodes.
//! 4. The write is within the [reach](super::reach) of a quorum, and within the room of each node.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{GroupId, Proposal, ProposalId, Slot, Time};
use conclave_fair::{Limit, Resource};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout};

use super::{
    Handle, clock, group::Group, shared::ShellInput, waiters::PendingAnswer, window::SMALL_BYTES,
};
use crate::{HostInput, ProposeError, pace};

const SECOND: Duration = Duration::from_secs(1);
/// The log can write one turn while the next one arrives.
const LOG_TURNS: usize = 2;
/// A write that has waited this long for its place is refused. Slow syncs prolong the time.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A second in which the group chooses and applies nothing shows a fault, and no overload. A wait
/// can have this many such seconds in addition.
const PAUSES_MAX: u32 = 3;
/// A write is overdue if it has been open for this time. Slow syncs prolong the time.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// Open writes up to this total size hold nothing back merely because they are overdue.
const FEW_BYTES: usize = 256 << 10;
/// If writes have had to wait for this time, a caller that gives up counts as refused.
const OVERLOADED_AFTER: Duration = Duration::from_secs(1);
/// A node does not learn the outcome of every write. Such a write loses its place after this time.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// Interval at which a waiting write looks for places and reports that have expired.
const EXPIRY_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct Backlog {
    state: Mutex<State>,
    /// Keeps the writes of each line in order. Only the first one waits for `changed`.
    order: [tokio::sync::Mutex<()>; 2],
    changed: Notify,
}

#[derive(Debug)]
struct State {
    lines: [Line; 2],
    applied: Slot,
    work_max: usize,
}

#[derive(Debug, Default)]
struct Line {
    /// The size and the start of each open write, by its sequence number.
    open: BTreeMap<u64, (usize, Time)>,
    open_bytes: usize,
    waiting: usize,
    /// The time since which each write has had to wait.
    full_since: Option<Time>,
}

impl Line {
    fn release(&mut self, sequence: u64) {
        if let Some((bytes, _)) = self.open.remove(&sequence) {
            self.open_bytes -= bytes;
        }
    }

    /// Drops the expired places, and returns the age of the oldest remaining one.
    fn expire(&mut self, now: Time) -> Duration {
        while let Some((&sequence, &(_, since))) = self.open.first_key_value() {
            if now.since(since) < OPEN_MAX {
                return now.since(since);
            }
            self.release(sequence);
        }
        Duration::ZERO
    }
}

impl Backlog {
    pub(super) fn new(applied: Slot) -> Self {
        let state = State { lines: Default::default(), applied, work_max: pace::FIRST_WORK_MAX };
        Self { state: Mutex::new(state), order: Default::default(), changed: Notify::new() }
    }

    /// Frees the places of this node's proposals among the entries that were just applied.
    pub(super) fn applied(
        &self,
        slot: Slot,
        own: impl Iterator<Item = ProposalId>,
        work_max: usize,
    ) {
        self.change(|state| {
            state.applied = slot;
            state.work_max = work_max;
            own.for_each(|id| state.release(id));
        });
    }

    /// Frees all places, because a snapshot may contain the open writes.
    pub(super) fn installed(&self, slot: Slot) {
        self.change(|state| {
            state.applied = slot;
            for line in &mut state.lines {
                line.open.clear();
                line.open_bytes = 0;
            }
        });
    }

    /// Frees the places of this node's failed proposals. Ignores the proposals of other groups.
    pub(super) fn failed(&self, own: &[ProposalId]) {
        self.change(|state| {
            if state.open_count() > 0 {
                own.iter().for_each(|id| state.release(*id));
            }
        });
    }

    pub(super) fn applied_slot(&self) -> Slot {
        self.state.lock().applied
    }

    /// Lets the first write of each line check its conditions again.
    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.lines.iter().any(|line| line.waiting > 0) {
            drop(state);
            self.wake();
        }
    }
}

impl State {
    fn release(&mut self, id: ProposalId) {
        self.lines.iter_mut().for_each(|line| line.release(id.sequence));
    }

    fn open_count(&self) -> usize {
        self.lines.iter().map(|line| line.open.len()).sum()
    }
}

/// A write on its way into the backlog.
struct Arrival<'a> {
    handle: &'a Handle,
    group: &'a Group,
    id: ProposalId,
    bytes: usize,
    arrived: Time,
    is_in_line: bool,
    /// Whether the write has entered or was refused.
    is_decided: bool,
}

impl Arrival<'_> {
    fn line(&self) -> usize {
        usize::from(self.bytes > SMALL_BYTES)
    }

    /// Returns false if the write is refused.
    async fn enter(mut self, now: Time) -> bool {
        // The box keeps the future small for the writes that do not wait.
        let has_entered = self.try_enter(now) || Box::pin(self.wait(now)).await;
        self.is_decided = true;
        has_entered
    }

    /// Takes a place, or else joins the line.
    fn try_enter(&mut self, now: Time) -> bool {
        let state = &mut *self.group.backlog.state.lock();
        let slot = Slot(state.applied.0 + state.open_count() as u64 + 1);
        let line = &mut state.lines[self.line()];
        // Each line can use the room, or large writes could take all of a small room.
        let slot_in_line = Slot(state.applied.0 + line.open.len() as u64 + 1);
        let age = line.expire(now);
        let turn_bytes = self.handle.shared.turn_bytes.load(Ordering::Relaxed);
        let enters = (self.is_in_line || line.waiting == 0)
            && pace::work(line.open.len(), line.open_bytes) <= state.work_max
            && line.open_bytes <= LOG_TURNS * turn_bytes
            && (line.open_bytes <= FEW_BYTES || !self.is_overdue(age))
            && self.group.quorum_reaches(slot, now)
            && self.group.has_room_for(slot_in_line, now);
        if enters {
            line.open.insert(self.id.sequence, (self.bytes, now));
            line.open_bytes += self.bytes;
            if !self.is_in_line {
                line.full_since = None;
            }
        } else if !self.is_in_line {
            self.is_in_line = true;
            line.waiting += 1;
            line.full_since.get_or_insert(now);
        }
        enters
    }

    fn is_overdue(&self, age: Duration) -> bool {
        age.checked_sub(OVERDUE_AFTER).is_some_and(|more| more > self.handle.time_for_writes(1))
    }

    async fn wait(&mut self, began: Time) -> bool {
        let Self { handle: Handle { shared, .. }, group, arrived, .. } = *self;
        let Group { backlog, account, .. } = group;
        let entering = async {
            let _first = backlog.order[self.line()].lock().await;
            loop {
                let changed = backlog.changed.notified();
                if self.try_enter(clock::now()) {
                    return;
                }
                let _ = timeout(EXPIRY_EVERY, changed).await;
            }
        };
        let has_entered = {
            let mut entering = std::pin::pin!(entering);
            let mut pauses = 0;
            loop {
                let latency = Duration::from_millis(shared.log_latency_ms.load(Ordering::Relaxed));
                let left =
                    arrived.after(WAIT_MAX + 2 * latency + pauses * SECOND).since(clock::now());
                let applied = backlog.applied_slot();
                if timeout(left.min(SECOND), &mut entering).await.is_ok() {
                    break true;
                }
                if group.committed() <= applied && pauses < PAUSES_MAX && left > SECOND / 2 {
                    pauses += 1;
                } else if left <= SECOND {
                    break false;
                }
            }
        };
        account.add_wait(Resource::Log, clock::now().since(began));
        has_entered
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        let mut since = self.arrived;
        if self.is_in_line {
            let line = &mut self.group.backlog.state.lock().lines[self.line()];
            line.waiting -= 1;
            since = line.full_since.map_or(since, |full| full.min(since));
        }
        // Callers with short timeouts never see a refusal, but the operator must see the overload.
        if !self.is_decided && clock::now().since(since) >= OVERLOADED_AFTER {
            self.group.account.add_refusal(Limit::Writes);
        }
    }
}

impl Handle {
    /// Like [`propose`](Self::propose), for the write of a client. The write first waits until the
    /// group can do it soon.
    ///
    /// # Errors
    /// `Busy` after about two seconds of this wait. For the other errors, see [`ProposeError`].
    #[doc(hidden)]
    pub async fn propose_paced(
        &self,
        group: GroupId,
        payload: Bytes,
    ) -> Result<Bytes, ProposeError> {
        let shared = &self.shared;
        let (_counted, others) = self.count_proposal(group);
        let pending: PendingAnswer<Result<Bytes, ProposeError>> =
            shared.waiters.wait(group, others).ok_or(ProposeError::Busy)?;
        let known = shared.groups.read(group, Arc::clone).ok_or(ProposeError::NoGroup)?;
        let id = pending.id;
        let bytes = payload.len();
        let mut now = clock::now();
        let arrival = Arrival {
            handle: self,
            group: &known,
            id,
            bytes,
            arrived: now,
            is_in_line: false,
            is_decided: false,
        };
        let _memory = if bytes > SMALL_BYTES && !shared.has_one_group() {
            let place = Box::pin(known.window.enter(id, bytes, &known.account)).await;
            now = clock::now();
            Some(place)
        } else {
            None
        };
        if !arrival.enter(now).await {
            return Err(ProposeError::Busy);
        }
        let input = HostInput::Propose { group, batch: vec![Proposal { id, payload }] };
        // The group may have ended during the wait. Its next replica must not get the proposal.
        if pending.is_answered() || !shared.inbox.push_if_open(ShellInput::Host(input)) {
            known.backlog.failed(&[id]);
            return Err(ProposeError::Stopped);
        }
        pending.answer().await.unwrap_or(Err(ProposeError::Stopped))
    }
}
