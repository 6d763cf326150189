//! Serves reads with the tasks of a real node: see [`Reads`]. If a task requests a *read barrier*,
//! the leader answers with a slot, and the node must apply the log up to that slot.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_consensus::{ReadId, Slot, Time};
use conclave_kv::{Reader, Reply};
use conclave_replica::{Freshness, HostInput};
use conclave_tasks::{Consistency, ReadError, ReadSource, Reads, Reason};
use conclave_twopc::BoxFuture;
use tokio::sync::oneshot::Sender;

use super::{
    Context, OneStore,
    events::Op,
    node::{GROUP, Node},
};
use crate::{
    check::Violation,
    cluster::Mailbox,
    history::{Action, Ending, Level},
};

/// The unfinished reads of a process.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub(super) reads: Arc<Reads>,
    pub(super) open: Vec<Op>,
    /// The barriers without an answer, each with the time at which the node requested it.
    barriers: BTreeMap<ReadId, (Time, Sender<()>)>,
    /// The confirmed barriers whose slots are not applied yet.
    confirmed: Vec<(Slot, Time, Sender<()>)>,
    /// Tracks an upper bound for the age of the node's state.
    freshness: Freshness,
}

struct Source(Reader, Arc<Mailbox<OneStore>>);

impl ReadSource for Source {
    fn reader(&self) -> &Reader {
        &self.0
    }

    fn barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), EtcdError>> {
        let passed = self.1.ask(move |node, context, task| node.barrier(context, age, task));
        Box::pin(async { passed.await.ok_or(EtcdError::NoLeader) })
    }

    fn apply(&self, _: Bytes) -> BoxFuture<'_, Result<Reply, Reason>> {
        unreachable!("only transactions across stores lock keys")
    }
}

impl Node {
    pub(super) fn begin_read(&mut self, context: &mut Context, op: Op) -> Result<(), Violation> {
        let Some(operation) = context.run.history.get(op) else { return Ok(()) };
        let Some(life) = &mut self.life else { return Ok(()) };
        let level = match operation.action {
            Action::ReadWith { level: Level::Stale, .. } => Consistency::Stale,
            Action::ReadWith { level: Level::Bounded { age }, .. } => Consistency::Bounded(age),
            Action::ReadWith { level: Level::Session { revision }, .. } => {
                Consistency::Session(revision)
            }
            _ => Consistency::Linearizable,
        };
        let source = Source(life.service.reader.clone(), Arc::clone(&life.tasks.mailbox));
        let reads = Arc::clone(&life.service.reading.reads);
        life.service.reading.open.push(op);
        life.tasks.spawn(async move {
            let error = reads.until_recent(&source, level).await.err();
            source.1.post(move |node, context| node.end_read(context, op, error));
        });
        self.run_tasks(context)
    }

    fn barrier(
        &mut self,
        context: &mut Context,
        age: Duration,
        task: Sender<()>,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if !age.is_zero() && life.service.reading.freshness.is_within(age, now) {
            return self.wake(context, task, ());
        }
        let id = life.next_barrier();
        life.service.reading.barriers.insert(id, (now, task));
        self.input(context, HostInput::ReadBarrier { group: GROUP, id })
    }

    /// Handles the slot at which a barrier was confirmed, or `None` if it was refused.
    pub(super) fn barrier_ended(
        &mut self,
        context: &mut Context,
        id: ReadId,
        at: Option<Slot>,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.service.serving.as_mut().is_some_and(|serving| serving.barrier(id, at)) {
            self.serve_soon(context);
            return Ok(());
        }
        let barrier = life.service.reading.barriers.remove(&id);
        let Some((at, (began, task))) = at.zip(barrier) else { return self.run_tasks(context) };
        life.service.reading.confirmed.push((at, began, task));
        self.serve_reads(context)
    }

    /// Continues the reads whose wait may have ended.
    pub(super) fn serve_reads(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let (applied, reading) = (life.groups[&GROUP].applier.applied(), &mut life.service.reading);
        let mut is_due = reading.reads.is_waiting();
        for (_, began, task) in reading.confirmed.extract_if(.., |(at, ..)| *at <= applied) {
            reading.freshness.passed(began);
            is_due |= task.send(()).is_ok();
        }
        if is_due { self.run_tasks(context) } else { Ok(()) }
    }

    fn end_read(
        &mut self,
        context: &mut Context,
        op: Op,
        error: Option<ReadError>,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.service.reading.open.retain(|open| *open != op);
        match error {
            None => {}
            Some(ReadError::Etcd(_)) => {
                context.reply(op, Ending::Refused { at: 0 });
                return Ok(());
            }
            // A session names only revisions that its client has seen.
            Some(error) => return Err(self.violation("read freshness", error)),
        }
        let Some(operation) = context.run.history.get(op) else { return Ok(()) };
        let (from, to, revision) = match operation.action {
            Action::ReadAt { from, to, revision } => (from, to, revision),
            ref request => match request.newest_keys() {
                Some(keys) => (keys.start, keys.end, 0),
                None => return Ok(()),
            },
        };
        let answer = self.read(from, to, revision)?;
        context.reply(op, Ending::Answered { at: 0, answer });
        Ok(())
    }
}
