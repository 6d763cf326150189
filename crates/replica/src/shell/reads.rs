//! Serves linearizable reads. Several reads can share a read barrier.
//!
//! A *read barrier* asks the leader how far this node must apply the log before it can serve a
//! read. A read can use any barrier that *started after the read arrived*. So reads that arrive
//! during a barrier are collected and share the next barrier.
//!
//! Some reads accept a stale state, up to a maximum age. Such a read can also use an earlier
//! barrier that is not older than this limit. The age of a barrier counts from its start. The read
//! first tries the last completed barrier, and then the running barriers. If all these barriers are
//! too old, the read needs a new barrier.
//!
//! If a barrier fails because there is no leader, the barrier is started again. The retries have no
//! time limit, so callers must set their own timeout.
//!
//! A barrier without an answer becomes *overdue*, and another barrier starts. The first answer
//! counts. Otherwise, no read would succeed while all answers are slow.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use conclave_consensus::{ReadError, ReadId, Slot, Time};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::clock;
use crate::Freshness;

/// The reason why a read cannot be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// Too many reads are waiting.
    #[error("too many reads are waiting: try again later")]
    Busy,
    /// This node does not run the group.
    #[error("this node does not have the group")]
    NoGroup,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
}

/// The answer to a waiting reader. `Ok` means that the reader can read now. If the answer contains
/// a [`Baton`], the reader must drop it to start the next barrier.
type Turn = Result<Option<Baton>, BarrierError>;
type Reader = oneshot::Sender<Turn>;

/// Maximum number of barriers that a group runs at the same time. Further reads share the next
/// barrier. With a lower limit, the network would often be idle. With a higher limit, fewer reads
/// would share a barrier.
pub(crate) const ROUNDS_MAX: usize = 3;
/// Time without an answer after which a read barrier is started again, because its messages may be
/// lost.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of overdue barriers whose answers still count.
const OVERDUE_MAX: usize = 64;

/// The result of [`ReadGate::enter`] for a reader that must wait for a read barrier.
#[derive(Debug)]
pub(crate) struct WaitingRead {
    pub(crate) turn: oneshot::Receiver<Turn>,
    /// The [`Baton`], if this reader must start the barrier. Dropping the baton starts the barrier.
    pub(crate) baton: Option<Baton>,
}

/// The reads of one group.
pub(crate) struct ReadGate {
    state: Mutex<State>,
    readers_max: usize,
    rounds_max: usize,
    /// Asks the host to start a barrier.
    begin: Box<dyn Fn(ReadId) + Send + Sync>,
}

/// The readers that share a read barrier. They wait until the barrier is confirmed, and then until
/// the entries that the barrier requires are applied.
#[derive(Debug)]
struct Round {
    began: Time,
    readers: Vec<Reader>,
}

#[derive(Debug, Default)]
struct State {
    applied: Slot,
    freshness: Freshness,
    readers: usize,
    gathering: Vec<Reader>,
    /// Whether a reader has the [`Baton`], and so must start the next barrier.
    baton: bool,
    rounds: BTreeMap<ReadId, Round>,
    /// Barriers that had no answer within [`RETRY_AFTER`]. They began before all `rounds`.
    overdue: BTreeMap<ReadId, Round>,
    /// Confirmed read barriers whose reads still wait. Each key is the slot that must be applied
    /// before the barrier's reads can be served.
    ready: BTreeMap<Slot, Round>,
    last_id: u64,
    /// Whether a read barrier has failed since the last tick. If so, no barrier starts before the
    /// next tick.
    paused: bool,
    /// Whether the group has ended on this node, so that no read barrier will be confirmed.
    closed: bool,
}

/// The duty to start the next read barrier, which all waiting reads will share. Dropping the baton
/// starts the barrier. The holder of the baton first lets other tasks run, so that they can add
/// their reads.
#[derive(Debug)]
pub(crate) struct Baton(Arc<ReadGate>);

impl Drop for Baton {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.baton = false;
        self.0.begin(state, clock::now());
    }
}

impl std::fmt::Debug for ReadGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadGate").finish_non_exhaustive()
    }
}

impl ReadGate {
    /// Creates the gate for the reads of one group. The read barriers of this gate get ids above
    /// `last_id`.
    pub(crate) fn new(
        applied: Slot,
        readers_max: usize,
        rounds_max: usize,
        last_id: u64,
        begin: impl Fn(ReadId) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let state = Mutex::new(State { applied, last_id, ..State::default() });
        Arc::new(Self { state, readers_max, rounds_max, begin: Box::new(begin) })
    }

