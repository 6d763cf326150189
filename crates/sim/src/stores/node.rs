//! The state and the events of a node with many stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use conclave_across::InTransactions;
use conclave_catalog::{CATALOG, CatalogObserver, Place, Steward};
use conclave_consensus::{Ballot, GroupId, NodeId, ProposalId, ReadId, Time};
use conclave_kv::StoreObserver;
use conclave_replica::{HostConfig, ProposeError};
use conclave_storage::{LogError, Wal};
use conclave_tasks::Reads;
use tokio::task::AbortHandle;

use super::{
    across::{Across, Keeping, LeaseNews},
    context::{Context, ManyStores, NodeEvent, Proposed, Ready, Task},
    damage::Damage,
    link::Link,
};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    cluster,
};

pub(super) type Node = cluster::Node<ManyStores>;
pub(super) type Life = cluster::Life<ManyStores>;
pub(super) type Running = cluster::Running<Hosted>;

/// Mean time until a waiting task continues.
const WAKE_UP: SimTime = 50_000;

/// What a node keeps after a crash, in addition to its disks.
#[derive(Default)]
pub(super) struct Identity {
    /// The id of the member's replica of the store `default`.
    pub(super) replica: u64,
    /// Whether the node holds one of the catalog's initial replicas.
    pub(super) is_founder: bool,
    /// The version of the member list that the node knows.
    pub(super) known: usize,
    pub(super) damaged: BTreeMap<GroupId, Damage>,
}

/// What a process keeps to serve its stores.
pub(super) struct Service {
    pub(super) waits: BTreeMap<ProposalId, Proposed>,
    pub(super) reads: BTreeMap<ReadId, (GroupId, Task)>,
    pub(super) ready: Vec<Ready>,
    pub(super) steward: Steward,
    pub(super) changes: Arc<Changes>,
    /// The groups for which the node is carrying out an action of the `steward`.
    pub(super) busy: BTreeSet<GroupId>,
    pub(super) across: Across,
    pub(super) link: Link,
    /// The task that moves and purges stores while this node leads the catalog.
    pub(super) keeper: Option<AbortHandle>,
    pub(super) repairs: BTreeMap<GroupId, AbortHandle>,
}

/// What a process keeps for each replica.
pub(super) struct Hosted {
    pub(super) reader: Reader,
    /// Whether this replica leads and can serve requests.
    pub(super) serving: bool,
    pub(super) leader: Option<NodeId>,
    /// The ballot in which this replica leads, and the time at which it became the leader.
    pub(super) leads: Option<(Ballot, Time)>,
    /// The version in the last *seal* that this replica has applied. A seal is a log entry that
    /// tells the store whether it is deleted. A seal carries the catalog version in which the
    /// store's catalog entry last changed.
    pub(super) seal: u64,
    /// Whether this replica is released: the other replicas no longer need it. See
    /// `replica::shell::apply`.
    pub(super) is_released: bool,
    pub(super) lease_news: Arc<LeaseNews>,
    /// Ends the expired leases while this replica leads.
    pub(super) keeping: Option<Keeping>,
    pub(super) reads: Arc<Reads>,
    /// The replica refuses the writes of clients before this time, because it is leaving.
    pub(super) suspended_until: SimTime,
}

/// Reads the state of a group.
#[derive(Clone, Debug)]
pub(super) enum Reader {
    Catalog(conclave_catalog::Reader),
    Store(conclave_kv::Reader),
}

/// Collects the groups that the node must check: it may have to start or destroy their replicas.
/// Mirrors `Changes` in `conclave_multistore`.
#[derive(Debug, Default)]
pub(super) struct Changes(Mutex<Pending>);

/// The groups that have changed.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) groups: BTreeSet<GroupId>,
    pub(super) is_all: bool,
}

impl Changes {
    pub(super) fn add(&self, groups: &[GroupId]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).groups.extend(groups);
    }

    pub(super) fn add_all(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_all = true;
    }

    pub(super) fn take(&self) -> Pending {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn is_empty(&self) -> bool {
        let pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pending.groups.is_empty() && !pending.is_all
    }
}

impl CatalogObserver for Changes {
    fn changed(&self, stores: &[GroupId]) {
        self.add(stores);
    }

    fn replaced(&self) {
        self.add_all();
    }

    fn checkpointed(&self) {
        self.add_all();
    }
}

/// Reports when a store was sealed or restored, and when it has an unfinished transaction.
#[derive(Debug)]
pub(super) struct Observer {
    pub(super) group: GroupId,
    pub(super) changes: Arc<Changes>,
    pub(super) pending: Arc<InTransactions>,
}

impl StoreObserver for Observer {
    fn nodes_changed(&self) {}

    fn stores_changed(&self) {
        self.changes.add(&[self.group]);
    }

    fn transactions_pending(&self) {
        self.pending.add(self.group);
    }
}

