//! Runs the duties of a node in the order in which they are due.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use conclave_backend::BoxFuture;
use conclave_consensus::GroupId;
use conclave_platform::task::spawn_in;
use tokio::{
    task::{Id, JoinSet},
    time::{Instant, sleep_until},
};

/// Pause before a failed visit is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// A duty that depends on the wall clock or on writes looks at a store again after this time.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(300);

/// One kind of work that a node does for its stores.
///
/// Both methods return the time at which the store needs a visit. The earliest time counts. After
/// `None`, the store costs nothing until its next change.
pub(super) trait Duty: Send + Sync {
    /// Maximum number of visits at the same time. Further stores wait in the order of their times.
    fn visits_max(&self) -> usize;

    /// The store's entry, replica or leader may have changed. Must be quick.
    fn changed(&self, group: GroupId) -> Option<Instant>;

    /// Does the work. Two visits of one store never overlap.
    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>>;
}

/// The index of a duty, and a store.
type Visit = (usize, GroupId);

#[derive(Default)]
pub(super) struct Queue {
    lanes: Vec<Lane>,
    /// The visits that are neither due nor running.
    by_time: BTreeSet<(Instant, Visit)>,
    /// The times of `by_time`, and the times at which running visits must be repeated.
    planned: HashMap<Visit, Instant>,
    due: HashSet<Visit>,
    tasks: JoinSet<Option<Instant>>,
    visit_of_task: HashMap<Id, Visit>,
}

struct Lane {
    duty: Arc<dyn Duty>,
    due: VecDeque<GroupId>,
    running: BTreeSet<GroupId>,
}

impl Queue {
    pub(super) fn add(&mut self, duty: Arc<dyn Duty>) {
        assert!(duty.visits_max() > 0, "a duty without visits would keep its stores waiting");
        self.lanes.push(Lane { duty, due: VecDeque::new(), running: BTreeSet::new() });
    }

    /// Tells all duties about a change of a store.
    pub(super) fn changed(&mut self, group: GroupId) {
        for lane in 0..self.lanes.len() {
            self.plan((lane, group), self.lanes[lane].duty.changed(group));
        }
    }

    /// Starts the due visits, and waits for the next event. The caller can cancel the wait.
    pub(super) async fn advance(&mut self) {
        self.start_due();
        let next = self.by_time.first().map(|(time, _)| *time);
        tokio::select! {
            Some(ended) = self.tasks.join_next_with_id() => match ended {
                Ok((task, next)) => self.end(task, next),
                // The panic ends the queue's task too, which stops the node.
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(cancelled) => self.end(cancelled.id(), None),
            },
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            else => std::future::pending().await,
        }
    }

    fn plan(&mut self, visit: Visit, time: Option<Instant>) {
        let Some(time) = time.filter(|_| !self.due.contains(&visit)) else { return };
        let planned = self.planned.entry(visit).or_insert(time);
        self.by_time.remove(&(*planned, visit));
        *planned = time.min(*planned);
        if !self.lanes[visit.0].running.contains(&visit.1) {
            self.by_time.insert((*planned, visit));
        }
    }

    fn start_due(&mut self) {
        let now = Instant::now();
        while let Some(&(time, visit)) = self.by_time.first().filter(|(time, _)| *time <= now) {
            self.by_time.pop_first();
            assert_eq!(self.planned.remove(&visit), Some(time), "a visit has one time");
            assert!(self.due.insert(visit), "a due visit is not planned again");
            self.lanes[visit.0].due.push_back(visit.1);
        }
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            while lane.running.len() < lane.duty.visits_max()
                && let Some(group) = lane.due.pop_front()
            {
                assert!(self.due.remove(&(index, group)), "a lane has only due visits");
                assert!(lane.running.insert(group), "the visits of a store do not overlap");
                let duty = Arc::clone(&lane.duty);
                let task = spawn_in(&mut self.tasks, async move { duty.visit(group).await });
                self.visit_of_task.insert(task.id(), (index, group));
            }
        }
        assert_eq!(self.tasks.len(), self.visit_of_task.len(), "each task is a visit");
    }

    fn end(&mut self, task: Id, next: Option<Instant>) {
        let visit = self.visit_of_task.remove(&task).expect("each task is a visit");
        assert!(self.lanes[visit.0].running.remove(&visit.1), "a visit ends once");
        let after_change = self.planned.remove(&visit);
        self.plan(visit, next.into_iter().chain(after_change).min());
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Each visit takes two seconds. Only the store 1 asks for further visits.
    struct Slow(Instant, Mutex<Vec<(u64, u64)>>);

    impl Duty for Slow {
        fn visits_max(&self) -> usize {
            2
        }

        fn changed(&self, _: GroupId) -> Option<Instant> {
            Some(Instant::now())
        }

        fn visit(&self, GroupId(id): GroupId) -> BoxFuture<'_, Option<Instant>> {
            self.1.lock().push((self.0.elapsed().as_secs(), id));
            Box::pin(async move {
                sleep(2 * SECOND).await;
                (id == 1).then(|| Instant::now() + 60 * SECOND)
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stores_are_visited_after_changes_and_at_their_times_but_never_twice_at_once() {
        let (duty, mut queue) =
            (Arc::new(Slow(Instant::now(), Mutex::default())), Queue::default());
        queue.add(duty.clone());
        for (changed, seconds) in [(&[1, 2, 3][..], 1), (&[1, 1, 3], 100)] {
            changed.iter().for_each(|id| queue.changed(GroupId(*id)));
            let _ = timeout(seconds * SECOND, async {
                loop {
                    queue.advance().await
                }
            })
            .await;
        }
        assert_eq!(*duty.1.lock(), [(0, 1), (0, 2), (2, 3), (2, 1), (64, 1)]);
        assert_eq!((queue.planned.len(), queue.by_time.len(), queue.due.len()), (1, 1, 0));
    }
}
