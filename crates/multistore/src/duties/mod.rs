//! The regular work of a node for its stores, including `default`.
//!
//! Each kind of work is a [`Duty`](queue::Duty), and one [`Queue`] runs them all. A store enters
//! the queue after a change, or at a time that a duty has asked for. No timer visits all stores.

mod backups;
mod compaction;
mod hash_checks;
mod leader_balance;
mod list_backups;
mod old_backups;
mod protection;
mod queue;
mod reconcile;
mod scrubbing;

use std::{collections::BTreeSet, sync::Arc};

use conclave_catalog::{CATALOG, DEFAULT, Place, State, Store};
use conclave_consensus::GroupId;
use conclave_membership::group::Group;
use conclave_storage::LogStore as _;
use conclave_store::replicated::{NodeParts, ReplicatedBackend};

use self::{
    backups::DefaultBackups, compaction::Compaction, hash_checks::DefaultHashChecks,
    leader_balance::LeaderBalance, queue::Queue,
};
use crate::{
    accounts,
    catalog::Catalog,
    changes::Changes,
    fitness::Fitness,
    replicas::{Hosted, HostedReplica},
};

pub(crate) use self::{
    backups::Backups, hash_checks::HashChecks, protection::Recipients, reconcile::Reconciliation,
};

/// What a duty sees of its node.
#[derive(Clone)]
pub(crate) struct Local {
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) node: Arc<NodeParts>,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
}

impl Local {
    /// This node's replica of a named store. Do not keep it while a visit waits for its turn,
    /// because the replica cannot be destroyed meanwhile.
    fn replica(&self, id: GroupId) -> Option<Arc<HostedReplica>> {
        self.hosted.read().get(&id).cloned()
    }

    fn group(&self, id: GroupId) -> Option<Group> {
        Some(if id == DEFAULT {
            self.default.store.group.clone()
        } else {
            self.replica(id)?.group.clone()
        })
    }

    /// The entry of a named store that is not deleted and has a replica on this node.
    fn active(&self, id: GroupId) -> Option<Arc<Store>> {
        let store = self.catalog.get()?.reader.store(id)?;
        (store.state() == State::Active && self.hosted.read().contains_key(&id)).then_some(store)
    }

    /// All groups that are in the catalog, in the log, or running. A replica that waits for its
    /// first data is not in the log yet.
    fn all_groups(&self) -> BTreeSet<GroupId> {
        let listed = self.catalog.get().map(|catalog| catalog.reader.stores()).unwrap_or_default();
        let mut all: BTreeSet<_> = listed.iter().map(|store| GroupId(store.group)).collect();
        all.extend(self.node.storage.wal.groups());
        all.extend(self.hosted.read().keys());
        all.insert(CATALOG);
        all
    }
}

/// Runs the duties until the task is aborted. Those of `default` do not need the catalog.
pub(crate) async fn run(
    local: Local,
    reconciliation: Arc<Reconciliation>,
    hash_checks: Arc<HashChecks>,
    backups: Option<Arc<Backups>>,
) {
    let mut queue = Queue::default();
    queue.add(reconciliation);
    queue.add(Arc::new(LeaderBalance::new(local.clone())));
    for is_for_default in [true, false] {
        queue.add(Arc::new(Compaction::new(local.clone(), is_for_default)));
    }
    queue.add(Arc::new(scrubbing::Scrubbing::new(local.clone())));
    queue.add(hash_checks.clone());
    queue.add(Arc::new(DefaultHashChecks(hash_checks)));
    if let Some(backups) = backups {
        queue.add(backups);
        queue.add(Arc::new(DefaultBackups(local.clone())));
    }
    let mut role = local.default.store.group.role.clone();
    queue.changed(DEFAULT);
    loop {
        tokio::select! {
            () = queue.advance() => {}
            Ok(()) = role.changed() => queue.changed(DEFAULT),
            mut changed = local.changes.next() => {
                if changed.is_all {
                    changed.groups.extend(local.all_groups());
                }
                if let Some(catalog) = local.catalog.get() {
                    accounts::update(&local.node.budget, &catalog.reader, &changed);
                }
                changed.groups.into_iter().for_each(|group| queue.changed(group));
            }
        }
    }
}
