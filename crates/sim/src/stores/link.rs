//! Connects the tasks of `conclave_tasks` to a simulated node.
//!
//! The tasks cannot borrow the node. So the node gives them a [`View`] before they run, and does
//! the jobs in their [`Mailbox`] afterwards.

use std::{
    future::{pending, ready},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_across::InTransactions;
use conclave_api::errors::EtcdError;
use conclave_catalog::{self as catalog, CATALOG, Changed, Command, Move, Step, read_reply};
use conclave_consensus::{GroupId, Membership, MembershipChange, NodeId, ReplicaId, Status};
use conclave_kv::{Reader, Reply, stores::Seal};
use conclave_tasks::{self as tasks, Config, ReadSource, Reason};
use conclave_twopc::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    archive::Uploader,
    context::{Context, ManyStores, Proposed, Task},
    node::Node,
};
use crate::{
    check::Violation,
    clock::SimTime,
    cluster::{Mailbox, machine_of},
};

/// Time between the deletion of a store and the removal of its data.
const RETENTION: Duration = Duration::from_secs(2);
/// The retention if clients run transactions, whose checks need the data. The time is longer than
/// any run, so only an operator removes the data.
const KEPT: Duration = Duration::from_secs(100_000);

/// What the tasks of a node can read without waiting.
#[derive(Default)]
pub(super) struct View {
    now: SimTime,
    pub(super) catalog: Option<catalog::Reader>,
    pub(super) replicas: Vec<conclave_across::Replica>,
}

/// The simulator's implementation of the traits through which tasks reach their node.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) config: Config,
    pub(super) view: Arc<Mutex<View>>,
    pub(super) mailbox: Arc<Mailbox<ManyStores>>,
    pub(super) pending: Arc<InTransactions>,
    pub(super) uploader: Option<Arc<Uploader>>,
}

/// A task's access to a replica of a store.
pub(super) struct Replica {
    pub(super) link: Link,
    pub(super) group: GroupId,
    pub(super) reader: Reader,
}

impl Node {
    pub(super) fn update_view(&self, context: &Context) {
        let Some(life) = &self.life else { return };
        let replicas =
            life.groups.iter().filter(|(_, of)| !of.has_ended).filter_map(|(group, running)| {
                let (reader, leads) = (running.store()?.clone(), running.state.serving);
                // Only the list of prepared parts reads `has_leader`. The simulator has none.
                Some(conclave_across::Replica { store: group.0, reader, leads, has_leader: leads })
            });
        *life.service.link.view.lock() =
            View { now: context.now, catalog: self.catalog(), replicas: replicas.collect() };
    }

    /// Starts a task.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        context: &mut Context,
        task: impl FnOnce(Link) -> F,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.tasks.spawn(task(life.service.link.clone()));
        self.run_tasks(context)
    }
}

fn time_until(deadline: Instant) -> SimTime {
    deadline.duration_since(Instant::now()).as_nanos() as SimTime
}

impl Link {
    pub(super) fn new(
        member: NodeId,
        context: &Context,
        mailbox: &Arc<Mailbox<ManyStores>>,
        pending: &Arc<InTransactions>,
    ) -> Self {
        let config = Config {
            member,
            election_timeout: context.options.timing.election,
            request_timeout: Duration::from_secs(5),
            repair_after: Some(Duration::from_secs(6)),
            retention: if context.run.has_transactions { KEPT } else { RETENTION },
            purge_pause: RETENTION,
        };
        Self {
            config,
            view: Arc::default(),
            mailbox: mailbox.clone(),
            pending: pending.clone(),
            uploader: context.run.archive.as_ref().map(|archive| Uploader::new(member, archive)),
        }
    }

    /// Calls `get` on the node.
    pub(super) async fn get<T: Send + 'static>(
        &self,
        get: impl FnOnce(&mut Node, &mut Context) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let answer = self.mailbox.ask(|node, context, task| {
            let answer = get(node, context);
            node.wake(context, task, answer)
        });
        answer.await?
    }

    /// Runs a task on a member, and returns its result. Never returns if a message is lost.
    pub(super) async fn at<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        member: NodeId,
        work: impl FnOnce(Self) -> F + Send + 'static,
    ) -> T {
        if member == self.config.member {
            return work(self.clone()).await;
        }
        let answer = self.mailbox.ask(move |node, context, task| {
            let caller = (node.id, node.lives);
            let serve = move |link: Self| async move {
                let answer = work(link.clone()).await;
                link.mailbox.post(move |node, context| {
                    context.send(node.id, caller, |node, context| node.wake(context, task, answer));
                    Ok(())
                });
            };
            context.send(node.id, (machine_of(member), 0), move |node, context| {
                if node.member == member { node.spawn(context, serve) } else { Ok(()) }
            });
            Ok(())
        });
        let Some(answer) = answer.await else { return pending().await };
        answer
    }

    /// Sends a request to a group, and waits for the answer until the deadline.
    async fn request(
        &self,
        deadline: Instant,
        send: impl FnOnce(&mut Node, &mut Context, Task) -> Result<(), Violation> + Send + 'static,
    ) -> Result<Bytes, EtcdError> {
        let answer = self.mailbox.ask(|node, context, task| send(node, context, Task::Wake(task)));
        let answer = timeout_at(deadline, answer).await.map_err(|_| EtcdError::Timeout)?;
        answer.and_then(Result::ok).ok_or(EtcdError::Stopped)
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.config.request_timeout
    }

    async fn propose(
        &self,
        group: GroupId,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, EtcdError> {
        let left = time_until(deadline);
        let reply = self.request(deadline, move |node, context, task| {
            node.propose(context, Proposed { group, payload, until: context.now + left, task })
        });
        reply.await
    }

    pub(super) async fn barrier(&self, group: GroupId) -> Result<(), EtcdError> {
        let send =
            move |node: &mut Node, context: &mut Context, task| node.barrier(context, group, task);
        self.request(self.deadline(), send).await.map(drop)
    }

    async fn take(&self, group: GroupId, step: Step) -> Result<(), Reason> {
        let send = move |node: &mut Node, context: &mut Context, task| {
            node.take(context, group, step, task)
        };
        Ok(self.request(self.deadline(), send).await.map(drop)?)
    }
}

