//! Starts this node's replica of the catalog, and waits until it is up to date.

use std::{
    collections::BTreeSet,
    future::pending,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use conclave_catalog::{CATALOG, Machine, Place, catalog_replica};
use conclave_consensus::{Kind, Membership, NodeId, ReplicaId};
use conclave_kv::stores::CatalogFounder;
use conclave_membership::{group::Group, has_no_data};
use conclave_platform::task::spawn_blocking;
use conclave_replica::{AddError, Handle};
use conclave_storage::LogStore as _;
use conclave_store::{
    replicated::{NodeParts, ReplicatedBackend},
    storage::{Mark, OpenError},
};
use futures::FutureExt as _;
use tokio::time::sleep;

use crate::{
    Archive,
    catalog::{Catalog, CatalogGroup, catch_up},
    changes::Changes,
    duties::Reconciliation,
    recovery::is_state_damaged,
    replicas::{Repairs, ReplicaError, hurried, sleeping},
};

/// Pause before this node tries again to start its replica of the catalog.
const CATALOG_PAUSE: Duration = Duration::from_secs(5);

/// The membership with which the founders start. All founders calculate the same membership.
fn founding_membership(founders: &[CatalogFounder]) -> Membership {
    let id = |founder: &CatalogFounder| catalog_replica(ReplicaId(founder.replica));
    let learners: BTreeSet<ReplicaId> =
        founders.iter().filter(|founder| founder.learner).map(id).collect();
    let all =
        Membership::of_voters(founders.iter().map(|founder| (id(founder), NodeId(founder.node))));
    let voters = all.voters.difference(&learners).copied().collect();
    Membership { voters, learners, ..all }
}

/// The task that starts this node's replica of the catalog.
pub(crate) struct CatalogStart {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) replica_of_default: ReplicaId,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) archive: Option<Arc<Archive>>,
    pub(crate) reconciliation: Arc<Reconciliation>,
}

