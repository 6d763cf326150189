//! Runs the code with which a real node coordinates and recovers transactions: the crates
//! `conclave_across` and `conclave_commit`.
//!
//! Each simulated process has its own tokio runtime, with one thread and a paused clock. After each
//! event for the tasks, the simulator sets this clock to the node's time, and runs the tasks until
//! all of them wait. A crash drops the runtime.

use std::{collections::BTreeMap, mem, panic::resume_unwind, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_across::{Across, Config, Counts, Failure, Part, Replica, Sender};
use conclave_api::etcdserverpb::{TxnRequest, TxnResponse};
use conclave_consensus::{GroupId, Time};
use conclave_twopc::TxnId;
use tokio::{
    runtime::{Builder, Runtime},
    task::{AbortHandle, JoinSet, yield_now},
    time::advance,
};

use super::{
    AcrossEvent, Outcome,
    calls::Purpose,
    link::{Link, Request, View, encode_running},
};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    stores::{
        context::{Context, Event, NodeEvent},
        node::Node,
    },
};

/// Longest time for which the tasks do not run. The runtime does not say when its next timer
/// expires, so a timer can be late by this much.
const TICK: SimTime = 10 * MS;

/// The number of a client's request, and the result of its transaction.
type Ended = (u64, Result<Vec<TxnResponse>, Failure>);

/// The tasks of one process.
#[derive(Debug)]
pub(in crate::stores) struct Tasks {
    runtime: Runtime,
    across: Arc<Across>,
    link: Arc<Link>,
    /// The recovery, which never ends, and one task for each transaction of a client.
    all: JoinSet<Option<Ended>>,
    /// The tasks of the clients, by the numbers of their requests.
    clients: BTreeMap<u64, AbortHandle>,
    /// The node's time when the tasks last ran.
    ran_at: Time,
    /// The part of the node's counts that the counters of the run already contain.
    counted: Counts,
}

impl Tasks {
    /// Lets the time pass until `now`, and runs the tasks until all of them wait. Returns their
    /// calls.
    fn run(&mut self, now: Time, view: View) -> Vec<Request> {
        let passed = now.since(mem::replace(&mut self.ran_at, now));
        *self.link.view.lock() = view;
        self.runtime.block_on(async {
            // `advance` runs the tasks that are ready, and then fires the timers.
            advance(passed).await;
            yield_now().await;
        });
        *self.link.view.lock() = View::default();
        mem::take(&mut *self.link.requests.lock())
    }

    /// Returns a transaction that has ended. Passes on the panic of a task.
    fn next_ended(&mut self) -> Option<Ended> {
        loop {
            match self.all.try_join_next()? {
                Ok(Some(ended)) => return Some(ended),
                Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
                _ => {}
            }
        }
    }

    /// Tells a replica which of the transactions in `txns` this process still coordinates.
    pub(super) fn running(&self, txns: &[TxnId]) -> Bytes {
        encode_running(txns, &self.across.running(txns.to_vec()))
    }
}

impl Node {
    /// Starts the recovery of transactions in a new process.
    pub(in crate::stores) fn start_tasks(
        &mut self,
        context: &mut Context,
    ) -> Result<(), Violation> {
        let election_timeout = context.options.timing.election;
        // Some processes have much shorter limits than a real node. Otherwise, clients would give
        // up before their requests time out, and no transaction manager would end during a run.
        let config = Config {
            member: self.id(),
            election_timeout,
            request_timeout: Duration::from_secs(*self.rng.pick(&[1, 5])) + 2 * election_timeout,
            idle_max: Duration::from_millis(*self.rng.pick(&[200, 30_000])),
        };
        let mut builder = Builder::new_current_thread();
        // With the largest interval, one `yield_now` lets all ready tasks run.
        let runtime = builder.enable_time().start_paused(true).event_interval(u32::MAX).build();
        let runtime = runtime.map_err(|error| self.violation("runtime", &error.to_string()))?;
        let ran_at = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let link = Arc::new(Link::new(config.member, Arc::clone(&life.across.pending)));
        let across = Arc::new(Across::new(Arc::clone(&link) as _, config));
        let (mut all, recovering) = (JoinSet::new(), Arc::clone(&across));
        let recovery = async move {
            recovering.recover().await;
            None
        };
        all.spawn_on(recovery, runtime.handle());
        let (clients, counted) = (BTreeMap::new(), Counts::default());
        life.across.tasks = Some(Tasks { runtime, across, link, all, clients, ran_at, counted });
        self.tick_tasks(context)
    }

