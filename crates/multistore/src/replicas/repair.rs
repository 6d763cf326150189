//! Records which replicas of this node are damaged, and has them rebuilt
//! ([`conclave_tasks::repair`]).
//!
//! A damaged replica serves no clients, so the node forwards their calls. The replica votes as long
//! as it can, because its log is intact. If no other replica is healthy, the damaged one serves
//! what it can still read.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_backend::Hosting as _;
use conclave_catalog::{
    CATALOG, FIRST, Place, Reader, Replica,
    safety::{Danger, Plan},
};
use conclave_consensus::{GroupId, NodeId};
use conclave_membership::{
    calls::{self, Call, Field},
    leadership,
};
use conclave_platform::task::spawn;
use conclave_replica::{GroupEnd, Handle};
use conclave_storage::{StateError, StateStore};
use conclave_store::{
    peer_router::PeerRouter,
    replicated::{NodeParts, ReplicatedBackend},
    storage::{DATA, OpenError},
};
use conclave_tasks::Repair;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::{Catalog, catch_up},
    census::CensusTaker,
    readiness::Readiness,
    recovery::is_damaged,
    replicas::{Hosted, Runner},
    tasks::TaskHost,
};

/// Each earlier repair of a store on this node delays the next one by this time, up to
/// [`DELAY_MAX`]. So a broken disk does not keep the other nodes busy with snapshots.
const DELAY: Duration = Duration::from_secs(5);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// The damaged replicas of this node.
pub struct Repairs {
    node: Arc<NodeParts>,
    /// The last case of each group. A case stays until its store is purged.
    cases: Mutex<BTreeMap<GroupId, Case>>,
    found: Notify,
}

struct Case {
    condition: Arc<Condition>,
    stage: Stage,
    found: Instant,
    delay: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Damaged,
    Destroyed,
    Rebuilt,
}

/// Whether one replica is damaged.
#[derive(Default)]
pub(crate) struct Condition {
    group: u64,
    replica: u64,
    repairs: Weak<Repairs>,
    cause: OnceLock<String>,
    /// Whether no other replica is healthy.
    is_alone: AtomicBool,
    /// The backend that must leave when damage is found.
    pub(super) backend: Mutex<Weak<ReplicatedBackend>>,
}

impl Condition {
    /// Records damage, and stops serving. Any thread can call this, also under the store's locks.
    pub(crate) fn report(self: &Arc<Self>, cause: &dyn Display) {
        let Some(repairs) = self.repairs.upgrade() else { return };
        if self.cause.set(cause.to_string()).is_err() {
            return;
        }
        if let Some(backend) = self.backend.lock().upgrade() {
            backend.leave();
        }
        let group = GroupId(self.group);
        let remedy = match group >= FIRST {
            true => "the cluster rebuilds it if most replicas are healthy",
            false => "this member replaces a damaged state if another member has an intact one",
        };
        tracing::error!(
            %group,
            %cause,
            "a replica of a store has failed: check the disk; {remedy}"
        );
        let mut cases = repairs.cases.lock();
        let delay =
            cases.get(&group).map_or(Duration::ZERO, |last| DELAY_MAX.min(last.delay + DELAY));
        let (condition, found) = (Arc::clone(self), Instant::now());
        cases.insert(group, Case { condition, stage: Stage::Damaged, found, delay });
        repairs.found.notify_one();
    }

    /// Reports the damage that the state engine finds.
    pub(crate) fn observe(self: &Arc<Self>, state: &dyn StateStore) {
        let condition = Arc::clone(self);
        state.on_damage(Box::new(move |error| condition.report(error)));
    }

    pub(super) fn allows_clients(&self) -> bool {
        self.cause.get().is_none() || self.is_alone.load(Ordering::Acquire)
    }
}

impl Repairs {
    pub(crate) fn new(node: &Arc<NodeParts>) -> Arc<Self> {
        part!(Self: node; cases, found)
    }

    /// The condition of a replica that is about to start.
    pub(crate) fn condition(self: &Arc<Self>, group: GroupId, replica: u64) -> Arc<Condition> {
        let repairs = Arc::downgrade(self);
        Arc::new(Condition { group: group.0, replica, repairs, ..Condition::default() })
    }

