//! The compactor: a few threads that merge the sorted runs of all LSM trees. During a merge, the
//! engine can still add new runs. Adding a run is called *ingestion*.
//!
//! The groups share the threads by the measured time of their merge steps. A step cannot be
//! interrupted, and a large step takes minutes. So a group uses one thread at a time, and one
//! thread stays free for small steps.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    thread::{Builder, JoinHandle},
    time::{Duration, Instant},
};

use conclave_consensus::GroupId;
use conclave_fair::{Account, Queue, Resource};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{from_io, generation::Generation};
use crate::{Simulation, StateError, scheduling, simulation::is_simulated};

const THREADS: usize = 3;
/// A step is large if it writes more than this number of bytes.
const LARGE_BYTES: u64 = 64 << 20;
/// After the merge of a tree with this size, the compactor returns free memory to the operating
/// system. Smaller merges free too little to justify the cost.
const RELEASE_BYTES: u64 = 32 << 20;
/// Pause before the first retry of a merge that lacked disk space. The pause doubles with each
/// retry, because even a failed merge can take much time and disk space.
const FULL_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });
/// Maximum pause between two attempts of a merge that lacks disk space.
const FULL_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The handle of the threads. Dropping the handle cancels the running merges and ends the threads.
#[derive(Default)]
pub(super) struct Compactor {
    pool: Arc<Pool>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Pool {
    schedule: Mutex<Schedule>,
    has_work: Condvar,
    step_ended: Condvar,
    closing: Arc<AtomicBool>,
}

/// A request for the next merge step of a tree.
struct Request {
    group: GroupId,
    account: Account,
    tree: Weak<Generation>,
    /// False until a thread has looked at the tree.
    is_large: bool,
}

/// Decides which step runs next.
#[derive(Default)]
struct Schedule {
    /// Each tree has at most one request here.
    queue: Queue<GroupId, Request>,
    running: BTreeSet<GroupId>,
    large_steps: usize,
    /// The trees whose merges lacked space, without duplicates. They wait until `again_at`.
    postponed: Vec<Request>,
    again_at: Option<Instant>,
    /// The last pause, if the last merges lacked space.
    full_pause: Option<Duration>,
}

impl Schedule {
    fn push(&mut self, request: Request) {
        self.queue.retain_of(request.group, |other| !other.tree.ptr_eq(&request.tree));
        self.queue.push(request.group, request.account.weight(), 0, request);
    }

    fn begin(&mut self) -> Option<Request> {
        let (group, request) = self.queue.pop_where(|group, request| {
            !self.running.contains(&group) && (!request.is_large || self.large_steps < THREADS - 1)
        })?;
        self.running.insert(group);
        self.large_steps += usize::from(request.is_large);
        Some(request)
    }

    fn end(&mut self, request: &Request, time: Duration) {
        self.running.remove(&request.group);
        self.large_steps -= usize::from(request.is_large);
        self.queue.charge(request.group, request.account.weight(), time.as_nanos() as u64);
        request.account.add_work(Resource::Checkpoints, time);
    }

    /// Repeats a request after a pause. So the merge can free space even if the group gets no new
    /// writes.
    fn postpone(&mut self, request: Request) {
        if self.full_pause.is_none() {
            tracing::warn!(group = %request.group, "merges of the state wait for free disk space");
        }
        self.postponed.retain(|other| !other.tree.ptr_eq(&request.tree));
        self.postponed.push(request);
        if self.again_at.is_none() {
            let pause = self.full_pause.map_or(FULL_PAUSE, |last| (2 * last).min(FULL_PAUSE_MAX));
            (self.full_pause, self.again_at) = (Some(pause), Some(Instant::now() + pause));
        }
    }
}

impl Compactor {
    pub(super) fn start() -> Result<Self, StateError> {
        let mut compactor = Self::default();
        if is_simulated() {
            return Ok(compactor);
        }
        for _ in 0..THREADS {
            let pool = Arc::clone(&compactor.pool);
            let thread = Builder::new().name("state-compactor".to_owned());
            compactor.threads.push(thread.spawn(move || pool.run()).map_err(from_io)?);
        }
        Ok(compactor)
    }

    /// Waits until no thread uses a tree of `group`.
    pub(super) fn await_end(&self, group: GroupId) {
        let mut schedule = self.pool.schedule.lock();
        self.pool.step_ended.wait_while(&mut schedule, |now| now.running.contains(&group));
    }

    /// Waits until no merge runs or waits for a thread.
    #[cfg(test)]
    pub(super) fn await_idle(&self) {
        let is_busy = |now: &mut Schedule| !now.running.is_empty() || !now.queue.is_empty();
        self.pool.step_ended.wait_while(&mut self.pool.schedule.lock(), is_busy);
    }

    /// Returns a flag that becomes true when running merges must be cancelled.
    pub(super) fn closing(&self) -> Arc<AtomicBool> {
        self.pool.closing.clone()
    }

