//! Starts and destroys the replicas of a node, as the *steward* in `conclave_catalog` decides. This
//! module mirrors the code of `conclave_multistore` that does this. It also mirrors how
//! `replica::shell` stops a group on a node.

use std::sync::Arc;

use conclave_catalog::{
    Action, CATALOG, CatalogObserver, FIRST, Here, Replica, Store, catalog_replica,
};
use conclave_consensus::{GroupId, Membership, NodeId, ReplicaId, Slot, Time};
use conclave_kv::{LeaseObserver, Options as KvOptions};
use conclave_replica::{HostEffect, ProposeError};
use conclave_storage::{
    LogError, LogStore as _, StateEngine as _, StateMachine, destruction, is_destroyed,
};

use super::{
    across::LeaseNews,
    context::{Context, NodeEvent, Proposed, Task},
    node::{Hosted, Node, Observer, Reader},
};
use crate::{
    check::Violation,
    clock::{MS, SECOND},
    cluster::{FULL_PAUSE, Opened, StartError},
    engine::Engine,
};

/// If `effect` is work for the catch-up thread, returns its consensus group.
fn group_of(effect: &HostEffect) -> Option<GroupId> {
    match effect {
        HostEffect::ReadLog { group, .. }
        | HostEffect::StorePiece { group, .. }
        | HostEffect::ForgetFetch { group, .. }
        | HostEffect::ServePiece { group, .. } => Some(*group),
        _ => None,
    }
}

/// The data that a node needs to start a replica.
struct Start {
    group: GroupId,
    replica: ReplicaId,
    /// The group's first membership. Empty if the replica was added to the group later.
    initial: Membership,
    engine: Engine,
    leads_first: bool,
}

impl Node {
    /// Starts this node's replica of the catalog. The cluster's founders hold the catalog's initial
    /// replicas.
    pub(super) fn open_catalog(&mut self, context: &mut Context) -> Result<(), Violation> {
        let own = catalog_replica(ReplicaId(self.identity.replica));
        let mut initial = Membership::default();
        if self.identity.is_founder {
            let founders = context.run.members.at(0).values();
            initial = Membership::of_voters(founders.map(|member| {
                let replica = catalog_replica(ReplicaId(member.replica));
                (replica, NodeId(member.node))
            }));
        }
        let engine = context.engine;
        let start = Start { group: CATALOG, replica: own, initial, engine, leads_first: false };
        self.start_replica(context, start)?;
        self.barrier(context, CATALOG, Task::Confirm)?;
        if let Some(life) = &self.life {
            life.service.changes.add_all();
        }
        self.look_at_changes(context);
        Ok(())
    }

    fn start_replica(&mut self, context: &mut Context, start: Start) -> Result<(), Violation> {
        let group = start.group;
        self.open_replica(context, start).map_err(|error| self.start_failed(error))?;
        self.drain(context)?;
        self.end_if_removed(context, group)
    }

    fn open_replica(&mut self, context: &mut Context, start: Start) -> Result<(), StartError> {
        let Start { group, replica, initial, engine, leads_first } = start;
        let (now, seed) = (self.clock.read(context.now), self.rng.bits());
        let (id, directory) = (self.member, self.directory);
        let Some(life) = &mut self.life else { return Ok(()) };
        let (found, ids) = (life.log.state(group), (group, replica));
        let Opened { store, meta, mut boot } =
            Opened::new(&life.log, &self.engine, ids, &initial, now, seed)?;
        let is_empty =
            found.meta.is_empty() && found.last == Slot(0) && store.checkpoint().is_none();
        context.trace.note(context.now, self.id, "start", group.0, u64::from(is_empty));
        context.checks.lives.started(group, replica, directory, is_empty)?;
        context.checks.founded(group, &initial);
        if leads_first {
            let earlier = 2 * context.options.timing.election.as_nanos() as u64;
            boot.now = Time(boot.now.0.saturating_sub(earlier));
        }
        context.checks.group(group).machines.restored(id, meta.slot, meta.ballot)?;
        context.set_wall_clocks();
        let (link, logged) =
            (&life.service.link, boot.entries.last().map_or(meta.slot, |of| of.slot));
        let core = engine.boot(boot, &context.options).map_err(StartError::Other)?;
        let lease_news = Arc::new(LeaseNews::default());
        let (machine, reader): (Box<dyn StateMachine>, Reader) = if group == CATALOG {
            let observer: Arc<dyn CatalogObserver> = life.service.changes.clone();
            let (machine, reader) = conclave_catalog::Machine::open(store.clone(), Some(observer))?;
            (link.tap(group, machine, &store, logged), Reader::Catalog(reader))
        } else {
            let (changes, pending) =
                (Arc::clone(&life.service.changes), Arc::clone(&life.service.across.pending));
            // The state on the disk can contain unfinished transactions.
            pending.add(group);
            let observer = Arc::new(Observer { group, changes, pending });
            let options = KvOptions {
                observer: Some(observer),
                lease_observer: Some(Arc::clone(&lease_news) as Arc<dyn LeaseObserver>),
                ..KvOptions::default()
            };
            let level = context.run.first_level();
            let (mut machine, reader) =
                conclave_kv::Machine::open_at_level(store.clone(), options, level)?;
            if context.run.unloads_stores {
                machine.unload();
            }
            (link.tap(group, machine, &store, logged), Reader::Store(reader))
        };
        let state = Hosted {
            reader,
            serving: false,
            leader: None,
            leads: None,
            seal: 0,
            is_released: false,
            lease_news,
            keeping: None,
            reads: Arc::default(),
            suspended_until: 0,
        };
        life.add_replica(
            ids,
            core,
            meta.generation,
            context.applier(self.id, machine, &meta),
            state,
        );
        Ok(())
    }