    /// Whether this node has a damaged replica of the group.
    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.cases.lock().get(&group).is_some_and(|case| case.stage == Stage::Damaged)
    }

    pub(super) fn destroyed(&self, group: GroupId) {
        self.advance(group, Stage::Damaged, Stage::Destroyed);
    }

    fn advance(&self, group: GroupId, from: Stage, to: Stage) {
        if let Some(case) = self.cases.lock().get_mut(&group).filter(|case| case.stage == from) {
            case.stage = to;
        }
    }

    /// The unfinished cases of stores, each with the time at which its repair can begin.
    fn open(&self, catalog: &Reader) -> Vec<(Arc<Condition>, Stage, Instant)> {
        let mut cases = self.cases.lock();
        cases.retain(|group, case| case.stage == Stage::Damaged || catalog.store(*group).is_some());
        let open = cases.range(FIRST..).filter(|(_, case)| case.stage != Stage::Rebuilt);
        open.map(|(_, case)| (Arc::clone(&case.condition), case.stage, case.found + case.delay))
            .collect()
    }

    /// Why this node's replica of a group is damaged. `None` again after the rebuild.
    pub fn damage(&self, group: GroupId) -> Option<String> {
        if let Some(error) = self.node.storage.damage.found.borrow().get(&group) {
            return Some(error.to_string());
        }
        let cases = self.cases.lock();
        cases
            .get(&group)
            .filter(|case| case.stage != Stage::Rebuilt)?
            .condition
            .cause
            .get()
            .cloned()
    }

    /// The time since this node last found damage in a replica, even if the replica is rebuilt.
    pub(crate) fn damage_age(&self, group: GroupId) -> Option<Duration> {
        self.cases.lock().get(&group).map(|case| case.found.elapsed())
    }

    /// Records why this node's replica of the catalog cannot start, if the reason is damage.
    pub(crate) fn report_catalog(self: &Arc<Self>, error: &OpenError) {
        if is_damaged(error) && !self.has(CATALOG) {
            self.condition(CATALOG, 0).report(error);
        }
    }

    fn end_if_rebuilt(&self, catalog: &Reader, condition: &Condition) {
        let group = GroupId(condition.group);
        let Some(store) = catalog.store(group) else { return };
        if !catalog.awaits_replica(&store) {
            tracing::info!(store = store.name, "a damaged replica is rebuilt");
            self.advance(group, Stage::Destroyed, Stage::Rebuilt);
        }
    }
}

/// Has the damaged replicas of this node rebuilt, at a time when no store loses its quorum.
pub(crate) struct Rebuilder {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) census: Arc<CensusTaker>,
    pub(crate) tasks: Arc<TaskHost>,
    pub(crate) runner: Arc<Runner>,
}

impl Rebuilder {
    /// Waits until this node should restart, to replace the state of `default` or of the catalog.
    /// Returns the damage.
    ///
    /// The restart must not take the quorum from any store. All other members must be ready, and
    /// damaged members take turns in the order of their ids.
    pub(crate) async fn restart_for_repair(&self) -> StateError {
        let (mut found, own) = (self.node.storage.damage.found.subscribe(), self.place.node);
        loop {
            // The wait cannot fail, because the node owns the sender.
            drop(found.wait_for(|all| !all.is_empty()).await);
            // Members that find damage at about the same time learn of each other in this pause.
            sleep(DELAY).await;
            // A catalog that has not started needs no restart.
            let has_catalog = self.catalog.get().is_some();
            let damaged = found.borrow().clone();
            for (group, error) in damaged {
                let ask = |id| async move {
                    let question = Question { group: group.0, replica: 0 };
                    let answer = timeout(DELAY, calls::ask(&self.handle, NodeId(id), &question))
                        .await
                        .ok()??;
                    let goes_first = answer.is_recovering || answer.will_restart && id < own;
                    (!goes_first).then_some(!answer.is_unhealthy)
                };
                let others = self.node.members.list().into_iter().map(|member| member.id);
                let intact = join_all(others.filter(|id| *id != own).map(ask)).await;
                if (group == DATA || has_catalog)
                    && !intact.contains(&None)
                    && intact.contains(&Some(true))
                    && !self.is_needed().await
                {
                    return error;
                }
            }
        }
    }

