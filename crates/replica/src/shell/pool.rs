//! A fixed number of threads that work for many groups, in the order that a [`Schedule`] chooses.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use conclave_consensus::{GroupId, Time};
use conclave_fair::Resource;
use conclave_platform::thread::Condvar;
use parking_lot::{Mutex, MutexGuard};

use super::{clock, group::Group};
use crate::{Length, Schedule, Turn, groups::Groups};

/// Each group has a state `S` and a mailbox for jobs `J`. A thread owns both during a turn.
pub(super) struct Pool<S, J> {
    inner: Mutex<Inner<S, J>>,
    /// One for each thread.
    bells: Vec<Condvar>,
    /// Changes only under the lock.
    is_closed: AtomicBool,
    resource: Resource,
}

struct Inner<S, J> {
    schedule: Schedule,
    members: Groups<Member<S, J>>,
    /// The sleeping threads. The last one wakes first, because its CPU caches are still warm.
    sleeping: Vec<usize>,
    /// Whether a thread is waking up. It wakes the next thread only if work is left, so a burst of
    /// short work does not wake all threads.
    is_waking: bool,
}

struct Member<S, J> {
    group: Arc<Group>,
    /// `None` during a turn.
    state: Option<S>,
    jobs: Vec<J>,
    waits_since: Option<Time>,
}

/// What a group needs after a turn.
pub(super) enum Next {
    /// Nothing, until a job arrives.
    Sleep,
    /// Another turn, for work of this length.
    Work(Length),
    /// The group leaves the pool.
    Leave,
}

impl<S, J> Pool<S, J> {
    pub(super) fn new(threads: usize, resource: Resource) -> Self {
        let (schedule, members) = (Schedule::new(threads), Groups::default());
        Self {
            inner: Mutex::new(Inner { schedule, members, sleeping: Vec::new(), is_waking: false }),
            bells: (0..threads).map(|_| Condvar::default()).collect(),
            is_closed: AtomicBool::new(false),
            resource,
        }
    }

    /// Adds a group that is not in the pool, and gives it a first turn.
    pub(super) fn add(&self, group: Arc<Group>, state: S) {
        let mut inner = self.inner.lock();
        if self.is_closed() {
            return;
        }
        let (id, waits_since) = (group.id, Some(clock::now()));
        inner.schedule.wake(id, group.account.weight(), group.is_urgent);
        inner
            .members
            .insert(id, Member { group, state: Some(state), jobs: Vec::new(), waits_since });
        self.unlock_and_wake(inner);
    }

    pub(super) fn push(&self, group: GroupId, job: J) {
        self.push_all([(group, job)].into_iter());
    }

    /// Adds jobs to the mailboxes of their groups. Drops the jobs of unknown groups.
    pub(super) fn push_all(&self, jobs: impl ExactSizeIterator<Item = (GroupId, J)>) {
        if jobs.len() > 0 {
            self.deliver(jobs, Some(clock::now()));
        }
    }

    /// Like [`push_all`](Self::push_all), for jobs for which nobody waits. Their turns do not count
    /// in the accounts.
    pub(super) fn push_unawaited(&self, jobs: impl Iterator<Item = (GroupId, J)>) {
        self.deliver(jobs, None);
    }

    fn deliver(&self, jobs: impl Iterator<Item = (GroupId, J)>, waits_since: Option<Time>) {
        if self.is_closed() {
            return;
        }
        let mut inner = self.inner.lock();
        let Inner { schedule, members, .. } = &mut *inner;
        for (id, job) in jobs {
            let Some(member) = members.get_mut(id) else { continue };
            member.jobs.push(job);
            member.waits_since = member.waits_since.or(waits_since);
            schedule.wake(id, member.group.account.weight(), member.group.is_urgent);
        }
        self.unlock_and_wake(inner);
    }

    /// Runs one thread until the pool is closed and has no work for it. `work` must take all jobs.
    /// `left` gets the state of a group that has left, so the group can already be added again.
    pub(super) fn run(
        &self,
        thread: usize,
        mut work: impl FnMut(&Turn, &mut S, &mut Vec<J>) -> Next,
        mut left: impl FnMut(S),
    ) {
        let mut inner = self.inner.lock();
        while let Some(turn) = self.await_turn(thread, &mut inner) {
            let id = turn.group;
            // Members are missing only after `clear`.
            let Some(member) = inner.members.get_mut(id) else { return };
            let mut state = member.state.take().expect("a group has one turn at a time");
            let (mut jobs, since) = (mem::take(&mut member.jobs), member.waits_since.take());
            self.unlock_and_wake(inner);

            let began = clock::now();
            let next = work(&turn, &mut state, &mut jobs);
            let ended = clock::now();

            inner = self.inner.lock();
            let length = if let Next::Work(length) = next { Some(length) } else { None };
            inner.schedule.end(turn, ended.since(began), length);
            let Some(member) = inner.members.get_mut(id) else { return };
            if let Some(since) = since {
                member.group.account.add_wait(self.resource, began.since(since));
                member.group.account.add_work(self.resource, ended.since(began));
            }
            member.waits_since =
                (length.is_some() || member.waits_since.is_some()).then_some(ended);
            if member.jobs.is_empty() {
                member.jobs = jobs;
            }
            if matches!(next, Next::Leave) {
                inner.members.remove(id);
                inner.schedule.remove(id);
                MutexGuard::unlocked(&mut inner, || left(state));
            } else {
                member.state = Some(state);
            }
        }
        // The last thread drops the states, because handles can keep the pool alive for long.
        if inner.schedule.is_idle() {
            drop(inner);
            self.clear();
        }
    }

    fn await_turn(&self, thread: usize, inner: &mut MutexGuard<'_, Inner<S, J>>) -> Option<Turn> {
        loop {
            let turn = inner.schedule.begin();
            if turn.is_some() || self.is_closed() {
                return turn;
            }
            inner.sleeping.push(thread);
            // This condition variable has no spurious wake-ups.
            self.bells[thread].wait(inner);
            inner.is_waking = false;
        }
    }

    fn unlock_and_wake(&self, mut inner: MutexGuard<'_, Inner<S, J>>) {
        if !inner.is_waking
            && inner.schedule.can_begin()
            && let Some(thread) = inner.sleeping.pop()
        {
            inner.is_waking = true;
            drop(inner);
            self.bells[thread].notify_one();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    /// Refuses further groups and jobs, and lets the threads end.
    pub(super) fn close(&self) {
        let _inner = self.inner.lock();
        self.is_closed.store(true, Relaxed);
        for bell in &self.bells {
            bell.notify_one();
        }
    }

    /// Drops all states and jobs of a closed pool.
    pub(super) fn clear(&self) {
        let members = mem::take(&mut self.inner.lock().members);
        drop(members);
    }
}