impl CatalogStart {
    /// Waits until the cluster creates the catalog, and returns the catalog's founders.
    ///
    /// During the wait, sets `knows_domain` once this node is certain that no catalog exists.
    /// Without a catalog, there is no DNS domain for the stores' host names, so the node has
    /// nothing more to learn about the domain.
    async fn founders(&self) -> Vec<CatalogFounder> {
        let default = &self.default.store.group;
        let mut changes = self.node.members.changes();
        let mut is_current = false;
        let mut caught_up = pin!(async {
            if !catch_up(default).await {
                pending::<()>().await;
            }
        });
        loop {
            let founders = default.reader.catalog_founders();
            self.catalog.knows_domain.store(is_current && founders.is_empty(), Ordering::Release);
            if !founders.is_empty() {
                return founders;
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    // The node is stopping. Wait until it aborts this task.
                    pending::<()>().await;
                },
                () = &mut caught_up, if !is_current => is_current = true,
            }
        }
    }

    /// Like [`start_catalog`](Self::start_catalog), but tries to replace a damaged state.
    async fn start_or_repair_catalog(&self) -> Result<CatalogGroup, ReplicaError> {
        match self.start_catalog().await {
            Err(ReplicaError::Open(error)) if is_state_damaged(&error) => {}
            outcome => return outcome,
        }
        let NodeParts { storage, config, transport, .. } = &*self.node;
        if let Some(ops) = storage.replace_state(CATALOG, config, transport).await? {
            storage.damage.mark(CATALOG, Mark::Outdated).map_err(OpenError::State)?;
            self.handle.append_log(CATALOG, ops).await?;
        }
        // Without a new state, the node uses the damaged one if it opens.
        storage.damage.unmark(CATALOG, Mark::Damaged).map_err(OpenError::State)?;
        self.start_catalog().await
    }

    /// Starts this node's replica of the catalog, as soon as the cluster has a catalog.
    async fn start_catalog(&self) -> Result<CatalogGroup, ReplicaError> {
        let founders = self.founders().await;
        let own = |founder: &CatalogFounder| {
            (founder.replica, founder.node) == (self.replica_of_default.0, self.place.node)
        };
        let is_founder = founders.iter().any(own);
        let initial =
            if is_founder { founding_membership(&founders) } else { Membership::default() };
        // One founder starts the first election immediately, because requests need the catalog.
        // Until the catalog has a leader, the nodes cannot tell whether a request's host name
        // selects a store.
        let leads_first = founders.iter().find(|founder| !founder.learner).is_some_and(own)
            && has_no_data(&self.node.storage.wal.state(CATALOG));
        let (node, observer) = (Arc::clone(&self.node), Arc::clone(&self.changes));
        let replica = catalog_replica(self.replica_of_default);
        let archive = self.archive.clone();
        let opening = spawn_blocking(move || {
            node.storage.damage.check(CATALOG)?;
            let data = node.storage.group(CATALOG)?;
            if data.state.checkpoint().is_none() && !data.has_no_data() {
                // A repair or a mistake may have deleted a checkpoint.
                node.storage.damage.mark(CATALOG, Mark::Outdated)?;
            }
            let mut boot = data.boot_replica(replica, &initial)?;
            if leads_first {
                boot = hurried(boot, node.config.election_timeout);
            }
            let last_change = boot.entries.iter().rfind(|entry| entry.kind == Kind::Command);
            let tail_end = last_change.map_or(0, |entry| entry.slot.0);
            let (machine, reader) = Machine::open(Arc::clone(&data.state), Some(observer))?;
            let machine = Archive::tap(archive.as_deref(), CATALOG, machine, &data.state, &boot);
            let (engine, settings) = (node.config.engine, sleeping(&node.config));
            Ok::<_, OpenError>((data.setup(boot, machine, engine, settings)?, reader, tail_end))
        });
        let (setup, reader, tail_end) =
            opening.await?.inspect_err(|error| self.repairs.report_catalog(error))?;
        self.catalog.tail_end.store(tail_end, Ordering::Release);
        let is_outdated = self.node.storage.damage.has(CATALOG, Mark::Outdated);
        self.catalog.is_outdated.store(is_outdated, Ordering::Release);
        self.handle.add_group(setup).await?;
        tracing::info!(is_founder, "the catalog of stores runs");
        Ok(Group::of(CATALOG, self.handle.clone(), reader).ok_or(AddError::Stopped)?)
    }

    /// Starts the replica as soon as the cluster has a catalog, and runs until the replica ends.
    pub(crate) async fn run(self: Arc<Self>) {
        let catalog = loop {
            match self.start_or_repair_catalog().await {
                Ok(catalog) => break catalog,
                Err(error) => {
                    tracing::error!(%error, "cannot start this node's replica of the catalog");
                    sleep(CATALOG_PAUSE).await;
                }
            }
        };
        assert!(self.catalog.group.set(catalog.clone()).is_ok(), "only this task sets the catalog");
        self.changes.add_all();
        let ended = self.handle.ended(CATALOG);
        let end = tokio::select! {
            end = ended => end,
            end = self.confirm_catalog(&catalog).then(|()| pending()) => end,
        };
        tracing::warn!(
            reason = %end,
            "this node's replica of the catalog has ended: this node does not notice changes of \
             the stores until it restarts"
        );
    }

    /// Waits until this node's catalog is up to date. After that, the node knows the DNS
    /// [domain](conclave_backend::CatalogView::domain) of the stores. The node can then
    /// also forget that it has destroyed its replicas of removed stores.
    async fn confirm_catalog(&self, catalog: &CatalogGroup) {
        if !catch_up(catalog).await {
            return;
        }
        self.catalog.knows_domain.store(true, Ordering::Release);
        self.reconciliation.steward.lock().confirm();
        let was_outdated = self.catalog.is_outdated.swap(false, Ordering::AcqRel);
        self.changes.add_all();
        if was_outdated {
            let (reader, current) = (&catalog.reader, catalog.reader.version());
            self.changes.wait_for(|| (reader.durable_version() >= current).then_some(())).await;
            // If the mark stays, the next start only waits for a barrier again.
            let _ = self.node.storage.damage.unmark(catalog.id(), Mark::Outdated);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_of_default_found_the_catalog_as_learners() {
        let founder = |replica, learner| CatalogFounder { replica, node: replica * 10, learner };
        let membership =
            founding_membership(&[founder(1, false), founder(2, true), founder(7, false)]);
        let id = |replica| catalog_replica(ReplicaId(replica));
        assert_eq!(membership.voters, BTreeSet::from([id(1), id(7)]));
        assert_eq!(membership.learners, BTreeSet::from([id(2)]));
        assert_eq!((membership.nodes.len(), membership.next_replica), (3, id(8)));
        assert!(membership.nodes.values().any(|node| *node == NodeId(20)));
    }
}