    /// An upper bound on the age of the applied state. `None` if no read barrier was confirmed yet.
    pub(crate) fn age(&self, now: Time) -> Option<Duration> {
        self.state.lock().freshness.age(now)
    }

    /// Adds a reader. `age` is the maximum age of the state that the reader accepts. Returns `None`
    /// if the applied state is already fresh enough. If `age` is zero, the reader always needs a
    /// barrier that has not started yet.
    pub(crate) fn enter(
        self: &Arc<Self>,
        age: Duration,
        now: Time,
    ) -> Result<Option<WaitingRead>, BarrierError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(BarrierError::Stopped);
        }
        if !age.is_zero() && state.freshness.is_within(age, now) {
            return Ok(None);
        }
        if state.readers >= self.readers_max {
            return Err(BarrierError::Busy);
        }
        state.readers += 1;
        let (sender, turn) = oneshot::channel();
        // Look at confirmed barriers first, because their reads are served earlier.
        let State { ready, rounds, gathering, .. } = &mut *state;
        let mut started = ready.values_mut().chain(rounds.values_mut());
        match started.find(|round| now.since(round.began) < age) {
            Some(round) => round.readers.push(sender),
            None => gathering.push(sender),
        }
        Ok(Some(WaitingRead { turn, baton: self.baton(&mut state) }))
    }

    /// Reports that a read barrier is confirmed. Its reads can be served after slot `at` is
    /// applied.
    pub(crate) fn confirmed(self: &Arc<Self>, id: ReadId, at: Slot) {
        let mut state = self.state.lock();
        let Some(round) = state.end(id) else { return };
        let mut baton = self.baton(&mut state);
        if at <= state.applied {
            state.release(round, &mut baton);
        } else {
            match state.ready.entry(at) {
                Entry::Vacant(none) => {
                    none.insert(round);
                }
                Entry::Occupied(mut of) => {
                    let of = of.get_mut();
                    of.began = of.began.max(round.began);
                    of.readers.extend(round.readers);
                }
            }
        }
        drop(state);
        // If no reader took the baton, dropping it here starts the next barrier.
        drop(baton);
    }

    /// Returns a `Baton`. Dropping it starts the next barrier. Returns `None` if a reader already
    /// has the baton, or if no barrier can start now.
    fn baton(self: &Arc<Self>, state: &mut State) -> Option<Baton> {
        if state.baton || !self.may_begin(state) {
            return None;
        }
        state.baton = true;
        Some(Baton(Arc::clone(self)))
    }

    fn may_begin(&self, state: &State) -> bool {
        let must_retry = !state.overdue.is_empty() && state.rounds.is_empty();
        let is_needed = must_retry || !state.gathering.is_empty();
        is_needed && state.rounds.len() < self.rounds_max && !state.paused
    }

    fn begin(&self, mut state: MutexGuard<'_, State>, now: Time) {
        if !self.may_begin(&state) {
            return;
        }
        state.last_id += 1;
        let id = ReadId(state.last_id);
        let readers = std::mem::take(&mut state.gathering);
        state.rounds.insert(id, Round { began: now, readers });
        drop(state);
        (self.begin)(id);
    }

    pub(crate) fn failed(&self, id: ReadId, why: ReadError) {
        let mut state = self.state.lock();
        let Some(Round { readers, .. }) = state.end(id) else { return };
        if why == ReadError::Busy {
            state.readers -= readers.len();
            for reader in readers {
                // Sending fails if the reader has given up.
                let _ = reader.send(Err(BarrierError::Busy));
            }
        } else {
            state.gathering.extend(readers);
            state.paused = true;
        }
    }

    /// Reports that all entries up to `slot` are applied.
    pub(crate) fn applied(&self, slot: Slot) {
        let mut state = self.state.lock();
        state.applied = state.applied.max(slot);
        while let Some(first) = state.ready.first_entry().filter(|entry| *entry.key() <= slot) {
            let round = first.remove();
            state.release(round, &mut None);
        }
    }

    /// Each barrier that begins after this call gets a higher id than the result.
    pub(crate) fn last_begun(&self) -> ReadId {
        ReadId(self.state.lock().last_id)
    }

    pub(crate) fn applied_slot(&self) -> Slot {
        self.state.lock().applied
    }

    /// Call this regularly. It restarts read barriers that failed or take too long, and removes
    /// readers that gave up.
    pub(crate) fn tick(&self, now: Time) {
        let mut state = self.state.lock();
        state.paused = false;
        while let Some(round) =
            state.rounds.first_entry().filter(|round| now.since(round.get().began) >= RETRY_AFTER)
        {
            let (id, round) = round.remove_entry();
            state.overdue.insert(id, round);
        }
        let State { readers: count, gathering, overdue, ready, .. } = &mut *state;
        let started = overdue.values_mut().chain(ready.values_mut());
        for readers in started.map(|round| &mut round.readers).chain([gathering]) {
            *count -= readers.extract_if(.., |reader| reader.is_closed()).count();
        }
        state.trim_overdue();
        self.begin(state, now);
    }

    /// Whether [`tick`](Self::tick) has anything to do.
    pub(crate) fn is_waiting(&self) -> bool {
        let state = self.state.lock();
        state.paused || state.readers > 0 || !state.rounds.is_empty() || !state.ready.is_empty()
    }

    pub(crate) fn fail_all(&self) {
        let mut state = self.state.lock();
        *state = State {
            applied: state.applied,
            last_id: state.last_id,
            closed: true,
            ..State::default()
        };
    }
}