    /// Stops a replica if it has been removed from its group, and the group no longer needs it. The
    /// replica's data stays until the catalog has recorded the removal.
    pub(super) fn end_if_removed(
        &mut self,
        context: &mut Context,
        group: GroupId,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(running) = life.groups.get_mut(&group) else { return Ok(()) };
        let membership = running.applier.membership();
        let is_released = running.state.is_released || membership.number == 0;
        if running.has_ended || !membership.has_removed(running.replica) || !is_released {
            return Ok(());
        }
        (running.has_ended, running.state.serving) = (true, false);
        life.service.changes.add(&[group]);
        self.look_at_changes(context);
        self.end_group(context, group)
    }

    /// Stops running a group on this node, and drops the work that waits for the group.
    pub(super) fn end_group(
        &mut self,
        context: &mut Context,
        group: GroupId,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.host.remove_group(group);
        life.untold.remove(&group);
        life.logs.remove_group(group);
        life.syncing.iter_mut().for_each(|syncing| syncing.remove_group(group));
        life.transfers.remove_group(group);
        life.catchups.retain(|effect| group_of(effect) != Some(group));
        life.service.ready.retain(|read| read.group != group);
        life.service.reads.retain(|_, (of, _)| *of != group);
        let failed: Vec<Proposed> = life
            .service
            .waits
            .extract_if(.., |_, wait| wait.group == group)
            .map(|(_, wait)| wait)
            .collect();
        for proposed in failed {
            let stopped = Err(ProposeError::Stopped);
            self.soon(context, NodeEvent::Done(proposed, stopped));
        }
        self.drain(context)
    }

    /// For each changed group, asks the steward what to do with this node's replica, and schedules
    /// that action.
    pub(super) fn tend(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(catalog) = self.catalog() else { return Ok(()) };
        let Some(life) = &mut self.life else { return Ok(()) };
        let pending = life.service.changes.take();
        let mut groups = pending.groups;
        if pending.is_all {
            groups.extend(life.log.groups());
            groups.extend(catalog.stores().iter().map(|store| GroupId(store.group)));
            groups.extend(life.groups.keys());
        }
        // Skip each group for which an action is in progress. The node checks such a group again
        // when the action is complete.
        groups.retain(|group| *group >= FIRST && !life.service.busy.contains(group));
        for group in groups {
            let here = self.here(group);
            let Some(life) = &mut self.life else { return Ok(()) };
            if let Some(action) = life.service.steward.next(group, &catalog.listing(group), here) {
                life.service.busy.insert(group);
                context.later(self.id, self.lives, 2 * MS, NodeEvent::Act(group, action));
            }
        }
        Ok(())
    }

    /// The state of this node's replica of a group.
    fn here(&self, group: GroupId) -> Here {
        let Some(life) = &self.life else { return Here::Nothing };
        if life.groups.contains_key(&group) {
            return Here::Started;
        }
        let log = life.log.state(group);
        if is_destroyed(&log) {
            Here::Destroyed
        } else if self.identity.damaged.get(&group).is_some_and(|damage| damage.is_fatal) {
            Here::Started
        } else if log.meta.is_empty() && log.last == Slot(0) {
            Here::Nothing
        } else {
            Here::Stopped
        }
    }

