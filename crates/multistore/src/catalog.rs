//! Runs this node's replica of the catalog.
//!
//! The *catalog* is a group that lists all stores except `default`. It also lists the replicas of
//! each store. The *founders* of the catalog are the nodes that were cluster members when the
//! catalog was created. The store `default` holds the list of founders. All founders start their
//! replicas with the same initial membership. Any other node starts an empty replica, which the
//! catalog's leader then adds to the group.
//!
//! Each node knows the id of its catalog replica in advance, because it derives the id from its
//! replica id in `default`.

use std::{
    collections::BTreeSet,
    future::pending,
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_backend::{Backend as _, StoreError};
use conclave_catalog::{CATALOG, Changed, Command, Machine, catalog_replica, read_amendment_reply};
use conclave_consensus::{Kind, Membership, NodeId, ReplicaId};
use conclave_kv::stores::CatalogFounder;
use conclave_membership::{group::Group, has_no_data};
use conclave_platform::task::spawn_blocking;
use conclave_replica::{AddError, BarrierError, ProposeError};
use conclave_storage::LogStore as _;
use conclave_store::{
    replicated::NodeParts,
    storage::{Mark, OpenError},
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    Archive, NodeStores, PAUSE, ReplicaError,
    replicas::{hurried, sleeping},
};
use crate::recovery::is_state_damaged;

/// The group of the catalog on this node.
pub(crate) type CatalogGroup = Group<conclave_catalog::Reader>;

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

/// Waits until this node's state contains every change that was acknowledged before the call.
/// Returns false if this node's replica of the group has ended.
pub(super) async fn catch_up<R>(group: &Group<R>) -> bool {
    loop {
        match group.read_barrier().await {
            Ok(()) => return true,
            Err(BarrierError::Busy) => sleep(PAUSE).await,
            Err(BarrierError::NoGroup | BarrierError::Stopped) => return false,
        }
    }
}

impl NodeStores {
    /// Whether this node has never had a catalog, and has found no quorum since its start. It then
    /// serves `default` as a member of etcd would, and as it did before it stopped.
    pub(super) fn is_alone_without_catalog(&self) -> bool {
        self.default.standing().is_alone
            && self.default.store.group.reader.catalog_founders().is_empty()
            && has_no_data(&self.node.storage.wal.state(CATALOG))
    }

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
            self.knows_domain.store(is_current && founders.is_empty(), Ordering::Release);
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
    pub(super) async fn start_or_repair_catalog(&self) -> Result<CatalogGroup, ReplicaError> {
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
        self.catalog_tail_end.store(tail_end, Ordering::Release);
        let is_outdated = self.node.storage.damage.has(CATALOG, Mark::Outdated);
        self.is_catalog_outdated.store(is_outdated, Ordering::Release);
        self.handle.add_group(setup).await?;
        tracing::info!(is_founder, "the catalog of stores runs");
        Ok(Group::of(CATALOG, self.handle.clone(), reader).ok_or(AddError::Stopped)?)
    }

    /// Waits until this node runs its replica of the catalog, and returns the catalog's group.
    #[doc(hidden)]
    pub async fn catalog(&self) -> &CatalogGroup {
        self.changes.wait_for(|| self.catalog.get()).await
    }

    /// Changes the catalog. Returns after this node has applied the change.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if the catalog refuses the change, and [`StoreError::Etcd`] if there
    /// is no answer in time.
    #[doc(hidden)]
    pub async fn change(&self, command: Command) -> Result<Changed, StoreError> {
        self.propose_change(command.encode()).await
    }

    /// Like [`change`](Self::change), for an encoded command or amendment.
    pub(super) async fn propose_change(&self, command: Bytes) -> Result<Changed, StoreError> {
        let deadline = Instant::now() + self.node.config.request_timeout();
        let late = |_| StoreError::Etcd(EtcdError::Timeout);
        let catalog = timeout_at(deadline, self.catalog()).await.map_err(late)?;
        let reply = retry(deadline, || catalog.propose(command.clone())).await?;
        Ok(read_amendment_reply(&reply)?)
    }

    /// Waits for a read barrier in the store `default`, so that this node's replica of that store
    /// is up to date. That store holds the list of the cluster's members. After the call, this node
    /// knows every member that an earlier leader of the catalog knew. Without the barrier, the
    /// catalog's leader could have an old list, and could remove a new member from the catalog.
    ///
    /// To compare the catalog with the list of members, read the catalog first, and then call this
    /// function. If you read the catalog after the call, it could contain a member that joined
    /// after the barrier. That member could still be missing from this node's list.
    pub(super) async fn default_barrier(&self) -> Result<(), EtcdError> {
        let barrier = self.default.store.group.read_barrier();
        match timeout(self.node.config.request_timeout(), barrier).await {
            Ok(outcome) => outcome.map_err(|_| EtcdError::Stopped),
            Err(_) => Err(EtcdError::Timeout),
        }
    }

    /// Waits until this node's catalog shows every change that was acknowledged before the call.
    pub(crate) async fn catalog_barrier(&self) -> Result<&CatalogGroup, EtcdError> {
        let barrier = async {
            let catalog = self.catalog().await;
            if catch_up(catalog).await { Ok(catalog) } else { Err(EtcdError::Stopped) }
        };
        let patience = self.node.config.request_timeout();
        timeout(patience, barrier).await.unwrap_or(Err(EtcdError::Timeout))
    }
}

/// Proposes a command to a store. See [`retry`].
pub(super) async fn propose(
    store: &Group,
    command: Bytes,
    deadline: Instant,
) -> Result<Bytes, EtcdError> {
    retry(deadline, || store.propose(command.clone())).await
}

/// Calls `propose`. After an error, retries until the deadline, but only if the command certainly
/// had no effect.
async fn retry<F>(deadline: Instant, propose: impl Fn() -> F) -> Result<Bytes, EtcdError>
where
    F: Future<Output = Result<Bytes, ProposeError>>,
{
    loop {
        match timeout_at(deadline, propose()).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(ProposeError::TooLarge)) => return Err(EtcdError::RequestTooLarge),
            Ok(Err(ProposeError::Unknown)) => return Err(EtcdError::TimeoutDueToLeaderFail),
            Ok(Err(ProposeError::Stopped | ProposeError::NoGroup)) => {
                return Err(EtcdError::Stopped);
            }
            Ok(Err(ProposeError::Busy | ProposeError::NoLeader | ProposeError::LeaderChanged)) => {
                sleep(PAUSE).await;
            }
            Err(_) => return Err(EtcdError::Timeout),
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
