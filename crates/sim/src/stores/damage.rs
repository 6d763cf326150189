//! Damages single replicas, and lets their nodes run [`conclave_tasks::repair`].

use conclave_catalog::Reader;
use conclave_consensus::{GroupId, ReplicaId};
use conclave_storage::LogStore as _;

use super::{
    context::{Context, Event},
    node::Node,
    world::World,
};
use crate::{check::Violation, clock::SECOND};

/// Damage to the state of a replica. It lasts until the replica is destroyed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Damage {
    replica: ReplicaId,
    /// Whether the replica cannot run. Otherwise it still votes.
    pub(super) is_fatal: bool,
}

impl World {
    /// Damages a random replica, if all groups can afford a loss.
    pub(super) fn damage_one(&mut self) -> Result<(), Violation> {
        if self.context.healed {
            return Ok(());
        }
        self.context.queue.push(self.context.now + self.faults.interval(SECOND), Event::Damage);
        let stores = self.context.checks.catalog.stores();
        if stores.is_empty() || !self.can_lose_disk() {
            return Ok(());
        }
        let group = GroupId(self.faults.pick(&stores).group);
        let (at, is_fatal) = (self.faults.index(self.nodes.len()), self.faults.chance(500_000));
        self.nodes[at].damage(&mut self.context, group, is_fatal)
    }
}

impl Node {
    /// Damages this node's replica of a group, if it is running.
    pub(super) fn damage(
        &mut self,
        context: &mut Context,
        group: GroupId,
        is_fatal: bool,
    ) -> Result<(), Violation> {
        let is_paused = self.paused_until > context.now;
        let Some(running) = self.running(group).filter(|_| !is_paused) else { return Ok(()) };
        let damage = Damage { replica: running.replica, is_fatal };
        running.has_ended = is_fatal;
        running.state.serving &= !is_fatal;
        self.identity.damaged.insert(group, damage);
        context.trace.note(context.now, self.id, "damage", group.0, u64::from(is_fatal));
        if is_fatal { self.end_group(context, group) } else { Ok(()) }
    }

    /// Whether a damaged replica is left. A replica can stop before its first write. If its store
    /// is then purged, the restarted node has nothing to destroy.
    pub(super) fn has_damage(&self, catalog: &Reader) -> bool {
        self.identity.damaged.keys().any(|group| {
            catalog.store(*group).is_some()
                || self.life.as_ref().is_none_or(|life| {
                    life.groups.contains_key(group) || life.log.groups().contains(group)
                })
        })
    }

    /// Begins an attempt to give up each damaged replica, unless the last attempt still runs.
    pub(super) fn repair_stores(&mut self) {
        let Some((catalog, life)) = self.catalog().zip(self.life.as_mut()) else { return };
        life.service.repairs.retain(|_, task| !task.is_finished());
        for (&group, &Damage { replica, .. }) in &self.identity.damaged {
            let (link, catalog) = (life.service.link.clone(), catalog.clone());
            let attempt = async move {
                conclave_tasks::repair(&link, &catalog, group, replica.0).await;
            };
            life.service.repairs.entry(group).or_insert_with(|| life.tasks.spawn(attempt));
        }
    }
}