    /// Carries out an action that the *steward* has chosen. The steward makes this node's replicas
    /// match the catalog. The catalog may have changed since the action was chosen.
    pub(super) fn act(
        &mut self,
        context: &mut Context,
        group: GroupId,
        action: Action,
    ) -> Result<(), Violation> {
        let is_done = match &action {
            Action::Found { store, replica } => {
                self.host_store(context, store, *replica, true)?;
                true
            }
            Action::Join { store, replica } | Action::Reopen { store, replica } => {
                self.host_store(context, store, *replica, false)?;
                true
            }
            Action::Destroy(_) => self.destroy(context, group)?,
            Action::Forget(_) => self.forget(context, group)?,
            Action::Report(command) => {
                let (payload, until) = (command.clone().encode(), context.now + 5 * SECOND);
                let task = Task::Report(group);
                return self.propose(context, Proposed { group: CATALOG, payload, until, task });
            }
        };
        if !is_done {
            context.later(self.id, self.lives, FULL_PAUSE, NodeEvent::Act(group, action));
            return Ok(());
        }
        if let Some(life) = &mut self.life {
            life.service.busy.remove(&group);
            self.soon(context, NodeEvent::Look(group));
        }
        Ok(())
    }

    fn host_store(
        &mut self,
        context: &mut Context,
        store: &Store,
        replica: Replica,
        is_new: bool,
    ) -> Result<(), Violation> {
        let founders = store.first_replicas();
        let initial = match founders.contains(&replica) {
            true => store.first_membership(),
            false => Membership::default(),
        };
        let leads_first =
            is_new && founders.get(store.group as usize % founders.len().max(1)) == Some(&replica);
        let engine = match store.engine() {
            conclave_catalog::Engine::Raft => Engine::Raft,
            conclave_catalog::Engine::Paxos => Engine::Paxos,
        };
        let (group, replica) = (GroupId(store.group), ReplicaId(replica.id));
        self.start_replica(context, Start { group, replica, initial, engine, leads_first })
    }

    /// Stops a replica, and destroys its log and its state. Returns false if the disk is full.
    fn destroy(&mut self, context: &mut Context, group: GroupId) -> Result<bool, Violation> {
        let is_purged = context.checks.catalog.store(group).is_none();
        context.checks.lives.destroyed(group, self.directory, is_purged)?;
        context.trace.note(context.now, self.id, "destroy", group.0, 0);
        if self.life.as_ref().is_some_and(|life| life.groups.contains_key(&group)) {
            self.end_group(context, group)?;
        }
        let Some(life) = &mut self.life else { return Ok(true) };
        life.groups.remove(&group);
        let is_recorded = match is_destroyed(&life.log.state(group)) {
            true => Ok(true),
            false => life.log.try_append(&[(group, destruction())]).map(|done| done.elements > 0),
        };
        match is_recorded.and_then(|is_recorded| life.log.sync().map(|()| is_recorded)) {
            Ok(true) => self.remove_state(context, group)?,
            Ok(false) | Err(LogError::Full) => return Ok(false),
            Err(error) => self.log_failed(context, &error)?,
        }
        Ok(true)
    }

    /// Removes what is left of a destroyed replica: its state, if any, and its record in the node's
    /// log. Returns false if the disk is full.
    fn forget(&mut self, context: &mut Context, group: GroupId) -> Result<bool, Violation> {
        context.trace.note(context.now, self.id, "forget", group.0, 0);
        self.remove_state(context, group)?;
        let Some(life) = &mut self.life else { return Ok(true) };
        match life.log.sync().map(|()| life.log.forget(group)) {
            Ok(true) => Ok(true),
            Ok(false) => Err(self.violation("recovery", "forgets a log that is not destroyed")),
            Err(LogError::Full) => Ok(false),
            Err(error) => self.log_failed(context, &error).map(|()| true),
        }
    }

    fn remove_state(&mut self, context: &mut Context, group: GroupId) -> Result<(), Violation> {
        context.run.counters.repairs += u64::from(self.identity.damaged.remove(&group).is_some());
        self.engine.remove(group).map_err(|error| self.violation("state", error))
    }
}
