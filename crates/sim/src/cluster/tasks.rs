//! Runs the asynchronous tasks of a real node: the crates `conclave_tasks` and `conclave_across`.
//!
//! Each simulated process has its own tokio runtime, with one thread and a paused clock. After each
//! event for the tasks, the simulator sets this clock to the node's time, and runs the tasks until
//! all of them wait. A crash drops the runtime.

use std::{mem, panic::resume_unwind, sync::Arc};

use conclave_consensus::Time;
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Runtime},
    sync::oneshot::{self, Sender},
    task::{AbortHandle, JoinSet, yield_now},
    time::advance,
};

use super::{Context, Job, Node, Scenario};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
};

/// Longest time for which the tasks do not run. The runtime does not say when its next timer
/// expires, so a timer can be late by this much.
const TICK: SimTime = 10 * MS;

/// The tasks cannot borrow their node. So they post jobs, which the node does when all tasks wait.
pub(crate) struct Mailbox<S: Scenario>(Mutex<Vec<Box<dyn Job<S>>>>);

impl<S: Scenario> Mailbox<S> {
    pub(crate) fn post(&self, job: impl Job<S>) {
        self.0.lock().push(Box::new(job));
    }

    /// Posts a job, and waits until the node passes its sender to [`Node::wake`]. `None` if the
    /// node drops the sender.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Node<S>, &mut Context<S>, Sender<T>) -> Result<(), Violation>
        + Send
        + 'static,
    ) -> Option<T> {
        let (task, answer) = oneshot::channel();
        self.post(move |node, context| job(node, context, task));
        answer.await.ok()
    }
}

/// The tasks of one process.
pub(crate) struct Tasks<S: Scenario> {
    runtime: Runtime,
    all: JoinSet<()>,
    pub(crate) mailbox: Arc<Mailbox<S>>,
    /// The node's time when the tasks last ran.
    ran_at: Time,
    /// Whether a run for the timers is scheduled.
    ticks: bool,
}

impl<S: Scenario> Tasks<S> {
    pub(crate) fn new(now: Time) -> Self {
        let mut builder = Builder::new_current_thread();
        // With the largest interval, one `yield_now` lets all ready tasks run.
        let runtime = builder.enable_time().start_paused(true).event_interval(u32::MAX).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing from the system");
        let mailbox = Arc::new(Mailbox(Mutex::default()));
        Self { runtime, all: JoinSet::new(), mailbox, ran_at: now, ticks: false }
    }

    /// Adds a task, which begins in the next call of [`Node::run_tasks`].
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.all.spawn_on(task, self.runtime.handle())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Lets the time pass until `now`, and runs the tasks until all of them wait. Returns their
    /// jobs. Passes on the panic of a task.
    fn run(&mut self, now: Time) -> Vec<Box<dyn Job<S>>> {
        let passed = now.since(mem::replace(&mut self.ran_at, now));
        self.runtime.block_on(async {
            // `advance` runs the tasks that are ready, and then fires the timers.
            advance(passed).await;
            yield_now().await;
        });
        while let Some(ended) = self.all.try_join_next() {
            if let Err(Ok(panic)) = ended.map_err(|error| error.try_into_panic()) {
                resume_unwind(panic);
            }
        }
        mem::take(&mut *self.mailbox.0.lock())
    }
}

impl<S: Scenario> Node<S> {
    /// Runs the tasks, and then does their jobs.
    pub(crate) fn run_tasks(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        S::prepare_tasks(self, context);
        let Some(life) = &mut self.life else { return Ok(()) };
        let jobs = life.tasks.run(self.clock.read(context.now));
        if S::has_timers(life) && !mem::replace(&mut life.tasks.ticks, true) {
            context.schedule(context.now + TICK, self.id, self.lives, |node, context| {
                node.life.iter_mut().for_each(|life| life.tasks.ticks = false);
                node.run_tasks(context)
            });
        }
        jobs.into_iter().try_for_each(|job| self.run(context, 0, job))
    }

    /// Continues a task that waits in [`Mailbox::ask`].
    pub(crate) fn wake<T>(
        &mut self,
        context: &mut Context<S>,
        task: Sender<T>,
        answer: T,
    ) -> Result<(), Violation> {
        task.send(answer).map_or(Ok(()), |()| self.run_tasks(context))
    }
}