impl tasks::Node for Link {
    fn config(&self) -> Config {
        self.config
    }

    fn unix_time(&self) -> Duration {
        Duration::from_nanos(self.view.lock().now)
    }

    fn change(&self, command: Command) -> BoxFuture<'_, Result<Changed, tasks::Error>> {
        let reply = self.propose(CATALOG, command.encode(), self.deadline());
        Box::pin(async { Ok(read_reply(&reply.await?)?) })
    }

    fn plan(&self, catalog: &catalog::Reader) -> BoxFuture<'_, Vec<Move>> {
        Box::pin(ready(catalog::plan(&catalog.stores(), &catalog.nodes()).unwrap_or_default()))
    }

    fn replica(&self, group: GroupId) -> Option<Arc<dyn tasks::Replica>> {
        let reader = conclave_across::Node::reader(self, group.0)?;
        Some(Arc::new(Replica { link: self.clone(), group, reader }))
    }

    fn suspend(&self, group: GroupId, until: Instant) -> BoxFuture<'_, ()> {
        let left = time_until(until);
        let proposals = self.get(move |node, context| {
            node.running(group)?.state.suspended_until = context.now + left;
            let mut waits = node.life.as_ref()?.service.waits.iter();
            waits.rfind(|(_, of)| of.group == group).map(|(id, _)| *id)
        });
        Box::pin(async move {
            let Some(last) = proposals.await else { return };
            let open = move |node: &mut Node, _: &mut Context| {
                let mut earlier = node.life.as_ref()?.service.waits.range(..=last);
                earlier.any(|(_, of)| of.group == group).then_some(())
            };
            while self.get(open).await.is_some() {
                sleep(Duration::from_millis(10)).await;
            }
        })
    }

    fn seal_at(&self, member: NodeId, group: GroupId, seal: Seal) -> BoxFuture<'_, Option<bool>> {
        Box::pin(self.at(member, async move |link| tasks::seal_here(&link, group, seal).await))
    }

    fn is_healthy_at(&self, group: GroupId, replica: catalog::Replica) -> BoxFuture<'_, bool> {
        let check = move |node: &mut Node, _: &mut Context| {
            let runs = node.running(group)?.replica.0 == replica.id;
            (runs && !node.identity.damaged.contains_key(&group)).then_some(())
        };
        Box::pin(self.at(NodeId(replica.node), async move |link| {
            link.get(check).await.is_some() && link.barrier(group).await.is_ok()
        }))
    }

    fn archive_end(&self, group: GroupId) -> BoxFuture<'_, bool> {
        match &self.uploader {
            Some(uploader) => Box::pin(uploader.archiver.finish(self, group)),
            None => Box::pin(ready(true)),
        }
    }

    fn prepare_removal_at(&self, member: NodeId, group: GroupId) -> BoxFuture<'_, ()> {
        Box::pin(self.at(member, async move |link| tasks::prepare_removal(&link, group).await))
    }
}

impl tasks::Replica for Replica {
    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn membership_if_led_for(&self, span: Duration) -> BoxFuture<'_, Option<Membership>> {
        let Self { ref link, group, .. } = *self;
        Box::pin(link.get(move |node, run| node.membership_if_led_for(run, group, span).cloned()))
    }

    fn status(&self) -> BoxFuture<'_, Option<Status>> {
        let group = self.group;
        Box::pin(self.link.get(move |node, _| node.status(group)))
    }

    fn propose(&self, command: Bytes, until: Instant) -> BoxFuture<'_, Result<Bytes, EtcdError>> {
        Box::pin(self.link.propose(self.group, command, until))
    }

    fn is_settled(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.reconfigure(Vec::new()).await.is_ok() })
    }

    fn add_learner(&self, replica: ReplicaId, node: NodeId) -> BoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.link.take(self.group, Step::AddLearner { replica, node }))
    }

    fn reconfigure(&self, changes: Vec<MembershipChange>) -> BoxFuture<'_, Result<(), Reason>> {
        Box::pin(self.link.take(self.group, Step::Change(changes)))
    }
}

impl ReadSource for Replica {
    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn barrier(&self, _: Duration) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(self.link.barrier(self.group))
    }

    fn apply(&self, command: Bytes) -> BoxFuture<'_, Result<Reply, Reason>> {
        let reply = self.link.propose(self.group, command, self.link.deadline());
        Box::pin(async { Ok(Reply::decode(reply.await?)?) })
    }
}