impl State {
    /// Removes a barrier that has an answer. The result also has the readers of earlier overdue
    /// barriers, because this barrier is at least as fresh as theirs.
    fn end(&mut self, id: ReadId) -> Option<Round> {
        let mut round = self.rounds.remove(&id).or_else(|| self.overdue.remove(&id))?;
        while let Some(earlier) = self.overdue.first_entry().filter(|entry| *entry.key() < id) {
            round.readers.extend(earlier.remove().readers);
        }
        self.trim_overdue();
        Some(round)
    }

    /// Forgets the overdue barriers that no reader can use, and the oldest ones above the limit.
    fn trim_overdue(&mut self) {
        while let Some((_, oldest)) = self.overdue.first_key_value()
            && (oldest.readers.is_empty() || self.overdue.len() > OVERDUE_MAX)
            && let Some((_, oldest)) = self.overdue.pop_first()
        {
            self.gathering.extend(oldest.readers);
        }
    }

    /// Releases the readers of a barrier after the entries that the barrier requires are applied.
    /// The first reader that still waits gets the baton, and so starts the next barrier.
    ///
    /// Do not drop the baton in this method. Dropping the baton locks the gate's state a second
    /// time, which would deadlock.
    fn release(&mut self, round: Round, baton: &mut Option<Baton>) {
        self.freshness.passed(round.began);
        self.readers -= round.readers.len();
        for reader in round.readers {
            // If this reader has given up, take the baton back and offer it to the next reader.
            if let Err(Ok(kept)) = reader.send(Ok(baton.take())) {
                *baton = kept;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a gate that runs one read barrier at a time. Also returns the list of the barriers
    /// that the gate has started.
    fn gate(applied: u64, readers_max: usize) -> (Arc<ReadGate>, Arc<Mutex<Vec<ReadId>>>) {
        let begun = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&begun);
        (ReadGate::new(Slot(applied), readers_max, 1, 0, move |id| told.lock().push(id)), begun)
    }

    /// Adds a reader that needs all acknowledged writes.
    fn enter(
        gate: &Arc<ReadGate>,
    ) -> Result<(oneshot::Receiver<Turn>, Option<Baton>), BarrierError> {
        let place = gate.enter(Duration::ZERO, clock::now())?;
        let WaitingRead { turn, baton } = place.expect("such a reader always needs a barrier");
        Ok((turn, baton))
    }

    #[test]
    fn a_read_never_uses_a_barrier_begun_before_it() {
        let (gate, begun) = gate(0, 8);
        let (mut first, baton) = enter(&gate).unwrap();
        assert_eq!(*begun.lock(), []);
        drop(baton.unwrap());
        assert_eq!(*begun.lock(), [ReadId(1)]);
        let (mut second, none) = enter(&gate).unwrap();
        let (mut third, none_either) = enter(&gate).unwrap();
        assert!(
            none.is_none() && none_either.is_none(),
            "reads are collected while a barrier runs"
        );
        gate.confirmed(ReadId(1), Slot(0));
        let baton = first.try_recv().unwrap().unwrap();
        assert!(
            second.try_recv().is_err() && third.try_recv().is_err(),
            "they arrived after the running barrier had started"
        );
        assert_eq!(begun.lock().len(), 1);
        drop(baton.unwrap());
        assert_eq!(*begun.lock(), [ReadId(1), ReadId(2)]);
        gate.confirmed(ReadId(2), Slot(0));
        assert!(
            second.try_recv().is_ok() && third.try_recv().is_ok(),
            "they share the next barrier"
        );
        assert_eq!(begun.lock().len(), 2, "no read is waiting");
    }

    #[test]
    fn reads_that_arrive_before_the_baton_is_dropped_share_the_barrier() {
        let (gate, begun) = gate(0, 8);
        let (mut first, baton) = enter(&gate).unwrap();
        let (mut second, none) = enter(&gate).unwrap();
        assert!(none.is_none());
        drop(baton);
        gate.confirmed(ReadId(1), Slot(0));
        assert!(first.try_recv().is_ok() && second.try_recv().is_ok());
        assert_eq!(*begun.lock(), [ReadId(1)]);
    }

    #[test]
    fn a_baton_is_not_lost_if_its_reader_gives_up() {
        let (gate, begun) = gate(0, 8);
        let (first, baton) = enter(&gate).unwrap();
        drop(baton);
        let (mut second, _) = enter(&gate).unwrap();
        drop(first);
        gate.confirmed(ReadId(1), Slot(0));
        assert_eq!(*begun.lock(), [ReadId(1), ReadId(2)]);
        let (third, _) = enter(&gate).unwrap();
        gate.confirmed(ReadId(2), Slot(0));
        // The second reader gets the baton and drops it without reading. The drop starts the next
        // barrier.
        drop(second.try_recv().unwrap().unwrap().unwrap());
        assert_eq!(*begun.lock(), [ReadId(1), ReadId(2), ReadId(3)]);
        drop(third);
    }

    #[test]
    fn a_read_waits_until_the_slot_of_its_barrier_is_applied() {
        let (gate, _) = gate(4, 8);
        let (mut read, baton) = enter(&gate).unwrap();
        drop(baton);
        let (_next, _) = enter(&gate).unwrap();
        gate.confirmed(ReadId(1), Slot(5));
        assert!(read.try_recv().is_err());
        gate.applied(Slot(5));
        assert!(read.try_recv().is_ok());
    }

    #[test]
    fn the_state_is_as_fresh_as_the_last_passed_barrier() {
        let (gate, _) = gate(4, 8);
        let began = clock::now();
        let (_read, baton) = enter(&gate).unwrap();
        drop(baton);
        let begun = clock::now();
        gate.confirmed(ReadId(1), Slot(5));
        assert_eq!(gate.age(begun), None, "slot 5 is not applied");
        gate.applied(Slot(5));
        let age = gate.age(begun.after(RETRY_AFTER)).unwrap();
        assert!((RETRY_AFTER..=begun.since(began) + RETRY_AFTER).contains(&age), "{age:?}");
        gate.fail_all();
        assert_eq!(gate.age(begun), None);
    }

    #[test]
    fn the_later_of_two_barriers_with_the_same_slot_counts() {
        let gate = ReadGate::new(Slot(4), 8, 2, 0, |_| {});
        let (mut first, baton) = enter(&gate).unwrap();
        drop(baton);
        let began = clock::now();
        while clock::now() <= began {}
        let (mut second, baton) = enter(&gate).unwrap();
        drop(baton);
        gate.confirmed(ReadId(2), Slot(5));
        gate.confirmed(ReadId(1), Slot(5));
        gate.applied(Slot(5));
        assert!(first.try_recv().is_ok() && second.try_recv().is_ok());
        assert!(gate.age(began.after(RETRY_AFTER)).unwrap() < RETRY_AFTER);
    }

    #[test]
    fn reads_of_the_same_bound_share_one_barrier_until_it_is_too_old() {
        let begun = Arc::new(Mutex::new(0));
        let told = Arc::clone(&begun);
        let gate = ReadGate::new(Slot(4), 8, 3, 0, move |_| *told.lock() += 1);
        let bound = Duration::from_secs(60);
        let enter_at = |now| gate.enter(bound, now).unwrap();
        let mut first = enter_at(clock::now()).unwrap();
        drop(first.baton.take());
        let asked = clock::now();
        while clock::now() <= asked {}
        // The second read arrives while the barrier runs. The third read arrives after the barrier
        // is confirmed, but before the entries that the barrier requires are applied.
        let mut second = enter_at(clock::now()).unwrap();
        gate.confirmed(ReadId(1), Slot(5));
        let mut third = enter_at(clock::now()).unwrap();
        assert!(second.baton.is_none() && third.baton.is_none() && third.turn.try_recv().is_err());
        gate.applied(Slot(5));
        for place in [&mut first, &mut second, &mut third] {
            assert!(place.turn.try_recv().is_ok());
        }
        assert!(enter_at(clock::now()).is_none(), "the last barrier is recent enough");
        assert_eq!(*begun.lock(), 1);
        // The age of the state counts from the start of the barrier, not from its confirmation.
        drop(enter_at(asked.after(bound)).unwrap());
        assert_eq!(*begun.lock(), 2);
    }

    #[test]
    fn a_read_never_joins_a_barrier_that_is_older_than_its_bound() {
        let (gate, begun) = gate(0, 8);
        let (mut running, baton) = enter(&gate).unwrap();
        drop(baton);
        let bound = Duration::from_secs(60);
        let mut late = gate.enter(bound, clock::now().after(bound)).unwrap().unwrap();
        gate.confirmed(ReadId(1), Slot(0));
        drop(running.try_recv().unwrap());
        assert!(late.turn.try_recv().is_err());
        assert_eq!(*begun.lock(), [ReadId(1), ReadId(2)]);
    }

    #[test]
    fn a_failed_or_lost_barrier_is_started_again() {
        let (gate, begun) = gate(0, 8);
        let (mut read, baton) = enter(&gate).unwrap();
        drop(baton);
        gate.failed(ReadId(1), ReadError::NoLeader);
        assert!(read.try_recv().is_err());
        gate.tick(Time(1));
        gate.tick(Time(1).after(RETRY_AFTER));
        assert_eq!(*begun.lock(), [1, 2, 3].map(ReadId));
        gate.confirmed(ReadId(3), Slot(0));
        assert!(read.try_recv().is_ok() && !gate.is_waiting());
    }

    #[test]
    fn a_late_answer_serves_only_the_reads_that_arrived_before_its_barrier() {
        // With 2, the first barrier is lost, and its repetition is slow.
        for answered in [1, 2] {
            let (gate, _) = gate(0, 8);
            let (mut early, _) = enter(&gate).unwrap();
            let began = clock::now();
            gate.tick(began.after(RETRY_AFTER));
            let (mut late, _) = enter(&gate).unwrap();
            gate.tick(began.after(2 * RETRY_AFTER));
            gate.tick(began.after(3 * RETRY_AFTER));
            gate.confirmed(ReadId(answered), Slot(0));
            assert!(early.try_recv().is_ok() && late.try_recv().is_err());
            gate.confirmed(ReadId(3), Slot(0));
            assert!(late.try_recv().is_ok());
        }
    }

    #[test]
    fn a_failed_repetition_without_readers_does_not_stop_later_reads() {
        let (gate, _) = gate(0, 8);
        let (_read, _) = enter(&gate).unwrap();
        gate.tick(clock::now().after(RETRY_AFTER));
        gate.confirmed(ReadId(1), Slot(0));
        gate.failed(ReadId(2), ReadError::NoLeader);
        assert!(gate.is_waiting(), "only a tick ends the pause");
        gate.tick(clock::now());
        assert!(!gate.is_waiting() && enter(&gate).unwrap().1.is_some());
    }

    #[test]
    fn overdue_barriers_are_bounded_and_end_with_their_readers() {
        let (gate, begun) = gate(0, 1);
        let (read, _) = enter(&gate).unwrap();
        let began = clock::now();
        for retry in 1..200 {
            gate.tick(began.after(retry * RETRY_AFTER));
            assert!(gate.state.lock().overdue.len() <= OVERDUE_MAX);
        }
        drop(read);
        gate.tick(began.after(200 * RETRY_AFTER));
        assert_eq!(begun.lock().len(), 200);
        assert!(!gate.is_waiting() && enter(&gate).is_ok());
    }

    #[test]
    fn readers_are_bounded_and_leave_when_they_give_up() {
        let (gate, begun) = gate(0, 1);
        let (read, baton) = enter(&gate).unwrap();
        assert_eq!(enter(&gate).unwrap_err(), BarrierError::Busy);
        drop(baton);
        gate.failed(ReadId(1), ReadError::NoLeader);
        drop(read);
        gate.tick(Time(1));
        assert_eq!(begun.lock().len(), 1);
        assert!(enter(&gate).is_ok());
    }

    #[test]
    fn a_closed_gate_lets_no_reader_wait() {
        let (gate, begun) = gate(0, 8);
        let (mut read, baton) = enter(&gate).unwrap();
        gate.fail_all();
        drop(baton);
        assert!(read.try_recv().is_err() && enter(&gate).is_err());
        assert_eq!(*begun.lock(), []);
    }
}