impl Node {
    /// Whether the log of this stopped node refuses to open because it is damaged.
    pub(super) fn finds_damage(&self, context: &Context) -> bool {
        let opened = self.open_log(context).map(drop);
        self.disk.exit();
        // If the header is damaged, the log can look like the log of another node.
        matches!(opened, Err(LogError::Damaged { .. } | LogError::Foreign { .. }))
    }

    pub(super) fn start_stores(
        &mut self,
        context: &mut Context,
        log: Wal,
        config: HostConfig,
    ) -> Life {
        for (mean, event) in [
            (20 * MS, NodeEvent::OpenCatalog),
            (250 * MS, NodeEvent::Lead),
            (500 * MS, NodeEvent::Keep(true)),
            (100 * MS, NodeEvent::Learn),
        ] {
            context.later(self.id, self.lives, mean, event);
        }
        if context.run.has_transactions {
            context.schedule(context.now, self.id, self.lives, Self::keep_leases);
            context.schedule(context.now, self.id, self.lives, Self::start_recovery);
        }
        if context.run.archive.is_some() {
            context.schedule(context.now, self.id, self.lives, Self::start_uploads);
        }
        let across = Across::default();
        self.new_life(context, log, config, |tasks| Service {
            waits: BTreeMap::new(),
            reads: BTreeMap::new(),
            ready: Vec::new(),
            steward: Steward::new(Place { node: self.member.0, incarnation: self.directory }),
            changes: Arc::default(),
            busy: BTreeSet::new(),
            link: Link::new(self.member, context, &tasks.mailbox, &across.pending),
            across,
            keeper: None,
            repairs: BTreeMap::new(),
        })
    }

    /// Schedules an event after a short random delay.
    pub(super) fn soon(&self, context: &mut Context, event: NodeEvent) {
        context.later(self.id, self.lives, WAKE_UP, event);
    }

    /// Schedules a check of the changed groups, if there are any. Does nothing unless this node's
    /// catalog replica is running.
    pub(super) fn look_at_changes(&mut self, context: &mut Context) {
        let has_changes = self.life.as_ref().is_some_and(|life| {
            life.groups.contains_key(&CATALOG) && !life.service.changes.is_empty()
        });
        if has_changes {
            self.soon(context, NodeEvent::Tend);
        }
    }

    /// Handles an event, or defers it until the end of a pause.
    pub(super) fn happen(
        &mut self,
        context: &mut Context,
        life: u64,
        event: NodeEvent,
    ) -> Result<(), Violation> {
        self.run(context, life, |node, context| node.dispatch(context, event))
    }

    fn dispatch(&mut self, context: &mut Context, event: NodeEvent) -> Result<(), Violation> {
        match event {
            NodeEvent::OpenCatalog => self.open_catalog(context),
            NodeEvent::Tend => self.tend(context),
            NodeEvent::Released(group) => self.end_if_removed(context, group),
            NodeEvent::Look(group) => {
                self.change(&[group]);
                self.tend(context)
            }
            NodeEvent::Act(group, action) => self.act(context, group, action),
            NodeEvent::Lead => self.lead_stores(context),
            NodeEvent::Keep(is_new) => self.keep_catalog(context, is_new),
            NodeEvent::Learn => {
                self.learn(context);
                Ok(())
            }
            NodeEvent::Done(proposed, outcome) => self.done(context, proposed, outcome),
            NodeEvent::GiveUp(id) => {
                let proposed = self.life.as_mut().and_then(|life| life.service.waits.remove(&id));
                let unknown = Err(ProposeError::Unknown);
                proposed.map_or(Ok(()), |proposed| self.done(context, proposed, unknown))
            }
            NodeEvent::Propose(proposed) => self.propose(context, proposed),
            NodeEvent::Barrier(group, task) => self.barrier(context, group, task),
            NodeEvent::Confirmed(task) => self.confirmed(context, task),
            NodeEvent::Write(name) => self.write(context, name),
            NodeEvent::Ask(wish) => self.ask(context, wish),
            NodeEvent::Across(event) => self.happen_across(context, event),
        }
    }

    /// This node's copy of the catalog. `None` if the node's replica of the catalog is not running.
    pub(super) fn catalog(&self) -> Option<conclave_catalog::Reader> {
        match &self.life.as_ref()?.groups.get(&CATALOG)?.state.reader {
            Reader::Catalog(reader) => Some(reader.clone()),
            Reader::Store(_) => None,
        }
    }

    /// Marks `groups` for a check: this node may have to start or destroy their replicas.
    pub(super) fn change(&self, groups: &[GroupId]) {
        if let Some(life) = &self.life {
            life.service.changes.add(groups);
        }
    }
}

impl Running {
    /// Returns the reader of the store's state. `None` if this is a replica of the catalog.
    pub(super) fn store(&self) -> Option<&conclave_kv::Reader> {
        match &self.state.reader {
            Reader::Catalog(_) => None,
            Reader::Store(reader) => Some(reader),
        }
    }
}
