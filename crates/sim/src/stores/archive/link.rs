//! Connects the uploads to a simulated node. Mirrors `archive` in `conclave_multistore`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_archive::{
    HistoryId,
    upload::{self, Answer, Archived, Archiver, Notice, Policy},
};
use conclave_catalog::CATALOG;
use conclave_consensus::{Entry, GroupId, LogSlice, Membership, NodeId, Slot, SlotRange};
use conclave_fair::Budget;
use conclave_storage::{LogStore as _, StateMachine, StateStore};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Archiving, HISTORY, SKEW_MAX, wall};
use crate::{
    check::Violation,
    rng::Rng,
    stores::{context::Context, link::Link, node::Node},
};

/// The uploads of one process.
pub(in crate::stores) struct Uploader {
    pub(in crate::stores) archiver: Arc<Archiver>,
    policy: Policy,
    view: Mutex<View>,
}

/// What the uploads can read without waiting.
#[derive(Default)]
struct View {
    history: Option<HistoryId>,
    members: Vec<NodeId>,
    /// The leader and the membership of each group.
    groups: BTreeMap<GroupId, (Option<NodeId>, Membership)>,
}

impl Uploader {
    pub(in crate::stores) fn new(member: NodeId, archive: &Archiving) -> Arc<Self> {
        let (bucket, skew) = (Arc::clone(&archive.bucket), Rng::new(member.0).below(SKEW_MAX));
        let clock = Arc::new(move || Duration::from_millis(wall(bucket.time() + skew).0));
        Arc::new(Self {
            archiver: Archiver::new(Budget::default(), clock, archive.limits),
            policy: Policy::new("", archive.interval, archive.keep),
            view: Mutex::default(),
        })
    }
}

impl Node {
    pub(in crate::stores) fn start_uploads(
        &mut self,
        context: &mut Context,
    ) -> Result<(), Violation> {
        let Some(archive) = &context.run.archive else { return Ok(()) };
        let bucket = Arc::clone(&archive.bucket);
        self.spawn(context, async move |link| {
            let Some(uploader) = &link.uploader else { return };
            while link.barrier(CATALOG).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            uploader.view.lock().history = Some(HISTORY);
            uploader.archiver.run(&link, &*bucket).await;
        })
    }

    pub(in crate::stores) fn update_uploader(&self, context: &Context) {
        let Some(life) = &self.life else { return };
        let Some(uploader) = &life.service.link.uploader else { return };
        context.set_wall_clocks();
        let mut view = uploader.view.lock();
        view.members =
            context.run.members.at(self.identity.known).keys().copied().map(NodeId).collect();
        let running = life.groups.iter().filter(|(_, running)| !running.has_ended);
        let groups = running.map(|(group, of)| {
            let leader =
                of.state.leader.filter(|leader| of.state.serving || *leader != self.member);
            (*group, (leader, of.applier.membership().clone()))
        });
        view.groups = groups.collect();
    }
}

impl Link {
    /// Connects a machine to the archive, if the run has one. The replica's log ends at `logged`.
    pub(in crate::stores) fn tap(
        &self,
        group: GroupId,
        machine: impl Archived + 'static,
        state: &Arc<dyn StateStore>,
        logged: Slot,
    ) -> Box<dyn StateMachine> {
        match &self.uploader {
            Some(of) => Box::new(of.archiver.tap(group, machine, state).replaying(logged)),
            None => Box::new(machine),
        }
    }
}

impl upload::Node for Link {
    fn id(&self) -> NodeId {
        self.config.member
    }

    fn members(&self) -> Vec<NodeId> {
        self.uploader.as_ref().map(|of| of.view.lock().members.clone()).unwrap_or_default()
    }

    fn history(&self) -> Option<HistoryId> {
        self.uploader.as_ref()?.view.lock().history
    }

    fn replace_history(&self, _: HistoryId) -> BoxFuture<'_, ()> {
        self.mailbox.post(|node, _| Err(node.violation("archive", "abandons a sound history")));
        Box::pin(async {})
    }

    fn policy(&self, group: GroupId) -> Option<Policy> {
        let mut policy = self.uploader.as_ref()?.policy.clone();
        if group != CATALOG {
            policy.name.clone_from(&self.view.lock().catalog.as_ref()?.store(group)?.name);
        }
        Some(policy)
    }

    fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.uploader.as_ref()?.view.lock().groups.get(&group)?.0
    }

    fn membership(&self, group: GroupId) -> Option<Membership> {
        Some(self.uploader.as_ref()?.view.lock().groups.get(&group)?.1.clone())
    }

    fn barrier(&self, group: GroupId) -> BoxFuture<'_, bool> {
        Box::pin(async move { Self::barrier(self, group).await.is_ok() })
    }

    fn ask(&self, member: NodeId, notice: Notice) -> BoxFuture<'_, Option<Answer>> {
        let from = self.config.member;
        Box::pin(self.at(member, async move |link| {
            Some(link.uploader.as_ref()?.archiver.answer(&link, from, notice).await)
        }))
    }

    fn logged(
        &self,
        group: GroupId,
        range: SlotRange,
        bytes_max: usize,
    ) -> BoxFuture<'_, Vec<Entry>> {
        let read =
            self.get(move |node, _| match node.life.as_ref()?.log.read(group, range, bytes_max) {
                Ok(LogSlice::Entries(entries)) => Some(entries),
                _ => None,
            });
        Box::pin(async { read.await.unwrap_or_default() })
    }

    fn work(&self, _: GroupId, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(async {
            sleep(Duration::from_millis(1)).await;
            work();
        })
    }
}
