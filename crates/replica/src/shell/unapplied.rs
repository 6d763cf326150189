//! Lets a caller look at the entries for which a read barrier would wait.
//!
//! A renewal of a lease needs a confirmed leader, but depends on few entries. If none of them
//! concerns the lease, the leader need not wait until they are applied.

use std::{collections::VecDeque, sync::Arc};

use conclave_consensus::{Entries, GroupId, ReadId, Slot};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{BarrierError, Handle};

/// The entries that the apply threads have got and not applied yet. The engine limits their size.
#[derive(Debug)]
pub(super) struct Unapplied {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    runs: VecDeque<Entries>,
    applied: Slot,
    /// The confirmed barrier that began last, and its slot.
    confirmed: Option<(ReadId, Slot)>,
}

impl Unapplied {
    pub(super) fn new(applied: Slot) -> Self {
        Self { state: Mutex::new(State { applied, ..State::default() }), changed: Notify::new() }
    }

    pub(super) fn add(&self, entries: Entries) {
        self.state.lock().runs.push_back(entries);
        self.changed.notify_waiters();
    }

    pub(super) fn confirmed(&self, id: ReadId, at: Slot) {
        let mut state = self.state.lock();
        state.confirmed = state.confirmed.max(Some((id, at)));
        drop(state);
        self.changed.notify_waiters();
    }

    /// Forgets the entries up to `slot`. Returns whether no entry remains.
    pub(super) fn applied(&self, slot: Slot) -> bool {
        let mut state = self.state.lock();
        state.applied = slot;
        while state.runs.front().is_some_and(|run| run.last().is_none_or(|last| last.slot <= slot))
        {
            state.runs.pop_front();
        }
        state.runs.is_empty()
    }

    /// Frees the entries of a group that has ended.
    pub(super) fn clear(&self) {
        self.state.lock().runs.clear();
    }

    /// Waits for a confirmed barrier with an id above `after`, and then for its entries.
    async fn of_barrier(&self, after: ReadId) -> Vec<Entries> {
        let (_, at) = self.wait_for(|state| state.confirmed.filter(|(id, _)| *id > after)).await;
        self.wait_for(|state| state.upto(at)).await
    }

    async fn wait_for<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = find(&self.state.lock()) {
                return found;
            }
            changed.await;
        }
    }
}

impl State {
    /// The runs with the unapplied entries up to `slot`. `None` if an entry has not arrived yet, or
    /// if a snapshot replaces it.
    fn upto(&self, slot: Slot) -> Option<Vec<Entries>> {
        let mut found = Vec::new();
        let mut reached = self.applied;
        while reached < slot {
            let run = self.runs.get(found.len())?;
            if run.first()?.slot > reached.next() {
                return None;
            }
            reached = run.last()?.slot;
            found.push(run.clone());
        }
        Some(found)
    }
}

impl Handle {
    /// Like [`read_barrier`](Self::read_barrier), but does not wait for the state machine. Each
    /// write that was acknowledged before the call is in this node's state, or in the result. The
    /// result can also have other chosen entries.
    ///
    /// # Errors
    /// See [`BarrierError`].
    #[doc(hidden)]
    pub async fn unapplied_at_barrier(&self, group: GroupId) -> Result<Vec<Entries>, BarrierError> {
        let known = self.shared.groups.read(group, Arc::clone).ok_or(BarrierError::NoGroup)?;
        let after = known.gate.last_begun();
        tokio::select! {
            biased;
            passed = self.read_barrier(group) => passed.map(|()| Vec::new()),
            entries = known.unapplied.of_barrier(after) => Ok(entries),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{Ballot, Entry, Kind, ProposalId};
    use futures::FutureExt as _;

    use super::*;

    fn run(slot: u64) -> Entries {
        Entries::from(Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            payload: "".into(),
        })
    }

    #[test]
    fn a_caller_needs_a_later_barrier_and_all_of_its_entries() {
        let unapplied = Unapplied::new(Slot(4));
        let found = || unapplied.of_barrier(ReadId(1)).now_or_never();
        unapplied.confirmed(ReadId(1), Slot(4));
        assert_eq!(found(), None, "the barrier began before the call");
        unapplied.confirmed(ReadId(2), Slot(6));
        unapplied.add(run(5));
        assert_eq!(found(), None);
        unapplied.add(run(6));
        unapplied.add(run(9));
        assert_eq!(found(), Some(vec![run(5), run(6)]));
        unapplied.confirmed(ReadId(3), Slot(9));
        assert_eq!(found(), None, "a snapshot has the slots 7 and 8");
        unapplied.applied(Slot(8));
        assert_eq!(found(), Some(vec![run(9)]));
    }
}