    /// Requests a merge of this tree, if the tree needs one.
    pub(super) fn request(&self, generation: &Arc<Generation>) {
        if generation.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let (group, tree) = (generation.group(), Arc::downgrade(generation));
        let request = Request { group: group.id, account: group.account(), tree, is_large: false };
        self.pool.schedule.lock().push(request);
        self.pool.has_work.notify_one();
        if let Some(simulation) = Simulation::current() {
            let pool = Arc::clone(&self.pool);
            (simulation.defer)(Box::new(move || pool.run()));
        }
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.pool.closing.store(true, Ordering::Relaxed);
        // After this lock, each thread either waits already, or will see the flag.
        drop(self.pool.schedule.lock());
        self.pool.has_work.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("the state compactor panicked");
            }
        }
    }
}

/// What a thread has done with a request.
enum Outcome {
    Merged {
        tree_bytes: u64,
    },
    /// The step has not begun, because it must wait for its turn as a large step.
    Large,
    Full,
    /// The tree needs no merge, or the merge has failed and left the tree unchanged. The next
    /// ingestion makes a new request.
    Ended,
}

impl Pool {
    fn run(&self) {
        scheduling::run_at_low_priority();
        let (mut schedule, mut has_merged) = (self.schedule.lock(), false);
        while !self.closing.load(Ordering::Relaxed) {
            if schedule.again_at.take_if(|at| *at <= Instant::now()).is_some() {
                std::mem::take(&mut schedule.postponed)
                    .into_iter()
                    .for_each(|due| schedule.push(due));
            }
            let Some(request) = schedule.begin() else {
                if is_simulated() {
                    return;
                } else if std::mem::take(&mut has_merged) {
                    // Most requests need no merge. The release takes milliseconds, and blocks the
                    // allocations of other threads.
                    MutexGuard::unlocked(&mut schedule, scheduling::release_memory);
                } else if let Some(at) = schedule.again_at {
                    self.has_work.wait_until(&mut schedule, at);
                } else {
                    self.has_work.wait(&mut schedule);
                }
                continue;
            };
            if !schedule.queue.is_empty() || schedule.again_at.is_some() {
                self.has_work.notify_one();
            }
            let began = Instant::now();
            let outcome = MutexGuard::unlocked(&mut schedule, || self.step(&request));
            schedule.end(&request, began.elapsed());
            self.step_ended.notify_all();
            let request = Request { is_large: matches!(outcome, Outcome::Large), ..request };
            match outcome {
                Outcome::Merged { tree_bytes } => {
                    schedule.full_pause = None;
                    has_merged |= tree_bytes >= RELEASE_BYTES;
                    schedule.push(request);
                }
                Outcome::Large => schedule.push(request),
                Outcome::Full => schedule.postpone(request),
                Outcome::Ended => {}
            }
        }
    }

    fn step(&self, request: &Request) -> Outcome {
        let Some(tree) = request.tree.upgrade() else { return Outcome::Ended };
        let step = || {
            let must_wait = !request.is_large && tree.next_merge_bytes() > LARGE_BYTES;
            tree.queued.store(must_wait, Ordering::Release);
            if must_wait {
                return Ok(Outcome::Large);
            }
            let tree_bytes = tree.size_bytes();
            Ok(if tree.compact()? { Outcome::Merged { tree_bytes } } else { Outcome::Ended })
        };
        let panicked = |_| Err(StateError::Damaged("a merge panicked".to_owned()));
        let is_closed =
            || [&self.closing, &tree.group().is_closed].iter().any(|is| is.load(Ordering::Relaxed));
        match catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(panicked) {
            Ok(outcome) => outcome,
            Err(_) if is_closed() => Outcome::Ended,
            Err(StateError::Full) => Outcome::Full,
            Err(error) => {
                let error = tree.group().damage.note(error);
                tracing::error!(generation = ?tree, %error, "merging state failed");
                Outcome::Ended
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(group: u64, is_large: bool) -> Request {
        Request { group: GroupId(group), account: Account::default(), tree: Weak::new(), is_large }
    }

    #[test]
    fn large_steps_leave_a_thread_and_a_group_gets_only_one() {
        let mut schedule = Schedule::default();
        (0..20).for_each(|group| schedule.push(request(group, true)));
        assert_eq!(std::iter::from_fn(|| schedule.begin()).count(), THREADS - 1);
        schedule.push(request(0, false));
        schedule.push(request(20, false));
        assert_eq!(schedule.begin().unwrap().group, GroupId(20));
    }

    #[test]
    fn groups_get_equal_time_although_their_steps_differ() {
        let (mut schedule, mut millis) = (Schedule::default(), [0, 0]);
        (0..2).for_each(|group| schedule.push(request(group, false)));
        for _ in 0..900 {
            let next = schedule.begin().unwrap();
            let group = next.group.0 as usize;
            millis[group] += [1, 8][group];
            schedule.end(&next, Duration::from_millis([1, 8][group]));
            schedule.push(next);
        }
        assert!(u64::abs_diff(millis[0], millis[1]) <= 8, "{millis:?}");
    }
}