    /// Has the damaged replicas of this node rebuilt. Runs until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>, router: Arc<PeerRouter>) {
        router.route(&self, |rebuilder, question: Question, respond| {
            spawn(async move {
                let is_unhealthy = !rebuilder.tasks.is_healthy(question).await;
                let is_rebuilding = rebuilder
                    .repairs
                    .cases
                    .lock()
                    .range(FIRST..)
                    .any(|(_, case)| case.stage != Stage::Rebuilt);
                let is_recovering = is_rebuilding
                    || GroupId(question.group) < FIRST
                        && !rebuilder.readiness.is_ready(Instant::now());
                let will_restart = !rebuilder.node.storage.damage.found.borrow().is_empty();
                calls::reply(respond, &Answer { is_unhealthy, is_recovering, will_restart });
            });
        });
        let default = &*self.default.store.state;
        self.repairs.condition(DATA, 0).observe(default);
        default.set_account(self.node.budget.account(self.default.store_id()));
        let catalog = &self.catalog.group().await.reader;
        join(self.watch_catalog(), self.repair_regularly(catalog)).await;
    }

    async fn repair_regularly(&self, catalog: &Reader) {
        loop {
            let open = self.repairs.open(catalog);
            if open.is_empty() {
                self.repairs.found.notified().await;
                continue;
            }
            let mut attempts = Vec::new();
            for (condition, stage, due) in open {
                match stage {
                    Stage::Damaged if due > Instant::now() => {}
                    Stage::Damaged => attempts.push(self.give_up(catalog, condition)),
                    Stage::Destroyed | Stage::Rebuilt => {
                        self.repairs.end_if_rebuilt(catalog, &condition);
                    }
                }
            }
            join_all(attempts).await;
            let _ = timeout(self.node.config.election_timeout, self.repairs.found.notified()).await;
        }
    }

    async fn watch_catalog(&self) {
        // An earlier attempt to start the catalog may have failed.
        self.repairs.advance(CATALOG, Stage::Damaged, Stage::Rebuilt);
        match self.handle.ended(CATALOG).await {
            GroupEnd::Stopped | GroupEnd::Removed => {}
            failure => self.repairs.condition(CATALOG, 0).report(&failure),
        }
    }

    /// Whether a named store needs this node for its quorum. `default` and the catalog do not
    /// count, because the damaged replicas of most members could block each other forever.
    async fn is_needed(&self) -> bool {
        let census = self.census.take(None).await;
        census.endangered(Plan::Stop(&[self.place.node])).iter().any(|Danger { store, cause }| {
            store.group >= FIRST.0 && cause.blocks() && !store.is_dead()
        })
    }

    async fn give_up(&self, catalog: &Reader, condition: Arc<Condition>) {
        let group = GroupId(condition.group);
        let repair = conclave_tasks::repair(&*self.tasks, catalog, group, condition.replica).await;
        let is_alone = repair == Repair::Alone;
        condition.is_alone.store(is_alone, Ordering::Release);
        self.runner.update_service(group);
        // A new replica copies the data of the leader, which fails if this data is damaged.
        let is_copied = catalog.store(group).is_some_and(|store| !store.arriving.is_empty());
        let hosted = self.hosted.read().get(&group).cloned();
        if let Some(hosted) = hosted.filter(|_| is_copied && !is_alone) {
            leadership::hand_over(&hosted.group, NodeId(self.place.node)).await;
        }
    }
}

impl TaskHost {
    pub(crate) async fn ask_for_health(&self, GroupId(group): GroupId, replica: Replica) -> bool {
        let question = Question { group, replica: replica.id };
        if replica.node == self.place.node {
            return self.is_healthy(question).await;
        }
        let answer =
            calls::ask_for(&self.handle, GroupId(group), NodeId(replica.node), &question).await;
        answer.is_some_and(|answer| !answer.is_unhealthy)
    }

    async fn is_healthy(&self, Question { group, replica }: Question) -> bool {
        if GroupId(group) < FIRST {
            // The other member needs only a checkpoint, so no quorum is necessary.
            return self.repairs.damage(GroupId(group)).is_none();
        }
        let hosted = self.hosted.read().get(&GroupId(group)).cloned();
        let Some(hosted) = hosted.filter(|hosted| hosted.replica.0 == replica) else {
            return false;
        };
        // The barrier makes a sleeping group replace a failed leader. It also shows that this
        // replica can apply the entry at which the other replica may have failed.
        timeout(3 * self.node.config.election_timeout, catch_up(&hosted.group)).await == Ok(true)
            && hosted.condition.cause.get().is_none()
    }
}

/// Asks a member whether its replica of a store is healthy.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Question {
    #[prost(uint64, tag = "1")]
    group: u64,
    #[prost(fixed64, tag = "2")]
    replica: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Answer {
    #[prost(bool, tag = "24")]
    is_unhealthy: bool,
    /// Whether some replicas of the member do not vote yet, or are being rebuilt.
    #[prost(bool, tag = "25")]
    is_recovering: bool,
    /// Whether the member waits for its own [restart](Rebuilder::restart_for_repair).
    #[prost(bool, tag = "26")]
    will_restart: bool,
}

impl Call for Question {
    const FIELD: Field = Field::Soundness;
    type Answer = Answer;
}