    fn tasks(&mut self) -> Option<&mut Tasks> {
        self.life.as_mut()?.across.tasks.as_mut()
    }

    /// Begins the transaction of a client.
    pub(super) fn coordinate(
        &mut self,
        context: &mut Context,
        number: u64,
        parts: &[(GroupId, TxnRequest)],
    ) -> Result<(), Violation> {
        let Some(tasks) = self.tasks() else { return Ok(()) };
        let part = |(group, txn): &(GroupId, TxnRequest)| Part {
            store: group.0,
            sender: Sender::Anonymous,
            txn: txn.clone(),
        };
        let (across, parts) = (Arc::clone(&tasks.across), parts.iter().map(part).collect());
        let transaction = async move { Some((number, across.run(parts).await)) };
        tasks.clients.insert(number, tasks.all.spawn_on(transaction, tasks.runtime.handle()));
        self.run_tasks(context)
    }

    /// Drops the task of a client that no longer waits, as a gRPC server does.
    pub(super) fn cancel(&mut self, context: &mut Context, number: u64) -> Result<(), Violation> {
        let Some(task) = self.tasks().and_then(|tasks| tasks.clients.remove(&number)) else {
            return Ok(());
        };
        task.abort();
        self.run_tasks(context)
    }

    /// Runs the tasks for their timers, and schedules the next tick.
    pub(super) fn tick_tasks(&mut self, context: &mut Context) -> Result<(), Violation> {
        let event = NodeEvent::Across(AcrossEvent::Tick);
        let event = Event::At { machine: self.machine, life: self.lives, event };
        context.queue.push(context.now + TICK, event);
        self.run_tasks(context)
    }

    /// Runs the tasks, answers the clients whose transactions have ended, and makes the new calls.
    pub(super) fn run_tasks(&mut self, context: &mut Context) -> Result<(), Violation> {
        let (now, view) = (self.clock.read(context.now), self.view());
        let Some(tasks) = self.tasks() else { return Ok(()) };
        let requests = tasks.run(now, view);
        let counts = tasks.across.counts();
        let before = mem::replace(&mut tasks.counted, counts);
        context.counters.attempts += counts.repeated - before.repeated;
        context.counters.resolved += counts.resolved - before.resolved;
        context.counters.delivered += counts.delivered - before.delivered;
        while let Some((number, result)) = tasks.next_ended() {
            tasks.clients.remove(&number);
            let has_committed = matches!(result, Ok(_) | Err(Failure::AnswerLost { .. }));
            context.counters.transactions += u64::from(has_committed);
            let outcome = match result {
                Ok(responses) => Outcome::Done(responses),
                // The checkers have no outcome for a commit without responses.
                Err(Failure::AnswerLost { .. } | Failure::Unknown) => Outcome::Unknown,
                Err(Failure::Call { .. } | Failure::Invalid { .. } | Failure::Again { .. }) => {
                    Outcome::Nothing
                }
            };
            outcome.tell(context, number);
        }
        requests.into_iter().try_for_each(|Request { to, group, call, answer }| {
            self.call_at(context, to, group, call, Purpose::Task(answer))
        })
    }

    fn view(&self) -> View {
        let groups = self.life.iter().flat_map(|life| &life.groups);
        let replicas = groups.filter(|(_, of)| !of.has_ended).filter_map(|(group, running)| {
            let (reader, leads) = (running.store()?.clone(), running.serving);
            // Only the list of prepared parts reads `has_leader`. The simulator has no such list.
            Some(Replica { store: group.0, reader, leads, has_leader: leads })
        });
        View { catalog: self.catalog(), replicas: replicas.collect() }
    }
}
